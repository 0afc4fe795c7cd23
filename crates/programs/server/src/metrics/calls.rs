//! The counters of one front thread. Only that thread writes them, so updates need no atomic read-modify-write
//! operations. Any thread may read them.

use std::time::Duration;

use api::error::{self, Code, Status};
use api::method::{Method, Shape};
use bytes::Bytes;
use listener::route::HealthMethod;
use listener::route::{Recipe, Route};
use member::counters::Counter;
use state_machine::OpKind;

use super::histogram::{APPLY, HANDLING, HASH, Histogram, SNAPSHOT, USUAL};

/// The number of gRPC status codes.
pub const CODES: usize = 17;
/// How many client versions are counted separately. Further versions are counted as `others`.
pub const VERSIONS_MAX: usize = 32;

/// The number of gRPC methods that always appear on the metrics page: those of etcd's core services and of the health
/// service.
pub const ROUTES_SHOWN: usize = Method::ALL.len() + HealthMethod::ALL.len();
/// The total number of gRPC methods: those in `ROUTES_SHOWN`, plus the lock and election methods. As in etcd, a lock or
/// election method only appears on the metrics page after its first call.
pub const ROUTES: usize = ROUTES_SHOWN + Recipe::ALL.len();

/// The index of a route in [`FrontMetrics::calls`].
pub fn number_of(route: Route) -> usize {
    match route {
        Route::Member(method) => method as usize,
        Route::Health(method) => Method::ALL.len() + method as usize,
        Route::Recipe(recipe) => ROUTES_SHOWN + recipe as usize,
    }
}

/// The route at an index.
pub fn route_of(number: usize) -> Route {
    match (
        number.checked_sub(Method::ALL.len()),
        number.checked_sub(ROUTES_SHOWN),
    ) {
        (_, Some(recipe)) => Route::Recipe(Recipe::ALL[recipe]),
        (Some(health), None) => Route::Health(HealthMethod::ALL[health]),
        (None, None) => Route::Member(Method::ALL[number]),
    }
}

/// The labels of a route.
pub fn labels(route: Route) -> String {
    let (service, name) = route.names();
    let kind = match route.shape() {
        Shape::Unary => "unary",
        Shape::ServerStream => "server_stream",
        Shape::Duplex => "bidi_stream",
    };
    format!("grpc_method=\"{name}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"")
}

/// The `type` label of `etcd_server_request_duration_seconds`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// A kind of request that etcd sends through the raft log. We use the same label even if we serve the request
    /// without the log.
    Op(OpKind),
    /// A transaction that only reads.
    ReadonlyTxn,
}

/// The number of request kinds.
pub const REQUESTS: usize = OpKind::ALL.len() + 1;

impl RequestKind {
    /// The index of a kind in [`FrontMetrics::requests`].
    pub fn number(self) -> usize {
        match self {
            RequestKind::Op(op) => op as usize,
            RequestKind::ReadonlyTxn => OpKind::ALL.len(),
        }
    }

    /// The label of the kind at an index (etcd: v3_server.go getRequestType).
    pub fn label(number: usize) -> &'static str {
        match OpKind::ALL.get(number) {
            None => "ReadonlyTxn",
            Some(OpKind::AuthStatus) => "AuthStatus",
            Some(op) => op.label(),
        }
    }

    /// The kind of a method's requests; `None` if etcd does not measure them.
    pub fn of(method: Method) -> Option<RequestKind> {
        let op = match method {
            Method::Range => OpKind::Range,
            Method::Put => OpKind::Put,
            Method::DeleteRange => OpKind::DeleteRange,
            Method::Txn => OpKind::Txn,
            Method::Compact => OpKind::Compaction,
            Method::LeaseGrant => OpKind::LeaseGrant,
            Method::LeaseRevoke => OpKind::LeaseRevoke,
            Method::Alarm => OpKind::Alarm,
            Method::Downgrade => OpKind::DowngradeInfoSet,
            Method::AuthEnable => OpKind::AuthEnable,
            Method::AuthDisable => OpKind::AuthDisable,
            Method::AuthStatus => OpKind::AuthStatus,
            Method::Authenticate => OpKind::Authenticate,
            Method::UserAdd => OpKind::AuthUserAdd,
            Method::UserGet => OpKind::AuthUserGet,
            Method::UserList => OpKind::AuthUserList,
            Method::UserDelete => OpKind::AuthUserDelete,
            Method::UserChangePassword => OpKind::AuthUserChangePassword,
            Method::UserGrantRole => OpKind::AuthUserGrantRole,
            Method::UserRevokeRole => OpKind::AuthUserRevokeRole,
            Method::RoleAdd => OpKind::AuthRoleAdd,
            Method::RoleGet => OpKind::AuthRoleGet,
            Method::RoleList => OpKind::AuthRoleList,
            Method::RoleDelete => OpKind::AuthRoleDelete,
            Method::RoleGrantPermission => OpKind::AuthRoleGrantPermission,
            Method::RoleRevokePermission => OpKind::AuthRoleRevokePermission,
            _ => return None,
        };
        Some(RequestKind::Op(op))
    }
}

