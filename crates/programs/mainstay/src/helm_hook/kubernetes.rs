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
        self.call("GET", "json", "", &Value::Null)
    }

    /// Creates the object. If another pod has just done so with other content, this fails.
    ///
    /// A server-side apply is the only way of creating that a role can restrict to certain names. Since each pod is a
    /// field manager of its own, it never overwrites anything.
    pub fn create(&self, object: &Value) -> Result<(), String> {
        let manager = format!("{MANAGER}-{}", std::env::var("HOSTNAME").unwrap_or_default());
        let created = self.call("PATCH", "apply-patch+yaml", &manager, object)?;
        created.map(drop).ok_or("the namespace doesn't exist".to_owned())
    }

    /// Replaces some keys of the object's `data`.
    pub fn update(&self, data: &Value) -> Result<(), String> {
        let patch = |patch| self.call("PATCH", "merge-patch+json", MANAGER, &patch);
        let changed = patch(json!({"data": data}))?.ok_or(format!("{} has been deleted", self.name))?;
        // Give up the ownership of those keys, or Helm 4 would refuse to change them later.
        let managers = changed["metadata"]["managedFields"]
            .as_array()
            .into_iter()
            .flatten();
        let others = Vec::from_iter(managers.filter(|entry| entry["manager"] != MANAGER));
        patch(json!({"metadata": {"managedFields": others}})).map(drop)
    }

    fn call(
        &self,
        method: &'static str,
        format: &str,
        manager: &str,
        body: &Value,
    ) -> Result<Option<Value>, String> {
        let Object { resource, name } = self;
        let read = |file| {
            std::fs::read_to_string(format!("{ACCOUNT}/{file}"))
                .map_err(|error| format!("{ACCOUNT}/{file}: {error}"))
        };
        let variable = |name| std::env::var(name).map_err(|_| format!("{name} is not set"));
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let host = if host.contains(':') {
            format!("[{host}]")
        } else {
            host
        };
        let urls = api::url::parse_all([format!("https://{host}:{port}").as_str()])?;
        let trust = tls::Info {
            trusted_ca_file: format!("{ACCOUNT}/ca.crt"),
            ..tls::Info::default()
        };
        let tls = tls::ClientSide::new(&trust, &[]).map_err(|error| error.to_string())?;
        let path = format!(
            "/api/v1/namespaces/{}/{resource}/{name}?fieldManager={manager}",
            read("namespace")?
        );
        let call = Call {
            method,
            headers: vec![
                (
                    "authorization".to_owned(),
                    format!("Bearer {}", read("token")?.trim()),
                ),
                ("content-type".to_owned(), format!("application/{format}")),
            ],
            body: body
                .as_object()
                .map(|_| body.to_string().into())
                .unwrap_or_default(),
            ..Call::get(&path, TIMEOUT)
        };
        let response =
            rafthttp::call_and_wait(&Dialer::new(Some(Arc::new(tls)), TIMEOUT, None), &urls[0], call)
                .map_err(|error| {
                    format!(
                        "the Kubernetes API is out of reach, perhaps because of a network policy: {error}"
                    )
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
