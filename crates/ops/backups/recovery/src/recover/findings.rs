//! Describes for the operator what a recovery has found, and what its plan means for the data.

use doctor::{Scope, Severity};
use types::Term;

use super::{Event, Recovery};
use crate::decision::{Plan, Response, Source};
use crate::local::{Files, Survivor};
use crate::remains::Remains;

/// What a new cluster will have and lack.
pub struct Summary {
    /// Where its data comes from.
    pub data: String,
    /// Which writes are lost.
    pub lost: String,
    /// What this machine's member has, if that is set aside without being used.
    pub given_up: Option<String>,
    /// If the data would turn authentication off, the command that turns it on again.
    pub enable_authentication: Option<String>,
}

impl Recovery<'_> {
    pub(super) fn show_local(&self) {
        let seen = &self.seen;
        let files = match &seen.local.files {
            Files::Empty => "has no data".to_owned(),
            Files::InUse => format!(
                "is in use by {}",
                disk::user_of(&self.dirs.data_file())
                    .as_deref()
                    .unwrap_or("a member")
            ),
            Files::Damaged(reason) => format!("is damaged: {reason}"),
            Files::Intact(survivor) if seen.local.cannot_follow => format!(
                "ends at term {}, entry {}, and the member has stopped because its cluster can't continue from there",
                survivor.last_term(),
                survivor.last_index()
            ),
            Files::Intact(survivor) => format!(
                "is intact, up to term {}, entry {}",
                survivor.last_term(),
                survivor.last_index()
            ),
        };
        self.show("Here", format!("{} {files}", self.dirs.data.display()));
        if seen.local.files == Files::Empty {
            self.show_data_set_aside();
        }
        if let Some((survivor, _)) = &seen.local.salvage {
            let (index, term) = survivor.last();
            self.show("Here", format!("The data file is intact. With what is left of the WAL, it reaches term {term}, entry {index}."));
        }
        if let Files::Intact(survivor) = &seen.local.files {
            self.show_minor_damage(survivor);
        }
        if seen.is_removed() {
            self.show(
                "Here",
                "This member was REMOVED from its cluster, so its data and its member list may be old.",
            );
        }
    }

    fn show_data_set_aside(&self) {
        for kept in
            aside::list(&self.dirs.disk, &self.dirs.data, self.dirs.wal.as_deref()).unwrap_or_default()
        {
            let path = installation::quote_path(&kept.path);
            self.show(
                "Here",
                format!("Earlier data has been set aside. To look at it, run: mainstay utl inspect {path}"),
            );
        }
    }

    /// Shows the damage that doesn't keep a member's data from being used.
    fn show_minor_damage(&self, survivor: &Survivor) {
        if let Ok(Some(hidden)) = self.dirs.hidden_entries(survivor.last_index()) {
            self.show(
                "Warning",
                format!(
                    "The WAL breaks off before the entries {} to {}, which cannot be used. A power failure can leave it like \
                     that, and then they were never acknowledged by this member. If there was none, the disk has lost them.",
                    hidden.start(),
                    hidden.end()
                ),
            );
        }
        for path in self.dirs.damaged_snapshot_files().unwrap_or_default() {
            self.show(
                "Here",
                format!("{} is damaged, but it holds no keys.", path.display()),
            );
        }
    }

    pub(super) fn show_observations(&self) {
        self.show_host_errors();
        self.show_probes();
        self.show_better_survivor();
        self.show_unchecked_write();
        self.show_target();
        (self.observer)(Event::Text(""));
    }

    /// An expired certificate or a full disk on this machine often explains why the others have stopped.
    fn show_host_errors(&self) {
        let member = doctor::Member {
            name: self.config().name.clone(),
            host: Some(doctor_host::of_settings(self.config())),
            ..doctor::Member::default()
        };
        let cluster = doctor::Cluster {
            members: vec![member],
            ..doctor::Cluster::default()
        };
        for finding in doctor::examine(&cluster, Scope::Preflight).findings {
            if finding.severity == Severity::Error {
                self.show("Here", &finding.text);
            }
        }
    }

    fn show_probes(&self) {
        for probe in &self.seen.probes {
            let is_own_silence =
                probe.member == self.config().name && matches!(probe.response, Response::None(_));
            if !is_own_silence {
                self.show(
                    &probe.member,
                    format!("{} {}", probe.url, probe.response.describe()),
                );
            }
        }
    }

    /// Warns if another member without a leader has more data than this one.
    fn show_better_survivor(&self) {
        let seen = &self.seen;
        let survivors = seen
            .probes
            .iter()
            .filter(|probe| seen.is_old_member(&probe.response) && !probe.response.has_leader());
        let best = survivors
            .filter_map(|probe| Some((probe.response.revision()?, &probe.member)))
            .max();
        if let (Some((revision, name)), Some(own)) = (best, self.own_revision())
            && revision > own
        {
            self.show(
                "Warning",
                format!("{name} is at revision {revision}, and this member only at {own}. Recover there to keep those writes."),
            );
        }
    }

    /// Warns if the old cluster is running, and we couldn't find out whether it has lost this member's data.
    pub(super) fn show_unchecked_write(&self) {
        let seen = &self.seen;
        if seen.local.survivor().is_some()
            && seen.urls_with_leader().next().is_some()
            && seen.leader_has_write.is_none()
        {
            self.show(
                "Warning",
                "We couldn't check that the running members have this member's last write. If they need a login, \
                 add --user. Otherwise, read a few keys that you know before you give up the files here.",
            );
        }
        if self.sources.file.is_some()
            && seen.cluster_id.is_none()
            && seen.purpose.is_none()
            && !seen.lacks_purpose()
        {
            self.show(
                "Warning",
                "A snapshot file has no cluster ID, so we have derived it from the file's members. If members were \
                 ever added or removed, give the real ID as --cluster-id, or old members that return will accept writes.",
            );
        }
    }

    fn show_target(&self) {
        let sources = &self.sources;
        if let Some(archive) = &sources.archive {
            let end = match sources.newest {
                Some(newest) => format!(
                    "ends at {}, entry {}, revision {}",
                    backup::format_time(newest.time),
                    newest.index,
                    newest.revision
                ),
                None => "has no backup of this cluster, or is not mounted".to_owned(),
            };
            self.show("Backup", format!("{} {end}", archive.location.url));
        } else if self.options.backup_target.is_none() {
            let text = "No backup target was examined. If the cluster has one, it may have newer data: give --backup-target.";
            self.show("Backup", text);
        } else if sources.file.is_some() {
            let text = "The target wasn't examined, because the file doesn't name its cluster. It may have newer data, which \
                        'mainstay backup list' would show.";
            self.show("Backup", text);
        }
    }

    /// Describes the data of the cluster that `plan` would create.
    pub fn summary(&self, plan: &Plan) -> Summary {
        let remains = match plan.source {
            Source::Survivor => self.seen.local.salvage.as_ref().map(|(_, remains)| remains),
            Source::Backup => self.sources.remains.as_ref(),
        };
        let local = &self.seen.local;
        let is_from_backup = plan.source == Source::Backup;
        let is_unused = is_from_backup && remains.is_none() && local.files != Files::InUse;
        let given_up = match local.cluster_id {
            Some(id) if is_unused => Some(format!(
                "{}, from the cluster {id:x}, which this member has now",
                self.describe_data()
            )),
            _ => None,
        };
        let loses_authentication = is_from_backup && self.sources.loses_authentication;
        Summary {
            data: self.describe_source(plan.source, remains),
            lost: self.describe_lost_writes(plan, remains),
            given_up,
            enable_authentication: loses_authentication
                .then(|| self.client_command(self.own_client_urls(), "auth enable")),
        }
    }

    fn describe_source(&self, source: Source, remains: Option<&Remains>) -> String {
        match (source, remains) {
            (Source::Survivor, None) => "all entries of this member".to_owned(),
            (Source::Survivor, Some(remains)) => {
                format!(
                    "rebuilt from this member's data file and the rest of its WAL, up to entry {}",
                    remains.reached
                )
            }
            (Source::Backup, None) => self.sources.description.clone(),
            (Source::Backup, Some(remains)) => {
                format!(
                    "{}, and this member's WAL up to entry {}",
                    self.sources.description, remains.reached
                )
            }
        }
    }

    fn describe_lost_writes(&self, plan: &Plan, remains: Option<&Remains>) -> String {
        let mut lost = match (plan.source, remains) {
            (Source::Survivor, None) if self.holds_lost_data() => {
                "writes that this member has not received, including all that were made after the cluster lost its data".to_owned()
            }
            (Source::Survivor, None) => "writes that this member has not received".to_owned(),
            (Source::Backup, None) => "all later writes, if there were any".to_owned(),
            (_, Some(remains)) if plan.others.is_empty() => self.describe_wal_loss(remains),
            (_, Some(remains)) => format!(
                "{}. Another member may have more: compare the plans.",
                self.describe_wal_loss(remains)
            ),
        };
        for (id, end) in &self.sources.replacement_ends {
            if plan.is_copy || Some(*id) == self.seen.local.cluster_id {
                continue;
            }
            lost += &format!(
                ". ALSO LOST: all writes to the cluster {id:x} from an earlier recovery. Its backups end at {end}, and \
                 --cluster-id={id:x} --at=latest restores those instead"
            );
        }
        lost
    }

    /// Describes which writes are lost because of the damaged WAL.
    fn describe_wal_loss(&self, remains: &Remains) -> String {
        let archived = self.sources.newest.map(|newest| newest.index).unwrap_or_default();
        let reached = remains.reached;
        let end = remains.end.max(archived);
        match (end > reached, remains.is_cut) {
            (true, is_cut) => format!(
                "the writes in the entries {} to {end}{}, because the WAL is damaged there",
                reached + 1,
                if is_cut { " and any later ones" } else { "" }
            ),
            (false, true) => format!(
                "only writes after entry {reached}, if the missing end of the WAL had any. A running member updates its data file \
                 about once a second"
            ),
            (false, false) => {
                format!("no known write: the WAL can be read to its end, which is entry {reached}")
            }
        }
    }

    /// Shows the next steps again if an earlier recovery has finished here but its cluster has never been started. The
    /// earlier run may have been killed before it could print them. We recognize this state by a single-member cluster
    /// that is still in raft term 1.
    pub(super) fn show_finished_recovery(&self) {
        let local = &self.seen.local;
        let is_new = matches!(&local.files, Files::Intact(survivor) if survivor.last_term() == Term(1));
        if is_new
            && self.seen.members.iter().count() == 1
            && let Some(id) = local.cluster_id
            && let Some(db) = &local.db
        {
            let finished =
                "An earlier recovery or restore has finished here, and its cluster has not been started yet.";
            (self.observer)(Event::Text(finished));
            let advice = self.advice_for_clients(db).unwrap_or_default();
            for step in self.steps_for_new_cluster(id, self.has_made_copy(), &advice) {
                (self.observer)(Event::Text(&step));
            }
        }
    }
}
