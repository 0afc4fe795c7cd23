//! Tests that a client can't exhaust the server's memory or starve other clients by flooding it or by never reading its
//! responses.

use super::*;

/// The beginning of every connection: the preface and empty settings.
const HELLO: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// With this limit, one connection can hold 12 MiB.
const LITTLE_MEMORY: &[&str] = &["--client-memory-limit=32MiB"];

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = u32::try_from(payload.len()).unwrap().to_be_bytes()[1..].to_vec();
    out.extend([kind, flags]);
    out.extend(stream.to_be_bytes());
    out.extend(payload);
    out
}

#[test]
fn endless_headers_close_the_connection() {
    const HEADERS: u8 = 1;
    const CONTINUATION: u8 = 9;
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), &[]);
    for payload in [
        // Frames that repeat one header over and over, using its one-byte HPACK index.
        &[0x90; 1 << 10][..],
        // Empty frames.
        &[],
    ] {
        let mut socket = TcpStream::connect(&running.client).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.write_all(HELLO).unwrap();
        socket.write_all(&frame(HEADERS, 0, 1, &[0x83])).unwrap();
        // We send more than the kernel can buffer, so a write must fail if the server has cut us off.
        let piece = frame(CONTINUATION, 0, 1, payload).repeat(1 << 10);
        let is_over = (0..1 << 10).any(|_| socket.write_all(&piece).is_err());
        assert!(is_over, "the server accepts everything");
    }
    Client::connect(&running.client).put("a", "b");
    running.server.stop(TIMEOUT).unwrap();
}

fn connect(running: &Running) -> TcpStream {
    let socket = TcpStream::connect(&running.client).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

#[test]
fn calls_without_a_message_are_refused_beyond_their_memory() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), LITTLE_MEMORY);
    let memory = &running.server.common.shared.memory;
    for path in [
        "/etcdserverpb.KV/Put",
        "/v3lockpb.Lock/Lock",
        "/grpc.health.v1.Health/Watch",
    ] {
        let mut socket = connect(&running);
        let calls = (1..=12_001)
            .step_by(2)
            .flat_map(|stream| call_headers(stream, path));
        socket
            .write_all(&[HELLO, &calls.collect::<Vec<u8>>()].concat())
            .unwrap();
        read_until(&mut socket, &frame(3, 0, 12_001, &[0, 0, 0, 7]));
        Client::connect(&running.client).put("a", &"b".repeat(1 << 20));
        drop(socket);
        eventually(0, || memory.used());
    }
    running.server.stop(TIMEOUT).unwrap();
}

#[test]
fn many_connections_with_unfinished_heads_are_evicted_in_favour_of_small_ones() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), LITTLE_MEMORY);
    let mut client = Client::connect(&running.client);
    let head = format!("GET /version HTTP/1.1\r\nx: {}", "x".repeat(1_000_000));
    let sockets = [(); 40].map(|()| {
        let mut socket = connect(&running);
        // Ignore write errors, because the server may close the connection to free memory before we have sent
        // everything.
        let _ = socket.write_all(head.as_bytes());
        socket
    });
    let memory = &running.server.common.shared.memory;
    // Until every head has been read or evicted, the memory may still fill up again.
    let has_read_all = || memory.evictions() as usize + memory.used() / head.len() >= sockets.len();
    eventually(true, || {
        has_read_all() && memory.evictions() > 0 && memory.used() < 30 << 20
    });
    client.put("a", "b");
    let health = "GET /health HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
    assert!(http(&running.client, health).1.contains("true"));
    drop((sockets, client));
    running.server.stop(TIMEOUT).unwrap();
}

/// Go clients send pings to measure bandwidth. The server delays its reply to them, but must send it eventually even if
/// there is no other traffic.
#[test]
fn a_ping_without_other_traffic_gets_its_response() {
    const PING: u8 = 6;
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), &[]);
    let mut socket = TcpStream::connect(&running.client).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.write_all(HELLO).unwrap();
    for payload in [b"12345678", &[2, 4, 16, 16, 9, 14, 7, 7]] {
        socket.write_all(&frame(PING, 0, 0, payload)).unwrap();
        read_until(&mut socket, &frame(PING, 1, 0, payload));
    }
    drop(socket);
    running.server.stop(TIMEOUT).unwrap();
}

