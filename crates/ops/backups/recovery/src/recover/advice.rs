//! What the operator should do after a refusal, and after a success. People paste these commands, so they must be as
//! safe as the ones that we run ourselves.

use std::collections::BTreeSet;

use bbolt::Db;
use installation::quote_path;
use mvcc::{Store, StoreOptions};
use types::{ClusterId, MemberId, Revision};

use super::{Goal, Recovery};
use crate::decision::Response;
use crate::error::Error;
use crate::local::Files;
use crate::refusal::Refusal;

const OTHER_CLUSTER: &str =
    "--cluster-id selects the cluster from before an earlier recovery; 'mainstay backup list' shows it";
const GIVE_SETTINGS: &str = "give the settings of this member: export its ETCD_ variables, or add its flags or its --config-file after --";

const JOIN_LOGIN: &str = "Authentication is on, so this member needs a user with the root role to join: set ETCD_JOIN_USER and \
                          ETCD_JOIN_PASSWORD_FILE, or join-user and join-password-file in a configuration file.";

const OLD_USERS: &str = "Authentication: users and passwords are as old as the data.";
const OTHERS_LOGIN: &str = "Other members need a user with the root role to join: ETCD_JOIN_USER and ETCD_JOIN_PASSWORD_FILE, or \
                            join-user and join-password-file in a configuration file.";

/// An interrupted recovery may be finished long after the operator has confirmed that the other members are gone.
const OUTDATED_PLAN: &str = "Warning: this plan dates from before the interruption. If the old cluster is serving again, the new one \
                             lacks its latest writes, and would stop it. In that case, run 'rejoin' here instead of the steps below.";

/// The default key prefixes of well-known etcd clients, each with advice on what that client needs after a recovery.
const CLIENTS: [(&str, &str); 3] = [
    (
        "/registry/",
        "Kubernetes: restart kube-apiserver on all machines, then kube-controller-manager, kube-scheduler and the kubelets. \
         Pods that are newer than the data may still run.",
    ),
    (
        "/service/",
        "Patroni: the data may name a former primary. Compare 'patronictl list' with the databases before 'patronictl resume'.",
    ),
    (
        "/apisix/",
        "APISIX: it reads its configuration again by itself. Restart versions from before 2021.",
    ),
];

