//! `cargo xtask drill` runs real clusters under random faults and a careless operator, and checks that Mainstay never
//! destroys the last copy of a write, splits a cluster, serves an empty one or stops a healthy one, that `status` passes no
//! broken cluster, that our advice repairs it, and that its clients fare no worse than etcd's. See docs/contributing/testing.md.
//!
//! This file runs many stories side by side, and shrinks those that fail. Each story is played by a copy of this program
//! in namespaces of its own, so no process, mount or address can outlive it.

#![allow(clippy::print_stdout)] // A command-line tool prints.

mod checks;
mod client;
mod control;
mod database;
mod excuses;
mod limits;
mod machine;
mod neighbours;
mod observer;
mod operator;
mod repair;
mod service;
mod shell;
mod steps;
mod story;
mod volume;
mod world;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{self, Command, ExitCode};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Instant, SystemTime};
use std::{env, thread};

use clap::Parser;
use conformance::Harness;

use control::Comparison;
use observer::{Measures, Observer};
use story::{SETUP_WORDS, Step, Story, VERBS};
use world::{World, count};

/// Runs real clusters under random faults and a careless operator.
#[derive(Parser)]
#[command(bin_name = "cargo xtask drill")]
struct Options {
    /// Test this binary instead of the debug build
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// The first seed [default: a random one]
    #[arg(long)]
    seed: Option<u64>,
    /// How many seeds to run [default: one with --seed, or else one for each job]
    #[arg(long)]
    count: Option<usize>,
    /// Keep starting seeds for this long
    #[arg(long, conflicts_with = "count")]
    minutes: Option<u64>,
    /// The number of random steps in a story
    #[arg(long, default_value_t = 6)]
    steps: usize,
    /// Don't end the random stories with a repair by an operator who follows our advice
    #[arg(long)]
    no_repair: bool,
    /// Only run seeds whose set-up has these words, such as 'plain' or 'target !journal'
    #[arg(long, value_parser = setup_words)]
    only: Option<String>,
    /// Play this story instead of seeds, such as 'auto target: kill m1; wait 3; force m1'. Can be repeated
    #[arg(long)]
    story: Vec<Story>,
    /// Play the stories in regressions.txt instead of seeds
    #[arg(long)]
    regressions: bool,
    /// Play a plain story at least this often on each program, for steadier figures
    #[arg(long, default_value_t = 1)]
    runs: usize,
    /// How many stories run side by side. Each needs up to 1 GB of temporary space
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..))]
    jobs: u16,
    /// Don't look for a shorter form of the stories that fail
    #[arg(long)]
    no_shrink: bool,
    /// Also keep the logs of stories that pass
    #[arg(long)]
    keep_logs: bool,
    #[arg(long, hide = true)]
    play: Option<Story>,
    /// How often the story has been played before
    #[arg(long, hide = true, default_value_t = 0)]
    repetition: usize,
}

struct Drill {
    options: Options,
    binary: PathBuf,
    /// How often each event has occurred, by group.
    counts: Mutex<BTreeMap<String, BTreeMap<String, usize>>>,
}

struct Failure {
    /// The check that has failed, or `None` if the story couldn't be played to its end.
    check: Option<String>,
    /// The story up to the failure.
    story: Story,
    report: String,
}

fn main() -> ExitCode {
    let mut options = Options::parse();
    excuses::compare_with_guarantees();
    if let Some(story) = &options.play {
        play(story, options.repetition);
    }
    if options.regressions {
        let lines = lines(include_str!("../regressions.txt"));
        options
            .story
            .extend(lines.map(|line| line.parse().expect("a valid story")));
    }
    let binary = (options.binary.clone()).unwrap_or_else(|| Harness::find().mainstay);
    let drill = Drill {
        options,
        binary: binary.canonicalize().expect("the binary exists"),
        counts: Mutex::default(),
    };
    let failures = drill.side_by_side(drill.stories(), |(label, story)| {
        if story.needs_root() && !rustix::process::geteuid().is_root() {
            println!("skipped, since it needs root: {label}{story}");
            return None;
        }
        match (drill.run(&story), expected_failure(&label)) {
            (Ok(table), None) => println!("ok {label}{story}{table}"),
            (Ok(table), Some((_, issue))) => println!("ok this time (issue {issue}) {label}{story}{table}"),
            (Err(failure), Some((check, issue))) if failure.check.as_deref() == Some(check) => {
                drill.count("expected failures", &format!("issue {issue}"));
                println!("expected failure (issue {issue}) {label}{}", failure.report);
            }
            (Err(failure), _) => {
                println!("FAILED {label}{}", failure.report);
                return Some(failure);
            }
        }
        None
    });
    drill.print_counts();
    println!("\n{} stories failed", failures.len());
    let code = ExitCode::from(u8::from(!failures.is_empty()));
    for failure in failures {
        if failure.check.is_some() && !drill.options.no_shrink {
            println!("\nshrinking {}", failure.story);
            println!("shrunk to {}", drill.shrink(failure).report);
        }
    }
    code
}

