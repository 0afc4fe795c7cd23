//! The checksums that protect a file. A page doesn't hold its own checksum. Whatever points to the page holds it, so
//! the checksums form a chain from the meta page down to every leaf. That reveals lost and misdirected writes as well as
//! flipped bits, and leaves the pages with the keys and values exactly as bbolt writes them.
//!
//! A page that points to others, which is a branch or a leaf with buckets, has a *trailer* after its last element. bbolt
//! never looks there. The trailer has one *seal* for each element:
//!
//! ```text
//! 0  kind u8: 0 = no checksum, 1 = this page has one, 2 = so do all pages below it
//! 1  CRC-32C u32 of the page up to the end of its trailer, or of its last element if it has none
//! ```
//!
//! We believe a trailer only if we have reached its page through a seal. Any commit by another program erases the seal
//! in the meta page, so nothing that it has left behind can cause a false alarm.
//!
//! A trailer never gets an overflow page of its own, because Mainstay 1.1.0 would take that for damage. Splitting leaves
//! room for it, except in a branch whose few keys are so long that they end just short of a page boundary. Its
//! children stay without checksums.

pub(crate) const SEAL_BYTES: usize = 5;

/// What a pointer says about the content of its page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Seal {
    #[default]
    None,
    /// The checksum of a page below which some pages have none.
    Page(u32),
    /// The checksum of a page below which all pages have one.
    Tree(u32),
}

/// A pointer to a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) id: u64,
    pub(crate) seal: Seal,
}

impl Seal {
    pub(crate) fn decode(bytes: &[u8]) -> Seal {
        let sum = u32::from_le_bytes([bytes[1], bytes[2], bytes[3], bytes[4]]);
        match bytes[0] {
            1 => Seal::Page(sum),
            2 => Seal::Tree(sum),
            _ => Seal::None,
        }
    }

    pub(crate) fn encode(self, bytes: &mut [u8]) {
        let (kind, sum) = match self {
            Seal::None => (0, 0),
            Seal::Page(sum) => (1, sum),
            Seal::Tree(sum) => (2, sum),
        };
        bytes[0] = kind;
        bytes[1..SEAL_BYTES].copy_from_slice(&sum.to_le_bytes());
    }

    pub(crate) fn sum(self) -> Option<u32> {
        match self {
            Seal::None => None,
            Seal::Page(sum) | Seal::Tree(sum) => Some(sum),
        }
    }

    pub(crate) fn covers_tree(self) -> bool {
        matches!(self, Seal::Tree(_))
    }
}

impl Link {
    pub(crate) fn unsealed(id: u64) -> Link {
        Link { id, seal: Seal::None }
    }
}

/// Where the trailer ends in a page of `page_bytes` whose `count` elements end at `used`. `None` if it has no room.
pub(crate) fn trailer_end(used: usize, count: usize, page_bytes: usize) -> Option<usize> {
    Some(used + SEAL_BYTES * count).filter(|end| *end <= page_bytes)
}

/// Adds the trailer to a page whose elements end at `used`, and returns the page's seal. `below` has the seal of each
/// element that points to a page, and may be empty if none does.
pub(crate) fn finish(page: &mut [u8], used: usize, below: &[Option<Seal>]) -> Seal {
    if below.iter().all(Option::is_none) {
        return Seal::Tree(crc32c::crc32c(&page[..used]));
    }
    let Some(end) = trailer_end(used, below.len(), page.len()) else {
        return Seal::Page(crc32c::crc32c(&page[..used]));
    };
    for (seal, bytes) in below.iter().zip(page[used..end].chunks_mut(SEAL_BYTES)) {
        seal.unwrap_or_default().encode(bytes);
    }
    let sum = crc32c::crc32c(&page[..end]);
    match below.iter().flatten().all(|seal| seal.covers_tree()) {
        true => Seal::Tree(sum),
        false => Seal::Page(sum),
    }
}
