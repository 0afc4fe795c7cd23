//! The parent of a request's span, from the header `traceparent`: W3C Trace Context, section 3.2.

/// The bit of the flags that says that the client records its trace.
pub const SAMPLED: u8 = 1;
/// The flags that version 0 defines: sampled, and a random trace ID.
const KNOWN_FLAGS: u8 = 3;

/// The length of the fields that all versions have: `version-trace ID-span ID-flags`.
const FIELDS_LEN: usize = 55;

/// A span of the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parent {
    pub trace_id: [u8; 16],
    pub span_id: [u8; 8],
    pub flags: u8,
}

impl Parent {
    /// Reads the header. Later versions may have more fields, which are ignored.
    pub fn parse(header: &[u8]) -> Option<Parent> {
        let (fields, more) = header.split_at_checked(FIELDS_LEN)?;
        let [version] = hex(&fields[..2])?;
        let [flags] = hex(&fields[53..])?;
        let parent = Parent {
            trace_id: hex(&fields[3..35])?,
            span_id: hex(&fields[36..52])?,
            flags: flags & KNOWN_FLAGS,
        };
        let fits_version = match version {
            0 => more.is_empty() && flags <= KNOWN_FLAGS,
            0xff => false,
            _ => more.is_empty() || more[0] == b'-',
        };
        let is_valid = fits_version
            && [2, 35, 52].iter().all(|at| fields[*at] == b'-')
            && parent.trace_id != [0; 16]
            && parent.span_id != [0; 8];
        is_valid.then_some(parent)
    }
}

/// Decodes lower-case digits. The text must have two for each byte.
fn hex<const N: usize>(text: &[u8]) -> Option<[u8; N]> {
    let digit = |c: u8| match c {
        b'0'..=b'9' => Some(c - b'0'),
        b'a'..=b'f' => Some(c - b'a' + 10),
        _ => None,
    };
    let mut bytes = [0; N];
    for (byte, pair) in bytes.iter_mut().zip(text.chunks_exact(2)) {
        *byte = digit(pair[0])? << 4 | digit(pair[1])?;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of the specification.
    const HEADER: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn a_header_names_the_parent() {
        let expected = Parent {
            trace_id: 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736_u128.to_be_bytes(),
            span_id: 0x00f0_67aa_0ba9_02b7_u64.to_be_bytes(),
            flags: SAMPLED,
        };
        assert_eq!(Parent::parse(HEADER.as_bytes()), Some(expected));
        let later = format!("cc{}-more", &HEADER[2..]);
        assert_eq!(Parent::parse(later.as_bytes()), Some(expected));
    }

    #[test]
    fn invalid_headers_are_ignored() {
        for (from, to) in [
            ("00-4", "ff-4"),
            ("-01", "-01-more"),
            ("-01", "-04"),
            ("-01", "-1"),
            ("-01", ""),
            ("-01", "_01"),
            ("00-4", "0-04"),
            ("4bf9", "4BF9"),
            ("4bf9", "4bg9"),
            (
                "4bf92f3577b34da6a3ce929d0e0e4736",
                "00000000000000000000000000000000",
            ),
            ("00f067aa0ba902b7", "0000000000000000"),
        ] {
            let header = HEADER.replacen(from, to, 1);
            assert_ne!(header, HEADER);
            assert_eq!(Parent::parse(header.as_bytes()), None, "{header}");
        }
        let later = format!("cc{}more", &HEADER[2..]);
        assert_eq!(Parent::parse(later.as_bytes()), None);
    }
}
