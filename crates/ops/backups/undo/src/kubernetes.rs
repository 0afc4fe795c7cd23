//! Restores a deleted Kubernetes namespace.
//!
//! Kubernetes first marks a namespace as terminating, then deletes its objects, and deletes the namespace last. We
//! restore the state just before the mark, since anything later would be deleted again. Values are written back byte for
//! byte under their old keys, so objects that are compressed or encrypted work too. We only decode a value to order the
//! objects and to warn of conflicts.
//!
//! The controllers keep running while we write, and replace any object that they find missing. But the API server accepts
//! no new object in a namespace that doesn't exist, so we write the namespace last.

use std::collections::{BTreeMap, BTreeSet};

use api::mvccpb::KeyValue;
use bytes::Bytes;
use console_values::count;
use serde_json::Value;

use crate::error::Error;
use crate::keys;
use crate::options::{Changed, Undo};
use crate::plan::Plan;
use crate::reader::{Reader, by_key};
use crate::rules::{Skip, decode, is_terminating, kubernetes_path};

const SERVICES: &str = "services/specs";
const CLAIMS: &str = "persistentvolumeclaims";

/// Resources that must be there before any pod starts: its configuration, its limits, and its volumes.
const PREREQUISITES: [&str; 10] = [
    "serviceaccounts",
    "secrets",
    "configmaps",
    "limitranges",
    "resourcequotas",
    "networkpolicies",
    "roles",
    "rolebindings",
    CLAIMS,
    SERVICES,
];
/// Resources whose objects are often adopted by a younger owner, and hardly ever own anything but pods.
const OFTEN_ADOPTED: [&str; 4] = ["controllerrevisions", "replicasets", "secrets", CLAIMS];
const CONTROLLERS_MAY_BE_FASTER: &str = "The namespace exists, so a controller may replace a missing object before we have \
    restored it. To prevent that, stop kube-controller-manager and your operators until this command has finished.";
/// A chain of owners that is longer than this must be a cycle.
const OWNERS_MAX: usize = 16;

/// The fields that [`essentials`] keeps.
const ESSENTIALS: [&[&str]; 10] = [
    &["metadata", "uid"],
    &["metadata", "deletionTimestamp"],
    &["metadata", "ownerReferences"],
    &["metadata", "labels", MANAGED_BY],
    &["spec", "selector"],
    &["spec", "ports"],
    &["spec", "healthCheckNodePort"],
    &["spec", "clusterIP"],
    &["spec", "clusterIPs"],
    &["spec", "volumeName"],
];
const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// How many times larger than the stored key and value those fields may be, as JSON.
const EXPANSION_MAX: usize = 32;

/// An object in a namespace.
struct Object {
    resource: String,
    name: String,
    kv: KeyValue,
    /// Only the [`essentials`] of the object.
    fields: Value,
}

/// Where [`in_order`] puts an object that has no known owner.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    First,
    Ordinary,
    Last,
}

/// A key as it was at `revision`, which may be later than its last write.
#[derive(Clone)]
struct KeyAtRevision {
    kv: KeyValue,
    revision: i64,
}

/// Splits the part of a key after the etcd prefix into resource, namespace and name. The resource has two segments for
/// services and for custom resources, whose API group always has a dot.
fn split(path: &[u8]) -> Option<(&str, &str, &str)> {
    let (rest, name) = str::from_utf8(path).ok()?.rsplit_once('/')?;
    let (resource, namespace) = rest.rsplit_once('/')?;
    let segments: Vec<&str> = resource.split('/').collect();
    let has_group = segments[0].contains('.') || segments[0] == "services";
    let expected_segments = if has_group { 2 } else { 1 };
    (segments.len() == expected_segments).then_some((resource, namespace, name))
}

