//! Calls to other members: reuse of connections, and limits on the calls in flight.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use raft::MessageKind;
use rafthttp::{Call, CallError, Count, HttpResponse, Purpose};
use types::MemberId;

use crate::common::{self, Member};

const TIMEOUT: Duration = Duration::from_secs(60);

fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (listener, url)
}

/// Reads the head of a request and returns its first line, or `None` if the client has closed the connection.
fn read_head(reader: &mut BufReader<TcpStream>) -> Option<String> {
    let mut first = String::new();
    if reader.read_line(&mut first).unwrap() == 0 {
        return None;
    }
    let mut line = String::new();
    while line != "\r\n" {
        line.clear();
        reader.read_line(&mut line).unwrap();
    }
    Some(first)
}

fn respond(stream: &mut TcpStream, body: &str) {
    let len = body.len();
    write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {len}\r\n\r\n{body}").unwrap();
}

fn start_call(member: &Member, url: &str, call: Call) -> Receiver<Result<HttpResponse, CallError>> {
    let (sender, receiver) = channel();
    let url = api::url::parse_list(url).unwrap().remove(0);
    let then = move |response| drop(sender.send(response));
    member.transport.call(url, call, then);
    receiver
}

#[test]
fn consecutive_calls_share_a_connection() {
    let (listener, url) = listen();
    let one = Member::start(1);
    let serve = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut reader = BufReader::new(stream.try_clone().unwrap());
        for number in 0..5 {
            read_head(&mut reader).unwrap();
            respond(&mut stream, &number.to_string());
        }
        // Close the connection without a response, as a server does with a connection that it considers idle.
        drop((stream, reader));
        let (mut stream, _) = listener.accept().unwrap();
        let mut reader = BufReader::new(stream.try_clone().unwrap());
        read_head(&mut reader).unwrap();
        respond(&mut stream, "again");
    });
    for number in 0..5 {
        let found = one.call(&url, Call::get("/version", TIMEOUT)).unwrap();
        assert_eq!(found.body, number.to_string());
    }
    // The server has closed the connection, but the client may not have noticed yet, so retry until a call succeeds.
    let last = loop {
        match one.call(&url, Call::get("/version", TIMEOUT)) {
            Ok(found) => break found.body,
            // The client sent this request on the old connection, just before that was closed.
            Err(error) => assert!(matches!(error, CallError::Failed(_)), "{error}"),
        }
    };
    assert_eq!(last, "again");
    serve.join().unwrap();
}

#[test]
fn a_call_is_not_repeated_after_it_was_sent() {
    let (listener, url) = listen();
    let one = Member::start(1);
    let serve = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut reader = BufReader::new(stream.try_clone().unwrap());
        read_head(&mut reader).unwrap();
        respond(&mut stream, "");
        // The second request gets no response.
        read_head(&mut reader).unwrap();
        drop((stream, reader));
        listener.set_nonblocking(true).unwrap();
        listener.accept().map(drop).map_err(|error| error.kind())
    });
    one.call(&url, Call::get("/a", TIMEOUT)).unwrap();
    let error = one.call(&url, Call::get("/b", TIMEOUT)).unwrap_err();
    assert_eq!(error, CallError::Failed("EOF".into()));
    assert_eq!(serve.join().unwrap(), Err(std::io::ErrorKind::WouldBlock));
}

#[test]
fn calls_without_a_response_do_not_block_other_purposes_and_members() {
    let (listener, url) = listen();
    let (one, other) = (Member::start(1), Member::start(2));
    let of = |purpose, method, path| Call {
        purpose,
        method,
        ..Call::get(path, TIMEOUT)
    };
    let requests: Vec<_> = (0..300)
        .map(|_| start_call(&one, &url, of(Purpose::ClientRequest, "GET", "/question")))
        .collect();
    // At most 256 calls can be in flight or queued, so the remaining calls are refused at once.
    for refused in &requests[256..] {
        assert_eq!(refused.recv_timeout(TIMEOUT).unwrap(), Err(CallError::Busy));
    }
    let renewed = start_call(&one, &url, of(Purpose::Renewal, "POST", "/leases"));
    let checked = start_call(&one, &url, of(Purpose::Internal, "GET", "/version"));
    let elsewhere = start_call(&one, &other.url(), of(Purpose::ClientRequest, "GET", "/question"));
    let found = elsewhere.recv_timeout(TIMEOUT).unwrap().unwrap();
    assert_eq!(found.body, "GET /question b\"\"");
    let mut silent = Vec::new();
    let mut answered = 0;
    while answered < 2 {
        let (mut stream, _) = listener.accept().unwrap();
        let mut reader = BufReader::new(stream.try_clone().unwrap());
        let first = read_head(&mut reader).unwrap();
        if first.starts_with("GET /question ") {
            silent.push(stream);
            assert!(silent.len() <= 16, "one connection for each call in flight");
        } else {
            respond(&mut stream, first.split(' ').nth(1).unwrap());
            answered += 1;
        }
    }
    assert_eq!(renewed.recv_timeout(TIMEOUT).unwrap().unwrap().body, "/leases");
    assert_eq!(checked.recv_timeout(TIMEOUT).unwrap().unwrap().body, "/version");
    let waiting = requests[..256].iter();
    assert!(waiting.filter(|request| request.try_recv().is_ok()).count() == 0);
}

