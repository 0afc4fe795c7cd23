//! Password hashes in the format of golang.org/x/crypto/bcrypt. This module never copies a password, and the `bcrypt`
//! crate wipes the one copy that it makes.

use api::error::{Code, Status};
use bcrypt::Version;
use gocompat::log::{Log, LogLine};

/// The maximum length of a password. bcrypt ignores all further bytes.
const BYTES_MAX: usize = 72;
const COST_MIN: u32 = 4;
const COST_MAX: u32 = 31;
const COST_DEFAULT: u32 = 10;

/// Returns the bcrypt cost to use for new hashes. That is `given`, or the default cost if `given` is outside the range
/// that bcrypt supports.
pub fn cost(given: u64, log: &dyn Log) -> u32 {
    match u32::try_from(given) {
        Ok(cost) if (COST_MIN..=COST_MAX).contains(&cost) => cost,
        _ => {
            let line = LogLine::warn("use default bcrypt cost instead of the invalid given cost")
                .with("min-cost", u64::from(COST_MIN))
                .with("max-cost", u64::from(COST_MAX))
                .with("default-cost", u64::from(COST_DEFAULT))
                .with("given-cost", given);
            log.log(line);
            COST_DEFAULT
        }
    }
}

/// Hashes a password with a random salt.
pub fn hash(password: &str, cost: u32) -> Result<String, Status> {
    if password.len() > BYTES_MAX {
        return Err(Status::new(
            Code::Unknown,
            "bcrypt: password length exceeds 72 bytes",
        ));
    }
    let parts = bcrypt::hash_with_result(password, cost)
        .map_err(|error| Status::with(Code::Unknown, format!("bcrypt: {error}")))?;
    // Write version `2a`, as Go does. Later versions differ only in that letter.
    Ok(parts.format_for_version(Version::TwoA))
}

/// Whether `password` matches `hash`. A damaged hash matches no password. As in Go, only the first 72 bytes of the
/// password count.
pub fn matches(password: &str, hash: &[u8]) -> bool {
    let hash = std::str::from_utf8(hash).unwrap_or_default();
    bcrypt::verify(password, hash).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// The hashes were made with golang.org/x/crypto/bcrypt v0.52.0.
    #[test]
    fn hashes_of_go_match_only_their_password() {
        let full = "x".repeat(72);
        for (password, hash) in [
            ("", "$2a$04$WZjmVJHVJAOOjL8qqcwCMuprzsGgKhBDZUfIfzaWv3ztNiGNSqYcG"),
            (
                "secret",
                "$2a$04$JLFAWu.ky2Fj8dCe17M1C.HrRAOiyFIwZaaCm6AygQZ6t8i0uNbC2",
            ),
            (
                "pässwörd",
                "$2a$04$7gCgHPE3c8Zhes9x6/WE1OyIrz9uVshEdUk.YKC.xIsV9geeDgw5S",
            ),
            (
                &full,
                "$2a$04$4fEawXbsyvhYPsOnRIEq9eiQGeXecaygKvmAGEXhWUwpJr7bT0h/K",
            ),
            (
                "secret",
                "$2b$04$W4YgN8802ynsrylx0OOi8.HWzypT2eOux3jCScNmIg1hnuZybY9..",
            ),
            (
                "secret",
                "$2y$04$Tcy.i1CnycaZzwl5.AwDcOQzOm/MehUlTFaLzl5jzgDfzJpkXKcYW",
            ),
        ] {
            assert!(matches(password, hash.as_bytes()), "{password}: {hash}");
            assert!(!matches("other", hash.as_bytes()), "{hash}");
        }
    }

    #[test]
    fn hashes_have_the_format_of_go_and_a_new_salt() {
        let one = hash("secret", 5).unwrap();
        let other = hash("secret", 5).unwrap();
        assert!(one.starts_with("$2a$05$") && one.len() == 60, "{one}");
        assert_ne!(one, other);
        assert!(matches("secret", one.as_bytes()) && !matches("Secret", one.as_bytes()));
    }

    #[test]
    fn a_password_above_72_bytes_gets_no_hash_and_is_checked_by_its_first_72() {
        let full = "x".repeat(72);
        let hashed = hash(&full, 4).unwrap();
        assert!(matches(&format!("{full}y"), hashed.as_bytes()));
        assert!(!matches(&full[1..], hashed.as_bytes()));
        let error = hash(&format!("{full}y"), 4).unwrap_err();
        assert_eq!(
            (error.code, error.message.as_ref()),
            (Code::Unknown, "bcrypt: password length exceeds 72 bytes")
        );
    }

    #[test]
    fn damaged_hashes_match_no_password() {
        let good = hash("", 4).unwrap().into_bytes();
        for len in 0..good.len() {
            assert!(!matches("", &good[..len]), "{len}");
        }
        for (at, byte) in [(0, b'x'), (4, b'9'), (5, b'x'), (6, 0), (20, 0xff), (59, b'!')] {
            let mut damaged = good.clone();
            damaged[at] = byte;
            assert!(!matches("", &damaged), "{at}");
        }
        assert!(!matches("", "ä".repeat(30).as_bytes()));
    }

    #[derive(Default)]
    struct Lines(RefCell<Vec<LogLine>>);

    impl Log for Lines {
        fn log(&self, line: LogLine) {
            self.0.borrow_mut().push(line);
        }
    }

    #[test]
    fn an_unsupported_cost_is_replaced_with_a_warning() {
        let log = Lines::default();
        for good in [4, 10, 31] {
            assert_eq!(u64::from(cost(good, &log)), good);
        }
        assert!(log.0.borrow().is_empty());
        for bad in [0, 3, 32, u64::MAX] {
            assert_eq!(cost(bad, &log), 10);
        }
        assert_eq!(log.0.borrow().len(), 4);
    }
}
