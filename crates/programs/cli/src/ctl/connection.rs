//! A connection with automatic failover, for long-running commands such as `lock`. When a member is lost, the request
//! is retried on another member, or on the same member once it is back. Use it only for requests that are safe to run
//! twice.

use std::sync::Arc;
use std::time::Duration;

use api::error::{Code, Status};
use client::Client;
use prost::Message;
use tokio::sync::{Mutex, Notify};

use crate::Failure;
use crate::context::{Context, decode};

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
    /// Decides which errors are worth a retry, as etcd does (client/v3/client.go isHaltErr).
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
    was_replaced: Notify,
}

impl<'a> Connection<'a> {
    pub(super) fn new(context: &'a Context, client: Client) -> Connection<'a> {
        Connection {
            context,
            client: Mutex::new(Arc::new(client)),
            was_replaced: Notify::new(),
        }
    }

    pub(super) async fn client(&self) -> Arc<Client> {
        self.client.lock().await.clone()
    }

    /// Replaces a lost connection, unless another request already has. Waits until a member answers.
    pub(super) async fn replace(&self, lost: &Arc<Client>) -> Arc<Client> {
        let mut client = self.client.lock().await;
        if Arc::ptr_eq(&client, lost) {
            *client = Arc::new(self.context.reconnect(lost).await);
            self.was_replaced.notify_waiters();
        }
        client.clone()
    }

    /// Waits until another request has replaced the connection `old`. A watch needs this signal, because a partitioned
    /// member just goes silent instead of returning an error.
    pub(super) async fn until_replaced(&self, old: &Arc<Client>) {
        let was_replaced = self.was_replaced.notified();
        if Arc::ptr_eq(&self.client().await, old) {
            was_replaced.await;
        }
    }

    /// Like [`Connection::retry`], but if there is no response after `patience`, also tries the other members in turn.
    /// If one of them responds first, the connection switches to that member.
    pub(super) async fn retry_anywhere<T>(
        &self,
        patience: Duration,
        act: impl AsyncFn(&Client) -> Result<T, CallError>,
    ) -> Result<T, Failure> {
        let elsewhere = async {
            let mut other = self.client().await;
            tokio::time::sleep(patience).await;
            loop {
                other = Arc::new(self.context.reconnect(&other).await);
                if let Ok(Ok(done)) = tokio::time::timeout(patience, act(&other)).await {
                    return (other, done);
                }
            }
        };
        let (other, done) = tokio::select! {
            result = self.retry(&act) => return result,
            found = elsewhere, if self.context.endpoints.len() > 1 => found,
        };
        *self.client.lock().await = other;
        self.was_replaced.notify_waiters();
        Ok(done)
    }

    /// [`Connection::retry`] for a unary request. `method` names the service and method, such as `KV/Range`.
    pub(super) async fn call<R: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<R, Failure> {
        let path = format!("/etcdserverpb.{method}");
        decode(
            &self
                .retry(async |client| Ok(client.unary(&path, request).await?))
                .await?,
        )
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
                Err(CallError::Connection(status)) => {
                    note!("{status}; trying again");
                    client = self.replace(&client).await;
                }
            }
        }
    }
}
