//! New clusters of etcd and Mainstay whose members find each other by SRV records. The test is its own name server, in
//! a network namespace with its own `/etc/resolv.conf`.

use std::io::{Read, Write};
use std::net::{TcpListener, UdpSocket};
use std::process::Command;
use std::thread;

use conformance::{Harness, Member, Program, Question, Server, Stop, eventually};

const LIST: &str = "etcdserverpb.Cluster/MemberList";
const PUT: &str = "etcdserverpb.KV/Put";

/// The host name of all members.
const MACHINE: &str = "members.test";

/// Record types (RFC 1035, RFC 2782).
const A: u8 = 1;
const SRV: u8 = 33;

/// Set for the process inside the network namespace.
const INSIDE: &str = "MAINSTAY_TEST_OWN_NETWORK";

/// Returns `true` if this process is already in the test's private network namespace. Otherwise, it reruns the test
/// `name` in a new namespace and returns `false`.
pub(crate) fn is_inside(name: &str) -> bool {
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }
    let settings = format!("mainstay-{name}-{}.conf", std::process::id());
    let settings = std::env::temp_dir().join(settings);
    std::fs::write(&settings, "nameserver 127.0.0.1\noptions timeout:2\n").expect("the settings are written");
    let script = "ip link set lo up && mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"";
    let run = |args: &[&str]| {
        Command::new("unshare")
            .args([
                "--user",
                "--map-root-user",
                "--net",
                "--mount",
                "sh",
                "-c",
                script,
            ])
            .arg(&settings)
            .args(args)
            .env(INSIDE, "1")
            .output()
    };
    assert!(
        run(&["true"]).is_ok_and(|output| output.status.success()),
        "this test needs a network namespace: install iproute2, and permit `unshare --map-root-user --net`"
    );
    let own = std::env::current_exe().expect("the test's own file");
    let own = own.to_str().expect("its name is text");
    let output = run(&[own, "--exact", name, "--ignored", "--nocapture"]).expect("it was run before");
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    // Check that the test really ran, because the test program also exits successfully when no test matches the name.
    assert!(said.contains("test result: ok. 1 passed"), "inside: {said}");
    std::fs::remove_file(settings).expect("the settings are removed");
    false
}

/// Answers one query. `found.test` and `cut.test` have SRV records for all members, and `members.test` has an address.
/// Over UDP, the response for `cut.test` is truncated in the middle of a record.
fn answer(question: &[u8], ports: &[u16], by_tcp: bool) -> Vec<u8> {
    let (mut at, mut labels) = (12, Vec::new());
    while question[at] != 0 {
        let end = at + 1 + usize::from(question[at]);
        labels.push(String::from_utf8_lossy(&question[at + 1..end]).to_lowercase());
        at = end;
    }
    let (name, kind) = (labels.join("."), question[at + 2]);
    let is_cut = name == "_etcd-server._tcp.cut.test";
    let is_srv = is_cut || name == "_etcd-server._tcp.found.test";
    let mut records: Vec<Vec<u8>> = Vec::new();
    if is_srv && kind == SRV {
        // An SRV record consists of the priority and weight (both zero here), the port, and the target host.
        let record = |port: &u16| [&[0; 4][..], &port.to_be_bytes(), b"\x07members\x04test\x00"].concat();
        records.extend(ports.iter().map(record));
    } else if name == MACHINE && kind == A {
        records.push(vec![127, 0, 0, 1]);
    }
    let byte = |number: usize| u8::try_from(number).expect("a small number");
    let mut message = question[..2].to_vec();
    // Set the DNS header flags for a recursive response. For an unknown name, the response code is NXDOMAIN (3).
    let is_known = is_srv || name == MACHINE;
    message.extend([0x81, if is_known { 0x80 } else { 0x83 }]);
    message.extend([0, 1, 0, byte(records.len()), 0, 0, 0, 0]);
    message.extend(&question[12..at + 5]);
    for record in &records {
        // Each record starts with a pointer to the name in the question, then its type, the class IN, a TTL, and the
        // data length.
        message.extend([0xc0, 12, 0, kind, 0, 1, 0, 0, 0, 60, 0, byte(record.len())]);
        message.extend(record);
    }
    if is_cut && !by_tcp {
        message[2] |= 0x02;
        message.truncate(message.len() - 20);
    }
    message
}

