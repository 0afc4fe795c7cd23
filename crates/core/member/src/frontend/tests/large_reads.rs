//! Tests of streamed responses, and of the memory held by responses that clients don't read.

use std::collections::BTreeMap;

use api::etcdserverpb::{self as pb, request_op::Request};
use types::LeaseId;

use super::*;

/// A store with 1.5 MB of keys and values. The keys are written in random order, and the last ones are not committed to
/// the data file yet.
fn filled() -> Rig {
    let (mut rig, mut rng) = (Rig::new(), fastrand::Rng::with_seed(1));
    for number in 0..300 {
        let key = format!("{:03}{}", rng.u32(..1000), "k".repeat(2000));
        rig.put(&key, &rng.alphanumeric().to_string().repeat(rng.usize(..6000)));
        if number == 250 {
            rig.commit();
        }
    }
    rig
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest {
        key: "0".into(),
        range_end: "a".into(),
        ..Default::default()
    }
}

fn read(
    rig: &mut Rig,
    method: Method,
    request: &impl Message,
    connection: Option<&Context>,
) -> (Result<Bytes, Status>, Option<StreamedResponse>) {
    let context = connection.cloned().unwrap_or_default();
    if let Outcome::Done(result) = rig.call_with(1, method, request, context) {
        return (result, None);
    }
    rig.settle();
    match rig.outputs.pop() {
        Some(Output::Reply { result, .. }) => (result, None),
        Some(Output::LargeReply {
            outline, mut pieces, ..
        }) => {
            // Report a long wait, as the server does for a client that isn't reading, so that this response releases
            // its permit for large reads.
            pieces.note_wait(Duration::from_secs(1));
            (Ok(outline), Some(*pieces))
        }
        other => panic!("{other:?}"),
    }
}

fn join(mut pieces: StreamedResponse) -> Bytes {
    let mut joined = Vec::new();
    while let Some(piece) = pieces.read_next().unwrap() {
        assert!(piece.len() < 300 << 10);
        joined.extend(piece);
    }
    assert_eq!(joined.len(), pieces.total_bytes());
    joined.into()
}

/// Returns the context of a connection whose large responses are always streamed in pieces.
fn short_of_memory() -> Context {
    static ROOT: std::sync::LazyLock<Budget> = std::sync::LazyLock::new(|| Budget::new(1 << 30));
    let memory = ROOT.child();
    memory.log_in();
    Context {
        memory,
        delivery: Delivery::Pieces,
        ..Context::default()
    }
}

#[test]
fn the_pieces_equal_the_whole_response() {
    fn compare(rig: &mut Rig, method: Method, request: &(impl Message + std::fmt::Debug)) -> usize {
        let (whole, _) = read(rig, method, request, None);
        let (result, pieces) = read(rig, method, request, Some(&short_of_memory()));
        let count = usize::from(pieces.is_some());
        assert!(
            whole == pieces.map_or(result, |pieces| Ok(join(pieces))),
            "{request:?}"
        );
        count
    }
    let (mut rig, mut rng) = (filled(), fastrand::Rng::with_seed(2));
    let mut range = || pb::RangeRequest {
        key: rng.u32(..5).to_string().into(),
        limit: rng.choice([0, 0, 1, 5, 150]).unwrap(),
        revision: rng.choice([0, 0, 1, 280]).unwrap(),
        sort_order: rng.i32(0..3),
        sort_target: rng.i32(0..5),
        min_mod_revision: rng.choice([0, 40]).unwrap(),
        keys_only: rng.bool(),
        count_only: rng.u32(..10) == 0,
        ..all()
    };
    let (mut ranges, mut txns) = (0, 0);
    for _ in 0..100 {
        ranges += compare(&mut rig, Method::Range, &range());
        let success = (0..3)
            .map(|_| pb::RequestOp {
                request: Some(Request::RequestRange(range())),
            })
            .collect();
        txns += compare(
            &mut rig,
            Method::Txn,
            &pb::TxnRequest {
                success,
                ..Default::default()
            },
        );
    }
    assert!(ranges > 20 && txns > 20, "{ranges} {txns}");
}

