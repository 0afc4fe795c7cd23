//! The connection of a long-running command. If a member is lost, the command repeats its request at another member, or
//! at the same one after its restart. This is safe only for requests that may run twice.

use std::sync::Arc;

use api::error::{Code, Status};
use client::Client;
use tokio::sync::Mutex;

use super::Context;
use crate::Failure;

/// Why a request failed.
pub(super) enum CallError {
    /// The connection or the member was lost. Another member may answer.
    Connection(Status),
    /// The request would fail at every member.
    Final(Failure),
}

impl From<Failure> for CallError {
    fn from(failure: Failure) -> CallError {
        CallError::Final(failure)
    }
}

impl From<Status> for CallError {
    /// Distinguishes these errors as etcd does (client/v3/client.go isHaltErr).
    fn from(status: Status) -> CallError {
        match status.code {
            Code::Unavailable | Code::Internal => CallError::Connection(status),
            _ => CallError::Final(status.into()),
        }
    }
}

/// A connection that all concurrent requests of a command share.
pub(super) struct Connection<'a> {
    pub(super) context: &'a Context,
    client: Mutex<Arc<Client>>,
}

impl<'a> Connection<'a> {
    pub(super) async fn open(context: &'a Context) -> Result<Connection<'a>, Failure> {
        let client = Mutex::new(Arc::new(context.connect().await?));
        Ok(Connection { context, client })
    }

    pub(super) async fn client(&self) -> Arc<Client> {
        self.client.lock().await.clone()
    }

    /// Replaces a lost connection, unless another request already has. Waits until a member answers.
    pub(super) async fn replace(&self, lost: &Arc<Client>) -> Arc<Client> {
        let mut client = self.client.lock().await;
        if Arc::ptr_eq(&client, lost) {
            *client = Arc::new(self.context.reconnect(lost).await);
        }
        client.clone()
    }

    /// Sends a request, and repeats it whenever the connection is lost.
    pub(super) async fn retry<T>(
        &self,
        act: impl AsyncFn(&Client) -> Result<T, CallError>,
    ) -> Result<T, Failure> {
        let mut client = self.client().await;
        loop {
            match act(&client).await {
                Ok(done) => return Ok(done),
                Err(CallError::Final(failure)) => return Err(failure),
                Err(CallError::Connection(_)) => client = self.replace(&client).await,
            }
        }
    }
}
