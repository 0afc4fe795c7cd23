//! The [`Context`] with which every client command runs: its parsed flags, credentials and output format. It also picks
//! the endpoint to connect to, preferring a voter that has a leader.

pub(crate) mod password;
pub(crate) mod print;

use std::future::Future;
use std::time::Duration;

use api::error::Code;
use api::etcdserverpb::{StatusRequest, StatusResponse};
use client::{Client, Config, Identity, Keepalive, Security, srv};
use tokio::time::Instant;

use crate::flags::{Flag, Kind, Parsed, WRITE_OUT, flag, switch, text_flag};
use crate::text::duration;
use crate::{Cause, EXIT_ERROR, Failure, Program};
use print::Printer;

const RECEIVE_BYTES_MAX: usize = i32::MAX as usize;

/// The address of the second member of `mainstay dev`. We suggest it when the default endpoint is down, since the user
/// may have stopped the first member to try out failover.
const DEV_ENDPOINT: (&str, u16) = ("localhost", 22379);

/// How long a long-running command waits before it connects again (etcd: client/v3/lease.go retryConnWait).
pub(crate) const RECONNECT_PAUSE: Duration = Duration::from_millis(500);

/// The flags that all client commands accept.
pub(crate) const FLAGS: &[Flag] = &[
    flag(
        "endpoints",
        Kind::List,
        "127.0.0.1:2379",
        "Client URLs or addresses of the members, separated by commas",
    ),
    WRITE_OUT,
    switch("hex", "Print keys and values in hexadecimal"),
    flag(
        "dial-timeout",
        Kind::Duration,
        "2s",
        "How long to wait for a connection",
    ),
    flag(
        "command-timeout",
        Kind::Duration,
        "5s",
        "How long a short command may take, not counting the time to connect",
    ),
    flag(
        "keepalive-time",
        Kind::Duration,
        "2s",
        "Time between keepalive pings",
    ),
    flag(
        "keepalive-timeout",
        Kind::Duration,
        "6s",
        "How long to wait for the reply to a keepalive ping",
    ),
    flag(
        "max-request-bytes",
        Kind::Int,
        "0",
        "Accepted for compatibility and has no effect. The server limits the size of requests",
    ),
    flag(
        "max-recv-bytes",
        Kind::Int,
        "0",
        "Maximum size of a response, in bytes (default: 2 GiB)",
    ),
    switch("debug", "Accepted for compatibility and has no effect"),
    flag(
        "insecure-transport",
        Kind::Bool,
        "true",
        "Allow connecting without TLS to endpoints that have no scheme",
    ),
    flag(
        "insecure-discovery",
        Kind::Bool,
        "true",
        "Accept endpoints without TLS from --discovery-srv",
    ),
    switch(
        "insecure-skip-tls-verify",
        "Don't verify the server's certificate. Use this only for tests",
    ),
    text_flag("cert", "Client certificate file, for mTLS"),
    text_flag("key", "Private key file for --cert"),
    text_flag("cacert", "File with the CA certificates that verify the server"),
    text_flag(
        "auth-jwt-token",
        "Authenticate with this JWT instead of a password",
    ),
    text_flag(
        "user",
        "User to log in as, given as name or name:password. Without a password, you are prompted for it",
    ),
    text_flag("password", "Password for --user, which must then be only a name"),
    text_flag(
        "discovery-srv",
        "Look up the endpoints in the SRV records of this DNS domain",
    )
    .short('d'),
    text_flag(
        "discovery-srv-name",
        "Suffix of the SRV service name, for --discovery-srv",
    ),
];

/// What every command needs: the parsed flags, the output format and the connection settings.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) program: Program,
    /// The named context that the endpoints come from.
    pub(crate) name: Option<String>,
    pub(crate) parsed: Parsed,
    pub(crate) printer: Printer,
    pub(crate) security: Security,
    pub(crate) identity: Option<Identity>,
    pub(crate) endpoints: Vec<String>,
}

/// How well a member can serve requests, from worst to best.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Fitness {
    Unavailable,
    Learner,
    NoLeader,
    Serves,
}

