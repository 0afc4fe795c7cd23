//! Everything that `recover` tells the operator, and its confirmation prompt. With `-w json`, this text goes to
//! standard error, so that standard output carries only the JSON result.

use std::fmt::Display;
use std::io::stdin;

use bbolt::Db;
use doctor::{Scope, Severity};
use mvcc::{Store, StoreOptions};
use recovery::{Answers, Files, Plan, Refusal, Remains, Response, Source};
use serde_json::{Value, json};
use types::Term;

use super::Recovery;
use crate::Failure;
use crate::context::print::Format;
use crate::ops::backup::failed;

pub(super) const GIVE_SETTINGS: &str = "give the settings of this member: export its ETCD_ variables, or add its flags or its --config-file after --";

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
    pub(super) fn show(&self, text: impl Display) {
        match self.context.printer.format {
            Format::Json => note!("{text}"),
            _ => say!("{text}"),
        }
    }

    pub(super) fn report(&self, value: &Value) {
        if self.context.printer.format == Format::Json {
            say!("{}", crate::json::line(value));
        }
    }

    pub(super) fn show_row(&self, name: &str, text: impl Display) {
        self.show(format!("{name:<11} {text}"));
    }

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
            Files::Intact(survivor) => format!(
                "is intact, up to term {}, entry {}",
                survivor.last().1,
                survivor.last().0
            ),
        };
        self.show_row("Here", format!("{} {files}", self.dirs.data.display()));
        if let Some((survivor, _)) = &seen.local.salvage {
            let (index, term) = survivor.last();
            self.show_row("Here", format!("The data file is intact. With what is left of the WAL, it reaches term {term}, entry {index}."));
        }
        if let Files::Intact(survivor) = &seen.local.files {
            if let Ok(Some(hidden)) = self.dirs.hidden_entries(survivor.last().0) {
                self.show_row(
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
                self.show_row(
                    "Here",
                    format!("{} is damaged, but it holds no keys.", path.display()),
                );
            }
        }
        if self.is_removed() {
            self.show_row(
                "Here",
                "This member was REMOVED from its cluster, so its data and its member list may be old.",
            );
        }
    }

    pub(super) fn show_observations(&self) {
        let (seen, sources) = (&self.seen, &self.sources);
        // Check this machine too: an expired certificate or full disk here often explains why the others stopped.
        let host = Some(doctor_host::of_settings(&self.config));
        let members = vec![doctor::Member {
            name: self.config.name.clone(),
            host,
            ..doctor::Member::default()
        }];
        let findings = doctor::examine(
            &doctor::Cluster {
                members,
                ..doctor::Cluster::default()
            },
            Scope::Preflight,
        )
        .findings;
        for finding in findings
            .iter()
            .filter(|finding| finding.severity == Severity::Error)
        {
            self.show_row("Here", &finding.text);
        }
        for probe in &seen.probes {
            if probe.member != self.config.name || !matches!(probe.response, Response::None(_)) {
                self.show_row(
                    &probe.member,
                    format!("{} {}", probe.url, describe(&probe.response)),
                );
            }
        }
        if let Some(archive) = &sources.archive {
            let end = sources.newest.as_ref().map_or(
                "has no backup of this cluster, or is not mounted".to_owned(),
                |newest| {
                    format!(
                        "ends at {}, entry {}, revision {}",
                        backup::format_time(newest.time),
                        newest.index,
                        newest.revision
                    )
                },
            );
            self.show_row("Backup", format!("{} {end}", archive.location.url));
        }
        for successor in &sources.successors {
            let urls = successor.peer_urls.join(",");
            self.show_row(
                "Successor",
                format!(
                    "An earlier recovery has made the cluster {:x} at {urls}.",
                    successor.cluster_id
                ),
            );
        }
        self.show("");
    }

    /// Prints the plan, and returns it as JSON for the final report.
    pub(super) fn show_plan(&self, plan: &Plan) -> Value {
        let (old, others) = (
            format!("{:x}", plan.cluster_id),
            Vec::from_iter(plan.others.iter().cloned()).join(","),
        );
        let (source, remains) = match plan.source {
            Source::Survivor => (
                "survivor",
                self.seen.local.salvage.as_ref().map(|(_, remains)| remains),
            ),
            Source::Backup => ("backup", self.sources.remains.as_ref()),
        };
        let data = match (plan.source, remains) {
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
        };
        let lost = match (plan.source, remains) {
            (Source::Survivor, None) => "writes that this member has not received".to_owned(),
            (Source::Backup, None) => "all later writes, if there were any".to_owned(),
            (_, Some(remains)) if others.is_empty() => self.loss(remains),
            (_, Some(remains)) => format!(
                "{}. Another member may have more: compare the plans.",
                self.loss(remains)
            ),
        };
        if !self.seen.backup_is_selected {
            self.show("If a quorum of the members can be started with their disks, do that instead: it loses nothing.");
        }
        self.show(format!("The plan is to replace the cluster {old} by a new one."));
        self.show_row(
            "  Member",
            format!("{} at {}", self.config.name, self.seen.peer_urls.join(",")),
        );
        self.show_row("  Data", data);
        self.show_row("  Lost", lost);
        if plan.is_copy {
            self.show_row(
                "  Copy",
                "The new cluster counts as a copy, so old members won't refuse writes if they return. \
                 If this isn't a drill, add --as=replacement.",
            );
        }
        if plan.source == Source::Backup && self.sources.loses_authentication {
            let own = self.config.advertise_client_urls.iter().map(ToString::to_string);
            let command = self.client_command(own.collect(), "auth enable");
            self.show_row(
                "  Warning",
                format!(
                    "Authentication is on in this member, and OFF in that data. Afterwards, run: {command}"
                ),
            );
        }
        match self.seen.is_copy {
            Some(true) => self.show(
                "\nThe copy will accept writes of its own, so keep the old cluster's clients away from it.",
            ),
            _ => self.show_conditions(plan, &others),
        }
        let gone = Vec::from_iter(&plan.others | &plan.successors).join(",");
        self.show(format!(
            "A script confirms this by --gone={gone} --confirm={old}\n"
        ));
        json!({"cluster_id": old, "source": source, "gone": plan.others, "successors": plan.successors, "is_copy": plan.is_copy})
    }

    /// Lists what the operator vouches for. `others` names the other members.
    fn show_conditions(&self, plan: &Plan, others: &str) {
        self.show("\nTwo clusters would accept writes unless all of this is true:");
        self.show("  - The recovery is made on this machine only.");
        if others.is_empty() {
            self.show("  - The old cluster has no other members.");
        } else {
            self.show(format!(
                "  - The old cluster has no further members besides {others}."
            ));
            self.show("  - Each of them is destroyed, or stays stopped until 'recover --join' has run on its machine.");
        }
        for successor in &plan.successors {
            self.show(format!(
                "  - The same holds for all members of the cluster {successor}."
            ));
        }
    }

    /// Describes which writes are lost because of the damaged WAL.
    fn loss(&self, remains: &Remains) -> String {
        let archived = self.sources.newest.map(|newest| newest.index).unwrap_or_default();
        let (reached, end) = (remains.reached, remains.end.max(archived));
        match (end > reached, remains.is_cut) {
            (true, is_cut) => format!(
                "the writes in the entries {} to {end}{}, because the WAL is damaged there",
                reached + 1,
                if is_cut { " and any later ones" } else { "" }
            ),
            (false, true) => format!(
                "only writes after entry {reached}, if the missing end of the WAL had any. A running member updates its data file \
                 about every 100 ms"
            ),
            (false, false) => {
                format!("no known write: the WAL can be read to its end, which is entry {reached}")
            }
        }
    }

    /// Prints the next steps again if an earlier recovery has finished here but its cluster has never been started. The
    /// earlier run may have been killed before it could print them. We recognize this state by a single-member cluster
    /// that is still in raft term 1.
    pub(super) fn show_finished_recovery(&self) {
        let local = &self.seen.local;
        let is_new = matches!(&local.files, Files::Intact(survivor) if survivor.last().1 == Term(1));
        if let (true, 1, Some(id), Some(db)) = (
            is_new,
            self.seen.members.iter().count(),
            local.cluster_id,
            &local.db,
        ) {
            self.show(
                "An earlier recovery or restore has finished here, and its cluster has not been started yet.",
            );
            self.show_next_steps(id, &advice_for_clients(db).unwrap_or_default());
        }
    }

    /// Gets the operator's confirmation of the plan, from `--gone` and `--confirm`. If neither flag is given, reads the
    /// answers from one line of standard input.
    pub(super) fn ask(&self, plan: &Plan) -> Result<Answers, Failure> {
        let parsed = &self.context.parsed;
        let (mut gone, mut cluster_id) = (parsed.list("gone").join(","), parsed.text("confirm").to_owned());
        if !parsed.given("confirm") && !parsed.given("gone") {
            if plan.others.is_empty() && plan.successors.is_empty() {
                self.show("To confirm, type the ID of the old cluster:");
                stdin().read_line(&mut cluster_id)?;
            } else {
                self.show(match plan.successors.is_empty() {
                    true => "To confirm, type the names of the other members:",
                    false => "To confirm, type the names of the other members and the IDs of those clusters:",
                });
                stdin().read_line(&mut gone)?;
                cluster_id = format!("{:x}", plan.cluster_id);
            }
        }
        Ok(Answers {
            gone: gone
                .replace(',', " ")
                .split_whitespace()
                .map(str::to_owned)
                .collect(),
            cluster_id: u64::from_str_radix(cluster_id.trim(), 16).ok(),
        })
    }

    pub(super) fn refuse(&self, refusal: Refusal) -> Failure {
        let stop = self.installation.kind.stop();
        let join = self.installation.command("recover --join");
        let needs_data =
            matches!(self.seen.local.files, Files::Damaged(_) | Files::Empty) || self.is_removed();
        let tip = match &refusal {
            Refusal::HasLeader if self.context.parsed.given("join") => format!(
                "this member's cluster runs, and --join names another one. To repair this member, give the client URLs of its own \
                 cluster. Only if you have recovered that other cluster from this one: both accept writes, so stop all old members \
                 now (here: {stop}), and run this command on each"
            ),
            Refusal::HasLeader | Refusal::HasQuorum if self.seen.backup_is_selected && self.seen.is_spare_machine() => {
                "for a restore drill, leave the cluster running and add --as=copy. To replace the cluster, stop all members first".to_owned()
            }
            Refusal::HasLeader | Refusal::HasQuorum if self.seen.backup_is_selected => {
                format!("stop all members first: {stop}. 'mainstay undo PREFIX' brings keys back without that")
            }
            Refusal::HasLeader if needs_data => {
                format!("the other members are running. To move the files here aside and copy the data from them, run: {join}")
            }
            Refusal::HasLeader if self.is_unlisted => {
                let words = format!("recover --join --confirm={:x}", self.seen.cluster_id.unwrap_or_default());
                format!(
                    "the cluster no longer lists this member, so it cannot start with these files. To move them aside and \
                     join again, run: {}",
                    self.installation.command(&words)
                )
            }
            Refusal::HasLeader => {
                "start stopped members again. If a member has lost its data, run 'mainstay recover --join' on its machine".to_owned()
            }
            Refusal::DataLost { .. } | Refusal::OtherHistory => "do not start or replace this member: it may have the only copy. Stop the others, and run 'mainstay recover' \
                 here without --join. If you have given them older data on purpose, move this member's files away, and use --join".to_owned(),
            Refusal::HasQuorum => {
                let clients = self
                    .seen
                    .members
                    .iter()
                    .flat_map(|member| member.client_urls.first().cloned());
                format!(
                    "no data is lost. Check the peer URLs above, and certificates, clocks and disks: {}",
                    self.client_command(clients.collect(), "doctor")
                )
            }
            Refusal::Running(_) => {
                format!("start the other members if you can. If they are lost, stop these, each on its own machine. Here: {stop}")
            }
            Refusal::InUse => format!("stop it first: {stop}"),
            Refusal::Unclear(url) => format!(
                "check certificates and clocks, or stop that member. If it is another program, add --unrelated={url}"
            ),
            Refusal::OtherCluster(url) => {
                format!(
                    "if it serves other clients, add --unrelated={url}. To join it, run: {join}"
                )
            }
            Refusal::OnlyVoter => format!("start it: {}", self.installation.start()),
            Refusal::Replica => "if the cluster has lost its quorum, run this command on a voter's machine. To repair only this \
                 replica, empty its data directory and start it again. If it has the last copy of the data, see \
                 docs/guides/read-replicas.md"
                .to_owned(),
            Refusal::Damaged => self.other_sources(),
            Refusal::Forked => "if the cluster was restored with its old token, or another member was started with \
                 --force-new-cluster, add --no-backup to keep the data of this member. Otherwise, \
                 --at=latest uses the backup"
                .to_owned(),
            Refusal::MovedOrCloned(_) => "add --as=copy if the cluster at that address should stay in charge, or \
                 --as=replacement to make it refuse writes"
                .to_owned(),
            Refusal::NoData => format!("{GIVE_SETTINGS}; --backup-target or --snapshot names a backup"),
            Refusal::Recovered(id) => {
                format!(
                    "if it is gone as well, add {id} to the names of the members. To join it, run: {join}"
                )
            }
            Refusal::Unconfirmed => {
                "type the names as shown above, or give both --gone and --confirm".to_owned()
            }
        };
        failed(format!("{refusal}; nothing was changed")).with_tip(tip)
    }

    pub(super) fn other_sources(&self) -> String {
        let mut text = "recover on another member, or from the backup by --at=latest".to_owned();
        if self.seen.local.db.is_some() {
            text += &format!(
                ". The last resort is --snapshot={}",
                self.dirs.data_file().display()
            );
        }
        text
    }

    pub(super) fn show_next_steps(&self, cluster_id: u64, advice: &[&str]) {
        let url = self
            .config
            .advertise_client_urls
            .first()
            .map(ToString::to_string)
            .unwrap_or_default();
        self.show(format!("The new cluster {cluster_id:x} is ready."));
        self.show(format!(
            "  1. Start this member with its usual settings:  {}",
            self.installation.start()
        ));
        self.show(format!(
            "  2. On each other machine, old or new:          mainstay recover --join {url}"
        ));
        self.show("     Then run the commands that it prints, which start that member and make it join.");
        if self.config.auto_cluster.is_some() {
            self.show("     A member that has no data needs no command, and joins as soon as it runs.");
        }
        self.show("  3. Check the result:                           mainstay doctor");
        self.show("Clients: watches end with \"compacted\", and must read again. Restart clients that hold a lock or a lease.");
        advice.iter().for_each(|text| self.show(text));
        if self.config.backup.is_some() {
            self.show(format!("Backups: new ones go to the folder {cluster_id:016x}. Those of the old cluster are no longer pruned."));
        }
    }

    pub(super) fn show_join_steps(&self, url: &str) {
        if self.config.auto_cluster.is_some() {
            return self.show(format!("Start this member:  {}", self.installation.start()));
        }
        if let Some(start) = self.installation.start_with("join", url) {
            return self.show(format!("Start this member:  {start}"));
        }
        let start = self.installation.start();
        if self.config.join.endpoints.join(",") != url {
            self.show(format!(
                "Tell this member where to join:  {}",
                self.installation.set("join", url)
            ));
        }
        self.show(format!("Start this member:  {start}"));
    }

    /// Prints the commands that carry out the plan, at the end of a preview.
    pub(super) fn show_how_to_proceed(&self) {
        if self.seen.local.files == Files::InUse {
            self.show("This member is running, so its files can only be checked, and compared with the backup, once it has stopped.");
            self.show(format!("Stop this member:  {}", self.installation.kind.stop()));
        }
        self.show("To carry out the plan, stop all other members, and run the same command without --plan.");
    }
}

