//! Unary calls: what they wait for, their responses, and their timeouts.

use api::error;
use api::etcdserverpb as pb;
use types::{LeaseId, LogIndex, MemberId, Term};

use super::*;

fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.to_owned().into(),
        ..pb::RangeRequest::default()
    }
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..pb::RangeRequest::default()
    }
}

fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..pb::PutRequest::default()
    }
}

fn decode<M: Message + Default>(outcome: Outcome) -> M {
    match outcome {
        Outcome::Done(Ok(message)) => M::decode(message).unwrap(),
        other => panic!("{other:?}"),
    }
}

fn proposals(rig: &mut Rig) -> Vec<(u64, pb::InternalRaftRequest)> {
    rig.decided()
        .into_iter()
        .map(|ask| match ask {
            RaftRequest::Propose { id, data } => (id, pb::InternalRaftRequest::decode(data).unwrap()),
            other => panic!("{other:?}"),
        })
        .collect()
}

fn questions(rig: &mut Rig) -> Vec<u64> {
    rig.decided()
        .into_iter()
        .map(|ask| match ask {
            RaftRequest::ReadIndex { id } => id,
            other => panic!("{other:?}"),
        })
        .collect()
}

#[test]
fn a_fenced_member_only_serves_what_may_be_stale() {
    let mut rig = Rig::new();
    rig.shared.set_fenced(true);
    let refused = Outcome::Done(Err(error::FENCED));
    assert_eq!(rig.call(1, Method::Put, &put("a", "b")), refused);
    assert_eq!(rig.call(1, Method::Range, &get("a")), refused);
    for method in [
        Method::Compact,
        Method::LeaseRevoke,
        Method::MemberRemove,
        Method::AuthEnable,
    ] {
        assert_eq!(rig.call(1, method, &()), refused, "{method:?}");
    }
    let serializable = pb::RangeRequest {
        serializable: true,
        ..get("a")
    };
    decode::<pb::RangeResponse>(rig.call(1, Method::Range, &serializable));
    assert!(rig.decided().is_empty());
}

#[test]
fn a_put_is_proposed_and_answered_when_applied() {
    let mut rig = Rig::new();
    let request = put("k", "v");
    assert_eq!(rig.call(1, Method::Put, &request), Outcome::Pending);
    let (id, proposed) = proposals(&mut rig).remove(0);
    assert_eq!(proposed.put, Some(request));
    assert_eq!(proposed.header.unwrap().id, id);
    assert_eq!(rig.shared.fronts_of(id), 0..1);
    assert_eq!(rig.reply(1), None);
    let answer = Bytes::from_static(b"answer");
    rig.front
        .handle(FrontendEvent::Done(id, Ok(answer.clone())), rig.now);
    rig.drain();
    assert_eq!(rig.reply(1), Some(Ok(answer)));
    assert_eq!(rig.front.next_tick(), None, "no deadline is left behind");
}

/// Protobuf libraries disagree on how to decode a oneof that occurs twice. If the client's original bytes reached the
/// raft log, members could therefore apply different requests.
#[test]
fn a_request_is_encoded_again_before_it_is_proposed() {
    let mut rig = Rig::new();
    // These bytes encode `success { put { key: "k" } put { value: "v" } }`, followed by an unknown field.
    let sent = b"\x12\x0a\x12\x03\x0a\x01k\x12\x03\x12\x01v\xa0\x06\x01";
    let outcome = rig.call_raw(1, Method::Txn, Bytes::from_static(sent), Context::default());
    assert_eq!(outcome, Outcome::Pending);
    let RaftRequest::Propose { data, .. } = rig.decided().remove(0) else {
        panic!("not proposed");
    };
    let understood = b"\x32\x0a\x12\x08\x12\x06\x0a\x01k\x12\x01v";
    assert!(data.starts_with(understood), "{data:02x?}");
    assert_eq!(
        data[understood.len()..][..2],
        [0xa2, 0x06],
        "the header alone follows"
    );

    for (token, method) in [Method::AuthStatus, Method::Put, Method::Txn, Method::Alarm]
        .into_iter()
        .enumerate()
    {
        let garbage = Bytes::from_static(b"\x0a\xff");
        let outcome = rig.call_raw(2 + token as u64, method, garbage, Context::default());
        let Outcome::Done(Err(refusal)) = outcome else {
            panic!("{method:?}: {outcome:?}");
        };
        assert_eq!(refusal.code, error::Code::Internal, "{method:?}");
    }
    assert!(proposals(&mut rig).is_empty());
}

#[test]
fn a_list_of_alarms_is_a_read() {
    let mut rig = Rig::new();
    let alarm = |member_id, alarm| pb::AlarmMember { member_id, alarm };
    rig.shared.set_cluster_info(ClusterInfo {
        alarms: vec![alarm(5, 1), alarm(3, 2)],
        ..cluster_info()
    });
    for (token, kind, expected) in [(1, 0, vec![alarm(5, 1), alarm(3, 2)]), (2, 2, vec![alarm(3, 2)])] {
        let request = pb::AlarmRequest {
            alarm: kind,
            ..pb::AlarmRequest::default()
        };
        let response: pb::AlarmResponse = decode(rig.call(token, Method::Alarm, &request));
        assert_eq!(response.alarms, expected);
    }
    assert!(proposals(&mut rig).is_empty());
}

