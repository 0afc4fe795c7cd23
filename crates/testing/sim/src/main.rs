//! The simulator's command line. It runs many seeds on all cores, or a single seed with its timeline, and can shrink a
//! failing run. With `--record`, it resumes a campaign from a file.

#![allow(clippy::print_stdout)] // A command-line tool prints.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mutex::lock;
use sim::{Campaign, Counter, Plan, Report};

const USAGE: &str =
    "usage: sim [--minutes N] [--seed N [--count N]] [--span SECONDS] [--shrink] [--until-violation]
       sim --record FILE [--minutes N]";

/// A campaign saves its record after this many seeds per processor.
const SEEDS_PER_SAVE: u64 = 25;

/// The command line.
struct Options {
    minutes: Option<u64>,
    seed: Option<u64>,
    count: Option<u64>,
    span_seconds: u64,
    record: Option<PathBuf>,
    shrink: bool,
    until_violation: bool,
}

/// The sums over all seeds.
#[derive(Default)]
struct Totals {
    counts: BTreeMap<Counter, u64>,
    faults: BTreeMap<String, u64>,
    virtual_time: Duration,
    seeds: u64,
    failed: Vec<u64>,
}

fn main() -> ExitCode {
    match options().and_then(|options| run(&options)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(text) => {
            eprintln!("{text}\n{USAGE}");
            ExitCode::FAILURE
        }
    }
}

fn options() -> Result<Options, String> {
    let mut options = Options {
        minutes: None,
        seed: None,
        count: None,
        span_seconds: 30,
        record: None,
        shrink: false,
        until_violation: false,
    };
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        let mut number = || {
            let value = args.next().ok_or(format!("{arg} needs a number"))?;
            let number = value.parse::<u64>();
            number.map_err(|_| format!("{arg}: {value} is not a number"))
        };
        match arg.as_str() {
            "--minutes" => options.minutes = Some(number()?),
            "--seed" => options.seed = Some(number()?),
            "--count" => options.count = Some(number()?),
            "--span" => options.span_seconds = number()?,
            "--record" => options.record = Some(args.next().ok_or("--record needs a file")?.into()),
            "--shrink" => options.shrink = true,
            "--until-violation" => options.until_violation = true,
            _ => return Err(format!("unknown argument {arg}")),
        }
    }
    Ok(options)
}

/// Runs the seeds selected by `options`, and returns whether all of them passed.
fn run(options: &Options) -> Result<bool, String> {
    if let Some(path) = &options.record {
        return run_campaign(path, options).map_err(|error| format!("{}: {error}", path.display()));
    }
    let begin = Instant::now();
    let first = options.seed.unwrap_or(1);
    let count = match (options.minutes, options.count) {
        (None, None) if options.seed.is_some() => 1,
        (_, Some(count)) => count,
        (_, None) => u64::MAX,
    };
    let time_max = options.minutes.map(|minutes| Duration::from_secs(60 * minutes));
    let (next, totals) = (AtomicU64::new(first), Mutex::new(Totals::default()));
    let run_seeds = || loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        let is_late = time_max.is_some_and(|time_max| begin.elapsed() > time_max);
        let has_failed = !lock(&totals).failed.is_empty();
        if seed - first >= count || seed > first && is_late || options.until_violation && has_failed {
            break;
        }
        run_seed(seed, options, count == 1, &totals);
    };
    on_all_processors(run_seeds);
    let mut totals = lock(&totals);
    totals.failed.sort_unstable();
    totals.print(first, begin.elapsed());
    Ok(totals.failed.is_empty())
}