/// The TLS settings from the flags.
fn security(parsed: &Parsed) -> Result<Security, Failure> {
    for name in ["cert", "key", "cacert"] {
        if parsed.given(name) && parsed.text(name).is_empty() {
            return Err(Failure::bad_args(format!(
                "empty string is passed to --{name} option"
            )));
        }
    }
    let text = |name: &str| parsed.text(name).to_string();
    // DNS records are not authenticated, so we require servers to present a certificate for the `--discovery-srv`
    // domain, unless `--insecure-discovery` is set.
    let server_name = match parsed.is("insecure-discovery") {
        true => String::new(),
        false => text("discovery-srv"),
    };
    Ok(Security {
        info: tls::Info {
            cert_file: text("cert"),
            key_file: text("key"),
            trusted_ca_file: text("cacert"),
            insecure_skip_verify: parsed.is("insecure-skip-tls-verify"),
            server_name,
            ..tls::Info::default()
        },
        insecure_transport: parsed.is("insecure-transport"),
    })
}

/// The endpoints from the SRV records of `--discovery-srv`, falling back to `--endpoints` if that yields none.
fn endpoints(parsed: &Parsed) -> Result<Vec<String>, Failure> {
    let mut found = Vec::new();
    let domain = parsed.text("discovery-srv");
    if !domain.is_empty() {
        let answer = srv::clients(domain, parsed.text("discovery-srv-name"));
        found = answer.map_err(|error| Failure::new(EXIT_ERROR, error))?.endpoints;
        if !parsed.is("insecure-discovery") {
            found = secure_only(found);
        }
    }
    if found.is_empty() {
        let given = parsed.list("endpoints");
        found = given.iter().map(|endpoint| endpoint.trim().to_string()).collect();
    }
    Ok(found)
}

/// Removes endpoints without TLS, and names them in a warning.
fn secure_only(endpoints: Vec<String>) -> Vec<String> {
    let (plain, secure): (Vec<String>, Vec<String>) = endpoints
        .into_iter()
        .partition(|endpoint| endpoint.starts_with("http://"));
    for endpoint in plain {
        note!("ignoring discovered insecure endpoint {endpoint:?}");
    }
    secure
}

/// The user or token from `--user`, `--password` and `--auth-jwt-token`.
fn identity(parsed: &Parsed) -> Result<Option<Identity>, Failure> {
    // A password from the environment belongs to the user from the environment. etcdctl never gets here with two users.
    let is_password_of_other_user = parsed.is_on_command_line("user")
        && !parsed.is_on_command_line("password")
        && std::env::var("ETCDCTL_USER").is_ok_and(|user| !user.is_empty() && user != parsed.text("user"));
    match (parsed.text("user"), parsed.text("auth-jwt-token")) {
        (user, "") if is_password_of_other_user => password::identity(user, "", "Password: "),
        (user, "") => password::identity(user, parsed.text("password"), "Password: "),
        (_, token) => Ok(Some(Identity::Token(token.to_string()))),
    }
}

impl Context {
    /// `name` is the named context whose settings `parsed` includes. This may prompt for a password and look up SRV
    /// records.
    pub(crate) fn new(program: Program, name: Option<String>, parsed: Parsed) -> Result<Context, Failure> {
        Ok(Context {
            program,
            name,
            printer: Printer::new(&parsed, program == Program::Mainstay)?,
            security: security(&parsed)?,
            identity: identity(&parsed)?,
            endpoints: endpoints(&parsed)?,
            parsed,
        })
    }

    pub(crate) fn args(&self) -> &[String] {
        &self.parsed.args
    }

    /// Whether the user typed the command directly after `mainstay`, so that it need not match etcdctl.
    pub(crate) fn is_native(&self) -> bool {
        self.program == Program::Mainstay
    }

    /// Names the cluster, so that a user who is asked a question can see that it is the right one.
    pub(crate) fn place(&self) -> String {
        let first = self.endpoints.first().map(|url| config::without_credentials(url));
        let first = first.unwrap_or_default();
        match &self.name {
            Some(name) => format!("{name} ({first})"),
            None => first,
        }
    }