/// The reasons why promoting a learner can fail. Each row has the error that the client gets, and the matching label
/// for `etcd_server_learner_promote_failures`. The last row covers all other errors (etcd: server/etcdserver/errors,
/// membership/errors.go).
pub static NOT_PROMOTED: [(Option<Status>, &str); 9] = [
    (Some(error::MEMBER_NOT_FOUND), "membership: ID not found"),
    (
        Some(error::MEMBER_NOT_LEARNER),
        "membership: can only promote a learner member",
    ),
    (
        Some(error::LEARNER_NOT_READY),
        "etcdserver: can only promote a learner member which is in sync with leader",
    ),
    (
        Some(error::MEMBER_NOT_ENOUGH_STARTED),
        "etcdserver: re-configuration failed due to not enough started members",
    ),
    (Some(error::UNHEALTHY), "etcdserver: unhealthy cluster"),
    (Some(error::TIMEOUT), "etcdserver: request timed out"),
    (Some(error::STOPPED), "etcdserver: server stopped"),
    (
        Some(listener::status::DEADLINE_EXCEEDED),
        "context deadline exceeded",
    ),
    (None, "other"),
];

/// The counters of one method.
#[derive(Debug, Default)]
pub struct MethodCalls {
    /// Calls that have started.
    pub started: Counter,
    /// Messages from clients.
    pub received: Counter,
    /// Messages to clients.
    pub sent: Counter,
    /// Calls that have ended, by status code.
    pub handled: [Counter; CODES],
    /// The durations of calls, with `--metrics=extensive`.
    pub handling: Option<Histogram>,
}

/// The metrics of one front thread.
#[derive(Debug)]
pub struct FrontMetrics {
    /// The counters of each method, indexed by [`number_of`].
    pub calls: Vec<MethodCalls>,
    /// Bytes of messages from clients.
    pub received_bytes: Counter,
    /// Bytes of messages to clients.
    pub sent_bytes: Counter,
    /// Call counts for each client version, as `[unary, streaming]`.
    pub by_version: Vec<[Counter; 2]>,
    /// Failed promotions of learners, in the order of `NOT_PROMOTED`.
    pub not_promoted: [Counter; NOT_PROMOTED.len()],
    /// Request durations, indexed by [`RequestKind::number`] and then by success (0 for failed, 1 for successful).
    pub requests: Vec<[Histogram; 2]>,
    /// Range read durations, as `[failed, successful]`.
    pub ranges: [Histogram; 2],
    /// Reads that took longer than `--warning-apply-duration`.
    pub slow_reads: Counter,
    /// Durations of snapshot downloads.
    pub snapshots: Histogram,
    /// How long it took to hash the whole data file.
    pub hashes: Histogram,
    /// How long it took to hash the keys up to a revision.
    pub hashes_of_revisions: Histogram,
    /// How long it took to prepare a batch of events.
    pub watch_events: Histogram,
    /// The time to prepare a batch, divided by its number of events.
    pub watch_per_event: Histogram,
    /// How long it took to prepare watch responses other than events and progress notifications.
    pub watch_control: Histogram,
    /// How long it took to prepare progress notifications.
    pub watch_progress: Histogram,
}

impl FrontMetrics {
    pub fn new(extensive: bool) -> FrontMetrics {
        FrontMetrics {
            calls: (0..ROUTES)
                .map(|_| MethodCalls {
                    handling: extensive.then(|| Histogram::new(HANDLING)),
                    ..MethodCalls::default()
                })
                .collect(),
            received_bytes: Counter::default(),
            sent_bytes: Counter::default(),
            by_version: (0..=VERSIONS_MAX).map(|_| <[Counter; 2]>::default()).collect(),
            not_promoted: Default::default(),
            requests: (0..REQUESTS)
                .map(|_| [Histogram::new(USUAL), Histogram::new(USUAL)])
                .collect(),
            ranges: [Histogram::new(APPLY), Histogram::new(APPLY)],
            slow_reads: Counter::default(),
            snapshots: Histogram::new(SNAPSHOT),
            hashes: Histogram::new(HASH),
            hashes_of_revisions: Histogram::new(HASH),
            watch_events: Histogram::new(USUAL),
            watch_per_event: Histogram::new(USUAL),
            watch_control: Histogram::new(USUAL),
            watch_progress: Histogram::new(USUAL),
        }
    }

