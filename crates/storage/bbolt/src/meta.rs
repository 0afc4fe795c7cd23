//! Encodes and decodes meta pages, and lays out a new file.
//!
//! Pages 0 and 1 are meta pages, each of which points to the root of one state. Commits overwrite them alternately, so
//! if a crash tears one, its checksum fails and the other still describes the previous state.
//!
//! ```text
//!  0  page header: id u64 | flags u16 = 4 | count u16 | overflow u32
//! 16  magic u32 | version u32 | page size u32 | flags u32
//! 32  root page u64 | sequence u64
//! 48  freelist page u64, all ones if the freelist is not stored
//! 56  high-water mark u64 | txid u64
//! 72  FNV-1a 64 over bytes 16..72, u64            (all little-endian)
//! 80  stamp u64 | stamp XOR checksum u64          (ours; bbolt writes zeros here, and never reads them)
//! 96  the root's seal, 5 bytes | CRC-32C over bytes 16..80 and that seal, u32        (likewise)
//! 105 bytes 72..76 again, if the content is confirmed                                (likewise)
//! ```
//! Source: bbolt internal/common/meta.go.

use std::num::NonZeroU64;

use crate::page::{FREELIST, HEADER_BYTES, LEAF, META, read_u32, read_u64, write_header};
use crate::seal::{Link, SEAL_BYTES, Seal};

/// The size of the part of a meta page that bbolt uses.
pub(crate) const META_BYTES: usize = 80;
/// Like [`META_BYTES`], but including the stamp. See [`crate::Db::set_stamp`].
pub(crate) const STAMPED_BYTES: usize = 96;
/// Like [`STAMPED_BYTES`], but including the root's seal.
const SEALED_BYTES: usize = STAMPED_BYTES + SEAL_BYTES + 4;
/// The size of the part of a meta page that we use.
pub(crate) const USED_BYTES: usize = SEALED_BYTES + 4;
/// The number of pages in a new file: two meta pages, an empty freelist and an empty leaf.
pub(crate) const FRESH_PAGES: u64 = 4;

pub(crate) const MAGIC: u32 = 0xED0C_DAED;
pub(crate) const VERSION: u32 = 2;
const NO_FREELIST: u64 = u64::MAX;

/// The content of a meta page: it describes one state of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) page_size: u32,
    /// The root page of the top-level tree, which maps bucket names to buckets.
    pub(crate) root: Link,
    pub(crate) sequence: u64,
    /// The first page of the stored freelist.
    pub(crate) freelist: Option<u64>,
    /// The high-water mark: the first page that was never allocated.
    pub(crate) high_water: u64,
    pub(crate) txid: u64,
    /// See [`crate::Db::confirm`]. It only counts if the root has a seal.
    pub(crate) is_confirmed: bool,
}

/// Whether `start`, the first 20 or more bytes of a file, has bbolt's magic number. The rest of the page may still be
/// damaged.
pub fn is_meta_page(start: &[u8]) -> bool {
    start.len() >= 20 && read_u32(start, 16) == MAGIC
}

impl Meta {
    /// Decodes a meta page, or its first [`USED_BYTES`]. The error says what is wrong with it.
    pub(crate) fn decode(page: &[u8]) -> Result<Meta, &'static str> {
        if page.len() < META_BYTES {
            return Err("shorter than a meta page");
        }
        if read_u32(page, 16) != MAGIC {
            return Err("not a bbolt meta page");
        }
        if read_u32(page, 20) != VERSION {
            return Err("unknown bbolt version");
        }
        if read_u64(page, 72) != fnv1a(&page[HEADER_BYTES..72]) {
            return Err("wrong checksum");
        }
        let freelist = read_u64(page, 48);
        let seal = read_seal(page);
        Ok(Meta {
            page_size: read_u32(page, 24),
            root: Link {
                id: read_u64(page, 32),
                seal,
            },
            sequence: read_u64(page, 40),
            freelist: (freelist != NO_FREELIST).then_some(freelist),
            high_water: read_u64(page, 56),
            txid: read_u64(page, 64),
            is_confirmed: seal != Seal::None && page.get(SEALED_BYTES..USED_BYTES) == Some(&page[72..76]),
        })
    }

    /// Encodes the meta page with the number `id`.
    pub(crate) fn encode(&self, id: u64) -> Vec<u8> {
        let mut page = vec![0; self.page_size as usize];
        write_header(&mut page, id, META, 0, 0);
        page[16..20].copy_from_slice(&MAGIC.to_le_bytes());
        page[20..24].copy_from_slice(&VERSION.to_le_bytes());
        page[24..28].copy_from_slice(&self.page_size.to_le_bytes());
        page[32..40].copy_from_slice(&self.root.id.to_le_bytes());
        page[40..48].copy_from_slice(&self.sequence.to_le_bytes());
        page[48..56].copy_from_slice(&self.freelist.unwrap_or(NO_FREELIST).to_le_bytes());
        page[56..64].copy_from_slice(&self.high_water.to_le_bytes());
        page[64..72].copy_from_slice(&self.txid.to_le_bytes());
        let sum = fnv1a(&page[HEADER_BYTES..72]);
        page[72..80].copy_from_slice(&sum.to_le_bytes());
        if self.root.seal != Seal::None {
            self.root.seal.encode(&mut page[STAMPED_BYTES..]);
            let tie = seal_tie(&page);
            page[SEALED_BYTES - 4..SEALED_BYTES].copy_from_slice(&tie.to_le_bytes());
            if self.is_confirmed {
                page.copy_within(72..76, SEALED_BYTES);
            }
        }
        page
    }
}

