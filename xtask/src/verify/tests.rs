//! Runs small tables in a scratch repository, and checks the real table.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;

use super::step::{Manner, Stage, minutes};
use super::*;

const STEP: Step = Step {
    name: "",
    about: "",
    runs: &[Run::Usual],
    manner: Manner::Waits,
    time_limit: minutes(1),
    inputs: &["code"],
    tools: &[],
    asks_the_world: false,
    script: "true",
};

/// A source tree with the files `code` and `docs`.
struct Repository(tempfile::TempDir);

impl Repository {
    fn new() -> Repository {
        let repository = Repository(tempfile::tempdir().expect("a directory"));
        repository.write("code", "1");
        repository.write("docs", "1");
        repository
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path().join(name), text).expect("written");
    }

    fn shell(&self) -> Shell {
        Shell {
            root: self.path().to_owned(),
            logs: self.path().join("work/logs"),
            variables: Vec::new(),
        }
    }

    fn begin(&self) -> Result<Verification, String> {
        let work = self.path().join("work");
        let mut records = Records::new(self.path().to_owned(), work.join("records"), String::new());
        records.uses_ledger = self.path().join("xtask").exists();
        Verification::begin(self.shell(), records, work)
    }

    /// Runs the steps, and compares the rows of the result, without their times and the paths of their logs.
    #[track_caller]
    fn check(&self, table: &[Step], has_passed: bool, expected: &[&str]) {
        let steps = Vec::from_iter(table);
        let mut verification = self.begin().expect("the lock");
        let due = verification.find_due(&steps, false).expect("keys");
        let ready = verification.prepare(due).expect("tools");
        verification.run_steps(ready, Network::Shared).expect("steps");
        let is_time = |word: &str| {
            word.split_once(':')
                .is_some_and(|(_, seconds)| seconds.len() == 2)
        };
        let rows = verification.report.rows(&steps).into_iter().map(|row| {
            let words = row.split_whitespace().filter(|word| !is_time(word));
            let row = Vec::from_iter(words).join(" ");
            row.split(": see /").next().unwrap_or_default().to_owned()
        });
        assert_eq!(Vec::from_iter(rows), expected);
        assert_eq!(verification.report.finish(&steps).is_ok(), has_passed);
        // A process that another test is just starting may share the lock until it has called `exec`.
        verification._lock.unlock().expect("unlocked");
    }
}

#[test]
fn a_step_is_only_repeated_if_its_inputs_have_changed() {
    const COMPILER: Tool = Tool {
        name: "compiler",
        stage: Stage::Own,
        inputs: &["code"],
        script: "true",
    };
    let repository = Repository::new();
    let table = [
        Step {
            name: "a/code",
            ..STEP
        },
        Step {
            name: "b/docs",
            inputs: &["docs*"],
            ..STEP
        },
        Step {
            name: "c/tool",
            inputs: &[],
            tools: &[&COMPILER],
            ..STEP
        },
        Step {
            name: "d/news",
            asks_the_world: true,
            ..STEP
        },
    ];
    let check = |is_repeated: [bool; 4]| {
        let rows = table.iter().zip(is_repeated).map(|(step, is_repeated)| {
            format!(
                "{} passed{}",
                step.name,
                if is_repeated { "" } else { " in an earlier run" }
            )
        });
        let rows = Vec::from_iter(rows);
        repository.check(&table, true, &Vec::from_iter(rows.iter().map(String::as_str)));
    };
    check([true, true, true, true]);
    check([false, false, false, true]);
    repository.write("docs", "2");
    check([false, true, false, true]);
    repository.write("docs-new", "");
    check([false, true, false, true]);
    repository.write("code", "2");
    check([true, false, true, true]);
    repository.check(
        &[Step {
            name: "a/code",
            script: "false",
            ..STEP
        }],
        false,
        &["a/code FAILED exit status: 1"],
    );
}

#[test]
fn the_ledger_carries_results_to_another_machine() {
    let repository = Repository::new();
    fs::create_dir(repository.path().join("xtask")).expect("created");
    repository.write(".gitignore", "work");
    let table = [Step {
        name: "a/all",
        inputs: &["."],
        script: "test ! -e work/fails",
        ..STEP
    }];
    let check_on_a_new_machine = |fails: bool, expected: &str| {
        let work = repository.path().join("work");
        let _ = fs::remove_dir_all(&work);
        fs::create_dir(work).expect("created");
        if fails {
            repository.write("work/fails", "");
        }
        repository.check(&table, !fails, &[expected]);
    };
    check_on_a_new_machine(false, "a/all passed");
    check_on_a_new_machine(false, "a/all passed in an earlier run");
    repository.write("code", "2");
    check_on_a_new_machine(true, "a/all FAILED exit status: 1");
    check_on_a_new_machine(
        false,
        "a/all passed on a retry second try: the whole step, which has failed 1× with the same inputs",
    );
}

