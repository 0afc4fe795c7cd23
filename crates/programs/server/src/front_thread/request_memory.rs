//! Counts the memory of the requests that one HTTP/2 connection has open.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use api::error::{REQUEST_TOO_MANY_REQUESTS, Status};

/// The limit for all requests of a connection.
const CONNECTION_BYTES_MAX: usize = 256 << 20;
/// A smaller request is never refused. The number of streams limits their memory.
const REFUSED_BYTES_MIN: usize = 4 << 10;

/// The memory of one request. A clone is the count of another request of the same connection, and begins at 0.
#[derive(Default)]
pub struct RequestMemory {
    connection_bytes: Arc<AtomicUsize>,
    bytes: usize,
}

impl RequestMemory {
    /// Sets the size of the request. Fails if it has grown, and its connection is above the limit.
    pub fn set(&mut self, bytes: usize) -> Result<(), Status> {
        let before = std::mem::replace(&mut self.bytes, bytes);
        let total = self.connection_bytes.load(Ordering::Relaxed) + bytes - before;
        // Only the thread of the connection uses the count.
        self.connection_bytes.store(total, Ordering::Relaxed);
        match bytes > before.max(REFUSED_BYTES_MIN) && total > CONNECTION_BYTES_MAX {
            true => Err(REQUEST_TOO_MANY_REQUESTS),
            false => Ok(()),
        }
    }
}

impl Clone for RequestMemory {
    fn clone(&self) -> RequestMemory {
        RequestMemory {
            connection_bytes: self.connection_bytes.clone(),
            bytes: 0,
        }
    }
}

impl Drop for RequestMemory {
    fn drop(&mut self) {
        let _ = self.set(0);
    }
}
