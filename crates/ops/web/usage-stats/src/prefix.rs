//! The prefix under which a key is counted. A prefix ends with a slash, or is empty.

/// The maximum length of a prefix. A path segment that would exceed it is left out.
pub(crate) const BYTES_MAX: usize = 128;

/// The prefix under which a key is counted. This is the key's first two path segments or, for a Kubernetes key,
/// everything up to and including its namespace.
#[inline]
pub fn of(key: &[u8]) -> &[u8] {
    match resource(key) {
        Some((_, end)) => extend(key, end, 1),
        None => extend(key, 0, 2),
    }
}

/// Like [`of`], except that the prefix of a Kubernetes key ends after the resource, without the namespace.
pub fn two_segments(key: &[u8]) -> &[u8] {
    resource(key).map_or_else(|| extend(key, 0, 2), |(_, end)| &key[..end])
}

/// The resource and the namespace of a Kubernetes prefix. The namespace may be empty.
pub fn kubernetes(prefix: &[u8]) -> Option<(&[u8], &[u8])> {
    let (start, end) = resource(prefix)?;
    let namespace = prefix[end..].strip_suffix(b"/").unwrap_or_default();
    Some((&prefix[start..end - 1], namespace))
}

/// The prefix without its last segment.
pub fn parent(prefix: &[u8]) -> &[u8] {
    let inner = &prefix[..prefix.len().saturating_sub(1)];
    match inner.iter().rposition(|byte| *byte == b'/') {
        None | Some(0) => &[],
        Some(at) => &prefix[..=at],
    }
}

/// Returns the start and end offsets of the resource name in a Kubernetes key.
fn resource(key: &[u8]) -> Option<(usize, usize)> {
    let range = limits::kubernetes::resource(&key[..key.len().min(BYTES_MAX)])?;
    Some((range.start, range.end))
}

/// Returns the first `end` bytes of the key plus up to `segments` more path segments. A leading slash doesn't count as
/// a separator.
fn extend(key: &[u8], mut end: usize, segments: usize) -> &[u8] {
    for _ in 0..segments {
        let from = end.max(1);
        let rest = key.get(from..key.len().min(BYTES_MAX)).unwrap_or_default();
        match rest.iter().position(|byte| *byte == b'/') {
            Some(at) => end = from + at + 1,
            None => break,
        }
    }
    &key[..end]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_grouped_by_two_segments_or_by_resource_and_namespace() {
        let long = format!("/a/{}/b", "x".repeat(BYTES_MAX));
        for (key, expected, names) in [
            ("", "", None),
            ("/a", "", None),
            ("a/b", "a/", None),
            ("/a/b/c/d", "/a/b/", None),
            ("////", "///", None),
            (&long, "/a/", None),
            ("/registry/health", "/registry/", None),
            ("/registry/minions/n", "/registry/minions/", Some(("minions", ""))),
            ("/registry/pods/a/b", "/registry/pods/a/", Some(("pods", "a"))),
            (
                "/registry/x.io/y/a/b",
                "/registry/x.io/y/a/",
                Some(("x.io/y", "a")),
            ),
            (
                "/registry/services/specs/a/b",
                "/registry/services/specs/a/",
                Some(("services/specs", "a")),
            ),
        ] {
            let prefix = of(key.as_bytes());
            assert_eq!(prefix, expected.as_bytes(), "{key}");
            let names = names.map(|(resource, namespace)| (resource.as_bytes(), namespace.as_bytes()));
            assert_eq!(kubernetes(prefix), names, "{key}");
        }
    }
}
