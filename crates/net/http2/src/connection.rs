//! The state machine of a connection, which parses and validates the client's frames and dispatches them to streams.
//!
//! Work is divided into *turns*. Every frame has a cost, and once a turn's budget is spent, the remaining input waits
//! for the next turn so that the thread can serve other connections. Together with the limits on pending output and
//! header size, this is also the defence against the known HTTP/2 floods. Per-stream state and flow control are in
//! `streams`.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::rc::Rc;
use std::task::{Poll, Waker, ready};

use crate::error::{Error, Reason};
use crate::frame::{
    Frame, HEADER_BYTES, PAYLOAD_BYTES_MAX, PREFACE, U31_MAX, WRONG_LENGTH, flag, kind, setting,
};
use crate::head::Head;
use crate::hpack::{Decoder, Field, HeaderBlock};
use crate::output::Output;
use crate::stream::Stream;
use crate::streams::{CONNECTION_WINDOW_BYTES, OUTPUT_DATA_BYTES_MAX, STREAM_WINDOW_BYTES, Streams};
use crate::window::DEFAULT_WINDOW_BYTES;

/// Stop reading input while more than this many bytes of output are pending. Otherwise a client that never reads could
/// exhaust our memory with replies to its pings and settings (CVE-2019-9512, CVE-2019-9515).
const OUTPUT_BYTES_MAX: usize = 2 * OUTPUT_DATA_BYTES_MAX;
/// The maximum number of slices in one vectored write.
const SLICES_MAX: usize = 40;
/// The work budget for one turn, which is how much a connection may do before the thread moves on to other connections.
/// Processing a short frame costs 1.
const TURN_COST_MAX: usize = 512;
/// How much of a turn's work budget a stream reset uses up, whether the client sent the reset or provoked it. The cost
/// is high because the server may already have started work on the call (CVE-2023-44487, CVE-2025-8671).
const RESET_COST: usize = 32;
/// The payload of the ping that is sent between the two GOAWAY frames of a graceful shutdown.
const SHUTDOWN_PING: [u8; 8] = *b"shutdown";

const DEPENDS_ON_ITSELF: Error = Error::protocol("a stream depends on itself");

/// The limits that the server announces to its client.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The maximum number of concurrent streams. Requests beyond it are refused.
    pub streams_max: u32,
    /// The maximum decoded size of a request's headers, in bytes. Larger requests get status 431.
    pub header_bytes_max: u32,
}

/// Something the client did that the server has to handle.
pub enum Event {
    /// A new request.
    Request(Head, Stream),
    /// A ping, whose payload must be returned with [`Connection::pong`].
    Ping([u8; 8]),
}

/// The server side of one connection. Dropping it resets all its streams.
pub struct Connection {
    limits: Limits,
    phase: Phase,
    shutdown: Shutdown,
    streams: Rc<RefCell<Streams>>,
    decoder: Decoder,
    /// Unprocessed input: either an incomplete frame, or frames left over when the turn's budget ran out.
    input: Vec<u8>,
    continued: Option<ContinuedBlock>,
    /// The highest stream ID that the client has used.
    last_stream: u32,
    /// How much of its work budget the connection has spent in the current turn. If it overspends, the excess is
    /// charged to the following turns.
    turn_cost: usize,
    /// Set when more output became ready after this turn's write, so another turn is needed.
    has_more_output: bool,
    events: VecDeque<Event>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    AwaitsPreface,
    AwaitsSettings,
    Open,
    Closed,
}

/// The progress of a graceful shutdown (RFC 9113, 6.8).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    NotBegun,
    /// The first GOAWAY frame has been sent, followed by a ping. New requests are still accepted until the client
    /// answers the ping, because they may already have been in flight.
    Announced,
    /// The final GOAWAY has been sent. Streams with a higher ID than this are refused.
    After(u32),
}

/// The stream ID and flags from the HEADERS frame that starts a header block.
#[derive(Clone, Copy)]
struct BlockStart {
    stream: u32,
    ends_stream: bool,
    depends_on_itself: bool,
}

/// A header block that waits for CONTINUATION frames.
struct ContinuedBlock {
    start: BlockStart,
    block: Vec<u8>,
    frames: usize,
}

