//! Stored values in a form that people can read, with their secrets masked.
//!
//! ```
//! use console_values::{Mask, Value};
//!
//! let mask = Mask::default();
//! let old = Value::new(&mask, b"/app/db", br#"{"pool":3,"password":"hunter2"}"#);
//! let new = Value::new(&mask, b"/app/db", br#"{"pool":5,"password":"hunter2"}"#);
//! assert!(old.text().contains("‹masked, 7 bytes›"));
//! assert_eq!(console_values::summary(&old, &new), "pool: 3 → 5");
//! ```
//!
//! A [`Value`] has no method that returns a masked part, so its user can neither show nor search one. Any bytes are
//! accepted, and the work for one value is bounded. The crate does no I/O.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod compare;
mod key;
mod mask;
mod node;
mod protobuf;
mod schema;
#[cfg(test)]
mod tests;
mod text;
mod value;
mod yaml;

pub use compare::{Difference, FieldChange, Line, LineOp, compare, summary};
pub use key::{KUBERNETES_ROOTS, SECRET_NAME_PREFIXES, has_secret_name, title};
pub use mask::Mask;
pub use text::shorten;
pub use value::{Format, Value};