#[test]
fn writes_and_a_compaction_do_not_change_a_response_in_pieces() {
    let mut rig = filled();
    let whole = read(&mut rig, Method::Range, &all(), None).0.unwrap();
    let (outline, pieces) = read(&mut rig, Method::Range, &all(), Some(&short_of_memory()));
    let (kvs, mut pieces) = (
        pb::RangeResponse::decode(&whole[..]).unwrap().kvs,
        pieces.unwrap(),
    );
    assert_eq!(
        pb::RangeResponse::decode(outline.unwrap()).unwrap().kvs.len(),
        kvs.len()
    );
    let revision = rig.views.load().revision.0;
    for kv in kvs {
        rig.put(std::str::from_utf8(&kv.key).unwrap(), "new");
    }
    rig.compact(revision);
    assert!(pieces.move_to(rig.views.load()));
    rig.compact(revision + 100);
    assert!(!pieces.move_to(rig.views.load()));
    assert!(join(pieces) == whole);
}

#[test]
fn only_a_connection_that_does_not_read_is_refused() {
    let mut rig = filled();
    rig.put("small", "v");
    rig.memory = Budget::new(32 << 20);
    let [stalled, other] = [1, 2].map(|number| Context {
        delivery: Delivery::Either,
        ..rig.on(number)
    });
    for request in [all(), pb::RangeRequest { limit: 20, ..all() }] {
        let held: Vec<_> = (0..150)
            .map(|_| read(&mut rig, Method::Range, &request, Some(&stalled)))
            .collect();
        assert!(held[0].0.is_ok() && held[149].0 == Err(error::REQUEST_TOO_MANY_REQUESTS));
        assert!(rig.memory.used() <= 10 << 20);
        let small = pb::RangeRequest {
            key: "small".into(),
            ..Default::default()
        };
        assert!(read(&mut rig, Method::Range, &small, Some(&stalled)).0.is_ok());
        assert!(read(&mut rig, Method::Range, &request, Some(&other)).0.is_ok());
        drop(held);
        assert_eq!(rig.memory.used(), 0);
    }
}

#[test]
fn a_transaction_cannot_multiply_the_store_without_a_limit() {
    let mut rig = Rig::new();
    rig.apply(|txn| {
        for number in 0..10_000 {
            txn.put(number.to_string().as_bytes(), &[0; 100], LeaseId::NONE);
        }
    });
    let op = pb::RequestOp {
        request: Some(Request::RequestRange(all())),
    };
    let mut repeat = |count| {
        let txn = pb::TxnRequest {
            success: vec![op.clone(); count],
            ..Default::default()
        };
        let (outline, _) = read(&mut rig, Method::Txn, &txn, Some(&short_of_memory()));
        outline.map(|outline| pb::TxnResponse::decode(outline).unwrap().responses.len())
    };
    assert_eq!(repeat(3), Ok(3));
    assert_eq!(repeat(128), Err(error::REQUEST_TOO_MANY_REQUESTS));
}

#[test]
fn the_timeout_for_a_read_index_does_not_end_a_large_read() {
    let mut rig = filled();
    rig.shared.raft_status.set_committed(rig.index + 1);
    rig.hold_jobs = true;
    let context = Context {
        delivery: Delivery::Either,
        ..Context::default()
    };
    assert_eq!(rig.call_with(1, Method::Range, &all(), context), Outcome::Pending);
    rig.put("b", "the read waits for this entry");
    rig.pass(Duration::from_secs(60));
    rig.run_jobs(1);
    let is_served = matches!(rig.outputs.last(), Some(Output::Reply { result: Ok(_), .. }));
    assert!(is_served, "{:?}", rig.outputs);
}

#[test]
fn a_short_response_that_needs_large_values_is_read_in_a_job() {
    let mut rig = Rig::new();
    for key in ["1", "2", "3"] {
        rig.put(key, &"v".repeat(1 << 20));
    }
    rig.commit();
    let keys_only = pb::RangeRequest {
        keys_only: true,
        ..all()
    };
    let compare = pb::Compare {
        key: all().key,
        range_end: all().range_end,
        target: pb::compare::CompareTarget::Value.into(),
        result: pb::compare::CompareResult::NotEqual.into(),
        target_union: Some(pb::compare::TargetUnion::Value("other".into())),
    };
    let txn = pb::TxnRequest {
        compare: vec![compare],
        ..Default::default()
    };
    assert_eq!(rig.call(1, Method::Range, &keys_only), Outcome::Pending);
    assert_eq!(rig.call(2, Method::Txn, &txn), Outcome::Pending);
    let range = pb::RangeResponse::decode(rig.reply(1).unwrap().unwrap()).unwrap();
    assert_eq!(range.kvs.len(), 3);
    assert!(
        pb::TxnResponse::decode(rig.reply(2).unwrap().unwrap())
            .unwrap()
            .succeeded
    );
}

