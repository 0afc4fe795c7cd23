//! Serves the console's HTML, scripts and styles, which `build.rs` embeds in the binary.

use std::io::Read;
use std::path::Path;

use bytes::Bytes;
use flate2::read::GzDecoder;
use http::header::{
    ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, ETAG, IF_NONE_MATCH, VARY,
};
use http::{HeaderMap, Response, StatusCode};

use crate::guard::header;

/// For each file, its path below `web`, its ETag and its gzipped content.
const FILES: &[(&str, &str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/assets.rs"));

/// Serves the static file at `path`, which is relative to `/console/`. Returns `None` if there is no such file.
pub(crate) fn respond(path: &str, headers: &HeaderMap) -> Option<Response<Bytes>> {
    let path = if path.is_empty() { "index.html" } else { path };
    // The browser checks the ETag each time, so it never mixes the files of two releases.
    let response = Response::builder()
        .header(CONTENT_TYPE, content_type(path)?)
        .header(CACHE_CONTROL, "no-cache");
    if cfg!(debug_assertions)
        && let Some(folder) = std::env::var_os("MAINSTAY_CONSOLE_DIR")
        && !path.starts_with("docs/")
        && path.split('/').all(|part| !matches!(part, "" | ".."))
    {
        let content = std::fs::read(Path::new(&folder).join(path)).ok()?;
        return response.body(content.into()).ok();
    }
    let &(_, tag, compressed) = FILES.iter().find(|(name, ..)| *name == path)?;
    let response = response.header(ETAG, tag).header(VARY, "Accept-Encoding");
    if header(headers, IF_NONE_MATCH) == Some(tag) {
        return response.status(StatusCode::NOT_MODIFIED).body(Bytes::new()).ok();
    }
    let encodings = header(headers, ACCEPT_ENCODING).unwrap_or_default();
    if encodings.split(',').any(|encoding| encoding.trim() == "gzip") {
        return response
            .header(CONTENT_ENCODING, "gzip")
            .body(compressed.into())
            .ok();
    }
    let mut content = Vec::new();
    GzDecoder::new(compressed).read_to_end(&mut content).ok()?;
    response.body(content.into()).ok()
}

fn content_type(path: &str) -> Option<&'static str> {
    Some(match path.rsplit_once('.')?.1 {
        "html" => "text/html; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "txt" => "text/plain; charset=utf-8",
        "json" => "application/json",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::digest::{SHA256, digest};

    use super::*;

    /// The path and the text of each script.
    fn scripts() -> impl Iterator<Item = (&'static str, String)> {
        let scripts = FILES.iter().filter(|(path, ..)| path.ends_with(".js"));
        scripts.map(|&(path, _, gzip)| {
            (
                path,
                std::io::read_to_string(GzDecoder::new(gzip)).expect("UTF-8"),
            )
        })
    }

    #[test]
    fn the_libraries_match_their_checksums() {
        let lines = scripts().filter_map(|(path, text)| {
            let hex = gocompat::hex(digest(&SHA256, text.as_bytes()));
            Some(format!("{hex}  {}\n", path.strip_prefix("vendor/")?))
        });
        assert_eq!(
            lines.collect::<String>(),
            include_str!("../web/vendor/SHA256SUMS")
        );
    }

    #[test]
    fn every_page_that_a_finding_or_a_script_refers_to_is_included() {
        let checks =
            std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../health/doctor/src/checks"))
                .unwrap();
        let checks = checks.map(|entry| std::fs::read_to_string(entry.unwrap().path()).unwrap());
        let mut count = 0;
        for text in checks.chain(scripts().map(|(_, text)| text)) {
            let lines = text
                .lines()
                .filter(|line| !line.trim_start().starts_with(['/', '*']));
            for (page, _) in lines.filter_map(|line| line.split_once("docs/")?.1.split_once(".md")) {
                let path = format!("docs/{page}.html");
                assert!(
                    FILES.iter().any(|(name, ..)| *name == path),
                    "add {page} to DOCS in build.rs"
                );
                count += 1;
            }
        }
        assert!(count > 10, "only {count} references were found");
    }

    #[test]
    fn our_scripts_never_insert_markup() {
        for (path, text) in scripts().filter(|(path, _)| !path.starts_with("vendor/")) {
            for word in [
                "dangerouslySetInnerHTML",
                "innerHTML",
                "outerHTML",
                "insertAdjacentHTML",
            ] {
                assert!(!text.contains(word), "{path} uses {word}");
            }
        }
    }
}
