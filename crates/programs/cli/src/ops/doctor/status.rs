//! `mainstay status`, an overview of the cluster that fits in 80 columns and takes less than a second.

use std::time::Duration;

use api::etcdserverpb::StatusResponse;
use clap::builder::styling::Style;
use doctor::{Cluster, Health, Impact, Member, Report, Scope, Severity, Usage, Verdict};
use limits::Mode;
use serde_json::{Value, json};
use survey::Depth;

use super::{EXIT_FINDINGS, collect, installed};
use crate::context::Context;
use crate::context::print::Format;
use crate::flags::{Command, command};
use crate::terminal::{BAD, FAINT, GOOD, WARNING, ago, count, paint, wrap};
use crate::text::bytes;
use crate::{Cause, EXIT_ERROR, Failure, table};

pub(crate) const STATUS: Command = command(
    &["status"],
    "[options]",
    "Shows the cluster's health, members, space and last backup",
);

const COLUMNS: usize = 80;
const LIMITS_SHOWN: usize = 3;
/// How long a member may take to respond, unless `--command-timeout` is given.
const PATIENCE: Duration = Duration::from_millis(600);

pub(crate) async fn status(context: &Context) -> Result<(), Failure> {
    if !context.args().is_empty() {
        return Err(Failure::bad_args("status takes no arguments"));
    }
    if ![Format::Simple, Format::Table, Format::Json].contains(&context.printer.format) {
        return Err(context
            .printer
            .unsupported()
            .with_tip("use -w json, or leave out -w"));
    }
    let (context, member) = installed::daily_connection(context);
    let glance = async |patience| {
        let (_, mut cluster) =
            collect::cluster(context.clone(), member.clone(), patience, Depth::Glance).await?;
        cluster.members.sort_by_key(Member::label);
        let report = doctor::examine(&cluster, Scope::Cluster);
        Ok::<_, Failure>(Overview { cluster, report })
    };
    let overview = match context.parsed.given("command-timeout") {
        true => glance(context.timeout()).await?,
        // If nothing is wrong except that responses came too late, the cluster may just be far away.
        false => match glance(PATIENCE).await {
            Err(failure) if failure.cause == Cause::TimedOut => glance(collect::PATIENCE).await?,
            Ok(overview) if overview.is_only_slow() => glance(collect::PATIENCE).await?,
            result => result?,
        },
    };
    if overview.is_blind() {
        return Err(Failure::new(
            EXIT_ERROR,
            "the other members can't be checked without the member list",
        )
        .with_tip("log in with --user, or give the client URLs of all members in --endpoints"));
    }
    match context.printer.format {
        Format::Json => say!("{}", overview.json()),
        _ => overview.print(&context),
    }
    match overview.report.verdict.health {
        Health::Healthy => Ok(()),
        Health::Degraded => Err(Failure::new(EXIT_FINDINGS, "")),
        Health::Unavailable => Err(Failure::new(EXIT_ERROR, "")),
    }
}

/// The word for a verdict, in its colour.
pub(super) fn painted(health: Health) -> String {
    let style = match health {
        Health::Healthy => GOOD,
        Health::Degraded => WARNING,
        Health::Unavailable => BAD,
    };
    paint(style, health.word())
}

struct Overview {
    cluster: Cluster,
    report: Report,
}

fn revision(status: &StatusResponse) -> i64 {
    status.header.map_or(0, |header| header.revision)
}

fn version(member: &Member) -> Option<String> {
    let status = member.status.as_ref()?;
    Some(
        match member
            .metrics
            .as_ref()
            .map(|metrics| metrics.after.mainstay_version())
        {
            Some(Some(version)) => format!("Mainstay {version}"),
            Some(None) => format!("etcd {}", status.version),
            None => format!("API {}", status.version),
        },
    )
}

impl Overview {
    /// Whether the cluster only looks healthy because we don't know where its other members are.
    fn is_blind(&self) -> bool {
        let cluster = &self.cluster;
        self.report.verdict.health == Health::Healthy
            && cluster.lacks_member_list
            && (cluster.may_lack_members || cluster.members.iter().any(|member| member.status.is_none()))
    }