/// Prepares the Kubernetes objects among the `past` keys of a prefix. An object with finalizers is marked as terminating
/// before it is deleted, and would be deleted again in that form, so we take its last version without the mark.
pub(crate) fn revive(
    reader: &mut Reader<'_>,
    plan: &mut Plan,
    mut past: Vec<KeyValue>,
    present: &BTreeMap<Bytes, KeyValue>,
) -> Result<Vec<KeyValue>, Error> {
    let mut has_namespace = false;
    for kv in past.iter_mut().filter(|kv| present.get(&kv.key) != Some(kv)) {
        let Some(path) = kubernetes_path(&kv.key) else {
            continue;
        };
        has_namespace |= path.starts_with(b"namespaces/") && !present.contains_key(&kv.key);
        // If there is no such version, the rules will skip the object.
        if is_terminating(&decode(kv))
            && let Some(earlier) = if_recorded(before_termination(reader, &kv.key, kv.mod_revision - 1))?
        {
            *kv = earlier.kv;
        }
    }
    if has_namespace {
        plan.warnings
            .push("To get a namespace back along with its objects, use --namespace=NAME instead.".to_owned());
    }
    Ok(past)
}

/// The fields that a plan depends on, or null if the object is encrypted, of an unknown format or a decompression bomb.
/// We hold a whole namespace in memory, and a compressed object can be a thousand times as large as its stored value.
fn essentials(kv: &KeyValue) -> Value {
    let object = decode(kv);
    let mut kept = Value::Null;
    for path in ESSENTIALS {
        let field = path.iter().fold(&object, |parent, name| &parent[name]);
        *path.iter().fold(&mut kept, |parent, name| &mut parent[name]) = field.clone();
    }
    let is_bomb = kept.to_string().len() > EXPANSION_MAX * (kv.key.len() + kv.value.len());
    if object.is_null() || is_bomb {
        Value::Null
    } else {
        kept
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

impl Object {
    fn new(root: &str, kv: KeyValue) -> Option<Object> {
        let (resource, _, name) = split(kv.key.strip_prefix(root.as_bytes())?)?;
        Some(Object {
            resource: resource.to_owned(),
            name: name.to_owned(),
            fields: essentials(&kv),
            kv,
        })
    }

    fn uid(&self) -> Option<&str> {
        self.fields["metadata"]["uid"].as_str()
    }

    fn owners(&self) -> &[Value] {
        items(&self.fields["metadata"]["ownerReferences"])
    }

    /// Whether Kubernetes creates this object again by itself. An old copy could send traffic to a pod address that
    /// has been reused.
    fn is_transient(&self, all: &[Object]) -> bool {
        match self.resource.as_str() {
            "pods" | "events" | "leases" => true,
            // Only a Service without a selector has endpoints that someone wrote by hand.
            "services/endpoints" => !all.iter().any(|other| {
                let spec = &other.fields["spec"];
                other.resource == SERVICES
                    && other.name == self.name
                    && spec.is_object()
                    && spec["selector"].is_null()
            }),
            "endpointslices" => {
                let manager = self.fields["metadata"]["labels"][MANAGED_BY].as_str();
                self.fields.is_null() || manager.is_some_and(|manager| manager.ends_with("controller.k8s.io"))
            }
            _ => self.owners().iter().any(|owner| owner["kind"] == "Pod"),
        }
    }
}

/// Who owns whom among the objects that we restore.
#[derive(Default)]
struct Ownership<'a> {
    by_uid: BTreeMap<&'a str, &'a Object>,
    /// The objects that each UID owns.
    dependents: BTreeMap<&'a str, Vec<&'a Object>>,
}

impl<'a> Ownership<'a> {
    fn add(&mut self, object: &'a Object) {
        if let Some(uid) = object.uid() {
            self.by_uid.insert(uid, object);
        }
        for uid in object.owners().iter().filter_map(|owner| owner["uid"].as_str()) {
            self.dependents.entry(uid).or_default().push(object);
        }
    }

    /// Gives the key of `object` the next position if all its owners are placed, and goes on with its dependents.
    fn place(&self, object: &'a Object, depth: usize, positions: &mut BTreeMap<&'a [u8], usize>) {
        let is_placed = |other: &Object| positions.contains_key(&*other.kv.key);
        let mut owners = object
            .owners()
            .iter()
            .filter_map(|owner| self.by_uid.get(owner["uid"].as_str()?));
        if is_placed(object) || depth > OWNERS_MAX || !owners.all(|owner| is_placed(owner)) {
            return;
        }
        positions.insert(&object.kv.key, positions.len());
        let uid = object.uid().unwrap_or_default();
        for dependent in self.dependents.get(uid).into_iter().flatten() {
            self.place(dependent, depth + 1, positions);
        }
    }
}

/// Orders objects so that each comes right after its owners, since the garbage collector deletes an object whose owner
/// is missing. We can't see the owners of an encrypted object, but they are older than it unless they have adopted it.
/// So we otherwise keep the order of creation, with the [`OFTEN_ADOPTED`] resources at the end.
///
/// If the namespace exists, pods can start at any moment, so the [`PREREQUISITES`] come first.
fn in_order(objects: &[Object], has_namespace: bool) -> Vec<&Object> {
    let rank = |resource: &str| match resource {
        _ if has_namespace && PREREQUISITES.contains(&resource) => Rank::First,
        _ if OFTEN_ADOPTED.contains(&resource) => Rank::Last,
        _ => Rank::Ordinary,
    };
    let mut ranked = Vec::from_iter(objects);
    ranked.sort_by_key(|object| (rank(&object.resource), object.kv.create_revision));
    let mut ownership = Ownership::default();
    for &object in &ranked {
        ownership.add(object);
    }
    let mut positions = BTreeMap::new();
    for &object in &ranked {
        ownership.place(object, 0, &mut positions);
    }
    // Objects that own each other have no position, and go last.
    ranked.sort_by_key(|object| positions.get(&*object.kv.key).copied().unwrap_or(usize::MAX));
    ranked
}

/// Plans the restore of the namespace `name`, as of `revision` or else its last deletion.
pub(crate) fn plan(reader: &mut Reader<'_>, name: &str, revision: Option<i64>) -> Result<Undo, Error> {
    if name.is_empty() || name.contains('/') {
        return Err(Error::InvalidNamespace);
    }
    let root = format!("{}/", reader.options.keys.name().trim_end_matches('/'));
    let key = format!("{root}namespaces/{name}").into_bytes();
    let current = reader.present(keys::only(&key, keys::NOW))?.pop();
    if current.as_ref().is_some_and(|kv| is_terminating(&decode(kv))) {
        return Err(Error::StillTerminating(name.to_owned()));
    }
    let mut plan = Plan {
        expects_conflicts: true,
        ..Plan::default()
    };
    let mut deleted = None;
    let active = match revision {
        Some(revision) => {
            let found = before_termination(reader, &key, revision)?;
            if decode(&found.kv).is_null() {
                match if_recorded(before_encrypted_termination(reader, &root, name, found.clone()))? {
                    // A termination that began after the chosen revision doesn't concern us.
                    Some(earlier) if earlier.revision < revision => earlier,
                    _ => found,
                }
            } else {
                found
            }
        }
        None => {
            let deletion = reader.last_deletion_of(&key).map_err(|error| match error {
                Error::NoDeletionOf(key, searched) => Error::NamespaceNotDeleted {
                    key,
                    searched,
                    exists: current.is_some(),
                },
                error => error,
            })?;
            deleted = Some(reader.describe(&deletion));
            let mut found = before_termination(reader, &key, deletion.before)?;
            if decode(&found.kv).is_null() {
                found = before_encrypted_termination(reader, &root, name, found)?;
            }
            found
        }
    };
    let revision = active.revision;
    let mut namespace = active.kv;
    let is_inside = |other: &[u8]| {
        (other.strip_prefix(root.as_bytes()).and_then(split))
            .is_some_and(|(_, namespace, _)| namespace == name)
    };
    let past = reader.read(keys::under(root.as_bytes(), revision), Some(&is_inside))?;
    if decode(&namespace).is_null() {
        namespace = surely_active(reader, namespace, &past, &mut plan)?;
    }
    let mut present = by_key(reader.live(keys::under(root.as_bytes(), keys::NOW), Some(&is_inside))?);
    let has_namespace = current.is_some();
    present.extend(current.map(|kv| (kv.key.clone(), kv)));
    let objects = select(
        past.into_iter().filter_map(|kv| Object::new(&root, kv)).collect(),
        &mut plan,
    );
    let missing: Vec<_> = objects
        .iter()
        .filter(|object| !present.contains_key(&object.kv.key))
        .collect();
    plan.warnings.extend(conflicts(reader, &root, &missing)?);
    if has_namespace && !missing.is_empty() {
        plan.warnings.push(CONTROLLERS_MAY_BE_FASTER.to_owned());
    }
    let mut ordered = Vec::from_iter(in_order(&objects, has_namespace).iter().map(|it| it.kv.clone()));
    ordered.insert(if has_namespace { 0 } else { ordered.len() }, namespace);
    let overwrites = reader.options.changed == Changed::Overwrite;
    reader.add_steps(&mut plan, ordered, present, overwrites)?;
    Ok(Undo {
        plan,
        revision,
        is_from_backups: reader.has_read_backups(),
        deleted,
    })
}

/// Goes back from `revision` to the last revision at which the object at `key` wasn't visibly terminating.
fn before_termination(
    reader: &mut Reader<'_>,
    key: &[u8],
    mut revision: i64,
) -> Result<KeyAtRevision, Error> {
    loop {
        let Some(kv) = reader.read(keys::only(key, revision), None)?.pop() else {
            return Err(Error::NoNamespace(revision));
        };
        if !is_terminating(&decode(&kv)) {
            return Ok(KeyAtRevision { kv, revision });
        }
        revision = kv.mod_revision - 1;
    }
}

/// Finds a revision at which the objects are complete, when the Namespace itself is encrypted. The namespace controller
/// deletes everything but pods in one pass, which includes the default service account, and updates the namespace's
/// status only between passes. So we go back to before the last write to the namespace that precedes that account's
/// deletion.
fn before_encrypted_termination(
    reader: &mut Reader<'_>,
    root: &str,
    name: &str,
    last: KeyAtRevision,
) -> Result<KeyAtRevision, Error> {
    let account = format!("{root}serviceaccounts/{name}/default");
    // If the account still existed, this state is from an older backup, and the termination had not begun.
    if !reader
        .read(keys::only(account.as_bytes(), last.revision), None)?
        .is_empty()
    {
        return Ok(last);
    }
    let deletion = reader
        .last_deletion_of(account.as_bytes())
        .map_err(|error| match error {
            Error::NoDeletionOf(key, searched) => Error::UnknownTermination(key, searched),
            error => error,
        })?;
    let marked = before_termination(reader, &last.kv.key, deletion.before)?;
    before_termination(reader, &last.kv.key, marked.kv.mod_revision - 1)
}

/// Goes back to a version of an encrypted Namespace that can't be terminating, which `namespace` may be if the controller
/// first waited for pods to stop. Nothing can be created in a terminating namespace, so we take the version that was
/// current when the newest of its `objects` was created.
fn surely_active(
    reader: &mut Reader<'_>,
    mut namespace: KeyValue,
    objects: &[KeyValue],
    plan: &mut Plan,
) -> Result<KeyValue, Error> {
    let newest = objects
        .iter()
        .map(|kv| kv.create_revision)
        .max()
        .unwrap_or(i64::MAX);
    let is_in_doubt = namespace.mod_revision > newest;
    while namespace.mod_revision > newest {
        // If the earlier version is beyond the history, this one is the best that there is.
        let earlier = reader.read(keys::only(&namespace.key, namespace.mod_revision - 1), None);
        let Some(earlier) = if_recorded(earlier)?.unwrap_or_default().pop() else {
            break;
        };
        namespace = earlier;
    }
    if is_in_doubt {
        plan.warnings.push(format!(
            "The Namespace object is encrypted, so we take its version from revision {}. Check its labels and annotations afterwards.",
            namespace.mod_revision
        ));
    }
    Ok(namespace)
}

/// Turns a failure to find something in the history into `None`, unless the member just didn't answer.
fn if_recorded<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_silence() => Err(error),
        result => Ok(result.ok()),
    }
}

