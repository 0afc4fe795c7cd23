//! The meaning of key names in Kubernetes and OpenShift.

use crate::{schema, text};

/// The usual values of the API server's `--etcd-prefix`.
pub const KUBERNETES_ROOTS: [&str; 3] = ["/registry/", "/kubernetes.io/", "/openshift.io/"];

/// The prefixes under which OpenShift uses OAuth tokens as key names. The list is sorted.
pub const SECRET_NAME_PREFIXES: [&str; 2] = [
    "/openshift.io/oauth/accesstokens/",
    "/openshift.io/oauth/authorizetokens/",
];

/// The Kubernetes kinds whose keys don't begin with the plural of the kind's name, each with its key prefix.
const IRREGULAR: [(&str, &str); 8] = [
    ("minions/", "Node"),
    ("services/specs/", "Service"),
    ("services/endpoints/", "Endpoints"),
    ("controllers/", "ReplicationController"),
    ("ingress/", "Ingress"),
    ("masterleases/", "API server"),
    (
        "apiextensions.k8s.io/customresourcedefinitions/",
        "CustomResourceDefinition",
    ),
    ("apiregistration.k8s.io/apiservices/", "APIService"),
];

/// Whether the name of a key is itself a secret.
pub fn has_secret_name(key: &[u8]) -> bool {
    let has = |prefix: &&str| key.len() > prefix.len() && key.starts_with(prefix.as_bytes());
    SECRET_NAME_PREFIXES.iter().any(has)
}

/// A title for the Kubernetes object stored under `key`, such as "Pod web-1 in shop". `None` if it isn't a Kubernetes
/// key.
pub fn title(key: &[u8]) -> Option<String> {
    let path = below_root(key).filter(|path| text::is_name(path))?;
    let (resource, rest) = path.split_once('/')?;
    let irregular = IRREGULAR
        .iter()
        .find_map(|(prefix, kind)| Some((*kind, path.strip_prefix(prefix)?)));
    let (kind, rest) = match irregular {
        Some(found) => found,
        // A custom resource's key starts with its API group. The kind is only in the value, so show the resource name.
        None if resource.contains('.') => rest.split_once('/')?,
        // Other programs also use `/registry/services/`, for service discovery.
        None if resource == "services" => return None,
        None => (schema::kind_of(resource)?, rest),
    };
    match rest.split('/').collect::<Vec<_>>()[..] {
        [.., ""] => None,
        [name] => Some(format!("{kind} {name}")),
        [namespace, name] => Some(format!("{kind} {name} in {namespace}")),
        _ => None,
    }
}

/// The rest of a key that begins with one of [`KUBERNETES_ROOTS`].
pub(crate) fn below_root(key: &[u8]) -> Option<&str> {
    let key = std::str::from_utf8(key).ok()?;
    KUBERNETES_ROOTS.iter().find_map(|root| key.strip_prefix(root))
}
