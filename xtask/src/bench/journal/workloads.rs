//! The measurements of the journal's benchmark. Each one starts its system afresh, and returns no figures if it doesn't
//! apply to that system.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use local_postgres::OldPrimary;

use super::deployment::{Deployment, Load, Programs, System, Tuning, retry};
use crate::bench::{Protection, Server, file_megabytes, load, page};

// The sizes that `--scale` changes.
pub const SNAPSHOT_MEBIBYTES: f64 = 64.0;
pub const ENDURANCE_MINUTES: f64 = 30.0;
pub const TENANTS: f64 = 100.0;
pub const JOIN_MEGABYTES: f64 = 1000.0;

/// The best size of kine's connection pool depends on the machine, so with many clients we report the best of these.
const KINE_POOLS: [usize; 2] = [10, 40];

const WRITERS: &str = "-clients=256 -keys=2048";

pub struct Bench {
    pub programs: Programs,
    /// How long a short row is measured.
    pub period: Duration,
    pub scale: f64,
}

/// Results by the name that they have in the table.
pub type Figures = BTreeMap<&'static str, f64>;

/// A size after `--scale`, as a whole number.
pub fn scaled(size: f64, scale: f64) -> f64 {
    (size * scale).round().max(1.0)
}

impl Bench {
    fn start(&self, system: System) -> Result<Deployment<'_>, String> {
        Deployment::start(&self.programs, system, Tuning::default())
    }

    /// Measures a steady load.
    fn steady(
        &self,
        system: System,
        tuning: Tuning,
        flags: &str,
        period: Duration,
    ) -> Result<Figures, String> {
        let deployment = Deployment::start(&self.programs, system, tuning)?;
        let mut load = deployment.load(flags)?;
        let before = deployment.cpu_seconds();
        let report = load.run_for(period)?;
        Ok(Figures::from([
            (
                "CPU time",
                (deployment.cpu_seconds() - before) * 1e6 / report.requests,
            ),
            ("rate", report.requests / report.seconds),
            ("median", report.median_ms),
            ("p99", report.p99_ms),
        ]))
    }

    fn few_clients(&self, system: System, flags: &str) -> Result<Figures, String> {
        self.steady(system, Tuning::default(), flags, self.period)
    }

    fn many_clients(&self, system: System, flags: &str) -> Result<Figures, String> {
        let mut best = Figures::new();
        let pools = if system == System::Kine {
            &KINE_POOLS[..]
        } else {
            &KINE_POOLS[..1]
        };
        for &kine_connections in pools {
            let tuning = Tuning {
                kine_connections,
                ..Tuning::default()
            };
            let figures = self.steady(system, tuning, flags, self.period)?;
            if figures.get("rate") > best.get("rate") {
                best = figures;
            }
        }
        Ok(best)
    }
}

pub fn writes(bench: &Bench, system: System) -> Result<Figures, String> {
    bench.many_clients(system, WRITERS)
}

pub fn one_writer(bench: &Bench, system: System) -> Result<Figures, String> {
    bench.few_clients(system, "-keys=100")
}

pub fn one_reader(bench: &Bench, system: System) -> Result<Figures, String> {
    bench.few_clients(system, "-work=get -keys=100")
}

pub fn reads(bench: &Bench, system: System) -> Result<Figures, String> {
    bench.many_clients(system, "-work=get -clients=256 -keys=100")
}

pub fn lists(bench: &Bench, system: System) -> Result<Figures, String> {
    bench.few_clients(system, "-work=list -clients=4 -keys=10000")
}

pub fn watch(bench: &Bench, system: System) -> Result<Figures, String> {
    let p99 = |kine_poll_interval| {
        let tuning = Tuning {
            kine_poll_interval,
            ..Tuning::default()
        };
        // A 99th percentile needs at least a hundred events.
        let period = bench.period.max(Duration::from_secs(10));
        Ok::<f64, String>(bench.steady(system, tuning, "-work=watch -rate=10", period)?["p99"])
    };
    let usual = p99(Tuning::default().kine_poll_interval)?;
    let polling = if system == System::Kine {
        p99("25ms")?
    } else {
        usual
    };
    Ok(Figures::from([
        ("p99", usual),
        ("p99 if kine polls every 25 ms", polling),
    ]))
}