#[test]
fn renewals_that_wait_get_more_connections() {
    let (listener, url) = listen();
    let one = Member::start(1);
    let (arrivals, arrived) = channel();
    std::thread::spawn(move || {
        for (number, stream) in listener.incoming().enumerate() {
            let (arrivals, mut reader) = (arrivals.clone(), BufReader::new(stream.unwrap()));
            std::thread::spawn(move || {
                while read_head(&mut reader).is_some() {
                    let _ = arrivals.send((number, reader.get_ref().try_clone().unwrap()));
                }
            });
        }
    });
    let renew = || {
        let call = Call {
            purpose: Purpose::Renewal,
            ..Call::get("/leases", TIMEOUT)
        };
        start_call(&one, &url, call)
    };
    (0..50).for_each(|_| drop(renew()));
    // Start a new call after each response, so that there are always calls waiting. That must make the pool open more
    // connections than its initial limit.
    let started = std::time::Instant::now();
    for (number, mut stream) in arrived.iter().take_while(|(number, _)| *number < 19) {
        assert!(started.elapsed() < TIMEOUT / 2, "connection {number}");
        respond(&mut stream, "");
        renew();
    }
}

/// Reads a request with a body and returns the body, or `None` if the client has closed the connection.
fn read_whole(reader: &mut BufReader<TcpStream>) -> Option<Vec<u8>> {
    let (mut line, mut length) = (String::new(), 0);
    while line != "\r\n" {
        line.clear();
        if reader.read_line(&mut line).unwrap() == 0 {
            return None;
        }
        let header = line.to_ascii_lowercase();
        if let Some(value) = header.strip_prefix("content-length:") {
            length = value.trim().parse().unwrap();
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).unwrap();
    Some(body)
}

/// The test server never closes a connection, so reaching the end of the stream proves that the client closed it.
#[test]
fn idle_connections_are_closed() {
    let (listener, url) = listen();
    let one = Member::start(1);
    let is_closed = |first: Option<Receiver<Result<HttpResponse, CallError>>>, status: &str| {
        let (mut stream, _) = listener.accept().unwrap();
        let mut reader = BufReader::new(stream.try_clone().unwrap());
        read_whole(&mut reader).unwrap();
        write!(stream, "HTTP/1.1 {status}\r\n\r\n").unwrap();
        if let Some(asked) = first {
            asked.recv_timeout(TIMEOUT).unwrap().unwrap();
        }
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        assert_eq!(read_head(&mut reader), None);
    };
    let asked = start_call(&one, &url, Call::get("/version", TIMEOUT));
    is_closed(Some(asked), "200 OK\r\nContent-Length: 0");
    common::add_remote(&one, 2, &url);
    one.send(common::append(2, 1, 1, 1));
    is_closed(None, "204 No Content");
}

/// When a connection breaks, the sender can't know whether the message arrived. That makes a retry unsafe for
/// proposals, although other messages may be sent twice.
#[test]
fn a_proposal_is_sent_only_once() {
    let (listener, url) = listen();
    let one = Member::start(1);
    common::add_remote(&one, 2, &url);
    // Send four messages, so that the pipeline opens all four of its connections and keeps them for reuse.
    for number in 1..=4 {
        one.send(common::append(2, 1, number, 1));
    }
    let streams: Vec<TcpStream> = (0..4)
        .map(|_| {
            let (stream, _) = listener.accept().unwrap();
            read_whole(&mut BufReader::new(stream.try_clone().unwrap())).unwrap();
            stream
        })
        .collect();
    let (proposals, seen) = channel();
    let serve = move |stream: TcpStream| {
        let proposals = proposals.clone();
        std::thread::spawn(move || {
            let mut reader = BufReader::new(stream);
            // The request gets no response.
            if let Some(body) = read_whole(&mut reader) {
                proposals.send(body).unwrap();
            }
        });
    };
    for mut stream in streams {
        write!(stream, "HTTP/1.1 204 No Content\r\n\r\n").unwrap();
        serve(stream);
    }
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            serve(stream.unwrap());
        }
    });
    one.handler.wait("the responses", |record| {
        let is_sent = |count: &&Count| matches!(count, Count::Sent(MemberId(2), _));
        (record.counts.iter().filter(is_sent).count() == 4).then_some(())
    });
    let mut proposal = common::append(2, 1, 0, 1);
    proposal.kind = MessageKind::Propose;
    one.send(proposal);
    // Wait until the peer is reported as unreachable. The pipeline doesn't retry after that, so the count below is
    // final.
    one.handler.wait("the failure", |record| {
        (record.unreachable == [MemberId(2)]).then_some(())
    });
    assert_eq!(seen.try_iter().count(), 1);
}
