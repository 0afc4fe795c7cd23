//! The commands `get`, `put`, `del` and `compaction`. `txn` also parses its operations here.

use std::io::{IsTerminal, Read};
use std::time::Duration;

use api::etcdserverpb::{self as pb, request_op::Request};

use super::lease;
use crate::context::Context;
use crate::context::print::Format;
use crate::flags::{
    Command, Kind, LEASE_TIP, Parsed, command, flag, key_range, parse_int, switch, text_flag,
};
use crate::{EXIT_BAD_FEATURE, EXIT_ERROR, Failure};

pub(crate) const GET: Command = command(
    &["get"],
    "[options] <key> [range_end]",
    "Reads a key or a range of keys",
)
.flags(&[
    flag(
        "consistency",
        Kind::Text,
        "l",
        "Consistency of the read: l (linearizable), or s (serializable), which may return stale data",
    ),
    text_flag("order", "Sort order: ASCEND (the default) or DESCEND"),
    text_flag(
        "sort-by",
        "Field to sort by: KEY, VALUE, VERSION, CREATE or MODIFY",
    ),
    flag("limit", Kind::Int, "0", "Return at most this many keys"),
    switch("prefix", "Read all keys that begin with the given key"),
    switch("from-key", "Read the given key and all keys that sort after it"),
    flag(
        "rev",
        Kind::Int,
        "0",
        "Read the keys as they were at this revision",
    ),
    switch("keys-only", "Return the keys without their values"),
    switch("count-only", "Only count the keys. Requires -w fields"),
    switch(
        "print-value-only",
        "Print the values without their keys. Requires the simple output format",
    ),
    flag(
        "min-create-rev",
        Kind::Int,
        "0",
        "Return only keys that were created at this revision or later",
    ),
    flag(
        "max-create-rev",
        Kind::Int,
        "0",
        "Return only keys that were created at this revision or earlier",
    ),
    flag(
        "min-mod-rev",
        Kind::Int,
        "0",
        "Return only keys that were last changed at this revision or later",
    ),
    flag(
        "max-mod-rev",
        Kind::Int,
        "0",
        "Return only keys that were last changed at this revision or earlier",
    ),
    switch(
        "stream",
        "Receive the result in chunks, using the RangeStream RPC",
    ),
]);

pub(crate) const PUT: Command = command(
    &["put"],
    "[options] <key> [value]",
    "Writes a key. If you leave out the value, it is read from standard input",
)
.flags(&[
    flag(
        "lease",
        Kind::Text,
        "0",
        "Attach the key to the lease with this hexadecimal ID",
    ),
    switch("prev-kv", "Also print the key's previous value"),
    switch("ignore-value", "Keep the key's current value"),
    switch("ignore-lease", "Keep the key's current lease"),
]);

pub(crate) const DEL: Command = command(
    &["del"],
    "[options] <key> [range_end]",
    "Deletes a key, or all keys from key up to but not including range_end",
)
.flags(&[
    switch("prefix", "Delete all keys that begin with the given key"),
    switch("prev-kv", "Also print the deleted keys and their values"),
    switch("from-key", "Delete the given key and all keys that sort after it"),
    switch(
        "range",
        "Confirm that you mean a range of keys, which skips the two-second warning",
    ),
]);

pub(crate) const COMPACTION: Command = command(
    &["compaction"],
    "[options] <revision>",
    "Discards the history before a revision",
)
.flags(&[switch(
    "physical",
    "Wait until the old revisions have been removed from the data file",
)]);

pub(crate) async fn get(context: &Context) -> Result<(), Failure> {
    let parsed = &context.parsed;
    let request = get_request(parsed)?;
    let answer = if parsed.is("stream") {
        let client = context.connect().await?;
        crate::context::within(context.timeout(), async {
            Ok(get_stream(&client, &request).await?)
        })
        .await?
    } else {
        context.ask("KV/Range", &request).await?
    };
    if parsed.is("count-only") && context.printer.format != Format::Fields {
        return Err(Failure::bad_args("--count-only is only for `--write-out=fields`"));
    }
    if parsed.is("print-value-only") && context.printer.format != Format::Simple {
        return Err(Failure::bad_args(
            "print-value-only is only for `--write-out=simple`",
        ));
    }
    context.printer.get(&answer)
}

