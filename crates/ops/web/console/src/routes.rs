//! The routing tables: every API call (`POST /console/api/NAME`) with the right it requires, and every report that
//! other members can request.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use usage_stats::Window;

use crate::context::{Context, Right};
use crate::error::{Error, Kind};
use crate::figures::{limits, space, traffic};
use crate::series::Period;
use crate::sign_in;
use crate::source::Member;
use crate::state::State;
use crate::{backups, keys, status, users};

macro_rules! route {
    ($name:literal, $right:expr, $handler:path) => {
        route!($name, $right, $handler, Lane::Data)
    };
    ($name:literal, $right:expr, $handler:path, $lane:expr) => {
        Route {
            name: $name,
            right: $right,
            lane: $lane,
            run: |context, body| run($handler, context, body),
        }
    };
}

pub(crate) const ROUTES: &[Route] = &[
    route!("session", Right::Nothing, sign_in::session, Lane::Quick),
    route!("sign-in", Right::Nothing, sign_in::sign_in, Lane::Quick),
    route!("sign-out", Right::Nothing, sign_in::sign_out, Lane::Quick),
    route!("health", Right::SignedIn, status::health, Lane::Status),
    route!("overview", Right::SignedIn, status::overview, Lane::Status),
    route!("cluster", Right::SignedIn, status::cluster, Lane::Status),
    route!("charts", Right::SignedIn, status::charts::charts, Lane::Status),
    route!("backups", Right::Root, backups::backups, Lane::Status),
    route!("events", Right::SignedIn, status::events, Lane::Status),
    route!("editing", Right::SignedIn, sign_in::editing, Lane::Quick),
    route!("keys", Right::SignedIn, keys::list::list),
    route!("search", Right::SignedIn, keys::list::search),
    route!("key", Right::SignedIn, keys::one::key),
    route!("reveal", Right::SignedIn, keys::one::reveal),
    route!("history", Right::SignedIn, keys::changes::history),
    route!("compare", Right::SignedIn, keys::changes::compare),
    route!("watch", Right::SignedIn, keys::changes::watch),
    route!("leases", Right::SignedIn, keys::leases::leases),
    route!("locks", Right::SignedIn, keys::leases::locks),
    // This route has the same handler as `compare`, but accepts a request body that is large enough to hold an edited
    // value.
    route!("preview", Right::Editing, keys::changes::compare),
    route!("save", Right::Editing, keys::edit::save),
    route!("delete", Right::Editing, keys::edit::delete),
    route!("put-back", Right::Editing, keys::edit::put_back),
    route!("space", Right::SignedIn, space::space),
    route!("limits", Right::Root, limits::limits),
    route!("traffic", Right::Root, traffic::traffic),
    route!("users", Right::Root, users::users),
];

/// The reports that other members can request. The requesting member is responsible for checking its user's rights.
pub(crate) const PEER_ROUTES: &[(&str, PeerHandler)] = &[
    (status::REPORT, status::report),
    (Period::Hour.report(), |state, member| {
        status::charts::report(state, member, Period::Hour)
    }),
    (Period::Day.report(), |state, member| {
        status::charts::report(state, member, Period::Day)
    }),
    (Period::TwoWeeks.report(), |state, member| {
        status::charts::report(state, member, Period::TwoWeeks)
    }),
    ("traffic-10s", |_, member| {
        json!(member.usage().traffic(Window::Seconds))
    }),
    ("traffic-1m", |_, member| {
        json!(member.usage().traffic(Window::Minute))
    }),
    ("traffic-1h", |_, member| {
        json!(member.usage().traffic(Window::Hour))
    }),
    ("traffic-1d", |_, member| {
        json!(member.usage().traffic(Window::Day))
    }),
    ("limits", |_, member| limits::report(member)),
    ("slow", |_, member| traffic::slow_report(member)),
    ("watchers", |_, member| traffic::watchers_report(member)),
];

type PeerHandler = fn(&State, &dyn Member) -> serde_json::Value;

/// The names of all API calls.
pub fn route_names() -> impl Iterator<Item = &'static str> {
    ROUTES.iter().map(|route| route.name)
}

pub(crate) struct Route {
    pub name: &'static str,
    pub right: Right,
    pub lane: Lane,
    pub run: fn(&Context<'_>, &[u8]) -> Result<Vec<u8>, Error>,
}

/// A class of requests. Each class runs on its own threads, so that heavy searches can't delay the
/// Overview page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Requests for static files, session requests, and other members' requests for reports. None of these ever waits
    /// for another member.
    Quick,
    /// The state of the cluster.
    Status,
    /// Requests that read or modify the store.
    Data,
}

fn run<Q: DeserializeOwned, R: Serialize>(
    handler: fn(&Context<'_>, Q) -> Result<R, Error>,
    context: &Context<'_>,
    body: &[u8],
) -> Result<Vec<u8>, Error> {
    let request = serde_json::from_slice(body)
        .map_err(|error| Error::new(Kind::Invalid, "The request is malformed.").with_detail(error))?;
    serde_json::to_vec(&handler(context, request)?)
        .map_err(|error| Error::new(Kind::Internal, "The response cannot be encoded.").with_detail(error))
}