/// Returns the objects that should be restored, and tells `plan` about the others.
fn select(objects: Vec<Object>, plan: &mut Plan) -> Vec<Object> {
    let transient: Vec<bool> = objects
        .iter()
        .map(|object| object.is_transient(&objects))
        .collect();
    let mut selected = Vec::new();
    let mut left_out = BTreeMap::<String, usize>::new();
    for (object, is_transient) in objects.into_iter().zip(transient) {
        if object.resource == "pods" && object.fields.is_object() && object.owners().is_empty() {
            plan.warnings.push(format!(
                "The pod {} had no controller, so it won't come back.",
                object.name
            ));
        }
        if is_transient {
            let resource = object.resource.rsplit('/').next().unwrap_or_default();
            *left_out.entry(resource.to_owned()).or_default() += 1;
        } else if is_terminating(&object.fields) {
            plan.skipped.push((object.kv.key, Skip::Terminating));
        } else {
            selected.push(object);
        }
    }
    let kinds: Vec<_> = left_out
        .iter()
        .map(|(resource, total)| format!("{resource} ({total})"))
        .collect();
    if !kinds.is_empty() {
        plan.notes.push(format!(
            "Left out, because Kubernetes creates them as needed: {}.",
            kinds.join(", ")
        ));
    }
    selected
}

