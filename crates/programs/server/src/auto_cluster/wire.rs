//! Encodes questions and their answers as HTTP requests to the peer port.

use std::time::Duration;

use auto_cluster::{Answer, Reply, Report};
use rafthttp::{Call, HttpResponse};

use crate::peer_codec::AUTO_CLUSTER_PATH;

/// The size limit for a report, which is far above that of the longest list.
pub const REPORT_BYTES_MAX: usize = 256 << 10;

/// How long a peer may take to answer.
pub const TIMEOUT: Duration = Duration::from_secs(2);

pub fn question(report: &Report) -> Call {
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

pub fn answer(response: Result<HttpResponse, String>) -> Answer {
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
    (body.len() <= REPORT_BYTES_MAX).then(|| serde_json::from_slice(body).ok())?
}