    fn is_only_slow(&self) -> bool {
        let mut problems = self
            .report
            .findings
            .iter()
            .filter(|finding| finding.impact > Impact::None);
        let has_leader = |member: &Member| member.status.as_ref().is_none_or(|status| status.leader != 0);
        self.report.verdict.health == Health::Degraded
            && problems.all(|finding| finding.check == doctor::UNAVAILABLE_NAME)
            && self.cluster.members.iter().all(has_leader)
    }

    fn highest(&self, name: &str) -> Option<i64> {
        (self.cluster.members.iter())
            .filter_map(|member| Some(member.metric(name)? as i64))
            .max()
    }

    /// The usage of the member that is closest to its quota.
    fn space(&self) -> Option<(Usage, f64)> {
        let members = self.cluster.members.iter();
        let usages = members.filter_map(|member| Some((member.usage()?, member.used_share().unwrap_or(0.0))));
        usages
            .max_by(|one, other| (one.1.total_cmp(&other.1)).then(one.0.used_bytes.cmp(&other.0.used_bytes)))
    }

    fn role(&self, member: &Member) -> Option<&'static str> {
        match member.is_learner {
            _ if !member.is_up() => None,
            true if member.id.is_replica() => Some("replica"),
            true => Some("learner"),
            false if self.cluster.leader().is_some_and(|leader| leader.id == member.id) => Some("leader"),
            false => Some(if self.cluster.leader().is_some() {
                "follower"
            } else {
                "voter"
            }),
        }
    }

    fn state(&self, member: &Member) -> (&'static str, Style) {
        match &member.status {
            Some(status) if status.leader == 0 => ("no leader", WARNING),
            Some(_) if member.has_gauge("mainstay_sidelined") => ("damaged", BAD),
            Some(_) if member.has_gauge("mainstay_outvoted") => ("outvoted", BAD),
            Some(_) => ("up", GOOD),
            None if self.cluster.is_waiting(member) => ("waiting", WARNING),
            None if member.silence == doctor::Silence::Repairing => ("repairing", WARNING),
            None if member.name.is_empty() => ("unstarted", WARNING),
            None if member.is_connected => ("up*", GOOD),
            None => ("down", BAD),
        }
    }

    fn backup(&self) -> String {
        let time = |name| self.highest(name).filter(|time| *time > 0);
        let newest = time("mainstay_backup_last_timestamp_seconds");
        let last = match (newest, self.highest("mainstay_backup_info")) {
            (Some(time), _) if self.highest("mainstay_backup_last_verified_timestamp_seconds") == newest => {
                format!("{}, verified", ago(time))
            }
            (Some(time), _) => format!("{}, not verified", ago(time)),
            (None, Some(_)) => "none yet".to_owned(),
            _ if self.cluster.members.iter().all(|member| member.metrics.is_none()) => "unknown".to_owned(),
            _ if self
                .cluster
                .members
                .iter()
                .all(|member| member.is_mainstay() != Some(true)) =>
            {
                "unknown, because etcd makes none itself".to_owned()
            }
            _ => "not configured (the members need --backup-target)".to_owned(),
        };
        match self
            .highest("mainstay_backup_log_lag_seconds")
            .filter(|_| newest.is_some())
        {
            Some(0) => last + "; the log archive is current",
            Some(lag) => format!(
                "{last}; the log archive is {} behind",
                count(lag as usize, "second")
            ),
            None => last,
        }
    }

    fn print(&self, context: &Context) {
        let Verdict { health, problems } = &self.report.verdict;
        let line = |title: &str, text: &str| {
            say!("{}{}", paint(FAINT, format!("{title:9}")), wrap(text, 9, COLUMNS))
        };
        say!("{}{}", paint(FAINT, "Health   "), painted(*health));
        if !problems.is_empty() {
            line("", &problems.join(" "));
        }
        line("Cluster", &context.place());
        let nobody = if self.cluster.has_quorum() {
            "unknown"
        } else {
            "none"
        };
        line(
            "Leader",
            &self.cluster.leader().map_or(nobody.to_owned(), Member::label),
        );
        if let Some((usage, share)) = self.space() {
            let used = usage.used_bytes;
            let text = usage
                .quota_bytes
                .map_or(format!("{}, without a quota", bytes(used)), |quota| {
                    let filled = (share.min(1.0) * 20.0).round() as usize;
                    let bar = "█".repeat(filled) + &"░".repeat(20 - filled);
                    format!(
                        "{bar} {} of {} ({:.0}%)",
                        bytes(used),
                        bytes(quota),
                        share * 100.0
                    )
                });
            line("Space", &text);
        }
        for (at, row) in self.cluster.limits.iter().take(LIMITS_SHOWN).enumerate() {
            let state = match row.mode {
                Mode::Warn if row.is_hit() => format!(", would refuse {}", row.refused_client),
                _ if row.is_hit() => format!(", refusing {}", row.refused_client),
                _ => String::new(),
            };
            let title = if at == 0 { "Limits" } else { "" };
            line(title, &format!("{} {:.0}%{state}", row.prefix, row.used * 100.0));
        }
        if self.cluster.limits.len() > LIMITS_SHOWN {
            line("", "'mainstay top limits' shows the others.");
        }
        line("Backup", &self.backup());
        let rows = self.cluster.members.iter().map(|member| {
            let of_status = |cell: fn(&StatusResponse) -> String| member.status.as_ref().map(cell);
            let cells = [
                Some(console_values::shorten(&member.label(), 20)),
                Some(self.state(member).0.to_owned()),
                self.role(member).map(str::to_owned),
                version(member).map(|version| console_values::shorten(&version, 15)),
                of_status(|status| bytes(status.db_size.unsigned_abs())),
                of_status(|status| revision(status).to_string()),
            ];
            cells.map(|cell| cell.unwrap_or("-".to_owned())).to_vec()
        });
        let table = table::aligned(
            &["member", "state", "role", "version", "size", "revision"],
            rows.collect(),
        );
        let mut lines = table.lines();
        say!("\n{}", paint(FAINT, lines.next().unwrap_or_default()));
        for (line, member) in lines.zip(&self.cluster.members) {
            let (state, style) = self.state(member);
            say!(
                "{}",
                line.replacen(&format!("  {state}"), &format!("  {}", paint(style, state)), 1)
            );
        }
        if (self.cluster.members.iter()).any(|member| member.status.is_none() && member.is_connected) {
            say!("\n* Its peers reach it, but its client URL doesn't respond from here.");
        }
        if *health != Health::Healthy {
            say!("\n'mainstay doctor' explains what is wrong and how to fix it.");
        } else if self
            .report
            .findings
            .iter()
            .any(|finding| finding.severity == Severity::Error)
        {
            say!("\n'mainstay doctor' finds errors that leave the cluster working for now.");
        }
    }

    fn json(&self) -> Value {
        let members = self.cluster.members.iter().map(|member| {
            json!({
                "name": member.name,
                "id": format!("{:x}", member.id),
                "up": member.is_up(),
                "role": self.role(member),
                "version": version(member),
                "client_urls": member.client_urls,
                "size_bytes": member.status.as_ref().map(|status| status.db_size),
                "revision": member.status.as_ref().map(revision),
                "error": member.status.is_none().then_some(&member.error),
            })
        });
        let time = |name| {
            self.highest(name)
                .filter(|time| *time > 0)
                .map(backup::format_time)
        };
        json!({
            "health": self.report.verdict.health,
            "problems": self.report.verdict.problems,
            "leader": self.cluster.leader().map(Member::label),
            "used_bytes": self.space().map(|space| space.0.used_bytes),
            "quota_bytes": self.space().and_then(|space| space.0.quota_bytes),
            "limits": self.cluster.limits,
            "last_backup": time("mainstay_backup_last_timestamp_seconds"),
            "last_verified_backup": time("mainstay_backup_last_verified_timestamp_seconds"),
            "log_archive_lag_seconds": self.highest("mainstay_backup_log_lag_seconds"),
            "members": members.collect::<Vec<_>>(),
        })
    }
}
