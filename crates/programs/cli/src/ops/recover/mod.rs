//! The `recover` command, which checks what is left of the old cluster, asks the operator to confirm a plan, and
//! replaces the files of the member on this machine.
//!
//! The `recovery` crate decides what is safe and swaps the files. This module supplies the facts and the dialogue:
//! `probe` looks for running members, `sources` reads backups, `staging` writes the new files, `rebuild` repairs a
//! single member, and `dialog` talks to the operator.
//!
//! Access to the backup target is blocking, so the command runs outside the async runtime and enters it only for
//! requests to members.

mod dialog;
mod keep;
mod probe;
mod rebuild;
mod sources;
mod staging;

use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::PathBuf;

use backup::Successor;
use config::Config;
use fence::{Fence, Standing};
use futures_util::future::join_all;
use installation::{Installation, Search};
use recovery::{Directories, Files, Local, Plan, Refusal, Response, Situation, state_file};
use serde_json::json;
use tokio::runtime::Runtime;
use types::{Lookup, MemberId};

use super::backup::{CLUSTER_ID, IDENTITY, TARGET, failed};
use crate::context::Context;
use crate::context::print::Format;
use crate::flags::{Command, Kind, command, flag, switch, text_flag};
use crate::progress::Progress;
use crate::{Failure, moment};
use sources::Sources;

const NO_LEADER_TIP: &str = "give the client URL of a member that has a leader. If half or more of the members are lost, first run \
    'mainstay recover' without --join on an intact one, and start it";

pub(crate) const RECOVER: Command = command(
    &["recover"],
    "[options] [-- server flags]",
    "Recovers from quorum loss, restores a backup, or repairs this machine's member",
)
.flags(&[
    switch("plan", "Show the plan without changing anything"),
    flag(
        "gone",
        Kind::List,
        "",
        "For scripts: the names of all other members. You promise that their old data will never be started \
         or recovered",
    ),
    text_flag(
        "confirm",
        "For scripts: the ID of the old cluster, which confirms the plan without a prompt",
    ),
    flag(
        "join",
        Kind::OptionalText,
        "",
        "Move this member's damaged or old files aside, so that it can join the running cluster at these \
         client URLs (default: the other members' URLs)",
    ),
    switch(
        "keep",
        "After a split, choose the cluster at the endpoint as the one that accepts writes",
    ),
    text_flag(
        "as",
        "'replacement' makes the old cluster refuse writes, and 'copy' leaves it alone (default: \
         a replacement only at the peer URL of an old member)",
    ),
    moment::AT,
    moment::REVISION,
    moment::BEFORE,
    moment::BEFORE_CHANGE,
    text_flag(
        "from",
        "Restore the backup with this ID or name, and ignore later changes in the log archive",
    ),
    text_flag("snapshot", "Restore this snapshot or data file"),
    switch(
        "no-backup",
        "Ignore the backup target, even though it may have newer data",
    ),
    flag(
        "unrelated",
        Kind::List,
        "",
        "URLs of old members where another program, such as a load balancer, now answers",
    ),
    TARGET,
    CLUSTER_ID,
    IDENTITY,
]);

/// One run of the command.
struct Recovery<'a> {
    context: &'a Context,
    runtime: &'a Runtime,
    /// The settings of the member.
    config: Config,
    /// Where those settings come from, and how the member is stopped and started.
    installation: Installation,
    dirs: Directories,
    /// The locked data directory, once it exists. The lock keeps out other runs of this command.
    lock: Option<File>,
    seen: Situation,
    /// The member IDs of clusters that have replaced the old cluster. A cluster counts as a replacement if it answers
    /// at the old cluster's URLs, or if the backup target records that it was recovered from the old cluster.
    successor_members: Vec<MemberId>,
    /// The client URLs in the member lists of all peers that respond.
    listed_urls: Vec<String>,
    /// Whether this member's cluster is running but no longer lists it.
    is_unlisted: bool,
    sources: Sources,
}