fn setup_words(text: &str) -> Result<String, String> {
    let is_known = |word: &str| SETUP_WORDS.contains(&word.trim_start_matches('!'));
    match text.split_whitespace().all(is_known) {
        true => Ok(text.to_owned()),
        false => Err(format!("the words are {}", SETUP_WORDS.join(", "))),
    }
}

fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// The check that the seed with this label is known to fail, and the issue that will mend it.
fn expected_failure(label: &str) -> Option<(&'static str, &'static str)> {
    lines(include_str!("../expected-failures.txt")).find_map(|line| {
        line.strip_prefix(label)
            .filter(|_| !label.is_empty())?
            .split_once(", issue ")
    })
}

/// Plays a story. Standard output is for the parent process, and standard error is the transcript.
fn play(story: &Story, repetition: usize) -> ! {
    assert_eq!(process::id(), 1, "a story needs namespaces of its own");
    let mut world = World::new(story);
    story.setup.iter().for_each(|word| count("set-ups", word));
    let mut failure = None;
    if story.has("plain") {
        // Followers need five seconds to learn how punctual their leader is.
        world.wait(6);
        let mut observer =
            Observer::start(Vec::from_iter(world.machines.iter().map(|it| it.address.clone())));
        // A check takes no fixed time, so one that ran between the steps would make the faults longer for one program.
        for round in story.rounds() {
            observer.begin_round();
            for step in round {
                if step.verb == "end-faults" {
                    thread::sleep(control::extra_time(repetition));
                }
                take(&mut world, step);
            }
        }
        steps::end_faults(&mut world);
        observer.stop();
        if check(&mut world, story.steps.len(), &mut failure) {
            observer
                .measure()
                .iter()
                .for_each(|round| println!("round\t{round:?}"));
        }
    } else {
        steps::save(&mut world, 0);
        story.steps.iter().zip(1..).all(|(step, length)| {
            take(&mut world, step);
            check(&mut world, length, &mut failure)
        });
    }
    failure.iter().for_each(|line| println!("{line}"));
    // The kernel cleans up when the first process of a namespace exits.
    process::exit(0)
}

fn take(world: &mut World, step: &Step) {
    eprintln!("== {}: {step}", httpdate::fmt_http_date(SystemTime::now()));
    world.step_began = Instant::now();
    steps::take(world, step);
    count("steps", step.verb);
}

/// Runs all checks after the first `length` steps, and notes the worst `failure`. Returns whether the story can go on.
fn check(world: &mut World, length: usize, failure: &mut Option<String>) -> bool {
    checks::note_writers(world);
    let mut can_go_on = true;
    for (name, check) in checks::CHECKS {
        // The first failure may cause others, but none is as bad as a destroyed write.
        if !can_go_on && name != checks::DESTROYED_WRITE {
            continue;
        }
        let result = check(world);
        count(
            "checks",
            &format!("{name}: {}", if result.is_ok() { "passed" } else { "FAILED" }),
        );
        for excuse in result.iter().flatten() {
            eprintln!("{name} excused: {}", excuse.name);
            count("excuses", excuse.name);
        }
        if let Err(text) = result {
            let line = format!("failed\t{name}\t{length}\t{text}");
            // A wrong verdict harms no data, so it must not keep us from finding something worse.
            if name == checks::FALSE_PASS {
                failure.get_or_insert(line);
                continue;
            }
            *failure = Some(line);
            shell::sh("cd $TMPDIR; find nfs */volume/ */data */under-nfs -type f -ls > ../files || true");
            can_go_on = false;
        }
    }
    can_go_on
}

