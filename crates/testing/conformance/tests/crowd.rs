//! Many connections with many watches each, as Kubernetes API servers create. Each watch must receive its events
//! exactly once and in order, and a progress notification must never overtake an event.

use conformance::{Harness, Member, Program, Stop};
use serde_json::Value;

/// The memory limit for Mainstay, set to what etcd 3.7.1 needs in the long version of this test.
const MEMORY_KILOBYTES_MAX: u64 = 439_000;

/// Starts a server, opens many watches on it with the interop tool's `crowd` command, and returns the tool's counters.
fn run_crowd(harness: &Harness, size: &[&str]) -> Value {
    let member = Member::new("crowd");
    let server = member.start(
        harness,
        Program::Mainstay("3.7"),
        &["--watch-progress-notify-interval=5s"],
    );
    let (endpoint, id) = (member.endpoint(), server.id().to_string());
    let args = [&["crowd", "-endpoint", &endpoint, "-pid", &id], size].concat();
    let counted = serde_json::from_str(&harness.tool(&args)).expect("the tool prints JSON");
    server.stop(Stop::Term);
    eprintln!("{counted}");
    counted
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn thousands_of_watches_receive_every_event() {
    let harness = Harness::find();
    let size: &[&str] = if harness.is_long {
        &["-connections=2000", "-watches=70", "-groups=20", "-writes=5000"]
    } else {
        &["-connections=100", "-watches=70", "-groups=5", "-writes=1000"]
    };
    let counted = run_crowd(&harness, size);
    let number = |name: &str| counted[name].as_u64().expect("a number");
    assert!(number("events") > number("writes"), "{counted}");
    assert!(number("end_kilobytes") < MEMORY_KILOBYTES_MAX, "{counted}");
}