pub(crate) fn run(context: &Context, runtime: &Runtime) -> Result<(), Failure> {
    if ![Format::Simple, Format::Json].contains(&context.printer.format) {
        return Err(context.printer.unsupported());
    }
    if context.parsed.is("keep") {
        return runtime.block_on(keep::run(context));
    }
    let installation = installation::find(&Search::new(context.args(), doctor_host::default_host))
        .map_err(|error| failed(&error).with_tip(error.advice()))?;
    let config = installation.config.clone();
    if config.journal.is_some() || recovery::check::is_journal_cache(&config.data_dir) {
        return Err(failed("this member uses a journal, so it has no quorum to recover; nothing was changed").with_tip(
            "run 'mainstay doctor', which says what to do if the journal is unavailable or halted. Keep the data \
             directory until then. See docs/runbooks/journal.md",
        ));
    }
    let mut recovery = Recovery {
        context,
        runtime,
        dirs: Directories {
            disk: disk::RealDisk::shared(),
            data: config.data_dir.clone(),
            wal: config.wal_dir.clone(),
        },
        lock: None,
        successor_members: Vec::new(),
        listed_urls: Vec::new(),
        is_unlisted: false,
        seen: Situation {
            peer_urls: config
                .initial_advertise_peer_urls
                .iter()
                .map(ToString::to_string)
                .collect(),
            unrelated_urls: context.parsed.list("unrelated"),
            backup_is_selected: sources::is_selected(&context.parsed)?,
            is_copy: match context.parsed.text("as") {
                _ if !context.parsed.given("as") => None,
                "copy" => Some(true),
                "replacement" => Some(false),
                _ => return Err(Failure::bad_args("--as must be 'copy' or 'replacement'")),
            },
            is_preview: context.parsed.is("plan"),
            ..Situation::default()
        },
        sources: Sources::default(),
        config,
        installation,
    };
    recovery.show_row("Settings", format!("from {}", recovery.installation.origin));
    recovery.lock()?;
    if recovery.dirs.is_committed()? {
        return recovery.resume();
    }
    recovery.read_local()?;
    recovery.show_local();
    recovery.check_data_dir()?;
    recovery.check_wal_dir()?;
    match context.parsed.given("join") {
        true => recovery.join(),
        false => recovery.recover(),
    }
}

