//! Key ranges as requests express them.

/// Returns the `range_end` that selects all keys with `prefix`. If the prefix is empty or all `0xff`, that is `\0`,
/// which means "no upper bound" (etcd: clientv3/op.go, getPrefix).
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    match prefix.iter().rposition(|byte| *byte < 0xff) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
        None => vec![0],
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn prefix_ends() {
        assert_eq!(super::prefix_end(b"a"), b"b");
        assert_eq!(super::prefix_end(b"a\xff"), b"b");
        assert_eq!(super::prefix_end(b"\xff\xff"), b"\0");
    }
}
