//! Saves, deletes and restores single keys. Every request carries the mod revision that the user last saw (`expected`,
//! or 0 for a new key), and nothing is written if the key has changed since.

use serde::Deserialize;
use serde_json::{Value as Json, json};
use types::Revision;
use undo::Skip;

use super::parts;
use super::store::{Change, Store, Write, Written};
use crate::context::Context;
use crate::error::{Error, Kind};
use crate::wire::Key;

#[derive(Deserialize)]
pub(crate) struct SaveRequest {
    key: Key,
    expected: Revision,
    text: String,
    /// The revision that the text was made from, whose secrets its placeholders stand for. It differs from `expected`
    /// if the user has chosen to overwrite a conflicting change.
    base: Option<Revision>,
}

#[derive(Deserialize)]
pub(crate) struct DeleteRequest {
    key: Key,
    expected: Revision,
}

#[derive(Deserialize)]
pub(crate) struct PutBackRequest {
    key: Key,
    expected: Revision,
    revision: Revision,
}

pub(crate) fn save(context: &Context<'_>, request: SaveRequest) -> Result<Json, Error> {
    let store = Store::new(context);
    if let Some(old) = original(&store, &request.key, request.expected)? {
        let value = store.value(&old);
        value.editable().map_err(|why| Error::new(Kind::Invalid, why))?;
    }
    let base = original(&store, &request.key, request.base.unwrap_or(request.expected))?;
    let edited = store.complete(&request.key.0, base.as_ref(), &request.text)?;
    run(
        context,
        &store,
        &request.key,
        request.expected,
        Write::Text(&edited),
    )
}

pub(crate) fn delete(context: &Context<'_>, request: DeleteRequest) -> Result<Json, Error> {
    if request.expected <= Revision::ZERO {
        return Err(Error::new(
            Kind::Invalid,
            "The key's revision is missing, so it can't be deleted safely. Open the key again.",
        ));
    }
    run(
        context,
        &Store::new(context),
        &request.key,
        request.expected,
        Write::Delete,
    )
}

/// Restores the value of an older revision. The bytes never leave the member, so this works for masked values too.
pub(crate) fn put_back(context: &Context<'_>, request: PutBackRequest) -> Result<Json, Error> {
    let store = Store::new(context);
    let old = store
        .change(&request.key.0, Some(request.revision))?
        .filter(Change::is_put);
    let old = old.ok_or_else(|| {
        Error::new(
            Kind::NotFound,
            "The key has no value at this revision. Choose another revision.",
        )
    })?;
    let current = original(&store, &request.key, request.expected)?;
    if let Some(skip) = old.obstacle(current.as_ref()) {
        return Err(refusal(Kind::Invalid, skip));
    }
    if current.is_some_and(|current| {
        [&current, &old]
            .iter()
            .any(|put| store.value(put).is_kubernetes())
    }) {
        return Err(Error::new(
            Kind::Invalid,
            "The console can only put back Kubernetes objects that have been deleted. Use kubectl to change this \
             object.",
        ));
    }
    run(
        context,
        &store,
        &request.key,
        request.expected,
        Write::Again(&old),
    )
    .map_err(|error| match error.kind {
        Kind::NotFound => refusal(Kind::NotFound, Skip::LeaseEnded).with_detail(error.detail),
        _ => error,
    })
}

fn refusal(kind: Kind, skip: Skip) -> Error {
    let advice = match skip {
        Skip::LeaseEnded => "To store the value without a lease, save it as a new key.",
        Skip::Terminating => "Choose an earlier revision from its history.",
        _ => "An old value could block other clients, or let two of them act as the holder.",
    };
    Error::new(
        kind,
        format!("This key can't be put back, because {skip}. {advice}"),
    )
}

/// Looks up the put at revision `expected`, which is the value that the user was looking at. Returns `None` if there is
/// no such put. In that case the caller's write will report a conflict, unless `expected` is 0 (a new key).
fn original(store: &Store<'_>, key: &Key, expected: Revision) -> Result<Option<Change>, Error> {
    match store.change(&key.0, Some(expected)) {
        Err(error) if error.kind == Kind::Compacted => Ok(None),
        found => Ok(found?.filter(|change| change.is_put() && change.revision == expected)),
    }
}

fn run(
    context: &Context<'_>,
    store: &Store<'_>,
    key: &Key,
    expected: Revision,
    write: Write<'_>,
) -> Result<Json, Error> {
    let theirs = match store.write(&key.0, expected, write)? {
        Written::At(revision) => return Ok(json!({"revision": revision, "conflict": null})),
        Written::Conflict(theirs) => theirs,
    };
    let theirs = theirs.as_ref();
    let yours = match write {
        Write::Text(edited) => {
            let (value, bytes) = store.edited(&key.0, edited);
            Some(parts::value(&value, Some(bytes), false))
        }
        Write::Again(old) => parts::value_of(store, old),
        Write::Delete => None,
    };
    let conflict = json!({
        "latest": theirs.filter(|theirs| theirs.is_put()).map_or(Revision::ZERO, |theirs| theirs.revision),
        "origin": theirs.map(|theirs| parts::origin(context, theirs.revision)),
        "yours": yours,
        "theirs": theirs.and_then(|theirs| parts::value_of(store, theirs)),
        "original": original(store, key, expected)?.and_then(|put| parts::value_of(store, &put)),
    });
    Ok(json!({"revision": null, "conflict": conflict}))
}