impl Recovery<'_> {
    fn recover(&mut self) -> Result<(), Failure> {
        if self.rebuild()? {
            return Ok(());
        }
        let planned = self.plan();
        self.show_observations();
        if planned.is_err() && self.repair_snapshot_files()? {
            return Ok(());
        }
        let plan = planned.inspect_err(|_| self.show_finished_recovery())?;
        self.check_settings()?;
        let mut report = self.show_plan(&plan);
        if self.context.parsed.is("plan") {
            self.show_how_to_proceed();
        } else {
            let answers = self.ask(&plan)?;
            plan.accept(&answers).map_err(|refusal| self.refuse(refusal))?;
            let (successor, advice) = self.with_staging(|this| {
                let (successor, advice) = this.stage(&plan)?;
                this.commit_as(&successor, &plan)?;
                Ok((successor, advice))
            })?;
            report["old_directories"] = json!(self.finish()?);
            self.fence_old_clusters(successor.cluster_id, &plan);
            report["new_cluster_id"] = json!(format!("{:x}", successor.cluster_id));
            report["revision"] = json!(successor.revision);
            self.show_next_steps(successor.cluster_id, &advice);
        }
        self.report(&report);
        Ok(())
    }

    fn plan(&mut self) -> Result<Plan, Failure> {
        // Probe first, so that we notice a running cluster before downloading anything.
        self.probe();
        self.seen
            .check_stopped()
            .map_err(|refusal| self.refuse(refusal))?;
        self.read_sources()?;
        self.probe();
        self.seen.plan().map_err(|refusal| self.refuse(refusal))
    }

    /// Whether the cluster that took the backups stays in charge. Besides a drill, that is the case when one cluster is
    /// given the data of an unrelated one, as when staging is refreshed from production.
    fn copies_backups(&self, plan: &Plan) -> bool {
        let is_foreign = |archive: &backup::Archive| {
            archive.cluster_id != plan.cluster_id && !self.sources.heirs.contains(&plan.cluster_id)
        };
        plan.is_copy || self.sources.archive.as_ref().is_some_and(is_foreign)
    }

    /// Says which clusters the new one replaces: the old one, its earlier successors, and those that it has replaced.
    fn standing(&self, plan: &Plan) -> Standing {
        if plan.is_copy {
            return Standing::default();
        }
        let has_own_backups = self
            .sources
            .archive
            .as_ref()
            .is_some_and(|archive| archive.cluster_id == plan.cluster_id);
        let heirs = self.sources.heirs.iter().copied().filter(|_| has_own_backups);
        let old = self.stored_fence().unwrap_or_default().standing;
        let ancestors = old
            .replaces
            .keys()
            .copied()
            .filter(|id| old.successors().all(|other| other != *id));
        let mut standing = Standing::replacing(heirs.chain(ancestors).chain([plan.cluster_id]));
        // A snapshot file has no cluster ID, so the one in the plan may be a wrong guess.
        if self.seen.cluster_id.is_none() {
            standing.predecessors = self.seen.members.iter().map(|member| member.id).collect();
        }
        standing
    }

    /// Tells the old clusters, through the backup target, that they have been replaced.
    fn fence_old_clusters(&self, new_id: u64, plan: &Plan) {
        let Some(old) = &self.sources.archive else { return };
        if let Err(error) = old
            .location
            .archive(new_id)
            .exchange_decisions(self.standing(plan))
        {
            note!(
                "Old members won't learn of this recovery until the new member can write to the target: {error}"
            );
        }
    }

    /// The old member's fence. If it can't be read, we only lose its permission to skip checks.
    fn stored_fence(&self) -> Option<Fence> {
        let path = state_file::of_fence(&self.dirs.data, self.seen.local.member_id?);
        match state_file::read(&*self.dirs.disk, &path) {
            Lookup::Found(fence) => Some(fence),
            Lookup::Absent | Lookup::Unknown(_) => None,
        }
    }

    /// Records the new cluster in the backup target. Then checks that the plan still
    /// holds, and commits the switch from the old files to the new files.
    fn commit_as(&mut self, successor: &Successor, plan: &Plan) -> Result<(), Failure> {
        if let Some(archive) = &self.sources.archive
            && let Err(error) = archive.add_successor(successor)
        {
            note!("A second recovery from this target will not be noticed: {error}");
        }
        let committed = self
            .check_again(successor.cluster_id, plan)
            .and_then(|()| self.commit());
        if let (Some(archive), Ok(false)) = (&self.sources.archive, self.dirs.is_committed()) {
            let _ = archive.remove_successor(successor.cluster_id);
        }
        committed
    }

    /// Checks that the plan still holds, because members may have come back while we were prompting or copying.
    fn check_again(&mut self, new_id: u64, plan: &Plan) -> Result<(), Failure> {
        self.check_target_again(new_id, self.seen.is_copy == Some(true))?;
        self.seen.probes.clear();
        self.probe();
        let was_empty = self.seen.local.files == Files::Empty;
        if was_empty {
            self.read_local()?;
        }
        let now = self.seen.plan().map_err(|refusal| self.refuse(refusal))?;
        match now == *plan && was_empty == (self.seen.local.files == Files::Empty) {
            true => Ok(()),
            false => Err(failed(
                "another recovery or a member has run since the question; nothing was changed",
            )
            .with_tip("run the command again, on one machine only")),
        }
    }

    /// `--join`: moves the old files away, so that the member receives the data of the running cluster.
    fn join(&mut self) -> Result<(), Failure> {
        if self.seen.local.files == Files::InUse {
            return Err(self.refuse(Refusal::InUse));
        }
        if self.seen.local.files == Files::Empty {
            self.show_row("Warning", "If this machine still has the data of an old member, --data-dir is wrong. Do not start that member: it would return to the old cluster.");
        }
        self.check_settings()?;
        let url = &self.urls_to_join()?;
        let asked = join_all(url.split(',').map(|url| self.ask_client(url)));
        let responses = self.runtime.block_on(asked);
        let response = responses
            .iter()
            .find(|found| found.has_leader())
            .unwrap_or(&responses[0]);
        if !response.has_leader() {
            return Err(failed(format!(
                "{url} {}; nothing was changed",
                dialog::describe(response)
            ))
            .with_tip(NO_LEADER_TIP));
        }
        // A fenced member is known to have another history. What matters then is that the other cluster is serving.
        if self.stored_fence().is_none_or(|fence| fence.reason().is_none()) {
            self.probe();
            if let Err(refusal) = self.seen.check_leader() {
                self.show_observations();
                return Err(self.refuse(refusal));
            }
            for joined in responses.iter().filter(|found| found.has_leader()) {
                self.check_old_cluster(joined)?;
            }
        }
        if !url
            .split(',')
            .any(|url| self.runtime.block_on(self.has_quorum(url)))
        {
            let text =
                format!("{url} has no quorum without this member, or refuses writes; nothing was changed");
            return Err(failed(text).with_tip(NO_LEADER_TIP));
        }
        if self.context.parsed.is("plan") {
            self.show(format!(
                "The files in {} would be moved aside.",
                self.dirs.data.display()
            ));
            self.report(&json!({}));
            return Ok(());
        }
        self.with_staging(|this| {
            this.dirs.stage_join()?;
            this.commit()
        })?;
        let old = self.finish()?;
        self.show_join_steps(url);
        self.report(&json!({"old_directories": old}));
        Ok(())
    }

    /// The client URLs of the cluster to join. They come from the `--join` flag, or failing that from the member's
    /// settings. As a last resort, we use the URLs of the other members that we know of.
    fn urls_to_join(&mut self) -> Result<String, Failure> {
        if let Some(urls) = self.configured_urls_to_join() {
            return Ok(urls);
        }
        self.probe();
        let own = Vec::from_iter(self.config.advertise_client_urls.iter().map(ToString::to_string));
        let is_other = |member: &&state_machine::Member| Some(member.id) != self.seen.local.member_id;
        let known = self
            .seen
            .members
            .iter()
            .filter(is_other)
            .flat_map(|member| &member.client_urls);
        // Prefer the URLs that running members have listed. The member list in our own files may date from before a
        // recovery.
        let mut urls = if self.listed_urls.is_empty() {
            known.cloned().collect()
        } else {
            self.listed_urls.clone()
        };
        let has_tls = urls.iter().any(|url| url.starts_with("https://"));
        urls.retain(|url| !own.contains(url) && url.starts_with("https://") == has_tls);
        urls.sort_unstable();
        urls.dedup();
        if urls.is_empty() {
            let tip = format!(
                "give the client URL of a running member after --join. If this was the only member, run: {}",
                self.installation.command("recover --plan")
            );
            return Err(failed("no other member is known; nothing was changed").with_tip(tip));
        }
        Ok(urls.join(","))
    }

    fn configured_urls_to_join(&self) -> Option<String> {
        let given = self.context.parsed.text("join").to_owned();
        [given, self.config.join.endpoints.join(",")]
            .into_iter()
            .find(|urls| !urls.is_empty())
    }

    /// Checks that it is safe to discard the local files and join a running cluster. `joined` is that cluster's
    /// response to our probe. If the member's old cluster is still running, the member may not join any other cluster.
    fn check_old_cluster(&self, joined: &Response) -> Result<(), Failure> {
        let seen = &self.seen;
        let id = format!("{:x}", seen.cluster_id.unwrap_or_default());
        let needs_confirmation =
            matches!(seen.local.files, Files::Intact(_)) && self.context.parsed.text("confirm") != id;
        if !seen.is_old_member(joined) {
            let mut responses = seen.probes.iter().map(|probe| &probe.response);
            if responses.any(|found| seen.is_old_member(found) && found.has_leader()) {
                self.show_observations();
                return Err(self.refuse(Refusal::HasLeader));
            }
            let is_successor = matches!(joined, Response::Member { member_id: Some(id), .. } if self.successor_members.contains(id));
            if needs_confirmation && !is_successor {
                self.show_observations();
                let text = format!(
                    "--join names another cluster, and these may be the last intact files of {id}; nothing was changed"
                );
                return Err(failed(text).with_tip(format!(
                    "check the URL. If that cluster was recovered from this one, add --confirm={id}"
                )));
            }
            return Ok(());
        }
        // The member is rejoining its own cluster. Files that look intact can still hold wrong data, as after a CORRUPT
        // alarm, so we allow replacing them if the operator confirms it. A member that was removed from the cluster
        // needs no confirmation, because its files can never be used again.
        if needs_confirmation && !self.is_removed() {
            self.show_observations();
            return Err(self.refuse(Refusal::HasLeader).with_tip(format!(
                "--join names this member's own cluster, and its files look intact. To replace them nevertheless, add \
                 --confirm={id}. If you have recovered a new cluster, stop all old members now, because both accept writes"
            )));
        }
        Ok(())
    }

    fn is_removed(&self) -> bool {
        let seen = &self.seen;
        seen.local.member_id.is_some_and(|id| seen.members.is_removed(id))
    }

    /// Finishes a file swap that an interrupted run had already committed.
    fn resume(&mut self) -> Result<(), Failure> {
        if self.context.parsed.is("plan") {
            return Err(failed("an earlier recovery was interrupted")
                .with_tip("run the command without --plan to finish it"));
        }
        self.show("Finishing an interrupted recovery, with the options that it had.");
        let old = self.finish()?;
        self.read_local()?;
        match (self.seen.local.cluster_id, &self.seen.local.db) {
            (Some(id), Some(db)) => self.show_next_steps(id, &dialog::advice_for_clients(db)?),
            _ => match self.configured_urls_to_join() {
                Some(urls) => self.show_join_steps(&urls),
                None => self.show(format!(
                    "For the remaining steps, run:  {}",
                    self.installation.command("recover --join")
                )),
            },
        }
        self.report(&json!({"old_directories": old}));
        Ok(())
    }

    fn finish(&self) -> Result<Vec<PathBuf>, Failure> {
        let old = self.dirs.finish().map_err(|error| {
            failed(error).with_tip("the member does not start until this command has succeeded")
        })?;
        for dir in &old {
            self.show(format!(
                "The old files are in {}. Keep them until you are sure that no write is missing.",
                dir.display()
            ));
        }
        Ok(old)
    }

    fn lock(&mut self) -> Result<(), Failure> {
        let path = &self.dirs.data;
        let dir = match File::open(path) {
            _ if self.lock.is_some() => return Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            opened => {
                opened.map_err(|error| Failure::of_file(path, &error).with_tip("run the command as root"))?
            }
        };
        // Fail only if another process holds the lock. We ignore other errors, because some network file systems can't
        // lock a directory, and that must not prevent a recovery.
        if let Err(TryLockError::WouldBlock) = dir.try_lock() {
            return Err(failed(format!("another recovery runs on {}", path.display()))
                .with_tip("wait for it, or end it"));
        }
        self.lock = Some(dir);
        Ok(())
    }

    fn read_local(&mut self) -> Result<(), Failure> {
        let bytes = self.dirs.data_file().metadata().map_or(0, |file| file.len());
        let mut progress = Progress::of_bytes("checking", bytes);
        self.seen.local = Local::read(&self.dirs, &mut self.seen.members, &mut |bytes| {
            progress.add(bytes)
        })?;
        self.seen.cluster_id = self.seen.cluster_id.or(self.seen.local.cluster_id);
        Ok(())
    }

    /// Fails if there is a data file but no WAL directory, which suggests that the operator forgot `--wal-dir`. The
    /// overlooked WAL would have writes that the data file lacks, and could later bring the old member back.
    fn check_wal_dir(&self) -> Result<(), Failure> {
        let wal_dir = self.dirs.wal_dir();
        let local = &self.seen.local;
        // A server that was waiting to join its cluster leaves a data file without any data.
        let is_blank = local.db.is_some()
            && local.applied() == types::LogIndex::ZERO
            && self.config.auto_cluster.is_some();
        if local.files != Files::InUse && self.dirs.data_file().exists() && !is_blank && !wal_dir.exists() {
            let text = format!("{} does not exist; nothing was changed", wal_dir.display());
            return Err(failed(text).with_tip(format!(
                "give the --wal-dir of the member, or mount its disk. If the WAL is lost, create the directory, and this \
                 command can rebuild the member from its data file or from the other members: mkdir -p {}",
                installation::quote(&wal_dir.to_string_lossy())
            )));
        }
        Ok(())
    }

    /// Fails if `--data-dir` points one directory level above or below the member's real data directory. The old member
    /// would otherwise keep its data, and could later form a quorum with other old members.
    fn check_data_dir(&self) -> Result<(), Failure> {
        if self.seen.local.files != Files::Empty {
            return Ok(());
        }
        if self.dirs.data.join("snap/db").exists() {
            let text = format!(
                "{} is a part of a data directory; nothing was changed",
                self.dirs.data.display()
            );
            return Err(failed(text).with_tip("give the folder that contains it as --data-dir"));
        }
        if let Some(path) = self.dirs.nested_data_dir() {
            let path = path.display();
            return Err(
                failed(format!("the data of a member is in {path}; nothing was changed")).with_tip(format!(
                    "set the data directory to {path}, or move that directory away if no member uses it"
                )),
            );
        }
        Ok(())
    }

    /// Fails if the command seems to be running without the member's settings, because it would then use the wrong
    /// directory or store a wrong peer URL. Also rejects `--force-new-cluster`.
    fn check_settings(&self) -> Result<(), Failure> {
        let urls = &self.seen.peer_urls;
        if self.config.force_new_cluster {
            return Err(
                failed("--force-new-cluster would remove the other members at each start")
                    .with_tip("remove it from the settings"),
            );
        }
        if urls == &["http://localhost:2380"]
            && !self.seen.members.iter().any(|member| member.peer_urls == *urls)
        {
            return Err(
                failed("--initial-advertise-peer-urls is not set; nothing was changed")
                    .with_tip(dialog::GIVE_SETTINGS),
            );
        }
        Ok(())
    }
}
