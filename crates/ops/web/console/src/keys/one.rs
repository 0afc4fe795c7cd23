//! The API calls that show a single key, at its current revision or an older one.

use serde::Deserialize;
use serde_json::{Value as Json, json};
use types::{LeaseId, Revision};

use super::leases::Lifetimes;
use super::parts::{self, SHOWN_BYTES_MAX};
use super::store::{Change, Store};
use crate::context::Context;
use crate::error::{Error, Kind};
use crate::wire::{Key, escape};

const WATCHERS_MAX: usize = 20;
const KUBERNETES_WARNING: &str = "This change bypasses the Kubernetes API server, so no validation or finalizers will \
    run. Use kubectl instead if it still works.";

#[derive(Deserialize)]
pub(crate) struct KeyRequest {
    key: Key,
    revision: Option<Revision>,
    /// Asks for the whole text of a long value.
    all: Option<bool>,
}

pub(crate) fn key(context: &Context<'_>, request: KeyRequest) -> Result<Json, Error> {
    let store = Store::new(context);
    let key = &request.key.0;
    let is_whole = request.all == Some(true);
    let latest = store.change(key, None)?.filter(Change::is_put);
    let change = store.change(key, request.revision)?;
    let change = change.as_ref();
    let put = change.filter(|change| change.is_put());
    let older = change.and_then(|change| store.older(change));
    let value = match (put, older) {
        (Some(put), _) => Some(store.value(put).with_revision(put.revision)),
        // The key has been deleted. Load its last value anyway, because that shows whether the key belongs to
        // Kubernetes.
        (None, Some(_)) => store.change(key, older)?.map(|last| store.value(&last)),
        (None, None) => None,
    };
    let value = value.unwrap_or_else(|| store.decode(key, b""));
    let text_to_edit = value.editable().and_then(|text| match put {
        None => Ok(""),
        Some(_) if is_whole || text.len() <= SHOWN_BYTES_MAX => Ok(text),
        Some(_) => Err("Load the whole value before you edit it."),
    });
    let asked_revision = request.revision.filter(|at| *at > Revision::ZERO);
    Ok(json!({
        "key": request.key,
        "title": console_values::title(key),
        "path": parts::path(key, b"/"),
        "store_revision": store.revision(),
        "latest": latest.map_or(Revision::ZERO, |latest| latest.revision),
        "value": put.map(|put| parts::value(&value, put.bytes(), is_whole)),
        "revision": change.map(|change| change.revision),
        "origin": change.map(|change| parts::origin(context, change.revision)),
        "created": put.map(|put| put.created),
        "version": put.map(|put| put.version),
        "older": older,
        "newer": change.and_then(|change| store.newer(change)),
        "lease": put.filter(|put| put.lease != LeaseId::NONE).map(|put| Lifetimes::new(context).of(put.lease)),
        "watchers": context.is_root().then(|| watchers(context, key)),
        "command": command(key, asked_revision.map(|at| at.max(store.compact_revision()))),
        "source": text_to_edit.ok(),
        "not_editable": text_to_edit.err(),
        "warning": value.is_kubernetes().then_some(KUBERNETES_WARNING),
    }))
}

pub(crate) fn reveal(context: &Context<'_>, request: KeyRequest) -> Result<Json, Error> {
    let store = Store::new(context);
    let put = store
        .change(&request.key.0, request.revision)?
        .filter(Change::is_put);
    let put = put.ok_or_else(|| Error::new(Kind::NotFound, "The key has no value at this revision."))?;
    let value = store.reveal(&put)?.with_revision(put.revision);
    Ok(json!({"value": parts::value(&value, put.bytes(), true)}))
}

fn watchers(context: &Context<'_>, key: &[u8]) -> Vec<Json> {
    let groups = context
        .member
        .usage()
        .watchers(Some(key))
        .groups
        .into_iter()
        .take(WATCHERS_MAX);
    groups
        .map(|group| json!({"client": escape(group.client.to_string().as_bytes()), "count": group.count}))
        .collect()
}

/// The `ctl` subcommand that reads a key. Any client can choose key names, so we offer no command if a shell could
/// interpret the name.
fn command(key: &[u8], revision: Option<Revision>) -> Option<String> {
    let is_plain = !key.starts_with(b"-")
        && key
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b"/-_.:".contains(byte));
    let flag = revision
        .map(|revision| format!(" --rev={revision}"))
        .unwrap_or_default();
    is_plain.then(|| format!("get {}{flag}", escape(key)))
}
