//! Replays the inputs that `cargo xtask fuzz` has kept.

use std::fs;
use std::path::Path;

const CRATE: &str = env!("CARGO_MANIFEST_DIR");

#[test]
fn each_target_passes_its_corpus() {
    for (name, target) in fuzz::TARGETS {
        println!("{name}");
        let packed = fs::read(Path::new(CRATE).join("corpus").join(name)).unwrap();
        let mut rest = &packed[..];
        while let Some((length, tail)) = rest.split_first_chunk() {
            rest = tail;
            target(
                rest.split_off(..usize::from(u16::from_le_bytes(*length)))
                    .unwrap(),
            );
        }
    }
}

/// Each file name starts with the name of its target. The directory doesn't exist until the fuzzer has found a bug.
#[test]
fn past_findings_stay_fixed() {
    for file in fs::read_dir(Path::new(CRATE).join("findings"))
        .into_iter()
        .flatten()
        .flatten()
    {
        let name = file.file_name().into_string().unwrap();
        println!("{name}");
        let found = fuzz::TARGETS
            .iter()
            .find(|(target, _)| name.starts_with(&format!("{target}-")));
        found.unwrap().1(&fs::read(file.path()).unwrap());
    }
}
