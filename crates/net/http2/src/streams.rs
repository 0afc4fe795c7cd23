//! The streams of a connection: their states, their buffers, and the order in which they send.
//!
//! A stream has two identifiers. Its *ID* is the number used on the wire, and is forgotten when the stream closes. Its
//! *key* is the index of its state in a slab, and stays valid until the server has also dropped its [`crate::Stream`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::task::Waker;

use bytes::{Buf, Bytes};
use slab::Slab;

use crate::error::Reason;
use crate::frame::{PAYLOAD_BYTES_MAX, flag, kind};
use crate::hpack::HeaderBlock;
use crate::output::Output;
use crate::window::{DEFAULT_WINDOW_BYTES, ReceiveWindow, SendWindow};

/// The receive window of each stream, large enough that even a maximum-size request needs few window updates.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// The window of a connection. It provides backpressure when requests arrive faster than the server reads them.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// The limit on the unread request bytes in stalled streams that we exempt from the connection's flow-control window.
pub(crate) const STALLED_BYTES_MAX: usize = 24 << 20;
/// How many IDs of recently reset streams to remember, so that late frames for them can be ignored. If a frame arrives
/// for a stream that we have forgotten, we reset that stream again, which is harmless.
const RECENT_RESETS_MAX: usize = 128;
/// We stop adding DATA frames to the output once this many bytes are waiting to be written. That way a short response
/// never has to wait behind much of a long response.
pub(crate) const OUTPUT_DATA_BYTES_MAX: usize = 256 << 10;

pub(crate) struct Streams {
    pub output: Output,
    pub states: Slab<State>,
    /// Maps the ID of each open stream to its key, which is its index in `states`.
    keys: BTreeMap<u32, usize>,
    /// The streams that have data to send and room in their own flow-control window, as indexes into `states`.
    sendable: BTreeSet<usize>,
    /// The round-robin position: the key of the stream that most recently sent a frame from its queue.
    last_sender: usize,
    /// The IDs of the streams that we reset most recently, for which the client may still have frames in flight.
    recent_resets: VecDeque<u32>,
    receive_window: ReceiveWindow,
    /// The total request bytes received so far, used as a logical clock for [`State::unread_since`].
    received_bytes: u64,
    /// Request bytes that are buffered in streams because the server hasn't read them yet.
    pub unread_bytes: usize,
    /// How many of the `unread_bytes` no longer count against the connection's flow-control window, because they belong
    /// to stalled streams.
    set_aside_bytes: usize,
    pub send_window: SendWindow,
    /// The client's setting for the window of a new stream.
    initial_window_bytes: u32,
}

pub(crate) struct State {
    pub id: u32,
    pub is_reset: bool,
    /// The server has dropped its handle.
    is_dropped: bool,
    /// Wakes the task that is waiting for request bytes to arrive, for the send queue to drain, or for a reset.
    pub waker: Option<Waker>,

    pub received: Vec<u8>,
    /// The value of `Streams::received_bytes` when the oldest unread byte arrived. It shows which streams have been
    /// stalled the longest.
    unread_since: u64,
    pub has_request_ended: bool,
    /// How many more bytes the request's `content-length` header promises.
    expected_bytes: Option<u64>,
    receive_window: ReceiveWindow,

    queue: VecDeque<Bytes>,
    pub queued_bytes: usize,
    response: Response,
    send_window: SendWindow,

    /// See [`crate::Stream::await_rest`].
    pub awaits_rest: bool,
    /// The bytes sent and received since the last check for stalled streams. `None` if the stream wasn't waiting for
    /// its client at the time of that check.
    moved_bytes: Option<usize>,
}

enum Response {
    Open,
    /// The response will end once its queued data is sent. Holds the trailers, if any, to send after that data.
    Ending(Option<HeaderBlock>),
    Ended,
}

impl State {
    pub(crate) fn can_send(&self) -> bool {
        matches!(self.response, Response::Open)
    }

    /// Whether the stream is waiting for the client, either to send the rest of a request or to open the stream's
    /// flow-control window. Waiting for the connection's window or for the server doesn't count.
    fn is_blocked(&self) -> bool {
        let lacks_rest = self.awaits_rest && self.received.is_empty() && !self.has_request_ended;
        lacks_rest || (self.queued_bytes > 0 && self.send_window.available() == 0)
    }

