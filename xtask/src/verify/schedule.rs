//! Decides which steps may run side by side.

use std::process::Command;

use super::step::Manner;
use crate::output;

/// How many steps may wait for servers at once. Each runs several tests at a time, so two of them keep two cores busy,
/// and more would make tests miss their deadlines.
const WAITING_STEPS_MAX: usize = 2;

/// Runs the command that follows it in a network of its own.
const IN_PRIVATE_NETWORK: [&str; 6] = [
    "unshare",
    "--net",
    "sh",
    "-c",
    "ip link set lo up && exec \"$@\"",
    "sh",
];

/// Whether we can give steps networks of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Network {
    Private,
    /// Only root can create a network. A user namespace wouldn't help, because we would be root inside it, and
    /// PostgreSQL refuses to run as root.
    Shared,
}

impl Network {
    pub fn find() -> Network {
        let [program, arguments @ ..] = IN_PRIVATE_NETWORK;
        match output(Command::new(program).args(arguments).arg("true")) {
            Ok(_) => Network::Private,
            Err(_) => Network::Shared,
        }
    }

    /// The words to put in front of a step's command.
    pub fn wrapper(self, manner: Manner) -> &'static [&'static str] {
        match (self, manner) {
            (Network::Private, Manner::Waits) => &IN_PRIVATE_NETWORK,
            _ => &[],
        }
    }

    fn uses_the_machines_ports(self, manner: Manner) -> bool {
        manner == Manner::WaitsOnline || manner == Manner::Waits && self == Network::Shared
    }
}

/// The position of the waiting step that should start now, if any. Steps start in their order, as soon as there is room
/// for them, and those that run alone come last so that they don't hold up the others.
pub fn next(waiting: impl Iterator<Item = Manner>, running: &[Manner], network: Network) -> Option<usize> {
    let candidates = waiting
        .enumerate()
        .filter(|(_, manner)| has_room(*manner, running, network));
    let first = candidates.min_by_key(|(_, manner)| *manner == Manner::Alone);
    first.map(|(position, _)| position)
}

fn has_room(manner: Manner, running: &[Manner], network: Network) -> bool {
    if running.contains(&Manner::Alone) {
        return false;
    }
    match manner {
        Manner::Alone => running.is_empty(),
        Manner::Computes => !running.contains(&Manner::Computes),
        Manner::Waits | Manner::WaitsOnline => {
            let waiting = running.iter().filter(|other| **other != Manner::Computes);
            let are_ports_taken = running
                .iter()
                .any(|other| network.uses_the_machines_ports(*other));
            waiting.count() < WAITING_STEPS_MAX
                && !(are_ports_taken && network.uses_the_machines_ports(manner))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Manner::{Alone, Computes, Waits, WaitsOnline};
    use super::Network::{Private, Shared};
    use super::*;

    #[test]
    fn steps_only_overlap_if_they_cannot_disturb_each_other() {
        #[track_caller]
        fn check(running: &[Manner], waiting: &[Manner], network: Network, expected: Option<usize>) {
            assert_eq!(next(waiting.iter().copied(), running, network), expected);
        }
        check(&[], &[Alone, Waits, Computes], Private, Some(1));
        check(&[], &[Alone, Alone], Private, Some(0));
        check(&[Computes], &[Alone, Computes], Private, None);
        check(&[Alone], &[Alone, Computes, Waits], Private, None);
        check(&[Computes, Waits], &[Waits], Private, Some(0));
        check(&[Waits, WaitsOnline], &[Waits, Computes], Private, Some(1));
        check(&[WaitsOnline], &[WaitsOnline, Waits], Private, Some(1));
        check(&[Waits], &[Waits, WaitsOnline], Shared, None);
    }
}
