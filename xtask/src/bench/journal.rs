//! `cargo xtask bench --journal`: measures Mainstay on a journal next to kine, etcd and Mainstay with Raft, and checks
//! the results against our targets. This file has the table, and `workloads` has the measurements.

mod deployment;
mod workloads;

use std::collections::BTreeMap;
use std::time::Duration;

use deployment::{Programs, SYSTEMS, System};
use workloads::{Bench, Figures};

use crate::peers;

/// One workload, which gives several lines of the table.
struct Row {
    name: &'static str,
    /// `{SIZE}` stands for the size that was really used.
    work: &'static str,
    /// The size that the targets refer to, if `--scale` changes it.
    size: Option<f64>,
    measure: fn(&Bench, System) -> Result<Figures, String>,
    /// The name of each figure, its unit and its target. A figure with two targets has two lines.
    lines: &'static [(&'static str, &'static str, Target)],
}

/// What the journal's figure should be.
#[derive(Clone, Copy)]
enum Target {
    /// There is no target, but we show the ratio to kine.
    None,
    /// At least this multiple of another system's figure.
    AtLeastTimes(f64, System),
    /// At most this multiple of another system's figure.
    AtMostTimes(f64, System),
    AtLeast(f64),
    AtMost(f64),
}

const ROWS: &[Row] = &[
    Row {
        name: "writes",
        work: "256 clients write",
        size: None,
        measure: workloads::writes,
        lines: &[
            ("rate", "/s", Target::AtLeastTimes(3.0, System::Kine)),
            ("CPU time", " µs", Target::AtMostTimes(1.0 / 3.0, System::Kine)),
            ("CPU time", " µs", Target::AtMostTimes(1.0, System::Etcd)),
            ("p99", " ms", Target::None),
        ],
    },
    Row {
        name: "wal",
        work: "writes with compactions, and a snapshot after {SIZE} MiB",
        size: Some(workloads::SNAPSHOT_MEBIBYTES),
        measure: workloads::wal,
        lines: &[("WAL per write", " B", Target::AtMostTimes(1.0, System::Kine))],
    },
    Row {
        name: "one-writer",
        work: "one client writes",
        size: None,
        measure: workloads::one_writer,
        lines: &[("median", " ms", Target::AtMostTimes(1.5, System::Kine))],
    },
    Row {
        name: "one-reader",
        work: "one client reads",
        size: None,
        measure: workloads::one_reader,
        lines: &[("median", " ms", Target::None)],
    },
    Row {
        name: "reads",
        work: "256 clients read one key",
        size: None,
        measure: workloads::reads,
        lines: &[
            ("rate", "/s", Target::AtLeastTimes(5.0, System::Kine)),
            ("CPU time", " µs", Target::None),
        ],
    },
    Row {
        name: "lists",
        work: "4 clients list 10,000 keys",
        size: None,
        measure: workloads::lists,
        lines: &[
            ("rate", "/s", Target::AtLeastTimes(5.0, System::Kine)),
            ("CPU time", " µs", Target::None),
        ],
    },
    Row {
        name: "watch",
        work: "an event reaches another instance, at 10 writes a second",
        size: None,
        measure: workloads::watch,
        lines: &[
            ("p99", " ms", Target::AtMost(25.0)),
            ("p99 if kine polls every 25 ms", " ms", Target::None),
        ],
    },
    Row {
        name: "endurance",
        work: "2,000 writes a second with compactions, for {SIZE} min",
        size: Some(workloads::ENDURANCE_MINUTES),
        measure: workloads::endurance,
        lines: &[
            ("rate", "/s", Target::AtLeast(1980.0)),
            ("peak size of the tables", " MiB", Target::None),
            ("share of 5 data files + 200 MiB", "%", Target::AtMost(100.0)),
            ("last p99", " ms", Target::None),
            ("last p99 over the first", "×", Target::AtMost(2.0)),
        ],
    },
    Row {
        name: "tenants",
        work: "{SIZE} clusters with one member and 5 writes a second each",
        size: Some(workloads::TENANTS),
        measure: workloads::tenants,
        lines: &[
            ("p99", " ms", Target::AtMost(50.0)),
            ("memory of the largest member", " MB", Target::AtMost(25.0)),
            ("commits of an idle member", "/s", Target::AtMost(2.0)),
        ],
    },
    Row {
        name: "neighbours",
        work: "one client writes beside {SIZE} idle clusters of two members",
        size: Some(workloads::TENANTS),
        measure: workloads::neighbours,
        lines: &[
            ("PostgreSQL's CPU time", " µs", Target::None),
            ("the same over that without neighbours", "×", Target::AtMost(1.5)),
            ("p99 of an event at another member", " ms", Target::AtMost(25.0)),
        ],
    },
    Row {
        name: "join",
        work: "a new member joins {SIZE} MB under load",
        size: Some(workloads::JOIN_MEGABYTES),
        measure: workloads::join,
        lines: &[("time until it serves", " s", Target::AtMost(30.0))],
    },
    Row {
        name: "failover",
        work: "PostgreSQL fails over",
        size: None,
        measure: workloads::failover,
        lines: &[("time until writes resume", " s", Target::AtMost(4.0))],
    },
    Row {
        name: "leader-killed",
        work: "the leader is killed",
        size: None,
        measure: workloads::leader_killed,
        lines: &[("slowest write at another member", " ms", Target::AtMost(200.0))],
    },
];

