//! Clients that send more writes than the member can apply, or ask for more events than they read.

use api::error;
use api::etcdserverpb as pb;
use types::LeaseId;

use super::*;

const WINDOW: usize = 256;
const ALLOWANCE: usize = 4;
const REFUSED: Outcome = Outcome::Done(Err(error::REQUEST_TOO_MANY_REQUESTS));

/// Returns a frontend whose apply stage appears to be behind. This keeps the write queue from releasing the extra
/// writes that it allows when the member is idle.
fn busy() -> Rig {
    let rig = Rig::new();
    rig.shared.raft_status.set_committed(rig.index + 1);
    rig
}

/// Sends a put whose key is the connection number, so that its proposal can be traced back.
fn put(rig: &mut Rig, token: u64, connection: u8, value_bytes: usize) -> Outcome {
    let request = pb::PutRequest {
        key: vec![connection].into(),
        value: vec![0; value_bytes].into(),
        ..pb::PutRequest::default()
    };
    let context = rig.on(connection.into());
    rig.call_with(token, Method::Put, &request, context)
}

fn put_many(rig: &mut Rig, tokens: std::ops::Range<u64>, connection: u8) {
    for token in tokens {
        assert_eq!(put(rig, token, connection, 0), Outcome::Pending);
    }
}

/// The ID and the connection of each new proposal.
fn proposed(rig: &mut Rig) -> Vec<(u64, u8)> {
    rig.drain();
    let describe = |request| match request {
        RaftRequest::Propose { id, data } => (
            id,
            pb::InternalRaftRequest::decode(data).unwrap().put.unwrap().key[0],
        ),
        other => panic!("{other:?}"),
    };
    rig.decided().into_iter().map(describe).collect()
}

/// Completes these proposals, and returns the new proposals that are released as a result.
fn acknowledge(rig: &mut Rig, proposals: &[(u64, u8)]) -> Vec<(u64, u8)> {
    for (id, _) in proposals {
        rig.front
            .handle(FrontendEvent::Done(*id, Ok(Bytes::new())), rig.now);
    }
    proposed(rig)
}

#[test]
fn connections_get_equal_shares_and_each_write_is_proposed_once() {
    let mut rig = busy();
    put_many(&mut rig, 0..3_000, 1);
    put_many(&mut rig, 3_000..3_500, 2);
    put_many(&mut rig, 3_500..3_501, 3);
    let mut all = proposed(&mut rig);
    let counts = |batch: &[(u64, u8)]| {
        [1, 2, 3].map(|connection| batch.iter().filter(|write| write.1 == connection).count())
    };
    assert_eq!(counts(&all), [WINDOW + ALLOWANCE, ALLOWANCE, 1]);
    let mut batch = acknowledge(&mut rig, &all);
    assert_eq!(counts(&batch), [WINDOW / 2, WINDOW / 2, 0]);
    while !batch.is_empty() {
        all.extend(&batch);
        batch = acknowledge(&mut rig, &batch);
    }
    assert_eq!(counts(&all), [3_000, 500, 1]);
    assert_eq!(rig.front.next_tick(), None);
}

#[test]
fn the_window_grows_only_while_the_apply_stage_is_idle() {
    let mut rig = busy();
    put_many(&mut rig, 0..3_000, 1);
    rig.pass(Duration::from_millis(100));
    assert_eq!(proposed(&mut rig).len(), WINDOW + ALLOWANCE);
    rig.shared.raft_status.set_committed(rig.shared.applied());
    rig.pass(Duration::from_millis(5));
    assert_eq!(proposed(&mut rig).len(), 2 * WINDOW);
}

#[test]
fn a_full_queue_refuses_only_heavy_writes_and_ended_calls_free_it() {
    let mut rig = busy();
    for is_cancelled in [true, false, true] {
        let accepted = (0..200).find(|token| put(&mut rig, *token, 1, 1 << 20) == REFUSED);
        assert_eq!(accepted, Some(129));
        assert_eq!(put(&mut rig, 129, 2, 0), Outcome::Pending);
        let in_flight = proposed(&mut rig);
        assert_eq!(in_flight.len(), 2);
        match is_cancelled {
            true => (0..=129).for_each(|token| rig.front.cancel(Token(token))),
            false => rig.pass(rig.front.config().request_timeout),
        }
        assert_eq!(acknowledge(&mut rig, &in_flight), []);
    }
}

#[test]
fn a_long_backlog_is_refused_before_it_times_out() {
    let mut rig = busy();
    put_many(&mut rig, 0..3_000, 1);
    let first = proposed(&mut rig);
    let second = acknowledge(&mut rig, &first);
    rig.pass(Duration::from_secs(2));
    let mut batch = acknowledge(&mut rig, &second);
    assert_eq!(put(&mut rig, 3_000, 1, 0), REFUSED);
    put_many(&mut rig, 3_000..3_100, 2);
    while !batch.is_empty() {
        batch = acknowledge(&mut rig, &batch);
    }
    put_many(&mut rig, 4_000..7_000, 1);
}