#[test]
fn calls_time_out_at_their_deadline() {
    let second = Duration::from_secs(1);
    let mut rig = Rig::new();
    let context = Context {
        deadline: Some(rig.now + second),
        ..Context::default()
    };
    rig.call(1, Method::Put, &put("k", "v"));
    rig.call_with(2, Method::Put, &put("k", "v"), context.clone());
    rig.shared.raft_status.set_read_gate(false);
    rig.call(3, Method::Range, &get("k"));
    rig.call_with(4, Method::Range, &get("k"), context);
    rig.pass(second);
    assert_eq!(rig.reply(2), Some(Err(error::TIMEOUT)));
    let gone = Status::new(Code::DeadlineExceeded, "context deadline exceeded");
    assert_eq!(rig.reply(4), Some(Err(gone)));
    rig.pass(5 * second);
    assert_eq!((rig.reply(1), rig.reply(3)), (None, None));
    rig.pass(second);
    assert_eq!(rig.reply(1), Some(Err(error::TIMEOUT)));
    assert_eq!(rig.reply(3), Some(Err(error::TIMEOUT)));
}

#[test]
fn only_the_timeouts_of_patient_clients_count_against_the_member() {
    for (patience_ms, expected) in [(10, crate::Failing::No), (800, crate::Failing::Repeatedly)] {
        let mut rig = Rig::new();
        for token in 1..=3 {
            rig.pass(Duration::from_secs(1));
            rig.call(token, Method::Put, &put("k", "v"));
            rig.pass(Duration::from_millis(patience_ms));
            rig.front.set_time(rig.now);
            rig.front.cancel(Token(token));
        }
        assert!(
            rig.shared
                .request_failures
                .by_kind(rig.now)
                .any(|it| it == ("writes", expected))
        );
    }
}

/// The member's timeout applies until the entry is applied. After that, only the client's deadline limits the wait for
/// the compaction.
#[test]
fn an_applied_physical_compaction_has_only_the_deadline_of_its_client() {
    let second = Duration::from_secs(1);
    let mut rig = Rig::new();
    let request = pb::CompactionRequest {
        revision: 1,
        physical: true,
    };
    let context = Context {
        deadline: Some(rig.now + 60 * second),
        ..Context::default()
    };
    rig.call(1, Method::Compact, &request);
    rig.call(2, Method::Compact, &request);
    rig.call_with(3, Method::Compact, &request, context.clone());
    rig.call_with(4, Method::Compact, &request, context);
    let ids: Vec<u64> = proposals(&mut rig).into_iter().map(|(id, _)| id).collect();
    let pending = |rig: &Rig| rig.shared.front_counters[0].proposals_pending.get();
    assert_eq!(pending(&rig), 4);
    for at in [1, 2] {
        rig.front
            .handle(FrontendEvent::Compacting { id: ids[at] }, rig.now);
    }
    assert_eq!(pending(&rig), 2);
    rig.pass(7 * second);
    for lost in [1, 4] {
        assert_eq!(rig.reply(lost), Some(Err(error::TIMEOUT)));
    }
    rig.pass(60 * second);
    let gone = Status::new(Code::DeadlineExceeded, "context deadline exceeded");
    assert_eq!(rig.reply(3), Some(Err(gone)));
    rig.pass(3600 * second);
    assert_eq!(rig.reply(2), None);
    let result = Ok(Bytes::new());
    rig.front.handle(FrontendEvent::Done(ids[1], result), rig.now);
    rig.drain();
    let ended = rig.outputs.pop();
    assert!(
        matches!(
            &ended,
            Some(Output::Reply {
                token: Token(2),
                result: Ok(_),
                ending: Ending::Applied
            })
        ),
        "{ended:?}"
    );
    assert_eq!(pending(&rig), 0);
}

#[test]
fn a_timeout_during_an_election_has_an_error_of_its_own() {
    let mut rig = Rig::new();
    rig.call(1, Method::Put, &put("k", "v"));
    rig.pass(Duration::from_millis(1500));
    rig.front.handle(FrontendEvent::LeaderChanged, rig.now);
    rig.pass(Duration::from_secs(7));
    assert_eq!(rig.reply(1), Some(Err(error::TIMEOUT_DUE_TO_LEADER_FAIL)));
}

