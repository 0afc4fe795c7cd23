//! TLS by etcd's rules (client/pkg/transport, client/pkg/tlsutil): the settings of one side, their files, the
//! verification of certificates, and the error texts of Go. It opens no socket and writes no log line; it makes
//! configurations for rustls.
//!
//! Start with [`Info`], which holds the settings. [`ServerSide`] and [`ClientSide`] turn it into rustls configurations,
//! and `reload` refreshes those when a certificate file changes. `verify` decides which certificates to trust, with
//! `issuers` and `webpki_gaps` covering the cases where Go and webpki disagree, and `revocation_list` checks CRLs.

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
