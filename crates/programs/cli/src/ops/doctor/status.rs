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
const TITLE_COLUMNS: usize = 9;
const BAR_COLUMNS: usize = 20;
const LIMITS_SHOWN: usize = 3;
/// How long a member may take to respond, unless `--command-timeout` is given.
const SHORT_PATIENCE: Duration = Duration::from_millis(600);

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
        false => match glance(SHORT_PATIENCE).await {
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
    // Only the metrics tell Mainstay from etcd.
    let Some(metrics) = &member.metrics else {
        return Some(format!("API {}", status.version));
    };
    Some(match metrics.after.mainstay_version() {
        Some(version) => format!("Mainstay {version}"),
        None => format!("etcd {}", status.version),
    })
}

/// The used space, with a bar that shows its `share` of the quota.
fn describe_space(usage: &Usage, share: f64) -> String {
    let used = bytes(usage.used_bytes);
    let Some(quota) = usage.quota_bytes else {
        return format!("{used}, without a quota");
    };
    let filled = (share.min(1.0) * BAR_COLUMNS as f64).round() as usize;
    let bar = "█".repeat(filled) + &"░".repeat(BAR_COLUMNS - filled);
    format!("{bar} {used} of {} ({:.0}%)", bytes(quota), share * 100.0)
}

impl Overview {
    /// Whether the cluster only looks healthy because we don't know where its other members are.
    fn is_blind(&self) -> bool {
        let cluster = &self.cluster;
        self.report.verdict.health == Health::Healthy
            && cluster.lacks_member_list
            && (cluster.may_lack_members || cluster.members.iter().any(|member| member.status.is_none()))
    }

    /// Whether the only problem is that some members haven't responded, while all the others have a leader.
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

    /// The highest value of a metric among the members.
    fn highest(&self, name: &str) -> Option<i64> {
        (self.cluster.members.iter())
            .filter_map(|member| Some(member.metric(name)? as i64))
            .max()
    }

    /// The usage of the member that is closest to its quota, and the share of the quota that it uses.
    fn space(&self) -> Option<(Usage, f64)> {
        let members = self.cluster.members.iter();
        let usages = members.filter_map(|member| Some((member.usage()?, member.used_share().unwrap_or(0.0))));
        usages.max_by(|(usage, share), (other, other_share)| {
            share
                .total_cmp(other_share)
                .then(usage.used_bytes.cmp(&other.used_bytes))
        })
    }

    fn role(&self, member: &Member) -> Option<&'static str> {
        if !member.is_up() {
            return None;
        }
        if member.is_learner {
            return Some(if member.id.is_replica() {
                "replica"
            } else {
                "learner"
            });
        }
        Some(match self.cluster.leader() {
            Some(leader) if leader.id == member.id => "leader",
            Some(_) => "follower",
            None => "voter",
        })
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
        let newest = self.highest("mainstay_backup_last_timestamp_seconds");
        let Some(time) = newest.filter(|time| *time > 0) else {
            return self.why_no_backup().to_owned();
        };
        let is_verified = self.highest("mainstay_backup_last_verified_timestamp_seconds") == Some(time);
        let last = match is_verified {
            true => format!("{}, verified", ago(time)),
            false => format!("{}, not verified", ago(time)),
        };
        match self.highest("mainstay_backup_log_lag_seconds") {
            Some(0) => last + "; the log archive is current",
            Some(lag) => format!(
                "{last}; the log archive is {} behind",
                count(lag as usize, "second")
            ),
            None => last,
        }
    }

    fn why_no_backup(&self) -> &'static str {
        let members = &self.cluster.members;
        if self.highest("mainstay_backup_info").is_some() {
            "none yet"
        } else if members.iter().all(|member| member.metrics.is_none()) {
            "unknown"
        } else if members.iter().all(|member| member.is_mainstay() != Some(true)) {
            "unknown, because etcd makes none itself"
        } else {
            "not configured (the members need --backup-target)"
        }
    }

    fn print(&self, context: &Context) {
        let Verdict { health, problems } = &self.report.verdict;
        let line = |title: &str, text: &str| {
            say!(
                "{}{}",
                paint(FAINT, format!("{title:TITLE_COLUMNS$}")),
                wrap(text, TITLE_COLUMNS, COLUMNS)
            )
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
            line("Space", &describe_space(&usage, share));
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
        self.print_members();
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

    fn print_members(&self) {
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
            "used_bytes": self.space().map(|(usage, _)| usage.used_bytes),
            "quota_bytes": self.space().and_then(|(usage, _)| usage.quota_bytes),
            "limits": self.cluster.limits,
            "last_backup": time("mainstay_backup_last_timestamp_seconds"),
            "last_verified_backup": time("mainstay_backup_last_verified_timestamp_seconds"),
            "log_archive_lag_seconds": self.highest("mainstay_backup_log_lag_seconds"),
            "members": members.collect::<Vec<_>>(),
        })
    }
}
