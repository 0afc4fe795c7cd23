//! Limits the memory of the responses that clients have not read yet.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mutex::lock;

use crate::error::{Error, Kind};

const BYTES_MAX: usize = 64 << 20;
/// A client that stops reading must leave room for the others.
const CLIENT_BYTES_MAX: usize = 8 << 20;
/// A response up to this size is not counted, as it is no larger than the buffers of its connection.
const SMALL_BYTES_MAX: usize = 16 << 10;

/// An address and a user. Connections do not count separately, because a client can open many.
type Client = (Option<IpAddr>, Option<Arc<str>>);

/// The bytes of the large responses for each client that has any.
#[derive(Clone, Default)]
pub(crate) struct Unsent(Arc<Mutex<BTreeMap<Client, usize>>>);

impl Unsent {
    /// Counts a body until it is dropped. Fails with [`Kind::Busy`] if it is large and a limit is reached.
    pub fn admit(&self, client: Client, body: Vec<u8>) -> Result<Bytes, Error> {
        if body.len() <= SMALL_BYTES_MAX {
            return Ok(body.into());
        }
        let body = body.into_boxed_slice();
        let mut clients = lock(&self.0);
        if clients
            .get(&client)
            .is_some_and(|bytes| *bytes >= CLIENT_BYTES_MAX)
            || clients.values().sum::<usize>() >= BYTES_MAX
        {
            return Err(Error::new(
                Kind::Busy,
                "The console is still sending other large responses. Try again later.",
            ));
        }
        *clients.entry(client.clone()).or_default() += body.len();
        Ok(Bytes::from_owner(Counted {
            body,
            client,
            unsent: self.clone(),
        }))
    }
}

struct Counted {
    body: Box<[u8]>,
    client: Client,
    unsent: Unsent,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut clients = lock(&self.unsent.0);
        match clients.get_mut(&self.client) {
            Some(bytes) if *bytes > self.body.len() => *bytes -= self.body.len(),
            _ => {
                clients.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_responses_are_refused_until_others_are_sent() {
        let unsent = Unsent::default();
        let admit = |user: &str, bytes| unsent.admit((None, Some(user.into())), vec![0; bytes]).ok();
        let half = CLIENT_BYTES_MAX / 2;
        let mut held = Vec::from_iter((0..20).map_while(|_| admit("stalled", half)));
        assert_eq!(held.len(), 2);
        held.push(admit("other", BYTES_MAX).unwrap());
        assert!(admit("third", half).is_none() && admit("stalled", SMALL_BYTES_MAX).is_some());
        held.truncate(1);
        assert!(admit("stalled", half).is_some());
        held.clear();
        assert!(lock(&unsent.0).is_empty());
    }
}
