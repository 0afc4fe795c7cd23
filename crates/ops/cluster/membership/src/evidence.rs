//! Decides whether a member that reports no status is lost. Does no I/O.
//!
//! A failed request proves little. A running member closes connections when it has too many, a firewall may block only
//! this machine, and a shared client URL may lead to a different member each time. Nor does an accepted connection
//! prove that the member is running, since a port forwarder also accepts connections for a dead member. So we ask the
//! leader whether it is connected to the member. If we can't fetch the leader's metrics, the member only counts as lost
//! if all of its ports are closed.

use std::collections::BTreeSet;

use types::MemberId;

use crate::observation::Health;

/// What is known about a member that reports no status.
pub(crate) enum Evidence {
    /// Whether the leader has a connection to the member's peer port.
    OfLeader { is_connected: bool },
    /// One of the member's URLs that accepts connections, if there is any.
    OfPorts { open: Option<String> },
}

impl Evidence {
    /// Derives the member's health from this evidence. `reason` says why the member could not be reached at its client
    /// URLs.
    pub(crate) fn health(self, reason: String) -> Health {
        match self {
            Evidence::OfLeader { is_connected: true } => Health::Connected(reason),
            Evidence::OfPorts { open: Some(url) } => Health::Listening(url),
            Evidence::OfLeader { is_connected: false } | Evidence::OfPorts { open: None } => {
                Health::Down(reason)
            }
        }
    }
}

/// Reads from the leader's metrics page which members the leader is connected to. Returns `None` if `metrics` came from
/// a member other than `leader`.
pub(crate) fn active_peers(metrics: &str, leader: MemberId) -> Option<BTreeSet<MemberId>> {
    let metrics = doctor::Metrics::parse(metrics);
    (metrics.member_id() == Some(leader)).then(|| metrics.active_peers().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_leaders_own_metrics_count() {
        let metrics = "etcd_server_id{server_id=\"1a\"} 1\n\
                       etcd_network_active_peers{Local=\"1a\",Remote=\"b\"} 1\n\
                       etcd_network_active_peers{Local=\"1a\",Remote=\"c\"} 0\n";
        assert_eq!(
            active_peers(metrics, MemberId(0x1a)),
            Some([MemberId(0xb)].into())
        );
        assert_eq!(active_peers(metrics, MemberId(0xb)), None);
        assert_eq!(active_peers("404 page not found", MemberId(0x1a)), None);
    }
}
