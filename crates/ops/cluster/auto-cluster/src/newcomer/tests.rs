//! Scripted situations, including races that are too rare for the simulator to find quickly.

use super::*;

const LATER: Duration = Duration::from_secs(60);

fn list() -> List {
    ["a", "b", "c"]
        .map(|name| (name.to_owned(), format!("http://{name}:1")))
        .into()
}

fn newcomer(name: &str, ticket: u64) -> Newcomer {
    let own = Empty {
        ticket: MemberId(ticket),
        ..Empty::default()
    };
    Newcomer::new(name.to_owned(), format!("http://{name}:1"), own)
}

fn empty(name: &str, ticket: u64) -> Report {
    newcomer(name, ticket).begin_round(list()).report
}

/// The report of member 3 of a cluster that the tickets 1, 2 and 3 have formed.
fn running() -> Report {
    let member = |id| Member {
        id: MemberId(id),
        ..Member::default()
    };
    let state = State::Running(Running {
        id: MemberId(3),
        members: [1, 2, 3].map(member).into(),
        has_only_founders: true,
        ..Running::default()
    });
    Report {
        state,
        ..empty("c", 3)
    }
}

fn answer(report: Report) -> Answer {
    Answer::Reply(Box::new(Reply {
        report,
        asker_was_removed: false,
    }))
}

fn round(newcomer: &mut Newcomer, b: Answer, c: Answer) -> Action {
    let number = newcomer.begin_round(list()).number;
    newcomer.handle_answer(number, "b", b);
    newcomer.handle_answer(number, "c", c);
    newcomer.end_round(LATER + LISTEN * (number - 1) as u32)
}

#[test]
fn the_last_member_to_start_gets_its_time_to_listen_too() {
    let mut a = newcomer("a", 1);
    for (after, waits) in [(Duration::ZERO, true), (LISTEN / 2, true), (LISTEN, false)] {
        let number = a.begin_round(list()).number;
        a.handle_answer(number, "b", answer(empty("b", 2)));
        a.handle_answer(number, "c", answer(empty("c", 3)));
        assert_eq!(a.end_round(LATER + after) == Action::Wait, waits);
    }
}

#[test]
fn the_founder_needs_the_same_tickets_twice() {
    let mut a = newcomer("a", 1);
    // Between the two answers, b may have received the data from c, which has then lost its disk.
    for ticket in [3, 4] {
        assert_eq!(
            round(&mut a, answer(empty("b", 2)), answer(empty("c", ticket))),
            Action::Wait
        );
    }
    let action = round(&mut a, answer(empty("b", 2)), answer(empty("c", 4)));
    assert!(matches!(action, Action::Start(Start::Found { members, .. }) if members[2].id == MemberId(4)));
    assert_eq!(a.reply(&empty("b", 2), LATER), None);
}

#[test]
fn the_founder_waits_and_says_why() {
    let changed = |change: fn(&mut Report, &mut Empty)| {
        let mut report = empty("c", 3);
        let mut state = report.empty().unwrap().clone();
        change(&mut report, &mut state);
        report.state = State::Empty(state);
        answer(report)
    };
    let other_target = changed(|_, state| {
        state.target = Some(Target {
            url: "s3://other".to_owned(),
            backups: Some(Backups::Absent),
        });
    });
    for (c, words) in [
        (
            Answer::Silent("refused".to_owned()),
            "c at http://c:1 does not respond (refused)",
        ),
        (Answer::Unmanaged, "c has data and runs without --auto-cluster"),
        (answer(running()), "c has data, but no leader"),
        (changed(|_, state| state.must_join = true), "set aside"),
        (
            changed(|_, state| state.ticket = MemberId(2)),
            "copies of the same data directory",
        ),
        (
            changed(|report, _| drop(report.list.remove("b"))),
            "different list",
        ),
        (
            changed(|report, _| report.name = "b".to_owned()),
            "was started as b=",
        ),
        (
            changed(|_, state| state.caller = Some("r".to_owned())),
            "r has data",
        ),
        (other_target, "different --backup-target"),
    ] {
        let mut a = newcomer("a", 9);
        for _ in 0..3 {
            assert_eq!(
                round(&mut a, answer(empty("b", 2)), c.clone()),
                Action::Wait,
                "{words}"
            );
        }
        assert!(a.note().contains(words), "{}", a.note());
    }
}

#[test]
fn all_members_must_see_the_same_in_the_backup_target() {
    let target = |backups| {
        Some(Target {
            url: "file:///backups".to_owned(),
            backups,
        })
    };
    let unknown = Backups::Unknown("timeout".to_owned());
    for (own, others, wanted) in [
        (Backups::Absent, Some(Backups::Absent), "Found"),
        (Backups::Present, Some(Backups::Present), "run 'mainstay recover'"),
        (Backups::Absent, Some(Backups::Present), "see different files"),
        (Backups::Absent, Some(unknown.clone()), "b can't read"),
        (Backups::Absent, None, "has not checked"),
        (unknown, Some(Backups::Absent), "can't be read"),
    ] {
        let other = |name, ticket| {
            let mut other = newcomer(name, ticket);
            other.own.target = target(others.clone());
            answer(other.begin_round(list()).report)
        };
        let mut a = newcomer("a", 1);
        a.own.target = target(None);
        round(&mut a, other("b", 2), other("c", 3));
        assert_eq!(round(&mut a, other("b", 2), other("c", 3)), Action::CheckBackups);
        let found = format!("{:?} {}", a.handle_backups(own), a.note());
        assert!(found.contains(wanted), "{found}");
    }
}

#[test]
fn a_reply_to_the_founder_voids_earlier_invitations() {
    let mut b = newcomer("b", 2);
    for founder_asks in [true, false] {
        let number = b.begin_round(list()).number;
        if founder_asks {
            b.reply(&empty("a", 7), LATER);
        }
        b.handle_answer(number, "c", answer(running()));
        assert_eq!(b.end_round(LATER) == Action::Wait, founder_asks);
    }
}

#[test]
fn a_disk_that_was_rolled_back_does_not_use_its_ticket_again() {
    let mut report = running();
    if let State::Running(cluster) = &mut report.state {
        cluster.members[0].has_started = true;
    }
    let action = round(&mut newcomer("a", 1), Answer::Unmanaged, answer(report));
    assert_eq!(action, Action::DrawTicket);
}

#[test]
fn an_unlisted_member_with_data_keeps_a_cluster_from_forming() {
    let mut a = newcomer("a", 9);
    let name = "d".to_owned();
    a.reply(&Report { name, ..running() }, LATER);
    for _ in 0..3 {
        assert_eq!(
            round(&mut a, answer(empty("b", 2)), answer(empty("c", 3))),
            Action::Wait
        );
    }
    assert!(a.begin_round(list()).peers.contains_key("d"));
}
