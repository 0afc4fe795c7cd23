//! The command `undo`, which brings back keys that were deleted or overwritten, while the cluster keeps running.

use tokio::runtime::Runtime;
use undo::keys::Selection;
use undo::{Changed, Connection, Deleted, HostError, Options, Undo};

use super::backup::{Backups, CLUSTER_ID, KEY_FILE, TARGET, WORK_DIR};
use super::plan::{self, ALLOW_EMPTY, DRY_RUN, PREFIX, Proposal, YES};
use crate::context::Context;
use crate::flags::{Command, command, switch, text_flag};
use crate::terminal::{ago, count, shown};
use crate::{Failure, moment};

/// For how many keys the preview says who has changed them.
const AUTHORS_MAX: usize = 1000;
/// The default of the API server's `--etcd-prefix`.
const KUBERNETES_PREFIX: &str = "/registry/";

pub(crate) const UNDO: Command = command(
    &["undo"],
    "[options] <key>\n       mainstay undo [options] --namespace=NAME [etcd-prefix]",
    "Brings back deleted or overwritten keys, after showing what would change",
)
.flags(&[
    PREFIX,
    moment::AT,
    moment::REVISION,
    moment::BEFORE,
    moment::BEFORE_CHANGE,
    text_flag("namespace", "Restore this deleted Kubernetes namespace").short('n'),
    switch(
        "overwrite",
        "Also replace existing values with those from before the last deletion. Implied by a time or a revision, except with --namespace",
    ),
    switch(
        "deleted-only",
        "Only restore missing keys, even with a time or a revision",
    ),
    DRY_RUN,
    YES,
    ALLOW_EMPTY,
    TARGET,
    CLUSTER_ID,
    KEY_FILE,
    WORK_DIR,
]);

pub(crate) fn run(context: &Context, runtime: &Runtime) -> Result<(), Failure> {
    let parsed = &context.parsed;
    plan::check_flags(context)?;
    let changed = match (parsed.is("overwrite"), parsed.is("deleted-only")) {
        (true, true) => return Err(Failure::bad_args("give either --overwrite or --deleted-only")),
        (true, false) => Changed::Overwrite,
        (false, true) => Changed::Keep,
        (false, false) => Changed::Default,
    };
    let moment = moment::parse(parsed)?;
    let keys = selected_keys(context)?;
    let client = runtime.block_on(context.connect())?;
    let pinned = context.pinned_to(&client);
    let endpoint = client.endpoint().to_owned();
    drop(client);
    let options = Options {
        keys,
        namespace: parsed
            .given("namespace")
            .then(|| parsed.text("namespace").to_owned()),
        moment,
        changed,
        is_foreign: parsed.given(CLUSTER_ID.name),
        endpoint,
        endpoints: context.endpoints(),
    };
    let undo = undo::plan(&Host { context, runtime }, &options)?;
    propose(context, runtime, &options, undo).run(&pinned, runtime)
}

fn selected_keys(context: &Context) -> Result<Selection, Failure> {
    let keys = match (context.args(), context.parsed.given("namespace")) {
        ([key], false) => plan::selection(context, key)?,
        ([etcd_prefix], true) => Selection::Prefix(etcd_prefix.clone()),
        ([], true) => Selection::Prefix(KUBERNETES_PREFIX.to_owned()),
        _ => {
            return Err(Failure::bad_args("give the key that you want back").with_tip(
                "for example, 'mainstay undo app/config' brings back one key, and \
                 'mainstay undo app/ --prefix' undoes the last deletion under app/",
            ));
        }
    };
    match &keys {
        Selection::Prefix(prefix) if plan::is_root(prefix) => plan::check_empty(
            context,
            "the prefix is empty or only a slash, so this could change keys anywhere in the cluster",
        )?,
        // The error would say so too, but only after a search of all backups.
        Selection::Key(key) if key.ends_with('/') => {
            note!("Without --prefix, {} is a single key.", shown(key.as_bytes()));
        }
        _ => {}
    }
    Ok(keys)
}