/// A journal is measured until it has stored a snapshot, so that the snapshot's share of the WAL is included.
pub fn wal(bench: &Bench, system: System) -> Result<Figures, String> {
    const POSITION: &str = "SELECT pg_current_wal_insert_lsn() - '0/0'";
    const SNAPSHOT: &str = "SELECT max(number) FROM tenant0.snapshot";
    if !system.uses_postgres() {
        return Ok(Figures::new());
    }
    let tuning = Tuning {
        snapshot_bytes: Some((scaled(SNAPSHOT_MEBIBYTES, bench.scale) as u64) << 20),
        ..Tuning::default()
    };
    let deployment = Deployment::start(&bench.programs, system, tuning)?;
    let snapshot = || {
        (system == System::Journal)
            .then(|| deployment.number(SNAPSHOT))
            .transpose()
    };
    let mut load = deployment.load(&format!("{WRITERS} -compact=2s"))?;
    let (before, first) = (deployment.number(POSITION)?, snapshot()?);
    sleep(bench.period);
    let deadline = Instant::now() + Duration::from_secs(300);
    while first.is_some() && snapshot()? == first {
        if Instant::now() > deadline {
            return Err("no snapshot was stored within five minutes".to_owned());
        }
        sleep(Duration::from_millis(250));
    }
    let writes = load.report()?.requests;
    Ok(Figures::from([(
        "WAL per write",
        (deployment.number(POSITION)? - before) / writes,
    )]))
}

/// The run has six periods with a compaction after each, which at full length is the API server's five minutes.
pub fn endurance(bench: &Bench, system: System) -> Result<Figures, String> {
    const TABLES: &str = "SELECT sum(pg_total_relation_size(oid)) / 2 ^ 20 FROM pg_class \
                          WHERE relnamespace = 'tenant0'::regnamespace AND relkind = 'r'";
    let seconds = scaled(ENDURANCE_MINUTES, bench.scale) * 60.0 / 6.0;
    let deployment = bench.start(system)?;
    let mut load = deployment.load(&format!("{WRITERS} -rate=2000 -compact={seconds}s"))?;
    let (mut reports, mut tables) = (Vec::new(), 0.0_f64);
    for _ in 0..6 {
        for _ in 0..5 {
            sleep(Duration::from_secs_f64(seconds / 5.0));
            if system.uses_postgres() {
                tables = tables.max(deployment.number(TABLES)?);
            }
        }
        reports.push(load.report()?);
    }
    let (requests, seconds) = (reports.iter()).fold((0.0, 0.0), |(n, s), r| (n + r.requests, s + r.seconds));
    let mut figures = Figures::from([
        ("rate", requests / seconds),
        ("last p99", reports[5].p99_ms),
        ("last p99 over the first", reports[5].p99_ms / reports[0].p99_ms),
    ]);
    if system.uses_postgres() {
        figures.insert("peak size of the tables", tables);
    }
    if system == System::Journal {
        let limit = 5.0 * file_megabytes(&deployment.dir.0.join("tenant0/m0"))? + 200.0;
        figures.insert("share of 5 data files + 200 MiB", 100.0 * tables / limit);
    }
    Ok(figures)
}

pub fn tenants(bench: &Bench, system: System) -> Result<Figures, String> {
    const COMMITS: &str = "SELECT xact_commit FROM pg_stat_database WHERE datname = current_database()";
    let count = scaled(TENANTS, bench.scale);
    let tuning = Tuning {
        kine_connections: 4,
        ..Tuning::default()
    };
    let mut deployment = Deployment::without_servers(&bench.programs, system, tuning)?;
    (0..count as usize).try_for_each(|_| deployment.add_cluster(1))?;
    let flags = format!("-clients={count} -keys={} -rate={}", 10.0 * count, 5.0 * count);
    let report = deployment.load(&flags)?.run_for(bench.period)?;
    let memory: Result<Vec<f64>, String> = deployment
        .servers
        .iter()
        .map(Server::anonymous_megabytes)
        .collect();
    let mut figures = Figures::from([
        ("p99", report.p99_ms),
        (
            "memory of the largest member",
            memory?.into_iter().fold(0.0, f64::max),
        ),
    ]);
    if system.uses_postgres() {
        // An idle connection may take ten seconds to report its last commits.
        sleep(Duration::from_secs(11));
        let (before, start) = (deployment.number(COMMITS)?, Instant::now());
        sleep(bench.period);
        let rate = (deployment.number(COMMITS)? - before) / start.elapsed().as_secs_f64();
        figures.insert("commits of an idle member", rate / count);
    }
    Ok(figures)
}

