//! Limits the memory of the responses that clients have not read yet.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use crate::error::{Error, Kind};

const BYTES_MAX: usize = 32 << 20;
/// A response up to this size is not counted, as it is no larger than the buffers of its connection.
const SMALL_BYTES_MAX: usize = 16 << 10;

/// The bytes of all large responses of a member.
#[derive(Default)]
pub(crate) struct Unsent(Arc<AtomicUsize>);

impl Unsent {
    /// Counts a body until it is dropped. Fails with [`Kind::Busy`] if it is large and the limit is reached.
    pub fn admit(&self, body: Vec<u8>) -> Result<Bytes, Error> {
        if body.len() <= SMALL_BYTES_MAX {
            return Ok(body.into());
        }
        let before = self.0.fetch_add(body.len(), Ordering::Relaxed);
        let counted = Counted {
            body: body.into(),
            total: self.0.clone(),
        };
        match before < BYTES_MAX {
            true => Ok(Bytes::from_owner(counted)),
            false => Err(Error::new(
                Kind::Busy,
                "The console is still sending other large responses. Try again later.",
            )),
        }
    }
}

struct Counted {
    body: Box<[u8]>,
    total: Arc<AtomicUsize>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.total.fetch_sub(self.body.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_responses_are_refused_until_others_are_sent() {
        let unsent = Unsent::default();
        let admit = |bytes| unsent.admit(vec![0; bytes]).map_err(|error| error.kind);
        let held = admit(BYTES_MAX);
        assert_eq!(admit(BYTES_MAX).err(), Some(Kind::Busy));
        assert!(admit(SMALL_BYTES_MAX).is_ok());
        drop(held);
        assert!(admit(BYTES_MAX).is_ok());
    }
}
