//! Encodes questions and their answers as HTTP requests to the peer port.

use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use auto_cluster::{Answer, Reply, Report};
use rafthttp::{Call, Dialer, HttpResponse};

use crate::peers::call::send;
use crate::peers::codec::{AUTO_CLUSTER_BYTES_MAX, AUTO_CLUSTER_PATH};

/// How long a peer may take to answer.
pub const TIMEOUT: Duration = Duration::from_secs(2);

/// Asks one process. Every question gets a new connection, so that it goes to wherever the host name points now.
pub fn ask(dialer: &Dialer, url: &str, own: &Report) -> Answer {
    answer(send(dialer, url, question(own)))
}

/// Asks at the URLs in `peers` all at once, and delivers each answer as it arrives, along with its key. A question whose
/// thread can't be started stays unanswered.
pub fn ask_all<'a>(
    dialer: &Dialer,
    peers: impl IntoIterator<Item = (&'a String, &'a String)>,
    own: &Report,
) -> Receiver<(String, Answer)> {
    let (sender, answers) = channel();
    for (key, url) in peers {
        let (key, url, call) = (key.clone(), url.clone(), question(own));
        let (dialer, sender) = (dialer.clone(), sender.clone());
        let ask = move || drop(sender.send((key, answer(send(&dialer, &url, call)))));
        drop(thread::Builder::new().spawn(ask));
    }
    answers
}

fn question(report: &Report) -> Call {
    Call {
        method: "POST",
        body: serde_json::json!(report).to_string().into(),
        ..Call::get(AUTO_CLUSTER_PATH, TIMEOUT)
    }
}

/// Responds to a question. `reply` returns `None` if the process can't say anything at the moment.
pub fn respond(question: &[u8], reply: impl FnOnce(&Report) -> Option<Reply>) -> HttpResponse {
    let Some(asker) = parse(question) else {
        return HttpResponse::error(400, "the body is not a member's report");
    };
    match reply(&asker) {
        Some(reply) => HttpResponse {
            status: 200,
            headers: Vec::new(),
            body: serde_json::json!(reply).to_string().into(),
        },
        None => HttpResponse::error(503, "the member is starting"),
    }
}

fn answer(response: Result<HttpResponse, String>) -> Answer {
    match response {
        Err(reason) => Answer::Silent(reason),
        Ok(response) if response.status == 404 => Answer::Unmanaged,
        Ok(response) => match parse(&response.body) {
            Some(reply) if response.status == 200 => Answer::Reply(reply),
            _ => Answer::Silent(format!("HTTP status {}, without a report", response.status)),
        },
    }
}

fn parse<T: serde::de::DeserializeOwned>(body: &[u8]) -> Option<T> {
    (body.len() <= AUTO_CLUSTER_BYTES_MAX).then(|| serde_json::from_slice(body).ok())?
}