/// Ties the seal to the rest of the meta page, so that a tool that edits the page voids it.
fn seal_tie(page: &[u8]) -> u32 {
    let fields = crc32c::crc32c(&page[HEADER_BYTES..META_BYTES]);
    crc32c::crc32c_append(fields, &page[STAMPED_BYTES..][..SEAL_BYTES])
}

/// A seal that doesn't match was left behind by another program, unless one flipped bit explains it.
fn read_seal(page: &[u8]) -> Seal {
    let Some(found) = page.first_chunk::<SEALED_BYTES>() else {
        return Seal::None;
    };
    let flipped = (8 * STAMPED_BYTES..8 * SEALED_BYTES).map(|bit| {
        let mut page = *found;
        page[bit / 8] ^= 1 << (bit % 8);
        page
    });
    let mut candidates = std::iter::once(*found).chain(flipped);
    let sealed = candidates.find(|page| read_u32(page, SEALED_BYTES - 4) == seal_tie(page));
    sealed.map_or(Seal::None, |page| Seal::decode(&page[STAMPED_BYTES..]))
}

/// Adds a stamp to an encoded meta page. It is tied to the checksum, so that a tool that edits the page voids it.
pub(crate) fn write_stamp(page: &mut [u8], stamp: NonZeroU64) {
    let tie = stamp.get() ^ read_u64(page, 72);
    page[80..88].copy_from_slice(&stamp.get().to_le_bytes());
    page[88..96].copy_from_slice(&tie.to_le_bytes());
}

pub(crate) fn read_stamp(page: &[u8; STAMPED_BYTES]) -> Option<NonZeroU64> {
    NonZeroU64::new(read_u64(page, 80)).filter(|stamp| stamp.get() ^ read_u64(page, 72) == read_u64(page, 88))
}

/// Whether this crate supports files with this page size. Sizes vary because bbolt creates files with the page size of
/// the operating system.
pub(crate) fn page_size_is_valid(page_size: u32) -> bool {
    page_size.is_power_of_two() && (1024..=65536).contains(&page_size)
}

/// Returns the content of a new, empty file, exactly as bbolt writes it (bbolt: db.go init).
pub(crate) fn fresh_file(page_size: u32) -> Vec<u8> {
    let mut file = Vec::with_capacity(FRESH_PAGES as usize * page_size as usize);
    for txid in 0..2 {
        let meta = Meta {
            page_size,
            root: Link::unsealed(3),
            sequence: 0,
            freelist: Some(2),
            high_water: FRESH_PAGES,
            txid,
            is_confirmed: false,
        };
        file.extend(meta.encode(txid));
    }
    for (id, flags) in [(2, FREELIST), (3, LEAF)] {
        let mut page = vec![0; page_size as usize];
        write_header(&mut page, id, flags, 0, 0);
        file.extend(page);
    }
    file
}

pub(crate) fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01B3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_match_a_file_made_by_bbolt() {
        let file = fresh_file(4096);
        assert_eq!(read_u64(&file, 72), 0x0751_6E11_4689_FDEE);
        assert_eq!(read_u64(&file, 4096 + 72), 0x264C_351A_5179_480F);
    }

    #[test]
    fn meta_pages_round_trip_and_bit_flips_are_detected() {
        let meta = Meta {
            page_size: 1024,
            root: Link {
                id: 7,
                seal: Seal::Tree(8),
            },
            sequence: 9,
            freelist: None,
            high_water: 12,
            txid: 5,
            is_confirmed: true,
        };
        let page = meta.encode(1);
        assert_eq!(Meta::decode(&page), Ok(meta));
        for at in HEADER_BYTES..META_BYTES {
            let mut flipped = page.clone();
            flipped[at] ^= 0x10;
            assert!(Meta::decode(&flipped).is_err(), "byte {at}");
        }
        for at in STAMPED_BYTES..SEALED_BYTES {
            let mut flipped = page.clone();
            flipped[at] ^= 0x10;
            assert_eq!(Meta::decode(&flipped).unwrap().root, meta.root, "byte {at}");
            flipped[at] ^= 0x03;
            assert_eq!(Meta::decode(&flipped).unwrap().root, Link::unsealed(7));
        }
    }
}
