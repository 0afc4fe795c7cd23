//! The leader's next step in situations that an operator can create by mistake.

use types::ClusterId;

use super::*;
use crate::report::{Empty, Reply, State};

/// Decides the next step of the leader `a`, twice and `seconds` apart, and returns the second result as text.
///
/// `members` has a letter for each voter, or a capital letter for a learner (`R` is a read replica). Each word of
/// `processes` is a process that responds, written as `name:list`, followed by `-names` for the names that it has
/// dropped, by `!` if it is empty, or by `>` if it has a new URL.
/// `name:?` is a connected member without `--auto-cluster`.
fn next(members: &str, processes: &str, seconds: u64) -> String {
    next_with(Fence::default(), members, processes, seconds)
}

/// Like [`next`]. A process whose name is a capital letter belongs to another cluster.
fn next_with(mut fence: Fence, members: &str, processes: &str, seconds: u64) -> String {
    let url = |name: char| format!("http://{name}:1");
    let members = members.chars().map(|letter| Member {
        id: match letter {
            'R' => MemberId(1).to_replica(),
            _ => MemberId(letter.to_ascii_lowercase().into()),
        },
        name: letter.to_lowercase().to_string(),
        peer_urls: vec![url(letter.to_ascii_lowercase())],
        is_learner: letter.is_uppercase(),
        has_started: true,
    });
    let standing = fence.standing.clone();
    let mut reports = processes.split(' ').map(|word| {
        let name = word.chars().next().unwrap().to_ascii_lowercase();
        let rest = word[2..].trim_end_matches(['!', '>']);
        let (list, dropped) = rest.split_once('-').unwrap_or((rest, ""));
        Report {
            name: name.to_string(),
            url: url(if word.ends_with('>') { 'z' } else { name }),
            list: list.chars().map(|name| (name.to_string(), url(name))).collect(),
            note: String::new(),
            state: match word.ends_with('!') {
                true => State::Empty(Empty {
                    ticket: MemberId(1000 + u64::from(name)),
                    ..Empty::default()
                }),
                false => State::Running(Running {
                    cluster_id: ClusterId(u64::from(!word.starts_with(name))),
                    id: MemberId(name.into()),
                    leader: MemberId('a'.into()),
                    is_ready: true,
                    standing: standing.clone(),
                    members: members.clone().collect(),
                    dropped: dropped.chars().map(String::from).collect(),
                    ..Running::default()
                }),
            },
        }
    });
    let is_unmanaged = |report: &Report| report.list.contains_key("?");
    let connected = reports
        .clone()
        .filter(is_unmanaged)
        .map(|report| report.id())
        .collect();
    let answer = |report: Report| {
        if is_unmanaged(&report) {
            return (report.url, Answer::Unmanaged);
        }
        let reply = Reply {
            report,
            asker_was_removed: false,
        };
        (reply.report.url.clone(), Answer::Reply(Box::new(reply)))
    };
    let survey = Survey {
        own: reports.next().unwrap(),
        answers: reports.map(answer).collect(),
        connected,
        is_refused: false,
    };
    let mut reconciler = Reconciler::default();
    reconciler.next(&survey, &mut fence, Duration::ZERO);
    format!(
        "{:?}",
        reconciler.next(&survey, &mut fence, Duration::from_secs(seconds))
    )
}

#[test]
fn a_minority_only_grows_if_no_other_cluster_can_be_waiting() {
    #[rustfmt::skip]
    let table = [
        ("a", "a:abc b:abc! c:abc!", "added b"),
        ("a", "a:abc b:abc!", "a refuses writes"),
        ("a", "a:abc B:abc c:abc!", "a refuses writes"),
        // Most of the list is ours, or a member without the flag is serving already.
        ("ab", "a:abc b:abc C:abc", "c has the data of another cluster"),
        ("ab", "a:abcd b:?", "Idle"),
    ];
    for (members, processes, wanted) in table {
        let fence = Fence {
            has_list: true,
            ..Fence::default()
        };
        let found = next_with(fence, members, processes, 0);
        assert!(found.contains(wanted), "{members} {processes}: {found}");
    }
}

#[test]
fn a_cluster_leaves_the_empty_members_of_another_list_alone() {
    for (members, processes, wanted) in [
        ("a", "a:abc b:bcd!", "can only join"),
        ("abc", "a:abc b:abc c:cde!", "can only join"),
        ("a", "a:abc b:abc!", "added b"),
    ] {
        let found = next(members, processes, 0);
        assert!(found.contains(wanted), "{processes}: {found}");
    }
}