/// The node ports and cluster IPs that a Service occupies, in words.
fn allocations(service: &Value) -> Vec<String> {
    let spec = &service["spec"];
    let ports = items(&spec["ports"])
        .iter()
        .map(|port| &port["nodePort"])
        .chain([&spec["healthCheckNodePort"]]);
    let ports = ports
        .filter_map(Value::as_u64)
        .filter(|port| *port > 0)
        .map(|port| format!("NodePort {port}"));
    let addresses = items(&spec["clusterIPs"])
        .iter()
        .chain([&spec["clusterIP"]])
        .filter_map(Value::as_str);
    let addresses = addresses.filter(|address| !["", "None"].contains(address));
    let mut all: Vec<_> = ports
        .chain(addresses.map(|address| format!("cluster IP {address}")))
        .collect();
    all.sort();
    all.dedup();
    all
}

/// Checks the objects that we are about to create against what they refer to outside of their namespace.
fn conflicts(reader: &Reader<'_>, root: &str, objects: &[&Object]) -> Result<Vec<String>, Error> {
    let mut warnings = service_conflicts(reader, root, objects)?;
    warnings.extend(volume_conflicts(reader, root, objects)?);
    warnings.extend(missing_definitions(reader, root, objects)?);
    let unreadable = objects
        .iter()
        .filter(|object| [SERVICES, CLAIMS].contains(&object.resource.as_str()) && object.fields.is_null())
        .count();
    if unreadable > 0 {
        warnings.push(format!(
            "We couldn't check {} for reused node ports and lost volumes, because Services or claims are encrypted.",
            count(unreadable, "object")
        ));
    }
    Ok(warnings)
}