/// Reads from the server until the data ends with `wanted`, and returns everything that was read.
fn read_until(socket: &mut TcpStream, wanted: &[u8]) -> Vec<u8> {
    let mut received = Vec::new();
    while !received.ends_with(wanted) {
        let mut byte = [0];
        socket.read_exact(&mut byte).unwrap();
        received.extend(byte);
    }
    received
}

/// Starts a server, sends it `frames`, and returns its output up to and including `wanted`.
fn exchange(frames: &[u8], wanted: &[u8]) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), LITTLE_MEMORY);
    let mut socket = TcpStream::connect(&running.client).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.write_all(&[HELLO, frames].concat()).unwrap();
    let received = read_until(&mut socket, wanted);
    drop(socket);
    running.server.stop(TIMEOUT).unwrap();
    received
}

#[test]
fn http_requests_that_repeat_a_large_header_are_refused_beyond_a_limit() {
    let post = &b"\x83\x86\x04\x0c/v3/kv/range"[..];
    // The first request adds a header of 3,711 bytes to the HPACK table. Each later request repeats that header 17
    // times, at one byte per repetition.
    let mut frames = frame(1, 4, 1, &[post, b"\x40\x01x\x7f\x80\x1c", &[b'a'; 3711]].concat());
    for stream in (3..=1201).step_by(2) {
        frames.extend(frame(1, 4, stream, &[post, &[0xbe; 17]].concat()));
    }
    let refused_stream = frame(3, 0, 1201, &[0, 0, 0, 7]);
    exchange(&frames, &refused_stream);
}

#[test]
fn a_health_watch_responds_only_to_its_first_message() {
    let head = b"\x83\x86\x04\x1c/grpc.health.v1.Health/Watch\x0f\x10\x10application/grpc";
    // 5,001 zero bytes are a thousand empty gRPC messages of five bytes each, followed by a truncated message that ends
    // the call.
    let frames = [frame(1, 4, 1, head), frame(0, 1, 1, &[0; 5001])].concat();
    assert!(exchange(&frames, b"unexpected EOF").len() < 1000);
}

#[test]
fn incomplete_messages_are_refused_beyond_their_memory() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), LITTLE_MEMORY);
    let mut client = Client::connect(&running.client);
    let mut requests = client.requests.clone();
    let incomplete = framed(&vec![0; 2 << 20]).slice(..2 << 20);
    let flood = async {
        let mut calls = tokio::task::JoinSet::new();
        for _ in 0..8 {
            requests = requests.ready().await.unwrap();
            let request = Client::request("/etcdserverpb.KV/Put").header("content-type", "application/grpc");
            let (response, mut send) = requests.send_request(request.body(()).unwrap(), false).unwrap();
            send.send_data(incomplete.clone(), false).unwrap();
            calls.spawn(async { (response.await, send) });
        }
        end_of(calls.join_next().await.unwrap().unwrap().0.unwrap().headers())
    };
    let end = client
        .runtime
        .block_on(async { tokio::time::timeout(TIMEOUT, flood).await });
    assert_eq!(end.unwrap(), (8, "etcdserver: too many requests".to_owned()));
    // The memory is freed once the server has received the resets of the other calls.
    let put = pb::PutRequest {
        key: "a".into(),
        value: vec![0; 1 << 20].into(),
        ..Default::default()
    };
    eventually(Ok(()), || {
        client
            .unary::<pb::PutResponse>("/etcdserverpb.KV/Put", &put)
            .map(drop)
    });
    drop(client);
    running.server.stop(TIMEOUT).unwrap();
}

/// The body has more renewals than the stream accepts at once, so the gateway has to pause reading and resume later.
#[test]
fn a_json_stream_responds_to_each_request_of_a_long_body() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), &[]);
    let request = Client::request("/v3/lease/keepalive").body(()).unwrap();
    let (_, lines) = Client::connect(&running.client).plain(request, &r#"{"ID":1}"#.repeat(3000), usize::MAX);
    assert_eq!(lines.matches(r#""ID":"1""#).count(), 3000);
    running.server.stop(TIMEOUT).unwrap();
}

#[test]
fn each_http_chunk_of_a_json_stream_has_one_response() {
    use std::io::{Read as _, Write as _};
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), &[]);
    let body = r#"{"ID":1}"#.repeat(100);
    let head = format!(
        "POST /v3/lease/keepalive HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {}",
        body.len()
    );
    let (mut socket, mut response) = (
        std::net::TcpStream::connect(&running.client).unwrap(),
        String::new(),
    );
    socket
        .write_all(format!("{head}\r\n\r\n{body}").as_bytes())
        .unwrap();
    socket.read_to_string(&mut response).unwrap();
    assert_eq!(response.matches("}\n\r\n").count(), 100);
    running.server.stop(TIMEOUT).unwrap();
}

