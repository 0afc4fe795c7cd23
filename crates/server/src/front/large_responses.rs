//! Keeps slow work on large responses off the front thread. Decoding a response of 1 GB for the server log takes
//! hundreds of milliseconds, and freeing it tens.

use std::sync::Arc;

use api::error::Status;
use bytes::Bytes;
use member::JobKind;

use super::{Common, Front};

/// A smaller response is decoded or freed within a few milliseconds.
const LARGE_BYTES_MIN: usize = 4 << 20;

impl Front {
    /// Runs `inspect` at once, or on a pool thread if the response is large.
    pub fn inspect_response(
        &self,
        result: &Result<Bytes, Status>,
        inspect: impl FnOnce(&Common, &Result<Bytes, Status>) + Send + 'static,
    ) {
        if result.as_ref().map_or(0, Bytes::len) < LARGE_BYTES_MIN {
            return inspect(&self.common, result);
        }
        let (common, result) = (self.common.clone(), result.clone());
        self.common
            .driver
            .front_job(JobKind::Read, move || inspect(&common, &result));
    }

    /// Returns the same bytes. If they are large, a pool thread frees them in the end.
    pub(super) fn freed_on_pool(&self, response: Bytes) -> Bytes {
        if response.len() < LARGE_BYTES_MIN {
            return response;
        }
        Bytes::from_owner(FreedOnPool {
            response,
            common: self.common.clone(),
        })
    }
}

struct FreedOnPool {
    response: Bytes,
    common: Arc<Common>,
}

impl AsRef<[u8]> for FreedOnPool {
    fn as_ref(&self) -> &[u8] {
        &self.response
    }
}

impl Drop for FreedOnPool {
    fn drop(&mut self) {
        let response = std::mem::take(&mut self.response);
        self.common
            .driver
            .front_job(JobKind::Read, move || drop(response));
    }
}
