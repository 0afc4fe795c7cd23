//! Tests how much memory streams charge to their connection's budget.

use api::etcdserverpb as pb;

use super::*;

fn with_memory(bytes: usize) -> Rig {
    let mut rig = Rig::new();
    rig.memory = Budget::new(bytes);
    rig
}

fn of_key(key: &str) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.to_owned().into(),
        ..Default::default()
    }
}

#[test]
fn a_connection_with_too_many_watchers_gets_no_more_but_still_receives_events() {
    let mut rig = with_memory(1 << 20);
    rig.open_on(1, 1, Method::Watch);
    rig.watch(1, of_key("k"));
    (0..1000).for_each(|_| rig.watch(1, of_key(&"long".repeat(100))));
    let refused = rig.responses(1).pop().unwrap();
    assert_eq!(refused.cancel_reason, error::REQUEST_TOO_MANY_REQUESTS.message);
    assert!(rig.memory.used() <= 384 << 10);

    rig.open_on(2, 2, Method::Watch);
    rig.watch(2, of_key("k"));
    rig.put("k", "v");
    for token in [1, 2] {
        assert_eq!(rig.responses(token).pop().unwrap().events.len(), 1);
        rig.front.stream_close(Token(token));
    }
    assert_eq!(rig.memory.used(), 0);
}

#[test]
fn watchers_that_wait_for_memory_lose_no_event_and_get_a_frozen_connection_evicted() {
    let mut rig = with_memory(1 << 20);
    rig.open_on(1, 1, Method::Watch);
    rig.watch(1, of_key("k"));
    assert_eq!(rig.responses(1).len(), 1);
    let frozen = rig.on(2).memory;
    let held = frozen.reserve(Purpose::Responses, 920 << 10);
    rig.put("k", "v");
    rig.pass(Duration::from_secs(1));
    assert!(rig.responses(1).is_empty() && !frozen.is_evicted());
    rig.pass(Duration::from_secs(10));
    assert!(frozen.is_evicted());
    drop(held);
    rig.pass(Duration::from_secs(1));
    assert_eq!(rig.responses(1).pop().unwrap().events.len(), 1);
}

#[test]
fn a_connection_without_room_renews_one_lease_at_a_time_on_each_stream() {
    let mut rig = with_memory(1 << 20);
    let pending = [1, 2, 3, 4].map(|token| {
        rig.open_on(1, token, Method::LeaseKeepAlive);
        let mut count = 0;
        while rig.front.stream_is_ready(Token(token)) {
            rig.send(token, &pb::LeaseKeepAliveRequest { id: 1 });
            count += 1;
        }
        count
    });
    assert_eq!((pending[0], pending[3]), (256, 1));
}

#[test]
fn range_streams_that_are_not_read_are_refused_beyond_their_memory() {
    let mut rig = with_memory(1 << 20);
    rig.put("k", &"v".repeat(100_000));
    for token in 1..=10 {
        rig.open_on(1, token, Method::RangeStream);
        let request = pb::RangeRequest {
            key: "k".into(),
            ..Default::default()
        };
        rig.send(token, &request);
    }
    let mut end = |token| rig.receive::<pb::RangeStreamResponse>(token).1;
    assert_eq!(end(10), Some(Err(error::REQUEST_TOO_MANY_REQUESTS)));
    assert_eq!(end(1), Some(Ok(())));
}

#[test]
fn a_range_stream_that_has_begun_survives_a_shortage_without_reading_ahead() {
    let mut rig = with_memory(1 << 20);
    // The stream's first chunk has ten of these keys, which is enough for the memory budget to treat this connection as
    // a large consumer.
    (0..100).for_each(|number| rig.put(&format!("k{number}"), &"v".repeat(7000)));
    rig.open_on(1, 1, Method::RangeStream);
    let request = pb::RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..Default::default()
    };
    rig.send(1, &request);
    let others = rig.on(2).memory.reserve(Purpose::Responses, 700 << 10);
    assert!(rig.front.stream_poll(Token(1), 1, rig.now).more);
    rig.drain();
    assert_eq!(rig.memory.total_for(Purpose::Responses), others.bytes());

    let (rest, end) = rig.receive::<pb::RangeStreamResponse>(1);
    let ranges = rest.into_iter().filter_map(|chunk| chunk.range_response);
    assert_eq!(ranges.map(|range| range.kvs.len()).sum::<usize>(), 90);
    assert_eq!(end, Some(Ok(())));
}

#[test]
fn a_huge_revision_reaches_all_watchers_without_an_eviction() {
    let mut rig = with_memory(1 << 20);
    let mut unserved: Vec<u64> = (1..=60).collect();
    for &token in &unserved {
        rig.open_on(token, token, Method::Watch);
        rig.watch(token, of_key("k"));
        rig.responses(token);
    }
    rig.put("k", &"v".repeat(200_000));
    // The clients are slow, but one of them finishes every second.
    while !unserved.is_empty() {
        rig.pass(Duration::from_secs(1));
        assert_eq!(rig.memory.evictions(), 0);
        let served = unserved
            .iter()
            .position(|token| !rig.responses(*token).is_empty());
        unserved.remove(served.unwrap());
    }
}
