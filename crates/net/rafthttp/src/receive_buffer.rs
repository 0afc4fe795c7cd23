//! Buffers incoming bytes until a frame is complete. Memory is only allocated for bytes that have actually arrived, so
//! a forged length field can't cause a large allocation.

use bytes::{Buf, Bytes, BytesMut};

/// Frames below this size are copied, so that a small frame does not keep the whole received chunk in memory.
const COPY_MAX: usize = 64 << 10;

/// Received bytes that have not been taken yet.
#[derive(Debug, Default)]
pub(crate) struct ReceiveBuffer {
    pending: BytesMut,
}

impl ReceiveBuffer {
    /// Adds received bytes.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.pending.extend_from_slice(bytes);
    }

    /// Whether all received bytes were taken.
    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Takes all remaining bytes.
    pub(crate) fn take_rest(&mut self) -> Bytes {
        self.pending.split().freeze()
    }

    pub(crate) fn take_u8(&mut self) -> Option<u8> {
        (!self.pending.is_empty()).then(|| self.pending.get_u8())
    }

    pub(crate) fn take_u64(&mut self) -> Option<u64> {
        (self.pending.len() >= 8).then(|| self.pending.get_u64())
    }

    /// Takes the next `len` bytes, if all of them have arrived.
    pub(crate) fn take(&mut self, len: usize) -> Option<Bytes> {
        if self.pending.len() < len {
            return None;
        }
        if len >= COPY_MAX {
            return Some(self.pending.split_to(len).freeze());
        }
        let bytes = Bytes::copy_from_slice(&self.pending[..len]);
        self.pending.advance(len);
        Some(bytes)
    }
}
