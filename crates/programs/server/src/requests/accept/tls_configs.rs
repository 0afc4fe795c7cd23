//! Checks the TLS flags and loads the certificates for all listeners, with etcd's rules and warnings (etcd:
//! embed/etcd.go).

use std::sync::Arc;

use config::{Config, Scheme, Url};
use listener::{CertificateReports, ListenerTls, self_cert, server_side};
use logging::Log;
use tls::{ClientSide, Info, ServerSide};

/// The TLS settings of all listeners. `client` or `peer` is `None` if no certificate is configured for it.
#[derive(Clone, Debug, Default)]
pub struct TlsConfigs {
    client: Option<Arc<ServerSide>>,
    peer: Option<Arc<ServerSide>>,
    /// The settings of `--peer-*`, with the self-signed certificate if there is one.
    peer_info: Info,
    /// The settings of `--client-*`, for the server log.
    client_info: Info,
    skip_peer_san: bool,
}

impl TlsConfigs {
    /// Checks the peer settings and loads their certificates.
    pub fn load_peers(&mut self, config: &Config, log: &Log) -> Result<(), String> {
        let mut info = config.peer_tls.clone();
        self.skip_peer_san = info.skip_client_san_verify;
        if config.peer_auto_tls {
            if info.is_empty() {
                let hosts = hosts(&[&config.listen_peer_urls]);
                let dir = config.data_dir.join("fixtures/peer");
                info = self_cert(&dir, &hosts, config.self_signed_cert_validity, info, log)?;
            } else {
                log.warn("ignoring peer auto TLS since certs given").emit();
            }
        }
        if !info.is_empty() {
            log.info("starting with peer TLS")
                .show("tls-info", &info)
                .list("cipher-suites", &config.cipher_suites)
                .emit();
        }
        for url in config
            .listen_peer_urls
            .iter()
            .filter(|url| url.scheme() == Scheme::Http)
        {
            if !info.is_empty() {
                log.warn("scheme is HTTP while key and cert files are present; ignoring key and cert files")
                    .show("peer-url", url)
                    .emit();
            }
            if info.client_cert_auth {
                log.warn(
                    "scheme is HTTP while --peer-client-cert-auth is enabled; ignoring client cert auth for this URL",
                )
                .show("peer-url", url)
                .emit();
            }
        }
        // etcd never uses TLS on a Unix socket for peers, even if its scheme is `unixs`.
        let secure = config
            .listen_peer_urls
            .iter()
            .find(|url| url.scheme() == Scheme::Https);
        if let Some(url) = secure {
            if info.is_empty() {
                return Err(format!(
                    "cannot listen on TLS for {}: KeyFile and CertFile are not presented",
                    url.address()
                ));
            }
            self.peer = Some(server_side(&info, log)?);
        }
        self.peer_info = info;
        Ok(())
    }

    /// Returns the TLS settings for connecting to peers, or `None` if none are configured. If `server_name` is set, the
    /// peers' certificates must be valid for that name.
    pub fn for_dialing(&self, server_name: &str, log: &Log) -> Result<Option<Arc<ClientSide>>, String> {
        let info = Info {
            server_name: server_name.to_owned(),
            ..self.peer_info.clone()
        };
        if info.is_empty() && info.trusted_ca_file.is_empty() && info.server_name.is_empty() {
            return Ok(None);
        }
        // Load the certificates even if none of our own listeners uses TLS. We offer no ALPN protocol, which makes the
        // peer use HTTP/1.1. This matters because peer listeners advertise HTTP/2 but can't serve it.
        let side = ClientSide::new(&info, &[]).map_err(|error| error.to_string())?;
        Ok(Some(Arc::new(
            side.with_observer(CertificateReports::new(&info, "client", log)),
        )))
    }

    /// Checks the client settings and loads their certificates.
    pub fn load_clients(&mut self, config: &Config, log: &Log) -> Result<(), String> {
        let mut info = config.client_tls.clone();
        if config.client_auto_tls {
            if info.is_empty() {
                let hosts = hosts(&[&config.listen_client_urls, &config.listen_client_http_urls]);
                let dir = config.data_dir.join("fixtures/client");
                info = self_cert(&dir, &hosts, config.self_signed_cert_validity, info, log)?;
            } else {
                log.warn("ignoring client auto TLS since certs given").emit();
            }
        }
        let urls = || {
            config
                .listen_client_urls
                .iter()
                .chain(&config.listen_client_http_urls)
        };
        for url in urls() {
            if !url.scheme().is_tls() {
                if !info.is_empty() {
                    log.warn(
                        "scheme is http or unix while key and cert files are present; ignoring key and cert files",
                    )
                    .show("client-url", url)
                    .emit();
                }
                if info.client_cert_auth {
                    log.warn(
                        "scheme is http or unix while --client-cert-auth is enabled; ignoring client cert auth for this URL",
                    )
                    .show("client-url", url)
                    .emit();
                }
            } else if info.is_empty() {
                return Err(format!(
                    "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme"
                ));
            }
        }
        let grpc = |url: &Url| {
            config
                .listen_client_urls
                .iter()
                .any(|other| other.address() == url.address())
        };
        if let Some(url) = config.listen_client_http_urls.iter().find(|url| grpc(url)) {
            return Err(format!(
                "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {url}"
            ));
        }
        let metrics = config.listen_metrics_urls.iter().any(|url| url.scheme().is_tls());
        if metrics && info.is_empty() {
            return Err(
                "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url"
                    .into(),
            );
        }
        if metrics || urls().any(|url| url.scheme().is_tls()) {
            self.client = Some(server_side(&info, log)?);
        }
        self.client_info = info;
        Ok(())
    }

    /// Logs the client TLS settings, if there are any.
    pub fn announce_clients(&self, config: &Config, log: &Log) {
        if !self.client_info.is_empty() {
            log.info("starting with client TLS")
                .show("tls-info", &self.client_info)
                .list("cipher-suites", &config.cipher_suites)
                .emit();
        }
    }

    /// The TLS settings for a client listener. `plain_too` means that the same port also accepts plain text.
    pub fn for_clients(&self, plain_too: bool) -> Option<ListenerTls> {
        Some(ListenerTls {
            side: self.client.clone()?,
            plain_too,
            check_san: false,
            rejected: "rejected connection on client endpoint",
        })
    }

    /// The TLS settings for a metrics listener, which uses the same certificate as the client listeners.
    pub fn for_metrics(&self) -> Option<ListenerTls> {
        Some(ListenerTls {
            check_san: !self.client_info.skip_client_san_verify,
            ..self.for_clients(false)?
        })
    }

    /// The TLS settings for a peer listener.
    pub fn for_peers(&self) -> Option<ListenerTls> {
        Some(ListenerTls {
            side: self.peer.clone()?,
            plain_too: false,
            check_san: !self.skip_peer_san,
            rejected: "rejected connection on peer endpoint",
        })
    }
}

/// The distinct hosts of the URLs. Unix sockets have none.
fn hosts(lists: &[&Vec<Url>]) -> Vec<String> {
    let mut hosts: Vec<String> = lists
        .iter()
        .flat_map(|urls| urls.iter())
        .filter(|url| matches!(url.scheme(), Scheme::Http | Scheme::Https))
        .map(|url| url.host().to_string())
        .collect();
    hosts.sort();
    hosts.dedup();
    hosts
}