/// The headers of a gRPC call.
fn call_headers(stream: u32, path: &str) -> Vec<u8> {
    let length = [u8::try_from(path.len()).unwrap()];
    let block = [
        b"\x83\x86\x04",
        &length[..],
        path.as_bytes(),
        b"\x0f\x10\x10application/grpc",
    ];
    frame(1, 4, stream, &block.concat())
}

#[test]
fn a_stream_with_many_messages_lets_other_calls_run() {
    // Each message creates a watcher of the key `k`, and gets a response of about 40 bytes.
    let creations = framed(b"\x0a\x03\x0a\x01k").repeat(1000);
    let frames = [
        call_headers(1, "/etcdserverpb.Watch/Watch"),
        frame(0, 0, 1, &creations),
        call_headers(3, "/no.such/Method"),
    ];
    assert!(exchange(&frames.concat(), b"unknown service").len() < 10_000);
}

#[test]
fn the_messages_of_open_streams_are_refused_beyond_their_memory() {
    // A lease renewal that is padded with an unknown protobuf field of 2,000,000 bytes.
    let request = [&b"\x7a\x80\x89\x7a"[..], &[0; 2_000_000]].concat();
    let message = super::compression::zipped(&request);
    let mut frames = Vec::new();
    for stream in (1..20).step_by(2) {
        let mut headers = call_headers(stream, "/etcdserverpb.Lease/LeaseKeepAlive").split_off(9);
        headers.extend(b"\x00\x0dgrpc-encoding\x04gzip");
        frames.extend(frame(1, 4, stream, &headers));
        frames.extend(
            message
                .chunks(16 << 10)
                .flat_map(|part| frame(0, 0, stream, part)),
        );
    }
    exchange(&frames, b"etcdserver: too many requests");
}

#[test]
fn pages_that_a_client_does_not_read_are_refused_while_memory_is_short() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), LITTLE_MEMORY);
    let memory = &running.server.common.shared.memory;
    let _others = memory.reserve(budget::Purpose::Responses, 20 << 20);
    let mut socket = TcpStream::connect(&running.client).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.write_all(HELLO).unwrap();
    // The client never opens its flow-control window, so the responses pile up.
    for stream in (1..=99).step_by(2) {
        let post = frame(1, 5, stream, b"\x83\x86\x04\x08/metrics");
        socket.write_all(&post).unwrap();
    }
    let refused_stream = frame(3, 0, 99, &[0, 0, 0, 7]);
    read_until(&mut socket, &refused_stream);
    drop(socket);
    running.server.stop(TIMEOUT).unwrap();
}

#[test]
fn a_websocket_that_does_not_read_its_pongs_cannot_send_more_pings() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), &[]);
    let mut socket = TcpStream::connect(&running.client).unwrap();
    let upgrade =
        "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: AA==";
    write!(socket, "GET /v3/watch HTTP/1.1\r\nhost: x\r\n{upgrade}\r\n\r\n").unwrap();
    assert!(read_until(&mut socket, b"\r\n\r\n").starts_with(b"HTTP/1.1 101"));
    socket
        .set_write_timeout(Some(Duration::from_millis(500)))
        .unwrap();
    // We try to send 130 MB of pings, which is more than the kernel can buffer in both directions together.
    let pings = [&b"\x89\xfd\0\0\0\0"[..], &[0; 125]].concat().repeat(1000);
    assert!((0..1000).any(|_| socket.write_all(&pings).is_err()));
    drop(socket);
    running.server.stop(TIMEOUT).unwrap();
}