    fn note_moved(&mut self, bytes: usize) {
        self.moved_bytes = self.moved_bytes.map(|moved| moved.saturating_add(bytes));
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    fn receive(&mut self, data: &[u8], padding: usize, is_last: bool) -> Result<(), Reason> {
        if self.has_request_ended {
            return Err(Reason::StreamClosed);
        }
        self.receive_window.consume(data.len() + padding)?;
        if let Some(expected) = &mut self.expected_bytes {
            let rest = expected.checked_sub(data.len() as u64);
            *expected = rest
                .filter(|rest| *rest == 0 || !is_last)
                .ok_or(Reason::Protocol)?;
        }
        // Copying merges short frames and avoids keeping the read buffer alive.
        self.received.extend_from_slice(data);
        self.note_moved(data.len());
        self.has_request_ended = is_last;
        self.wake();
        Ok(())
    }
}

impl Streams {
    pub(crate) fn new(output: Output) -> Streams {
        Streams {
            output,
            states: Slab::new(),
            keys: BTreeMap::new(),
            sendable: BTreeSet::new(),
            last_sender: 0,
            recent_resets: VecDeque::new(),
            receive_window: ReceiveWindow::new(CONNECTION_WINDOW_BYTES),
            received_bytes: 0,
            unread_bytes: 0,
            set_aside_bytes: 0,
            send_window: SendWindow::new(DEFAULT_WINDOW_BYTES),
            initial_window_bytes: DEFAULT_WINDOW_BYTES,
        }
    }

    pub(crate) fn open_count(&self) -> usize {
        self.keys.len()
    }

    pub(crate) fn key_of(&self, id: u32) -> Option<usize> {
        self.keys.get(&id).copied()
    }

    /// Opens a stream and returns its key.
    pub(crate) fn open(&mut self, id: u32, content_length: Option<u64>) -> usize {
        let key = self.states.insert(State {
            id,
            is_reset: false,
            is_dropped: false,
            waker: None,
            received: Vec::new(),
            unread_since: 0,
            has_request_ended: false,
            expected_bytes: content_length,
            receive_window: ReceiveWindow::new(STREAM_WINDOW_BYTES),
            queue: VecDeque::new(),
            queued_bytes: 0,
            response: Response::Open,
            send_window: SendWindow::new(self.initial_window_bytes),
            awaits_rest: false,
            moved_bytes: None,
        });
        self.keys.insert(id, key);
        key
    }

    /// Appends received body bytes to a stream's request. Fails if the client has exceeded the connection's
    /// flow-control window.
    pub(crate) fn receive(
        &mut self,
        id: u32,
        data: &[u8],
        padding: usize,
        is_last: bool,
    ) -> Result<(), Reason> {
        let bytes = data.len() + padding;
        self.receive_window.consume(bytes)?;
        let Some(key) = self.key_of(id) else {
            self.release_connection(bytes);
            self.reset_id(id, Reason::StreamClosed);
            return Ok(());
        };
        let state = &mut self.states[key];
        if state.received.is_empty() {
            state.unread_since = self.received_bytes;
        }
        match state.receive(data, padding, is_last) {
            Ok(()) => {
                self.received_bytes += data.len() as u64;
                self.unread_bytes += data.len();
                self.release_stream(key, padding);
                self.release_connection(padding);
                self.close_if_done(key);
            }
            Err(reason) => {
                self.release_connection(bytes);
                self.reset(key, reason);
            }
        }
        Ok(())
    }

    /// Takes a stream's unread request bytes, and reopens the flow-control windows by that amount.
    pub(crate) fn take_received(&mut self, key: usize) -> Vec<u8> {
        let received = std::mem::take(&mut self.states[key].received);
        self.states[key].awaits_rest = false;
        self.release_stream(key, received.len());
        let in_window = received.len().min(self.unread_bytes - self.set_aside_bytes);
        self.unread_bytes -= received.len();
        self.set_aside_bytes -= received.len() - in_window;
        self.release_connection(in_window);
        received
    }