/// Reads a range with the streaming API, and merges the chunks into a single response. The server sends the header,
/// `count` and `more` in the last chunk.
async fn get_stream(
    client: &client::Client,
    request: &pb::RangeRequest,
) -> Result<bytes::Bytes, api::error::Status> {
    use prost::Message;
    let mut stream = client.stream("/etcdserverpb.KV/RangeStream", &[]).await?;
    stream.send(request)?;
    stream.finish()?;
    let mut whole = pb::RangeResponse::default();
    while let Some(answer) = stream.next().await? {
        let chunk = pb::RangeStreamResponse::decode(answer)
            .map_err(|error| api::error::Status::with(api::error::Code::Internal, error.to_string()))?;
        let Some(chunk) = chunk.range_response else {
            continue;
        };
        whole.kvs.extend(chunk.kvs);
        whole.header = chunk.header.or(whole.header);
        whole.more |= chunk.more;
        whole.count = whole.count.max(chunk.count);
    }
    Ok(whole.encode_to_vec().into())
}

pub(super) fn get_request(parsed: &Parsed) -> Result<pb::RangeRequest, Failure> {
    let Some(key) = parsed.args.first() else {
        return Err(Failure::bad_args(
            "get command needs one argument as key and an optional argument as range_end",
        ));
    };
    if parsed.is("keys-only") && parsed.is("count-only") {
        return Err(Failure::bad_args(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
        ));
    }
    warn_of_ignored(parsed, "Two arguments are the first key and the end of a range.");
    let (key, range_end) = key_range(parsed, key)?;
    let bad = |text: String| Failure::new(EXIT_BAD_FEATURE, text);
    let order = match parsed.text("order").to_uppercase().as_str() {
        "" => pb::range_request::SortOrder::None,
        "ASCEND" => pb::range_request::SortOrder::Ascend,
        "DESCEND" => pb::range_request::SortOrder::Descend,
        _ => {
            let order = parsed.text("order");
            return Err(bad(format!("bad sort order {order}")).with_tip("the orders are ASCEND and DESCEND"));
        }
    };
    let target = match parsed.text("sort-by").to_uppercase().as_str() {
        "" | "KEY" => pb::range_request::SortTarget::Key,
        "CREATE" => pb::range_request::SortTarget::Create,
        "MODIFY" => pb::range_request::SortTarget::Mod,
        "VALUE" => pb::range_request::SortTarget::Value,
        "VERSION" => pb::range_request::SortTarget::Version,
        _ => return Err(bad(format!("bad sort target {}", parsed.text("sort-by")))),
    };
    for (low, high, names) in [
        (
            "min-create-rev",
            "max-create-rev",
            ("getMinCreateRev", "getMaxCreateRev"),
        ),
        ("min-mod-rev", "max-mod-rev", ("getMinModRev", "getMaxModRev")),
    ] {
        let low = parsed.int(low);
        let high = parsed.int(high);
        if high > 0 && low > high {
            return Err(bad(format!("{}(={low}) > {}(={high})", names.0, names.1)));
        }
    }
    // Don't ask for a sort by ascending key, which is the store's order anyway (etcd: client/v3/op.go WithSort).
    let order =
        if target == pb::range_request::SortTarget::Key && order == pb::range_request::SortOrder::Ascend {
            pb::range_request::SortOrder::None
        } else {
            order
        };
    let positive = |name: &str| parsed.int(name).max(0);
    Ok(pb::RangeRequest {
        key,
        range_end,
        limit: parsed.int("limit"),
        revision: positive("rev"),
        sort_order: order.into(),
        sort_target: target.into(),
        serializable: serializable(parsed.text("consistency"))?,
        keys_only: parsed.is("keys-only"),
        count_only: parsed.is("count-only"),
        min_create_revision: positive("min-create-rev"),
        max_create_revision: positive("max-create-rev"),
        min_mod_revision: positive("min-mod-rev"),
        max_mod_revision: positive("max-mod-rev"),
    })
}

/// Warns that any arguments after the first two are ignored.
fn warn_of_ignored(parsed: &Parsed, hint: &str) {
    if let [_, _, ignored @ ..] = parsed.args.as_slice()
        && !ignored.is_empty()
    {
        note!("Warning: {:?} is ignored. {hint}", ignored.join(" "));
    }
}

