//! Failpoints: named places in the code where a test can stop, delay or fail a member. The names and the HTTP interface
//! are those of gofail, which etcd's own tests use. Without the feature `enabled`, a failpoint compiles to nothing.

#[cfg(any(test, feature = "enabled"))]
mod http;
#[cfg(any(test, feature = "enabled"))]
mod points;

#[cfg(any(test, feature = "enabled"))]
pub use points::{delay, hit};

/// Whether this build has failpoints.
pub const ENABLED: bool = cfg!(feature = "enabled");

/// Sets the failpoints of `GOFAIL_FAILPOINTS`, and lets tests set others over HTTP at the address `GOFAIL_HTTP`.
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
/// - `failpoint!("name")`
/// - `failpoint!("name" if condition)`
/// - `failpoint!("name", error)`: for `return("text")`, the caller returns `Err(error(&"text"))`.
/// - `failpoint!("name" if condition, time => code)`: for a `sleep`, the code runs and has to cause the delay.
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

/// A failpoint, which is nothing in this build.
#[cfg(not(feature = "enabled"))]
#[macro_export]
macro_rules! failpoint {
    ($($anything:tt)*) => {{}};
}