impl Connection {
    /// Creates a connection, with the server's initial SETTINGS frame already queued for writing.
    pub fn new(limits: Limits) -> Connection {
        let mut settings = Vec::new();
        for (name, value) in [
            (setting::MAX_CONCURRENT_STREAMS, limits.streams_max),
            (setting::INITIAL_WINDOW_SIZE, STREAM_WINDOW_BYTES),
            (setting::MAX_HEADER_LIST_SIZE, limits.header_bytes_max),
        ] {
            settings.extend(name.to_be_bytes());
            settings.extend(value.to_be_bytes());
        }
        let mut output = Output::default();
        output.frame(kind::SETTINGS, 0, 0, &settings);
        output.window_update(0, CONNECTION_WINDOW_BYTES - DEFAULT_WINDOW_BYTES);
        Connection {
            limits,
            phase: Phase::AwaitsPreface,
            shutdown: Shutdown::NotBegun,
            streams: Rc::new(RefCell::new(Streams::new(output))),
            decoder: Decoder::new(),
            input: Vec::new(),
            continued: None,
            last_stream: 0,
            turn_cost: 0,
            has_more_output: false,
            events: VecDeque::new(),
        }
    }

    /// Starts a turn, which is one round of work for this connection, and processes any input left over from the
    /// previous turn. The work per turn is limited so that one client can't keep the thread from serving the others.
    pub fn begin_turn(&mut self) {
        self.streams.borrow_mut().output.writer = None;
        if self.has_events() {
            // Don't parse more input until the server has taken the previous turn's events.
            return;
        }
        let was_cut_short = self.is_turn_over();
        self.turn_cost = self.turn_cost.saturating_sub(TURN_COST_MAX);
        if was_cut_short {
            self.receive(&[]);
        }
    }

    /// Ends a turn, and returns whether it has left work for the next one. `waker` is woken when a stream adds to the
    /// output.
    pub fn end_turn(&mut self, waker: &Waker) -> bool {
        self.streams.borrow_mut().output.writer = Some(waker.clone());
        std::mem::take(&mut self.has_more_output) || self.is_turn_over()
    }

    fn is_turn_over(&self) -> bool {
        self.turn_cost >= TURN_COST_MAX
    }

    /// Whether the caller should read more from the socket. As long as the caller reads only when this is true, the
    /// connection's input and output buffers stay bounded. The send queues of individual streams are not limited by
    /// this.
    pub fn wants_input(&self) -> bool {
        let has_room = self.streams.borrow().output.len() <= OUTPUT_BYTES_MAX;
        has_room && !self.is_turn_over() && self.phase != Phase::Closed
    }

    /// Processes bytes received from the client. A protocol violation [fails](Connection::fail) the connection.
    pub fn receive(&mut self, bytes: &[u8]) {
        let mut joined = std::mem::take(&mut self.input);
        let mut rest = bytes;
        if !joined.is_empty() {
            joined.extend_from_slice(bytes);
            rest = &joined;
        }
        match self.take_frames(&mut rest) {
            Ok(()) => self.input = rest.to_vec(),
            Err(error) => self.fail(error),
        }
        self.streams.borrow_mut().fill_output();
    }

    /// Keeps stalled streams from using up the connection's flow-control window. Call this once the server has read all
    /// the request data that it is going to read for now. Any stream that still has unread data then counts as stalled.
    ///
    /// The unread bytes stop counting against the window, so that the client can keep sending on other streams. If
    /// there are too many unread bytes, the streams that have been stalled the longest are reset.
    pub fn set_stalled_streams_aside(&mut self) {
        self.streams.borrow_mut().set_unread_aside();
    }

    /// Resets every stream that has been waiting for the client since this method was last called, and has transferred
    /// less than 16 KiB in that time. Call this periodically while memory is short.
    ///
    /// A stream is waiting for the client if its flow-control window is holding back the response, or if the server
    /// [needs the rest](Stream::await_rest) of a request message.
    pub fn reset_stalled_streams(&mut self) {
        self.streams.borrow_mut().reset_stalled();
    }

    /// Whether [`Connection::next_event`] may return an event.
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Takes the next event. Requests that the client has already reset are left out.
    pub fn next_event(&mut self) -> Option<Event> {
        let is_reset = |event: &Event| matches!(event, Event::Request(_, stream) if stream.is_reset());
        std::iter::from_fn(|| self.events.pop_front()).find(|event| !is_reset(event))
    }