/// Warns of node ports and cluster IPs that another Service has taken.
fn service_conflicts(reader: &Reader<'_>, root: &str, objects: &[&Object]) -> Result<Vec<String>, Error> {
    let services = Vec::from_iter(objects.iter().filter(|object| object.resource == SERVICES));
    if services.is_empty() {
        return Ok(Vec::new());
    }
    let prefix = format!("{root}{SERVICES}/");
    let mut holders = BTreeMap::new();
    for kv in reader.present(keys::under(prefix.as_bytes(), keys::NOW))? {
        let name = String::from_utf8_lossy(&kv.key[prefix.len()..]).into_owned();
        for allocation in allocations(&essentials(&kv)) {
            holders.insert(allocation, name.clone());
        }
    }
    let mut warnings = Vec::new();
    for service in services {
        for (allocation, other) in allocations(&service.fields)
            .iter()
            .filter_map(|own| holders.get_key_value(own))
        {
            warnings.push(format!(
                "The Service {} had the {allocation}, which now belongs to {other}. Recreate one of the two right after the restore.",
                service.name
            ));
        }
    }
    Ok(warnings)
}

/// Warns of claims whose volume is no longer available.
fn volume_conflicts(reader: &Reader<'_>, root: &str, objects: &[&Object]) -> Result<Vec<String>, Error> {
    let mut warnings = Vec::new();
    for claim in objects.iter().filter(|object| object.resource == CLAIMS) {
        let Some(name) = claim.fields["spec"]["volumeName"]
            .as_str()
            .filter(|name| !name.is_empty())
        else {
            continue;
        };
        let is_taken = |volume: &Value| {
            let holder = &volume["spec"]["claimRef"]["uid"];
            holder.is_string() && *holder != claim.fields["metadata"]["uid"]
        };
        let key = format!("{root}persistentvolumes/{name}");
        let current = reader.present(keys::only(key.as_bytes(), keys::NOW))?.pop();
        let problem = match current.map(|kv| decode(&kv)) {
            None => "is gone",
            Some(volume) if is_terminating(&volume) => "is being deleted",
            Some(volume) if is_taken(&volume) => "now belongs to another claim",
            Some(_) => continue,
        };
        warnings.push(format!(
            "The volume {name} of the claim {} {problem}. Pods that use the claim won't start until you replace it, and its data has to come from a backup of the volume.",
            claim.name
        ));
    }
    Ok(warnings)
}

