//! The format of a log file. The contents below are compressed, and then encrypted if the member has public keys.
//! Numbers are big-endian.
//!
//! ```text
//! "MSTYLOG1"
//! u32 length, JSON of the header
//! for each entry: u8 kind, u64 term, u32 length, data
//! ```
//!
//! The contents are a zstd frame, which follows a gzip stream of the text `MSTYZSTD`. Version 1.2 also wrote files in which
//! the gzip stream holds the contents themselves.

use std::io::{self, BufReader, Cursor, ErrorKind, Read, Write};

use api::etcdserverpb as pb;
use aws_lc_rs::digest::{Context, SHA256};
use flate2::bufread::GzDecoder;
use flate2::{Compression, GzBuilder};
use prost::Message;
use serde::{Deserialize, Serialize};
use types::{LogIndex, Revision, Term};
use wal::{Entry, EntryKind};

use crate::compression::{compress, decompress};
use crate::point::Point;
use crate::replayer::Rules;

const MAGIC: &[u8; 8] = b"MSTYLOG1";
const ZSTD_FOLLOWS: &[u8; 8] = b"MSTYZSTD";
const HEADER_BYTES_MAX: u32 = 1 << 20;
/// No entry can be larger, because this is the limit for Raft messages between members.
const ENTRY_BYTES_MAX: u32 = 512 << 20;
/// The maximum number of time samples in one file. The limit keeps the header small, and splits a backlog into several
/// files.
pub const FILE_SAMPLES_MAX: usize = 600;

/// A time sample, which records the last entry that a member had applied before a given second began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeSample {
    /// The second, as a Unix timestamp.
    pub time: i64,
    /// The index of the entry.
    pub index: LogIndex,
    /// The term of the entry.
    pub term: Term,
    /// The revision after the entry.
    pub revision: Revision,
    /// Whether the entries since the previous sample may have been written long before `time`. This happens, for example,
    /// when a member catches up after being down.
    pub is_late: bool,
}

/// The description of the entries in a log file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Header {
    /// The state before the first entry.
    pub from: Point,
    /// At most [`FILE_SAMPLES_MAX`] time samples, in ascending order. The last sample refers to the file's last entry.
    #[serde(rename = "marks")]
    pub samples: Vec<TimeSample>,
    /// The settings of the member that has written the file.
    pub rules: Rules,
}

