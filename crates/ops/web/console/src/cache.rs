//! Caches recent responses, so that many open consoles cause no more work than one.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use mutex::lock;
use serde::{Serialize, Serializer};
use serde_json::Value;
use state_machine::Caller;

use crate::peers::CACHE_AGE_MAX;

const RESPONSES_MAX: usize = 8;

#[derive(Default)]
pub(crate) struct Cache(Mutex<VecDeque<(String, Instant, Cached)>>);

#[derive(Clone)]
pub(crate) struct Cached(Arc<Value>);

impl Serialize for Cached {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl Cache {
    /// Returns the cached response to a request, or makes a new one. The cache key includes the auth revision, so a
    /// change of permissions takes effect immediately.
    pub(crate) fn get(&self, caller: &Caller, request: &dyn Debug, make: impl FnOnce() -> Value) -> Cached {
        let name = format!("{:?} {} {request:?}", caller.user, caller.revision);
        let mut responses = lock(&self.0);
        responses.retain(|(_, at, _)| at.elapsed() < CACHE_AGE_MAX);
        if let Some((.., response)) = responses.iter().find(|(known, ..)| *known == name) {
            return response.clone();
        }
        drop(responses);
        let at = Instant::now();
        let response = Cached(Arc::new(make()));
        let mut responses = lock(&self.0);
        responses.truncate(RESPONSES_MAX - 1);
        responses.push_front((name, at, response.clone()));
        response
    }
}
