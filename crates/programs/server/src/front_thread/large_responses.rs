//! Keeps slow work on large responses off the front thread. Decoding a response of 1 GB for the server log takes
//! hundreds of milliseconds.
//!
//! The work gets its own thread. In the queue of a pool, it would keep the response in memory until all earlier reads
//! have created theirs.

use api::error::Status;
use bytes::Bytes;

use super::{Common, Front};

/// A smaller response is decoded within a few milliseconds.
const LARGE_BYTES_MIN: usize = 32 << 20;

impl Front {
    /// Runs `work` on a thread for large reads. Returns `None` if the member stops first.
    pub async fn in_background<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (done, result) = tokio::sync::oneshot::channel();
        self.common
            .driver
            .front_job(member::JobKind::LargeRead, move || drop(done.send(work())));
        result.await.ok()
    }

    /// Runs `inspect` at once, or on another thread if the response is large.
    pub fn inspect_response(
        &self,
        result: &Result<Bytes, Status>,
        inspect: impl FnOnce(&Common, &Result<Bytes, Status>) + Send + 'static,
    ) {
        if result.as_ref().map_or(0, Bytes::len) < LARGE_BYTES_MIN {
            return inspect(&self.common, result);
        }
        let (common, result) = (self.common.clone(), result.clone());
        spawn(move || inspect(&common, &result));
    }
}

/// If the system refuses a thread, `work` is dropped here, together with its response.
fn spawn(work: impl FnOnce() + Send + 'static) {
    let _ = std::thread::Builder::new().name("response".into()).spawn(work);
}

/// The fields of a `RangeResponse` that the server log needs. Decoding them allocates nothing.
#[derive(prost::Message)]
pub struct RangeSummary {
    #[prost(message, repeated, tag = "2")]
    pub kvs: Vec<()>,
    #[prost(int64, tag = "4")]
    pub count: i64,
}