#[test]
fn a_lost_write_is_only_proposed_again_while_its_client_waits() {
    const TIMEOUT: Duration = Duration::from_secs(7);
    type Case = (&'static str, fn(&mut Rig), Option<error::Status>);
    let cases: [Case; 5] = [
        ("the client waits", |_| {}, None),
        ("the call is cancelled", |rig| rig.front.cancel(Token(1)), None),
        (
            "the call has timed out",
            |rig| rig.pass(TIMEOUT),
            Some(error::TIMEOUT),
        ),
        (
            "the process was frozen",
            |rig| rig.now = rig.now + TIMEOUT,
            Some(error::TIMEOUT),
        ),
        (
            "the client of a lock has left",
            |rig| rig.front.give_up(Token(1)),
            Some(error::NO_LEADER),
        ),
    ];
    for (case, meanwhile, failure) in cases {
        let (mut rig, is_proposed) = (Rig::new(), case == "the client waits");
        rig.call(1, Method::Put, &put("k", "v"));
        let first = proposals(&mut rig);
        meanwhile(&mut rig);
        rig.front.handle(FrontendEvent::Lost(first[0].0), rig.now);
        rig.drain();
        assert_eq!(proposals(&mut rig), &first[..is_proposed.into()], "{case}");
        assert_eq!(rig.front.write_load(), u64::from(is_proposed), "{case}");
        assert_eq!(rig.reply(1), failure.map(Err), "{case}");
    }
}

#[test]
fn whatever_could_wait_for_a_leader_is_withdrawn_when_its_client_leaves() {
    let update = pb::MemberUpdateRequest {
        id: 1,
        peer_ur_ls: vec!["http://new:2380".to_owned()],
    };
    for (method, message) in [
        (Method::Put, put("k", "v").encode_to_vec()),
        (Method::MemberUpdate, update.encode_to_vec()),
        (
            Method::MemberPromote,
            pb::MemberPromoteRequest { id: 2 }.encode_to_vec(),
        ),
    ] {
        let mut rig = Rig::new();
        rig.call_raw(1, method, message.into(), Context::default());
        rig.outputs.clear();
        rig.front.give_up(Token(1));
        rig.drain();
        let told = rig.outputs.iter().filter(|output| match output {
            Output::Raft(requests) => matches!(requests[..], [RaftRequest::Withdraw { .. }]),
            Output::Apply(requests) => matches!(requests[..], [ApplyRequest::Withdraw { .. }]),
            other => panic!("{other:?}"),
        });
        assert_eq!(
            told.count(),
            1 + usize::from(method == Method::MemberPromote),
            "{method:?}"
        );
    }
}

#[test]
fn a_cancelled_call_is_not_answered() {
    let mut rig = Rig::new();
    rig.call(1, Method::Put, &put("k", "v"));
    let (id, _) = proposals(&mut rig).remove(0);
    rig.front.cancel(Token(1));
    let result = Ok(Bytes::new());
    rig.front.handle(FrontendEvent::Done(id, result), rig.now);
    rig.pass(Duration::from_secs(60));
    assert_eq!(rig.reply(1), None);
}

#[test]
fn a_lone_voter_serves_linearizable_reads_without_a_read_index_request() {
    let mut rig = Rig::new();
    rig.put("k", "1");
    let response: pb::RangeResponse = decode(rig.call(1, Method::Range, &get("k")));
    assert_eq!(response.kvs[0].value, "1");
    assert_eq!((response.count, response.header.unwrap().revision), (1, 2));
    // This put is committed but not yet visible to readers. The read must wait for it and return the new value.
    rig.apply_unpublished(|txn| {
        txn.put(b"k", b"2", LeaseId::NONE);
    });
    assert_eq!(rig.call(2, Method::Range, &get("k")), Outcome::Pending);
    rig.pass(Duration::from_secs(30));
    assert_eq!(rig.reply(2), None);
    assert!(rig.shared.wants_views(0));
    let mut serializable = get("k");
    serializable.serializable = true;
    let now: pb::RangeResponse = decode(rig.call(3, Method::Range, &serializable));
    assert_eq!(now.kvs[0].value, "1");
    rig.publish();
    let response = pb::RangeResponse::decode(rig.reply(2).unwrap().unwrap()).unwrap();
    assert_eq!(response.kvs[0].value, "2");
    assert!(!rig.shared.wants_views(0), "the frontend needs no more views");
    assert!(questions(&mut rig).is_empty());
}

#[test]
fn gathered_reads_share_one_read_index_request() {
    let mut rig = Rig::new();
    rig.put("k", "1");
    rig.shared.raft_status.set_read_gate(false);
    rig.call(1, Method::Range, &get("k"));
    let first = questions(&mut rig);
    assert_eq!(first.len(), 1);
    for token in 2..10 {
        rig.call(token, Method::Range, &get("k"));
    }
    assert!(questions(&mut rig).is_empty(), "one question at a time");
    rig.front.handle(
        FrontendEvent::ReadIndex {
            id: first[0],
            index: rig.index,
        },
        rig.now,
    );
    rig.drain();
    assert!(rig.reply(1).is_some());
    assert_eq!(
        rig.reply(2),
        None,
        "an answer does not serve reads that came after its question"
    );
    let second = questions(&mut rig);
    // A late reply to the first read index request must not be taken as the reply to the second request.
    rig.front.handle(
        FrontendEvent::ReadIndex {
            id: first[0],
            index: rig.index,
        },
        rig.now,
    );
    rig.drain();
    assert_eq!(rig.reply(2), None);
    rig.front.handle(
        FrontendEvent::ReadIndex {
            id: second[0],
            index: rig.index,
        },
        rig.now,
    );
    rig.drain();
    for token in 2..10 {
        assert!(rig.reply(token).is_some(), "{token}");
    }
}

/// etcd issue 20418: each attempt needs its own ID, so that a reply can't be mistaken for the reply to another attempt.
#[test]
fn an_unanswered_read_index_request_is_repeated_with_a_new_id() {
    let mut rig = Rig::new();
    rig.shared.raft_status.set_read_gate(false);
    rig.call(1, Method::Range, &get("k"));
    rig.pass(Duration::from_millis(1100));
    let ids = questions(&mut rig);
    assert_eq!(ids.len(), 3);
    assert!(ids[0] != ids[1] && ids[1] != ids[2]);
    rig.front.handle(
        FrontendEvent::ReadIndex {
            id: ids[0],
            index: LogIndex::ZERO,
        },
        rig.now,
    );
    rig.drain();
    assert!(rig.reply(1).is_some(), "any of them came after the read");
    // Once this member is the only voter, it uses its own commit index instead of waiting for a read index.
    rig.call(2, Method::Range, &get("k"));
    rig.shared.raft_status.set_read_gate(true);
    rig.front.handle(FrontendEvent::FirstCommitInTerm, rig.now);
    rig.drain();
    assert!(rig.reply(2).is_some());
}

#[test]
fn a_read_of_pages_on_disk_runs_in_a_job() {
    let mut rig = Rig::new();
    for i in 0..100 {
        rig.put(&format!("k{i:03}"), "v");
    }
    rig.commit();
    rig.disk.set_cold(true);
    rig.hold_jobs = true;
    assert_eq!(rig.call(1, Method::Range, &all()), Outcome::Pending);
    assert_eq!(rig.jobs.len(), 1);
    let txn = pb::TxnRequest {
        success: vec![pb::RequestOp {
            request: Some(pb::request_op::Request::RequestRange(all())),
        }],
        ..pb::TxnRequest::default()
    };
    assert_eq!(rig.call(2, Method::Txn, &txn), Outcome::Pending);
    rig.hold_jobs = false;
    rig.drain();
    let range = pb::RangeResponse::decode(rig.reply(1).unwrap().unwrap()).unwrap();
    assert_eq!((range.kvs.len(), range.count), (100, 100));
    let txn = pb::TxnResponse::decode(rig.reply(2).unwrap().unwrap()).unwrap();
    let Some(pb::response_op::Response::ResponseRange(inner)) = &txn.responses[0].response else {
        panic!("{txn:?}");
    };
    assert_eq!(inner.kvs, range.kvs);
    assert_eq!(rig.front.next_tick(), None);
}

#[test]
fn a_queued_read_is_skipped_after_its_client_has_given_up() {
    let mut rig = Rig::new();
    for i in 0..1000 {
        rig.put(&format!("k{i:03}"), "v");
    }
    rig.commit();
    rig.disk.set_cold(true);
    rig.hold_jobs = true;
    assert_eq!(rig.call(1, Method::Range, &all()), Outcome::Pending);
    rig.front.cancel(Token(1));
    // Make disk reads fail, so that the test panics if the cancelled job reads anything.
    rig.disk.fail_reads(Path::new("/d/db"), 0..u64::MAX).unwrap();
    rig.hold_jobs = false;
    rig.drain();
    assert_eq!(rig.jobs_run, 1);
}

#[test]
fn a_large_range_is_read_in_a_job() {
    let mut rig = Rig::new();
    rig.apply(|txn| {
        for i in 0..10_001 {
            txn.put(format!("k{i}").as_bytes(), b"v", LeaseId::NONE);
        }
    });
    assert_eq!(rig.call(1, Method::Range, &all()), Outcome::Pending);
    let range = pb::RangeResponse::decode(rig.reply(1).unwrap().unwrap()).unwrap();
    assert_eq!(range.kvs.len(), 10_001);
    let page = pb::RangeRequest { limit: 500, ..all() };
    let range: pb::RangeResponse = decode(rig.call(2, Method::Range, &page));
    assert_eq!((range.kvs.len(), range.more, range.count), (500, true, 10_001));
}

/// A transaction is large if it visits many keys in total, counting all its comparisons and the ranges in both
/// branches.
#[test]
fn a_large_txn_is_read_in_a_job() {
    let mut rig = Rig::new();
    rig.apply(|txn| {
        for i in 0..800 {
            txn.put(format!("k{i}").as_bytes(), b"v", LeaseId::NONE);
        }
    });
    let old = rig.index.0 as i64 + 1;
    let read = |request: pb::RangeRequest| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestRange(request)),
    };
    let compare = pb::Compare {
        key: vec![0].into(),
        range_end: vec![0].into(),
        result: pb::compare::CompareResult::Greater as i32,
        target: pb::compare::CompareTarget::Version as i32,
        ..pb::Compare::default()
    };
    let of =
        |compares: usize, success: Vec<pb::RangeRequest>, failure: Vec<pb::RangeRequest>| pb::TxnRequest {
            compare: vec![compare.clone(); compares],
            success: success.into_iter().map(read).collect(),
            failure: failure.into_iter().map(read).collect(),
        };
    let keys_only = pb::RangeRequest {
        keys_only: true,
        ..all()
    };
    let limited = pb::RangeRequest { limit: 10, ..all() };
    let counted = pb::RangeRequest {
        count_only: true,
        ..all()
    };
    let counted_before = pb::RangeRequest {
        revision: old,
        ..counted.clone()
    };
    let cases = [
        ("two ranges", of(0, vec![keys_only.clone(); 2], vec![]), false),
        ("three ranges", of(0, vec![keys_only.clone(); 3], vec![]), true),
        (
            "both branches",
            of(0, vec![keys_only.clone()], vec![keys_only.clone(); 2]),
            true,
        ),
        ("two compares", of(2, vec![get("k1")], vec![]), false),
        ("three compares", of(3, vec![get("k1")], vec![]), true),
        (
            "compares and ranges",
            of(2, vec![keys_only.clone()], vec![]),
            true,
        ),
        ("few of many", of(0, vec![limited.clone(); 128], vec![]), false),
        (
            "more of many",
            of(0, vec![limited.clone(); 128], vec![limited; 128]),
            true,
        ),
        ("counts", of(0, vec![counted; 128], vec![]), false),
        (
            "counts of now",
            of(0, vec![counted_before.clone(); 128], vec![]),
            false,
        ),
    ];
    let check = |rig: &mut Rig, what: &str, txn: &pb::TxnRequest, is_large: bool| {
        let outcome = rig.call(1, Method::Txn, txn);
        assert_eq!(outcome == Outcome::Pending, is_large, "{what}");
        let response: pb::TxnResponse = match outcome {
            Outcome::Pending => pb::TxnResponse::decode(rig.reply(1).unwrap().unwrap()).unwrap(),
            done => decode(done),
        };
        assert_eq!(response.responses.len(), txn.success.len(), "{what}");
    };
    for (what, txn, is_large) in &cases {
        check(&mut rig, what, txn, *is_large);
    }
    // To count keys at a past revision, the store has to visit every key that has changed since. After these puts, the
    // transaction of counts below therefore becomes a large read.
    rig.apply(|txn| {
        for i in 0..800 {
            txn.put(format!("k{i}").as_bytes(), b"w", LeaseId::NONE);
        }
    });
    let counts = of(0, vec![counted_before; 128], vec![]);
    check(&mut rig, "counts of the past", &counts, true);
}