/// Warns of custom resources whose CustomResourceDefinition is gone.
fn missing_definitions(reader: &Reader<'_>, root: &str, objects: &[&Object]) -> Result<Vec<String>, Error> {
    let custom_resources: BTreeSet<_> = objects
        .iter()
        .filter_map(|object| object.resource.split_once('/'))
        .filter(|(group, _)| group.contains('.'))
        .collect();
    let mut warnings = Vec::new();
    for (group, plural) in custom_resources {
        let key = format!("{root}apiextensions.k8s.io/customresourcedefinitions/{plural}.{group}");
        if reader.present(keys::only(key.as_bytes(), keys::NOW))?.is_empty() {
            warnings.push(format!("The definition of {plural}.{group} is gone. Those objects stay invisible until you install it again."));
        }
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_keys_with_a_namespace_are_split() {
        for (path, expected) in [
            ("pods/shop/web", Some(("pods", "shop", "web"))),
            ("services/specs/shop/web", Some(("services/specs", "shop", "web"))),
            (
                "example.com/widgets/shop/a",
                Some(("example.com/widgets", "shop", "a")),
            ),
            ("namespaces/shop", None),
            // A cluster-scoped custom resource whose plural could be taken for a namespace.
            ("example.com/shop/a", None),
            ("pods/shop/web/more", None),
        ] {
            assert_eq!(split(path.as_bytes()), expected, "{path}");
        }
    }

    #[test]
    fn compressed_objects_stay_small_in_memory() {
        let fields = |object: Value| {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
            serde_json::to_writer(&mut encoder, &object).unwrap();
            let kv = KeyValue {
                key: "/registry/configmaps/shop/a".into(),
                value: encoder.finish().unwrap().into(),
                ..Default::default()
            };
            Object::new("/registry/", kv).unwrap().fields
        };
        let large = "a".repeat(100_000);
        let kept = fields(json!({"metadata": {"uid": "1"}, "data": large}));
        assert!(kept["metadata"]["uid"] == "1" && kept["data"].is_null());
        assert!(fields(json!({"metadata": {"uid": large}})).is_null());
    }

    /// An object whose UID is its name.
    fn object(resource: &str, name: &str, owners: &[&str]) -> Object {
        let owners: Vec<_> = owners.iter().map(|uid| json!({"uid": uid})).collect();
        let kv = KeyValue {
            key: format!("/registry/{resource}/shop/{name}").into(),
            value: json!({"metadata": {"uid": name, "ownerReferences": owners}})
                .to_string()
                .into(),
            ..Default::default()
        };
        Object::new("/registry/", kv).unwrap()
    }

    fn names(objects: Vec<&Object>) -> String {
        Vec::from_iter(objects.iter().map(|object| object.name.as_str())).join(" ")
    }

    #[test]
    fn objects_follow_all_of_their_owners_and_cycles_are_kept() {
        let objects = [
            object("configmaps", "egg", &["hen"]),
            object("configmaps", "hen", &["egg"]),
            object("controllerrevisions", "db-1", &["db"]),
            object("deployments", "web", &[]),
            object("replicasets", "web-1", &["web"]),
            object("secrets", "shared", &["web", "db"]),
            object("secrets", "token", &["outside"]),
            object("statefulsets", "db", &["operator"]),
            object("z.example.com/databases", "operator", &[]),
        ];
        assert_eq!(
            names(in_order(&objects, true)),
            "token web web-1 operator db shared db-1 egg hen"
        );
    }

    #[test]
    fn encrypted_objects_follow_their_likely_owners() {
        let objects = [
            ("configmaps", "settings", 5),
            ("controllerrevisions", "db-1", 3),
            ("persistentvolumeclaims", "data", 2),
            ("secrets", "password", 1),
            ("statefulsets", "db", 6),
            ("z.example.com/databases", "operator", 4),
        ]
        .map(|(resource, name, created)| {
            let mut encrypted = object(resource, name, &[]);
            encrypted.fields = Value::Null;
            encrypted.kv.create_revision = created;
            encrypted
        });
        assert_eq!(
            names(in_order(&objects, false)),
            "operator settings db password data db-1"
        );
        assert_eq!(
            names(in_order(&objects, true)),
            "password data settings operator db db-1"
        );
    }
}
