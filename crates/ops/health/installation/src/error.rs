//! The errors of the search for a member, with advice for the operator.

use std::io;
use std::path::PathBuf;

/// Why the search didn't end with exactly one member. The error text gives the cause, and [`Error::advice`] says what
/// to do.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Nothing on this machine describes a member.
    #[error(
        "found no member on this machine: no systemd unit, static pod manifest, configuration file or running server"
    )]
    NotFound,
    /// Several members were found, and we can't tell which is meant. Each string describes one of them.
    #[error("found several members on this machine:\n  {}", .0.join("\n  "))]
    Several(Vec<String>),
    /// A file that may hold settings could not be read.
    #[error("cannot read the member's settings in {}: {}", .0.display(), gocompat::of_system(.1))]
    Unreadable(PathBuf, io::Error),
    /// The member is started in a way that we can't analyse without running it, for example by a script.
    #[error("cannot work out the member's settings from {origin}: {reason}")]
    Unsupported {
        /// The unit or the manifest.
        origin: String,
        /// The part that we don't understand.
        reason: String,
    },
    /// The settings were found, but are invalid.
    #[error("the server would refuse these settings: {reason} (read from {origin})")]
    Refused {
        /// Where the settings come from.
        origin: String,
        /// The server's error.
        reason: String,
    },
}

impl Error {
    /// What the operator should do next.
    pub fn advice(&self) -> &'static str {
        match self {
            Error::Several(_) => {
                "choose one by adding -- --data-dir=DIRECTORY, or give all of the member's flags after --"
            }
            Error::Unreadable(_, error) if error.kind() == io::ErrorKind::PermissionDenied => {
                "run the command as root"
            }
            Error::Refused { .. } => "correct the settings, and run the command again",
            _ => {
                "run the command on the member's machine, or give the settings of this member: export its ETCD_ \
                 variables, or add its flags or its --config-file after --"
            }
        }
    }
}
