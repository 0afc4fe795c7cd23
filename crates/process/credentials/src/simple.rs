//! Generates the random prefix of a simple token, to which the state machine appends a Raft log index.

use aws_lc_rs::rand;

const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
const PREFIX_LEN: usize = 16;

/// Sixteen letters that cannot be guessed.
pub fn prefix() -> String {
    let mut prefix = String::with_capacity(PREFIX_LEN);
    while prefix.len() < PREFIX_LEN {
        let mut bytes = [0; 2 * PREFIX_LEN];
        rand::fill(&mut bytes)
            .expect("the generator ends the process itself if the system has no randomness");
        let missing = PREFIX_LEN - prefix.len();
        prefix.extend(bytes.into_iter().filter_map(letter).take(missing));
    }
    prefix
}

/// Maps a random byte to a letter. The 48 highest byte values give `None`, to avoid modulo bias.
fn letter(byte: u8) -> Option<char> {
    let byte = usize::from(byte);
    let fair = 256 - 256 % LETTERS.len();
    (byte < fair).then(|| char::from(LETTERS[byte % LETTERS.len()]))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn each_letter_is_equally_likely() {
        let mut counts: BTreeMap<char, u32> = BTreeMap::new();
        for letter in (0..=u8::MAX).filter_map(letter) {
            *counts.entry(letter).or_default() += 1;
        }
        assert_eq!(counts.len(), 52);
        assert!(counts.values().all(|count| *count == 4), "{counts:?}");
        assert!(counts.keys().all(char::is_ascii_alphabetic));
    }

    #[test]
    fn prefixes_have_sixteen_letters_and_differ() {
        let one = prefix();
        let other = prefix();
        assert_eq!((one.len(), other.len()), (16, 16));
        assert!(one.chars().all(|c| c.is_ascii_alphabetic()), "{one}");
        assert_ne!(one, other);
    }
}
