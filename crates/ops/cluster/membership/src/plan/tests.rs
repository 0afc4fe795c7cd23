//! Tests the planner with tables of observations and expected steps, and by searching all small clusters for an unsafe
//! step.

use types::{ClusterId, MemberId};

use super::*;
use crate::observation::Health;

/// One URL for each letter.
fn urls(hosts: &str) -> Vec<String> {
    hosts.chars().map(|host| format!("http://{host}:1")).collect()
}

/// Builds a cluster from a space-separated list of members, each written as `NAME[@HOSTS][:MARKS]`. The host defaults
/// to the name. IDs count from 1, and the first member is the leader.
///
/// The traits are `l` (learner), `r` (read replica), `d` (down), `u` (unwell), `b` (behind), `c` (connected to the
/// leader), `o` (open port), `n` (never started) and `?` (health not yet steady).
fn cluster(text: &str) -> Observation {
    let members = text.split_whitespace().zip(1..).map(|(word, id)| {
        let (word, traits) = word.split_once(':').unwrap_or((word, ""));
        let (name, hosts) = word.split_once('@').unwrap_or((word, word));
        Member {
            id: if traits.contains('r') {
                MemberId(id).to_replica()
            } else {
                MemberId(id)
            },
            name: name.to_owned(),
            peer_urls: urls(hosts),
            client_urls: urls(if traits.contains('n') { "" } else { hosts }),
            is_learner: traits.contains(['l', 'r']),
            health: match traits.trim_matches(['l', 'r', '?']) {
                "d" | "n" => Health::Down(String::new()),
                "c" | "nc" => Health::Connected(String::new()),
                "o" | "no" => Health::Listening(String::new()),
                "u" => Health::Unwell(String::new()),
                "b" => Health::Behind(5000),
                _ => Health::Healthy,
            },
            is_steady: !traits.contains('?'),
        }
    });
    Observation {
        cluster_id: ClusterId(1),
        used_bytes: None,
        leader: MemberId(1),
        members: members.collect(),
        program: String::new(),
    }
}

/// Checks a step against `expected`, which is the kind of step, optionally followed by a space and a part of its text.
#[track_caller]
fn check(members: &str, step: &Step, expected: &str) {
    let (kind, part) = expected.split_once(' ').unwrap_or((expected, ""));
    let found = format!("{step:?}").replace("Change(", "");
    assert!(
        found.starts_with(kind) && found.contains(part),
        "{members}: {found}, expected {expected}"
    );
}

#[test]
fn a_learner_is_promoted_when_it_has_kept_up() {
    for (members, expected) in [
        ("p x:l", "Promote(2)"),
        ("p x:l q r:d", "Promote(2)"),
        ("p x:l?", "Wait keep up"),
        ("p x:lb", "Wait 5000 entries behind"),
        ("p x:lu", "Wait not healthy"),
        ("p x:ld", "Wait receiving"),
        ("p x:ln", "Wait has not started"),
        ("p x:l q:d", "Wait quorum"),
        ("p x", "Done(2)"),
        ("p", "Refuse removed"),
    ] {
        check(members, &promote(&cluster(members), MemberId(2)), expected);
    }
}

#[test]
fn a_joiner_removes_only_its_predecessor_or_the_named_member() {
    for (members, verified, replaces, expected) in [
        ("p", "x", "", "Add"),
        ("p q r:d", "", "", "Add"),
        ("p q @r:ln", "x", "", "Add"),
        ("p q:d", "x", "", "Wait quorum"),
        ("p q @x:ln", "", "", "Done(3)"),
        ("p q x:n", "x", "", "Done(3)"),
        ("p q x@r @x:ln", "x", "x", "Done(4)"),
        ("p q @xy:ln", "x", "", "Refuse other peer URLs"),
        ("p q x:d?", "x", "", "Remove(3)"),
        ("p q x:ld", "x", "", "Remove(3)"),
        ("p q r@xy:d", "x", "", "Remove(3)"),
        ("p q:b x:d", "x", "", "Wait quorum"),
        ("p x:d", "x", "", "Wait quorum"),
        ("p q x", "x", "x", "Refuse its own"),
        ("p q x:u", "x", "", "Refuse its own"),
        ("p q x:c", "x", "x", "Wait still connected"),
        ("p q x:o", "", "x", "Wait may be running"),
        ("p q x:o", "x", "", "Remove(3)"),
        ("p q @x:lno", "", "", "Done(3)"),
        ("p q r:c", "x", "r", "Wait still connected"),
        ("p q r:o", "x", "r", "Wait may be running"),
        ("p q x:d", "", "", "Wait does not lead to this server"),
        ("p q x:d", "", "x", "Remove(3)"),
        ("p x@q r@x:d", "x", "", "Refuse has the name"),
        ("p q x@r:d", "x", "", "Refuse --join-replaces=3"),
        ("p q x@r:d", "x", "3", "Remove(3)"),
        ("p q r:d", "x", "r", "Remove(3)"),
        ("p q r:d?", "x", "r", "Wait counts as lost"),
        ("p x@q r:d", "x", "r", "Refuse has the name"),
        ("p q r", "x", "r", "Refuse member replace 3"),
        ("p r@q r:d", "x", "r", "Refuse give the ID"),
        ("p q", "x", "r", "Add"),
    ] {
        let joiner = Joiner {
            name: "x",
            peer_urls: &urls("x"),
            verified_urls: &urls(verified),
            replaces,
            as_replica: false,
        };
        check(members, &joiner.next(&cluster(members)), expected);
    }
}