#[test]
fn unfinished_json_bodies_are_refused_beyond_their_memory() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), LITTLE_MEMORY);
    let client = Client::connect(&running.client);
    let mut requests = client.requests.clone();
    let body = Bytes::from(format!("{}{{}}", " ".repeat(3 << 20)));
    let flood = async {
        let mut open = Vec::new();
        for _ in 0..6 {
            requests = requests.ready().await.unwrap();
            let request = Client::request("/v3/maintenance/status").body(()).unwrap();
            let (response, mut send) = requests.send_request(request, false).unwrap();
            send.send_data(body.clone(), false).unwrap();
            // Wait until the body has been sent, which is when the stream has send capacity again.
            send.reserve_capacity(1);
            std::future::poll_fn(|cx| send.poll_capacity(cx)).await;
            send.reserve_capacity(0);
            open.push((response, send));
        }
        let (response, mut send) = open.remove(4);
        send.send_data(Bytes::new(), true).unwrap();
        response.await.unwrap().status()
    };
    let status = client
        .runtime
        .block_on(async { tokio::time::timeout(TIMEOUT, flood).await });
    assert_eq!(status.unwrap(), 429);
    drop(client);
    running.server.stop(TIMEOUT).unwrap();
}

#[test]
fn a_long_health_check_is_refused() {
    let frames = [
        call_headers(1, "/grpc.health.v1.Health/Watch"),
        frame(0, 0, 1, &framed(&[0; 2000])),
    ];
    exchange(&frames.concat(), b"larger than max (2000 vs. 1024)");
}

#[test]
fn lists_that_a_client_does_not_read_do_not_block_its_later_ones() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), &[]);
    let mut client = Client::connect(&running.client);
    for key in ["a1", "a2", "a3"] {
        client.put(key, &"v".repeat(200_000));
    }
    // Use up the budget for buffered responses, so that all large responses are sent in pieces from now on.
    let memory = &running.server.common.shared.memory;
    let _others = memory.reserve(budget::Purpose::Responses, memory.limit() / 32);
    let mut socket = TcpStream::connect(&running.client).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.write_all(HELLO).unwrap();
    // The client never opens its flow-control window, so the responses pile up.
    for stream in (1..=21).step_by(2) {
        let from_a_to_b = frame(0, 1, stream, &framed(b"\x0a\x01a\x12\x01b"));
        let call = [call_headers(stream, "/etcdserverpb.KV/Range"), from_a_to_b];
        socket.write_all(&call.concat()).unwrap();
    }
    // Wait for the HEADERS frame of the last response, identified by its type, flags and stream ID.
    read_until(&mut socket, &[1, 4, 0, 0, 0, 21]);
    drop((socket, client));
    running.server.stop(TIMEOUT).unwrap();
}

#[test]
fn stalled_streams_do_not_block_other_calls_of_their_connection() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), &[]);
    let mut client = Client::connect(&running.client);
    let mut requests = client.requests.clone();
    // Each call observes the election `a`, and sends a megabyte of junk after its request.
    let body = Bytes::from([&framed(b"\x0a\x01a")[..], &[0; 1_000_000]].concat());
    let flood = async {
        let mut open = Vec::new();
        for _ in 0..20 {
            requests = requests.ready().await.unwrap();
            let request =
                Client::request("/v3electionpb.Election/Observe").header("content-type", "application/grpc");
            let (response, mut send) = requests.send_request(request.body(()).unwrap(), false).unwrap();
            send.send_data(body.clone(), false).unwrap();
            // Wait until the body has been sent, which is when the stream has send capacity again.
            send.reserve_capacity(1);
            std::future::poll_fn(|cx| send.poll_capacity(cx)).await;
            open.push((response, send));
        }
        open
    };
    let timed = async { tokio::time::timeout(TIMEOUT, flood).await };
    let open = client.runtime.block_on(timed).unwrap();
    client.put("a", &"b".repeat(1 << 20));
    drop((open, client));
    running.server.stop(TIMEOUT).unwrap();
}

#[test]
fn an_idle_client_may_ping_at_the_allowed_rate() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), &["--grpc-keepalive-min-time=1ns"]);
    let mut socket = TcpStream::connect(&running.client).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.write_all(HELLO).unwrap();
    for number in 0..10 {
        socket.write_all(&frame(6, 0, 0, &[number; 8])).unwrap();
        read_until(&mut socket, &frame(6, 1, 0, &[number; 8]));
    }
    drop(socket);
    running.server.stop(TIMEOUT).unwrap();
}