#[derive(clap::Args)]
#[group(id = "journal-options")]
#[command(next_help_heading = "Journal")]
pub struct Options {
    /// Compare Mainstay on a journal with kine, etcd and Mainstay with Raft (needs PostgreSQL)
    #[arg(long, conflicts_with_all = ["against", "console", "members", "tls", "auth"])]
    pub journal: bool,
    /// Measure only these systems
    #[arg(long, requires = "journal", value_delimiter = ',', value_name = "SYSTEMS")]
    only: Vec<System>,
    /// How long to measure each of the short rows
    #[arg(long, requires = "journal", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
}

/// The names of the rows.
pub fn names() -> impl Iterator<Item = &'static str> {
    ROWS.iter().map(|row| row.name)
}

/// Measures the named rows, or all of them, and prints a Markdown table. A missed target is no error, but a measurement
/// that fails is, once the others have finished.
pub fn compare(all: &super::Options) -> Result<(), String> {
    let (options, names) = (&all.journal, &all.scenarios);
    if let Some(name) = names.iter().find(|name| ROWS.iter().all(|row| row.name != *name)) {
        let known = Vec::from_iter(self::names()).join(", ");
        return Err(format!("--journal has no row {name}. Its rows are {known}"));
    }
    let scale = (all.scale.parse().ok())
        .filter(|scale| (0.001..=10.0).contains(scale))
        .ok_or("--scale must be a number from 0.001 to 10")?;
    let is_chosen = |system: &System| options.only.is_empty() || options.only.contains(system);
    local_postgres::find_programs().map_err(|error| error.to_string())?;
    let peers = peers::provide(&[peers::CURRENT_LINE])?;
    if is_chosen(&System::Kine) {
        peers::provide(&["kine"])?;
    }
    let bench = Bench {
        programs: Programs {
            mainstay: all.binary()?,
            peers,
        },
        period: Duration::from_secs(options.seconds.into()),
        scale,
    };
    println!("| work | measure | journal | kine | etcd | Raft | ratio | target | met |");
    println!("|---|---|---:|---:|---:|---:|---|---|---|");
    let mut failures = Vec::new();
    for row in ROWS {
        if !names.is_empty() && !names.iter().any(|name| name == row.name) {
            continue;
        }
        let mut results = BTreeMap::new();
        for system in SYSTEMS.into_iter().filter(is_chosen) {
            let figures = (row.measure)(&bench, system).inspect_err(|error| {
                eprintln!("{} on {}: {error}", row.name, system.name());
                failures.push(format!("{} on {}", row.name, system.name()));
            });
            results.insert(system, figures.ok());
        }
        row.table(&results, scale).for_each(|line| println!("{line}"));
    }
    println!(
        "\nMeasured with --seconds {} and --scale {scale}.",
        options.seconds
    );
    match failures.is_empty() {
        true => Ok(()),
        false => Err(format!("these measurements failed: {}", failures.join(", "))),
    }
}

/// The figures of each system that was measured, or `None` if the measurement failed.
type Results = BTreeMap<System, Option<Figures>>;

