//! `member replace`, which replaces a voter with a new member. `membership::plan` decides each step from the current
//! state of the cluster. The command stores no state of its own, so running it again resumes an interrupted
//! replacement.

use std::time::{Duration, Instant};

use membership::plan::{Replacement, Step};
use membership::{Admin, Error, Member, Observation, PAUSE};
use serde_json::json;
use types::MemberId;

use crate::context::Context;
use crate::context::print::Format;
use crate::flags::{Command, Kind, command, flag, switch, text_flag};
use crate::text::duration;
use crate::{EXIT_BAD_CONNECTION, EXIT_ERROR, Failure, json};

pub(crate) const REPLACE: Command = command(
    &["member", "replace"],
    "<name or ID> --peer-urls=<URLs> [options]",
    "Replaces a lost or running member with a new one, without losing the quorum",
)
.flags(&[
    text_flag("peer-urls", "The new member's peer URLs, separated by commas"),
    flag(
        "wait",
        Kind::Duration,
        "10m",
        "How long to wait for each step, such as the start of the new member",
    ),
    switch(
        "resume",
        "Continue an interrupted replacement in which the new member already votes, or the old member has \
         already been removed",
    ),
]);

/// The minimum time between two "waiting" messages.
const REPORT_PAUSE: Duration = Duration::from_secs(2);

pub(crate) async fn replace(context: &Context) -> Result<(), Failure> {
    let [old] = context.args() else {
        return Err(Failure::bad_args("give the name or the ID of one member"));
    };
    let urls = match context.parsed.text("peer-urls") {
        "" => Err(
            "give the peer URLs of the new member by --peer-urls; those of a lost member can be used again"
                .to_owned(),
        ),
        text => api::url::parse_list(text),
    };
    let urls = urls
        .map_err(Failure::bad_args)?
        .iter()
        .map(ToString::to_string)
        .collect();
    if matches!(context.printer.format, Format::Fields | Format::Protobuf) {
        return Err(context.printer.unsupported());
    }
    let mut run = Run {
        context,
        admin: Admin::new(context.config(context.endpoints()), context.timeout()),
        last_change: Instant::now(),
        reported: None,
    };
    let cluster = run.observe(context.timeout()).await?;
    // Only the members of a journal have no peer URLs.
    if cluster.members.iter().all(|member| member.peer_urls.is_empty()) {
        let text = "this cluster keeps its log in a journal, whose members join and leave by themselves";
        return Err(Failure::new(EXIT_ERROR, text)
            .with_tip("start a new member with the same --journal, and stop the old one"));
    }
    let plan = Replacement::begin(&cluster, old, urls, context.parsed.is("resume"));
    let plan = plan.map_err(|text| Failure::new(EXIT_ERROR, text))?;
    run.print(&match plan.old.and_then(|id| cluster.member(id)) {
        Some(member) => member.condition(),
        None => format!("{old} is not a voter; continuing with the new member"),
    });
    run.follow(&plan, cluster).await
}

/// One run of the command.
struct Run<'a> {
    context: &'a Context,
    admin: Admin,
    /// When the replacement last made progress. The `--wait` limit counts from here.
    last_change: Instant,
    /// The last reason for waiting that was printed, and when.
    reported: Option<(String, Instant)>,
}