    /// See [`crate::Connection::set_stalled_streams_aside`].
    pub(crate) fn set_unread_aside(&mut self) {
        // As long as at least half of the connection's window is free, unread data isn't holding up other streams, and
        // there is nothing to do.
        if self.unread_bytes - self.set_aside_bytes <= CONNECTION_WINDOW_BYTES as usize / 2 {
            return;
        }
        let holders = self.states.iter().filter(|(_, state)| !state.received.is_empty());
        let mut holders: Vec<_> = holders.map(|(key, state)| (state.unread_since, key)).collect();
        holders.sort_unstable();
        for (_, key) in holders {
            if self.unread_bytes <= STALLED_BYTES_MAX {
                break;
            }
            self.reset(key, Reason::EnhanceYourCalm);
        }
        self.release_connection(self.unread_bytes - self.set_aside_bytes);
        self.set_aside_bytes = self.unread_bytes;
    }

    /// See [`crate::Connection::reset_stalled_streams`].
    pub(crate) fn reset_stalled(&mut self) {
        for key in self.keys.values().copied().collect::<Vec<_>>() {
            let state = &mut self.states[key];
            match state.moved_bytes.take() {
                _ if !state.is_blocked() => {}
                Some(..PAYLOAD_BYTES_MAX) => self.reset(key, Reason::Internal),
                _ => state.moved_bytes = Some(0),
            }
        }
    }

    fn release_stream(&mut self, key: usize, bytes: usize) {
        let state = &mut self.states[key];
        if !state.has_request_ended
            && let Some(increment) = state.receive_window.release(bytes)
        {
            self.output.window_update(state.id, increment);
        }
    }

    fn release_connection(&mut self, bytes: usize) {
        if let Some(increment) = self.receive_window.release(bytes) {
            self.output.window_update(0, increment);
        }
    }

    /// The largest DATA frame that the connection can add to its output now.
    fn room(&self) -> usize {
        match self.output.len() < OUTPUT_DATA_BYTES_MAX {
            true => self.send_window.available().min(PAYLOAD_BYTES_MAX),
            false => 0,
        }
    }

    pub(crate) fn send(&mut self, key: usize, mut data: impl Buf) {
        let bytes = data.remaining();
        let room = self.room();
        let state = &mut self.states[key];
        let is_next = self.sendable.is_empty() && state.queued_bytes == 0;
        if is_next && (1..=room.min(state.send_window.available())).contains(&bytes) {
            self.send_window.consume(bytes);
            state.send_window.consume(bytes);
            state.note_moved(bytes);
            self.output.begin(kind::DATA, 0, state.id, bytes);
            return self.output.copy(data);
        }
        state.queued_bytes += bytes;
        while !data.chunk().is_empty() {
            state.queue.push_back(data.copy_to_bytes(data.chunk().len()));
        }
        self.update_sendable(key);
        self.fill_output();
    }

    fn update_sendable(&mut self, key: usize) {
        let state = &self.states[key];
        match state.queued_bytes > 0 && state.send_window.available() > 0 {
            true => self.sendable.insert(key),
            false => self.sendable.remove(&key),
        };
    }

    /// Moves queued data to the output while there is room. The streams send in round-robin order.
    pub(crate) fn fill_output(&mut self) {
        while self.room() > 0
            && let Some(first) = self.sendable.first()
        {
            self.last_sender = *self
                .sendable
                .range(self.last_sender + 1..)
                .next()
                .unwrap_or(first);
            self.send_queued_frame(self.last_sender);
        }
    }

    fn send_queued_frame(&mut self, key: usize) {
        let room = self.room();
        let state = &mut self.states[key];
        let mut bytes = room.min(state.send_window.available()).min(state.queued_bytes);
        self.send_window.consume(bytes);
        state.send_window.consume(bytes);
        state.note_moved(bytes);
        state.queued_bytes -= bytes;
        self.output.begin(kind::DATA, 0, state.id, bytes);
        while bytes > 0 {
            let mut part = state.queue.pop_front().expect("the queue has `queued_bytes`");
            if part.len() > bytes {
                state.queue.push_front(part.split_off(bytes));
            }
            bytes -= part.len();
            self.output.share(part);
        }
        self.update_sendable(key);
        let state = &mut self.states[key];
        if state.queued_bytes == 0 {
            state.queue = VecDeque::new();
            state.wake();
            if let Response::Ending(trailers) = &mut state.response {
                let trailers = trailers.take();
                self.end(key, trailers.as_ref());
            }
        }
    }

