//! How `recover` shows its plan and its result, and its confirmation prompt. With `-w json`, this text goes to standard
//! error, so that standard output carries only the JSON result.

use std::fmt::Display;
use std::io::{IsTerminal, stdin};

use installation::Installation;
use recovery::{Action, Answers, Files, Outcome, Plan, Purpose, Recovery, Rejoin, Source};
use serde_json::json;
use types::ClusterId;

use crate::Failure;
use crate::context::Context;
use crate::context::print::Format;

pub(super) struct Dialog<'a> {
    pub(super) context: &'a Context,
    pub(super) installation: &'a Installation,
}

impl Dialog<'_> {
    pub(super) fn show(&self, text: impl Display) {
        // We only put line breaks at the ends. Any others come from the names in a file, and could forge a plan.
        let text = text.to_string();
        let inner = text.trim_matches('\n');
        let text = text.replacen(inner, &crate::screen::one_line(inner), 1);
        match self.context.printer.format {
            Format::Json => note!("{text}"),
            _ => say!("{text}"),
        }
    }

    pub(super) fn show_row(&self, name: &str, text: impl Display) {
        self.show(format!("{name:<11} {text}"));
    }

    pub(super) fn show_plan(&self, recovery: &Recovery<'_>, action: &Action) {
        match action {
            Action::Replace(plan) => self.show_replacement(recovery, plan),
            Action::Rejoin(Rejoin { given_up: None, .. }) => {}
            Action::Rejoin(Rejoin {
                urls,
                given_up: Some(data),
                cluster_id,
            }) => {
                self.show(format!(
                    "\nThe plan is to join the cluster at {urls}, and to set this member's own data aside."
                ));
                self.show_row("  Given up", format!("{data}, from the cluster {cluster_id:x}"));
                self.show("Unless that cluster has the same data, this may be the last copy.");
                self.show(format!("A script confirms this by --confirm={cluster_id:x}\n"));
            }
            Action::Resume => self.show("Finishing an interrupted recovery, with the options that it had."),
        }
    }

    fn show_replacement(&self, recovery: &Recovery<'_>, plan: &Plan) {
        let seen = recovery.situation();
        let summary = recovery.summary(plan);
        let old = format!("{:x}", plan.cluster_id);
        let others = Vec::from_iter(plan.others.iter().cloned()).join(",");
        if !seen.backup_is_selected {
            self.show("If a quorum of the members can be started with their disks, do that instead: it loses nothing.");
        }
        let wants_copy = seen.wants_copy();
        self.show(match wants_copy {
            true => format!("The plan is to make a copy of the cluster {old}."),
            false => format!("The plan is to replace the cluster {old} by a new one."),
        });
        self.show_row(
            "  Member",
            format!(
                "{} at {}",
                self.installation.config.name,
                seen.peer_urls.join(",")
            ),
        );
        self.show_row("  Data", summary.data);
        self.show_row("  Lost", summary.lost);
        if let Some(data) = summary.given_up {
            self.show_row("  Set aside", data);
        }
        if let Some(local) = seen
            .local
            .cluster_id
            .filter(|id| *id != plan.cluster_id && !wants_copy)
        {
            self.show_row(
                "  Replaced",
                format!("also the cluster {local:x}, to which this member belongs"),
            );
        }
        if seen.is_file_foreign && !wants_copy {
            let text = match seen.cluster_id {
                None => {
                    "The ID above is derived from the file's members. If they have ever changed, give the real one as \
                         --cluster-id, or old members won't learn that they are replaced."
                }
                Some(_) => {
                    "The file comes from another cluster than that one. To replace the file's cluster too, give its ID \
                            as --cluster-id."
                }
            };
            self.show_row("  Warning", text);
        }
        if let Some(command) = summary.enable_authentication {
            self.show_row(
                "  Warning",
                format!(
                    "Authentication is on in this member, and OFF in that data. Afterwards, run: {command}"
                ),
            );
        }
        match wants_copy {
            true => self.show(
                "\nThe copy will accept writes of its own, so keep the old cluster's clients away from it.",
            ),
            false => self.show_conditions(plan, &others),
        }
        let mut purpose = "";
        if seen.lacks_purpose() && seen.is_file_foreign {
            self.show("That plan needs --as=replacement and --cluster-id. With --as=copy, the old cluster is left alone.");
        } else if seen.lacks_purpose() {
            purpose = "--as=replacement ";
            self.show(
                "That is the plan for --as=replacement. With --as=copy, the old cluster is left alone.",
            );
        } else if seen.purpose.is_none() {
            self.show("If the old cluster is to go on serving, stop here and add --as=copy. Otherwise, it may begin to refuse writes.");
        }
        let gone = Vec::from_iter(&plan.others | &plan.successors).join(",");
        self.show(format!(
            "A script confirms this by {purpose}--gone={gone} --confirm={old}\n"
        ));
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
            self.show(
                "  - Each of them is destroyed, or stays stopped until 'rejoin' has run on its machine.",
            );
        }
        for successor in &plan.successors {
            self.show(format!(
                "  - The same holds for all members of the cluster {successor}, an earlier replacement, which is replaced too."
            ));
        }
    }

    /// Asks whether the new cluster is a copy. Only a person is asked, because a script's input is meant for the next question.
    pub(super) fn ask_purpose(&self) -> Result<Option<Purpose>, Failure> {
        let mut answer = String::new();
        if stdin().is_terminal() {
            self.show(
                "A replacement takes over from the old cluster, which refuses writes if it learns of that.",
            );
            self.show("A copy leaves the old cluster alone, as in a restore drill.");
            self.show("Type 'replacement' or 'copy':");
            stdin().read_line(&mut answer)?;
        }
        Ok(super::parse_purpose(answer.trim()))
    }

    /// Gets the operator's confirmation, from `--gone` and `--confirm`. If neither flag is given, reads
    /// the answers from one line of standard input.
    pub(super) fn ask(&self, recovery: &Recovery<'_>, action: &Action) -> Result<Answers, Failure> {
        let parsed = &self.context.parsed;
        let plan = match action {
            Action::Replace(plan) if !recovery.situation().lacks_purpose() => Some(plan),
            Action::Rejoin(Rejoin {
                given_up: Some(_), ..
            }) => None,
            _ => return Ok(Answers::default()),
        };
        let mut gone = plan.map_or(String::new(), |_| parsed.list("gone").join(","));
        let mut cluster_id = parsed.text("confirm").to_owned();
        let is_scripted = parsed.given("confirm") || plan.is_some() && parsed.given("gone");
        if !is_scripted {
            if let Some(plan) = plan.filter(|plan| !plan.others.is_empty() || !plan.successors.is_empty()) {
                self.show(match plan.successors.is_empty() {
                    true => "To confirm, type the names of the other members:",
                    false => "To confirm, type the names of the other members and the IDs of those clusters:",
                });
                stdin().read_line(&mut gone)?;
                cluster_id = format!("{:x}", plan.cluster_id);
            } else {
                self.show("To confirm, type the ID of the old cluster:");
                stdin().read_line(&mut cluster_id)?;
            }
        }
        Ok(Answers {
            gone: gone
                .replace(',', " ")
                .split_whitespace()
                .map(str::to_owned)
                .collect(),
            cluster_id: u64::from_str_radix(cluster_id.trim(), 16).ok().map(ClusterId),
        })
    }

    /// Prints the commands that carry out the plan, at the end of a dry run.
    pub(super) fn show_how_to_proceed(&self, recovery: &Recovery<'_>, action: &Action) {
        let seen = recovery.situation();
        let replaces = matches!(action, Action::Replace(_));
        if replaces && seen.local.files == Files::InUse {
            self.show("This member is running, so its files can only be checked, and compared with the backup, once it has stopped.");
            self.show(format!("Stop this member:  {}", self.installation.kind.stop()));
            let command = self.installation.command("recover");
            if command != "mainstay recover" {
                self.show(format!("The command then needs its settings:  {command}"));
            }
        }
        self.show(match replaces && !seen.wants_copy() {
            true => {
                "To carry out the plan, stop all other members, and run the same command without --dry-run."
            }
            false => "To carry out the plan, run the same command without --dry-run.",
        });
    }

    pub(super) fn show_outcome(&self, outcome: &Outcome) {
        for dir in &outcome.old_directories {
            self.show(format!(
                "The old files are in {}. Keep them until you are sure that no write is missing.",
                dir.display()
            ));
        }
        if let Some(path) = &outcome.damaged_file {
            self.show(format!(
                "The damaged file is now {}. Delete it when the member is healthy.",
                path.display()
            ));
        }
        outcome.next_steps.iter().for_each(|step| self.show(step));
    }

    /// Prints the result for `-w json`. A dry run has no outcome.
    pub(super) fn report(&self, action: &Action, outcome: Option<&Outcome>) {
        let mut report = match action {
            Action::Replace(plan) => json!({
                "cluster_id": format!("{:x}", plan.cluster_id),
                "source": if plan.source == Source::Survivor { "survivor" } else { "backup" },
                "gone": plan.others,
                "successors": plan.successors,
                "is_copy": plan.is_copy,
            }),
            Action::Rejoin(plan) => json!({"cluster_id": format!("{:x}", plan.cluster_id)}),
            Action::Resume => json!({}),
        };
        if let Some(outcome) = outcome {
            report["old_directories"] = json!(outcome.old_directories);
        }
        if let Some(cluster) = outcome.and_then(|outcome| outcome.new_cluster) {
            report["new_cluster_id"] = json!(format!("{:x}", cluster.id));
            report["revision"] = json!(cluster.revision);
        }
        self.print_json(&report);
    }

    pub(super) fn print_json(&self, report: &serde_json::Value) {
        if self.context.printer.format == Format::Json {
            say!("{}", crate::json::line(report));
        }
    }
}