#[test]
fn a_read_only_txn_is_not_proposed() {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};
    let mut rig = Rig::new();
    rig.put("a", "1");
    rig.put("a", "2");
    rig.put("b", "5");
    let compare = |key: &str, end: &str, result: CompareResult, target: CompareTarget, operand| pb::Compare {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        result: result as i32,
        target: target as i32,
        target_union: Some(operand),
    };
    use CompareResult::{Equal, Greater, Less, NotEqual};
    use CompareTarget::{Create, Lease, Mod, Value, Version};
    let text = |value: &str| TargetUnion::Value(value.to_owned().into());
    let cases = [
        (compare("a", "", Equal, Value, text("2")), true),
        (compare("a", "", Less, Value, text("2")), false),
        (compare("a", "", Greater, Value, text("1")), true),
        (compare("a", "c", Greater, Value, text("1")), true),
        (compare("a", "c", Less, Value, text("3")), false),
        (compare("a", "\0", NotEqual, Value, text("3")), true),
        (compare("x", "", Equal, Value, text("")), false),
        (compare("x", "", NotEqual, Value, text("1")), false),
        (compare("x", "", Equal, Version, TargetUnion::Version(0)), true),
        (compare("x", "", Greater, Mod, TargetUnion::ModRevision(0)), false),
        (compare("a", "", Equal, Version, TargetUnion::Version(2)), true),
        (
            compare("a", "", Equal, Create, TargetUnion::CreateRevision(2)),
            true,
        ),
        (compare("a", "", Equal, Mod, TargetUnion::ModRevision(3)), true),
        (compare("a", "", Equal, Lease, TargetUnion::Lease(0)), true),
        (compare("a", "", Equal, Mod, TargetUnion::Version(3)), false),
    ];
    let read = |request: pb::RangeRequest| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestRange(request)),
    };
    for (i, (compare, holds)) in cases.into_iter().enumerate() {
        let txn = pb::TxnRequest {
            compare: vec![compare.clone()],
            success: vec![read(get("a")), read(all())],
            failure: vec![read(get("b"))],
        };
        let response: pb::TxnResponse = decode(rig.call(i as u64, Method::Txn, &txn));
        assert_eq!(response.succeeded, holds, "{compare:?}");
        assert_eq!(response.responses.len(), if holds { 2 } else { 1 });
        assert_eq!(response.header.unwrap().revision, 4);
        let Some(pb::response_op::Response::ResponseRange(inner)) = &response.responses[0].response else {
            panic!();
        };
        let revision = inner.header.as_ref().unwrap();
        assert_eq!((revision.revision, revision.member_id), (4, 0));
    }
    assert!(rig.decided().is_empty());
}

