//! Completes the commands that the console shows, so that they reach this cluster when they are pasted into a shell.
//!
//! The connection settings are passed as environment variables, because `etcdctl` refuses a flag whose variable is
//! already set. Our endpoints always override the ones set in the shell, which may belong to another cluster. Our
//! credentials are only defaults, so a certificate or password that the operator has exported takes precedence.

use installation::{quote, quote_path};
use serde_json::Value;

use crate::context::Context;
use crate::sessions::Grant;

/// The connection settings that go in front of a command, for the user who made the request.
pub(crate) struct Ctl {
    endpoints: String,
    credentials: String,
}

impl Ctl {
    pub fn new(context: &Context<'_>, session: Option<&Grant>) -> Ctl {
        let config = context.member.config();
        let user = context.user_of(session);
        let is_root = context
            .auth
            .check_root(&context.caller_of(user.as_deref()))
            .is_ok();
        let urls = &config.advertise_client_urls;
        // A client applies the scheme of its first endpoint to all endpoints, so we only list the URLs with that
        // scheme.
        let scheme = urls.first().map(config::Url::scheme);
        let urls: Vec<String> = urls
            .iter()
            .filter(|url| Some(url.scheme()) == scheme)
            .map(ToString::to_string)
            .collect();
        let mut credentials = String::new();
        let user = user.filter(|_| context.auth.is_enabled());
        if scheme.is_some_and(config::Scheme::is_tls) {
            // Suggest the member's own TLS files, which will work if the command is run on the member's machine. Only
            // the root user may see their paths.
            let files = config.join.tls(&config.client_tls, &config.peer_tls);
            let default = |name: &str, path: &str| {
                let path = std::path::absolute(path).ok().filter(|_| is_root)?;
                Some(format!("{name}=${{{name}:-{}}} ", quote_path(&path)))
            };
            credentials += &default("ETCDCTL_CACERT", &files.trusted_ca_file).unwrap_or_default();
            if config.client_auto_tls && config.client_tls.is_empty() {
                credentials += "ETCDCTL_INSECURE_SKIP_TLS_VERIFY=true ";
            }
            // A user who signed in with a certificate has to supply that certificate to the command too. They may have
            // no password, and the member's certificate would identify them as someone else.
            let needs_own = user.is_some() && session.is_none();
            for (name, path) in [
                ("ETCDCTL_CERT", &files.cert_file),
                ("ETCDCTL_KEY", &files.key_file),
            ] {
                if config.demands_client_certificates() {
                    let own = || format!("{name}=${{{name}:?}} ");
                    credentials += &default(name, path).filter(|_| !needs_own).unwrap_or_else(own);
                }
            }
        }
        if let Some(user) = user.filter(|_| session.is_some()) {
            credentials += &format!("ETCDCTL_USER=${{ETCDCTL_USER:-{}}} ", quote(&user));
        }
        Ctl {
            endpoints: format!("ETCDCTL_ENDPOINTS={} ", quote(&urls.join(","))),
            credentials,
        }
    }

    /// The start of a command: the connection settings and the program name, up to the subcommand.
    pub fn start(&self) -> String {
        format!("{}{}mainstay ctl", self.endpoints, self.credentials)
    }

    /// Adds the connection settings to each command that a `doctor` finding suggests.
    pub fn complete(&self, finding: &mut Value) {
        for step in finding
            .get_mut("steps")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            if let Some((endpoints, rest)) = step["command"].as_str().and_then(doctor::split_ctl) {
                let endpoints = if endpoints.is_empty() {
                    &self.endpoints
                } else {
                    endpoints
                };
                step["command"] = format!("{endpoints}{}mainstay ctl {rest}", self.credentials).into();
            }
        }
    }
}
