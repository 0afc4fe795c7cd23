//! Who made a change, and when.
//!
//! The member that receives a request adds a [`Stamp`] to the entry's `RequestHeader`, in a field that etcd doesn't know
//! and skips. The state machine skips it too: only observers read it, with the tolerant parser in this module.
//!
//! ```text
//! field 2047 of RequestHeader:
//!   1  varint  Unix milliseconds
//!   2  bytes   the client's IP address, 4 or 16 bytes
//!   3  bytes   the common name in its certificate, unless that is the user
//!   4  varint  1 if the member has acted on its own behalf
//! ```

use std::net::IpAddr;

use prost::encoding::{WireType, decode_key, decode_varint, skip_field};
use serde::{Deserialize, Serialize};
use types::{LogIndex, Revision};

use crate::entry::{Committed, EntryKind};
use crate::wire::{message_len, number_len, put_message, put_prefix, put_u64};

/// The highest field number with a tag of two bytes. etcd has only used 1 to 3.
const STAMP: u32 = 2047;
/// The fields of a stamp. Every write passes through here, so we do without generated types, which would allocate.
const UNIX_MS: u32 = 1;
const ADDRESS: u32 = 2;
const CERTIFICATE: u32 = 3;
const IS_INTERNAL: u32 = 4;
/// The field of `RequestHeader` that names the user.
const USERNAME: u64 = 2;
/// The field of `InternalRaftRequest` that holds its header.
pub const HEADER: u64 = 100;
const REQUEST_ID: u64 = 1;
const LEASE_REVOKE: u64 = 9;
/// X.509 allows no longer common name (RFC 5280, ub-common-name).
const CERTIFICATE_BYTES_MAX: usize = 64;

/// What the member that proposes an entry knows about its origin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp<'a> {
    /// When the member proposed the entry, by its own clock.
    pub unix_ms: u64,
    /// `None` on a Unix socket.
    pub address: Option<IpAddr>,
    /// The common name in the client's certificate. May be empty.
    pub certificate: &'a [u8],
    /// Whether no client has asked for this, as when a lease expires.
    pub is_internal: bool,
}

impl<'a> Stamp<'a> {
    /// The number of bytes that [`Stamp::put`] appends, which is 17 for an IPv4 address and at most 98.
    pub fn field_len(&self) -> usize {
        message_len(STAMP, self.content_len())
    }

    /// Appends the stamp to an encoded `RequestHeader`.
    pub fn put(&self, out: &mut Vec<u8>) {
        put_prefix(out, STAMP, self.content_len());
        put_u64(out, UNIX_MS, self.unix_ms);
        match self.address.map(|address| address.to_canonical()) {
            Some(IpAddr::V4(address)) => put_message(out, ADDRESS, &address.octets()),
            Some(IpAddr::V6(address)) => put_message(out, ADDRESS, &address.octets()),
            None => {}
        }
        if !self.certificate.is_empty() {
            put_message(out, CERTIFICATE, self.short_certificate());
        }
        put_u64(out, IS_INTERNAL, self.is_internal.into());
    }

    fn content_len(&self) -> usize {
        let address_len = match self.address.map(|address| address.to_canonical()) {
            Some(IpAddr::V4(_)) => message_len(ADDRESS, 4),
            Some(IpAddr::V6(_)) => message_len(ADDRESS, 16),
            None => 0,
        };
        let certificate_len = match self.short_certificate().len() {
            0 => 0,
            len => message_len(CERTIFICATE, len),
        };
        number_len(UNIX_MS, self.unix_ms)
            + address_len
            + certificate_len
            + number_len(IS_INTERNAL, self.is_internal.into())
    }

    fn short_certificate(&self) -> &'a [u8] {
        &self.certificate[..self.certificate.len().min(CERTIFICATE_BYTES_MAX)]
    }

    /// Reads the content of the stamp's field.
    fn parse(content: &'a [u8]) -> Stamp<'a> {
        let mut stamp = Stamp::default();
        for (field, number, bytes) in fields(content) {
            match u32::try_from(field) {
                Ok(UNIX_MS) => stamp.unix_ms = number,
                Ok(ADDRESS) => stamp.address = address_of(bytes),
                Ok(CERTIFICATE) => stamp.certificate = bytes,
                Ok(IS_INTERNAL) => stamp.is_internal = number == 1,
                _ => {}
            }
        }
        stamp.certificate = stamp.short_certificate();
        stamp
    }
}