#[test]
fn a_replica_never_takes_the_place_of_a_voter_or_becomes_one() {
    for (members, as_replica, replaces, expected) in [
        ("p q:l r:rd", true, "", "AddReplica"),
        ("p x:rn", true, "", "Done"),
        ("p x:rd", true, "", "Remove"),
        ("p x:rd", false, "", "Refuse add --replica"),
        ("p x:rn", false, "", "Refuse add --replica"),
        ("p q:rd", false, "q", "Refuse add --replica"),
        ("p q x:d", true, "", "Refuse remove --replica"),
        ("p x:ln", true, "", "Refuse remove --replica"),
    ] {
        let joiner = Joiner {
            name: "x",
            peer_urls: &urls("x"),
            verified_urls: &urls("x"),
            replaces,
            as_replica,
        };
        check(members, &joiner.next(&cluster(members)), expected);
    }
    let seen = cluster("p q r x:r");
    check(
        "promote",
        &promote(&seen, MemberId(4).to_replica()),
        "Refuse never promoted",
    );
    for (old, hosts) in [("r", "x"), ("x", "x"), ("x", "y")] {
        check(
            old,
            &first_step(&seen, old, hosts, true),
            "Refuse is a read replica",
        );
    }
}

#[test]
fn the_default_peer_url_cannot_join_other_machines() {
    let own = ["http://localhost:2380".to_owned()];
    let joiner = Joiner {
        name: "x",
        peer_urls: &own,
        verified_urls: &own,
        replaces: "",
        as_replica: false,
    };
    let mut cluster = cluster("p");
    check("remote", &joiner.next(&cluster), "Refuse cannot reach");
    cluster.members[0].peer_urls = vec!["http://127.0.0.1:1".to_owned()];
    check("local", &joiner.next(&cluster), "Add");
}

/// The first step of a new run of the command.
fn first_step(cluster: &Observation, old: &str, hosts: &str, resumes: bool) -> Step {
    Replacement::begin(cluster, old, urls(hosts), resumes)
        .map_or_else(Step::Refuse, |begun| begun.next(cluster))
}

#[test]
fn a_replacement_continues_from_each_state() {
    for (members, hosts, expected) in [
        // The old member is lost.
        ("p q r:d?", "x", "Wait counts as lost"),
        ("p q r:d", "x", "Remove(3)"),
        ("p q:u r:d", "x", "Wait quorum"),
        ("p q x", "x", "Done(3)"),
        // The new member reuses the old member's name and URL.
        ("p q r:d", "r", "Remove(3)"),
        ("p q r:ld", "r", "Wait receiving"),
        ("p q r:ld", "r", "Wait member remove 3"),
        ("p q r:l", "r", "Promote(3)"),
        ("p q r", "r", "Done(3)"),
        ("p q r:u", "r", "Wait stop it"),
        ("p q r", "rx", "Wait stop it"),
        // The old member is still running.
        ("p q r", "x", "Add"),
        ("p q r:u", "x", "Add"),
        ("p q r:c", "x", "Add"),
        ("p q r:o", "r", "Wait stop it"),
        ("p q:d r", "x", "Wait that member first"),
        ("p q r x:l", "x", "Promote(4)"),
        ("p q r x:ld", "x", "Wait member remove 4"),
        // The old member stops during the move.
        ("p q r:d @x:ln", "x", "Wait has not started"),
        ("p q r:d x:l", "x", "Remove(3)"),
        // The operator has made a mistake.
        ("p q s", "x", "Refuse no member"),
        ("p q r", "q", "Refuse votes already"),
        ("p q r:d", "qx", "Refuse correct --peer-urls"),
        ("p r@q r:d", "x", "Refuse give the ID"),
        ("p q r:l", "x", "Refuse is a learner"),
    ] {
        check(
            members,
            &first_step(&cluster(members), "r", hosts, false),
            expected,
        );
    }
}