    /// Calls `write` with the pending output until all of it has been written. `write` returns how many bytes it has
    /// accepted. It must not use any of this connection's streams.
    pub fn poll_write(
        &mut self,
        mut write: impl FnMut(&[IoSlice<'_>]) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<()>> {
        let mut streams = self.streams.borrow_mut();
        while streams.output.len() > 0 {
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let count = streams.output.slices(&mut slices);
            match ready!(write(&slices[..count]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => streams.output.advance(written),
            }
        }
        // Queue the next part of any long responses, but leave writing it to the next turn.
        streams.fill_output();
        self.has_more_output = streams.output.len() > 0;
        Poll::Ready(Ok(()))
    }

    /// The total size of all HEADERS and DATA frames queued since the connection began.
    pub fn response_bytes(&self) -> u64 {
        self.streams.borrow().output.response_bytes
    }

    /// The number of streams that have not ended in both directions.
    pub fn open_streams(&self) -> usize {
        self.streams.borrow().open_count()
    }

    /// The bytes buffered as unread input or as frames waiting to be written. This excludes the streams' send queues,
    /// which the server can account for itself.
    pub fn buffered_bytes(&self) -> usize {
        let streams = self.streams.borrow();
        let continued = self
            .continued
            .as_ref()
            .map_or(0, |continued| continued.block.len());
        self.input.len() + continued + streams.unread_bytes + streams.output.len()
    }

    /// Responds to a ping.
    pub fn pong(&mut self, payload: [u8; 8]) {
        self.streams
            .borrow_mut()
            .output
            .frame(kind::PING, flag::ACK, 0, &payload);
    }

    /// Sends a ping.
    pub fn ping(&mut self) {
        self.streams.borrow_mut().output.frame(kind::PING, 0, 0, &[0; 8]);
    }

    /// Asks the client to send no more requests. The open and in-flight ones are still served.
    pub fn shut_down(&mut self) {
        if self.shutdown == Shutdown::NotBegun && self.phase != Phase::Closed {
            self.shutdown = Shutdown::Announced;
            let output = &mut self.streams.borrow_mut().output;
            output.goaway(U31_MAX, Reason::NoError, "");
            output.frame(kind::PING, 0, 0, &SHUTDOWN_PING);
        }
    }

    /// Aborts all streams without sending RST_STREAM frames, and stops accepting input.
    pub fn close(&mut self) {
        self.phase = Phase::Closed;
        self.streams.borrow_mut().abort_all();
    }

    /// Closes the connection, and queues a GOAWAY frame that reports `error` to the client.
    pub fn fail(&mut self, error: Error) {
        if self.phase == Phase::Closed {
            return;
        }
        let last_accepted = match self.shutdown {
            Shutdown::After(last) => last,
            Shutdown::NotBegun | Shutdown::Announced => self.last_stream,
        };
        self.close();
        let mut streams = self.streams.borrow_mut();
        streams.output.goaway(last_accepted, error.reason, error.text);
    }

    /// Whether the caller should write the rest of the output and close the socket.
    pub fn is_finished(&self) -> bool {
        let streams = self.streams.borrow();
        let is_drained = streams.open_count() == 0 && streams.output.len() == 0;
        self.phase == Phase::Closed || (matches!(self.shutdown, Shutdown::After(_)) && is_drained)
    }

    fn take_frames(&mut self, input: &mut &[u8]) -> Result<(), Error> {
        if self.phase == Phase::AwaitsPreface {
            match input.split_off(..PREFACE.len()) {
                None => return Ok(()),
                Some(PREFACE) => self.phase = Phase::AwaitsSettings,
                Some(_) => return Err(Error::protocol("the connection preface is wrong")),
            }
        }
        while self.phase != Phase::Closed
            && !self.is_turn_over()
            && let Some(frame) = Frame::take(input)?
        {
            // Charge the frame to this turn's work budget: 1 for the frame, plus 1 per KiB of DATA payload. Other
            // payloads cost 1 per 64 bytes, because they have to be decoded.
            self.turn_cost += 1 + frame.payload.len() / if frame.kind == kind::DATA { 1024 } else { 64 };
            let resets = self.streams.borrow().output.resets;
            self.handle(frame)?;
            if frame.kind == kind::RST_STREAM || self.streams.borrow().output.resets > resets {
                self.turn_cost += RESET_COST;
            }
        }
        Ok(())
    }

    fn handle(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        if let Some(continued) = self.continued.take() {
            return self.handle_continuation(continued, frame);
        }
        let is_client_stream = frame.stream % 2 == 1;
        let was_opened = is_client_stream && frame.stream <= self.last_stream;
        match (frame.kind, frame.stream) {
            (kind::SETTINGS, 0) => self.handle_settings(frame),
            _ if self.phase != Phase::Open => Err(Error::protocol("the first frame must be SETTINGS")),
            (kind::HEADERS, _) if is_client_stream => self.handle_headers(frame),
            (kind::DATA, id) if was_opened => {
                let data = frame.unpadded()?;
                self.receive_data(
                    id,
                    data,
                    frame.payload.len() - data.len(),
                    frame.has(flag::END_STREAM),
                )
            }
            (kind::WINDOW_UPDATE, id) if id == 0 || was_opened => self.handle_window_update(frame),
            (kind::RST_STREAM, id) if was_opened => {
                frame.exactly::<4>()?;
                let mut streams = self.streams.borrow_mut();
                if let Some(key) = streams.key_of(id) {
                    streams.abort(key);
                }
                Ok(())
            }
            (kind::PING, 0) => self.handle_ping(frame),
            (kind::PRIORITY, id @ 1..) => match frame.exactly::<5>() {
                Ok(priority) if depends_on_itself(id, &priority) => self.fail_stream(id, DEPENDS_ON_ITSELF),
                Ok(_) => Ok(()),
                Err(error) => self.fail_stream(id, error),
            },
            (kind::GOAWAY, 0) if frame.payload.len() < 8 => Err(WRONG_LENGTH),
            // Ignore a GOAWAY from the client. It only affects streams that the server has opened, and we never open
            // any. The client will close the socket itself.
            (kind::GOAWAY, 0) => Ok(()),
            (kind::PUSH_PROMISE, _) => Err(Error::protocol("a client cannot push")),
            (..=kind::CONTINUATION, _) => Err(Error::protocol("a frame is not allowed on its stream")),
            // Unknown kinds must be ignored (RFC 9113, 5.5).
            _ => Ok(()),
        }
    }

    /// Resets a single stream after an error. The connection stays open, because if it comes from a proxy, its other
    /// streams belong to other clients.
    ///
    /// Resetting a stream that was never opened is forbidden (RFC 9113, 6.4), so in that case the whole connection
    /// fails.
    fn fail_stream(&mut self, id: u32, error: Error) -> Result<(), Error> {
        if id.is_multiple_of(2) || id > self.last_stream {
            return Err(error);
        }
        self.streams.borrow_mut().reset_id(id, error.reason);
        Ok(())
    }

    fn receive_data(&mut self, id: u32, data: &[u8], padding: usize, is_last: bool) -> Result<(), Error> {
        let received = self.streams.borrow_mut().receive(id, data, padding, is_last);
        received.map_err(|reason| Error::new(reason, "the data exceeds the window of the connection"))
    }

    fn handle_headers(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        let mut block = frame.unpadded()?;
        let start = BlockStart {
            stream: frame.stream,
            ends_stream: frame.has(flag::END_STREAM),
            depends_on_itself: frame.has(flag::PRIORITY)
                && depends_on_itself(frame.stream, block.split_off(..5).ok_or(WRONG_LENGTH)?),
        };
        if frame.has(flag::END_HEADERS) {
            return self.handle_block(start, block);
        }
        self.continued = Some(ContinuedBlock {
            start,
            block: block.to_vec(),
            frames: 1,
        });
        Ok(())
    }

    fn handle_continuation(&mut self, mut continued: ContinuedBlock, frame: Frame<'_>) -> Result<(), Error> {
        if (frame.kind, frame.stream) != (kind::CONTINUATION, continued.start.stream) {
            return Err(Error::protocol("another frame interrupts a header block"));
        }
        // Fail the connection if the header block grows too long. Frame headers count towards its size, so that a flood
        // of empty frames hits the limit too (CVE-2023-45288). We allow twice `header_bytes_max` here, so that a
        // slightly oversized block fails only its own request and not the connection.
        continued.frames += 1;
        let bytes = continued.frames * HEADER_BYTES + continued.block.len() + frame.payload.len();
        if bytes > 2 * self.limits.header_bytes_max as usize {
            return Err(Error::new(Reason::EnhanceYourCalm, "a header block is too long"));
        }
        continued.block.extend_from_slice(frame.payload);
        if frame.has(flag::END_HEADERS) {
            return self.handle_block(continued.start, &continued.block);
        }
        self.continued = Some(continued);
        Ok(())
    }

    /// Handles the headers of a new request, or the trailers of an earlier one. The server has no use for trailers.
    fn handle_block(&mut self, start: BlockStart, block: &[u8]) -> Result<(), Error> {
        let id = start.stream;
        let fields = self
            .decoder
            .decode(block, self.limits.header_bytes_max as usize)?;
        if id > self.last_stream {
            self.last_stream = id;
            self.open(start, fields);
        } else {
            let mut streams = self.streams.borrow_mut();
            let is_request = fields.iter().flatten().any(|field| field.name.starts_with(b":"));
            let is_valid = fields.iter().flatten().all(Field::is_valid);
            match streams.key_of(id) {
                None if is_request => return Err(Error::protocol("a request reuses a stream ID")),
                Some(key) if !streams.states[key].has_request_ended => {
                    if is_request || !is_valid || !start.ends_stream || start.depends_on_itself {
                        streams.reset(key, Reason::Protocol);
                    }
                }
                _ => streams.reset_id(id, Reason::StreamClosed),
            }
        }
        let ends_open_stream = start.ends_stream && self.streams.borrow().key_of(id).is_some();
        match ends_open_stream {
            true => self.receive_data(id, &[], 0, true),
            false => Ok(()),
        }
    }

    /// Accepts or refuses a new request. `fields` holds its header fields, or `None` if they exceeded the size limit.
    fn open(&mut self, start: BlockStart, fields: Option<Vec<Field>>) {
        let id = start.stream;
        let mut streams = self.streams.borrow_mut();
        let is_full = streams.open_count() >= self.limits.streams_max as usize;
        if is_full || matches!(self.shutdown, Shutdown::After(_)) {
            return streams.reset_id(id, Reason::RefusedStream);
        }
        let Some(fields) = fields else {
            streams
                .output
                .headers(id, &HeaderBlock::response(431), flag::END_STREAM);
            if !start.ends_stream {
                streams.reset_id(id, Reason::NoError);
            }
            return;
        };
        let Some(head) = Head::new(fields).filter(|_| !start.depends_on_itself) else {
            return streams.reset_id(id, Reason::Protocol);
        };
        let stream = Stream {
            key: streams.open(id, head.content_length),
            streams: self.streams.clone(),
        };
        self.events.push_back(Event::Request(head, stream));
    }

    fn handle_window_update(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        let increment = u32::from_be_bytes(frame.exactly()?) & U31_MAX;
        if increment == 0 {
            return self.fail_stream(frame.stream, Error::protocol("a window update is empty"));
        }
        let mut streams = self.streams.borrow_mut();
        if frame.stream == 0 {
            streams
                .send_window
                .add(increment.into())
                .map_err(window_too_large)?;
        } else if let Some(key) = streams.key_of(frame.stream) {
            streams.widen_window(key, increment);
        }
        Ok(())
    }

    fn handle_settings(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        if frame.has(flag::ACK) {
            return frame.exactly::<0>().map(drop);
        }
        let (settings, []) = frame.payload.as_chunks::<6>() else {
            return Err(WRONG_LENGTH);
        };
        let mut streams = self.streams.borrow_mut();
        let mut window = None;
        for &[high, low, ref value @ ..] in settings {
            match (u16::from_be_bytes([high, low]), u32::from_be_bytes(*value)) {
                (setting::HEADER_TABLE_SIZE, _) => streams.output.must_confirm_table_size = true,
                (setting::INITIAL_WINDOW_SIZE, bytes @ ..=U31_MAX) => window = Some(bytes),
                (setting::INITIAL_WINDOW_SIZE, _) => return Err(window_too_large(Reason::FlowControl)),
                (setting::MAX_FRAME_SIZE, bytes)
                    if (PAYLOAD_BYTES_MAX..1 << 24).contains(&(bytes as usize)) => {}
                (setting::MAX_FRAME_SIZE, _) | (setting::ENABLE_PUSH, 2..) => {
                    return Err(Error::protocol("a setting is out of range"));
                }
                _ => {}
            }
        }
        if let Some(bytes) = window {
            self.turn_cost += streams.open_count();
            streams.set_initial_window(bytes).map_err(window_too_large)?;
        }
        streams.output.frame(kind::SETTINGS, flag::ACK, 0, &[]);
        self.phase = Phase::Open;
        Ok(())
    }

    fn handle_ping(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        let payload = frame.exactly::<8>()?;
        let mut streams = self.streams.borrow_mut();
        if !frame.has(flag::ACK) {
            self.events.push_back(Event::Ping(payload));
        } else if payload == SHUTDOWN_PING && self.shutdown == Shutdown::Announced {
            self.shutdown = Shutdown::After(self.last_stream);
            streams.output.goaway(self.last_stream, Reason::NoError, "");
        }
        Ok(())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.close();
    }
}

/// Whether the priority fields of a HEADERS or PRIORITY frame make the stream its own parent, which is an error (RFC
/// 7540, 5.3.1). Priorities are otherwise ignored.
fn depends_on_itself(id: u32, priority: &[u8]) -> bool {
    let parent = priority.first_chunk().copied().map(u32::from_be_bytes);
    parent.is_some_and(|parent| parent & U31_MAX == id)
}

fn window_too_large(reason: Reason) -> Error {
    Error::new(reason, "a window is too large")
}
