//! Tests with a client that writes raw frames.

use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};

use crate::frame::flag::{ACK, END_HEADERS, END_STREAM, PADDED};
use crate::frame::kind::*;
use crate::frame::{self, Frame, PREFACE, U31_MAX, flag, setting};
use crate::hpack::Decoder;
use crate::streams::{CONNECTION_WINDOW_BYTES, STALLED_BYTES_MAX, STREAM_WINDOW_BYTES};
use crate::{Connection, Event, HeaderBlock, Limits, Reason, Reset, Stream, huffman};

/// The header block of `POST /` with the scheme `http`.
const POST: &[u8] = &[0x83, 0x86, 0x84];
const LIMITS: Limits = Limits {
    streams_max: 10,
    header_bytes_max: 1000,
};

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&frame::header(kind, flags, stream, payload.len()), payload].concat()
}

fn open(stream: u32) -> Vec<u8> {
    frame(HEADERS, END_HEADERS, stream, POST)
}

fn open_with(name: &str, value: &str) -> Vec<u8> {
    frame(
        HEADERS,
        END_HEADERS,
        1,
        &HeaderBlock(POST.to_vec()).with(name, value).0,
    )
}

fn set(name: u16, value: u32) -> Vec<u8> {
    frame(
        SETTINGS,
        0,
        0,
        &[&name.to_be_bytes()[..], &value.to_be_bytes()].concat(),
    )
}

fn widen(stream: u32, increment: u32) -> Vec<u8> {
    frame(WINDOW_UPDATE, 0, stream, &increment.to_be_bytes())
}

fn number(bytes: &[u8]) -> u32 {
    u32::from_be_bytes(*bytes.first_chunk().unwrap())
}

fn frames(mut bytes: &[u8]) -> impl Iterator<Item = Frame<'_>> {
    std::iter::from_fn(move || Frame::take(&mut bytes).unwrap())
}

fn read(stream: &Stream) -> Poll<Result<Option<Bytes>, Reset>> {
    stream.poll_data(&mut Context::from_waker(Waker::noop()))
}

struct Server {
    connection: Connection,
    streams: Vec<Stream>,
    random: fastrand::Rng,
}

impl Server {
    /// Creates a server that has completed the HTTP/2 handshake. `seed` determines where its reads and writes are split
    /// into chunks.
    fn new(seed: u64) -> Server {
        Server::with(LIMITS, seed)
    }

