//! How `recover` shows its plan and its result, and its confirmation prompt. With `-w json`, this text goes to standard
//! error, so that standard output carries only the JSON result.

use std::fmt::Display;
use std::io::stdin;

use installation::Installation;
use recovery::{Action, Answers, Files, Options, Outcome, Plan, Recovery, Source};
use serde_json::json;

use crate::Failure;
use crate::context::Context;
use crate::context::print::Format;

pub(super) struct Dialog<'a> {
    pub(super) context: &'a Context,
    pub(super) installation: &'a Installation,
    pub(super) options: &'a Options,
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
            Action::Rebuild(plan) => {
                self.show(format!("\nThe plan is to rebuild the data file from {}.", plan.source));
                match &plan.lost {
                    None if recovery::check::has_met_other_history(&self.installation.config.data_dir) => self.show(
                        "That loses no write, but it is only the first step. The other members have another history, so this \
                         one may have the only copy of your data. Afterwards, stop all members and run this command again.",
                    ),
                    None => self.show(
                        "No write is lost, and the member stays in its cluster. The command stops if the result is in doubt.",
                    ),
                    Some(lost) => self.show(format!(
                        "The writes in the entries {} to {}, and any after them, would be lost. To accept that, add --confirm={:x}",
                        lost.start(),
                        lost.end(),
                        recovery.situation().cluster_id.unwrap_or_default()
                    )),
                }
            }
            Action::SetAside(_) => self.show(
                "The plan is to set the damaged snapshot files aside. No write is lost, and the member stays in its cluster.",
            ),
            Action::Rejoin(_) if self.options.is_dry_run => {
                let dir = self.installation.config.data_dir.display();
                self.show(format!("The files in {dir} would be moved aside."));
            }
            Action::Rejoin(_) => {}
            Action::Resume => self.show("Finishing an interrupted recovery, with the options that it had."),
        }
    }

    fn show_replacement(&self, recovery: &Recovery<'_>, plan: &Plan) {
        let (seen, summary) = (recovery.situation(), recovery.summary(plan));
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
        if plan.is_copy && !wants_copy {
            self.show_row(
                "  Copy",
                "The new cluster counts as a copy, so old members won't refuse writes if they return. \
                 If this isn't a drill, add --as=replacement.",
            );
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
        let gone = Vec::from_iter(&plan.others | &plan.successors).join(",");
        self.show(format!(
            "A script confirms this by --gone={gone} --confirm={old}\n"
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
            self.show("  - Each of them is destroyed, or stays stopped until 'recover --rejoin' has run on its machine.");
        }
        for successor in &plan.successors {
            self.show(format!(
                "  - The same holds for all members of the cluster {successor}."
            ));
        }
    }

    /// Gets the operator's confirmation of a new cluster, from `--gone` and `--confirm`. If neither flag is given, reads
    /// the answers from one line of standard input.
    pub(super) fn ask(&self, action: &Action) -> Result<Answers, Failure> {
        let Action::Replace(plan) = action else {
            return Ok(Answers::default());
        };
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

    /// Prints the commands that carry out the plan, at the end of a dry run.
    pub(super) fn show_how_to_proceed(&self, recovery: &Recovery<'_>, action: &Action) {
        let (seen, replaces) = (recovery.situation(), matches!(action, Action::Replace(_)));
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
            Action::Rebuild(_) => json!({"source": "rebuild"}),
            Action::SetAside(files) => json!({"source": "rebuild", "damaged_snapshot_files": files}),
            Action::Rejoin(_) | Action::Resume => json!({}),
        };
        match (action, outcome) {
            (Action::SetAside(_), _) | (_, None) => {}
            (Action::Rebuild(_), Some(outcome)) => report["damaged_file"] = json!(outcome.damaged_file),
            (_, Some(outcome)) => report["old_directories"] = json!(outcome.old_directories),
        }
        if let Some(successor) = outcome.and_then(|outcome| outcome.successor.as_ref()) {
            report["new_cluster_id"] = json!(format!("{:x}", successor.cluster_id));
            report["revision"] = json!(successor.revision);
        }
        if self.context.printer.format == Format::Json {
            say!("{}", crate::json::line(&report));
        }
    }
}