/// The neighbours' heartbeats cost the same with and without our writes, so we subtract what PostgreSQL uses while idle.
pub fn neighbours(bench: &Bench, system: System) -> Result<Figures, String> {
    if system != System::Journal {
        return Ok(Figures::new());
    }
    let mut deployment = bench.start(system)?;
    let urls = [0, 1].map(|at| deployment.servers[at].url.clone());
    let start = |flags| {
        let mut load = Load::start(&bench.programs.peers, &[&urls[0], &urls[1]], flags)?;
        load.run_for(Duration::from_secs(1)).map(|_| load)
    };
    let cost = |deployment: &Deployment<'_>| {
        let before = deployment.postgres_cpu_seconds();
        sleep(bench.period);
        let idle = (deployment.postgres_cpu_seconds() - before) / bench.period.as_secs_f64();
        let mut load = start("-keys=100")?;
        let before = deployment.postgres_cpu_seconds();
        let report = load.run_for(bench.period)?;
        let used = deployment.postgres_cpu_seconds() - before - idle * report.seconds;
        Ok::<f64, String>(used * 1e6 / report.requests)
    };
    let alone = cost(&deployment)?;
    (0..scaled(TENANTS, bench.scale) as usize).try_for_each(|_| deployment.add_neighbour())?;
    let beside = cost(&deployment)?;
    let events = start("-work=watch -rate=10")?.run_for(bench.period.max(Duration::from_secs(10)))?;
    Ok(Figures::from([
        ("PostgreSQL's CPU time", beside),
        ("the same over that without neighbours", beside / alone),
        ("p99 of an event at another member", events.p99_ms),
    ]))
}

/// kine has no data of its own to load.
pub fn join(bench: &Bench, system: System) -> Result<Figures, String> {
    if system == System::Kine {
        return Ok(Figures::new());
    }
    let mut deployment = bench.start(system)?;
    let scale = (scaled(JOIN_MEGABYTES, bench.scale) / JOIN_MEGABYTES).to_string();
    let tool = bench.programs.peers.join("tool");
    load(
        &deployment.servers,
        &tool,
        "fill-random",
        &scale,
        Protection::default(),
    )?;
    let mut load = deployment.load("-clients=64 -keys=1024 -rate=1000")?;
    let took = deployment.join()?;
    load.report()?;
    Ok(Figures::from([("time until it serves", took.as_secs_f64())]))
}

/// The time runs from when the promoted server can commit until every client has written again.
pub fn failover(bench: &Bench, system: System) -> Result<Figures, String> {
    if !system.uses_postgres() {
        return Ok(Figures::new());
    }
    let mut deployment = bench.start(system)?;
    let mut load = deployment.load("-clients=8 -keys=64")?;
    let postgres = deployment.postgres.as_mut().expect("this system uses PostgreSQL");
    postgres
        .fail_over(OldPrimary::Killed)
        .map_err(|error| error.to_string())?;
    let start = Instant::now();
    load.report()?;
    Ok(Figures::from([(
        "time until writes resume",
        start.elapsed().as_secs_f64(),
    )]))
}

/// kine has no leader.
pub fn leader_killed(bench: &Bench, system: System) -> Result<Figures, String> {
    if system == System::Kine {
        return Ok(Figures::new());
    }
    let leader_of = |servers: &[Server]| {
        let leads = |server: &Server| {
            page(server.health, "/metrics").is_ok_and(|text| text.contains("\netcd_server_is_leader 1"))
        };
        retry(|| {
            servers
                .iter()
                .position(leads)
                .ok_or("there is no leader".to_owned())
        })
    };
    let mut deployment = bench.start(system)?;
    let leader = deployment.servers.remove(leader_of(&deployment.servers)?);
    // Raft drops the writes that were on their way to the leader, so the clients must not wait long before they retry.
    let others = Vec::from_iter(deployment.servers.iter().map(|server| server.url.as_str()));
    let flags = "-clients=8 -keys=64 -rate=400 -timeout=250ms";
    let mut load = Load::start(&bench.programs.peers, &others, flags)?;
    load.report()?;
    load.run_for(Duration::from_secs(1))?;
    drop(leader);
    leader_of(&deployment.servers)?;
    let report = load.run_for(Duration::from_secs(1))?;
    Ok(Figures::from([(
        "slowest write at another member",
        report.slowest_ms,
    )]))
}