#[test]
fn a_state_that_looks_like_a_typing_error_needs_confirmation() {
    for (members, expected) in [
        ("p q", "Add"),
        ("p q @x:ln", "Wait has not started"),
        ("p q x:l", "Promote(3)"),
        ("p q r x:d", "Wait does not respond"),
        ("p q:b r x", "Wait that member first"),
        ("p q r x", "Remove(3)"),
        ("p q r@x r", "Remove(4)"),
        ("r x p q", "TransferLeadership(3)"),
        ("r x", "TransferLeadership(2)"),
        ("p q r:d x", "Remove(3)"),
    ] {
        let step = |resumes| first_step(&cluster(members), "r", "x", resumes);
        check(members, &step(false), "Refuse --resume");
        check(members, &step(true), expected);
    }
}

#[test]
fn a_running_replacement_does_not_take_the_successor_for_the_old_member() {
    let mut cluster = cluster("p q r:d");
    let replacement = Replacement::begin(&cluster, "r", urls("r"), false).unwrap();
    cluster.members[2].id = MemberId(4);
    assert_eq!(replacement.next(&cluster), Step::Done(MemberId(4)));
}

#[test]
fn only_a_learner_that_never_started_is_removed_after_the_timeout() {
    let replacement = Replacement {
        old: Some(MemberId(1)),
        peer_urls: urls("x"),
    };
    assert_eq!(
        replacement.undo(&cluster("r @x:ln")),
        Some(Change::Remove(MemberId(2)))
    );
    for members in ["r", "r x:ld", "r @x:n", "r @x:lnc", "r @y:ln"] {
        assert_eq!(replacement.undo(&cluster(members)), None, "{members}");
    }
}

/// Replaces `old`, restarting the command before every step. Returns whether the replacement was completed.
fn replace_safely(members: &str, old: &str) -> bool {
    let mut now = cluster(members);
    let voters = now.voters().count();
    for _ in 0..5 {
        match first_step(&now, old, "x", now.voters().count() != voters) {
            Step::Change(Change::Add(_)) => now.members.push(Member {
                id: MemberId(9),
                ..cluster("x:l").members.remove(0)
            }),
            Step::Change(Change::AddReplica(_)) => panic!("{members}: {old} is replaced by a read replica"),
            Step::Change(Change::Promote(_)) => now.members.last_mut().unwrap().is_learner = false,
            Step::Change(Change::TransferLeadership(id)) => now.leader = id,
            Step::Change(Change::Remove(id)) => {
                let removed = now.member(id).unwrap();
                assert!(removed.name == old && id != now.leader, "{members}: {old}");
                assert!(
                    removed.is_down() || now.voters().count() > voters,
                    "{members}: {old}"
                );
                now.members.retain(|member| member.id != id);
            }
            Step::Done(_) => {
                assert_eq!(now.voters().count(), voters, "{members}: {old}");
                return true;
            }
            Step::Wait(_) | Step::Refuse(_) => {
                assert_eq!(now.members.len(), voters, "{members}: {old} is half replaced");
                return false;
            }
        }
        let healthy = now.voters().filter(|voter| voter.is_healthy()).count();
        assert!(2 * healthy > now.voters().count(), "{members}: {old}");
    }
    panic!("{members}: the replacement of {old} does not end");
}

#[test]
fn no_replacement_in_a_cluster_of_up_to_five_costs_the_quorum() {
    let names = ["p", "q", "r", "s", "t"];
    let mut clusters = vec!["p".to_owned()];
    assert!(replace_safely("p", "p"));
    for (last, name) in names.iter().enumerate().skip(1) {
        let longer =
            |start: &String| ["", ":d", ":d?", ":u", ":b"].map(|traits| format!("{start} {name}{traits}"));
        clusters = clusters.iter().flat_map(longer).collect();
        for members in &clusters {
            for old in &names[..=last] {
                assert!(
                    replace_safely(members, old) || members.contains(':'),
                    "{members}: {old}"
                );
            }
        }
    }
}