    fn of(&self, route: Route) -> &MethodCalls {
        &self.calls[number_of(route)]
    }

    /// Counts the start of a call.
    pub fn started(&self, route: Route) {
        self.of(route).started.add(1);
    }

    /// Counts a message from a client.
    pub fn received(&self, route: Route, bytes: usize) {
        self.of(route).received.add(1);
        self.received_bytes.add(bytes as u64);
    }

    /// Counts a message to a client.
    pub fn sent(&self, route: Route, bytes: usize) {
        self.of(route).sent.add(1);
        self.sent_bytes.add(bytes as u64);
    }

    /// Counts the response to a unary call. `read` says whether the request message had been received.
    ///
    /// If it had, an error also counts as a sent message of zero bytes. This matches etcd, whose go-grpc-middleware
    /// counts a message whenever a handler returns (interceptors/server.go).
    pub fn response(&self, route: Route, result: &Result<Bytes, Status>, read: bool) {
        match result {
            Ok(message) => self.sent(route, message.len()),
            Err(_) if read => self.of(route).sent.add(1),
            Err(_) => {}
        }
        if let (Route::Member(Method::MemberPromote), Err(status)) = (route, result) {
            let known = NOT_PROMOTED
                .iter()
                .position(|(error, _)| error.as_ref() == Some(status));
            self.not_promoted[known.unwrap_or(NOT_PROMOTED.len() - 1)].add(1);
        }
    }

    /// Counts the end of a call.
    pub fn handled(&self, route: Route, code: Code) {
        self.of(route).handled[usize::from(code.number()).min(CODES - 1)].add(1);
    }

    /// Whether the durations of calls are recorded.
    pub fn is_extensive(&self) -> bool {
        self.calls.first().is_some_and(|calls| calls.handling.is_some())
    }

    /// Records the duration of a call.
    pub fn took(&self, route: Route, span: Duration) {
        if let Some(handling) = &self.of(route).handling {
            handling.observe_alone(span);
        }
    }

    /// Records the duration of a request, and whether it succeeded.
    pub fn request(&self, kind: RequestKind, succeeded: bool, span: Duration) {
        self.requests[kind.number()][usize::from(succeeded)].observe_alone(span);
    }

    /// Counts a call under its client version. `version` is the index of that version in `by_version`.
    pub fn by_version(&self, version: usize, shape: Shape) {
        let is_stream = usize::from(shape != Shape::Unary);
        self.by_version[version.min(VERSIONS_MAX)][is_stream].add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_route_has_an_index_and_labels() {
        for number in 0..ROUTES {
            assert_eq!(number_of(route_of(number)), number);
        }
        assert_eq!(
            labels(Route::Member(Method::Watch)),
            "grpc_method=\"Watch\",grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\""
        );
        assert_eq!(
            labels(route_of(ROUTES_SHOWN - 1)),
            "grpc_method=\"Watch\",grpc_service=\"grpc.health.v1.Health\",grpc_type=\"server_stream\""
        );
    }

    #[test]
    fn failed_calls_count_as_messages_once_their_request_was_read() {
        let metrics = FrontMetrics::new(false);
        let promote = Route::Member(Method::MemberPromote);
        let refused = |text| Err(Status::new(Code::NotFound, text));
        metrics.response(promote, &Ok(Bytes::from_static(b"abc")), true);
        metrics.response(promote, &refused("etcdserver: member not found"), true);
        metrics.response(promote, &refused("something else"), true);
        metrics.response(promote, &refused("EOF"), false);
        assert_eq!(metrics.of(promote).sent.get(), 3);
        assert_eq!(metrics.sent_bytes.get(), 3);
        let counts: Vec<u64> = metrics.not_promoted.iter().map(Counter::get).collect();
        assert_eq!(counts, [1, 0, 0, 0, 0, 0, 0, 0, 2]);
    }

    #[test]
    fn unary_writes_have_a_request_kind() {
        let kind = |method| RequestKind::of(method).map(|kind| RequestKind::label(kind.number()));
        assert_eq!(kind(Method::Put), Some("Put"));
        assert_eq!(kind(Method::AuthStatus), Some("AuthStatus"));
        assert_eq!(kind(Method::Status), None);
        assert_eq!(
            RequestKind::label(RequestKind::ReadonlyTxn.number()),
            "ReadonlyTxn"
        );
    }
}
