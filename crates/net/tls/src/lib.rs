//! Builds rustls configurations that follow etcd's TLS rules (client/pkg/transport, client/pkg/tlsutil).
//!
//! Mainstay has to work with the certificates that a cluster already has, but rustls and Go disagree about which ones
//! are acceptable. This crate closes that gap in both directions, and words its errors as Go does. It also reloads
//! certificate files when they change. It opens no sockets and writes no logs, which is left to its callers.
//!
//! Start with [`Info`], which holds the settings. [`ServerSide`] and [`ClientSide`] turn it into rustls configurations
//! for incoming and outgoing connections. Behind them:
//!
//! - `files` parses PEM files, and `reload` notices when they change.
//! - `verify` decides which certificates to trust. `issuers` rejects chains that only webpki would accept, and
//!   `webpki_gaps` accepts chains that only Go would accept.
//! - `revocation_list` checks certificate revocation lists (CRLs).
//! - `self_signed` generates certificates for `--auto-tls`, and `inspect` examines files for diagnostics.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod certificate;
mod client;
mod error;
mod files;
mod go_tls_errors;
mod info;
mod inspect;
mod issuers;
mod provider;
mod reload;
mod revocation_list;
mod self_signed;
mod server;
mod side;
mod suites;
mod verify;
mod webpki_gaps;

pub use certificate::{Names, Use, common_name, expiry};
pub use client::ClientSide;
pub use error::Error;
pub use go_tls_errors::go_error_text;
pub use info::{Info, Version};
pub use inspect::Inspected;
pub use reload::{Part, ReloadObserver};
pub use rustls;
pub use self_signed::{SelfSigned, make_self_signed};
pub use server::ServerSide;
pub use side::Side;
pub use suites::{CipherSuites, cipher_suites};

/// The ALPN name under which our own commands speak HTTP/1.1. Unlike a header, it can't have passed through a proxy.
pub const OWN_HTTP1: &str = "mainstay-http/1.1";