#[test]
fn a_connection_keeps_its_order_and_does_not_pay_for_cancelled_writes() {
    let mut rig = busy();
    put_many(&mut rig, 0..3_000, 1);
    put_many(&mut rig, 3_000..5_000, 2);
    (3_000..5_000).for_each(|token| rig.front.cancel(Token(token)));
    let first = proposed(&mut rig);
    put_many(&mut rig, 5_000..5_001, 2);
    assert_eq!(put(&mut rig, 5_001, 3, 1 << 19), Outcome::Pending);
    put_many(&mut rig, 5_002..5_003, 3);
    assert_eq!(
        proposed(&mut rig),
        [],
        "the small write stays behind the large one"
    );
    let second = acknowledge(&mut rig, &first);
    assert_eq!([second[0].1, second[1].1, second[2].1], [3, 1, 2]);
}

#[test]
fn nested_operations_count_and_a_cleanup_skips_the_queue() {
    let op = |request| pb::RequestOp {
        request: Some(request),
    };
    let txn = |success| pb::TxnRequest {
        success,
        ..pb::TxnRequest::default()
    };
    let delete = pb::DeleteRangeRequest {
        key: "k".into(),
        ..pb::DeleteRangeRequest::default()
    };
    let inner = txn(vec![
        op(pb::request_op::Request::RequestDeleteRange(
            delete.clone()
        ));
        100
    ]);
    let nested = txn(vec![op(pb::request_op::Request::RequestTxn(inner))]);
    let mut rig = busy();
    for token in 0..20 {
        rig.call(token, Method::Txn, &nested);
    }
    assert_eq!(rig.decided().len(), WINDOW.div_ceil(101));
    let context = Context {
        skips_queue: true,
        ..Context::default()
    };
    rig.call_with(20, Method::DeleteRange, &delete, context);
    assert_eq!(rig.decided().len(), 1);
}

#[test]
fn a_cancelled_write_stays_in_the_window_until_it_is_applied_or_lost() {
    let mut rig = busy();
    put_many(&mut rig, 0..3_000, 1);
    let first = proposed(&mut rig);
    (0..first.len() as u64).for_each(|token| rig.front.cancel(Token(token)));
    assert_eq!(proposed(&mut rig), []);
    assert_eq!(acknowledge(&mut rig, &first[..ALLOWANCE + 10]).len(), 10);
    rig.pass(Duration::from_secs(3));
    assert_eq!(proposed(&mut rig).len(), WINDOW - 10);
}

/// Opens a stream with a watcher of the key `k` from the first revision on.
fn watch_history(rig: &mut Rig, connection: u64, token: u64) {
    ask_for_history(rig, connection, token);
    rig.drain();
}

