//! The console's entry points. A request passes the host, origin and user checks here, and then goes to a static file
//! or a handler.

use std::time::Instant;

use api::etcdserverpb::AuthenticateRequest;
use bytes::Bytes;
use doctor::Access;
use http::header::{LOCATION, SET_COOKIE};
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};
use mutex::lock;

use crate::context::{Context, EDITING_HEADER, Right};
use crate::error::{Error, Kind};
use crate::routes::{Lane, PEER_ROUTES, ROUTES, Route};
use crate::series::Period;
use crate::source::{Connection, Member, PeerState};
use crate::state::State;
use crate::status::{self, Observer};
use crate::{assets, guard, sign_in};

const BODY_BYTES_MAX: usize = 64 << 10;

/// The console of one member.
#[derive(Default)]
pub struct Console {
    state: State,
}

/// Whether a path belongs to the console.
pub fn is_console(path: &str) -> bool {
    path == "/console" || path.starts_with("/console/")
}

fn route(request: &Parts) -> Option<&'static Route> {
    let name = request.uri.path().strip_prefix("/console/api/")?;
    ROUTES.iter().find(|route| route.name == name)
}

impl Console {
    /// The class of a request, which determines the threads that should run it.
    pub fn lane(request: &Parts) -> Lane {
        route(request).map_or(Lane::Quick, |route| route.lane)
    }

    /// The password that the server has to check for [`Connection::login`], if this request is a sign-in.
    pub fn password(connection: &Connection, request: &Parts, body: &[u8]) -> Option<AuthenticateRequest> {
        route(request).filter(|route| route.name == "sign-in")?;
        guard::check_origin(request, connection.tls).ok()?;
        let sign_in::SignIn { user, password } = serde_json::from_slice(body).ok()?;
        Some(AuthenticateRequest { name: user, password })
    }

    /// The size limit for a request's body, in bytes. Only a client with editing turned on may send a large value. This
    /// function does not block.
    pub fn body_bytes_max(&self, config: &config::Config, request: &Parts) -> usize {
        let token = guard::header(&request.headers, EDITING_HEADER);
        match token.and_then(|token| {
            lock(&self.state.sessions)
                .editing
                .find(token, false, Instant::now())
        }) {
            Some(_) => config
                .max_request_bytes
                .saturating_mul(2)
                .saturating_add(BODY_BYTES_MAX),
            None => BODY_BYTES_MAX,
        }
    }

    /// Responds to a request of a client. May wait for the disk and for other members.
    pub fn respond(
        &self,
        member: &dyn Member,
        connection: &Connection,
        request: &Parts,
        body: &[u8],
    ) -> Response<Bytes> {
        let result = guard::check_host(member, request).and_then(|()| {
            let Some(route) = route(request) else {
                return file(request).ok_or_else(|| {
                    Error::new(Kind::NotFound, "This address does not exist in the console.")
                });
            };
            guard::check_origin(request, connection.tls)?;
            let context = Context::authorize(&self.state, member, connection, &request.headers, route.right)?;
            if route.lane == Lane::Data && route.right != Right::Editing {
                context.check_memory()?;
            }
            let result = (route.run)(&context, body);
            if route.lane == Lane::Data {
                context.audit_read(&format!("Console/{}", route.name), &result);
            }
            let mut response = guard::json(result?);
            if let Some(Ok(cookie)) = context.new_cookie.get().map(HeaderValue::try_from) {
                response.headers_mut().insert(SET_COOKIE, cookie);
            }
            Ok(response)
        });
        result.map_or_else(|error| guard::refusal(&error), guard::protect)
    }

