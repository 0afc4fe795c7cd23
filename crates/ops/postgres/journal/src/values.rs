//! Converts between the protocol's types and the arguments and results of the functions in `schema.sql`.

use bytes::{Buf, Bytes};
use journal_protocol::{CompactionHash, Error, Halt, MemberRow, Position, Profile, Rows, Snapshot};
use serde::Deserialize;
use tokio_postgres::Row;
use tokio_postgres::types::{FromSql, Kind, ToSql, Type};
use types::{LogIndex, MemberId, Revision, Term};

use crate::errors::unexpected;

/// Far more than the rows that fit into a response.
const ARRAY_LENGTH_MAX: u32 = 1 << 20;

/// An argument. `None` is SQL's null.
pub(crate) enum Argument<'a> {
    Flag(bool),
    Number(Option<i64>),
    Numbers(Option<Vec<i64>>),
    Bytes(Option<&'a [u8]>),
    Text(String),
    Texts(&'a [String]),
}

impl Argument<'_> {
    pub(crate) fn typed(&self) -> (&(dyn ToSql + Sync), Type) {
        match self {
            Argument::Flag(value) => (value, Type::BOOL),
            Argument::Number(value) => (value, Type::INT8),
            Argument::Numbers(value) => (value, Type::INT8_ARRAY),
            Argument::Bytes(value) => (value, Type::BYTEA),
            Argument::Text(value) => (value, Type::TEXT),
            Argument::Texts(value) => (value, Type::TEXT_ARRAY),
        }
    }
}

/// An unsigned number, which is stored as a `bigint` with the same bits.
pub(crate) fn number(value: impl Into<Option<u64>>) -> Argument<'static> {
    Argument::Number(value.into().map(|value| value as i64))
}

pub(crate) fn bytes(value: &[u8]) -> Argument<'_> {
    Argument::Bytes(Some(value))
}

pub(crate) fn get<'a, T: FromSql<'a>>(row: &'a Row, column: &str) -> Result<T, Error> {
    match row.try_get::<_, Option<ArrayLength>>(column) {
        Ok(Some(ArrayLength(ARRAY_LENGTH_MAX..))) => Err(unexpected()),
        _ => row.try_get(column).map_err(|_| unexpected()),
    }
}

/// The number of elements that an array claims to have, for which `tokio-postgres` would allocate memory unseen.
struct ArrayLength(u32);

impl FromSql<'_> for ArrayLength {
    fn from_sql(_: &Type, raw: &[u8]) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        // The size of the first dimension follows the number of dimensions, the flags and the type.
        Ok(ArrayLength(
            raw.get(12..).unwrap_or_default().try_get_u32().unwrap_or(0),
        ))
    }

    fn accepts(kind: &Type) -> bool {
        matches!(kind.kind(), Kind::Array(_))
    }
}

/// Decodes the result of the SQL function `place`.
pub(crate) fn position(mut data: &[u8]) -> Result<Position, Error> {
    let mut next = || data.try_get_u64().map_err(|_| unexpected());
    Ok(Position {
        row: next()?,
        index: LogIndex(next()?),
        term: Term(next()?),
        leader: MemberId(next()?),
        bytes: next()?,
        chain: data.try_into().map_err(|_| unexpected())?,
    })
}

pub(crate) fn snapshot(mut data: &[u8]) -> Result<Snapshot, Error> {
    let mut next = || data.try_get_u64().map_err(|_| unexpected());
    let id = next()?;
    let chunks = next()? as u32;
    let size = next()?;
    let (sha256, place) = data.split_first_chunk().ok_or_else(unexpected)?;
    Ok(Snapshot {
        id,
        position: position(place)?,
        chunks,
        size,
        sha256: *sha256,
    })
}

/// Decodes the columns of the SQL function `read_log`, for a caller at `from`.
pub(crate) fn rows(row: &Row, from: &Position) -> Result<Option<Rows>, Error> {
    let Some(last) = get::<Option<&[u8]>>(row, "last")? else {
        return Ok(None);
    };
    let (chains, data): (Vec<&[u8]>, Vec<&[u8]>) = (get(row, "chains")?, get(row, "data")?);
    let rows = chains
        .into_iter()
        .zip(data)
        .zip(1..)
        .map(|((chain, data), offset)| journal_protocol::Row {
            number: from.row + offset,
            chain: chain.try_into().unwrap_or_default(),
            data: Bytes::copy_from_slice(data),
        });
    Ok(Some(Rows {
        rows: rows.collect(),
        last: position(last)?,
    }))
}

pub(crate) fn halt(row: &Row) -> Result<Option<Halt>, Error> {
    let place = |row: i64, index: i64| (row as u64, LogIndex(index as u64));
    Ok(
        get::<Option<Vec<i64>>>(row, "halt")?.map(|numbers| match numbers[..] {
            [row, index, last_row, last_index] => Halt::LostRows {
                member: place(row, index),
                journal: place(last_row, last_index),
            },
            _ => Halt::Sealed,
        }),
    )
}

pub(crate) fn members(row: &Row) -> Result<Vec<MemberRow>, Error> {
    #[derive(Deserialize)]
    struct Stored {
        id: i64,
        heartbeat: u64,
        epoch: u64,
        applied: u64,
        compaction: Option<(i64, i64, u32)>,
        has_lost_rows: bool,
        name: String,
        client_urls: Vec<String>,
        version: String,
    }
    let stored: Vec<Stored> = serde_json::from_str(get(row, "members")?).map_err(|_| unexpected())?;
    let members = stored.into_iter().map(|member| {
        Ok(MemberRow {
            id: MemberId(member.id as u64),
            profile: Profile {
                name: member.name,
                client_urls: member.client_urls,
                version: member.version.parse().map_err(|_| unexpected())?,
            },
            heartbeat: member.heartbeat,
            epoch: member.epoch,
            applied: LogIndex(member.applied),
            compaction: member
                .compaction
                .map(|(revision, compact_revision, hash)| CompactionHash {
                    revision: Revision(revision),
                    compact_revision: Revision(compact_revision),
                    hash,
                }),
            has_lost_rows: member.has_lost_rows,
        })
    });
    let mut members = members.collect::<Result<Vec<_>, Error>>()?;
    members.sort_by_key(|member| member.id);
    Ok(members)
}
