//! Decodes the Huffman code of header fields (RFC 7541, 5.2 and appendix B).
//!
//! The code is a canonical Huffman code, in which codes of the same length are consecutive numbers assigned in byte
//! order. A table of code lengths is therefore enough to define it.

/// The length in bits of the code of each byte.
const CODE_BITS: [u8; 256] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28, 28, 28,
    28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5, 5, 6, 6, 6, 6, 6,
    6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 8, 7,
    8, 13, 19, 13, 14, 6, 15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7,
    15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24,
    23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23,
    23, 21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23, 26, 26, 20, 19, 22, 23, 22, 25, 26,
    26, 26, 27, 27, 26, 24, 25, 19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20,
    21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27,
    27, 27, 26,
];
const CODE_BITS_MAX: usize = 30;

struct Code {
    /// The number of codes of each length.
    counts: [usize; CODE_BITS_MAX + 1],
    /// All 256 byte values, sorted by their Huffman codes.
    bytes: [u8; 256],
}

static CODE: Code = {
    let mut counts = [0; CODE_BITS_MAX + 1];
    let mut bytes = [0; 256];
    let mut bits = 1;
    let mut filled = 0;
    while bits <= CODE_BITS_MAX {
        let mut byte = 0;
        while byte < 256 {
            if CODE_BITS[byte] as usize == bits {
                counts[bits] += 1;
                bytes[filled] = byte as u8;
                filled += 1;
            }
            byte += 1;
        }
        bits += 1;
    }
    Code { counts, bytes }
};

/// Decodes a string. Returns `None` if it contains the end-of-string symbol or has invalid padding.
pub(crate) fn decode(input: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(input.len() * 8 / 5);
    // The state of the Huffman code being read. `bits` is the number of bits read so far. `rank` is the value of those
    // bits, minus the first code of that length. `shorter` is the number of codes with fewer bits.
    let mut bits = 0;
    let mut rank = 0;
    let mut shorter = 0;
    for byte in input {
        for shift in (0..8).rev() {
            bits += 1;
            rank = rank * 2 + usize::from(byte >> shift & 1);
            let count = *CODE.counts.get(bits)?;
            if rank < count {
                out.push(CODE.bytes[shorter + rank]);
                (bits, rank, shorter) = (0, 0, 0);
            } else {
                rank -= count;
                shorter += count;
            }
        }
    }
    let ones = input.last().map_or(0, |last| last.trailing_ones() as usize);
    (bits <= ones.min(7)).then_some(out)
}