/// Answers queries until the test ends.
fn serve_names(ports: Vec<u16>) {
    let udp = UdpSocket::bind("127.0.0.1:53").expect("the DNS port");
    let tcp = TcpListener::bind("127.0.0.1:53").expect("the DNS port");
    let of_tcp = ports.clone();
    thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = udp.recv_from(&mut buffer) {
            let answer = answer(&buffer[..length], &ports, false);
            udp.send_to(&answer, from).expect("the answer is sent");
        }
    });
    thread::spawn(move || {
        while let Ok((mut stream, _)) = tcp.accept() {
            let mut length = [0; 2];
            stream.read_exact(&mut length).expect("a length");
            let mut question = vec![0; usize::from(u16::from_be_bytes(length))];
            stream.read_exact(&mut question).expect("a question");
            let answer = answer(&question, &of_tcp, true);
            let length = u16::try_from(answer.len()).expect("a short answer");
            let whole = [&length.to_be_bytes()[..], &answer].concat();
            stream.write_all(&whole).expect("the answer is sent");
        }
    });
}

fn spawn(harness: &Harness, member: &Member, program: Program, name: &str, domain: &str) -> Server {
    let flags = [
        format!("--name={name}"),
        "--initial-cluster=".to_owned(),
        format!("--discovery-srv={domain}"),
        format!(
            "--initial-advertise-peer-urls={}",
            member.peer().replace("127.0.0.1", MACHINE)
        ),
    ];
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    member.spawn(harness, program, &flags)
}

fn members_meet(harness: &Harness, members: &[Member], programs: [Program; 3], domain: &str) {
    let start =
        |(at, member): (usize, &Member)| spawn(harness, member, programs[at], &format!("m{at}"), domain);
    let mut servers: Vec<Server> = members.iter().enumerate().map(start).collect();
    for server in &mut servers {
        server.wait_until_ready();
    }
    harness.ask_one(&members[0].endpoint(), PUT, "key: 'a' value: 'b'");
    for member in members {
        let names = eventually("three members with names", || {
            let answer = harness
                .ask(&member.endpoint(), &[Question::new(LIST, "")])
                .remove(0);
            let list = answer.answers.first()?["members"].as_array()?.clone();
            let name = |entry: &serde_json::Value| entry["name"].as_str().unwrap_or_default().to_owned();
            let mut names: Vec<String> = list.iter().map(name).collect();
            names.sort();
            (names.len() == 3 && !names[0].is_empty()).then_some(names)
        });
        assert_eq!(names, ["m0", "m1", "m2"], "{programs:?} by {domain}");
    }
    for server in servers {
        server.stop(Stop::Term);
    }
    for member in members {
        std::fs::remove_dir_all(member.data()).expect("its data is removed");
    }
}

#[test]
#[ignore = "needs a network namespace: run `cargo xtask interop`"]
fn members_find_each_other_by_srv_records() {
    let harness = Harness::find();
    if !is_inside("srv::members_find_each_other_by_srv_records") {
        return;
    }
    let members: Vec<Member> = (0..3).map(|at| Member::new(&format!("srv-{at}"))).collect();
    let port = |member: &Member| member.peer().rsplit(':').next()?.parse().ok();
    serve_names(
        members
            .iter()
            .map(|member| port(member).expect("a port"))
            .collect(),
    );
    let (ours, etcd) = (Program::Mainstay("3.7"), Program::Etcd("3.7"));
    members_meet(&harness, &members, [etcd, ours, etcd], "found.test");
    members_meet(&harness, &members, [ours, etcd, ours], "cut.test");
    // Without SRV records, the start fails with etcd's error.
    for program in [etcd, ours] {
        let mut server = spawn(&harness, &members[0], program, "m0", "none.test");
        assert_eq!(server.wait().code(), Some(1), "{program:?}");
        let log = server.log();
        for service in ["etcd-server", "etcd-server-ssl"] {
            let text = format!("lookup _{service}._tcp.none.test on 127.0.0.1:53: no such host");
            assert!(log.contains(&text), "{program:?}: {log}");
        }
    }
}
