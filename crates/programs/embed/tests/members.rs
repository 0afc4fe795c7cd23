//! Tests of embedded members. All cases run in a single test, because the final check for leaked threads and file
//! descriptors looks at the whole process.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use api::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, watch_request};
use client::{Client, Config, Keepalive};
use mainstay_server::Member;

/// The timeout for every wait in this test. It only expires if the library is broken.
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn members_serve_clients_and_leave_nothing_behind() {
    let before = resources();
    a_member_stops_while_clients_are_connected().await;
    a_given_directory_keeps_its_data().await;
    a_cluster_survives_the_stop_of_one_member_and_of_all().await;
    wrong_settings_are_errors();
    eventually(async || match resources() {
        after if after == before => Ok(()),
        after => Err(format!("before: {before:?}, after: {after:?}")),
    })
    .await;
}

async fn a_member_stops_while_clients_are_connected() {
    let backups = tempfile::tempdir().unwrap();
    // Enable the features that start extra threads, so that the leak check covers them too.
    let member = Member::builder()
        .flag(format!("--backup-target={}", backups.path().display()))
        .flag("--enable-distributed-tracing")
        .flag("--emulated-version=3.6")
        .start()
        .unwrap();
    let address = member.endpoint().replace("http://", "");
    for (path, expected) in [
        ("/version", "\"3.6."),
        ("/console/", "200 OK"),
        ("/metrics", "200 OK"),
    ] {
        let (mut socket, mut page) = (TcpStream::connect(&address).unwrap(), String::new());
        write!(socket, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
        socket.read_to_string(&mut page).unwrap();
        assert!(page.contains(expected), "{page}");
    }
    let mut unfinished = TcpStream::connect(&address).unwrap();
    write!(
        unfinished,
        "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n"
    )
    .unwrap();
    let client = connect(&member).await;
    let mut watch = client.stream("/etcdserverpb.Watch/Watch", &[]).await.unwrap();
    let create = WatchCreateRequest {
        key: "key".into(),
        ..Default::default()
    };
    let request_union = Some(watch_request::RequestUnion::CreateRequest(create));
    watch.send(&WatchRequest { request_union }).unwrap();
    watch.next().await.unwrap().unwrap();
    put(&member, "watched").await;
    watch.next().await.unwrap().unwrap();

    let dir = member.data_dir().to_owned();
    drop(member);
    assert!(!dir.exists());
    let ended = async { while let Ok(Some(_)) = watch.next().await {} };
    tokio::time::timeout(TIMEOUT, ended).await.unwrap();
}

async fn a_given_directory_keeps_its_data() {
    let dir = tempfile::tempdir().unwrap();
    let builder = Member::builder()
        .data_dir(dir.path().join("data"))
        .flag("--name=given");
    let first = builder.start().unwrap();
    put(&first, "kept").await;
    assert!(builder.start().unwrap_err().to_string().contains("is in use"));
    drop(first);
    assert_value(&builder.start().unwrap(), "kept").await;
    let secure = builder.client_tls().flag("--auto-tls").start().unwrap();
    assert!(secure.endpoint().starts_with("https://"));
    assert_value(&secure, "kept").await;
}

async fn a_cluster_survives_the_stop_of_one_member_and_of_all() {
    let mut members = Member::builder().start_cluster(3).unwrap();
    members[0].stop().unwrap();
    assert!(members[0].wait_until_ready().is_err());
    put(&members[1], "replicated").await;
    members.iter_mut().try_for_each(Member::stop).unwrap();
    members.iter_mut().try_for_each(Member::restart).unwrap();
    members[0].wait_until_ready().unwrap();
    assert_value(&members[0], "replicated").await;
}

fn wrong_settings_are_errors() {
    for (flag, expected) in [
        ("--unknown", "not defined"),
        ("--version", "start no member"),
        ("--data-dir=x", "remove --data-dir"),
        ("--initial-cluster=other=http://127.0.0.1:1", "m1"),
    ] {
        let builder = Member::builder().flag("--enable-distributed-tracing").flag(flag);
        let error = builder.start().unwrap_err().to_string();
        assert!(error.contains(expected), "{flag}: {error}");
    }
    assert!(Member::builder().data_dir("x").start_cluster(3).is_err());
}

/// The threads, descriptors and signal handlers of this process.
fn resources() -> Vec<String> {
    let entries = |dir| fs::read_dir(dir).unwrap().flatten().map(|entry| entry.path());
    let threads = entries("/proc/self/task").flat_map(|task| fs::read_to_string(task.join("comm")));
    let files = entries("/proc/self/fd")
        .flat_map(fs::read_link)
        .map(|path| path.display().to_string());
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let caught = status
        .lines()
        .find_map(|line| line.strip_prefix("SigCgt:"))
        .unwrap();
    // Ignore signals 32 and up, which the C library uses for its own threading.
    let caught = u64::from_str_radix(caught.trim(), 16).unwrap() & 0x7fff_ffff;
    threads
        .chain(files)
        .chain([format!("signals {caught:x}")])
        .collect()
}

async fn connect(member: &Member) -> Client {
    let mut security = client::Security::default();
    security.info.insecure_skip_verify = true;
    let config = Config {
        endpoints: vec![member.endpoint().to_owned()],
        dial_timeout: TIMEOUT,
        keepalive: Keepalive {
            time: Duration::ZERO,
            timeout: TIMEOUT,
            without_calls: false,
        },
        security,
        identity: None,
        receive_bytes_max: 1 << 20,
    };
    Client::connect(&config, None).await.unwrap()
}

async fn put(member: &Member, value: &'static str) {
    let request = PutRequest {
        key: "key".into(),
        value: value.into(),
        ..Default::default()
    };
    let client = connect(member).await;
    eventually(async || client.unary("/etcdserverpb.KV/Put", &request).await).await;
}

async fn assert_value(member: &Member, value: &str) {
    let request = RangeRequest {
        key: "key".into(),
        ..Default::default()
    };
    let client = connect(member).await;
    let response = eventually(async || client.unary("/etcdserverpb.KV/Range", &request).await).await;
    assert!(String::from_utf8_lossy(&response).contains(value), "{response:?}");
}

/// Repeats an attempt until it succeeds. Any request may fail during an election.
async fn eventually<T, E: std::fmt::Debug>(attempt: impl AsyncFn() -> Result<T, E>) -> T {
    let start = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(start.elapsed() < TIMEOUT, "{error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