    /// Ends a response after its queued data.
    pub(crate) fn end(&mut self, key: usize, last_block: Option<&HeaderBlock>) {
        let state = &mut self.states[key];
        if state.queued_bytes > 0 {
            state.response = Response::Ending(last_block.cloned());
            return;
        }
        match last_block {
            Some(block) => self.output.headers(state.id, block, flag::END_STREAM),
            None => self.output.begin(kind::DATA, flag::END_STREAM, state.id, 0),
        }
        state.response = Response::Ended;
        self.close_if_done(key);
    }

    pub(crate) fn widen_window(&mut self, key: usize, increment: u32) {
        match self.states[key].send_window.add(increment.into()) {
            Ok(()) => self.update_sendable(key),
            Err(reason) => self.reset(key, reason),
        }
    }

    /// Applies the client's new initial window size. The send windows of all open streams change by the same amount as
    /// the setting.
    pub(crate) fn set_initial_window(&mut self, bytes: u32) -> Result<(), Reason> {
        let change = i64::from(bytes) - i64::from(self.initial_window_bytes);
        self.initial_window_bytes = bytes;
        for key in self.keys.values().copied().collect::<Vec<_>>() {
            self.states[key].send_window.add(change)?;
            self.update_sendable(key);
        }
        Ok(())
    }

    /// Closes an open stream at once, and sends the reason to the client.
    pub(crate) fn reset(&mut self, key: usize, reason: Reason) {
        self.send_reset(self.states[key].id, reason);
        self.abort(key);
    }

    /// Resets the stream with this ID, which may already be closed. If we have reset it recently, we don't send a
    /// second `RST_STREAM`, because the client probably just hasn't received the first yet (RFC 9113, 5.1).
    pub(crate) fn reset_id(&mut self, id: u32, reason: Reason) {
        match self.key_of(id) {
            Some(key) => self.reset(key, reason),
            None if self.recent_resets.contains(&id) => {}
            None => self.send_reset(id, reason),
        }
    }

    fn send_reset(&mut self, id: u32, reason: Reason) {
        if self.recent_resets.len() == RECENT_RESETS_MAX {
            self.recent_resets.pop_front();
        }
        self.recent_resets.push_back(id);
        self.output.reset(id, reason);
    }

    /// Closes a stream immediately, without notifying the client.
    pub(crate) fn abort(&mut self, key: usize) {
        let state = &mut self.states[key];
        (state.is_reset, state.has_request_ended, state.response) = (true, true, Response::Ended);
        (state.queue, state.queued_bytes) = (VecDeque::new(), 0);
        state.wake();
        self.sendable.remove(&key);
        self.take_received(key);
        self.close_if_done(key);
    }

    pub(crate) fn abort_all(&mut self) {
        for key in std::mem::take(&mut self.keys).into_values() {
            self.abort(key);
        }
    }

    /// Called when the server drops its handle to the stream.
    pub(crate) fn dropped(&mut self, key: usize) {
        let state = &mut self.states[key];
        (state.is_dropped, state.waker) = (true, None);
        match state.response {
            Response::Open => self.reset(key, Reason::Cancel),
            Response::Ending(_) | Response::Ended => self.close_if_done(key),
        }
    }

    fn close_if_done(&mut self, key: usize) {
        if self.states[key].is_dropped {
            self.take_received(key);
        }
        let state = &self.states[key];
        if !matches!(state.response, Response::Ended) {
            return;
        }
        if state.has_request_ended {
            self.keys.remove(&state.id);
            if state.is_dropped {
                self.states.remove(key);
            }
        } else if state.is_dropped {
            // The response is complete, so tell the client that it can stop sending its request (RFC 9113, 8.1).
            self.reset(key, Reason::NoError);
        }
    }
}
