//! What `put` and `del` can do under the name `mainstay`, beyond what etcdctl can.

use std::io::IsTerminal;

use api::etcdserverpb as pb;

use super::kv;
use crate::Failure;
use crate::context::{Context, decode};
use crate::flags::{Flag, Kind, flag, switch};
use crate::terminal::{confirm, count};

pub(crate) const PUT_TTL: Flag = flag(
    "ttl",
    Kind::Seconds,
    "0",
    "Delete the key after this time, such as 90s or 24h",
);
pub(crate) const DEL_YES: Flag =
    switch("yes", "Don't ask before deleting every key in the cluster").short('y');

/// Writes a key with a new lease of its own, which nobody renews.
pub(crate) async fn put_with_ttl(context: &Context) -> Result<(), Failure> {
    let parsed = &context.parsed;
    if parsed.given("lease") || parsed.is("ignore-lease") {
        return Err(Failure::bad_args(
            "--ttl creates a lease, so it can't be combined with --lease or --ignore-lease",
        ));
    }
    let ttl = parsed.int(PUT_TTL.name);
    if ttl == 0 {
        return Err(
            Failure::bad_args("--ttl must be at least one second").with_tip("for example, write --ttl=30s")
        );
    }
    let mut request = kv::put_request(parsed)?;
    let client = context.connect().await?;
    let grant = pb::LeaseGrantRequest { ttl, id: 0 };
    let lease: pb::LeaseGrantResponse = decode(&context.call(&client, "Lease/LeaseGrant", &grant).await?)?;
    request.lease = lease.id;
    // We don't revoke the lease if the put fails, because a put that timed out may still have succeeded.
    let response = context.call(&client, "KV/Put", &request).await?;
    if lease.ttl > ttl {
        note!(
            "The key lives for {} seconds, which is the cluster's shortest lease.",
            lease.ttl
        );
    }
    context.printer.put(&response)
}

/// Asks before a deletion that would leave the store empty.
///
/// A script isn't asked. However, `mainstay del` refuses an empty prefix without `--yes`, because in a script that is
/// most likely a variable that wasn't set.
pub(super) async fn confirm_deletion(
    context: &Context,
    request: &pb::DeleteRangeRequest,
) -> Result<(), Failure> {
    let everything = bytes::Bytes::from_static(&[0]);
    let is_unbounded = request.key == everything && request.range_end == everything;
    let may_ask = std::io::stdin().is_terminal() || is_unbounded && context.is_native();
    if !may_ask || request.range_end.is_empty() || context.parsed.is(DEL_YES.name) {
        return Ok(());
    }
    let client = context.connect().await?;
    let keys_in = async |key: &bytes::Bytes, range_end: &bytes::Bytes| {
        let request = pb::RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            count_only: true,
            ..Default::default()
        };
        let response: pb::RangeResponse = decode(&context.call(&client, "KV/Range", &request).await?)?;
        Ok::<_, Failure>(usize::try_from(response.count).unwrap_or(0))
    };
    // A user who may not read the whole store can't count it, and is only asked about an unbounded range.
    let total = keys_in(&everything, &everything).await.ok();
    let is_all = total > Some(1) && total == keys_in(&request.key, &request.range_end).await.ok();
    if is_all || is_unbounded && total != Some(0) {
        let total = total.map_or(String::new(), |total| format!(" ({})", count(total, "key")));
        note!("This deletes everything in {}{total}.", context.place());
        confirm("Delete all keys?")?;
    }
    Ok(())
}