    /// Runs `work` for the caller of one of our own gRPC methods, who must have `right`.
    fn as_caller<T>(
        &self,
        member: &dyn Member,
        connection: &Connection,
        right: Right,
        work: impl FnOnce(&Context<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let headers = http::HeaderMap::new();
        let context = Context::authorize(&self.state, member, connection, &headers, Right::Nothing)?;
        let caller = sign_in::caller(&context)?;
        work(&context.with_caller(caller, right)?)
    }

    /// How much a client of `mainstay doctor` may see. This needs no quorum.
    ///
    /// # Errors
    /// If the password is wrong.
    pub fn access(&self, member: &dyn Member, connection: &Connection) -> Result<Access, Error> {
        self.as_caller(member, connection, Right::Nothing, |context| {
            Ok(match context.auth.check_user(&context.caller) {
                Ok(()) if context.is_root() => Access::Root,
                Ok(()) => Access::User,
                Err(_) => Access::Anonymous,
            })
        })
    }

    /// Checks that the client may carry out the administrative action `name`, and records that in the audit log.
    ///
    /// # Errors
    /// Unless the client has the root role.
    pub fn permit(&self, member: &dyn Member, connection: &Connection, name: &str) -> Result<(), Error> {
        self.as_caller(member, connection, Right::Nothing, |context| {
            let permitted = context.auth.check_root(&context.caller);
            let outcome = match &permitted {
                Ok(()) => audit::Outcome::Done(&[]),
                Err(status) => audit::Outcome::Refused(&status.message),
            };
            context.audit(name, api::method::Method::Status, &(), outcome);
            Ok(permitted?)
        })
    }

    /// Answers `mainstay history`.
    ///
    /// # Errors
    /// If the client isn't a user, or the data can't be read. Keys that the user may not read are left out.
    pub fn history(
        &self,
        member: &dyn Member,
        connection: &Connection,
        query: &audit::changes::Query,
    ) -> Result<audit::changes::Page, Error> {
        self.as_caller(member, connection, Right::SignedIn, |context| {
            context.check_memory()?;
            let page = crate::keys::history_command::page(context, query);
            context.audit_read("History", &page);
            page
        })
    }

    /// Records events and time series. Call this periodically, waiting for [`Observer::PAUSE`] between calls.
    pub fn observe(&self, member: &dyn Member, observer: &mut Observer) {
        observer.observe(&self.state, member);
    }

    /// Copies the other members' time series, so that the charts can still show a member's past after it has stopped.
    /// Call this once a minute, with the number of the call. It may wait for the other members.
    pub fn copy_series(&self, member: &dyn Member, round: u64) {
        // The longer periods are computed from the last hour, so we copy them only to fill in what we have missed.
        for (period, rounds) in Period::ALL.into_iter().zip([1, 60, 60]) {
            if round.is_multiple_of(rounds) {
                status::charts::copy_from_peers(&self.state, member, period);
            }
        }
    }

    /// The sustained rate at which the used space in the data file is growing. `None` until we have 18 minutes of
    /// samples.
    pub fn growth_bytes_per_second(&self) -> Option<f64> {
        lock(&self.state.series).growth_bytes_per_second()
    }

    /// Builds the named report as JSON, in response to a request from another member's console.
    ///
    /// # Errors
    /// [`PeerState::NotReported`] if the name is not known. [`PeerState::Refused`] if it isn't safe to send key
    /// and user names to peers, in which case only the status and the time series are available.
    pub fn report(&self, member: &dyn Member, name: &str) -> Result<Bytes, PeerState> {
        let found = PEER_ROUTES.iter().find(|(known, _)| *known == name);
        let (_, handler) = found.ok_or(PeerState::NotReported)?;
        let has_names = name != status::REPORT && Period::ALL.iter().all(|period| period.report() != name);
        if has_names && !may_send_names(member) {
            return Err(PeerState::Refused);
        }
        let mut report = handler(&self.state, member);
        if !may_send_names(member) && report["examined"].is_object() {
            // The peer isn't authenticated, and only root may see paths and settings. So remove all facts about the
            // machine, except for the flags that report a stalled disk.
            let host = report["examined"]["host"].as_object_mut();
            host.into_iter()
                .for_each(|host| host.retain(|field, _| field.ends_with("_is_stalled")));
        }
        Ok(report.to_string().into())
    }
}

/// Whether it is safe to send key and user names over the peer URLs. That is the case if peers must present a
/// certificate, or if clients can read those names without credentials anyway.
fn may_send_names(member: &dyn Member) -> bool {
    let config = member.config();
    let has_tls = config
        .listen_peer_urls
        .iter()
        .all(|url| url.scheme() == config::Scheme::Https);
    let needs_login =
        ::state_machine::Shared::of(&member.view()).is_none_or(|shared| shared.auth.is_enabled());
    (has_tls && config.demands_peer_certificates())
        || !(needs_login || config.client_tls.demands_certificates())
}

fn file(request: &Parts) -> Option<Response<Bytes>> {
    if !matches!(request.method, Method::GET | Method::HEAD) {
        return None;
    }
    match request.uri.path().strip_prefix("/console/") {
        Some(path) => assets::respond(path, &request.headers),
        // The path is `/console` or `/`. The new location is relative, because a proxy may have added a prefix.
        None => Response::builder()
            .status(StatusCode::FOUND)
            .header(LOCATION, "console/")
            .body(Bytes::new())
            .ok(),
    }
}