#[test]
fn each_put_beyond_the_quota_proposes_the_alarm() {
    let mut config = config(ReleaseLine::V3_7);
    config.quota_bytes = 1;
    let mut rig = Rig::with(config);
    rig.commit();
    let lease = pb::LeaseGrantRequest { ttl: 5, id: 0 };
    let bad_put = put("", "");
    for (token, outcome) in [
        (1, rig.call(1, Method::Put, &bad_put)),
        (2, rig.call(2, Method::LeaseGrant, &lease)),
    ] {
        assert_eq!(
            outcome,
            Outcome::Pending,
            "{token}: space comes before all other checks"
        );
    }
    for (token, (id, proposed)) in (1..).zip(proposals(&mut rig)) {
        let alarm = proposed.alarm.unwrap();
        assert_eq!((alarm.action, alarm.member_id, alarm.alarm), (1, MEMBER.0, 1));
        rig.front
            .handle(FrontendEvent::Done(id, Ok(Bytes::new())), rig.now);
        rig.drain();
        assert_eq!(rig.reply(token), Some(Err(error::NO_SPACE)));
    }
    rig.call(
        3,
        Method::DeleteRange,
        &pb::DeleteRangeRequest {
            key: "k".into(),
            ..Default::default()
        },
    );
    assert!(
        proposals(&mut rig)[0].1.delete_range.is_some(),
        "a delete needs no space"
    );
}

