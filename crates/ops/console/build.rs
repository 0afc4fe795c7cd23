//! Compresses the files in `web`, and generates the table of files that `src/assets.rs` includes.

use std::error::Error;
use std::hash::{DefaultHasher, Hasher};
use std::io::Write;
use std::path::PathBuf;
use std::{env, fs};

use flate2::Compression;
use flate2::write::GzEncoder;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=web");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let (mut folders, mut files) = (vec![PathBuf::from("web")], Vec::new());
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            match path.is_dir() {
                true => folders.push(path),
                false => files.push(path),
            }
        }
    }
    files.sort();
    let mut rows = String::new();
    for (number, path) in files.iter().enumerate() {
        let content = fs::read(path)?;
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(&content)?;
        fs::write(out.join(format!("{number}.gz")), encoder.finish()?)?;
        let mut hasher = DefaultHasher::new();
        hasher.write(&content);
        let (name, tag) = (path.strip_prefix("web")?, format!("W/\"{:x}\"", hasher.finish()));
        rows += &format!("({name:?}, {tag:?}, include_bytes!(\"{number}.gz\")),\n");
    }
    Ok(fs::write(out.join("assets.rs"), format!("&[\n{rows}]"))?)
}
