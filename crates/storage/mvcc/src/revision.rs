//! Revisions, and their encoding as row keys of the bucket `key`.
//!
//! ```text
//! 0        8   9        17  18
//! | main BE | _ | sub BE | t |     only a tombstone has the `t`
//! ```

use types::Revision;

use crate::Error;

/// Identifies a single change. All changes in a transaction share `main`, and `sub` numbers them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Rev {
    /// The revision that clients see.
    pub main: Revision,
    /// The number of the change in its transaction, from 0.
    pub sub: i64,
}

impl Rev {
    /// The revision `main`.`sub`.
    pub const fn new(main: Revision, sub: i64) -> Rev {
        Rev { main, sub }
    }

    /// The row key of a put at this revision.
    pub fn to_bytes(self) -> [u8; RevKey::LEN] {
        let mut bytes = [b'_'; RevKey::LEN];
        bytes[..8].copy_from_slice(&self.main.0.to_be_bytes());
        bytes[9..].copy_from_slice(&self.sub.to_be_bytes());
        bytes
    }

    /// The row key of a deletion at this revision.
    pub fn to_tombstone_bytes(self) -> [u8; RevKey::LEN + 1] {
        let mut bytes = [b't'; RevKey::LEN + 1];
        bytes[..RevKey::LEN].copy_from_slice(&self.to_bytes());
        bytes
    }
}

/// A row key of the bucket `key`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RevKey {
    /// The revision.
    pub rev: Rev,
    /// Whether the row is a tombstone: it says that the key was deleted.
    pub tombstone: bool,
}

impl RevKey {
    /// The size of a row key that is not a tombstone.
    pub const LEN: usize = 17;

    /// Decodes a row key (etcd: server/storage/mvcc/revision.go). Returns an error for an invalid key, where etcd would
    /// panic.
    pub fn decode(key: &[u8]) -> Result<RevKey, Error> {
        let corrupt = |why: &str| Error::corrupt("key", key, why);
        if key.len() != Self::LEN && key.len() != Self::LEN + 1 {
            return Err(corrupt("a revision has 17 or 18 bytes"));
        }
        let number = |from: usize| {
            let mut bytes = [0; 8];
            bytes.copy_from_slice(&key[from..from + 8]);
            i64::from_be_bytes(bytes)
        };
        let rev = Rev::new(Revision(number(0)), number(9));
        if key[8] != b'_' {
            return Err(corrupt("the separator of a revision is '_'"));
        }
        if rev.main < Revision::ZERO || rev.sub < 0 {
            return Err(corrupt("a revision is not negative"));
        }
        // etcd only ever writes `t` as the extra byte, so anything else is damage.
        let tombstone = key.len() > Self::LEN;
        if tombstone && key[Self::LEN] != b't' {
            return Err(corrupt("the last byte of a tombstone is 't'"));
        }
        Ok(RevKey { rev, tombstone })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_keys_have_the_same_bytes_as_those_of_etcd() {
        let put: Vec<u8> = vec![0, 0, 0, 0, 0, 0, 0, 2, 0x5f, 0, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(Rev::new(Revision(2), 0).to_bytes().to_vec(), put);
        let mut deleted = Rev::new(Revision(2), 0).to_bytes().to_vec();
        deleted.push(0x74);
        assert_eq!(Rev::new(Revision(2), 0).to_tombstone_bytes().to_vec(), deleted);
        assert_eq!(
            RevKey::decode(&deleted).unwrap(),
            RevKey {
                rev: Rev::new(Revision(2), 0),
                tombstone: true
            }
        );
        assert_eq!(
            RevKey::decode(&Rev::new(Revision::MAX, 7).to_bytes())
                .unwrap()
                .rev,
            Rev::new(Revision::MAX, 7)
        );
    }

    #[test]
    fn invalid_row_keys_are_refused() {
        let good = Rev::new(Revision(2), 1).to_tombstone_bytes();
        for (position, value) in [(0, 0x80), (8, b'-'), (9, 0x80), (17, b'u')] {
            let mut bad = good;
            bad[position] = value;
            assert!(RevKey::decode(&bad).is_err(), "byte {position}");
        }
        assert!(RevKey::decode(&good[..16]).is_err());
        assert!(RevKey::decode(&[]).is_err());
        assert!(RevKey::decode(&[b'_'; 19]).is_err());
    }
}