impl Header {
    /// The state after the file's last entry, given that entry's fingerprint.
    pub(crate) fn end(&self, fingerprint: u64) -> Point {
        self.samples.last().map_or(self.from, |sample| Point {
            index: sample.index,
            revision: sample.revision,
            time: sample.time,
            fingerprint,
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let json = serde_json::to_vec(self).expect("a header has only numbers");
        [&MAGIC[..], &(json.len() as u32).to_be_bytes(), &json].concat()
    }
}

/// A 48-bit hash that tells apart entries with the same index from different histories. Fingerprints appear in file
/// names, so they hash the request ID and never a key or value.
pub fn fingerprint(entry: &Entry) -> u64 {
    let mut context = Context::new(&SHA256);
    context.update(&entry.index.0.to_be_bytes());
    context.update(&entry.term.0.to_be_bytes());
    match entry.kind {
        EntryKind::Normal => {
            context.update(&state_machine::request_id(&entry.data).unwrap_or(0).to_be_bytes())
        }
        EntryKind::ConfChange | EntryKind::ConfChangeV2 => context.update(&entry.data),
    }
    context.finish().as_ref()[..6]
        .iter()
        .fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Replaces an entry that had no effect, such as a refused write, with a placeholder that has the same [`fingerprint`].
/// The placeholder is a login without a user name, which has no effect in a replay either.
pub(crate) fn without_content(entry: Entry) -> Entry {
    let Some(id) = state_machine::request_id(&entry.data).filter(|_| entry.kind == EntryKind::Normal) else {
        return entry;
    };
    let request = pb::InternalRaftRequest {
        header: Some(pb::RequestHeader {
            id,
            ..Default::default()
        }),
        authenticate: Some(Default::default()),
        ..Default::default()
    };
    Entry {
        data: request.encode_to_vec().into(),
        ..entry
    }
}

pub(crate) fn write_entry(entry: &Entry, to: &mut impl Write) -> io::Result<()> {
    // Strip login tokens, which anyone who can read the target could otherwise use on the running cluster.
    let redacted = state_machine::without_token(&entry.data).filter(|_| entry.kind == EntryKind::Normal);
    let data = redacted.as_deref().unwrap_or(&entry.data);
    if data.len() > ENTRY_BYTES_MAX as usize {
        return Err(io::Error::other(format!(
            "the entry {} is too large",
            entry.index
        )));
    }
    to.write_all(&[entry.kind as u8])?;
    to.write_all(&entry.term.0.to_be_bytes())?;
    to.write_all(&(data.len() as u32).to_be_bytes())?;
    to.write_all(data)
}

/// Compresses the contents of a log file.
pub(crate) fn pack<'a>(contents: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    // A random gzip comment gives each upload a unique checksum, and therefore a unique name.
    let gzip = GzBuilder::new().comment(fastrand::u64(..).to_string());
    let prefix = gzip.read(&ZSTD_FOLLOWS[..], Compression::fast());
    Ok(Box::new(prefix.chain(compress(contents)?)))
}

/// Decompresses a log file of either format.
pub(crate) fn unpack(compressed: Box<dyn Read>) -> io::Result<Box<dyn Read>> {
    let mut gzip = GzDecoder::new(BufReader::new(compressed));
    let start = read_array(&mut gzip)?;
    Ok(match start == *ZSTD_FOLLOWS && gzip.read(&mut [0])? == 0 {
        true => Box::new(decompress(gzip.into_inner())?),
        false => Box::new(Cursor::new(start).chain(gzip)),
    })
}

/// Decodes a log file, with one entry in memory at a time.
pub struct Decoder {
    input: BufReader<Box<dyn Read>>,
    pub(crate) header: Header,
    /// The index of the last entry that was read.
    pub(crate) index: LogIndex,
}

impl Decoder {
    /// Reads the header. Fails if it is damaged or has an unknown format.
    pub fn new(compressed: Box<dyn Read>) -> io::Result<Decoder> {
        let mut input = BufReader::new(unpack(compressed)?);
        if read_array(&mut input)? != *MAGIC {
            return Err(invalid("its format is unknown, and may need a newer Mainstay"));
        }
        let header: Header = serde_json::from_slice(&read_block(&mut input, HEADER_BYTES_MAX)?)?;
        let index = header.from.index;
        let indexes = [index]
            .into_iter()
            .chain(header.samples.iter().map(|sample| sample.index));
        if !indexes.is_sorted_by(|a, b| a < b) {
            return Err(invalid("its time samples are out of order"));
        }
        Ok(Decoder { input, header, index })
    }

    /// The next entry, and the first sample at or after it.
    pub fn next_entry(&mut self) -> io::Result<Option<(Entry, TimeSample)>> {
        let samples = &self.header.samples;
        let Some(sample) = samples.get(samples.partition_point(|sample| sample.index <= self.index)) else {
            return Ok(None);
        };
        self.index += 1;
        let entry = Entry {
            index: self.index,
            kind: match read_array(&mut self.input)? {
                [0] => EntryKind::Normal,
                [1] => EntryKind::ConfChange,
                _ => return Err(invalid("an entry has an unknown kind")),
            },
            term: Term(u64::from_be_bytes(read_array(&mut self.input)?)),
            data: read_block(&mut self.input, ENTRY_BYTES_MAX)?.into(),
        };
        Ok(Some((entry, *sample)))
    }
}

fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes).map(|()| bytes)
}

fn read_block(input: &mut impl Read, bytes_max: u32) -> io::Result<Vec<u8>> {
    let length = u32::from_be_bytes(read_array(input)?);
    let mut bytes = Vec::with_capacity(length.min(HEADER_BYTES_MAX) as usize);
    match length <= bytes_max && input.take(length.into()).read_to_end(&mut bytes)? == length as usize {
        true => Ok(bytes),
        false => Err(invalid("a length in it is wrong")),
    }
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, text)
}