#[test]
fn proposals_are_refused_while_too_many_entries_wait_to_be_applied() {
    let mut rig = Rig::new();
    rig.put("k", "v");
    rig.shared.raft_status.set_committed(rig.index + 5_000);
    assert_eq!(rig.call(1, Method::Put, &put("k", "v")), Outcome::Pending);
    rig.shared.raft_status.set_committed(rig.index + 5_001);
    let refused = Outcome::Done(Err(error::REQUEST_TOO_MANY_REQUESTS));
    assert_eq!(rig.call(2, Method::Put, &put("k", "v")), refused);
}

/// etcd releases before 3.5.37 and 3.6.18 would read an empty but present `range_end` as "all keys from here on", and
/// delete all of those keys.
#[test]
fn an_empty_range_end_is_left_out_of_a_proposal() {
    let mut rig = Rig::new();
    let message = Bytes::from_static(b"\x0a\x01k\x12\x00");
    rig.call_raw(1, Method::DeleteRange, message, Context::default());
    let [RaftRequest::Propose { data, .. }] = &rig.decided()[..] else {
        panic!("there is not one proposal");
    };
    assert!(
        data.windows(5).any(|bytes| bytes == b"\x2a\x03\x0a\x01k"),
        "{data:?}"
    );
}

#[test]
fn a_write_is_withdrawn_when_its_call_ends() {
    let mut rig = Rig::new();
    rig.call(1, Method::Put, &put("k", "v"));
    let (cancelled, _) = proposals(&mut rig).remove(0);
    rig.call(2, Method::Put, &put("k", "v"));
    let (timed_out, _) = proposals(&mut rig).remove(0);
    rig.front.cancel(Token(1));
    rig.pass(Duration::from_secs(10));
    let earlier = std::mem::take(&mut rig.outputs);
    rig.call(3, Method::Put, &put("k", "v"));
    let (failed, _) = proposals(&mut rig).remove(0);
    rig.front.handle(FrontendEvent::Sidelined, rig.now);
    rig.drain();
    let requests = earlier
        .iter()
        .chain(&rig.outputs)
        .flat_map(|output| match output {
            Output::Raft(requests) => &requests[..],
            _ => &[],
        });
    let withdrawn = requests.map(|request| match request {
        RaftRequest::Withdraw { id } => *id,
        other => panic!("{other:?}"),
    });
    assert!(withdrawn.eq([cancelled, timed_out, failed]));
}

#[test]
fn a_learner_of_3_5_is_unavailable() {
    let mut rig = Rig::with(config(ReleaseLine::V3_5));
    rig.shared.raft_status.set_learner(true);
    let refusal = Status::with(error::Code::Unavailable, error::NOT_SUPPORTED_FOR_LEARNER.message);
    assert_eq!(
        rig.call(1, Method::Put, &put("k", "v")),
        Outcome::Done(Err(refusal))
    );
}

#[test]
fn learners_and_members_without_a_leader_refuse_requests() {
    let mut rig = Rig::new();
    rig.shared.raft_status.set_learner(true);
    let refused = Outcome::Done(Err(error::NOT_SUPPORTED_FOR_LEARNER));
    assert_eq!(rig.call(1, Method::Range, &get("k")), refused);
    assert_eq!(rig.call(1, Method::Put, &put("k", "v")), refused);
    // A learner does not refuse the read that the member makes for its own health check.
    let is_health_check = Context {
        is_health_check: true,
        ..Context::default()
    };
    assert_ne!(
        rig.call_with(1, Method::Range, &get("k"), is_health_check),
        refused
    );
    let mut serializable = get("k");
    serializable.serializable = true;
    decode::<pb::RangeResponse>(rig.call(1, Method::Range, &serializable));
    assert!(decode::<pb::StatusResponse>(rig.call(1, Method::Status, &pb::StatusRequest {})).is_learner);
    let watch = rig
        .front
        .stream_open(Token(9), Method::Watch, Context::default(), rig.now);
    assert_eq!(watch, Err(error::NOT_SUPPORTED_FOR_LEARNER));
    rig.shared.raft_status.set_learner(false);
    rig.shared.raft_status.set_leader(Term(3), MemberId::NONE);
    let context = Context {
        require_leader: true,
        ..Context::default()
    };
    let refused = Outcome::Done(Err(error::NO_LEADER));
    assert_eq!(rig.call_with(1, Method::Range, &serializable, context), refused);
}

