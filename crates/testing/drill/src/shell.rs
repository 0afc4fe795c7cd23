//! The drill's own shell, and the user that the members run as.

use std::path::Path;
use std::sync::LazyLock;

/// The ID of the user that runs the members and the operator's commands. In a user namespace, there is only root.
pub static USER: LazyLock<u32> = LazyLock::new(|| {
    let map = std::fs::read_to_string("/proc/self/uid_map").expect("/proc is mounted");
    if map.trim_end().ends_with(" 1") { 0 } else { 2379 }
});

/// Runs a script in the drill's own namespaces. It must succeed.
pub fn sh(script: &str) {
    let (is_done, text) = conformance::run(Path::new("sh"), &["-ec", script]);
    assert!(is_done, "{script}: {text}");
}