/// Starts a read of all keys, and checks that it is left pending.
fn list(rig: &mut Rig, token: u64, connection: &Context, deadline: Option<Instant>) {
    let context = Context {
        deadline,
        ..connection.clone()
    };
    let outcome = rig.call_with(token, Method::Range, &all(), context);
    assert_eq!(outcome, Outcome::Pending);
}

/// Removes the streamed responses that have started from the rig's outputs, and returns them keyed by token.
fn begun(rig: &mut Rig) -> BTreeMap<u64, Box<StreamedResponse>> {
    rig.drain();
    let is_large = |output: &mut Output| matches!(output, Output::LargeReply { .. });
    let responses = rig.outputs.extract_if(.., is_large).map(|output| match output {
        Output::LargeReply { token, pieces, .. } => (token.0, pieces),
        _ => unreachable!(),
    });
    responses.collect()
}

#[test]
fn connections_take_turns_with_the_permits_for_large_reads() {
    let mut rig = filled();
    let (busy, other) = (short_of_memory(), short_of_memory());
    (1..=9).for_each(|token| list(&mut rig, token, &busy, None));
    (11..=12).for_each(|token| list(&mut rig, token, &other, None));
    let mut open = begun(&mut rig);
    assert!(open.keys().eq(&[1, 2, 3, 4]), "{open:?}");
    assert!(rig.front.next_tick().is_some());

    open.get_mut(&2).unwrap().note_wait(Duration::from_secs(1));
    let mut next = begun(&mut rig);
    rig.front.cancel(Token(7));
    for token in [5, 11, 6, 12, 8] {
        assert!(next.keys().eq(&[token]), "{next:?} instead of {token}");
        next.clear();
        next = begun(&mut rig);
    }
    assert!(next.keys().eq(&[9]) && rig.front.next_tick().is_none());
}

#[test]
fn a_response_keeps_its_permit_longer_the_more_its_client_has_accepted() {
    let mut rig = filled();
    let connection = short_of_memory();
    (1..=2).for_each(|token| list(&mut rig, token, &connection, None));
    let mut open = begun(&mut rig).into_values();
    let (mut frozen, mut reading) = (open.next().unwrap(), open.next().unwrap());
    (0..2).for_each(|_| drop(frozen.read_next()));
    (0..5).for_each(|_| drop(reading.read_next()));
    let wait = Duration::from_millis(20);
    assert!(frozen.note_wait(wait));
    assert!(!reading.note_wait(wait));
    assert!(reading.note_wait(10 * wait));
}

#[test]
fn a_large_read_is_refused_if_it_has_no_permit_halfway_to_its_deadline() {
    let mut rig = filled();
    let connection = short_of_memory();
    let deadline = rig.now + Duration::from_secs(5);
    (1..=5).for_each(|token| list(&mut rig, token, &connection, Some(deadline)));
    list(&mut rig, 6, &connection, None);
    let _open = begun(&mut rig);
    for (token, milliseconds) in [(5, 2_400), (6, 27_300)] {
        rig.pass(Duration::from_millis(milliseconds));
        assert_eq!(rig.reply(token), None);
        rig.pass(Duration::from_millis(200));
        assert_eq!(rig.reply(token), Some(Err(error::REQUEST_TOO_MANY_REQUESTS)));
    }
}

#[test]
fn a_large_read_that_arrives_just_before_its_deadline_times_out() {
    let mut rig = filled();
    let connection = short_of_memory();
    (1..=4).for_each(|token| list(&mut rig, token, &connection, None));
    let deadline = rig.now + Duration::from_millis(20);
    list(&mut rig, 5, &connection, Some(deadline));
    let _open = begun(&mut rig);
    rig.pass(Duration::from_millis(200));
    assert_eq!(rig.reply(5), Some(Err(crate::frontend::GIVEN_UP)));
}