/// Connects with an initial flow-control window of zero, so the server can't send response data on a stream until the
/// client opens its window.
fn connect_with_closed_windows(running: &Running) -> TcpStream {
    let mut socket = connect(running);
    let settings = frame(4, 0, 0, &[0, 4, 0, 0, 0, 0]);
    socket.write_all(&[HELLO, &settings, &widen(0)].concat()).unwrap();
    socket
}

fn widen(stream: u32) -> Vec<u8> {
    frame(8, 0, stream, &(1u32 << 20).to_be_bytes())
}

fn data_frames(stream: u32, bytes: &[u8]) -> Vec<u8> {
    let frames = bytes.chunks(16 << 10).map(|part| frame(0, 0, stream, part));
    frames.collect::<Vec<_>>().concat()
}

#[test]
fn stalled_streams_are_reset_when_they_hold_the_memory_of_their_connection() {
    fn get_a(stream: u32) -> Vec<u8> {
        let request = frame(0, 1, stream, &framed(b"\x0a\x01a"));
        [call_headers(stream, "/etcdserverpb.KV/Range"), request].concat()
    }
    fn half_a_put(stream: u32) -> Vec<u8> {
        let half = data_frames(stream, &framed(&[0; 200_000])[..100_000]);
        [call_headers(stream, "/etcdserverpb.KV/Put"), half].concat()
    }
    fn half_a_json_body(stream: u32) -> Vec<u8> {
        let head = frame(1, 4, stream, b"\x83\x86\x04\x0a/v3/kv/put");
        [head, data_frames(stream, &[b'['; 100_000])].concat()
    }
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), LITTLE_MEMORY);
    let memory = &running.server.common.shared.memory;
    Client::connect(&running.client).put("a", &format!("{}end", "v".repeat(100_000)));
    for stalled in [get_a, half_a_put, half_a_json_body] {
        let mut socket = connect_with_closed_windows(&running);
        for stream in (1..160).step_by(2) {
            socket.write_all(&stalled(stream)).unwrap();
        }
        let internal_error = frame(3, 0, 1, &[0, 0, 0, 2]);
        read_until(&mut socket, &internal_error);
        eventually(true, || memory.used() < 6 << 20);
        socket.write_all(&[get_a(161), widen(161)].concat()).unwrap();
        read_until(&mut socket, b"vend");
    }
    running.server.stop(TIMEOUT).unwrap();
}

#[test]
fn requests_that_pile_up_behind_backpressure_are_charged_but_not_refused() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), LITTLE_MEMORY);
    let memory = &running.server.common.shared.memory;
    let _others = memory.reserve(budget::Purpose::Responses, 21 << 20);
    let mut socket = connect_with_closed_windows(&running);
    // Send 600 renewals, each padded with an unknown field of 1,000 bytes. A final renewal has a distinctive lease ID,
    // by which we recognize the last response.
    let padded = framed(&[&b"\x7a\xe8\x07"[..], &[0; 1000]].concat());
    let renewals = [&padded.repeat(600)[..], &framed(b"\x08\xb9\xe0\x01")].concat();
    let frames = [
        call_headers(1, "/etcdserverpb.Lease/LeaseKeepAlive"),
        data_frames(1, &renewals),
        widen(1),
    ];
    socket.write_all(&frames.concat()).unwrap();
    read_until(&mut socket, b"\x10\xb9\xe0\x01");
    assert!(memory.total_for(budget::Purpose::Requests) > 150_000);
    drop(socket);
    running.server.stop(TIMEOUT).unwrap();
}

#[test]
fn sockets_count_as_anonymous_until_their_handshake_has_ended() {
    let dir = tempfile::tempdir().unwrap();
    let tls = ["--listen-client-urls=https://127.0.0.1:0", "--auto-tls"];
    let running = start(dir.path(), &[LITTLE_MEMORY, &tls].concat());
    // All anonymous connections share 8 MiB, and we reserve nearly all of it here. If a socket that is still in its TLS
    // handshake also counts as anonymous, opening one exceeds the limit and evicts our reservation.
    let anonymous = running.server.common.shared.memory.child();
    let _held = anonymous.reserve(budget::Purpose::Requests, (15 << 19) - 1000);
    assert!(!anonymous.is_evicted());
    let socket = connect(&running);
    eventually(true, || anonymous.is_evicted());
    drop(socket);
    running.server.stop(TIMEOUT).unwrap();
}
