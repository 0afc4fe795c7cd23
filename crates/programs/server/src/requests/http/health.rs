//! The health endpoints `/health`, `/livez` and `/readyz` (etcd: server/etcdserver/api/etcdhttp/health.go).

use std::rc::Rc;
use std::sync::atomic::Ordering;

use api::error::{self, Status};
use api::etcdserverpb::RangeRequest;
use api::method::Method;
use http::{HeaderValue, Request, Response, StatusCode};
use member::Availability;
use member::frontend::Context;
use prost::Message;
use types::MemberId;

use super::body::{Body, Inbound};
use super::{method_not_allowed, query, text_response};
use crate::requests::front_thread::{Front, call};

const NOSPACE: i32 = 1;
const CORRUPT: i32 = 2;

/// `/health`, with `?serializable=true` and `?exclude=NOSPACE`.
pub async fn health(front: &Rc<Front>, request: &Request<Inbound>) -> Response<Body> {
    if request.method() != http::Method::GET {
        return method_not_allowed();
    }
    let excluded: Vec<&str> = query(request, "exclude").collect();
    let serializable = query(request, "serializable").next() == Some("true");
    let metrics = &front.common.metrics;
    let reason = match failure(front, &excluded, serializable).await {
        None => {
            metrics.health_success.fetch_add(1, Ordering::Relaxed);
            let mut response = Response::new(Body::full(r#"{"health":"true","reason":""}"#));
            response.headers_mut().insert(
                http::header::CONTENT_TYPE,
                HeaderValue::from_static("text/plain; charset=utf-8"),
            );
            return response;
        }
        Some(reason) => reason,
    };
    metrics.health_failures.fetch_add(1, Ordering::Relaxed);
    let output = serde_json::json!({ "health": "false", "reason": reason }).to_string();
    front
        .common
        .log
        .warn("/health error")
        .text("output", &output)
        .num("status-code", 503)
        .emit();
    text_response(StatusCode::SERVICE_UNAVAILABLE, output)
}

/// Returns the reason if the member is unhealthy.
async fn failure(front: &Front, excluded: &[&str], serializable: bool) -> Option<String> {
    for alarm in &front.common.shared.cluster_info().alarms {
        let name = match alarm.alarm {
            NOSPACE => "NOSPACE",
            CORRUPT => "CORRUPT",
            _ => "UNKNOWN",
        };
        if !excluded.contains(&name) {
            return Some(format!("ALARM {name}"));
        }
    }
    let shared = &front.common.shared;
    if !serializable && shared.is_sidelined() {
        return Some(format!("DAMAGED: {}", error::SIDELINED.message));
    }
    if !serializable && shared.is_outvoted() {
        return Some(format!("OUTVOTED: {}", error::OUTVOTED.message));
    }
    if !serializable && shared.is_fenced() {
        return Some(format!("FENCED: {}", error::FENCED.message));
    }
    let availability = shared.availability();
    let has_leader = shared.raft_status.leader() != MemberId::NONE;
    match (availability, availability.log_failure()) {
        _ if serializable => {}
        (_, Some(failure)) if has_leader => return Some(failure.to_owned()),
        (_, Some(failure)) => return Some(format!("RAFT NO LEADER: {failure}")),
        (Availability::NoLeader, _) => return Some("RAFT NO LEADER".to_owned()),
        // A full disk makes writes fail just as the NOSPACE alarm does, so we report it in the same way. It can't raise
        // the real alarm, because raising an alarm is itself a write.
        (Availability::DiskFull, _) if !excluded.contains(&"NOSPACE") => {
            return Some("NOSPACE: a disk of this member is full".to_owned());
        }
        _ => {}
    }
    let status = read(front, serializable).await.err()?;
    let log = &front.common.log;
    log.warn("serving /health false; Range fails")
        .error(&status.message)
        .emit();
    Some(format!("RANGE ERROR:{}", status.message))
}

/// Checks that reads work, by reading a key that need not exist.
async fn read(front: &Front, serializable: bool) -> Result<(), Status> {
    let request = RangeRequest {
        key: bytes::Bytes::from_static(&[0]),
        limit: 1,
        keys_only: true,
        serializable,
        ..Default::default()
    };
    let message = request.encode_to_vec().into();
    let context = Context {
        is_health_check: true,
        ..Context::default()
    };
    match call::unary(front, Method::Range, message, context).await {
        // With authentication enabled, this anonymous read is refused. That still counts as healthy, because
        // permissions are only checked after the steps that we want to test have succeeded (etcd: etcdhttp/health.go).
        Err(status) if status == error::USER_EMPTY => Ok(()),
        result => result.map(drop),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }

    async fn run(self, front: &Front) -> Result<(), String> {
        let shared = &front.common.shared;
        let availability = shared.availability();
        // Answer at once if we can, because a probe would give up before a read does.
        let is_hopeless = match self {
            Check::DataCorruption => availability == Availability::JournalHalted,
            Check::LinearizableRead => {
                availability.lacks_journal()
                    || matches!(
                        availability,
                        Availability::JournalReadOnly | Availability::WalStalled
                    )
            }
            Check::SerializableRead | Check::NonLearner => false,
        };
        if let Some(failure) = availability.log_failure().filter(|_| is_hopeless) {
            return Err(failure.to_owned());
        }
        match self {
            // Other members can take its clients, unless it still leads a Raft cluster because their disks are full too.
            Check::LinearizableRead
                if availability == Availability::DiskFull
                    && (shared.journal.is_some() || shared.raft_status.leader() != shared.member_id) =>
            {
                Err("a disk of this member is full".to_owned())
            }
            Check::DataCorruption | Check::LinearizableRead if shared.is_sidelined() => {
                Err(error::SIDELINED.message.to_string())
            }
            Check::DataCorruption if shared.is_outvoted() => Err(error::OUTVOTED.message.to_string()),
            Check::DataCorruption => {
                let corrupt = shared
                    .cluster_info()
                    .alarms
                    .iter()
                    .any(|alarm| alarm.alarm == CORRUPT);
                if corrupt {
                    Err("alarm activated: CORRUPT".to_string())
                } else {
                    Ok(())
                }
            }
            Check::SerializableRead | Check::LinearizableRead => {
                let result = read(front, self == Check::SerializableRead).await;
                result.map_err(|status| format!("range error: {}", status.message))
            }
            Check::NonLearner if shared.awaits_promotion() => Err("not supported for learner".to_string()),
            Check::NonLearner => Ok(()),
        }
    }
}

const LIVEZ: &[Check] = &[Check::SerializableRead];
const READYZ: &[Check] = &[
    Check::DataCorruption,
    Check::SerializableRead,
    Check::LinearizableRead,
    Check::NonLearner,
];

/// Responds to `/livez` and `/readyz`, which accept `?exclude=name` and `?verbose`, and to their subpaths, which run a
/// single check. Returns `None` for an unknown path.
pub async fn checks(front: &Rc<Front>, request: &Request<Inbound>) -> Option<Response<Body>> {
    let path = request.uri().path();
    let (kind, checks, rest) = match path.strip_prefix("/livez") {
        Some(rest) => ("livez", LIVEZ, rest),
        None => ("readyz", READYZ, path.strip_prefix("/readyz")?),
    };
    let chosen: Vec<Check> = match rest.strip_prefix('/') {
        None if rest.is_empty() => {
            let excluded: Vec<&str> = query(request, "exclude").collect();
            let kept = checks.iter().filter(|check| !excluded.contains(&check.name()));
            kept.copied().collect()
        }
        None => return None,
        Some(name) => vec![*checks.iter().find(|check| check.name() == name)?],
    };
    if request.method() != http::Method::GET {
        return Some(method_not_allowed());
    }
    let mut report = String::new();
    let mut failed = false;
    for check in chosen {
        let outcome = check.run(front).await;
        front.common.metrics.checked(kind, check.name(), outcome.is_ok());
        match outcome {
            Ok(()) => report.push_str(&format!("[+]{} ok\n", check.name())),
            Err(error) => {
                failed = true;
                report.push_str(&format!("[-]{} failed: {error}\n", check.name()));
            }
        }
    }
    if failed {
        front
            .common
            .log
            .error("Health check error")
            .text("path", path)
            .text("reason", &report)
            .num("status-code", 503)
            .emit();
        return Some(text_response(StatusCode::SERVICE_UNAVAILABLE, report));
    }
    let verbose = query(request, "verbose").next().is_some();
    let text = if verbose {
        format!("{report}ok")
    } else {
        "ok".to_string()
    };
    Some(text_response(StatusCode::OK, text))
}