/// The IP address with these 4 or 16 bytes.
pub fn address_of(bytes: &[u8]) -> Option<IpAddr> {
    let short = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    short
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

/// Iterates over a message's varints and length-delimited fields as (field number, value or length, bytes), without
/// allocating. Like a decoder, it skips fields of the other types, and it stops at a malformed one.
pub fn fields(mut rest: &[u8]) -> impl Iterator<Item = (u64, u64, &[u8])> {
    std::iter::from_fn(move || {
        // Check for the end of the message ourselves, because `decode_key` would allocate an error there.
        while !rest.is_empty() {
            let (field, kind) = decode_key(&mut rest).ok()?;
            if !matches!(kind, WireType::Varint | WireType::LengthDelimited) {
                skip_field(kind, field, &mut rest, Default::default()).ok()?;
                continue;
            }
            let number = decode_varint(&mut rest).ok()?;
            let len = if kind == WireType::Varint {
                0
            } else {
                usize::try_from(number).ok()?
            };
            return Some((field.into(), number, rest.split_off(..len)?));
        }
        None
    })
}

/// Whether an encoded message has any of these fields. Use this to classify a request, because prost refuses to decode a
/// transaction that is nested as deeply as etcd allows.
pub fn has_field(message: &[u8], numbers: &[u64]) -> bool {
    fields(message).any(|(field, ..)| numbers.contains(&field))
}

/// The outline of a normal entry.
#[derive(Clone, Copy, Debug, Default)]
pub struct Proposal<'a> {
    /// The field of `InternalRaftRequest` that holds the request, or 0.
    pub field: u64,
    /// The encoded request.
    pub request: &'a [u8],
    /// The authenticated user. May be empty.
    pub user: &'a [u8],
    /// `None` if etcd has proposed the entry.
    pub stamp: Option<Stamp<'a>>,
}

impl<'a> Proposal<'a> {
    /// Reads as much of an entry as makes sense. Membership changes have no outline.
    pub fn of(entry: &'a Committed) -> Proposal<'a> {
        let mut proposal = Proposal::default();
        if entry.kind != EntryKind::Normal {
            return proposal;
        }
        for (field, _, bytes) in fields(&entry.data) {
            match field {
                REQUEST_ID => {}
                HEADER => proposal.read_header(bytes),
                _ => {
                    proposal.field = field;
                    proposal.request = bytes;
                }
            }
        }
        // A member acts as root or as the client that gave it the reason, so that name would be misleading.
        if proposal.stamp.is_some_and(|stamp| stamp.is_internal) || proposal.cause() == Cause::LeaseEnded {
            proposal.user = &[];
        }
        proposal
    }

    fn read_header(&mut self, header: &'a [u8]) {
        for (field, _, bytes) in fields(header) {
            if field == USERNAME {
                self.user = bytes;
            } else if field == u64::from(STAMP) {
                self.stamp = Some(Stamp::parse(bytes));
            }
        }
    }

    /// Why the entry changes keys, if it does.
    pub fn cause(&self) -> Cause {
        if self.field != LEASE_REVOKE {
            return Cause::Request;
        }
        match self.stamp {
            Some(stamp) if stamp.is_internal => Cause::LeaseExpired,
            None if matches!(self.user, b"" | b"root") => Cause::LeaseEnded,
            _ => Cause::LeaseRevoked,
        }
    }

    /// The origin of the entry's revision. It has no time unless the entry has a stamp.
    pub fn origin(&self) -> Origin {
        let stamp = self.stamp.unwrap_or_default();
        Origin {
            unix_ms: self.stamp.map(|stamp| stamp.unix_ms),
            is_approximate: false,
            user: String::from_utf8_lossy(self.user).into_owned(),
            certificate: String::from_utf8_lossy(stamp.certificate).into_owned(),
            address: stamp.address,
            cause: self.cause(),
        }
    }
}

/// Why keys have changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// A put, a deletion or a transaction.
    #[default]
    Request,
    /// Their lease has expired.
    LeaseExpired,
    /// A client has revoked their lease.
    LeaseRevoked,
    /// Their lease has expired or was revoked, and the entry has no stamp to say which.
    LeaseEnded,
}

impl Cause {
    /// A few words for people, unless this is an ordinary request.
    pub fn text(self) -> Option<&'static str> {
        match self {
            Cause::Request => None,
            Cause::LeaseExpired => Some("lease expired"),
            Cause::LeaseRevoked => Some("lease revoked"),
            Cause::LeaseEnded => Some("lease expired or revoked"),
        }
    }
}

/// What is known about the origin of a revision. Clients choose the names, so escape them before you show them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// When the revision was written.
    pub unix_ms: Option<u64>,
    /// Whether the entry has no stamp, so that the time only says when somebody first saw it.
    pub is_approximate: bool,
    /// The authenticated user. May be empty.
    pub user: String,
    /// See [`Stamp::certificate`].
    pub certificate: String,
    /// The client's address.
    pub address: Option<IpAddr>,
    /// Why the keys have changed.
    pub cause: Cause,
}

impl Origin {
    /// The author in a few words, such as "alice (10.0.0.7)", if anything is known.
    pub fn author(&self) -> Option<String> {
        let name = if self.user.is_empty() {
            &self.certificate
        } else {
            &self.user
        };
        match (name.as_str(), self.address) {
            ("", address) => address.map(|address| address.to_string()),
            (name, Some(address)) => Some(format!("{name} ({address})")),
            (name, None) => Some(name.to_owned()),
        }
    }
}

/// An entry that has just been applied for the first time.
#[derive(Debug)]
pub struct Change<'a> {
    /// The entry.
    pub entry: &'a Committed,
    /// The keys that it has changed, all at the same new revision.
    pub events: &'a [mvcc::Event],
    /// Whether it was refused, and has changed nothing.
    pub is_refused: bool,
}

impl Change<'_> {
    /// The index of the entry.
    pub fn index(&self) -> LogIndex {
        self.entry.index
    }

    /// The revision that the entry has created.
    pub fn revision(&self) -> Option<Revision> {
        self.events.first().map(|event| event.rev.main)
    }
}
