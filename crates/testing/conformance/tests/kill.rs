//! Repeatedly kills a member with SIGKILL under load, and checks that acknowledged writes survive.

use conformance::{Harness, Member, Program, Stop};

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn every_acknowledged_write_survives_sigkill() {
    let harness = Harness::find();
    let member = Member::new("kill");
    let rounds = if harness.is_long { 300 } else { 6 };
    for round in 1..=rounds {
        let server = member.start(
            &harness,
            Program::Mainstay("3.7"),
            &["--snapshot-count=500", "--snapshot-catchup-entries=50"],
        );
        // Verification gets slower as the journal of writes grows, so after ten rounds we only verify every tenth
        // round.
        if member.journal().exists() && (round < 10 || round % 10 == 0) {
            eprintln!("kill round {round}: {}", member.verify(&harness).trim());
        }
        let mut load = harness.start_load(
            &member.endpoint(),
            &member.journal(),
            &["-seed", &round.to_string()],
        );
        load.wait_for_lines(&member.journal(), 100 + round * 37 % 400);
        server.stop(Stop::Kill);
        load.end();
        if round % 5 == 0 {
            member.check_file(&harness);
        }
    }
    let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    eprintln!("kill: {}", member.verify(&harness).trim());
    server.stop(Stop::Term);
    member.check_file(&harness);
}
