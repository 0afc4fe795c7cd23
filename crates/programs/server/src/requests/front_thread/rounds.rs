//! The task that exchanges messages between a front thread and the member's stages.
//!
//! It works in *rounds*. A round hands everything in the mailbox to the frontend, delivers the frontend's responses to
//! their owners, and submits all new requests to the stages as one batch.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use api::clock::Instant;
use api::error::Status;
use api::method::Method;
use bytes::Bytes;
use member::ToFront;
use member::frontend::{Ending, Frontend, Output, Token};
use usage_stats::Path;

use super::{Front, OpenCall};
use crate::driver::{FromMember, Mailbox};

impl Front {
    /// Runs rounds until the thread ends.
    pub async fn run_rounds(self: Rc<Self>) {
        let mut messages = Vec::new();
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            let Some(at) = self.round(&mut messages) else {
                self.mailbox.notified().await;
                continue;
            };
            if at == Instant::default() {
                // The frontend wants to run again immediately, because it has watchers that are catching up in small
                // steps. Poll the sockets first, so that clients aren't starved.
                super::poll_sockets().await;
                continue;
            }
            // Reset a pending timer only if the new deadline is earlier. Resetting may cost a system call, whereas
            // waking up too early does no harm.
            let at = self.common.clock.to_std(at).into();
            if timer.is_elapsed() || at < timer.deadline() {
                timer.as_mut().reset(at);
            }
            tokio::select! {
                biased;
                () = self.mailbox.notified() => {}
                () = &mut timer => {}
            }
        }
    }

    /// Catches up with the batches for which this thread wasn't woken. A progress request needs them, because the
    /// Kubernetes API server waits for a notification that has reached the store's revision.
    pub(super) fn receive_views(&self) {
        for message in self.mailbox.take_views() {
            self.deliver(&mut self.frontend.borrow_mut(), message, self.now());
        }
    }

    fn deliver(&self, frontend: &mut Frontend, message: FromMember, now: Instant) {
        match message {
            FromMember::Stage(ToFront::Published { view, events, .. }) => {
                frontend.published(&view, events.as_ref(), now);
            }
            FromMember::Stage(ToFront::Replaced { view }) => frontend.replaced(&view, now),
            FromMember::Stage(ToFront::Events(events)) => {
                for event in events {
                    frontend.handle(event, now);
                }
            }
            FromMember::Job(done) => frontend.job_done(done, now),
            FromMember::TakeUsage(answer) => {
                if let Some(recorder) = &self.recorder {
                    let _ = answer.send(recorder.borrow_mut().take());
                }
            }
            FromMember::ListWatchers(key, answer) => {
                let _ = answer.send(self.list_watchers(frontend, key.as_deref()));
            }
        }
    }

    /// Records a finished call and frees its token. For a large response that is streamed in pieces, `result` lacks the
    /// keys and values, and `omitted_bytes` is their size.
    fn end_call(
        &self,
        token: Token,
        result: &Result<Bytes, Status>,
        omitted_bytes: usize,
        ending: Ending,
        round: Instant,
        end: Instant,
    ) -> Option<OpenCall> {
        let waiting = self.waiting.borrow_mut().remove(token)?;
        if let Some(measured) = &waiting.call {
            self.record_response(measured, result, omitted_bytes, ending, round, end);
            let path = match ending {
                Ending::Applied => Path::Applied,
                Ending::Read if measured.method != Method::Authenticate => {
                    Path::Read(waiting.read_at.unwrap_or(round))
                }
                _ => Path::Other,
            };
            self.count(
                waiting.sender.as_deref(),
                measured,
                result,
                path,
                end,
                omitted_bytes,
            );
        }
        Some(waiting)
    }

    /// Delivers all queued messages to the frontend. Returns the time at which the frontend next needs a tick.
    fn round(&self, messages: &mut Vec<FromMember>) -> Option<Instant> {
        let mut raft = Vec::new();
        let mut apply = Vec::new();
        let mut frontend = self.frontend.borrow_mut();
        self.mailbox.take(messages);
        let now = self.now();
        for message in messages.drain(..) {
            self.deliver(&mut frontend, message, now);
        }
        if frontend.next_tick().is_some_and(|at| at <= now) {
            frontend.tick(now);
        }
        let mut answered_at = None;
        while let Some(output) = frontend.poll() {
            self.take_attributions(&mut frontend);
            match output {
                Output::Reply {
                    token,
                    result,
                    ending,
                } => {
                    // Read the clock once for all responses of a round.
                    let end = *answered_at.get_or_insert_with(|| self.now());
                    if let Some(waiting) = self.end_call(token, &result, 0, ending, now, end) {
                        waiting.owner.reply(waiting.slot, token, result, None);
                    }
                }
                Output::LargeReply {
                    token,
                    outline,
                    pieces,
                } => {
                    let omitted = pieces.total_bytes() - outline.len();
                    let result = Ok(outline);
                    if let Some(waiting) =
                        self.end_call(token, &result, omitted, Ending::Read, now, self.now())
                    {
                        waiting.owner.reply(waiting.slot, token, result, Some(pieces));
                    }
                }
                Output::Wake(token) => {
                    if let Some(waiting) = self.waiting.borrow().get(token) {
                        waiting.owner.wake(waiting.slot);
                    }
                }
                Output::Raft(requests) => raft.extend(requests),
                Output::Apply(requests) => apply.extend(requests),
                Output::Fatal(fatal) => self.common.driver.fail(fatal),
                Output::Job(job) => {
                    if let Some(token) = job.reads_for
                        && let Some(waiting) = self.waiting.borrow_mut().get_mut(token)
                    {
                        waiting.read_at = Some(now);
                    }
                    let mailbox: std::sync::Arc<Mailbox> = self.mailbox.clone();
                    let kind = job.kind();
                    self.common
                        .driver
                        .front_job(kind, move || mailbox.put(FromMember::Job(job.run())));
                }
            }
        }
        let next_tick = frontend.next_tick();
        drop(frontend);
        if !raft.is_empty() || !apply.is_empty() {
            self.common.driver.submit(raft, apply);
        }
        next_tick
    }
}