impl Row {
    fn table(&self, results: &Results, scale: f64) -> impl Iterator<Item = String> {
        let size = self.size.map_or(0.0, |size| workloads::scaled(size, scale));
        let work = self.work.replace("{SIZE}", &size.to_string());
        let shortened = self.size.filter(|full| size < *full);
        self.lines
            .iter()
            .enumerate()
            .map(move |(n, (name, unit, target))| {
                let figure = |system| results.get(&system)?.as_ref()?.get(name).copied();
                let cells = SYSTEMS.map(|system| match (results.get(&system), figure(system)) {
                    (Some(None), _) => "failed".to_owned(),
                    (_, Some(value)) => format!("{}{unit}", shown(value)),
                    (_, None) => String::new(),
                });
                let other = match target {
                    Target::AtLeastTimes(_, other) | Target::AtMostTimes(_, other) => *other,
                    _ => System::Kine,
                };
                let own = figure(System::Journal);
                let ratio = own.zip(figure(other)).map(|(own, theirs)| own / theirs);
                let times = |factor: f64| format!("{}× {}", (factor * 100.0).round() / 100.0, other.name());
                let (wanted, is_met) = match *target {
                    Target::None => (String::new(), None),
                    Target::AtLeastTimes(factor, _) => {
                        (format!("≥ {}", times(factor)), ratio.map(|r| r >= factor))
                    }
                    Target::AtMostTimes(factor, _) => {
                        (format!("≤ {}", times(factor)), ratio.map(|r| r <= factor))
                    }
                    Target::AtLeast(limit) => (format!("≥ {limit}{unit}"), own.map(|own| own >= limit)),
                    Target::AtMost(limit) => (format!("≤ {limit}{unit}"), own.map(|own| own <= limit)),
                };
                let verdict = match (is_met, shortened) {
                    (None, _) if wanted.is_empty() => String::new(),
                    (None, _) => "not measured".to_owned(),
                    (Some(false), _) => "no".to_owned(),
                    (Some(true), None) => "yes".to_owned(),
                    (Some(true), Some(full)) => format!("at {size} instead of {full}"),
                };
                let ratio = ratio.map_or(String::new(), |ratio| {
                    format!("{}× {}", shown(ratio), other.name())
                });
                let work = if n == 0 { &work } else { "" };
                format!(
                    "| {work} | {name} | {} | {ratio} | {wanted} | {verdict} |",
                    cells.join(" | ")
                )
            })
    }
}

/// A figure with about three significant digits.
fn shown(value: f64) -> String {
    let digits = usize::from(value < 100.0) + usize::from(value < 10.0);
    format!("{value:.digits$}")
}

#[test]
fn a_target_is_only_met_by_a_complete_measurement() {
    use System::{Journal, Kine};
    let (rate, time) = ("rate", "time until it serves");
    for (name, figure, journal, kine, scale, end) in [
        (
            "writes",
            rate,
            Some(300.0),
            Some(100.0),
            0.1,
            "| 3.00× kine | ≥ 3× kine | yes |",
        ),
        (
            "writes",
            rate,
            Some(299.0),
            Some(100.0),
            1.0,
            "| 2.99× kine | ≥ 3× kine | no |",
        ),
        (
            "writes",
            rate,
            Some(300.0),
            None,
            1.0,
            "| failed |  |  |  | ≥ 3× kine | not measured |",
        ),
        (
            "wal",
            "WAL per write",
            Some(9.0),
            Some(8.0),
            1.0,
            "| ≤ 1× kine | no |",
        ),
        ("join", time, Some(30.0), None, 1.0, "| ≤ 30 s | yes |"),
        (
            "join",
            time,
            Some(3.0),
            None,
            0.1,
            "| ≤ 30 s | at 100 instead of 1000 |",
        ),
        ("join", time, Some(31.0), None, 0.1, "| ≤ 30 s | no |"),
    ] {
        let results = [(Journal, journal), (Kine, kine)]
            .map(|(system, value)| (system, value.map(|value| Figures::from([(figure, value)]))));
        let row = ROWS.iter().find(|row| row.name == name).expect("a row");
        let line = row.table(&results.into(), scale).next().expect("a line");
        assert!(line.ends_with(end), "{line}");
    }
}
