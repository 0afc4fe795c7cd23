//! Flags are looked up by name, and an unknown name yields a default. These tests make a mistyped name fail instead.
//!
//! Names that are written out in a lookup are found by scanning the sources, so it doesn't matter whether any test runs
//! that line. Names that come from a list or a parameter are checked by assertions whenever a debug build looks them up.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use super::*;
use crate::flags::Kind;

/// The Rust code below `path`, without tests and without white space.
fn code(path: &Path) -> String {
    if path.file_stem().is_some_and(|name| name == "tests") {
        return String::new();
    }
    if path.is_dir() {
        return fs::read_dir(path)
            .unwrap()
            .map(|entry| code(&entry.unwrap().path()))
            .collect();
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return String::new();
    }
    let text = fs::read_to_string(path).unwrap();
    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    product.split_whitespace().collect()
}

/// Checks that each string that follows one of `calls` in `code` is among `names`. Fewer than `count_min` of them mean
/// that the scan has stopped matching the code.
#[track_caller]
fn check(code: &str, calls: &[&str], names: &[&str], count_min: usize) {
    let mut count = 0;
    for call in calls {
        for rest in code.split(&format!("{call}\"")).skip(1) {
            let name = rest.split('"').next().unwrap();
            assert!(
                names.contains(&name),
                "{call}{name:?}) names no flag of that kind"
            );
            count += 1;
        }
    }
    assert!(count >= count_min, "only {count} calls of {calls:?} were found");
}

#[test]
fn lookups_name_flags_of_the_right_kind() {
    let code = code(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    let of = |kinds: &[Kind]| {
        let flags = all_flags().filter(|flag| kinds.is_empty() || kinds.contains(&flag.kind));
        Vec::from_iter(flags.map(|flag| flag.name))
    };
    check(&code, &[".is("], &of(&[Kind::Bool]), 60);
    check(
        &code,
        &[".text(", ":text(", "setting(context,"],
        &of(&[Kind::Text]),
        50,
    );
    check(&code, &[".list("], &of(&[Kind::List]), 4);
    check(&code, &[".int("], &of(&[Kind::Int, Kind::Seconds]), 10);
    check(&code, &[".duration("], &of(&[Kind::Duration]), 5);
    check(
        &code,
        &[".given(", ".is_on_command_line(", "parsed.replace("],
        &of(&[]),
        25,
    );
}

#[test]
fn lookups_of_server_settings_name_its_flags() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let code = code(&crates.join("ops")) + &code(&crates.join("programs"));
    let server = config::command();
    let flags = Vec::from_iter(server.get_arguments().filter_map(clap::Arg::get_long));
    let calls = [
        ".sets(",
        ".has_flag(",
        ".start_with(",
        "installation.set(",
        "shown_value(",
        "setting(context,",
    ];
    check(&code, &calls, &flags, 8);
    check(
        &code,
        &["gates.is_on("],
        &config::ALL_GATES.map(|gate| gate.name),
        5,
    );
    let examined = [::doctor::SETTINGS, ::doctor::SWITCHES].concat();
    check(&code, &[".setting("], &examined, 2);

    let sources = config::Sources {
        args: &[],
        env: &[],
        read_file: &|_| Err(std::io::ErrorKind::NotFound.into()),
        default_host: &|| None,
    };
    let Ok(config::Loaded::Run(defaults)) = config::load(&sources, &mut Vec::new()) else {
        panic!("the default settings are valid");
    };
    let reported = doctor_host::of_settings(&defaults).settings;
    for name in examined {
        assert!(reported.contains_key(name), "members don't report --{name}");
    }
    for name in reported.keys() {
        assert!(flags.contains(&name.as_str()), "the server has no --{name}");
    }
}

#[test]
#[cfg(debug_assertions)]
fn a_computed_name_is_checked_when_it_is_looked_up() {
    let parsed = parse(&ETCDCTL, "etcdctl", &["get".to_owned()]).unwrap();
    let panics = |look: fn(&Parsed) -> bool| catch_unwind(AssertUnwindSafe(|| look(&parsed))).is_err();
    assert!(!panics(|parsed| parsed.is("prefix") || parsed.is("preflight")));
    assert!(panics(|parsed| parsed.is("prefx")));
    assert!(panics(|parsed| parsed.given("prefx")));
    assert!(panics(|parsed| parsed.list("endpoint").is_empty()));
    assert!(panics(|parsed| parsed.is("consistency")));
}