#[test]
fn the_status_has_the_fields_of_the_release_line() {
    for line in [ReleaseLine::V3_5, ReleaseLine::V3_6, ReleaseLine::V3_7] {
        let mut rig = Rig::with(config(line));
        rig.put("k", "v");
        rig.commit();
        rig.shared.raft_status.set_leader(Term(2), MemberId::NONE);
        rig.shared.set_cluster_info(ClusterInfo {
            alarms: vec![pb::AlarmMember {
                member_id: 5,
                alarm: 1,
            }],
            ..cluster_info()
        });
        let status: pb::StatusResponse = decode(rig.call(1, Method::Status, &pb::StatusRequest {}));
        assert_eq!(status.version, line.release().to_string());
        assert!(status.db_size > 0 && status.db_size_in_use > 0);
        assert_eq!(status.header.unwrap().revision, 2);
        // etcd 3.7 formats an alarm without the trailing space that older releases print.
        let alarm = match line {
            ReleaseLine::V3_7 => "memberID:5 alarm:NOSPACE",
            _ => "memberID:5 alarm:NOSPACE ",
        };
        assert_eq!(status.errors, ["etcdserver: no leader", alarm]);
        let newer = line >= ReleaseLine::V3_6;
        assert_eq!(status.storage_version, if newer { "3.7.0" } else { "" });
        assert_eq!(status.db_size_quota, if newer { 2 << 30 } else { 0 });
        assert_eq!(status.downgrade_info.is_some(), newer);
    }
}

#[test]
fn lease_requests_go_to_the_apply_stage() {
    let mut rig = Rig::new();
    rig.put("k", "v");
    let request = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
    rig.call(1, Method::LeaseTimeToLive, &request);
    rig.call(2, Method::LeaseTimeToLive, &request);
    rig.call(3, Method::LeaseLeases, &pb::LeaseLeasesRequest {});
    let mut ids = rig.asked_apply().into_iter().map(|ask| match ask {
        ApplyRequest::Leader {
            id,
            request:
                LeaderRequest::TimeToLive {
                    lease: LeaseId(7),
                    keys: true,
                },
            origin: Origin::Client,
            ..
        }
        | ApplyRequest::Leases { id, .. } => id,
        other => panic!("{other:?}"),
    });
    let info = LeaseInfo {
        remaining_seconds: -1,
        granted_seconds: 60,
        keys: vec!["k".into()],
    };
    let event = |result| FrontendEvent::Lease(ids.next().unwrap(), result);
    let events = [Ok(Some(info)), Ok(None)].map(event);
    let last = ids.next().unwrap();
    for event in events {
        rig.front.handle(event, rig.now);
    }
    rig.front.handle(
        FrontendEvent::Leases(last, Ok(vec![LeaseId(7), LeaseId(8)])),
        rig.now,
    );
    rig.drain();
    let found = pb::LeaseTimeToLiveResponse::decode(rig.reply(1).unwrap().unwrap()).unwrap();
    assert_eq!((found.ttl, found.granted_ttl, found.keys.len()), (-1, 60, 1));
    let gone = pb::LeaseTimeToLiveResponse::decode(rig.reply(2).unwrap().unwrap()).unwrap();
    assert_eq!((gone.ttl, gone.id, gone.header.unwrap().revision), (-1, 7, 2));
    let list = pb::LeaseLeasesResponse::decode(rig.reply(3).unwrap().unwrap()).unwrap();
    assert_eq!(list.leases.iter().map(|l| l.id).collect::<Vec<_>>(), [7, 8]);
}

#[test]
fn a_lease_without_an_id_gets_one() {
    let mut rig = Rig::new();
    rig.call(1, Method::LeaseGrant, &pb::LeaseGrantRequest { ttl: 5, id: 0 });
    rig.call(2, Method::LeaseGrant, &pb::LeaseGrantRequest { ttl: 5, id: 9 });
    let grants: Vec<_> = proposals(&mut rig)
        .into_iter()
        .map(|(_, request)| request.lease_grant.unwrap())
        .collect();
    assert!(grants[0].id > 0 && grants[0].ttl == 5);
    assert_eq!(grants[1].id, 9);
}

#[test]
fn hashes_are_computed_in_several_jobs() {
    let mut rig = Rig::new();
    rig.put("foo", "bar");
    assert_eq!(
        rig.call(1, Method::HashKv, &pb::HashKvRequest { revision: 0 }),
        Outcome::Pending
    );
    let response = pb::HashKvResponse::decode(rig.reply(1).unwrap().unwrap()).unwrap();
    // The hash that etcd computes for a store with this put.
    assert_eq!(
        (response.hash, response.compact_revision, response.hash_revision),
        (3_305_255_506, -1, 2)
    );
    rig.call(2, Method::Hash, &pb::HashRequest {});
    let [ApplyRequest::Pin { id }] = rig.asked_apply()[..] else {
        panic!();
    };
    rig.commit();
    let file = rig.views.load().db.stream();
    // This write comes after the file was pinned, so the response must not report its revision.
    rig.put("foo", "later");
    rig.front.handle(FrontendEvent::Pinned(id, Ok(file)), rig.now);
    rig.drain();
    let response = pb::HashResponse::decode(rig.reply(2).unwrap().unwrap()).unwrap();
    assert_ne!(response.hash, 0);
    assert_eq!(response.header.unwrap().revision, 2);
}