/// Opens the store as a starting member would, and returns advice for the well-known clients whose keys it contains.
pub(super) fn advice_for_clients(db: &Db) -> Result<Vec<&'static str>, Failure> {
    let (store, _) = Store::open(db.clone(), StoreOptions::default()).map_err(failed)?;
    let has = |prefix: &[u8]| {
        store
            .reader()
            .count(prefix, &client::prefix_end(prefix), store.revision())
            > 0
    };
    let found = CLIENTS.iter().filter(|(prefix, _)| has(prefix.as_bytes()));
    let mut advice: Vec<&str> = found.map(|(_, text)| *text).collect();
    if mvcc::schema::auth_enabled(&db.snapshot()).map_err(failed)? {
        advice.push(
            "Authentication: users and passwords are as old as the data. Other members need a user with the root role to join: \
             ETCD_JOIN_USER and ETCD_JOIN_PASSWORD_FILE, or join-user and join-password-file in a configuration file.",
        );
    }
    Ok(advice)
}

pub(super) fn describe(response: &Response) -> String {
    match response {
        Response::None(reason) => format!("does not respond: {reason}"),
        Response::Unclear(reason) => format!("accepts connections, but: {reason}"),
        Response::Member {
            cluster_id,
            has_leader,
            ..
        } => {
            let cluster = cluster_id
                .map(|id| format!(" for the cluster {id:x}"))
                .unwrap_or_default();
            format!(
                "responds{cluster}, {} a leader",
                if *has_leader { "with" } else { "without" }
            )
        }
    }
}
