//! `cargo xtask drill` runs real clusters under random faults and a careless operator, and checks that Mainstay never
//! destroys the last copy of a write, splits a cluster or serves an empty one, that `status` passes no broken cluster, and
//! that our advice repairs it. See docs/contributing/testing.md.
//!
//! This file runs many stories side by side, and shrinks those that fail. Each story is played by a copy of this program
//! in namespaces of its own, so no process, mount or address can outlive it.

#![allow(clippy::print_stdout)] // A command-line tool prints.

mod checks;
mod client;
mod database;
mod limits;
mod machine;
mod operator;
mod repair;
mod steps;
mod story;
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

use story::{SETUP_WORDS, Story, VERBS};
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
    /// Only run seeds whose set-up has this word
    #[arg(long, value_parser = SETUP_WORDS)]
    only: Option<String>,
    /// Play this story instead of seeds, such as 'auto target: kill m1; wait 3; force m1'. Can be repeated
    #[arg(long)]
    story: Vec<Story>,
    /// Play the stories in regressions.txt instead of seeds
    #[arg(long)]
    regressions: bool,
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
    if let Some(story) = &options.play {
        play(story);
    }
    if options.regressions {
        let lines = include_str!("../regressions.txt")
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with('#'));
        options
            .story
            .extend(lines.map(|line| line.parse().expect("a valid story")));
    }
    let binary = options.binary.clone().unwrap_or(Harness::find().mainstay);
    let drill = Drill {
        options,
        binary: binary.canonicalize().expect("the binary exists"),
        counts: Mutex::default(),
    };
    let failures = drill.side_by_side(drill.stories(), |(label, story)| {
        if story.has("journal") && !rustix::process::geteuid().is_root() {
            // Our user namespace has no user but root, and PostgreSQL refuses to run as root.
            println!("skipped: stories with a journal, which need root");
            return None;
        }
        let failure = drill.run(&story);
        match &failure {
            Some(failure) => println!("FAILED {label}{}", failure.report),
            None => println!("ok {label}{story}"),
        }
        failure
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

/// Plays a story. Standard output is for the parent process, and standard error is the transcript.
fn play(story: &Story) -> ! {
    assert_eq!(process::id(), 1, "a story needs namespaces of its own");
    let mut world = World::new(story);
    story.setup.iter().for_each(|word| count("set-ups", word));
    steps::save(&mut world, 0);
    let mut failure = None;
    'story: for (step, length) in story.steps.iter().zip(1..) {
        eprintln!("== {}: {step}", httpdate::fmt_http_date(SystemTime::now()));
        steps::take(&mut world, step);
        count("steps", step.verb);
        checks::note_writers(&world);
        for (name, check) in checks::CHECKS {
            let result = check(&world);
            let group = format!("check: {name}");
            match &result {
                Ok(excuses) if excuses.is_empty() => count(&group, "none"),
                Ok(excuses) => {
                    for excuse in excuses {
                        eprintln!("{name} excused: {excuse}");
                        count(&group, &format!("excused: {excuse}"));
                    }
                }
                Err(_) => count(&group, "FAILED"),
            }
            if let Err(text) = result {
                let line = format!("failed\t{name}\t{length}\t{text}");
                // A wrong verdict harms no data, so it must not keep us from finding something worse.
                if name == checks::FALSE_PASS {
                    failure.get_or_insert(line);
                    continue;
                }
                failure = Some(line);
                machine::sh(
                    "cd $TMPDIR; find nfs */volume */data */under-nfs -type f -ls > ../files || true",
                );
                break 'story;
            }
        }
    }
    failure.iter().for_each(|line| println!("{line}"));
    // The kernel cleans up when the first process of a namespace exits.
    process::exit(0)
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
                if !options.no_repair {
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

    /// Plays a story in a child process, and keeps its logs if it fails.
    fn run(&self, story: &Story) -> Option<Failure> {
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
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            match Vec::from_iter(line.split('\t'))[..] {
                ["count", group, what] => self.count(group, what),
                ["failed", check, length, text] => {
                    let mut story = story.clone();
                    story.steps.truncate(length.parse().expect("a number"));
                    return Some(failure(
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
            return Some(failure(
                None,
                story.clone(),
                &format!("the story could not be played: {reason}"),
            ));
        }
        match self.options.keep_logs {
            true => println!("logs: {}", dir.display()),
            false => drop(fs::remove_dir_all(&dir)),
        }
        None
    }

    /// Removes steps and set-up words for as long as the same check fails. An attempt takes about a minute, so we try
    /// all single parts side by side, and then more and more of the dispensable ones together.
    fn shrink(&self, failure: Failure) -> Failure {
        let attempt = |parts: &[usize]| {
            self.run(&failure.story.without(parts)?)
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
        for (group, what) in steps.chain(SETUP_WORDS.map(|word| ("set-ups", word))) {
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
