//! The settings of the server log.

use gocompat::log::Level;
use gocompat::zap::Style;

/// The settings of the server log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// The lowest level that is written.
    pub level: Level,
    /// The output format of the log lines.
    pub style: Style,
    /// `default`, `stderr`, `stdout`, `systemd/journal`, or the path of a file.
    pub outputs: Vec<String>,
    /// How to rotate the log file in `outputs`. This is `None` unless `--enable-log-rotation` is set.
    pub rotation: Option<Rotation>,
}

/// The log rotation settings from `--log-rotation-config-json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rotation {
    /// The size in bytes at which a file is rotated.
    pub bytes_max: u64,
    /// Days after which a rotated file is deleted; 0 for never.
    pub age_days_max: u64,
    /// The number of rotated files to keep; 0 for all.
    pub backups_max: u64,
    /// Whether rotated files are compressed.
    pub compress: bool,
}

/// Parses a value of `--log-level`.
pub fn parse_level(name: &str) -> Option<Level> {
    Some(match name {
        "debug" | "DEBUG" => Level::Debug,
        "info" | "INFO" | "" => Level::Info,
        "warn" | "WARN" | "warning" | "WARNING" => Level::MinorWarn,
        "error" | "ERROR" => Level::Error,
        // We never log at zap's dpanic or panic levels, so they are equivalent to fatal.
        "dpanic" | "DPANIC" | "panic" | "PANIC" | "fatal" | "FATAL" => Level::Fatal,
        _ => return None,
    })
}