impl Recovery<'_> {
    /// What to do about an error of this recovery, or an empty string if the message says it all.
    pub fn advice(&self, error: &Error) -> String {
        // A point in time that can't be found may date from before an earlier recovery, and so be stored under the
        // previous cluster's ID.
        let may_be_older = self.seen.backup_is_selected && self.options.backup_cluster.is_none();
        match error {
            Error::Refused(refusal) => self.after_refusal(refusal),
            Error::OptionalTarget(cause) => self.offer_no_backup(&self.advice(cause)),
            Error::Replay(_) | Error::Contradiction(_) => self.other_sources(),
            Error::Backup(backup::Error::Unreachable(_)) if may_be_older => OTHER_CLUSTER.to_owned(),
            Error::Backup(backup::Error::NoKey(_)) if self.options.key_file.is_some() => {
                "this is no sign of damage: the backup was encrypted for another key. The file may hold several keys, such \
                 as those from before and after a key change"
                    .to_owned()
            }
            Error::Backup(backup::Error::NoKey(_)) => {
                "this is no sign of damage. Add --backup-key-file=FILE, with the file that 'mainstay backup keygen' wrote".to_owned()
            }
            _ => error.advice().unwrap_or_default(),
        }
    }

    fn after_refusal(&self, refusal: &Refusal) -> String {
        let stop = self.installation.kind.stop();
        let join = self.installation.command("rejoin");
        let keep = self.how_to_keep_data();
        match refusal {
            Refusal::HasLeader if matches!(self.options.goal, Goal::Rejoin(_)) => format!(
                "this member's cluster runs, and the URLs lead to another one. To repair this member, give the client URLs of its own \
                 cluster. Only if you have recovered that other cluster from this one: both accept writes, so stop all old members \
                 now (here: {stop}), and run this command on each"
            ),
            Refusal::HasLeader | Refusal::HasQuorum if self.seen.backup_is_selected && self.seen.is_spare_machine() => {
                "for a restore drill, leave the cluster running and add --as=copy. To replace the cluster, stop all members first".to_owned()
            }
            Refusal::HasLeader | Refusal::HasQuorum if self.seen.backup_is_selected => {
                format!("stop all members first: {stop}. 'mainstay undo PREFIX --prefix' brings keys back without that")
            }
            Refusal::HasLeader => self.how_to_return_to_cluster(),
            Refusal::DataLost { .. } | Refusal::OtherHistory => format!(
                "do not start or replace this member: it may have the only copy. {}To keep its data, {keep}. Only if the \
                 others have all the data that you need, give up this member's writes with '{}'",
                self.compare_revisions(self.highest_revision_of(true)),
                self.rejoin_command(&self.given_urls_to_join(), "--accept-loss")
            ),
            Refusal::HasQuorum => {
                let mut urls = BTreeSet::from_iter(self.own_client_urls());
                urls.extend(self.seen.members.iter().filter_map(|member| member.client_urls.first().cloned()));
                format!(
                    "no data is lost so far. If the members' addresses have changed, or their logs speak of another history, stop \
                     all members, and run this command on the one with the best data. Otherwise, check the peer URLs above, and certificates, clocks and disks: {}",
                    self.client_command(Vec::from_iter(urls), "doctor")
                )
            }
            Refusal::Running(_) => {
                format!("start the other members if you can. If they are lost, stop these, each on its own machine. Here: {stop}")
            }
            Refusal::InUse => format!("stop it first: {stop}"),
            Refusal::Unclear(url) => format!(
                "check certificates and clocks, or stop that member. If it is another program, add --unrelated={url}"
            ),
            Refusal::OtherCluster(url) => format!(
                "if it only serves other clients, add --unrelated={url}. {}",
                self.about_other_cluster(url)
            ),
            Refusal::OnlyVoter if crate::check::has_stopped_for_a_leader(&self.dirs.data) => format!(
                "it has stopped because it met the leader of a larger cluster with the same ID, so it has probably started \
                 afresh on an empty disk, and has reached revision {} since. Check that the other members have your data. \
                 If so, put the client URL of one of them into '{}'. Otherwise, stop them all, delete the file {}, and start this member",
                self.local_revision().unwrap_or_default(),
                self.installation.command("rejoin URL"),
                files_with_doubts(&self.dirs)
            ),
            Refusal::OnlyVoter => format!("start it: {}", self.installation.start()),
            Refusal::Replica => format!(
                "if the cluster has lost its quorum, run this command on a voter's machine. If no voter has any data, {keep}. \
                 To repair only this replica, empty its data directory and start it again"
            ),
            Refusal::Damaged | Refusal::InvalidData(_) => self.other_sources(),
            Refusal::Forked => "if the cluster was restored with its old token, or another member was started with \
                 --force-new-cluster, add --no-backup to keep the data of this member. Otherwise, \
                 --at=latest uses the backup"
                .to_owned(),
            Refusal::NoPurpose => "add --as=replacement to take over from the old cluster, or --as=copy to \
                 leave it alone, as in a restore drill"
                .to_owned(),
            Refusal::UnknownCluster => "give the ID of the cluster to replace as --cluster-id, which 'mainstay backup list' shows. If \
                 you can't find it out, use --as=copy, and make sure yourself that the old members stay down"
                .to_owned(),
            Refusal::MountPoint(dir) if *dir == self.dirs.wal_dir() => format!(
                "move the WAL's files into a new directory inside it, and give the member --wal-dir={} from now on",
                quote_path(&dir.join("wal"))
            ),
            Refusal::MountPoint(_) => format!(
                "one volume has to hold the whole data directory. Copy {0} elsewhere with 'cp -a', mount the volume at {0}, \
                 and copy everything back",
                self.dirs.data.display()
            ),
            Refusal::RejoinUnconfirmed => "type the cluster ID as shown above, or give it as --confirm".to_owned(),
            Refusal::NoData => format!("{GIVE_SETTINGS}; --backup-target or --snapshot names a backup"),
            Refusal::Recovered(id) => {
                format!(
                    "if it is gone as well, add {id} to the names of the members. To join it, run: {join}"
                )
            }
            Refusal::Unconfirmed => {
                "type the names as shown above, or give both --gone and --confirm".to_owned()
            }
            Refusal::Changed => "run the command again, on one machine only".to_owned(),
            Refusal::StillWrites => "check the network between this machine and the other members".to_owned(),
            Refusal::Journal => "run 'mainstay doctor', which says what to do if the journal is unavailable or halted. Keep the \
                 data directory until then. See docs/runbooks/journal.md"
                .to_owned(),
            Refusal::OtherRecovery(_) => "wait for it, or end it".to_owned(),
            Refusal::Interrupted => format!(
                "if the old cluster is serving again, return to it with '{join}'. Otherwise, finish the recovery by \
                 running 'recover' without --dry-run"
            ),
            Refusal::NoWalDir(dir) => format!(
                "give the --wal-dir of the member, or mount its disk. If the WAL is lost, create the directory, and this \
                 command can rebuild the member from its data file or from the other members: mkdir -p {}",
                quote_path(dir)
            ),
            Refusal::InsideDataDir(_) => "give the folder that contains it as --data-dir".to_owned(),
            Refusal::AboveDataDir(dir) => {
                format!("set the data directory to {}, or move that directory away if no member uses it", dir.display())
            }
            Refusal::ForceNewCluster => "remove it from the settings".to_owned(),
            Refusal::NoPeerUrl => GIVE_SETTINGS.to_owned(),
            Refusal::NoRoom { .. } => "make room, or move the data directory to a larger disk".to_owned(),
            Refusal::NoTarget => "set --backup-target or ETCD_BACKUP_TARGET".to_owned(),
            Refusal::EmptyTarget(_) => "check the URL and the mount; --backup-target names another target".to_owned(),
            Refusal::NoBackupOfCluster(_) | Refusal::NoSuchBackup(_) => OTHER_CLUSTER.to_owned(),
            Refusal::NotArchived(end) => format!(
                "start the members without clients, and wait until 'mainstay backup list' shows their revision. \
                 Or give --revision={} or an earlier one; 'mainstay history KEY --since=1d' shows the changes",
                end.revision
            ),
            Refusal::BackupAhead { flags, .. } => format!(
                "if a volume wasn't mounted, mount it and start the member. Otherwise, {}. Only if you no longer need the \
                 old data, {}",
                match flags {
                    Some(flags) => format!("add {flags} to this command, which restores the backup and gives up the writes made since"),
                    None => "look for another member or a snapshot that has that data".to_owned(),
                },
                match self.seen.plan() {
                    Ok(_) => format!("accept the loss with \"{}\", and repeat this command", self.accept_loss_command()),
                    Err(_) => "the member can go on as it is".to_owned(),
                }
            ),
            Refusal::Corrupt | Refusal::Outvoted => format!(
                "the minority is not always wrong. If you have checked that this member has the right \
                 data, add --snapshot={}. Otherwise recover on another member, or from the backup by --at=latest",
                quote_path(&self.dirs.data_file())
            ),
            Refusal::DifferentHistories { .. } => {
                "select the backup by --at=latest or --from, or this member by --no-backup".to_owned()
            }
            Refusal::ImpossibleRevision(_) => "search the file names in the target for this number, and move that file \
                 away; if there is none, move the local data file away"
                .to_owned(),
            Refusal::DamagedTarget { .. } => String::new(),
            Refusal::Repairable => format!("run: {}", self.command_with_backups("repair")),
            Refusal::NoRepair(_) | Refusal::NothingToRepair => {
                format!("to see what else can be done, run: {}", self.command_with_backups("recover --dry-run"))
            }
            Refusal::NobodyToJoin => format!(
                "give the client URL of a running member. If this was the only member, run: {}",
                self.installation.command("recover --dry-run")
            ),
            Refusal::SeveralToJoin(one, other) => format!(
                "choose one of them, and give only its client URLs. To compare them, run: {}",
                self.client_command(vec![one.clone(), other.clone()], "doctor")
            ),
            Refusal::NoLeaderToJoin { .. } | Refusal::NoQuorumToJoin(_) => {
                "give the client URL of a member that has a leader. If half or more of the members are lost, first run \
                 'mainstay recover' on an intact one, and start it"
                    .to_owned()
            }
        }
    }

    /// What this member needs if its cluster is running without it.
    fn how_to_return_to_cluster(&self) -> String {
        let local = &self.seen.local;
        let join = self.installation.command("rejoin");
        if matches!(local.files, Files::Damaged(_) | Files::Empty) || self.seen.is_removed() {
            format!(
                "the other members are running. To move the files here aside and copy the data from them, run: {join}"
            )
        } else if !self.seen.unlisting_urls.is_empty() {
            format!(
                "the cluster no longer lists this member, so it cannot start with these files. If --force-new-cluster has \
                 removed it, they may have writes that the cluster lacks. Once you have checked that, move them aside and join \
                 again: {join}"
            )
        } else if local.cannot_follow && local.files != Files::InUse {
            // The cluster remembers entries from this member that its files lack. Usually the files were rolled back, but
            // they may also be the last of a history that the cluster has since lost, and we can't tell which.
            format!(
                "starting this member again won't help. Its files are out of date, as after its volume was rolled back or \
                 restored. Check that the running cluster has your data. If it doesn't, keep these files and see \
                 docs/runbooks/quorum-loss.md. If it does, move these files aside and join again: {join}"
            )
        } else {
            "if a member is stopped, start it. If it has lost its data, or stops again because its files \
                 are out of date, run 'mainstay rejoin' on its machine"
                .to_owned()
        }
    }

    /// The command line for `rejoin`. Both arguments may be empty.
    fn rejoin_command(&self, urls: &str, flags: &str) -> String {
        let mut words = vec!["rejoin", urls.trim_end(), flags];
        words.retain(|word| !word.is_empty());
        self.installation.command(&words.join(" "))
    }

    /// A command line that repeats what the operator has said about the backups.
    fn command_with_backups(&self, words: &str) -> String {
        let configured = self.config().backup.as_ref();
        let mut words = words.to_owned();
        if let Some(target) = &self.options.backup_target
            && configured.is_none_or(|backup| backup.target != *target)
        {
            words += &format!(" --backup-target={}", installation::quote(target));
        }
        if let Some(file) = &self.options.key_file
            && configured.is_none_or(|backup| backup.key_file != *file)
        {
            words += &format!(" --backup-key-file={}", installation::quote(file));
        }
        self.installation.command(&words)
    }

    /// What a member needs in order to join, if its old data shows that the cluster uses authentication.
    pub(super) fn login_step(&self) -> Option<String> {
        let is_on = mvcc::schema::auth_enabled(&self.seen.local.db.as_ref()?.snapshot()).ok()?;
        (is_on && self.joins_as_client()).then(|| JOIN_LOGIN.to_owned())
    }

    /// Whether this member has data, and is the only voter that it knows. A running member's list may be unknown.
    fn is_only_voter(&self) -> bool {
        let mut voters = self.seen.members.iter().filter(|member| !member.is_learner);
        self.seen
            .local
            .member_id
            .is_some_and(|own| voters.all(|voter| voter.id == own))
    }

    /// How to continue with this member's data, as a clause.
    fn how_to_keep_data(&self) -> String {
        if self.seen.local.member_id.is_some_and(MemberId::is_replica) {
            let wal_flag = match &self.dirs.wal {
                Some(dir) => format!(" --wal-dir={}", quote_path(dir)),
                None => String::new(),
            };
            format!(
                "stop all members, save this replica's data with 'mainstay utl inspect {}{wal_flag} --save=replica.db', copy that \
                 file to a voter's machine, and there run 'mainstay recover --snapshot=replica.db --cluster-id={:x}'",
                quote_path(&self.dirs.data),
                self.seen.local.cluster_id.unwrap_or_default()
            )
        } else if self.is_only_voter() {
            format!(
                "stop the other members, and on each of their machines run 'mainstay rejoin {}'",
                self.own_client_url()
            )
        } else {
            format!(
                "stop all members, and run '{}' here",
                self.installation.command("recover")
            )
        }
    }

    /// Helps to choose between this member and the other cluster at `url`, with the likelier choice first.
    fn about_other_cluster(&self, url: &str) -> String {
        // Name that cluster, because the settings may lead to several.
        let own_url = self.own_client_url();
        let mut their_urls = self.listed_urls.get(url).cloned().unwrap_or_default();
        their_urls.retain(|listed| *listed != own_url);
        let join = self.rejoin_command(&their_urls.join(","), "");
        let probes = &self.seen.probes;
        let has_leader = probes
            .iter()
            .any(|probe| probe.url == url && probe.response.has_leader());
        let has_data = self.seen.local.files != Files::Empty || self.seen.backup_is_selected;
        if self.has_replaced_cluster_at(url) {
            return format!(
                "This member was recovered from that cluster, which should have stayed down. Stop its members now, and on \
                 each of their machines, run: mainstay rejoin {own_url}"
            );
        } else if !has_leader {
            return "It has no leader, so it can't be joined. If it can't get its quorum back, stop all members, including \
                    that one, and run this command on the machine with the best data".to_owned();
        } else if !has_data {
            return format!("A recovery may have been made already. To join it, run: {join}");
        }
        let joining =
            format!("If that cluster has your data, set this member's aside and join it with '{join}'");
        let keep = self.how_to_keep_data();
        let keeping =
            format!("If its members have started on empty disks, this may be the last copy, so {keep}");
        let theirs = self.highest_revision_of(false);
        let facts = self.compare_revisions(theirs);
        let has_reached_us = theirs
            .zip(self.own_revision())
            .is_some_and(|(theirs, own)| theirs >= own);
        if self.is_only_voter() || has_reached_us {
            format!("{facts}{joining}. {keeping}")
        } else {
            format!("{facts}{keeping}. {joining}")
        }
    }

    /// Whether this member's cluster was made to replace the one that responds at `url`.
    fn has_replaced_cluster_at(&self, url: &str) -> bool {
        let standing = self.stored_fence().unwrap_or_default().standing;
        self.seen.probes.iter().any(|probe| match probe.response {
            Response::Member {
                cluster_id: Some(id), ..
            } => probe.url == url && standing.replaces().contains(&id),
            _ => false,
        })
    }

    /// A sentence with a trailing space, if both revisions are known.
    fn compare_revisions(&self, theirs: Option<Revision>) -> String {
        match (theirs, self.own_revision()) {
            (Some(theirs), Some(own)) => {
                format!("The running cluster is at revision {theirs}, and this member at {own}. ")
            }
            _ => String::new(),
        }
    }

    fn accept_loss_command(&self) -> String {
        let Some(archive) = &self.sources.archive else {
            return String::new();
        };
        let command = archive.location.command("accept-loss");
        format!("{command} --cluster-id={:x}", archive.cluster_id)
    }

    /// Extends advice to suggest `--no-backup`, and says what data that would give up.
    fn offer_no_backup(&self, first: &str) -> String {
        let own = self.seen.local.survivor().map(|survivor| survivor.last_index());
        let offer = match (self.sources.newest, own) {
            // The indexes of two histories can't be compared.
            _ if !self.sources.lost.is_empty() => {
                "the target may have writes that this member lacks. To use this member's data all the same, add --no-backup".to_owned()
            }
            (Some(newest), Some(own)) if newest.index > own => format!(
                "the target has newer data; if you cannot correct this, add --no-backup, which gives up the entries {} to {}",
                own + 1,
                newest.index
            ),
            _ => "the target may have newer data; if you cannot correct this, add --no-backup".to_owned(),
        };
        match first {
            "" => offer,
            _ => format!("{first}. Note that {offer}"),
        }
    }

    fn other_sources(&self) -> String {
        let mut text = "recover on another member, or from the backup by --at=latest".to_owned();
        let Some(db) = &self.seen.local.db else {
            return text;
        };
        if db.damage().is_some() {
            text += ". Otherwise, --snapshot names a backup that you have saved yourself, and docs/runbooks/corruption.md has \
                     the last resort, under \"The cluster has only one member\"";
        } else {
            text += &format!(
                ". The last resort is --snapshot={}",
                quote_path(&self.dirs.data_file())
            );
        }
        text
    }

    /// The member's client URL, preferably one that other machines can reach.
    fn own_client_url(&self) -> String {
        let urls = self.own_client_urls();
        let is_loopback = |url: &String| membership::plan::is_loopback(std::slice::from_ref(url));
        let reachable = urls.iter().find(|url| !is_loopback(url));
        reachable.or(urls.first()).cloned().unwrap_or_default()
    }

    pub(super) fn steps_for_new_cluster(
        &self,
        cluster_id: ClusterId,
        is_copy: bool,
        advice: &[&str],
    ) -> Vec<String> {
        let url = self.own_client_url();
        let machines = match is_copy {
            true => "On each other machine of the copy, if any:",
            false => "On each other machine, old or new:",
        };
        // We can't tell whether a server is waiting, because it may have made way before we first looked.
        let start = match self.config().auto_cluster.is_some() && self.seen.local.cluster_id.is_none() {
            true => "A member that was waiting here now starts by itself. If there is none, start it",
            false => "Start this member",
        };
        let mut steps = vec![
            format!("The new cluster {cluster_id:x} is ready."),
            format!(
                "  1. {start} with its usual settings:  {}",
                self.installation.start()
            ),
            format!("  2. {machines:43} mainstay rejoin {url}"),
            "     Then run the commands that it prints, which start that member and make it join.".to_owned(),
        ];
        if self.config().auto_cluster.is_some() {
            steps.push(
                "     A member that has no data needs no command, and joins as soon as it runs.".to_owned(),
            );
        }
        let always = [
            "  3. Check the result:                           mainstay doctor",
            "Revisions: they jump ahead by a billion or more, so that none that a client has seen is used again for other data.",
            "Clients: watches end with \"compacted\", and must read again. Restart clients that hold a lock or a lease.",
        ];
        steps.extend(always.iter().chain(advice).map(ToString::to_string));
        if self.config().backup.is_some() {
            let old = match is_copy {
                true => "",
                false => " Those of the old cluster are no longer pruned.",
            };
            steps.push(format!(
                "Backups: new ones go to the folder {cluster_id:016x}.{old}"
            ));
        }
        steps
    }

    pub(super) fn steps_to_join(&self, urls: &str) -> Vec<String> {
        if self.config().auto_cluster.is_some() {
            return vec![self.start_step()];
        }
        let mut steps = match self.installation.start_with("join", urls) {
            Some(start) => vec![format!("Start this member:  {start}")],
            None if self.config().join.endpoints.join(",") == urls => vec![self.start_step()],
            None => vec![
                format!(
                    "Tell this member where to join:  {}",
                    self.installation.set("join", urls)
                ),
                self.start_step(),
            ],
        };
        if self.installation.may_run_etcd() {
            steps.extend(self.steps_for_etcd(urls));
        }
        steps
    }

    fn steps_for_etcd(&self, urls: &str) -> [String; 4] {
        let dirs = [self.dirs.data.join("member")]
            .into_iter()
            .chain(self.dirs.wal.clone());
        let dirs = Vec::from_iter(dirs.map(|dir| quote_path(&dir)));
        let name = installation::quote(&self.config().name);
        let peer_urls = self.seen.peer_urls.join(",");
        let is_listed = self
            .listed_urls
            .values()
            .flatten()
            .any(|url| *url == self.own_client_url());
        // `--resume` continues a replacement whose old member has already been removed.
        let flag = if is_listed { "" } else { " --resume" };
        // Unlike `member add`, this makes sure that the new member will find the others at their listed peer URLs.
        let words = format!(
            "member replace {name} --peer-urls={}{flag}",
            installation::quote(&peer_urls)
        );
        [
            "etcd can't join by itself. If this member runs etcd, use these steps instead, start it with the settings that \
             the second one prints, and run 'mainstay doctor' for any remaining step.".to_owned(),
            // Otherwise it could start a cluster of its own as soon as the directory is gone.
            format!("  {}", self.installation.set("initial-cluster-state", "existing")),
            format!("  {}", self.client_command(urls.split(',').map(str::to_owned).collect(), &words)),
            format!("  rm -r {}", dirs.join(" ")),
        ]
    }

    pub(super) fn steps_after_repair(&self) -> Vec<String> {
        let recover = self.installation.command("recover --dry-run");
        let then = match crate::check::has_met_other_history(&self.dirs.data) {
            true => format!(
                "It will stop again, because the other members have another history. It may have the only copy of your data, \
                 so then run: {recover}"
            ),
            false => "If its cluster has lost the quorum for good, go on with docs/runbooks/quorum-loss.md."
                .to_owned(),
        };
        vec![self.start_step(), then]
    }

    pub(super) fn steps_after_resuming(&self) -> Result<Vec<String>, Error> {
        let local = &self.seen.local;
        // An interrupted `recover` leaves the files of a new cluster, and an interrupted `rejoin` leaves none.
        if let (Some(id), Some(db)) = (local.cluster_id, &local.db) {
            let is_copy = self.has_made_copy();
            let mut steps = self.steps_for_new_cluster(id, is_copy, &self.advice_for_clients(db)?);
            if !is_copy {
                steps.insert(0, OUTDATED_PLAN.to_owned());
            }
            return Ok(steps);
        }
        if let Some(urls) = self.configured_urls_to_join() {
            return Ok(self.steps_to_join(&urls));
        }
        let rejoin = self.installation.command("rejoin");
        Ok(vec![format!("For the remaining steps, run:  {rejoin}")])
    }

    /// Opens the store as a starting member would, and returns advice for the well-known clients whose keys it contains,
    /// and about authentication.
    pub(super) fn advice_for_clients(&self, db: &Db) -> Result<Vec<&'static str>, Error> {
        let (store, _) = Store::open(db.clone(), StoreOptions::default())?;
        let mut advice = Vec::new();
        for (prefix, text) in CLIENTS {
            let end = client::prefix_end(prefix.as_bytes());
            if store.reader().count(prefix.as_bytes(), &end, store.revision()) > 0 {
                advice.push(text);
            }
        }
        if mvcc::schema::auth_enabled(&db.snapshot())? {
            advice.push(OLD_USERS);
            if self.joins_as_client() {
                advice.push(OTHERS_LOGIN);
            }
        }
        Ok(advice)
    }

    /// Whether members have to ask to be added, which may need a login. With `--auto-cluster`, the leader adds them itself.
    fn joins_as_client(&self) -> bool {
        self.config().auto_cluster.is_none()
    }

    pub(super) fn start_step(&self) -> String {
        format!("Start this member:  {}", self.installation.start())
    }
}

/// The files that keep a member from starting once it has stopped for a leader.
fn files_with_doubts(dirs: &crate::exchange::Directories) -> String {
    let files = [doubts::Doubt::Diverged, doubts::Doubt::CannotFollow].map(|doubt| doubt.path(&dirs.data));
    let present = files.iter().filter(|file| file.exists());
    let names: Vec<String> = present.map(|file| file.display().to_string()).collect();
    names.join(" and the file ")
}