    /// Calls one of Mainstay's own methods at one endpoint, which works without a leader. Returns `None` if the endpoint
    /// doesn't answer in time, or runs a release without that method.
    pub(crate) async fn call_extension(
        &self,
        endpoint: &str,
        method: &str,
        metadata: &[(&str, &str)],
    ) -> Option<serde_json::Value> {
        let config = Config {
            identity: None,
            ..self.config(vec![endpoint.to_owned()])
        };
        let authorization = self.identity.as_ref().map(survey::authorization);
        let authorization = authorization.as_deref().map(|value| ("authorization", value));
        let metadata: Vec<_> = metadata.iter().copied().chain(authorization).collect();
        let call = async {
            let client = Client::connect(&config, None).await?;
            let mut stream = client.stream(method, &metadata).await?;
            // The member may answer before it has read the request.
            let _ = stream.send(&()).and_then(|()| stream.finish());
            Ok(stream.next().await?)
        };
        let first_message = within(self.timeout(), call).await.ok().flatten()?;
        serde_json::from_slice(&first_message).ok()
    }

    /// This context with only the endpoint that `client` is connected to. A command that connects several times needs
    /// that, because the other endpoints may belong to another cluster, in which the same revisions mean something else.
    pub(crate) fn pinned_to(&self, client: &Client) -> Context {
        Context {
            endpoints: vec![client.endpoint().to_owned()],
            ..self.clone()
        }
    }

    /// Those of the members' advertised `urls` at which we may log in (see [`Config::would_expose_login`]).
    pub(crate) fn safe_for_login(&self, mut urls: Vec<String>) -> Vec<String> {
        let given = self.config(self.endpoints());
        urls.retain(|url| !given.would_expose_login(url));
        urls
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.endpoints.clone()
    }

    pub(crate) fn config(&self, endpoints: Vec<String>) -> Config {
        let receive = usize::try_from(self.parsed.int("max-recv-bytes")).unwrap_or(0);
        Config {
            endpoints,
            dial_timeout: self.parsed.duration("dial-timeout"),
            keepalive: Keepalive {
                time: self.parsed.duration("keepalive-time"),
                timeout: self.parsed.duration("keepalive-timeout"),
                without_calls: true,
            },
            security: self.security.clone(),
            identity: self.identity.clone(),
            receive_bytes_max: if receive == 0 { RECEIVE_BYTES_MAX } else { receive },
        }
    }

    /// Whether the command authenticates with a client certificate.
    pub(crate) fn has_certificate(&self) -> bool {
        !self.security.info.cert_file.is_empty()
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.parsed.duration("command-timeout")
    }

    /// Connects to the endpoint that is best able to serve requests (see [`Fitness`]). Among equally good endpoints,
    /// the first one wins.
    pub(crate) async fn connect(&self) -> Result<Client, Failure> {
        let mut best = self.connect_to(self.endpoints()).await?;
        let mut fitness = self.fitness(&best).await;
        let mut untried = self.endpoints_after(&best);
        // The last one is `best` itself.
        untried.pop();
        while fitness != Fitness::Serves && !untried.is_empty() {
            let config = self.config(untried.clone());
            let Ok(Ok(other)) = tokio::time::timeout(self.timeout(), Client::connect(&config, None)).await
            else {
                break;
            };
            untried.retain(|endpoint| endpoint != other.endpoint());
            let other_fitness = self.fitness(&other).await;
            if other_fitness > fitness {
                best = other;
                fitness = other_fitness;
            }
        }
        Ok(best)
    }

    /// Like [`Context::connect`], but for long-running commands. As in etcd, it waits indefinitely for a member, unless
    /// `--command-timeout` or a password was given.
    pub(crate) async fn wait_for_member(&self) -> Result<Client, Failure> {
        let has_password = matches!(self.identity, Some(Identity::User(..)));
        let is_patient = !has_password && !self.parsed.given("command-timeout");
        loop {
            match self.connect().await {
                Err(failure)
                    if is_patient && matches!(failure.cause, Cause::TimedOut | Cause::NoConnection(_)) => {}
                connected => return connected,
            }
        }
    }

