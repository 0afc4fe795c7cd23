//! Maps the path of a gRPC request to the method that it calls.

use api::error::{Code, Status};
use api::method::{Method, Shape};
use api::version::ReleaseLine;

/// The method that a request calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// A method of the core etcd API, such as KV, Watch or Lease.
    Member(Method),
    /// A method of the health service.
    Health(HealthMethod),
    /// A method of the lock or election service.
    Recipe(Recipe),
}

impl Route {
    /// Whether each side sends one message or a stream.
    pub fn shape(self) -> Shape {
        match self {
            Route::Member(method) => method.shape(),
            Route::Health(HealthMethod::Watch) => Shape::ServerStream,
            Route::Health(HealthMethod::Check | HealthMethod::List) => Shape::Unary,
            Route::Recipe(recipe) => recipe.shape(),
        }
    }

    /// The path in gRPC: `/package.Service/Method`.
    pub fn path(self) -> &'static str {
        match self {
            Route::Member(method) => method.path(),
            Route::Health(method) => method.path(),
            Route::Recipe(recipe) => recipe.path(),
        }
    }

    /// The names of the service and of the method.
    pub fn names(self) -> (&'static str, &'static str) {
        self.path()[1..].rsplit_once('/').unwrap_or_default()
    }

    /// Finds the method at `path`, considering only the methods that exist in the given etcd release line (such as
    /// 3.6). The error messages match those of grpc-go.
    pub fn find(path: &str, line: ReleaseLine) -> Result<Route, Status> {
        if let Some(method) = Method::from_path(path) {
            // `RangeStream` was added in etcd 3.7. When acting as an older release, we report it as an unknown method.
            if method != Method::RangeStream || line >= ReleaseLine::V3_7 {
                return Ok(Route::Member(method));
            }
        }
        if let Some(method) = HealthMethod::ALL.into_iter().find(|method| method.path() == path) {
            return Ok(Route::Health(method));
        }
        if let Some(recipe) = Recipe::ALL.into_iter().find(|recipe| recipe.path() == path) {
            return Ok(Route::Recipe(recipe));
        }
        Err(unknown(path))
    }
}

/// A method of the health service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthMethod {
    /// Returns the current status.
    Check,
    /// Returns the statuses of all services.
    List,
    /// Returns the current status, and keeps the stream open.
    Watch,
}

impl HealthMethod {
    /// All methods of the service.
    pub const ALL: [HealthMethod; 3] = [HealthMethod::Check, HealthMethod::List, HealthMethod::Watch];

    /// The path in gRPC.
    pub const fn path(self) -> &'static str {
        match self {
            HealthMethod::Check => "/grpc.health.v1.Health/Check",
            HealthMethod::List => "/grpc.health.v1.Health/List",
            HealthMethod::Watch => "/grpc.health.v1.Health/Watch",
        }
    }
}

/// A method of the lock or election service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recipe {
    /// Waits until the caller holds the lock.
    Lock,
    /// Releases a lock.
    Unlock,
    /// Waits until the caller is the leader.
    Campaign,
    /// Changes the leader's value.
    Proclaim,
    /// Returns the leader.
    Leader,
    /// Streams the current leader and every later change of leader.
    Observe,
    /// Ends the leadership.
    Resign,
}

impl Recipe {
    /// All methods of both services.
    pub const ALL: [Recipe; 7] = [
        Recipe::Lock,
        Recipe::Unlock,
        Recipe::Campaign,
        Recipe::Proclaim,
        Recipe::Leader,
        Recipe::Observe,
        Recipe::Resign,
    ];

    /// The path in gRPC.
    pub const fn path(self) -> &'static str {
        match self {
            Recipe::Lock => "/v3lockpb.Lock/Lock",
            Recipe::Unlock => "/v3lockpb.Lock/Unlock",
            Recipe::Campaign => "/v3electionpb.Election/Campaign",
            Recipe::Proclaim => "/v3electionpb.Election/Proclaim",
            Recipe::Leader => "/v3electionpb.Election/Leader",
            Recipe::Observe => "/v3electionpb.Election/Observe",
            Recipe::Resign => "/v3electionpb.Election/Resign",
        }
    }

    /// Whether each side sends one message or a stream.
    pub fn shape(self) -> Shape {
        match self {
            Recipe::Observe => Shape::ServerStream,
            _ => Shape::Unary,
        }
    }
}

/// The error for an unknown path, worded as in grpc-go (server.go, handleStream).
fn unknown(path: &str) -> Status {
    let Some((service, method)) = path.strip_prefix('/').and_then(|path| path.rsplit_once('/')) else {
        return Status::with(Code::Unimplemented, format!("malformed method name: {path:?}"));
    };
    let prefix = format!("/{service}/");
    let members = Method::ALL.iter().map(|method| method.path());
    let health = HealthMethod::ALL.iter().map(|method| method.path());
    let recipes = Recipe::ALL.iter().map(|recipe| recipe.path());
    let mut known = members.chain(health).chain(recipes);
    let text = match known.any(|path| path.starts_with(&prefix)) {
        true => format!("unknown method {method} for service {service}"),
        false => format!("unknown service {service}"),
    };
    Status::with(Code::Unimplemented, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_finds_its_method_or_the_error_of_grpc_go() {
        let find = |path| Route::find(path, ReleaseLine::V3_7);
        assert_eq!(find("/etcdserverpb.KV/Range"), Ok(Route::Member(Method::Range)));
        assert_eq!(
            find("/grpc.health.v1.Health/Check"),
            Ok(Route::Health(HealthMethod::Check))
        );
        for (path, text) in [
            (
                "/etcdserverpb.KV/X",
                "unknown method X for service etcdserverpb.KV",
            ),
            ("/a.B/C", "unknown service a.B"),
            (
                "/grpc.health.v1.Health/X",
                "unknown method X for service grpc.health.v1.Health",
            ),
            ("nonsense", "malformed method name: \"nonsense\""),
        ] {
            assert_eq!(find(path), Err(Status::with(Code::Unimplemented, text)), "{path}");
        }
        let older = Route::find("/etcdserverpb.KV/RangeStream", ReleaseLine::V3_6);
        let text = "unknown method RangeStream for service etcdserverpb.KV";
        assert_eq!(older, Err(Status::with(Code::Unimplemented, text)));
    }
}
