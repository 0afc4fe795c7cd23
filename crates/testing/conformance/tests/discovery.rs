//! New clusters whose members find each other by a discovery token. The discovery service and the members run etcd or
//! Mainstay.

use conformance::{Harness, Member, Program, Question, Server, Stop, eventually};

const TOKEN: &str = "6F5B3A1C-token";
const LIST: &str = "etcdserverpb.Cluster/MemberList";
const PUT: &str = "etcdserverpb.KV/Put";

fn flags(name: &str, service: &Member) -> Vec<String> {
    vec![
        format!("--name={name}"),
        "--initial-cluster=".to_owned(),
        format!("--discovery-token={TOKEN}"),
        format!("--discovery-endpoints={}", service.endpoint()),
    ]
}

fn spawn(harness: &Harness, member: &Member, program: Program, flags: &[String]) -> Server {
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    member.spawn(harness, program, &flags)
}

fn members_find_each_other(harness: &Harness, name: &str, service: Program, programs: [Program; 3]) {
    let at = Member::new(&format!("{name}-service"));
    let running = at.start(harness, service, &[]);
    let size = format!("/_etcd/registry/{TOKEN}/_config/size");
    harness.ask_one(&at.endpoint(), PUT, &format!("key: '{size}' value: '3'"));

    let members: Vec<Member> = (0..3).map(|n| Member::new(&format!("{name}-{n}"))).collect();
    let start = |n: usize| spawn(harness, &members[n], programs[n], &flags(&format!("m{n}"), &at));
    let mut servers: Vec<Server> = (0..3).map(start).collect();
    for server in &mut servers {
        server.wait_until_ready();
    }
    let names = eventually("three members with names", || {
        let answer = harness
            .ask(&members[0].endpoint(), &[Question::new(LIST, "")])
            .remove(0);
        let list = answer.answers.first()?["members"].as_array()?.clone();
        let mut names: Vec<String> = list
            .iter()
            .map(|entry| entry["name"].as_str().unwrap_or_default().to_owned())
            .collect();
        names.sort();
        (names.len() == 3 && !names[0].is_empty()).then_some(names)
    });
    assert_eq!(names, ["m0", "m1", "m2"], "{name}");

    // The discovery token was set up for three members, so a fourth member must be refused.
    for late in [Program::Etcd("3.7"), Program::Mainstay("3.7")] {
        let member = Member::new(&format!("{name}-late"));
        let mut server = spawn(harness, &member, late, &flags("late", &at));
        let status = server.wait();
        assert!(!status.success(), "{name}: {late:?} joined");
        let log = server.log();
        for text in [
            "failed to join discovery cluster (discovery: cluster is full)",
            "do not reuse discovery token; generate a new one to bootstrap a cluster",
        ] {
            assert!(log.contains(text), "{name}: {late:?}: {log}");
        }
    }

    // A member that already has a WAL must restart without the discovery service.
    running.stop(Stop::Term);
    servers.remove(2).stop(Stop::Term);
    let mut again = start(2);
    again.wait_until_ready();
    assert!(
        again
            .log()
            .contains("discovery token is ignored since cluster already initialized; valid logs are found"),
        "{name}: {}",
        again.log()
    );
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn mainstay_members_find_each_other_through_etcd() {
    let harness = Harness::find();
    let ours = Program::Mainstay("3.7");
    members_find_each_other(&harness, "discovery-go", Program::Etcd("3.7"), [ours, ours, ours]);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn mixed_members_find_each_other_through_mainstay() {
    let harness = Harness::find();
    let (ours, etcd) = (Program::Mainstay("3.7"), Program::Etcd("3.7"));
    members_find_each_other(&harness, "discovery-ours", ours, [etcd, ours, etcd]);
}

/// If the discovery service has no valid cluster size, the member must exit with the same error as etcd. If the service
/// is merely down, the member must keep retrying.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_wrong_cluster_size_ends_the_start_and_a_missing_service_does_not() {
    let harness = Harness::find();
    let service = Member::new("discovery-sizes");
    let running = service.start(&harness, Program::Etcd("3.7"), &[]);
    let size = format!("/_etcd/registry/{TOKEN}/_config/size");
    for (value, error) in [
        (None, "discovery: size key not found"),
        (Some("many"), "discovery: size key is bad"),
    ] {
        if let Some(value) = value {
            harness.ask_one(
                &service.endpoint(),
                PUT,
                &format!("key: '{size}' value: '{value}'"),
            );
        }
        for program in [Program::Etcd("3.7"), Program::Mainstay("3.7")] {
            let member = Member::new("discovery-size");
            let mut server = spawn(&harness, &member, program, &flags("m", &service));
            assert_eq!(server.wait().code(), Some(1), "{program:?}");
            assert!(server.log().contains(error), "{program:?}: {}", server.log());
        }
    }
    harness.ask_one(&service.endpoint(), PUT, &format!("key: '{size}' value: '1'"));
    running.stop(Stop::Term);
    let member = Member::new("discovery-later");
    let mut server = spawn(&harness, &member, Program::Mainstay("3.7"), &flags("m", &service));
    eventually("another attempt", || {
        server
            .log()
            .contains("retry connecting to discovery service")
            .then_some(())
    });
    let _running = service.start(&harness, Program::Etcd("3.7"), &[]);
    server.wait_until_ready();
}