    /// All endpoints, rotated so that the one `client` is connected to comes last.
    pub(crate) fn endpoints_after(&self, client: &Client) -> Vec<String> {
        let mut endpoints = self.endpoints();
        let next = endpoints
            .iter()
            .position(|url| url == client.endpoint())
            .map_or(0, |own| own + 1);
        endpoints.rotate_left(next);
        endpoints
    }

    /// Connects to any of `endpoints` regardless of its fitness, and keeps trying until `--command-timeout`.
    pub(crate) async fn connect_to(&self, endpoints: Vec<String>) -> Result<Client, Failure> {
        let config = self.config(endpoints);
        let span = self.timeout();
        let deadline = Instant::now() + span;
        // If the time runs out before any retry has ended, we report the reason of the first attempt.
        let mut at_timeout = timed_out();
        let attempts = async {
            match Client::connect(&config, None).await {
                // Print the reason for the failed connection now, because the retries may go on until the command times
                // out.
                Err(client::Error::TimedOut { last }) => {
                    let hint = self.connection_hint();
                    note!("{last}; trying again for {}{hint}", duration(span));
                    at_timeout = client::Error::TimedOut { last }.into();
                }
                connected => return Ok(connected?),
            }
            Ok::<_, Failure>(Client::connect(&config, Some(deadline)).await?)
        };
        let connected = tokio::time::timeout(span, attempts).await;
        let connected = connected.unwrap_or(Err(at_timeout));
        connected.map_err(|failure| match self.identity {
            Some(Identity::User(..)) if failure.cause == Cause::TimedOut => login_timed_out(),
            _ => failure,
        })
    }

    /// A sentence to append when no endpoint accepts a connection, or nothing if the user has chosen the endpoints.
    fn connection_hint(&self) -> &'static str {
        if self.parsed.given("endpoints") || self.parsed.given("discovery-srv") {
            ""
        } else if self.endpoints != self.parsed.list("endpoints") {
            ". That address is from the settings on this machine, and 'mainstay doctor' says what is wrong"
        } else if std::net::TcpStream::connect(DEV_ENDPOINT).is_ok() {
            ". The second member of 'mainstay dev' runs: try --endpoints=localhost:22379"
        } else {
            ". If no server runs there, 'mainstay' starts one with the data in ./default.etcd"
        }
    }

    /// Reconnects after the connection `lost` has failed, and keeps trying until it finds a member that can serve
    /// requests.
    ///
    /// The lost member is tried last, because it may be partitioned from the cluster and still accept connections. We
    /// pause before each attempt, to avoid a busy loop if a member rejects every request immediately.
    pub(crate) async fn reconnect(&self, lost: &Client) -> Client {
        let mut config = self.config(self.endpoints_after(lost));
        loop {
            tokio::time::sleep(RECONNECT_PAUSE).await;
            let deadline = Instant::now() + self.timeout();
            if let Ok(client) = Client::connect(&config, Some(deadline)).await
                && self.fitness(&client).await == Fitness::Serves
            {
                return client;
            }
            config.endpoints.rotate_left(1);
        }
    }

    /// Asks a member for its status, to find out how well it can serve requests. If there is only one endpoint, we skip
    /// the request, because we have no other choice anyway. If the request times out, or fails with an error other than
    /// `Unavailable`, we assume that the member can serve requests.
    async fn fitness(&self, client: &Client) -> Fitness {
        if self.endpoints.len() == 1 {
            return Fitness::Serves;
        }
        let call = client.unary("/etcdserverpb.Maintenance/Status", &StatusRequest {});
        let answer = match tokio::time::timeout(self.timeout(), call).await {
            Ok(Ok(answer)) => answer,
            // A gRPC proxy returns `Unavailable` when it can't reach any member.
            Ok(Err(status)) if status.code == Code::Unavailable => return Fitness::Unavailable,
            Ok(Err(_)) | Err(_) => return Fitness::Serves,
        };
        let is_replica = |status: &StatusResponse| {
            (status.header.as_ref()).is_some_and(|header| types::MemberId(header.member_id).is_replica())
        };
        match decode::<StatusResponse>(&answer) {
            Ok(status) if status.is_learner && !is_replica(&status) => Fitness::Learner,
            Ok(status) if status.leader == 0 => Fitness::NoLeader,
            Ok(_) | Err(_) => Fitness::Serves,
        }
    }

    /// Connects to any endpoint and sends a request.
    pub(crate) async fn ask(
        &self,
        method: &str,
        message: &impl prost::Message,
    ) -> Result<bytes::Bytes, Failure> {
        self.call(&self.connect().await?, method, message).await
    }

    /// Connects to this endpoint and sends a request.
    pub(crate) async fn ask_at(
        &self,
        endpoint: &str,
        method: &str,
        message: &impl prost::Message,
    ) -> Result<bytes::Bytes, Failure> {
        let client = self.connect_to(vec![endpoint.to_string()]).await?;
        self.call(&client, method, message).await
    }

    /// Sends a request, subject to `--command-timeout`. `method` names the service and method, such as `KV/Range`.
    pub(crate) async fn call(
        &self,
        client: &Client,
        method: &str,
        message: &impl prost::Message,
    ) -> Result<bytes::Bytes, Failure> {
        let method = format!("/etcdserverpb.{method}");
        let span = self.timeout();
        match tokio::time::timeout(span, client.unary(&method, message)).await {
            Ok(answer) => Ok(answer?),
            Err(_) => Err(no_response(client.authority(), span)),
        }
    }
}

