//! Counts the memory of buffers that we have handed on, and whose end we wouldn't otherwise see.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

/// Adds the length of `bytes` and `overhead_bytes` to `total`, until the last clone or slice of the result is dropped.
pub fn counted(bytes: Bytes, overhead_bytes: usize, total: &Arc<AtomicUsize>) -> Bytes {
    let amount = bytes.len() + overhead_bytes;
    total.fetch_add(amount, Ordering::Relaxed);
    Bytes::from_owner(Counted {
        bytes,
        amount,
        total: total.clone(),
    })
}

struct Counted {
    bytes: Bytes,
    amount: usize,
    total: Arc<AtomicUsize>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.total.fetch_sub(self.amount, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_counts_until_its_last_slice_is_dropped() {
        let total = Arc::default();
        let slice = counted(Bytes::from("abc"), 10, &total).slice(1..);
        assert_eq!(total.load(Ordering::Relaxed), 13);
        drop(slice);
        assert_eq!(total.load(Ordering::Relaxed), 0);
    }
}
