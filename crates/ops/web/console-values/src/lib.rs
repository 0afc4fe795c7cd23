//! Decodes stored values for display in the web console, and masks their secrets. It understands JSON, YAML,
//! certificates and Kubernetes objects, and can show the difference between two values.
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
//! Masking happens when a [`Value`] is created, and no method returns a masked part, so the console can't leak a secret
//! by displaying or searching it. Values are untrusted input, so any bytes are accepted and the work per value is
//! bounded. The crate does no I/O.
//!
//! `value` detects the format and parses it into a `node` tree, with help from `compression`, `yaml`, `protobuf` and
//! `schema`. `mask` decides what is secret, `draft` and `edit` make a document with secrets editable, and `compare`
//! computes differences. `key` interprets Kubernetes key names, and `text` escapes characters that are unsafe to
//! display.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod compare;
mod compression;
mod draft;
mod edit;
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
pub use edit::{complete_edit, count_placeholders};
pub use key::{KUBERNETES_ROOTS, SECRET_NAME_PREFIXES, has_secret_name, title};
pub use mask::Mask;
pub use text::{count, is_deceptive, shorten, shown};
pub use value::{Format, Value};
