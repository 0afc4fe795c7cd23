//! The command `undo`, which brings back keys that were deleted or overwritten, while the cluster keeps running.

use tokio::runtime::Runtime;
use undo::{Changed, Connection, HostError, Options, Undo};

use super::backup::{Backups, CLUSTER_ID, KEY_FILE, TARGET, WORK_DIR};
use super::plan::{self, ALLOW_EMPTY, DRY_RUN, Proposal, YES};
use crate::context::Context;
use crate::flags::{Command, command, switch, text_flag};
use crate::terminal::{ago, count};
use crate::{Failure, moment};

/// For how many keys the preview says who has changed them.
const AUTHORS_MAX: usize = 1000;

pub(crate) const UNDO: Command = command(
    &["undo"],
    "[options] <prefix>\n       mainstay undo [options] --namespace=NAME [etcd-prefix]",
    "Brings back deleted or overwritten keys, after showing what would change",
)
.flags(&[
    moment::AT,
    moment::REVISION,
    moment::BEFORE,
    moment::BEFORE_CHANGE,
    text_flag("namespace", "Restore this deleted Kubernetes namespace").short('n'),
    switch(
        "overwrite",
        "Also put back values that have changed since. Implied by a time or a revision, except with --namespace",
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
    let prefix = match (context.args(), parsed.given("namespace")) {
        ([prefix], _) => prefix.as_str(),
        ([], true) => "/registry/",
        _ => {
            return Err(Failure::bad_args("give the prefix of the keys that you want back")
                .with_tip("for example, 'mainstay undo app/' undoes the last deletion under app/, and 'mainstay undo \"\"' the last one anywhere"));
        }
    };
    if plan::is_root(prefix) {
        plan::check_empty(
            context,
            "the prefix is empty or only a slash, so this could change keys anywhere in the cluster",
        )?;
    }
    let context = &super::doctor::installed::daily_connection(context).0;
    let client = runtime.block_on(context.connect())?;
    let member = context.pinned_to(&client);
    let endpoint = client.endpoint().to_owned();
    drop(client);
    let options = Options {
        prefix: prefix.to_owned(),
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
    let heading = heading(&options, &undo);
    let revision = undo.revision;
    let keys = undo.plan.steps.iter().map(|step| &step.wanted.key);
    let changes = super::history::last_changes(context, runtime, &options.endpoint, keys.take(AUTHORS_MAX));
    let mut proposal = Proposal::new(heading, undo.plan);
    (proposal.last_changes, proposal.mask) = changes;
    if options.is_foreign {
        // Our history says nothing about another cluster's keys.
        proposal.last_changes.clear();
    } else if undo.is_from_backups
        && !matches!(parsed.text(moment::AT.name), "" | "latest")
        && !prefix.is_empty()
    {
        // Finding the authors in the backups would double the wait, at a moment when the keys matter more.
        let [prefix, at] = [prefix, parsed.text(moment::AT.name)].map(installation::quote);
        note!(
            "The cluster may have forgotten who changed these keys. 'mainstay history {prefix} --prefix --since={at}' asks the backups."
        );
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
    proposal.run(&member, runtime)
}

fn heading(options: &Options, undo: &Undo) -> String {
    let place = undo::keys::place(&options.prefix);
    let revision = undo.revision;
    let time = undo.deleted.as_ref().and_then(|deleted| deleted.time);
    let author = undo
        .deleted
        .as_ref()
        .and_then(|deleted| deleted.author.as_deref());
    let when = time.map_or(String::new(), |time| format!(" {}", ago(time)))
        + &author.map_or(String::new(), |author| {
            format!(", by {}", crate::screen::one_line(author))
        });
    let start = match (&options.namespace, &undo.deleted) {
        (None, None) => format!("Restoring the keys {place} as they were"),
        (None, Some(deleted)) => format!(
            "The last deletion {place} removed {}{when}. Restoring the state before it,",
            count(deleted.keys, "key")
        ),
        (Some(name), None) => format!("Restoring the namespace {name} as it was"),
        (Some(name), Some(_)) => format!("The namespace {name} was deleted{when}. Restoring it as it was"),
    };
    let source = if undo.is_from_backups {
        ", from the backups"
    } else {
        ""
    };
    format!("{start} at revision {revision}{source}.")
}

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
