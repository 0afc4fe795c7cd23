//! The certificate authority (CA) behind `mainstay certs`. It keeps no database, only a directory of PEM files:
//!
//! ```text
//! ca.crt  ca.key
//! m1/     ca.crt  member.crt  member.key
//! root/   ca.crt  client.crt  client.key
//! ```
//!
//! A key is written once and never replaced. Renewing therefore changes a single file, which one rename does
//! atomically, so neither a crash nor a member that reloads at the wrong moment can see a mismatched pair.
//! docs/decisions/certificates.md explains this choice and the others.
//!
//! Start with [`Directory`]. `request` parses what the user asks for, `x509` signs and reads certificates, and `files`
//! writes them safely. [`Pair`] serves the Helm chart, which keeps its certificates in Secrets instead of a directory.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod directory;
mod error;
mod files;
mod pair;
mod request;
#[cfg(test)]
mod tests;
mod x509;

pub use directory::{Change, Directory, Entry, Problem, Renewal};
pub use error::Error;
pub use pair::Pair;
pub use request::{Kind, MEMBER_COMMON_NAME, Request, parse_named_hosts};

/// Whether the first certificate in a PEM file names a CA of `mainstay certs` as its issuer. Nothing is verified, so
/// this is only good for choosing advice.
pub fn is_issued_by_mainstay(file: &std::path::Path) -> bool {
    let text = files::read(file).ok().flatten().unwrap_or_default();
    x509::Certificate::parse(&text).is_some_and(|cert| cert.issuer.starts_with(x509::AUTHORITY_PREFIX))
}
