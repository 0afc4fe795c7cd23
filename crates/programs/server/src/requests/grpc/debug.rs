//! Prints the headers of each request to standard error if `GODEBUG` contains `http2debug=2`, in the format of Go's
//! HTTP/2 server. Credentials are not printed.

use std::fmt::Write as _;
use std::io::Write as _;
use std::sync::LazyLock;

use http2::Head;

/// The environment variable with the settings of Go's runtime.
const VARIABLE: &str = "GODEBUG";

/// Headers whose values are not printed.
const SECRET: [&str; 6] = [
    "authorization",
    "grpc-metadata-authorization",
    "token",
    "grpc-metadata-token",
    "cookie",
    "x-mainstay-editing",
];

static IS_ENABLED: LazyLock<bool> =
    LazyLock::new(|| is_enabled(&std::env::var(VARIABLE).unwrap_or_default()));

/// Parses `GODEBUG` as Go does (golang.org/x/net/http2/http2.go, init).
fn is_enabled(settings: &str) -> bool {
    settings.contains("http2debug=2")
}

/// Prints the headers of a request, if enabled.
pub(super) fn print_headers(head: &Head) {
    if *IS_ENABLED {
        // Ignore write errors, because standard error may be closed.
        let _ = std::io::stderr().write_all(lines(head.fields()).as_bytes());
    }
}

/// Formats header fields as Go does (golang.org/x/net/http2/frame.go, readMetaFrame).
fn lines<'a>(fields: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> String {
    let mut text = String::new();
    for (name, value) in fields {
        let name = String::from_utf8_lossy(name);
        let value = match SECRET.contains(&&*name) {
            true => "(not shown)".into(),
            false => String::from_utf8_lossy(value),
        };
        let _ = writeln!(
            text,
            "http2: decoded hpack field header field {name:?} = {value:?}"
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn godebug_enables_it_as_in_go() {
        for (settings, expect) in [
            ("http2debug=2", true),
            ("gctrace=1,http2debug=2", true),
            ("http2debug=1", false),
            ("", false),
        ] {
            assert_eq!(is_enabled(settings), expect, "{settings}");
        }
    }

    #[test]
    fn headers_are_printed_in_the_format_of_go() {
        let fields = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", "/etcdserverpb.KV/Put"),
            (":authority", "localhost:20000"),
            ("te", "trailers"),
            ("token", "secret"),
        ];
        let fields = fields
            .iter()
            .map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        let expect = "http2: decoded hpack field header field \":method\" = \"POST\"\n\
                      http2: decoded hpack field header field \":scheme\" = \"http\"\n\
                      http2: decoded hpack field header field \":path\" = \"/etcdserverpb.KV/Put\"\n\
                      http2: decoded hpack field header field \":authority\" = \"localhost:20000\"\n\
                      http2: decoded hpack field header field \"te\" = \"trailers\"\n\
                      http2: decoded hpack field header field \"token\" = \"(not shown)\"\n";
        assert_eq!(lines(fields), expect);
    }
}
