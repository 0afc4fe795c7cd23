//! A pool of page-sized buffers.
//!
//! Reusing buffers limits heap fragmentation. If every page went back to the allocator, small values would be placed in
//! the gaps, and the next page would need fresh memory.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mutex::lock;

/// The maximum number of bytes kept in the pool. This is enough for the new pages of most commits.
const UNUSED_BYTES_MAX: usize = 2 << 20;

/// The unused buffers, each as long as a page.
pub(crate) struct PageBuffers {
    page_size: usize,
    unused: Mutex<Vec<Vec<u8>>>,
}

impl PageBuffers {
    pub(crate) fn new(page_size: usize) -> Arc<PageBuffers> {
        Arc::new(PageBuffers {
            page_size,
            unused: Mutex::default(),
        })
    }

    /// Returns a zeroed buffer that is `pages` pages long. Only single-page buffers come from the pool.
    pub(crate) fn take(self: &Arc<PageBuffers>, pages: usize) -> PageBuffer {
        let unused = match pages {
            1 => lock(&self.unused).pop(),
            _ => None,
        };
        let bytes = match unused {
            Some(mut bytes) => {
                bytes.fill(0);
                bytes
            }
            None => vec![0; pages * self.page_size],
        };
        PageBuffer {
            bytes,
            origin: self.clone(),
        }
    }
}

/// A buffer that returns to its pool when it is dropped.
pub(crate) struct PageBuffer {
    bytes: Vec<u8>,
    origin: Arc<PageBuffers>,
}

impl PageBuffer {
    /// Converts the buffer into immutable `Bytes`. It returns to the pool once every slice of it has been dropped.
    pub(crate) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for PageBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Deref for PageBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl DerefMut for PageBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }
}

impl Drop for PageBuffer {
    fn drop(&mut self) {
        let page_size = self.origin.page_size;
        if self.bytes.len() != page_size {
            return;
        }
        let mut unused = lock(&self.origin.unused);
        if unused.len() < UNUSED_BYTES_MAX / page_size {
            unused.push(std::mem::take(&mut self.bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_used_again_when_its_last_part_is_dropped() {
        const PAGE: usize = 1 << 20;
        let buffers = PageBuffers::new(PAGE);
        let unused = || lock(&buffers.unused).len();
        let mut first = buffers.take(1);
        first[..4].fill(7);
        let page = first.freeze();
        let part = page.slice(3..5);
        drop(page);
        assert_eq!((&part[..], unused()), (&[7, 0][..], 0));
        drop(part);
        assert_eq!(unused(), 1);
        assert!(buffers.take(1).iter().all(|byte| *byte == 0));
        drop(buffers.take(2));
        assert_eq!(unused(), 1, "a buffer of two pages is not kept");
        drop((0..20).map(|_| buffers.take(1)).collect::<Vec<_>>());
        assert_eq!(unused(), UNUSED_BYTES_MAX / PAGE);
    }
}