/// Resumes the campaign recorded at `path`, first retrying its failed seeds. Returns whether all seeds passed.
fn run_campaign(path: &Path, options: &Options) -> std::io::Result<bool> {
    let begin = Instant::now();
    let mut campaign: Campaign = match path.try_exists()? {
        true => std::fs::read_to_string(path)?
            .parse()
            .map_err(std::io::Error::other)?,
        false => Campaign::default(),
    };
    let run_seed = |seed| {
        let report = run_catching(&Plan::new(seed, Duration::from_secs(options.span_seconds)));
        if let Some(violation) = &report.violation {
            println!("seed {seed}: {violation}");
        }
        report
    };
    campaign.failed.retain(|seed| run_seed(*seed).violation.is_some());
    loop {
        let temporary = path.with_extension("tmp");
        std::fs::write(&temporary, campaign.to_string())?;
        std::fs::File::open(&temporary)?.sync_all()?;
        std::fs::rename(&temporary, path)?;
        println!("{}", campaign.summary());
        let is_late = options
            .minutes
            .is_some_and(|minutes| begin.elapsed().as_secs() >= 60 * minutes);
        if is_late || campaign.is_complete() {
            return Ok(campaign.failed.is_empty());
        }
        let first = campaign.next_seed();
        let seeds = Mutex::new(first..first + SEEDS_PER_SAVE * processors() as u64);
        let shared = Mutex::new(&mut campaign);
        on_all_processors(|| {
            for report in std::iter::from_fn(|| lock(&seeds).next()).map(run_seed) {
                lock(&shared).add_run(&report);
            }
            lock(&shared).add_cpu_time(thread_cpu_time().unwrap_or_default());
        });
    }
}

/// Runs a plan. A panic counts as a violation.
fn run_catching(plan: &Plan) -> Report {
    std::panic::catch_unwind(|| sim::run_plan(plan)).unwrap_or_else(|_| Report {
        seed: plan.seed,
        violation: Some("a panic".to_owned()),
        ..Report::default()
    })
}

/// The CPU time of this thread, on Linux.
fn thread_cpu_time() -> Option<Duration> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    text.split(' ').next()?.parse().ok().map(Duration::from_nanos)
}

fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn on_all_processors(work: impl Fn() + Sync) {
    std::thread::scope(|scope| {
        for _ in 0..processors() {
            scope.spawn(&work);
        }
    });
}

fn run_seed(seed: u64, options: &Options, is_only_seed: bool, totals: &Mutex<Totals>) {
    let plan = Plan::new(seed, Duration::from_secs(options.span_seconds));
    let report = run_catching(&plan);
    let mut totals = lock(totals);
    totals.seeds += 1;
    totals.virtual_time += report.time;
    for (counter, count) in report.counts {
        *totals.counts.entry(counter).or_default() += count;
    }
    for (_, kind) in report.faults {
        *totals.faults.entry(kind).or_default() += 1;
    }
    let Some(violation) = report.violation else {
        if is_only_seed {
            println!("seed {seed}: digest {:016x}", report.digest);
        }
        return;
    };
    println!("seed {seed}: {violation}");
    totals.failed.push(seed);
    let shrunk = options.shrink.then(|| sim::shrink(plan)).flatten();
    let timeline = match &shrunk {
        Some(shrunk) => {
            println!("shrunk in {} runs to {}", shrunk.attempts, shrunk.plan.describe());
            if let Some(violation) = &shrunk.report.violation {
                println!("violation of the shrunk run: {violation}");
            }
            &shrunk.report.timeline
        }
        None => &report.timeline,
    };
    for line in timeline {
        println!("    {line}");
    }
}

impl Totals {
    fn print(&self, first: u64, took: Duration) {
        println!(
            "{} seeds from {first}, {} s of virtual time in {} s",
            self.seeds,
            self.virtual_time.as_secs(),
            took.as_secs()
        );
        println!("faults");
        for (kind, count) in &self.faults {
            println!("{count:>12}  {kind}");
        }
        println!("coverage goals");
        for goal in Counter::GOALS {
            let count = self.counts.get(goal).copied().unwrap_or_default();
            println!("{count:>12}  {}", goal.text());
        }
        println!("other counters");
        for (counter, count) in &self.counts {
            if !Counter::GOALS.contains(counter) {
                println!("{count:>12}  {}", counter.text());
            }
        }
        let missing = sim::missing(&self.counts);
        match missing.is_empty() {
            true => println!("all {} coverage goals were reached", Counter::GOALS.len()),
            false => {
                let missing: Vec<&str> = missing.into_iter().map(Counter::text).collect();
                println!("coverage goals not reached: {}", missing.join("; "));
            }
        }
        match self.failed.is_empty() {
            true => println!("no violation"),
            false => println!("violations with the seeds {:?}", self.failed),
        }
    }
}
