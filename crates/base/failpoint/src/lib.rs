//! Failpoints are named places in the code where a test can make a member crash, pause or return an error, in order to
//! hit timing windows that are otherwise very rare.
//!
//! The names and the HTTP interface match gofail, so etcd's own tests can drive them. `points` holds the list of
//! failpoints and their settings, and `http` serves the interface. Without the `enabled` feature, failpoints compile to
//! nothing.

#[cfg(any(test, feature = "enabled"))]
mod http;
#[cfg(any(test, feature = "enabled"))]
mod points;

#[cfg(any(test, feature = "enabled"))]
pub use points::{delay, hit};

/// Whether this build has failpoints.
pub const ENABLED: bool = cfg!(feature = "enabled");

/// Activates the failpoints listed in `GOFAIL_FAILPOINTS`, and serves the HTTP interface on `GOFAIL_HTTP` if it is set.
#[cfg(any(test, feature = "enabled"))]
pub fn start(env: &[(String, String)]) -> Result<(), String> {
    for (name, value) in env {
        match name.as_str() {
            "GOFAIL_FAILPOINTS" => points::lock().set_all(value)?,
            "GOFAIL_HTTP" => drop(http::start(value).map_err(|error| format!("{name}={value}: {error}"))?),
            _ => {}
        }
    }
    Ok(())
}

/// Does nothing, because this build has no failpoints.
#[cfg(not(any(test, feature = "enabled")))]
pub fn start(_env: &[(String, String)]) -> Result<(), String> {
    Ok(())
}

/// A failpoint. It has these forms:
///
/// - `failpoint!("name")` performs whatever action the test has set.
/// - `failpoint!("name" if condition)` does so only if `condition` holds.
/// - `failpoint!("name", error)` makes the enclosing function return `Err(error(&"text"))` if the action is
///   `return("text")`.
/// - `failpoint!("name" if condition, time => code)` runs `code` instead of blocking if the action is `sleep`. The code
///   must then delay by `time` itself.
#[cfg(feature = "enabled")]
#[macro_export]
macro_rules! failpoint {
    ($name:literal) => {{
        $crate::hit($name);
    }};
    ($name:literal if $condition:expr) => {{
        if $condition {
            $crate::hit($name);
        }
    }};
    ($name:literal if $condition:expr, $time:ident => $code:expr) => {{
        if $condition && let Some($time) = $crate::delay($name) {
            $code
        }
    }};
    ($name:literal, $error:expr) => {{
        if let Some(text) = $crate::hit($name) {
            return Err($error(&text));
        }
    }};
}

/// A failpoint. It expands to nothing, because this build has failpoints disabled.
#[cfg(not(feature = "enabled"))]
#[macro_export]
macro_rules! failpoint {
    ($($anything:tt)*) => {{}};
}
