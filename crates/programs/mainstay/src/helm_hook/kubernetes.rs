//! The few requests that the chart's jobs make to the Kubernetes API, with their pod's service account.

use std::sync::Arc;
use std::time::Duration;

use rafthttp::{Call, Dialer};
use serde_json::{Value, json};

const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(10);
/// The name under which Kubernetes records our changes.
const MANAGER: &str = "mainstay";

/// One object in the pod's namespace.
pub struct Object<'a> {
    /// Its resource, such as `secrets`.
    pub resource: &'static str,
    pub name: &'a str,
}

impl Object<'_> {
    /// Returns `None` only if the API server says that there is no such object.
    pub fn get(&self) -> Result<Option<Value>, String> {
        self.call(Request::Get)
    }

    /// Creates the object. If another pod has just done so with other content, this fails.
    ///
    /// A server-side apply is the only way of creating that a role can restrict to certain names. Since each pod is a
    /// field manager of its own, it never overwrites anything.
    pub fn create(&self, object: &Value) -> Result<(), String> {
        let created = self.call(Request::Apply(object))?;
        created.map(drop).ok_or("the namespace doesn't exist".to_owned())
    }

    /// Replaces some keys of the object's `data`.
    pub fn update(&self, data: &Value) -> Result<(), String> {
        let merge = |patch| self.call(Request::Merge(&patch));
        let changed = merge(json!({"data": data}))?.ok_or(format!("{} has been deleted", self.name))?;
        // Give up the ownership of those keys, or Helm 4 would refuse to change them later.
        let managers = changed["metadata"]["managedFields"]
            .as_array()
            .into_iter()
            .flatten();
        let others = Vec::from_iter(managers.filter(|entry| entry["manager"] != MANAGER));
        merge(json!({"metadata": {"managedFields": others}})).map(drop)
    }

    /// Returns the object as it is after the request, or `None` if it doesn't exist.
    fn call(&self, request: Request<'_>) -> Result<Option<Value>, String> {
        let Object { resource, name } = self;
        let urls = api::url::parse_all([api_server_url()?.as_str()])?;
        let dialer = dialer()?;
        let namespace = read_account("namespace")?;
        let token = read_account("token")?;
        let manager = request.field_manager();
        let path = format!("/api/v1/namespaces/{namespace}/{resource}/{name}?fieldManager={manager}");
        let (method, body) = match request {
            Request::Get => ("GET", String::new()),
            Request::Apply(body) | Request::Merge(body) => ("PATCH", body.to_string()),
        };
        let call = Call {
            method,
            headers: vec![
                ("authorization".to_owned(), format!("Bearer {}", token.trim())),
                ("content-type".to_owned(), request.content_type().to_owned()),
            ],
            body: body.into(),
            ..Call::get(&path, TIMEOUT)
        };
        let response = rafthttp::call_and_wait(&dialer, &urls[0], call).map_err(|error| {
            format!("the Kubernetes API is out of reach, perhaps because of a network policy: {error}")
        })?;
        let answer: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        match response.status {
            200 | 201 if answer.is_object() => Ok(Some(answer)),
            404 if answer["reason"] == "NotFound" => Ok(None),
            status => Err(format!(
                "Kubernetes answered {method} {resource}/{name} with status {status}: {}",
                answer["message"]
            )),
        }
    }
}

#[derive(Clone, Copy)]
enum Request<'a> {
    Get,
    /// A server-side apply of a whole object.
    Apply(&'a Value),
    /// A JSON merge patch.
    Merge(&'a Value),
}

impl Request<'_> {
    fn content_type(self) -> &'static str {
        match self {
            Request::Get => "application/json",
            Request::Apply(_) => "application/apply-patch+yaml",
            Request::Merge(_) => "application/merge-patch+json",
        }
    }

    fn field_manager(self) -> String {
        match self {
            Request::Get => String::new(),
            Request::Apply(_) => format!("{MANAGER}-{}", std::env::var("HOSTNAME").unwrap_or_default()),
            Request::Merge(_) => MANAGER.to_owned(),
        }
    }
}

fn api_server_url() -> Result<String, String> {
    let variable = |name| std::env::var(name).map_err(|_| format!("{name} is not set"));
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let port = variable("KUBERNETES_SERVICE_PORT")?;
    let is_ipv6 = host.contains(':');
    match is_ipv6 {
        true => Ok(format!("https://[{host}]:{port}")),
        false => Ok(format!("https://{host}:{port}")),
    }
}

fn dialer() -> Result<Dialer, String> {
    let trust = tls::Info {
        trusted_ca_file: format!("{ACCOUNT}/ca.crt"),
        ..tls::Info::default()
    };
    let tls = tls::ClientSide::new(&trust, &[]).map_err(|error| error.to_string())?;
    Ok(Dialer::new(Some(Arc::new(tls)), TIMEOUT, None))
}

fn read_account(file: &str) -> Result<String, String> {
    let path = format!("{ACCOUNT}/{file}");
    std::fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))
}
