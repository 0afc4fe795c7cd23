//! Limits the memory of watchers, of past events and of streams to members. Queued responses are not counted. The estimates
//! are generous, because allocators and HTTP libraries need memory, too.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The most bytes of all watchers and streams: half a million watchers, or 30,000 streams.
const STREAMS_BYTES_MAX: usize = 256 << 20;
/// The most bytes of the past events that all groups of watchers remember.
const RECENT_BYTES_MAX: usize = 64 << 20;

/// The estimate for a watcher.
const WATCHER_BYTES: usize = 512;
/// The estimate for a stream to a member, without its key range and its token.
const STREAM_BYTES: usize = 8 << 10;

/// A part of the memory. It is free again when the permit is dropped.
pub type Permit = OwnedSemaphorePermit;

/// The free bytes.
#[derive(Clone)]
pub struct Memory {
    streams: Arc<Semaphore>,
    recent: Arc<Semaphore>,
}

impl Default for Memory {
    fn default() -> Memory {
        Memory {
            streams: Arc::new(Semaphore::new(STREAMS_BYTES_MAX)),
            recent: Arc::new(Semaphore::new(RECENT_BYTES_MAX)),
        }
    }
}

impl Memory {
    /// Takes the memory for a watcher, or returns `None` if there is too little.
    pub fn for_watcher(&self) -> Option<Permit> {
        take(&self.streams, WATCHER_BYTES)
    }

    /// The same for a stream to a member. `length` is that of the strings that a client has chosen.
    pub fn for_stream(&self, length: usize) -> Option<Permit> {
        take(&self.streams, STREAM_BYTES + length)
    }

    /// The same for past events.
    pub fn for_events(&self, length: usize) -> Option<Permit> {
        take(&self.recent, length)
    }

    /// Takes all memory.
    #[cfg(test)]
    pub fn exhaust(&self) -> [Option<Permit>; 2] {
        [&self.streams, &self.recent].map(|free| take(free, free.available_permits()))
    }
}

fn take(free: &Arc<Semaphore>, length: usize) -> Option<Permit> {
    let bytes = u32::try_from(length).ok()?;
    free.clone().try_acquire_many_owned(bytes).ok()
}
