//! The header fields of a request, and the rules for them (RFC 9113, 8.2 and 8.3).

use crate::hpack::Field;

const PSEUDO_HEADERS: [&[u8]; 4] = [b":method", b":scheme", b":path", b":authority"];

/// The header fields of a well-formed request. `Debug` is deliberately not implemented, since they may hold
/// credentials.
pub struct Head {
    fields: Vec<Field>,
    pub(crate) content_length: Option<u64>,
}

impl Head {
    /// Returns `None` if the request is malformed.
    pub(crate) fn new(fields: Vec<Field>) -> Option<Head> {
        let mut seen = [false; 4];
        let mut has_regular = false;
        let mut content_length = None;
        for field @ Field { name, value } in &fields {
            if !field.is_valid() {
                return None;
            }
            match &name[..] {
                b":path" if value.is_empty() => return None,
                name @ [b':', ..] => {
                    let at = PSEUDO_HEADERS.iter().position(|known| *known == name)?;
                    if has_regular || std::mem::replace(&mut seen[at], true) {
                        return None;
                    }
                    continue;
                }
                b"connection" | b"keep-alive" | b"proxy-connection" | b"transfer-encoding" | b"upgrade" => {
                    return None;
                }
                b"te" if &value[..] != b"trailers" => return None,
                b"content-length" if content_length.is_some() => return None,
                b"content-length" => content_length = Some(str::from_utf8(value).ok()?.parse().ok()?),
                _ => {}
            }
            has_regular = true;
        }
        matches!(seen, [true, true, true, _]).then_some(Head {
            fields,
            content_length,
        })
    }

    /// The value of the first field with this name, if it is UTF-8. Pseudo-headers such as `:path` are fields too.
    #[inline]
    pub fn get(&self, name: &str) -> Option<&str> {
        let (_, value) = self.fields().find(|field| field.0 == name.as_bytes())?;
        str::from_utf8(value).ok()
    }

    /// The size of the fields, as [`crate::Limits::header_bytes_max`] counts it.
    pub fn bytes(&self) -> usize {
        self.fields.iter().map(Field::bytes).sum()
    }

    /// All names and values in the order of the request.
    #[inline]
    pub fn fields(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.fields
            .iter()
            .map(|field| (&field.name[..], &field.value[..]))
    }
}
