//! The fuzz targets. Each has a file of the same name in `corpus`, and keeps no state between two inputs.

mod files;
mod network;
mod running;
mod text;

/// Runs one input, and panics if the code under test is wrong.
pub type Target = fn(&[u8]);

/// All targets with their names.
pub const TARGETS: &[(&str, Target)] = &[
    ("age", files::age),
    ("bbolt", files::bbolt),
    ("config", text::config),
    ("entries", running::entries),
    ("gateway", network::gateway),
    ("grpc", network::grpc),
    ("http2", network::http2),
    ("log_file", files::log_file),
    ("manifest", files::manifest),
    ("peer_calls", network::peer_calls),
    ("raft", running::raft),
    ("raft_codecs", network::raft_codecs),
    ("requests", running::requests),
    ("rows", running::rows),
    ("scalars", text::scalars),
    ("snap", files::snap),
    ("token", text::token),
    ("values", text::values),
    ("wal", files::wal),
];
