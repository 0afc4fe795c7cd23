//! The flow-control windows of a stream or a connection (RFC 9113, 6.9).

use crate::error::Reason;
use crate::frame::U31_MAX;

/// The size of each window before settings or updates change it.
pub(crate) const DEFAULT_WINDOW_BYTES: u32 = 65_535;

/// Tracks how many more bytes the client may send.
pub(crate) struct ReceiveWindow {
    /// The size of the window as the client knows it.
    announced: usize,
    /// Bytes that the server has consumed, but hasn't yet returned to the client in a `WINDOW_UPDATE` frame.
    released: usize,
}

impl ReceiveWindow {
    pub(crate) fn new(bytes: u32) -> ReceiveWindow {
        ReceiveWindow {
            announced: bytes as usize,
            released: 0,
        }
    }

    pub(crate) fn consume(&mut self, bytes: usize) -> Result<(), Reason> {
        self.announced = self.announced.checked_sub(bytes).ok_or(Reason::FlowControl)?;
        Ok(())
    }

    /// Records that the server has consumed `bytes`. Returns the increment for a `WINDOW_UPDATE` frame, if it is time
    /// to send one.
    ///
    /// To save frames, we wait until the consumed bytes exceed half of the client's remaining window. That is still
    /// early enough to keep the client from running out of window.
    pub(crate) fn release(&mut self, bytes: usize) -> Option<u32> {
        self.released += bytes;
        (self.released > self.announced / 2).then(|| {
            self.announced += self.released;
            std::mem::take(&mut self.released) as u32
        })
    }
}

/// Tracks how many more bytes the server may send. This can go negative if the client lowers its initial window size.
pub(crate) struct SendWindow(i64);

impl SendWindow {
    pub(crate) fn new(bytes: u32) -> SendWindow {
        SendWindow(bytes.into())
    }

    pub(crate) fn available(&self) -> usize {
        self.0.max(0) as usize
    }

    pub(crate) fn consume(&mut self, bytes: usize) {
        self.0 -= bytes as i64;
    }

    pub(crate) fn add(&mut self, bytes: i64) -> Result<(), Reason> {
        self.0 += bytes;
        match self.0 > U31_MAX.into() {
            true => Err(Reason::FlowControl),
            false => Ok(()),
        }
    }
}