#[test]
fn a_downgrade_is_checked_against_the_cluster_version() {
    let mut rig = Rig::new();
    let request = |action: i32, version: &str| pb::DowngradeRequest {
        action,
        version: version.to_owned(),
    };
    let valid: pb::DowngradeResponse = decode_any(&mut rig, 1, &request(0, "3.6"));
    assert_eq!(valid.version, "3.7");
    assert_eq!(
        rig.call(2, Method::Downgrade, &request(1, "3.6.5")),
        Outcome::Pending
    );
    let (id, proposed) = proposals(&mut rig).remove(0);
    let set = proposed.downgrade_info_set.unwrap();
    assert_eq!((set.enabled, set.ver.as_str()), (true, "3.6.0"));
    rig.front
        .handle(FrontendEvent::Done(id, Ok(Bytes::new())), rig.now);
    rig.drain();
    let entered = pb::DowngradeResponse::decode(rig.reply(2).unwrap().unwrap()).unwrap();
    assert_eq!(entered.version, "3.7");
    rig.shared.set_cluster_info(ClusterInfo {
        downgrade_target: Some(Version::new(3, 6, 0)),
        ..cluster_info()
    });
    assert_eq!(
        rig.call(3, Method::Downgrade, &request(1, "3.6")),
        Outcome::Done(Err(error::DOWNGRADE_IN_PROCESS))
    );
    rig.call(4, Method::Downgrade, &request(2, ""));
    let (_, proposed) = proposals(&mut rig).remove(0);
    assert!(!proposed.downgrade_info_set.unwrap().enabled);
    rig.shared.set_cluster_info(ClusterInfo {
        cluster_version: Some(Version::new(3, 5, 0)),
        ..cluster_info()
    });
    assert_eq!(
        rig.call(5, Method::Downgrade, &request(1, "3.4")),
        Outcome::Done(Err(error::INVALID_DOWNGRADE_TARGET_VERSION))
    );
}

fn decode_any<M: Message + Default>(rig: &mut Rig, token: u64, request: &pb::DowngradeRequest) -> M {
    match rig.call(token, Method::Downgrade, request) {
        Outcome::Pending => M::decode(rig.reply(token).unwrap().unwrap()).unwrap(),
        done => decode(done),
    }
}

#[test]
fn a_stopped_member_refuses_pending_and_new_requests() {
    let mut rig = Rig::new();
    rig.call(1, Method::Put, &put("k", "v"));
    rig.open(2, Method::Watch);
    rig.front.handle(FrontendEvent::Stopped, rig.now);
    rig.drain();
    assert_eq!(rig.reply(1), Some(Err(error::STOPPED)));
    assert_eq!(rig.receive::<WatchResponse>(2).1, Some(Err(error::STOPPED)));
    assert_eq!(
        rig.call(3, Method::Put, &put("k", "v")),
        Outcome::Done(Err(error::STOPPED))
    );
}

#[test]
fn a_full_disk_is_forgotten_when_its_member_disconnects() {
    let (shared, id) = (Rig::new().shared, MemberId(2));
    let connect = || shared.set_active([(id, Instant::default())].into());
    connect();
    shared.set_disk_full(id, true);
    connect();
    assert!(shared.working_since(id).is_none());
    shared.set_active([].into());
    connect();
    assert!(shared.working_since(id).is_some());
}

#[test]
fn a_member_with_a_full_disk_counts_as_down_for_membership_changes() {
    let (healthy, full) = (MemberId(2), MemberId(3));
    // Each row has whether the healthy member is up, whether that disk is full, the member to remove (or else one is
    // added), and whether that is refused.
    for (is_up, is_full, removed, is_refused) in [
        (true, false, None, false),
        (true, true, None, true),
        (true, false, Some(healthy), false),
        (true, true, Some(healthy), true),
        (true, true, Some(full), false),
        (false, true, Some(full), true),
    ] {
        let (mut rig, mut info) = (Rig::new(), cluster_info());
        let own = info.members[0].clone();
        (info.members).extend([healthy, full].map(|id| MemberInfo { id, ..own.clone() }));
        rig.shared.set_cluster_info(info);
        let active = is_up.then_some(healthy).into_iter().chain([full]);
        (rig.shared).set_active(active.map(|id| (id, Instant::default())).collect());
        rig.shared.set_disk_full(full, is_full);
        let outcome = match removed {
            Some(id) => rig.call(1, Method::MemberRemove, &pb::MemberRemoveRequest { id: id.0 }),
            None => {
                let request = pb::MemberAddRequest {
                    peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
                    is_learner: false,
                };
                rig.call(1, Method::MemberAdd, &request)
            }
        };
        match outcome {
            Outcome::Done(Err(status)) => assert!(is_refused && status == error::UNHEALTHY, "{status:?}"),
            _ => assert!(!is_refused, "{removed:?}"),
        }
    }
}
