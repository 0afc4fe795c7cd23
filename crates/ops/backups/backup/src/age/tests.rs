//! Tests encryption against golden files, which the real `age-keygen` and `age` tools wrote for two recipients.

use super::*;

const KEY_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/test-key.txt");
const GOLDEN: &[u8] = include_bytes!("../../tests/golden/two-chunks.age");

fn pattern(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at % 251) as u8).collect()
}

fn decrypted(file: &[u8], keys: &[Identity]) -> Option<Vec<u8>> {
    let mut plain = Vec::new();
    decrypt(file, keys).ok()??.read_to_end(&mut plain).ok()?;
    Some(plain)
}

#[test]
fn files_of_the_age_tool_are_read() {
    let keys = Identity::read_file(KEY_FILE).unwrap();
    assert_eq!(*keys[0].to_file(), std::fs::read_to_string(KEY_FILE).unwrap());
    assert_eq!(decrypted(GOLDEN, &keys), Some(pattern(CHUNK_BYTES + 1)));
    assert!(decrypt(GOLDEN, &[Identity::generate()]).unwrap().is_none());
}

#[test]
fn streams_around_the_chunk_size_are_decrypted() {
    let keys = [Identity::generate()];
    for bytes in [
        0,
        1,
        CHUNK_BYTES - 1,
        CHUNK_BYTES,
        CHUNK_BYTES + 1,
        3 * CHUNK_BYTES,
    ] {
        let (plain, mut file) = (pattern(bytes), Vec::new());
        encrypt(&plain[..], &[keys[0].recipient()])
            .unwrap()
            .read_to_end(&mut file)
            .unwrap();
        assert_eq!(decrypted(&file, &keys), Some(plain));
    }
}

#[test]
fn changed_shortened_and_extended_files_are_refused() {
    let keys = Identity::read_file(KEY_FILE).unwrap();
    for at in (0..320).chain(GOLDEN.len() - 40..GOLDEN.len()) {
        let mut changed = GOLDEN.to_vec();
        changed[at] ^= 1;
        assert!(decrypted(&changed, &keys).is_none(), "byte {at}");
        assert!(decrypted(&GOLDEN[..at], &keys).is_none(), "{at} bytes");
    }
    assert!(decrypted(&[GOLDEN, &[0]].concat(), &keys).is_none());
}

#[test]
fn a_file_that_ends_between_two_chunks_counts_as_damaged() {
    // Cut off exactly the last chunk, which is one byte plus a 16-byte tag.
    let (file, keys) = (
        &GOLDEN[..GOLDEN.len() - 17],
        Identity::read_file(KEY_FILE).unwrap(),
    );
    let error = io::copy(&mut decrypt(file, &keys).unwrap().unwrap(), &mut io::sink()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidData);
}

#[test]
fn a_hostile_header_is_refused_without_reading_all_of_it() {
    let mac = format!("--- {}\n", "A".repeat(43));
    for start in [
        "-> a ",
        "-> a\n\n--- \n",
        &("-> a\n\n".repeat(HEADER_LINES_MAX / 2) + &mac),
    ] {
        let (start, mut rest) = (
            format!("age-encryption.org/v1\n{start}"),
            io::repeat(b'a').take(1 << 20),
        );
        let error = decrypt(start.as_bytes().chain(&mut rest), &[]).err().unwrap();
        assert_eq!(error.kind(), ErrorKind::InvalidData);
        assert!(rest.limit() >= (1 << 20) - 2 * HEADER_BYTES_MAX);
    }
}

#[test]
fn a_wrong_setting_never_turns_encryption_off() {
    let key = Identity::generate();
    let (public, file) = (key.recipient().to_string(), key.to_file());
    assert_eq!(
        Recipient::parse_list(&format!("{public},{public}"))
            .unwrap()
            .len(),
        2
    );
    let low_order = bech32::encode::<bech32::Bech32>(bech32::Hrp::parse_unchecked("age"), &[0; 32]).unwrap();
    for wrong in [
        &low_order,
        KEY_FILE,
        "/dev/null",
        "/dev/zero",
        &public[..60],
        file.lines().last().unwrap(),
    ] {
        assert!(
            !Recipient::parse_list(wrong)
                .unwrap_err()
                .to_string()
                .contains("SECRET")
        );
    }
}