/// Whether `--consistency` asks for a serializable read.
pub(super) fn serializable(text: &str) -> Result<bool, Failure> {
    match text {
        "s" => Ok(true),
        "l" => Ok(false),
        _ => Err(Failure::new(
            EXIT_BAD_FEATURE,
            format!("unknown consistency flag {text:?}"),
        )),
    }
}

pub(crate) async fn put(context: &Context) -> Result<(), Failure> {
    let request = put_request(&context.parsed)?;
    let answer = context.ask("KV/Put", &request).await.map_err(|failure| {
        match failure.is(&api::error::LEASE_NOT_FOUND) {
            true => failure.with_tip(LEASE_TIP),
            false => failure,
        }
    })?;
    context.printer.put(&answer)
}

pub(super) fn put_request(parsed: &Parsed) -> Result<pb::PutRequest, Failure> {
    let needs = || Failure::bad_args("put command needs 1 argument and input from stdin or 2 arguments");
    let key = parsed.args.first().ok_or_else(needs)?;
    let ignore_value = parsed.is("ignore-value");
    if ignore_value && parsed.args.len() > 1 {
        return Err(Failure::bad_args(
            "put command needs only 1 argument when 'ignore-value' is set",
        ));
    }
    warn_of_ignored(parsed, "Put quotes around a value that contains spaces.");
    let value = match parsed.args.get(1) {
        _ if ignore_value => Vec::new(),
        Some(value) => value.as_bytes().to_vec(),
        None => {
            let mut value = Vec::new();
            let mut stdin = std::io::stdin();
            if stdin.is_terminal() {
                note!("Type the value of {key}. Ctrl-D ends it: once after a line break, otherwise twice.");
            }
            stdin.read_to_end(&mut value)?;
            if value.is_empty() {
                return Err(needs());
            }
            value
        }
    };
    let lease = lease::parse_id(parsed.text("lease"), "bad lease ID")?;
    Ok(pb::PutRequest {
        key: key.clone().into_bytes().into(),
        value: value.into(),
        lease: lease.0,
        prev_kv: parsed.is("prev-kv"),
        ignore_value,
        ignore_lease: parsed.is("ignore-lease"),
    })
}

pub(crate) async fn del(context: &Context) -> Result<(), Failure> {
    let request = del_request(&context.parsed)?;
    if context.program.is_ours() {
        super::own::confirm_deletion(context, &request).await?;
    }
    if let [from, to, ..] = context.args()
        && !context.parsed.is("range")
    {
        note!(
            "Warning: Keys between {from:?} and {to:?} will be deleted. Please interrupt the command within next 2 \
             seconds to cancel. You can provide `--range` flag to avoid the delay."
        );
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    let answer = context.ask("KV/DeleteRange", &request).await?;
    context.printer.del(&answer)
}

pub(super) fn del_request(parsed: &Parsed) -> Result<pb::DeleteRangeRequest, Failure> {
    let (Some(key), true) = (parsed.args.first(), parsed.args.len() <= 2) else {
        return Err(Failure::bad_args(
            "del command needs one argument as key and an optional argument as range_end",
        ));
    };
    let (key, range_end) = key_range(parsed, key)?;
    Ok(pb::DeleteRangeRequest {
        key,
        range_end,
        prev_kv: parsed.is("prev-kv"),
    })
}

/// The operation for a `get`, `put` or `del` line of a transaction.
pub(super) fn operation(parsed: &Parsed) -> Result<Request, Failure> {
    Ok(match parsed.command.path {
        ["get"] => Request::RequestRange(get_request(parsed)?),
        ["put"] => Request::RequestPut(put_request(parsed)?),
        _ => Request::RequestDeleteRange(del_request(parsed)?),
    })
}

pub(crate) async fn compaction(context: &Context) -> Result<(), Failure> {
    let [revision] = context.args() else {
        let tip = format!(
            "the argument is a revision; '{} endpoint status -w json' shows the current one",
            context.program
        );
        return Err(Failure::bad_args("compaction command needs 1 argument").with_tip(tip));
    };
    let revision = parse_int(revision).map_err(|error| Failure::new(EXIT_ERROR, error))?;
    let physical = context.parsed.is("physical");
    let request = pb::CompactionRequest { revision, physical };
    context.ask("KV/Compact", &request).await?;
    say!("compacted revision {revision}");
    Ok(())
}
