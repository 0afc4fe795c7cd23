//! Tests file descriptor limits. However many connections clients open, the member must keep enough descriptors for its
//! own files and make the extra connections wait.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use conformance::{Harness, Member, Program, Stop, eventually};

/// This limit leaves descriptors for 150 clients.
const LIMIT: u32 = 300;
const CLIENTS: usize = 400;
/// A response that takes longer than this is considered lost.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

const REQUEST: &str = "GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n";

/// Lets the harness start Mainstay with a limit on file descriptors.
fn with_descriptor_limit(mut harness: Harness, member: &Member, limit: u32) -> Harness {
    let script = member.dir.join("limited");
    let text = format!(
        "#!/bin/sh\nulimit -n {limit}\nexec '{}' \"$@\"\n",
        harness.mainstay.display()
    );
    // Write the script from a child process. If this process had it open, a concurrent test that forks would inherit
    // the descriptor, and running the script would fail with ETXTBSY.
    let mut writer = Command::new("/bin/sh");
    writer
        .args(["-c", "cat > \"$0\" && chmod 755 \"$0\""])
        .arg(&script);
    let mut writer = writer.stdin(Stdio::piped()).spawn().expect("a shell");
    let mut input = writer.stdin.take().expect("its input");
    input.write_all(text.as_bytes()).expect("the script is sent");
    drop(input);
    assert!(writer.wait().expect("it ends").success());
    harness.mainstay = script;
    harness
}

/// Opens a connection and sends a request.
fn connect_and_ask(member: &Member) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", member.client_port())).expect("a connection");
    stream
        .set_read_timeout(Some(RESPONSE_TIMEOUT))
        .expect("a timeout");
    stream.write_all(REQUEST.as_bytes()).expect("asked");
    stream
}

/// Reads one response from a connection that stays open.
fn read_response(stream: &mut TcpStream) -> String {
    let (mut text, mut byte) = (Vec::new(), [0]);
    while !text.ends_with(b"\r\n\r\n") {
        stream.read_exact(&mut byte).expect("a head");
        text.push(byte[0]);
    }
    let head = String::from_utf8(text).expect("a head").to_lowercase();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "))
        .and_then(|length| length.parse().ok())
        .unwrap_or_else(|| panic!("no length: {head}"));
    let mut body = vec![0; length];
    stream.read_exact(&mut body).expect("a body");
    head + &String::from_utf8_lossy(&body)
}

#[test]
fn idle_clients_leave_descriptors_for_the_files_of_the_member() {
    let harness = Harness::find();
    let member = Member::new("descriptors");
    let harness = with_descriptor_limit(harness, &member, LIMIT);
    let mut server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    let mut clients: Vec<TcpStream> = (0..CLIENTS).map(|_| connect_and_ask(&member)).collect();
    let mut served = clients.remove(0);
    assert!(read_response(&mut served).contains("\"health\":\"true\""));

    // Force the member to open new files: 120 requests of 0.75 MB overflow the current WAL segment.
    let value = "A".repeat(4 << 18);
    let body = format!("{{\"key\":\"YQ==\",\"value\":\"{value}\"}}");
    for number in 0..120 {
        let head = format!(
            "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        served.write_all(head.as_bytes()).expect("sent");
        served.write_all(body.as_bytes()).expect("sent");
        let put = read_response(&mut served);
        assert!(put.contains(" 200 "), "put {number}: {put}\n{}", server.log());
    }
    let segments = fs::read_dir(member.data().join("member/wal")).expect("the log");
    let names = segments.map(|entry| entry.expect("an entry").file_name());
    let second = names.filter(|name| name.to_string_lossy().starts_with("0000000000000001-"));
    assert_eq!(second.count(), 1, "{}", server.log());

    // The last client has to wait until other clients disconnect.
    let mut last = clients.pop().expect("there is one");
    last.set_nonblocking(true).expect("set");
    assert!(
        last.read(&mut [0]).is_err(),
        "the last client is served although others are connected"
    );
    last.set_nonblocking(false).expect("set");
    drop(clients);
    assert!(read_response(&mut last).contains("\"health\":\"true\""));
    assert!(server.ended().is_none());
    let log = server.log();
    assert!(!log.contains("failed to accept"), "{log}");
    server.stop(Stop::Term);
}

#[test]
fn a_failed_handshake_lets_another_client_connect() {
    let harness = Harness::find();
    let member = Member::new("descriptors-tls");
    let harness = with_descriptor_limit(harness, &member, LIMIT);
    let url = member.endpoint().replace("http:", "https:");
    let flags = [
        format!("--listen-client-urls={url}"),
        format!("--advertise-client-urls={url}"),
        "--auto-tls".to_string(),
    ];
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let server = member.spawn(&harness, Program::Mainstay("3.7"), &flags);
    eventually("it listens", || {
        TcpStream::connect(("127.0.0.1", member.client_port())).ok()
    });
    let mut clients: Vec<TcpStream> = (0..CLIENTS).map(|_| connect_and_ask(&member)).collect();
    for client in &mut clients {
        // The server may send an alert before it closes the connection.
        match client.read_to_end(&mut Vec::new()) {
            Ok(_) => {}
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "{error}"),
        }
    }
    server.stop(Stop::Term);
}

#[test]
fn a_descriptor_limit_without_room_for_clients_is_refused() {
    let harness = Harness::find();
    let member = Member::new("descriptors-few");
    let harness = with_descriptor_limit(harness, &member, 150);
    let mut server = member.spawn(&harness, Program::Mainstay("3.7"), &[]);
    assert!(!server.wait().success());
    let log = server.log();
    let last = log.lines().last().unwrap_or_default();
    for part in [
        "\"level\":\"fatal\"",
        "\"msg\":\"file descriptor limit of etcd process is too low; please set higher\"",
        "\"limit\":150",
        "\"recommended-limit\":150",
    ] {
        assert!(last.contains(part), "{part}: {last}");
    }
}