    fn with(limits: Limits, seed: u64) -> Server {
        let mut server = Server {
            connection: Connection::new(limits),
            streams: Vec::new(),
            random: fastrand::Rng::with_seed(seed),
        };
        server.exchange(&[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat());
        server
    }

    /// Feeds `input` to the connection until all of it is processed, and returns the server's output.
    fn exchange(&mut self, mut input: &[u8]) -> Vec<u8> {
        let mut output = Vec::new();
        loop {
            self.connection.begin_turn();
            if self.connection.wants_input() {
                let count = self.random.usize(..=input.len());
                self.connection.receive(input.split_off(..count).unwrap());
            }
            while let Some(event) = self.connection.next_event() {
                match event {
                    Event::Request(_, stream) => self.streams.push(stream),
                    Event::Ping(payload) => self.connection.pong(payload),
                }
            }
            let written = self.connection.poll_write(|slices| {
                let all: Vec<&[u8]> = slices.iter().map(|slice| &slice[..]).collect();
                let all = all.concat();
                let count = self.random.usize(1..=all.len());
                output.extend_from_slice(&all[..count]);
                Poll::Ready(Ok(count))
            });
            assert!(matches!(written, Poll::Ready(Ok(()))));
            let has_work = self.connection.end_turn(Waker::noop());
            if self.connection.is_finished() || (input.is_empty() && !has_work) {
                return output;
            }
        }
    }
}

#[test]
fn each_violation_ends_its_stream_or_its_connection() {
    use Reason::*;
    let end = frame(DATA, END_STREAM, 1, b"ab");
    let full = |id| [open(id), frame(DATA, 0, id, &[0; 1 << 14]).repeat(64)].concat();
    let block = |block: &[u8]| frame(HEADERS, END_HEADERS, 1, block);
    let unfinished = frame(HEADERS, 0, 1, POST);
    let trailers = |flags, block: &[u8]| frame(HEADERS, END_HEADERS | flags, 1, block);
    let cancel = frame(RST_STREAM, 0, 1, &[0, 0, 0, 8]);
    let after_itself = [0x80, 0, 0, 1, 16];
    #[rustfmt::skip]
    let cases = [
        (GOAWAY, FrameSize, vec![frame::header(DATA, 0, 1, 16_385).to_vec()]),
        (GOAWAY, FrameSize, vec![frame(PING, 0, 0, &[0; 7])]),
        (GOAWAY, FrameSize, vec![frame(SETTINGS, 0, 0, &[0; 7])]),
        (GOAWAY, FrameSize, vec![frame(HEADERS, flag::PRIORITY, 1, POST)]),
        (GOAWAY, Protocol, vec![end.clone()]),
        (GOAWAY, Protocol, vec![open(2)]),
        (GOAWAY, Protocol, vec![open(3), frame(HEADERS, END_HEADERS | END_STREAM, 1, POST)]),
        (GOAWAY, Protocol, vec![open(1), frame(DATA, PADDED, 1, &[2, 0])]),
        (GOAWAY, Protocol, vec![unfinished.clone(), open(3)]),
        (GOAWAY, Protocol, vec![widen(0, 0)]),
        (GOAWAY, Protocol, vec![set(setting::MAX_FRAME_SIZE, 100)]),
        (GOAWAY, FlowControl, vec![widen(0, U31_MAX)]),
        (GOAWAY, FlowControl, vec![open(1), widen(1, 1), set(setting::INITIAL_WINDOW_SIZE, U31_MAX)]),
        (GOAWAY, FlowControl, (0..9).map(|n| full(2 * n + 1)).collect()),
        (GOAWAY, Compression, vec![block(&[0x80])]),
        (GOAWAY, Compression, vec![block(&[0xbe])]),
        (GOAWAY, Compression, vec![block(&[0x83, 0x20])]),
        (GOAWAY, Compression, vec![block(&[0x3f, 0xe2, 0x1f])]),
        (GOAWAY, Compression, vec![block(&[0xff; 20])]),
        (GOAWAY, EnhanceYourCalm, vec![unfinished, frame(CONTINUATION, 0, 1, &[]).repeat(300)]),
        (GOAWAY, FrameSize, vec![frame(GOAWAY, 0, 0, &[0; 7])]),
        (GOAWAY, FrameSize, vec![frame(PRIORITY, 0, 1, &[0; 4])]),
        (GOAWAY, Protocol, vec![frame(PRIORITY, 0, 1, &after_itself)]),
        (RST_STREAM, FrameSize, vec![open(1), frame(PRIORITY, 0, 1, &[0; 4])]),
        (RST_STREAM, Protocol, vec![open(1), frame(PRIORITY, 0, 1, &after_itself)]),
        (RST_STREAM, Protocol, vec![trailers(flag::PRIORITY, &[&after_itself, POST].concat())]),
        (RST_STREAM, Protocol, vec![open(1), widen(1, 0)]),
        (RST_STREAM, Protocol, vec![open(1), trailers(0, b"\0\x01a\x01b")]),
        (RST_STREAM, Protocol, vec![open(1), trailers(END_STREAM, b"\0\x01A\x01b")]),
        (RST_STREAM, Protocol, vec![open(1), trailers(END_STREAM, POST)]),
        (RST_STREAM, StreamClosed, vec![open(1), end.clone(), trailers(END_STREAM, POST)]),
        (RST_STREAM, StreamClosed, vec![open(1), cancel.clone(), end.clone(), end.clone()]),
        (RST_STREAM, StreamClosed, vec![open(1), cancel, trailers(END_STREAM, &[])]),
        // Frames that were in flight when the server reset their stream are ignored.
        (RST_STREAM, Protocol, vec![block(&POST[1..]), end.clone(), trailers(END_STREAM, &[])]),
        (RST_STREAM, Protocol, vec![block(&POST[1..])]),
        (RST_STREAM, Protocol, vec![open_with(":path", "/again")]),
        (RST_STREAM, Protocol, vec![open_with("Token", "a")]),
        (RST_STREAM, Protocol, vec![open_with("token", "a\nb")]),
        (RST_STREAM, Protocol, vec![open_with("connection", "close")]),
        (RST_STREAM, Protocol, vec![open_with("content-length", "1"), end.clone()]),
        (RST_STREAM, Protocol, vec![open_with("content-length", "3"), end.clone()]),
        (RST_STREAM, NoError, vec![open_with("token", &"a".repeat(1000))]),
        (RST_STREAM, StreamClosed, vec![open(1), end.clone(), end.clone()]),
        (RST_STREAM, FlowControl, vec![full(1), end]),
        (RST_STREAM, FlowControl, vec![open(1), widen(1, U31_MAX)]),
        (RST_STREAM, RefusedStream, (0..11).map(|n| open(2 * n + 1)).collect()),
    ];
    for (case, (kind, reason, input)) in (0..).zip(cases) {
        let mut server = Server::new(case);
        let output = server.exchange(&input.concat());
        let errors = frames(&output).filter_map(|frame| match frame.kind {
            RST_STREAM => Some((RST_STREAM, number(frame.payload))),
            GOAWAY => Some((GOAWAY, number(&frame.payload[4..]))),
            _ => None,
        });
        assert_eq!(errors.collect::<Vec<_>>(), [(kind, reason as u32)], "case {case}");
        assert_eq!(server.connection.is_finished(), kind == GOAWAY, "case {case}");
    }
}

#[test]
fn responses_arrive_whole_and_within_the_windows() {
    for seed in 0..100 {
        let (mut server, mut random) = (Server::new(seed), fastrand::Rng::with_seed(seed));
        let ids = [1, 3, 5];
        server.exchange(
            &ids.map(|id| frame(HEADERS, END_HEADERS | END_STREAM, id, POST))
                .concat(),
        );
        let shared = server.streams[0].streams.clone();
        let mut missing = BTreeMap::new();
        for (id, stream) in ids.into_iter().zip(server.streams.drain(..)) {
            let mut body = vec![0; random.usize(..400_000) >> random.u32(..6)];
            random.fill(&mut body);
            let mut body = Bytes::from(body);
            missing.insert(id, body.clone());
            while !body.is_empty() {
                stream.send_data(body.split_to(random.usize(..=body.len())));
            }
            stream.end(Some(&HeaderBlock::default()));
        }
        let (mut windows, mut initial, mut input) = ([65_535i64; 6], 65_535, Vec::new());
        for _ in 0..400 {
            for frame in frames(&server.exchange(&input)) {
                if frame.kind == HEADERS {
                    assert!(missing.remove(&frame.stream).unwrap().is_empty(), "seed {seed}");
                } else if frame.kind == DATA {
                    let body = missing.get_mut(&frame.stream).unwrap();
                    assert!(body.starts_with(frame.payload), "seed {seed}");
                    body.advance(frame.payload.len());
                    for id in [0, frame.stream as usize] {
                        windows[id] -= frame.payload.len() as i64;
                        assert!(windows[id] >= 0, "seed {seed}");
                    }
                }
            }
            let is_blocked = |id: &u32| windows[0].min(windows[*id as usize]) <= 0;
            assert!(missing.keys().all(is_blocked), "seed {seed}: a stream stalls");
            let bytes = random.i64(1..400_000) / random.i64(1..20) + 1;
            if let Some(id) = [0, 1, 3, 5].get(random.usize(..5)) {
                windows[*id as usize] += bytes;
                input = widen(*id, bytes as u32);
            } else {
                windows[1..]
                    .iter_mut()
                    .for_each(|window| *window += bytes - initial);
                (initial, input) = (bytes, set(setting::INITIAL_WINDOW_SIZE, bytes as u32));
            }
        }
        assert!(
            missing.is_empty() && shared.borrow().states.is_empty(),
            "seed {seed}"
        );
    }
}

#[test]
fn a_short_response_overtakes_a_long_one() {
    let mut server = Server::new(0);
    server.exchange(&[open(1), open(3), widen(0, 1 << 30), widen(1, 1 << 30)].concat());
    server.streams[0].send_data(Bytes::from(vec![0; 4 << 20]));
    server.streams[1].send_data(&b"short"[..]);
    let position = frames(&server.exchange(&[])).position(|frame| frame.stream == 3);
    assert_eq!(position, Some(16));
}

#[test]
fn read_dropped_and_padding_bytes_return_to_the_windows() {
    let mut server = Server::new(0);
    let mut windows = [CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES];
    let data = |id| frame(DATA, PADDED, id, &[255; 1000]);
    server.exchange(&open(1));
    for id in (3..80_000).step_by(2) {
        // The client keeps sending on a stream that the server has dropped.
        let mut output = server.exchange(&[data(1), open(id), data(id)].concat());
        server.streams.truncate(1);
        assert_eq!(
            read(&server.streams[0]),
            Poll::Ready(Ok(Some(vec![255; 744].into())))
        );
        output.extend(server.exchange(&data(id)));
        windows = [windows[0] - 3000, windows[1] - 1000];
        for update in frames(&output).filter(|frame| frame.kind == WINDOW_UPDATE) {
            windows[update.stream as usize] += number(update.payload);
        }
        for (window, size) in windows.iter().zip([CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES]) {
            assert!((size / 2..=size).contains(window), "stream {id}");
        }
    }
}

#[test]
fn stalled_streams_leave_the_window_open_and_hold_limited_memory() {
    let mut server = Server::with(
        Limits {
            streams_max: 100,
            ..LIMITS
        },
        0,
    );
    let (mut window, mut reset) = (CONNECTION_WINDOW_BYTES, Vec::new());
    for id in (1..100).step_by(2) {
        assert!(window >= STREAM_WINDOW_BYTES, "stream {id} cannot send");
        window -= STREAM_WINDOW_BYTES;
        let mut output = server.exchange(&[open(id), frame(DATA, 0, id, &[0; 1 << 14]).repeat(64)].concat());
        server.connection.set_stalled_streams_aside();
        output.extend(server.exchange(&[]));
        for frame in frames(&output) {
            match (frame.kind, frame.stream) {
                (WINDOW_UPDATE, 0) => window += number(frame.payload),
                (RST_STREAM, id) => reset.push(id),
                other => panic!("{other:?}"),
            }
        }
        let held = (server.streams.len() - reset.len()) * STREAM_WINDOW_BYTES as usize;
        assert!(held <= STALLED_BYTES_MAX + CONNECTION_WINDOW_BYTES as usize);
    }
    assert!(
        reset.iter().copied().eq((1..).step_by(2).take(reset.len())),
        "{reset:?}"
    );
    // The streams that weren't reset still have all their data. Their bytes have already been credited to the
    // connection's window, so reading them must not credit them again.
    for stream in &server.streams[reset.len()..] {
        assert!(matches!(read(stream), Poll::Ready(Ok(Some(bytes))) if bytes.len() == 1 << 20));
    }
    let output = server.exchange(&[]);
    let updates = frames(&output).filter(|frame| frame.stream == 0);
    assert!(window + updates.map(|frame| number(frame.payload)).sum::<u32>() <= CONNECTION_WINDOW_BYTES);
}

#[test]
fn only_streams_that_keep_waiting_for_their_clients_are_reset_as_stalled() {
    let mut server = Server::new(0);
    let [idle, frozen, trickling, reading, incomplete, uploading, queued] = [1, 3, 5, 7, 9, 11, 13];
    let opened = (1..=13).step_by(2).flat_map(open).collect();
    server.exchange(&[set(setting::INITIAL_WINDOW_SIZE, 0), opened].concat());
    let mut search = |input: &[Vec<u8>]| {
        for id in [frozen, trickling, reading, queued] {
            server.streams[id as usize / 2].send_data(&[0; 100_000][..]);
        }
        server.exchange(&input.concat());
        for id in [incomplete, uploading] {
            let _ = read(&server.streams[id as usize / 2]);
            server.streams[id as usize / 2].await_rest();
        }
        server.connection.reset_stalled_streams();
        let output = server.exchange(&[]);
        let resets = frames(&output).filter(|frame| frame.kind == RST_STREAM);
        resets.map(|frame| frame.stream).collect::<Vec<u32>>()
    };
    assert_eq!(search(&[]), []);
    let progress = [
        widen(trickling, 100),
        widen(reading, 20_000),
        frame(DATA, 0, uploading, &[0; 1 << 14]),
        // With this large stream window, the stream `queued` uses up the connection's window. From then on it is
        // blocked by the connection's window and not by its own, so it must not be reset.
        widen(queued, 1 << 20),
    ];
    assert_eq!(search(&progress), [frozen, trickling, incomplete]);
    assert_eq!(search(&[]), [reading, uploading]);
    assert!(!server.streams[idle as usize / 2].is_reset());
}

#[test]
fn an_orderly_end_serves_in_flight_requests() {
    let mut server = Server::new(0);
    server.connection.shut_down();
    let output = server.exchange(&open(1));
    let pong = frame(PING, ACK, 0, frames(&output).last().unwrap().payload);
    let expected = [
        frame(GOAWAY, 0, 0, &[0, 0, 0, 1, 0, 0, 0, 0]),
        frame(RST_STREAM, 0, 3, &[0, 0, 0, 7]),
    ];
    assert_eq!(server.exchange(&[pong, open(3)].concat()), expected.concat());
    server.streams.remove(0).end(Some(&HeaderBlock::response(200)));
    assert!(!server.connection.is_finished());
    let expected = [
        frame(HEADERS, END_HEADERS | END_STREAM, 1, &[0x88]),
        frame(RST_STREAM, 0, 1, &[0; 4]),
    ];
    assert_eq!(server.exchange(&[]), expected.concat());
    assert!(server.connection.is_finished());
}

/// Covers the "rapid reset" attacks, in which the client resets its streams itself (CVE-2023-44487) or makes the server
/// reset them (CVE-2025-8671).
#[test]
fn rapid_resets_start_no_requests_and_take_many_turns() {
    check_rapid_resets(|id| frame(RST_STREAM, 0, id, &[0; 4]));
    check_rapid_resets(|id| widen(id, U31_MAX));
}

fn check_rapid_resets(reset: fn(u32) -> Vec<u8>) {
    let mut connection = Server::new(0).connection;
    let pairs = (1..2000).step_by(2).flat_map(|id| [open(id), reset(id)]);
    connection.receive(&pairs.collect::<Vec<_>>().concat());
    let (mut turns, mut requests) = (0, 0);
    while connection.end_turn(Waker::noop()) {
        assert!(!connection.wants_input());
        requests += std::iter::from_fn(|| connection.next_event()).count();
        connection.begin_turn();
        turns += 1;
    }
    // Up to one request per turn may reach the server, because a turn can end after a request's frame and before the
    // frame that resets it.
    assert!(
        turns > 60 && requests <= turns,
        "{turns} turns, {requests} requests"
    );
}

/// Covers the settings flood, in which a client never reads the server's replies (CVE-2019-9515).
#[test]
fn a_client_that_does_not_read_cannot_send_forever() {
    let mut connection = Server::new(0).connection;
    assert!((0..100_000).any(|_| {
        connection.begin_turn();
        connection.receive(&frame(SETTINGS, 0, 0, &[]));
        !connection.wants_input()
    }));
}

#[test]
fn random_frames_and_responses_cause_no_panic_and_no_leak() {
    for seed in 0..3000 {
        let (mut server, mut random) = (Server::new(seed), fastrand::Rng::with_seed(seed));
        server.exchange(&open(1));
        let (shared, mut last) = (server.streams[0].streams.clone(), 1);
        for _ in 0..60 {
            let id = random.u32(..=last) | 1;
            let mut input = match random.u8(..6) {
                0 => frame(DATA, random.u8(..), id, &[3; 20]),
                1 => frame(RST_STREAM, 0, id, &[0; 4]),
                2 => widen(id * random.u32(..2), random.u32(1..100_000)),
                3 => set(setting::INITIAL_WINDOW_SIZE, random.u32(..100_000)),
                _ => {
                    last += 2;
                    frame(
                        HEADERS,
                        END_HEADERS | random.u8(..2),
                        last,
                        b"\x83\x86\x84\x41\x81\x1f\x40\x01a\x01b\xbe",
                    )
                }
            };
            let damaged = random.usize(..input.len() * 20);
            if let Some(byte) = input.get_mut(damaged) {
                *byte = random.u8(..);
            }
            server.exchange(&input);
            let at = random.usize(..=server.streams.len());
            match (server.streams.get(at), random.u8(..5)) {
                (None, _) => {}
                (Some(stream), 0) => drop(read(stream)),
                (Some(stream), 1) => stream.send_data(Bytes::from(vec![0; random.usize(..50_000)])),
                (Some(stream), 2) => stream.end(None),
                (Some(stream), 3) => stream.reset(Reason::Cancel),
                (Some(_), _) => drop(server.streams.remove(at)),
            }
        }
        drop(server);
        assert!(shared.borrow().states.is_empty(), "seed {seed}");
    }
}

fn decode(decoder: &mut Decoder, block: &[u8]) -> Option<String> {
    let fields = decoder.decode(block, usize::MAX).ok()??;
    let fields = fields
        .iter()
        .map(|field| format!("{}={}", field.name.escape_ascii(), field.value.escape_ascii()));
    Some(fields.collect::<Vec<_>>().join(" "))
}

/// The first three blocks are those of RFC 7541, appendix C.4.
#[test]
fn header_blocks_use_the_dynamic_table() {
    let mut decoder = Decoder::new();
    for (block, expected) in [
        (&b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff"[..], Some(":method=GET :scheme=http :path=/ :authority=www.example.com")),
        (b"\x82\x86\x84\xbe\x58\x86\xa8\xeb\x10\x64\x9c\xbf", Some(":method=GET :scheme=http :path=/ :authority=www.example.com cache-control=no-cache")),
        (b"\x82\x87\x85\xbf\x40\x88\x25\xa8\x49\xe9\x5b\xa9\x7d\x7f\x89\x25\xa8\x49\xe9\x5b\xb8\xe8\xb4\xbf", Some(":method=GET :scheme=https :path=/index.html :authority=www.example.com custom-key=custom-value")),
        // Shrink the dynamic table to 107 bytes, which leaves room for exactly the two newest fields.
        (b"\x3f\x4c\xbf", Some("cache-control=no-cache")),
        (b"\xc0", None),
    ] {
        assert_eq!(decode(&mut decoder, block).as_deref(), expected);
    }
}

#[test]
fn a_huffman_code_ends_with_at_most_seven_ones() {
    assert_eq!(huffman::decode(&[0x1f]), Some(b"a".to_vec()));
    assert_eq!(huffman::decode(&[0xff, 0xff, 0xff, 0xfb]), Some(vec![22]));
    for wrong in [&[0x1e][..], &[0x1f, 0xff], &[0xff; 4]] {
        assert_eq!(huffman::decode(wrong), None, "{wrong:x?}");
    }
}

#[test]
fn long_headers_continue_in_further_frames() {
    let mut server = Server::new(0);
    server.exchange(&[set(setting::HEADER_TABLE_SIZE, 0), open(1)].concat());
    let text = "a".repeat(20_000);
    server.streams[0].end(Some(&HeaderBlock::response(404).with("grpc-message", &text)));
    let output = server.exchange(&[]);
    let (kinds, parts): (Vec<_>, Vec<_>) = frames(&output)
        .map(|frame| ((frame.kind, frame.flags), frame.payload))
        .unzip();
    assert_eq!(kinds, [(HEADERS, END_STREAM), (CONTINUATION, END_HEADERS)]);
    assert_eq!(parts[0][0], 0x20, "the size of the table is confirmed");
    assert_eq!(
        decode(&mut Decoder::new(), &parts.concat()),
        Some(format!(":status=404 grpc-message={text}"))
    );
}