impl Run<'_> {
    async fn follow(&mut self, plan: &Replacement, mut cluster: Observation) -> Result<(), Failure> {
        let limit = self.context.parsed.duration("wait");
        let mut successor = None;
        loop {
            if let Some(new) = plan.successor(&cluster)
                && successor.replace((new.id, new.has_started())) != Some((new.id, new.has_started()))
            {
                self.last_change = Instant::now();
                if !new.has_started() {
                    self.print(&start_settings(&cluster, new));
                }
            }
            let result = match plan.next(&cluster) {
                Step::Done(id) => {
                    self.print_result(plan, &cluster, id);
                    return Ok(());
                }
                Step::Refuse(text) => return Err(Failure::new(EXIT_ERROR, text)),
                Step::Wait(reason) => Err(Error::Temporary(reason)),
                Step::Change(change) => self.admin.apply(&change, &cluster).await.map(|()| change),
            };
            match result {
                Ok(change) => {
                    self.print(&change.describe(&cluster));
                    self.last_change = Instant::now();
                }
                Err(Error::Temporary(reason)) if self.last_change.elapsed() < limit => {
                    self.wait(reason).await
                }
                Err(Error::Temporary(reason)) => {
                    if let Some(change) = plan.undo(&cluster) {
                        self.admin.apply(&change, &cluster).await?;
                        self.print(&change.describe(&cluster));
                    }
                    return Err(Error::Temporary(format!("after {}: {reason}", duration(limit))).into());
                }
                Err(error) => return Err(error.into()),
            }
            cluster = self.observe(limit).await?;
        }
    }

    /// Reads the current state of the cluster. Temporary errors are retried until the replacement has made no progress
    /// for `limit`.
    async fn observe(&mut self, limit: Duration) -> Result<Observation, Error> {
        loop {
            match self.admin.observe(None).await {
                Err(Error::Temporary(reason)) if self.last_change.elapsed() < limit => {
                    self.wait(reason).await
                }
                result => return result,
            }
        }
    }

    async fn wait(&mut self, reason: String) {
        if self
            .reported
            .as_ref()
            .is_none_or(|(last, at)| *last != reason && at.elapsed() >= REPORT_PAUSE)
        {
            note!("waiting: {reason}");
            self.reported = Some((reason, Instant::now()));
        }
        tokio::time::sleep(PAUSE).await;
    }

    /// Prints a progress message. With `-w json` it goes to standard error, leaving standard output for the result.
    fn print(&self, line: &str) {
        match self.context.printer.format {
            Format::Json => note!("{line}"),
            _ => say!("{line}"),
        }
    }

    fn print_result(&self, plan: &Replacement, cluster: &Observation, id: MemberId) {
        if plan.old == Some(id) {
            self.print(
                "nothing was changed, because it runs at these peer URLs; to replace its data, stop it first",
            );
        }
        let mut names: Vec<&str> = cluster.voters().map(|voter| voter.name.as_str()).collect();
        names.sort_unstable();
        match self.context.printer.format {
            Format::Json => say!(
                "{}",
                json::line(&json!({"member": format!("{id:x}"), "voters": names}))
            ),
            _ => say!("the voters are {}", names.join(", ")),
        }
    }
}

/// The settings with which the new member starts.
fn start_settings(cluster: &Observation, new: &Member) -> String {
    let urls = cluster.voters().flat_map(|voter| voter.client_urls.clone());
    let join = client::prefer_tls(urls.collect());
    let settings = format!(
        "start the new member now, with an empty data directory and these settings:\n  \
         ETCD_INITIAL_ADVERTISE_PEER_URLS={}\n  ETCD_JOIN={}",
        new.peer_urls.join(","),
        join.join(",")
    );
    // etcd can't be a member of a cluster with read replicas.
    if cluster.members.iter().any(|member| member.id.is_replica()) {
        return settings;
    }
    let mut initial = Vec::new();
    for member in &cluster.members {
        let name = if member.id == new.id { "NAME" } else { &member.name };
        initial.extend(member.peer_urls.iter().map(|url| format!("{name}={url}")));
    }
    format!(
        "{settings}\nif it runs etcd, use these in place of ETCD_JOIN, with a NAME that no other member has:\n  \
         ETCD_INITIAL_CLUSTER={}\n  ETCD_INITIAL_CLUSTER_STATE=existing",
        initial.join(",")
    )
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        match error {
            Error::Temporary(text) => Failure::new(EXIT_ERROR, text).with_tip(
                "correct the cause, which the command 'doctor' helps to find, and run the same command again",
            ),
            Error::Denied(text) => Failure::new(EXIT_ERROR, text)
                .with_tip("log in with --user=NAME as a user with the root role"),
            Error::Settings(text) => Failure::new(EXIT_BAD_CONNECTION, text),
        }
    }
}