/// Like [`watch_history`], but doesn't let the watcher start catching up.
fn ask_for_history(rig: &mut Rig, connection: u64, token: u64) {
    rig.open_on(connection, token, Method::Watch);
    let create = WatchCreateRequest {
        key: "k".into(),
        start_revision: 1,
        ..Default::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    rig.front
        .stream_message(Token(token), request.encode_to_vec().into(), rig.now);
}

fn event_count(responses: &[WatchResponse]) -> usize {
    responses.iter().map(|response| response.events.len()).sum()
}

#[test]
fn streams_that_are_not_read_share_the_limit_of_their_connection() {
    let mut rig = Rig::new();
    for _ in 0..20 {
        rig.put("k", &"v".repeat(100_000));
    }
    let mut held = 0;
    for token in 1..=1000 {
        watch_history(&mut rig, 1, token);
        rig.settle();
        // Simulate a connection that takes the first frames of each stream but can't send them to its client.
        let poll = rig.front.stream_poll(Token(token), 64 << 10, rig.now);
        held += poll.frames.iter().map(Frame::len).sum::<usize>();
    }
    let unsent_megabytes = |rig: &Rig| {
        let queued = (1..=1000).map(|token| rig.front.hub.queued_bytes(Token(token)));
        (held + queued.sum::<usize>()) >> 20
    };
    assert_eq!(unsent_megabytes(&rig), 32);
    rig.pass(Duration::from_secs(60));
    assert_eq!(unsent_megabytes(&rig), 256);

    watch_history(&mut rig, 2, 2000);
    assert_eq!(event_count(&rig.responses(2000)), 20, "another connection");
    // The oldest and the newest streams have had their turns.
    assert_eq!(event_count(&rig.responses(500)), 0);
    for token in (1..495).chain(505..=1000) {
        rig.front.stream_close(Token(token));
    }
    assert_eq!(
        event_count(&rig.responses(500)),
        20,
        "after the others have ended"
    );
}

#[test]
fn a_stream_that_is_read_continues_next_to_stalled_streams_of_its_connection() {
    let mut rig = Rig::new();
    for token in 0..=100 {
        watch_history(&mut rig, 1, token);
    }
    let mut received = 0;
    for _ in 0..20 {
        rig.put("k", &"v".repeat(100_000));
        rig.pass(Duration::from_secs(1));
        assert!(
            rig.front.hub.queued_bytes(Token(100)) > 0,
            "before the client asks"
        );
        received += event_count(&rig.responses(100));
    }
    assert_eq!(received, 20);
}

#[test]
fn many_watchers_catch_up_while_clients_write() {
    let mut rig = Rig::new();
    for _ in 0..100 {
        rig.put("k", "v");
    }
    for token in 0..1000 {
        ask_for_history(&mut rig, 0, token);
    }
    // After each batch of writes, the lagging watchers get only one catch-up step.
    for _ in 0..20 {
        for _ in 0..10 {
            rig.apply_unpublished(|txn| txn.put(b"k", b"v", LeaseId::NONE));
        }
        rig.publish();
    }
    assert!(!rig.front.hub.is_behind());
    assert_eq!(event_count(&rig.responses(999)), 300);
}

#[test]
fn one_step_of_catching_up_delivers_a_limited_number_of_events() {
    let mut rig = Rig::new();
    for _ in 0..500 {
        rig.put("k", "v");
    }
    for token in 1..=100 {
        ask_for_history(&mut rig, 0, token);
    }
    rig.drain();
    let (_, watchers) = rig.front.watchers(None, usize::MAX);
    let queued: u64 = watchers.iter().map(|watcher| watcher.queued_events).sum();
    assert!((1..=1100).contains(&queued), "{queued}");
    assert!((1..=100).all(|token| event_count(&rig.responses(token)) == 500));
}

#[test]
fn a_step_ends_early_if_the_events_become_dense() {
    let mut rig = Rig::new();
    for key in ["other"; 1100].into_iter().chain(["k"; 1000]) {
        rig.apply_unpublished(|txn| txn.put(key.as_bytes(), b"v", LeaseId::NONE));
    }
    rig.publish();
    for token in 0..1000 {
        ask_for_history(&mut rig, token, token);
    }
    let mut queued = 0;
    while queued == 0 {
        assert!(rig.front.hub.is_behind());
        rig.front.tick(rig.now);
        rig.drain();
        let (_, watchers) = rig.front.watchers(None, usize::MAX);
        queued = watchers.iter().map(|watcher| watcher.queued_events).sum();
    }
    assert!(queued < 200_000, "{queued}");
    assert_eq!(event_count(&rig.responses(999)), 1000);
}

/// The stream's queue only has room for a few watchers' events, so most watchers have to catch up from the store.
#[test]
fn many_watchers_of_a_large_revision_receive_their_events_in_order() {
    let (mut rig, mut rng) = (Rig::new(), fastrand::Rng::with_seed(1));
    let mut keys: Vec<String> = (0..1000).map(|number| format!("{number:03}")).collect();
    rng.shuffle(&mut keys);
    let deleted = ["300", "600", "900"];
    deleted.iter().for_each(|key| rig.put(key, "old"));
    rig.open(1, Method::Watch);
    let creates = (0..60).map(|number| WatchCreateRequest {
        key: format!("{:03}", 10 * number).into(),
        range_end: ["", "\0", "901"][number % 3].into(),
        filters: [&[][..], &[], &[], &[0], &[1]][number % 5].to_vec(),
        ..Default::default()
    });
    let creates: Vec<WatchCreateRequest> = creates.collect();
    creates.iter().for_each(|create| rig.watch(1, create.clone()));
    assert_eq!(rig.responses(1).len(), creates.len());
    rig.apply(|txn| {
        for key in &keys {
            match deleted.contains(&key.as_str()) {
                true => drop(txn.delete_range(key.as_bytes(), b"")),
                false => drop(txn.put(key.as_bytes(), &[0; 500], LeaseId::NONE)),
            }
        }
    });
    let responses = rig.responses(1);
    for (id, create) in (0..).zip(creates) {
        let is_wanted = |key: &&String| {
            mvcc::covers(&create.key, &create.range_end, key.as_bytes())
                && !create.filters.contains(&deleted.contains(&key.as_str()).into())
        };
        let own = responses.iter().filter(|response| response.watch_id == id);
        let events = own.flat_map(|response| &response.events);
        let received = events.map(|event| &event.kv.as_ref().unwrap().key[..]);
        assert!(
            received.eq(keys.iter().filter(is_wanted).map(String::as_bytes)),
            "{create:?}"
        );
    }
}
