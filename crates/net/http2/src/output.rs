//! The buffer of encoded frames waiting to be written to the socket. Small payloads are copied together and large ones
//! are referenced without copying. The buffer is freed when it empties, which keeps idle connections cheap.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::task::Waker;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::error::Reason;
use crate::frame::{self, HEADER_BYTES, PAYLOAD_BYTES_MAX, flag, kind};
use crate::hpack::{HeaderBlock, NO_DYNAMIC_TABLE};

/// Payloads shorter than this are copied, which is cheaper than adding another slice to the vectored write.
const SHARED_BYTES_MIN: usize = 2 << 10;
/// The buffer's initial capacity, enough for a few short responses.
const BUFFER_BYTES: usize = 1000;

#[derive(Default)]
pub(crate) struct Output {
    /// Pending output that is written before `buffer`.
    chunks: VecDeque<Bytes>,
    chunk_bytes: usize,
    buffer: BytesMut,
    /// The total size of all HEADERS and DATA frames that have been added so far.
    pub response_bytes: u64,
    /// The number of RST_STREAM frames so far.
    pub resets: u64,
    /// Set when the client has changed its header table size. Our next header block must then acknowledge the change
    /// (RFC 7541, 4.2).
    pub must_confirm_table_size: bool,
    /// Wakes the task that writes to the socket, if it is waiting for more frames.
    pub writer: Option<Waker>,
}

impl Output {
    pub(crate) fn len(&self) -> usize {
        self.chunk_bytes + self.buffer.len()
    }

    /// Begins a frame. The caller adds its payload.
    pub(crate) fn begin(&mut self, kind: u8, flags: u8, stream: u32, payload_bytes: usize) {
        if matches!(kind, kind::HEADERS | kind::DATA) {
            self.response_bytes += (HEADER_BYTES + payload_bytes) as u64;
        }
        if self.buffer.capacity() == 0 {
            self.buffer = BytesMut::with_capacity(BUFFER_BYTES);
        }
        self.buffer
            .extend_from_slice(&frame::header(kind, flags, stream, payload_bytes));
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
    }

    pub(crate) fn copy(&mut self, payload: impl Buf) {
        self.buffer.put(payload);
    }

    pub(crate) fn share(&mut self, payload: Bytes) {
        if payload.len() < SHARED_BYTES_MIN {
            return self.buffer.extend_from_slice(&payload);
        }
        self.chunk_bytes += self.buffer.len() + payload.len();
        if !self.buffer.is_empty() {
            self.chunks.push_back(self.buffer.split().freeze());
        }
        self.chunks.push_back(payload);
    }

    pub(crate) fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.begin(kind, flags, stream, payload.len());
        self.buffer.extend_from_slice(payload);
    }

    /// Adds a HEADERS frame, and as many CONTINUATION frames as the block needs.
    pub(crate) fn headers(&mut self, stream: u32, block: &HeaderBlock, mut flags: u8) {
        if std::mem::take(&mut self.must_confirm_table_size) {
            let block = HeaderBlock([&[NO_DYNAMIC_TABLE], &block.0[..]].concat());
            return self.headers(stream, &block, flags);
        }
        let mut kind = kind::HEADERS;
        let mut rest = &block.0[..];
        while rest.len() > PAYLOAD_BYTES_MAX {
            self.frame(kind, flags, stream, &rest[..PAYLOAD_BYTES_MAX]);
            (kind, flags, rest) = (kind::CONTINUATION, 0, &rest[PAYLOAD_BYTES_MAX..]);
        }
        self.frame(kind, flags | flag::END_HEADERS, stream, rest);
    }

    pub(crate) fn reset(&mut self, stream: u32, reason: Reason) {
        self.resets += 1;
        self.frame(kind::RST_STREAM, 0, stream, &(reason as u32).to_be_bytes());
    }

    pub(crate) fn window_update(&mut self, stream: u32, increment: u32) {
        self.frame(kind::WINDOW_UPDATE, 0, stream, &increment.to_be_bytes());
    }

    pub(crate) fn goaway(&mut self, last_stream: u32, reason: Reason, text: &str) {
        let payload = [
            &last_stream.to_be_bytes(),
            &(reason as u32).to_be_bytes(),
            text.as_bytes(),
        ];
        self.frame(kind::GOAWAY, 0, 0, &payload.concat());
    }

    /// Points `slices` at the start of the pending output, and returns how many slices were filled.
    pub(crate) fn slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let parts = self
            .chunks
            .iter()
            .map(|chunk| &chunk[..])
            .chain([&self.buffer[..]]);
        for (slice, part) in slices.iter_mut().zip(parts) {
            *slice = IoSlice::new(part);
        }
        slices.len().min(self.chunks.len() + 1)
    }

    /// Removes the bytes that the socket has taken.
    pub(crate) fn advance(&mut self, mut bytes: usize) {
        while let Some(first) = self.chunks.front_mut() {
            let taken = bytes.min(first.len());
            first.advance(taken);
            self.chunk_bytes -= taken;
            bytes -= taken;
            if !first.is_empty() {
                return;
            }
            self.chunks.pop_front();
        }
        self.buffer.advance(bytes);
        if self.buffer.is_empty() {
            self.buffer = BytesMut::new();
        }
    }
}
