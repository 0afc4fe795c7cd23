//! Targets for the bytes that clients and other members send.

use std::task::{Context, Poll, Waker};

use api::method::Method;
use bytes::Bytes;
use http2::{Connection, Event, HeaderBlock, Limits, Reason};
use listener::framing::Joiner;
use listener::route::Route;
use member::LeaderRequest;
use rafthttp::protobuf::{self, Received};
use rafthttp::{HttpResponse, message_codec, msgappv2_codec};
use types::{LeaseId, MemberId};

use crate::input::Input;
use crate::{peer_codec, protojson};

/// The input is a raft message, or one of the two kinds of stream. A decoded message must survive a round trip.
pub fn raft_codecs(data: &[u8]) {
    let check = |received: Received| {
        if let Received::Message(message) = &received {
            assert_eq!(protobuf::decode(protobuf::encode(message).into()), Ok(received));
        }
    };
    let mut input = Input(data);
    match input.byte() % 3 {
        0 => protobuf::decode(Bytes::copy_from_slice(input.0))
            .into_iter()
            .for_each(check),
        1 => {
            let mut decoder = message_codec::Decoder::new(message_codec::MESSAGE_BYTES_MAX);
            decoder.push(input.0);
            std::iter::from_fn(|| decoder.next_message().ok()?).for_each(check);
        }
        _ => {
            let mut decoder = msgappv2_codec::Decoder::new(MemberId(1), MemberId(2));
            decoder.push(input.0);
            while let Ok(Some(_)) = decoder.next_message() {}
        }
    }
}

/// The input is the body of a request or response between members, other than a raft message.
pub fn peer_calls(data: &[u8]) {
    let mut input = Input(data);
    let kind = input.byte() % 7;
    let status = input.choose(&[200, 400, 403, 404, 408, 412, 500]);
    let response = HttpResponse {
        status,
        headers: Vec::new(),
        body: Bytes::copy_from_slice(input.0),
    };
    let read_for = |request| peer_codec::read_leader_response(request, &response);
    match kind {
        0 => _ = peer_codec::read_members(input.0),
        1 => _ = peer_codec::read_versions(input.0),
        2 => _ = peer_codec::hash_revision(input.0),
        3 => _ = peer_codec::read_hash(&response),
        4 => _ = read_for(LeaderRequest::Renew { lease: LeaseId(1) }),
        5 => {
            _ = read_for(LeaderRequest::TimeToLive {
                lease: LeaseId(1),
                keys: true,
            })
        }
        _ => _ = read_for(LeaderRequest::Promote { member: MemberId(1) }),
    }
}

/// The input is a sequence of client frames, raw client bytes and server actions.
pub fn http2(data: &[u8]) {
    let mut input = Input(data);
    let mut connection = Connection::new(Limits {
        streams_max: 4,
        header_bytes_max: 1024,
    });
    connection.receive(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0");
    let mut streams: Vec<http2::Stream> = Vec::new();
    while input.has_more() && !connection.is_finished() {
        connection.begin_turn();
        match (input.byte() % 20, streams.last()) {
            (kind @ ..=10, _) => {
                let (flags, id, payload) = (input.byte(), input.byte(), input.bytes());
                connection
                    .receive(&[&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, id], payload].concat());
            }
            (11, _) => connection.receive(input.bytes()),
            (12, _) => connection.shut_down(),
            (13, _) => connection.ping(),
            (14, Some(stream)) => _ = stream.poll_data(&mut Context::from_waker(Waker::noop())),
            (15, Some(stream)) => stream.send_data(Bytes::from(vec![0; usize::from(input.byte()) * 100])),
            (16, Some(stream)) => stream.end(Some(&HeaderBlock::response(200))),
            (17, Some(stream)) => stream.reset(Reason::Cancel),
            (18, _) => streams.reverse(),
            _ => _ = streams.pop(),
        }
        while let Some(event) = connection.next_event() {
            match event {
                Event::Request(_, stream) => streams.push(stream),
                Event::Ping(payload) => connection.pong(payload),
            }
        }
        let _ = connection.poll_write(|parts| Poll::Ready(Ok(parts.iter().map(|part| part.len()).sum())));
        connection.end_turn(Waker::noop());
    }
}

/// The input is the body of a gRPC call, in pieces. No message may exceed the limit, even after decompression.
pub fn grpc(data: &[u8]) {
    const BYTES_MAX: usize = 300;
    let (mut input, mut joiner) = (Input(data), Joiner::default());
    let encoding = input.choose(&[None, Some("gzip"), Some("identity")]);
    while input.has_more() {
        joiner.push(Bytes::copy_from_slice(input.bytes()));
        while let Some(result) = joiner.next(BYTES_MAX, encoding).transpose() {
            let Ok(message) = result else { return };
            assert!(message.len() <= BYTES_MAX);
        }
    }
}

/// Fuzzes the JSON gateway. The input selects a method and supplies a request body, which is delivered in two pieces.
pub fn gateway(data: &[u8]) {
    let mut input = Input(data);
    let mut requests = protojson::Requests::new(Route::Member(input.choose(Method::ALL)));
    for (piece, is_last) in [(input.bytes(), false), (input.0, true)] {
        requests.push(piece);
        while let Some(result) = requests.next(is_last).transpose() {
            if result.is_err() {
                return;
            }
        }
    }
}