#[test]
fn a_replacement_that_can_only_ask_us_fences_the_cluster_that_it_names() {
    for (cluster_id, replaced, is_fenced) in [(7, 0, true), (7, 8, false), (0, 0, false)] {
        let report = |state| Report {
            state: State::Running(state),
            ..Report::of_onlooker("a")
        };
        let (mut reconciler, mut fence) = (Reconciler::default(), Fence::default());
        let asker = report(Running {
            cluster_id: ClusterId(cluster_id),
            standing: fence::Standing::replacing([ClusterId(replaced)]),
            ..Running::default()
        });
        reconciler.handle_question(&asker, Duration::ZERO);
        let survey = Survey {
            own: report(Running::default()),
            answers: BTreeMap::new(),
            connected: BTreeSet::new(),
            is_refused: false,
        };
        reconciler.next(&survey, &mut fence, Duration::ZERO);
        assert_eq!(
            fence.reason().is_some(),
            is_fenced,
            "{cluster_id} replaces {replaced}"
        );
    }
}

#[test]
fn the_leader_changes_only_what_the_operator_has_asked_for() {
    #[rustfmt::skip]
    let table = [
        ("abc", "a:abc b:abc", "Idle"),
        // A new URL counts once its member has answered there, even if that is the leader itself.
        ("abc", "a:abc> b:abc c:abc", "it doesn't answer there"),
        ("abc", "a:abc> a:abc> b:abc c:abc", "changed the peer URL of a"),
        ("abc", "a:abc b:abc c:abc!", "removed c, because c has started in its place"),
        ("ab", "a:abc b:abc c:abc!", "added c"),
        ("abC", "a:abc b:abc c:abc", "promoted c"),
        // Growing needs no new list on the old members, unless the name was dropped or the list is a foreign one.
        ("abc", "a:abc b:abc c:abc d:abcd!", "added d"),
        ("abc", "a:abc b:abc-d c:abc d:abcd!", "can join once it is in the members' lists"),
        ("abc", "a:abc b:abc c:abc d:axd!", "can join once it is in the members' lists"),
        ("abC", "a:abcd b:abcd d:abcd!", "removed the learner c, which doesn't respond"),
        ("abC", "a:ab b:ab", "Idle"),
        // A silent read replica is neither in a newcomer's way nor removed.
        ("abR", "a:abd b:abd d:abd!", "added d"),
        ("abR", "a:ab-r b:ab", "Idle"),
        ("abR", "a:abr b:abr r:abr!", "address of the read replica r"),
        // Shrinking needs a name that was dropped, a majority, and all members that stay.
        ("abcde", "a:abc-de b:abc c:abc", "removed d"),
        ("abcde", "a:abcde b:bcd-ae c:bcd d:bcd", "removed e"),
        ("abcd", "a:abc b:abc c:abc", "has never been in the list"),
        ("abc", "a:a-bc b:abc c:abc", "once a majority"),
        ("abcde", "a:abcd-e b:abcd c:abcd e:abcd", "including all that stay"),
        ("abc", "a:b-ac b:b c:b", "transferred leadership to b"),
        ("abc", "a:abd-c b:abd c:abd", "once all members that stay are healthy voters"),
    ];
    for (members, processes, wanted) in table {
        let found = next(members, processes, 60);
        assert!(found.contains(wanted), "{members} {processes}: {found}");
    }
}

#[test]
fn only_a_promotion_waits_five_seconds_and_needs_healthy_voters() {
    #[rustfmt::skip]
    let table = [
        ("abC", "a:abc b:abc c:abc", 4, "must keep up for 5 s"),
        ("abC", "a:abc b:abc c:abc", 5, "promoted c"),
        ("abC", "a:abc c:abc", 5, "a majority of the voters are healthy"),
        ("abC", "a:abc b:? c:abc", 5, "promoted c"),
        ("abC", "a:abcd b:abcd d:abcd!", 29, "d is next"),
        ("abc", "a:abc b:abc c:abc!", 0, "removed c"),
        ("ab", "a:abc b:abc c:abc!", 0, "added c"),
        ("abc", "a:ab-c b:ab c:ab", 0, "removed c"),
    ];
    for (members, processes, seconds, wanted) in table {
        let found = next(members, processes, seconds);
        assert!(found.contains(wanted), "{members} {processes}: {found}");
    }
}

#[test]
fn a_twin_only_stops_a_member_that_never_had_the_address() {
    let url = |id: u64| format!("http://m{id}:1");
    let member = |id| Member {
        id: MemberId(id),
        peer_urls: vec![url(id)],
        ..Member::default()
    };
    let report = |process| Report {
        state: State::Running(Running {
            id: MemberId(1),
            members: vec![member(1), member(2)],
            process,
            ..Running::default()
        }),
        ..Report::of_onlooker(&url(1))
    };
    let fails = |reconciler: &mut Reconciler, process_at_our_url| {
        let reply = Reply {
            report: report(process_at_our_url),
            asker_was_removed: false,
        };
        let survey = Survey {
            own: report(1),
            answers: [(url(1), Answer::Reply(Box::new(reply)))].into(),
            connected: BTreeSet::new(),
            is_refused: false,
        };
        let step = reconciler.next(&survey, &mut Fence::default(), Duration::ZERO);
        matches!(step, Step::Fail(_))
    };
    assert!(fails(&mut Reconciler::default(), 2));
    let mut original = Reconciler::default();
    assert!(!fails(&mut original, 1));
    assert!(!fails(&mut original, 2));
}