#[test]
fn a_run_goes_on_after_a_failure_and_hides_nothing() {
    const MISSING: Tool = Tool {
        name: "root",
        stage: Stage::Installed,
        inputs: &[],
        script: "false",
    };
    let repository = Repository::new();
    let table = [
        Step {
            name: "a/flaky",
            script: "test -e tried || { touch tried; false; }; true",
            ..STEP
        },
        Step {
            name: "b/hangs",
            script: "sleep 1000",
            time_limit: Duration::ZERO,
            ..STEP
        },
        Step {
            name: "c/lacks",
            tools: &[&MISSING],
            ..STEP
        },
        Step {
            name: "d/partial",
            script: "echo 'skipped: x'",
            ..STEP
        },
        Step {
            name: "e/retries",
            script: "echo 'second try: y'",
            ..STEP
        },
        Step {
            name: "f/edited",
            inputs: &["docs"],
            script: "echo >>docs",
            ..STEP
        },
        Step {
            name: "g/edited-and-fails",
            inputs: &["docs"],
            script: "echo >>docs; false",
            ..STEP
        },
        Step {
            name: "h/counts",
            script: "echo result: z",
            ..STEP
        },
    ];
    let mut rows = [
        "a/flaky FAILED exit status: 1",
        "b/hangs FAILED over its time limit",
        "c/lacks SKIPPED needs root",
        "d/partial passed in part skipped: x",
        "e/retries passed on a retry second try: y",
        "f/edited SKIPPED its inputs changed during the run",
        "g/edited-and-fails FAILED exit status: 1",
        "h/counts passed result: z",
    ];
    repository.check(&table, false, &rows);
    rows[0] =
        "a/flaky passed on a retry second try: the whole step, which has failed 1× with the same inputs";
    rows[3] = "d/partial passed in part in an earlier run; skipped: x";
    rows[4] = "e/retries passed on a retry in an earlier run; second try: y";
    rows[7] = "h/counts passed in an earlier run; result: z";
    repository.check(&table, false, &rows);
    repository.check(&table[2..3], false, &rows[2..3]);
}

#[test]
fn no_process_outlives_its_job() {
    let repository = Repository::new();
    let pipe = repository.path().join("pipe");
    output(Command::new("mkfifo").arg(&pipe)).expect("a named pipe");
    let script = "(trap '' TERM; exec >pipe; sleep 30; echo survived) & wait";
    let job = repository.shell().start("job", &[], script, minutes(1));
    // Opening waits for the writer, and reading waits until it is gone.
    let mut reader = File::open(pipe).expect("opened");
    drop(job);
    let mut text = String::new();
    reader.read_to_string(&mut text).expect("read");
    assert_eq!(text, "");
}

#[test]
fn only_one_run_at_a_time_uses_a_directory() {
    let repository = Repository::new();
    let _first = repository.begin().expect("the lock");
    assert!(repository.begin().is_err());
}

#[test]
fn names_select_steps_and_groups() {
    let table = [
        Step {
            name: "a/ci",
            runs: &[Run::Ci],
            ..STEP
        },
        Step {
            name: "a/usual",
            ..STEP
        },
        Step {
            name: "b/long",
            runs: &[Run::Release],
            ..STEP
        },
    ];
    for (run, names, expected) in [
        (Run::Ci, "", Some("a/ci")),
        (Run::Usual, "", Some("a/usual")),
        (Run::Release, "", Some("a/usual b/long")),
        (Run::Usual, "a", Some("a/usual")),
        (Run::Usual, "b/long a/ci", Some("b/long a/ci")),
        (Run::Usual, "a b", None),
        (Run::Usual, "usual", None),
    ] {
        let names = Vec::from_iter(names.split_whitespace().map(str::to_owned));
        let steps = step::select(&table, run, &names).ok();
        let found = steps.map(|steps| Vec::from_iter(steps.iter().map(|step| step.name)).join(" "));
        assert_eq!(found.as_deref(), expected, "{run:?} {names:?}");
    }
}

#[test]
fn the_table_has_unique_names_and_valid_scripts() {
    let names = BTreeSet::from_iter(table::STEPS.iter().map(|step| step.name));
    assert_eq!(names.len(), table::STEPS.len());
    let tools = table::STEPS.iter().flat_map(|step| step.tools);
    let scripts = table::STEPS
        .iter()
        .map(|step| step.script)
        .chain(tools.map(|tool| tool.script));
    for script in BTreeSet::from_iter(scripts) {
        assert!(!script.is_empty());
        output(Command::new("bash").args(["-n", "-c", script])).expect("valid syntax");
    }
}