/// The failure when a member didn't answer a request in time.
pub(crate) fn no_response(authority: &str, span: Duration) -> Failure {
    timed_out().with_tip(format!(
        "{authority} did not respond within {}: it hangs, or its cluster has no leader. The command 'doctor' says which",
        duration(span)
    ))
}

/// Runs `future`, but fails with "context deadline exceeded" if it takes longer than `span`.
pub(crate) async fn within<T>(
    span: Duration,
    future: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    match tokio::time::timeout(span, future).await {
        Ok(result) => result,
        Err(_) => Err(timed_out()),
    }
}

fn timed_out() -> Failure {
    Failure::new(EXIT_ERROR, "context deadline exceeded").with_cause(Cause::TimedOut)
}

/// The failure when a member accepted the connection but didn't answer the login in time.
fn login_timed_out() -> Failure {
    timed_out().with_cause(Cause::LoginTimedOut).with_tip(
        "a login with a password needs a cluster with a leader. Without one, use a certificate whose common name is the user. The command 'doctor' works without a leader",
    )
}

/// Decodes a response.
pub(crate) fn decode<M: prost::Message + Default>(answer: &[u8]) -> Result<M, Failure> {
    M::decode(answer)
        .map_err(|error| Failure::new(EXIT_ERROR, format!("the answer cannot be decoded: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Parsed {
        let args: Vec<String> = line.split_whitespace().map(str::to_string).collect();
        crate::tools::ETCDCTL.parse("mainstay ctl", &args).unwrap()
    }

    #[test]
    fn servers_from_dns_need_a_certificate_for_the_domain() {
        let name = |line: &str| security(&parsed(line)).unwrap().info.server_name;
        assert_eq!(name("get a --discovery-srv=example.com"), "");
        assert_eq!(
            name("get a --discovery-srv=example.com --insecure-discovery=false"),
            "example.com"
        );
        assert_eq!(name("get a --insecure-discovery=false"), "");
    }

    #[test]
    fn endpoints_without_tls_are_left_out() {
        let found = vec!["http://a.:1".to_string(), "https://b.:1".to_string()];
        assert_eq!(secure_only(found), ["https://b.:1"]);
        assert_eq!(
            endpoints(&parsed("get a --endpoints=x:1,y:2")).unwrap(),
            ["x:1", "y:2"]
        );
    }
}