impl Drill {
    fn stories(&self) -> Box<dyn Iterator<Item = (String, Story)> + Send + '_> {
        let (options, start) = (&self.options, Instant::now());
        if !options.story.is_empty() {
            return Box::new(options.story.iter().map(|story| (String::new(), story.clone())));
        }
        let count = options
            .count
            .or(options.minutes.map(|_| usize::MAX))
            .or(options.seed.map(|_| 1));
        let stories = (options.seed.unwrap_or_else(|| fastrand::u64(..1_000_000_000))..)
            .map(|seed| {
                let mut story = Story::random(seed, options.steps);
                if !options.no_repair && !story.has("plain") {
                    story.push("repair", Vec::new());
                }
                (format!("seed {seed}, "), story)
            })
            .filter(|(_, story)| story.has(options.only.as_deref().unwrap_or_default()))
            .take(count.unwrap_or(options.jobs.into()))
            .take_while(move |_| {
                options
                    .minutes
                    .is_none_or(|minutes| start.elapsed().as_secs() / 60 < minutes)
            });
        Box::new(stories)
    }

    /// Plays a story, and compares a plain one with its control. If it passes, returns the table of that comparison.
    fn run(&self, story: &Story) -> Result<String, Failure> {
        if !story.has("plain !only-etcd") {
            return self.play(story, 0, true).map(|_| String::new());
        }
        let (mut control, mut comparison) = (story.clone(), Comparison::default());
        control.setup.push("only-etcd");
        let describe = |steps: &[Step]| Vec::from_iter(steps.iter().map(Step::to_string)).join("; ");
        let rounds = Vec::from_iter(story.rounds().into_iter().map(describe));
        for runs in control::RUNS {
            while comparison.ours.len() < runs.max(self.options.runs) {
                let repetition = comparison.ours.len();
                // At the same time, so that both programs have the same noisy neighbours.
                let (ours, etcd) = thread::scope(|scope| {
                    let etcd = scope.spawn(|| self.play(&control, repetition, false));
                    (
                        self.play(story, repetition, repetition == 0),
                        etcd.join().expect("no job panics"),
                    )
                });
                comparison.ours.push(ours?);
                comparison.etcd.push(etcd?);
            }
            if comparison.regression().is_none() {
                self.count("runs of a control", &comparison.ours.len().to_string());
                return Ok(comparison.table(&rounds));
            }
        }
        let (measure, round) = comparison.regression().expect("it was just found");
        self.count("runs of a control", "FAILED");
        let text = format!("worse than etcd: {measure} in round {}", round + 1);
        Err(Failure {
            check: Some("worse than etcd".to_owned()),
            story: story.clone(),
            report: format!("{story}\n    {text}{}", comparison.table(&rounds)),
        })
    }

    /// Plays a story in a child process, and keeps its logs if it fails. Returns what the observer saw in each round.
    fn play(&self, story: &Story, repetition: usize, is_counted: bool) -> Result<Vec<Measures>, Failure> {
        static RUNS: AtomicUsize = AtomicUsize::new(0);
        let is_root = rustix::process::geteuid().is_root();
        let dir = env::temp_dir().join(format!(
            "mainstay-drill-{}-{}",
            process::id(),
            RUNS.fetch_add(1, Ordering::Relaxed)
        ));
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir(&dir).expect("a directory for the logs");
        let output = Command::new("setpriv")
            .args([
                "--pdeathsig=KILL",
                "unshare",
                "--net",
                "--pid",
                "--mount-proc",
                "--kill-child",
            ])
            .args((!is_root).then_some("--map-root-user"))
            .arg(env::current_exe().expect("our own file"))
            .arg(format!("--play={story}"))
            .arg(format!("--repetition={repetition}"))
            .env("PATH", env::var("PATH").unwrap_or_default() + ":/usr/sbin")
            .env("MAINSTAY_BIN", &self.binary)
            .env("TMPDIR", dir.join("tmp"))
            .current_dir(&dir)
            .stderr(File::create(dir.join("transcript")).expect("created"))
            .output()
            .expect("util-linux is installed");
        let _ = fs::remove_dir_all(dir.join("tmp"));
        let failure = |check, story, text: &str| Failure {
            check,
            report: format!("{story}\n    {text}\n    logs: {}", dir.display()),
            story,
        };
        let mut rounds = Vec::new();
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            match Vec::from_iter(line.split('\t'))[..] {
                ["count", group, what] if is_counted => self.count(group, what),
                ["round", measures] => rounds.push(serde_json::from_str(measures).expect("numbers")),
                ["failed", check, length, text] => {
                    let mut story = story.clone();
                    story.steps.truncate(length.parse().expect("a number"));
                    return Err(failure(
                        Some(check.to_owned()),
                        story,
                        &format!("{check}: {text}"),
                    ));
                }
                _ => {}
            }
        }
        if !output.status.success() {
            let transcript = fs::read_to_string(dir.join("transcript")).unwrap_or_default();
            let reason = transcript.rsplit("panicked at ").next().unwrap_or_default();
            let reason = Vec::from_iter(reason.lines().take(2)).join(" ");
            return Err(failure(
                None,
                story.clone(),
                &format!("the story could not be played: {reason}"),
            ));
        }
        match self.options.keep_logs {
            true => println!("logs of {}: {}", story.setup.join(" "), dir.display()),
            false => drop(fs::remove_dir_all(&dir)),
        }
        Ok(rounds)
    }

    /// Removes steps and set-up words for as long as the same check fails. An attempt takes about a minute, so we try
    /// all single parts side by side, and then more and more of the dispensable ones together.
    fn shrink(&self, failure: Failure) -> Failure {
        let attempt = |parts: &[usize]| {
            self.run(&failure.story.without(parts)?)
                .err()
                .filter(|found| found.check == failure.check)
        };
        let size = |failure: &Failure| failure.story.size();
        let singles = self.side_by_side(0..size(&failure), |part| Some((part, attempt(&[part])?)));
        let (parts, mut found): (Vec<_>, Vec<_>) = singles.into_iter().unzip();
        found.extend(self.side_by_side(2..=parts.len(), |count| attempt(&parts[..count])));
        match found.into_iter().min_by_key(size) {
            Some(shorter) if size(&shorter) + parts.len() <= size(&failure) => shorter,
            Some(shorter) => self.shrink(shorter),
            None => failure,
        }
    }

    /// A parallel `filter_map`, whose results are in no particular order.
    fn side_by_side<T, R: Send>(
        &self,
        items: impl Iterator<Item = T> + Send,
        work: impl Fn(T) -> Option<R> + Sync,
    ) -> Vec<R> {
        let items = Mutex::new(items);
        let next = || items.lock().expect("no job panics").next();
        let job = || Vec::from_iter(std::iter::from_fn(next).filter_map(&work));
        thread::scope(|scope| {
            let jobs = Vec::from_iter((0..self.options.jobs).map(|_| scope.spawn(job)));
            jobs.into_iter()
                .flat_map(|job| job.join().expect("no job panics"))
                .collect()
        })
    }

    fn count(&self, group: &str, what: &str) {
        let mut counts = self.counts.lock().expect("no job panics");
        *counts
            .entry(group.to_owned())
            .or_default()
            .entry(what.to_owned())
            .or_default() += 1;
    }

    fn print_counts(&self) {
        let mut counts = self.counts.lock().expect("no job panics");
        // What has never occurred is the most interesting part.
        let steps = VERBS.iter().map(|verb| ("steps", verb.name));
        let excuses = excuses::ALL.iter().map(|excuse| ("excuses", excuse.name));
        for (group, what) in steps
            .chain(excuses)
            .chain(SETUP_WORDS.map(|word| ("set-ups", word)))
        {
            counts
                .entry(group.to_owned())
                .or_default()
                .entry(what.to_owned())
                .or_default();
        }
        for (group, events) in counts.iter() {
            println!("\n{group}");
            events
                .iter()
                .for_each(|(what, count)| println!("{count:7} {what}"));
        }
    }
}