/// Adds what the user should know to the plan: where it comes from, and whose changes it undoes.
fn propose(context: &Context, runtime: &Runtime, options: &Options, undo: Undo) -> Proposal {
    let parsed = &context.parsed;
    let revision = undo.revision;
    let keys = undo.plan.steps.iter().map(|step| &step.wanted.key);
    let last = super::history::last_changes(context, runtime, &options.endpoint, keys.take(AUTHORS_MAX));
    let mut proposal = Proposal::new(heading(options, &undo), undo.plan);
    proposal.mask = last.mask;
    // Our history says nothing about another cluster's keys.
    if !options.is_foreign {
        proposal.last_changes = last.by_key;
        if undo.is_from_backups {
            suggest_history(&options.keys, parsed.text(moment::AT.name));
        }
    }
    // These two flags would mean a later state the next time.
    if let Some(flag) = [moment::AT.name, moment::BEFORE_CHANGE.name]
        .into_iter()
        .find(|flag| parsed.given(flag))
    {
        proposal.to_repeat = format!(" with --revision={revision} in place of --{flag}");
    }
    let source = if undo.is_from_backups {
        "backups"
    } else {
        "history"
    };
    proposal.facts.insert("revision".into(), revision.into());
    proposal.facts.insert("source".into(), source.into());
    proposal
}

/// Says how to find the authors in the backups. Doing so unasked would double the wait, when the keys matter more.
fn suggest_history(keys: &Selection, at: &str) {
    if matches!(at, "" | "latest") || keys.name().is_empty() {
        return;
    }
    let name = installation::quote(keys.name());
    let since = installation::quote(at);
    let command = match keys {
        Selection::Key(_) => format!("mainstay history {name} --since={since}"),
        Selection::Prefix(_) => format!("mainstay history {name} --prefix --since={since}"),
    };
    note!("The cluster may have forgotten who changed these keys. '{command}' asks the backups.");
}

fn heading(options: &Options, undo: &Undo) -> String {
    let place = options.keys.place();
    let revision = undo.revision;
    let single = match (&options.namespace, &options.keys) {
        (Some(name), _) => Some(format!("namespace {name}")),
        (None, Selection::Key(key)) => Some(format!("key {}", shown(key.as_bytes()))),
        (None, Selection::Prefix(_)) => None,
    };
    let when = undo.deleted.as_ref().map(circumstances).unwrap_or_default();
    let start = match (single, &undo.deleted) {
        (None, None) => format!("Restoring the keys {place} as they were"),
        (None, Some(deleted)) => format!(
            "The last deletion {place} removed {}{when}. Restoring the state before it,",
            count(deleted.keys, "key")
        ),
        (Some(single), None) => format!("Restoring the {single} as it was"),
        (Some(single), Some(_)) => format!("The {single} was deleted{when}. Restoring it as it was"),
    };
    let source = if undo.is_from_backups {
        ", from the backups"
    } else {
        ""
    };
    format!("{start} at revision {revision}{source}.")
}

/// The end of a sentence about a deletion, such as " 3 minutes ago, by alice".
fn circumstances(deleted: &Deleted) -> String {
    let mut text = String::new();
    if let Some(time) = deleted.time {
        text += &format!(" {}", ago(time));
    }
    if let Some(author) = &deleted.author {
        text += &format!(", by {}", crate::screen::one_line(author));
    }
    text
}

/// Gives the `undo` crate access to the members, the backups and the terminal.
struct Host<'a> {
    context: &'a Context,
    runtime: &'a Runtime,
}

impl undo::Host for Host<'_> {
    fn connect(&self, endpoint: &str) -> Result<Connection<'_>, HostError> {
        let client = self
            .runtime
            .block_on(self.context.connect_to(vec![endpoint.to_owned()]))?;
        Ok(plan::connection(self.context, self.runtime, client))
    }

    fn uses_tls(&self) -> bool {
        self.context.security.uses_tls(&self.context.endpoints)
    }

    fn ask_times(&self, endpoint: &str, name: &str, number: i64) -> Option<serde_json::Value> {
        let metadata = [(name, &*number.to_string())];
        (self.runtime).block_on(
            self.context
                .call_extension(endpoint, doctor::TIMES_METHOD, &metadata),
        )
    }

    fn backups(&self, cluster_id: u64) -> Result<Box<dyn undo::Backups + '_>, HostError> {
        Ok(Box::new(Backups::of_cluster(self.context, cluster_id)?))
    }

    fn note(&self, text: &str) {
        note!("{text}");
    }
}
