//! Decides whether a client uses TLS, by etcd's rules (client/v3/config.go, `newTLSConfig`, and client/v3/client.go,
//! `credentialsForEndpoint`).

use std::sync::Arc;

use tls::{ClientSide, Info};

use crate::Error;

/// The TLS settings of a client.
#[derive(Clone, Debug, Default)]
pub struct Security {
    /// Certificates and trusted authorities.
    pub info: Info,
    /// Whether to use plain text for endpoints that have no scheme.
    pub insecure_transport: bool,
}

impl Security {
    /// Builds the TLS configuration for `endpoints`, offering `protocol` through ALPN. Returns `None` if the
    /// connections should use plain text. As in etcd, the scheme of the first endpoint decides for all of them.
    ///
    /// # Errors
    /// If a file cannot be used.
    pub fn for_endpoints(
        &self,
        endpoints: &[String],
        protocol: &str,
    ) -> Result<Option<Arc<ClientSide>>, Error> {
        let needed = self.uses_tls(endpoints);
        // If any TLS settings were given, we load their files even for a plain-text connection, so that mistakes in
        // them are reported.
        if !self.is_requested() && !needed {
            return Ok(None);
        }
        let protocols: &[&str] = match protocol {
            "http/1.1" => &[tls::OWN_HTTP1, protocol],
            _ => &[protocol],
        };
        let side =
            ClientSide::new(&self.info, protocols).map_err(|error| Error::Settings(error.to_string()))?;
        Ok(needed.then(|| Arc::new(side)))
    }

    /// Whether connections to `endpoints` use TLS. The first endpoint's scheme decides, or else the TLS settings.
    pub fn uses_tls(&self, endpoints: &[String]) -> bool {
        match endpoints.first().map_or("", |endpoint| scheme(endpoint).0) {
            "https" | "unixs" => true,
            "http" => false,
            _ => self.is_requested(),
        }
    }

    fn is_requested(&self) -> bool {
        let info = &self.info;
        !info.is_empty()
            || !info.trusted_ca_file.is_empty()
            || !info.server_name.is_empty()
            || info.insecure_skip_verify
            || !self.insecure_transport
    }
}

/// Leaves out the plain URLs if any URL uses TLS. Members often advertise both kinds, but a client treats all its endpoints
/// like the first.
pub fn prefer_tls(mut urls: Vec<String>) -> Vec<String> {
    if urls.iter().any(|url| scheme(url).0 == "https") {
        urls.retain(|url| scheme(url).0 == "https");
    }
    urls
}

/// Splits an endpoint into its scheme, which may be empty, and the rest.
pub(crate) fn scheme(endpoint: &str) -> (&str, &str) {
    let endpoint = endpoint.trim();
    for scheme in ["https", "http"] {
        if let Some(rest) = endpoint
            .strip_prefix(scheme)
            .and_then(|rest| rest.strip_prefix("://"))
        {
            return (scheme, rest);
        }
    }
    for scheme in ["unixs", "unix"] {
        if let Some(rest) = endpoint
            .strip_prefix(scheme)
            .and_then(|rest| rest.strip_prefix(':'))
        {
            return (scheme, rest.strip_prefix("//").unwrap_or(rest));
        }
    }
    ("", endpoint)
}

/// Whether an endpoint is a Unix socket.
pub(crate) fn is_socket(endpoint: &str) -> bool {
    scheme(endpoint).0.starts_with("unix")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_split_into_scheme_and_address() {
        for (endpoint, expect) in [
            ("a:1", ("", "a:1")),
            (" https://a:1", ("https", "a:1")),
            ("http://a:1/", ("http", "a:1/")),
            ("unix:///x/y", ("unix", "/x/y")),
            ("unix:x", ("unix", "x")),
            ("unixs://x", ("unixs", "x")),
        ] {
            assert_eq!(scheme(endpoint), expect, "{endpoint}");
        }
    }

    #[test]
    fn plain_urls_are_only_kept_if_there_are_no_others() {
        for (urls, expect) in [
            ("http://a:1,https://a:2,https://b:2", "https://a:2,https://b:2"),
            ("http://a:1,http://b:1", "http://a:1,http://b:1"),
        ] {
            let urls = urls.split(',').map(str::to_owned).collect();
            assert_eq!(prefer_tls(urls).join(","), expect);
        }
    }

    #[test]
    fn the_first_endpoint_decides_whether_tls_is_used() {
        let needed = |security: &Security, endpoint: &str| {
            let endpoints = [endpoint.to_string(), "b:1".to_string()];
            security.for_endpoints(&endpoints, "h2").unwrap().is_some()
        };
        let plain = Security {
            insecure_transport: true,
            ..Security::default()
        };
        assert!(!needed(&plain, "a:1") && !needed(&plain, "http://a:1"));
        assert!(needed(&plain, "https://a:1") && needed(&plain, "unixs://a"));
        let mut requested = plain.clone();
        requested.info.insecure_skip_verify = true;
        assert!(needed(&requested, "a:1") && needed(&requested, "unix://a"));
        assert!(!needed(&requested, "http://a:1"));
        let mut wrong = plain;
        wrong.info.cert_file = "x".into();
        let error = wrong.for_endpoints(&["a:1".into()], "h2").unwrap_err();
        assert_eq!(
            error.to_string(),
            "KeyFile and CertFile must both be present[key: , cert: x]"
        );
    }
}
