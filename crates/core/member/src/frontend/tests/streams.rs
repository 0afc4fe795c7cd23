//! Range streams, snapshots, lease renewals, and the rules of watch streams that the random test does not cover.

use api::error;
use api::etcdserverpb as pb;
use sha2::Digest;
use types::{LeaseId, MemberId, Term};

use super::*;

#[test]
fn a_range_stream_returns_each_key_once_and_the_count_at_the_end() {
    let mut rig = Rig::new();
    rig.apply(|txn| {
        for i in 0..500 {
            txn.put(format!("k{i:04}").as_bytes(), &[b'v'; 100], LeaseId::NONE);
        }
    });
    let mut token = 0;
    for cold in [false, true] {
        for (limit, keys, more) in [
            (0, 500, false),
            (7, 7, true),
            (10, 10, true),
            (499, 499, true),
            (500, 500, false),
            (-1, 500, false),
        ] {
            token += 1;
            rig.commit();
            rig.disk.set_cold(cold);
            rig.open(token, Method::RangeStream);
            rig.send(
                token,
                &pb::RangeRequest {
                    key: "k".into(),
                    range_end: "l".into(),
                    limit,
                    ..Default::default()
                },
            );
            // The stream must not see this write.
            rig.put("k0001", "new");
            let (messages, end) = rig.receive::<pb::RangeStreamResponse>(token);
            assert_eq!(end, Some(Ok(())));
            let chunks: Vec<_> = messages.into_iter().map(|m| m.range_response.unwrap()).collect();
            let (last, before) = chunks.split_last().unwrap();
            for chunk in before {
                assert!(chunk.header.is_none() && !chunk.more && chunk.count == 0 && !chunk.kvs.is_empty());
            }
            assert_eq!((last.count, last.more), (500, more), "limit {limit}");
            assert!(last.header.as_ref().unwrap().revision > 0);
            let got: Vec<_> = chunks.iter().flat_map(|chunk| &chunk.kvs).collect();
            assert_eq!(got.len(), keys, "limit {limit}");
            assert!(got.windows(2).all(|pair| pair[0].key < pair[1].key));
            assert!(chunks[0].kvs.len() <= 10, "small chunks first");
        }
    }
    assert!(rig.jobs_run > 0, "cold pages are read in the pool");
    token += 1;
    rig.open(token, Method::RangeStream);
    let count_only = pb::RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        count_only: true,
        ..Default::default()
    };
    rig.send(token, &count_only);
    let (messages, _) = rig.receive::<pb::RangeStreamResponse>(token);
    assert_eq!(messages[0].range_response.as_ref().unwrap().count, 500);
}

/// Every key is the immediate successor of the previous one, which exposes off-by-one errors between chunks.
#[test]
fn a_range_stream_skips_no_key_between_two_messages() {
    let mut rig = Rig::new();
    let keys: Vec<Vec<u8>> = (0..50)
        .map(|zeros| [b"k".as_slice(), &vec![0; zeros]].concat())
        .collect();
    rig.apply(|txn| {
        for key in &keys {
            txn.put(key, b"v", LeaseId::NONE);
        }
    });
    rig.open(1, Method::RangeStream);
    let all = pb::RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..Default::default()
    };
    rig.send(1, &all);
    let (messages, end) = rig.receive::<pb::RangeStreamResponse>(1);
    assert!(end == Some(Ok(())) && messages.len() > 2, "{end:?}");
    let chunks = messages.into_iter().filter_map(|message| message.range_response);
    let got: Vec<Bytes> = chunks.flat_map(|chunk| chunk.kvs).map(|kv| kv.key).collect();
    assert_eq!(got, keys);
}

#[test]
fn a_slow_range_stream_fails_when_its_revision_is_compacted() {
    let mut rig = Rig::new();
    rig.apply(|txn| {
        for i in 0..2000 {
            txn.put(format!("k{i:04}").as_bytes(), &[b'v'; 1000], LeaseId::NONE);
        }
    });
    rig.open(1, Method::RangeStream);
    let all = pb::RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..Default::default()
    };
    rig.send(1, &all);
    let first = rig.front.stream_poll(Token(1), 1, rig.now);
    assert!(first.end.is_none());
    rig.put("k0000", "2");
    rig.put("k0000", "3");
    rig.compact(4);
    let (_, end) = rig.receive::<pb::RangeStreamResponse>(1);
    assert_eq!(end, Some(Err(error::COMPACTED)));
}

/// A front thread may poll a stream at any time, for example when the client half-closes or has read messages.
#[test]
fn a_range_stream_polled_early_waits_for_its_read_index() {
    let mut rig = Rig::new();
    rig.put("k", "1");
    rig.shared.raft_status.set_read_gate(false);
    rig.open(1, Method::RangeStream);
    let range = pb::RangeRequest {
        key: "k".into(),
        ..Default::default()
    };
    rig.send(1, &range);
    let asked = rig.decided();
    let [RaftRequest::ReadIndex { id }] = asked[..] else {
        panic!("{asked:?}");
    };
    assert_eq!(rig.receive::<pb::RangeStreamResponse>(1), (Vec::new(), None));
    rig.put("k", "2");
    let index = rig.index;
    rig.front.handle(FrontendEvent::ReadIndex { id, index }, rig.now);
    rig.drain();
    let (messages, end) = rig.receive::<pb::RangeStreamResponse>(1);
    assert_eq!(end, Some(Ok(())));
    let answer = messages[0].range_response.as_ref().unwrap();
    assert_eq!(answer.kvs[0].value, "2");
}

/// The number (`Token`) that identifies a stream is reused after it closes. Late results for the closed stream must not
/// reach a later call with the same number.
#[test]
fn a_closed_stream_frees_its_token() {
    let mut rig = Rig::new();
    for i in 0..300 {
        rig.put(&format!("k{i}"), &"v".repeat(1000));
    }
    rig.commit();
    rig.disk.set_cold(true);
    rig.hold_jobs = true;
    let range = pb::RangeRequest {
        key: "k7".into(),
        ..Default::default()
    };
    rig.open(1, Method::RangeStream);
    rig.send(1, &range);
    assert_eq!(rig.jobs.len(), 1);
    rig.front.stream_close(Token(1));
    rig.open(1, Method::RangeStream);
    rig.hold_jobs = false;
    rig.drain();
    assert_eq!(rig.receive::<pb::RangeStreamResponse>(1), (Vec::new(), None));
    rig.send(1, &range);
    assert_eq!(rig.receive::<pb::RangeStreamResponse>(1).0.len(), 1);

    rig.shared.raft_status.set_read_gate(false);
    rig.open(2, Method::RangeStream);
    rig.send(2, &range);
    rig.open(3, Method::Snapshot);
    rig.send(3, &pb::SnapshotRequest {});
    rig.open(4, Method::LeaseKeepAlive);
    rig.send(4, &pb::LeaseKeepAliveRequest { id: 1 });
    for token in 2..5 {
        rig.front.stream_close(Token(token));
    }
    rig.drain();
    rig.outputs.clear();
    for token in 2..5 {
        // This request has no deadline of its own.
        let request = pb::DefragmentRequest {};
        assert_eq!(rig.call(token, Method::Defragment, &request), Outcome::Pending);
    }
    rig.pass(Duration::from_secs(60));
    for token in 2..5 {
        assert_eq!(rig.reply(token), None, "{token}");
    }
}

/// If we kept adding new events to its queue, a busy stream would never drain, and so would never end.
#[test]
fn an_ending_watch_stream_receives_no_new_events() {
    let mut rig = Rig::new();
    rig.open(1, Method::Watch);
    rig.watch(1, everything(WatchCreateRequest::default()));
    rig.front
        .stream_message(Token(1), Bytes::from_static(b"\xff"), rig.now);
    rig.put("k", "v");
    let (seen, end) = rig.receive::<WatchResponse>(1);
    assert_eq!(seen.len(), 1);
    assert_eq!(end.unwrap().unwrap_err().code, Code::Internal);
}

#[test]
fn older_release_lines_have_no_range_stream() {
    for line in [ReleaseLine::V3_5, ReleaseLine::V3_6] {
        let mut rig = Rig::with(config(line));
        let refused = rig
            .front
            .stream_open(Token(1), Method::RangeStream, Context::default(), rig.now)
            .unwrap_err();
        assert_eq!(refused.code, Code::Unimplemented);
        assert_eq!(
            refused.message,
            "unknown method RangeStream for service etcdserverpb.KV"
        );
    }
}

#[test]
fn a_snapshot_consists_of_the_file_and_its_hash() {
    let mut rig = Rig::new();
    for i in 0..300 {
        rig.put(&format!("k{i}"), &"v".repeat(5000));
    }
    rig.open(1, Method::Snapshot);
    rig.send(1, &pb::SnapshotRequest {});
    let [ApplyRequest::Pin { id }] = rig.asked_apply()[..] else {
        panic!();
    };
    rig.commit();
    let pinned = rig.views.load().db.clone();
    rig.front
        .handle(FrontendEvent::Pinned(id, Ok(pinned.stream())), rig.now);
    rig.hold_jobs = true;
    rig.drain();
    rig.put("later", "is not in it");
    rig.commit();
    assert_eq!(rig.jobs.len(), 1, "no more is read ahead than the client takes");
    rig.hold_jobs = false;
    let (messages, end) = rig.receive::<pb::SnapshotResponse>(1);
    assert_eq!(end, Some(Ok(())));
    let (last, blobs) = messages.split_last().unwrap();
    let mut file = Vec::new();
    let mut remaining = pinned.size();
    for message in blobs {
        file.extend_from_slice(&message.blob);
        remaining -= message.blob.len() as u64;
        assert_eq!(message.remaining_bytes, remaining);
        assert_eq!(message.version, "3.7.0");
    }
    assert_eq!((remaining, last.remaining_bytes), (0, 0));
    assert_eq!(last.blob[..], sha2::Sha256::digest(&file)[..]);
    let mut expected = Vec::new();
    let mut stream = pinned.stream();
    while let Some(chunk) = stream.next_chunk().unwrap() {
        expected.extend_from_slice(&chunk);
    }
    assert!(file == expected);
}

#[test]
fn a_renewal_is_withdrawn_when_its_stream_is_closed() {
    let mut rig = Rig::new();
    rig.open(1, Method::LeaseKeepAlive);
    rig.send(1, &pb::LeaseKeepAliveRequest { id: 7 });
    let [ApplyRequest::Leader { id: asked, .. }] = rig.asked_apply()[..] else {
        panic!("the renewal wasn't passed on");
    };
    rig.front.stream_close(Token(1));
    rig.drain();
    assert!(matches!(rig.asked_apply()[..], [ApplyRequest::Withdraw { id }] if id == asked));
}

#[test]
fn renewals_are_answered_in_the_order_of_the_requests() {
    let mut rig = Rig::new();
    rig.open(1, Method::LeaseKeepAlive);
    for lease in [7, 8, 9] {
        rig.send(1, &pb::LeaseKeepAliveRequest { id: lease });
    }
    let asks = rig.asked_apply();
    let renew = |at: usize, result| {
        let ApplyRequest::Leader { id, .. } = asks[at] else {
            panic!();
        };
        FrontendEvent::Renewed(id, result)
    };
    rig.front.handle(renew(1, Ok(None)), rig.now);
    assert_eq!(rig.receive::<pb::LeaseKeepAliveResponse>(1).0, []);
    rig.front.handle(renew(0, Ok(Some(60))), rig.now);
    let (answers, _) = rig.receive::<pb::LeaseKeepAliveResponse>(1);
    let seen: Vec<_> = answers.iter().map(|a| (a.id, a.ttl)).collect();
    assert_eq!(seen, [(7, 60), (8, 0)], "a lease that is gone has no time left");
    rig.front.stream_finished(Token(1), rig.now);
    assert_eq!(rig.receive::<pb::LeaseKeepAliveResponse>(1).1, None);
    rig.front.handle(renew(2, Ok(Some(5))), rig.now);
    let (answers, end) = rig.receive::<pb::LeaseKeepAliveResponse>(1);
    assert_eq!((answers.len(), end), (1, Some(Ok(()))));

    rig.open(2, Method::LeaseKeepAlive);
    rig.send(2, &pb::LeaseKeepAliveRequest { id: 1 });
    rig.pass(Duration::from_secs(8));
    assert_eq!(
        rig.receive::<pb::LeaseKeepAliveResponse>(2).1,
        Some(Err(error::TIMEOUT))
    );
}

#[test]
fn a_stream_stops_accepting_messages_of_a_fast_client() {
    let mut rig = Rig::new();
    rig.open(1, Method::LeaseKeepAlive);
    rig.open(2, Method::Watch);
    let mut sent = 0;
    while rig.front.stream_is_ready(Token(1)) {
        rig.send(1, &pb::LeaseKeepAliveRequest { id: 1 });
        sent += 1;
    }
    assert!(sent < 1000);
    let request = pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "k".into(),
            start_revision: -1,
            ..Default::default()
        })),
    };
    let mut asked = 0;
    while rig.front.stream_is_ready(Token(2)) {
        rig.send(2, &request);
        asked += 1;
    }
    assert!(asked < 100_000);
    assert_eq!(rig.responses(2).len(), asked);
    assert!(rig.front.stream_is_ready(Token(2)));
}

#[test]
fn streams_that_require_a_leader_end_without_one() {
    let mut rig = Rig::new();
    let context = Context {
        require_leader: true,
        ..Context::default()
    };
    rig.front
        .stream_open(Token(1), Method::Watch, context.clone(), rig.now)
        .unwrap();
    rig.open(2, Method::Watch);
    rig.shared.raft_status.set_leader(Term(3), MemberId::NONE);
    rig.pass(Duration::from_millis(2900));
    assert_eq!(rig.receive::<WatchResponse>(1).1, None);
    rig.pass(Duration::from_millis(200));
    assert_eq!(rig.receive::<WatchResponse>(1).1, Some(Err(error::NO_LEADER)));
    assert_eq!(rig.receive::<WatchResponse>(2).1, None);
    let refused = rig.front.stream_open(Token(3), Method::Watch, context, rig.now);
    assert_eq!(refused, Err(error::NO_LEADER));
}

#[test]
fn the_leader_is_checked_as_long_as_a_stream_requires_one() {
    let mut rig = Rig::new();
    let context = Context {
        require_leader: true,
        ..Context::default()
    };
    for token in [Token(1), Token(2)] {
        let opened = rig
            .front
            .stream_open(token, Method::LeaseKeepAlive, context.clone(), rig.now);
        opened.unwrap();
    }
    rig.open(3, Method::LeaseKeepAlive);
    let next_check = Some(rig.now + rig.front.config().election_timeout);
    assert_eq!(rig.front.next_tick(), next_check);
    rig.front.stream_close(Token(1));
    assert_eq!(rig.front.next_tick(), next_check);
    rig.front.stream_close(Token(2));
    assert_eq!(rig.front.next_tick(), None);
}

fn everything(create: WatchCreateRequest) -> WatchCreateRequest {
    WatchCreateRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..create
    }
}

fn everything_from(start_revision: i64) -> WatchCreateRequest {
    everything(WatchCreateRequest {
        start_revision,
        ..Default::default()
    })
}

#[test]
fn a_progress_notification_is_sent_if_there_were_no_events() {
    let mut rig = Rig::new();
    rig.put("k", "1");
    rig.open(1, Method::Watch);
    let notify = everything(WatchCreateRequest {
        progress_notify: true,
        ..Default::default()
    });
    rig.watch(1, notify.clone());
    rig.watch(1, everything(WatchCreateRequest::default()));
    rig.watch(
        1,
        WatchCreateRequest {
            start_revision: 50,
            ..notify
        },
    );
    assert_eq!(rig.responses(1).len(), 3);
    let interval = Duration::from_secs(661);
    rig.pass(interval);
    let seen = rig.responses(1);
    assert_eq!(seen.len(), 1, "only the watcher that wants them and has begun");
    assert_eq!(
        (seen[0].watch_id, seen[0].header.as_ref().unwrap().revision),
        (0, 2)
    );
    rig.put("k", "2");
    rig.pass(interval);
    let seen = rig.responses(1);
    assert!(
        seen.iter().all(|r| r.events.len() == 1) && seen.len() == 2,
        "events say enough"
    );
    rig.pass(interval);
    assert_eq!(rig.responses(1)[0].header.as_ref().unwrap().revision, 3);
}

/// Progress notifications must not pile up in memory, even if the client doesn't read for a month. They resume when it
/// reads again.
#[test]
fn a_full_stream_receives_no_progress_notification() {
    let mut rig = Rig::new();
    rig.put("k", "1");
    rig.open(1, Method::Watch);
    for _ in 0..100 {
        rig.watch(
            1,
            everything(WatchCreateRequest {
                progress_notify: true,
                ..Default::default()
            }),
        );
    }
    rig.pass(Duration::from_secs(30 * 24 * 3600));
    let held = rig.front.hub.queued_bytes(Token(1));
    assert!(held < 1_100_000, "{held} bytes held");
    assert!(rig.responses(1).len() > 1000);
    rig.pass(Duration::from_secs(661));
    let seen = rig.responses(1);
    let watchers: Vec<i64> = seen.iter().map(|response| response.watch_id).collect();
    assert_eq!(watchers, (0..100).collect::<Vec<_>>());
}

/// etcd issue 15220: a progress notification must not overtake the events that are queued for a client that isn't
/// reading.
#[test]
fn progress_never_overtakes_events() {
    let mut rig = Rig::new();
    rig.open(1, Method::Watch);
    rig.watch(1, everything(WatchCreateRequest::default()));
    let progress = pb::WatchRequest {
        request_union: Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})),
    };
    let big = "v".repeat(200_000);
    for _ in 0..20 {
        rig.put("k", &big);
        rig.send(1, &progress);
    }
    let mut seen = 1;
    let mut reports = 0;
    for response in rig.responses(1) {
        let header = response.header.unwrap();
        if let Some(event) = response.events.last() {
            seen = event.kv.as_ref().unwrap().mod_revision;
        } else if response.watch_id == -1 {
            assert!(
                header.revision <= seen,
                "{} reported, {seen} seen",
                header.revision
            );
            reports += 1;
        }
    }
    assert_eq!(seen, 21);
    assert!(reports > 0);
    rig.send(1, &progress);
    assert_eq!(rig.responses(1)[0].header.as_ref().unwrap().revision, 21);
}

#[test]
fn a_slow_watcher_uses_limited_memory_and_delays_no_other() {
    let mut rig = Rig::new();
    rig.open(1, Method::Watch);
    rig.open(2, Method::Watch);
    rig.watch(1, everything(WatchCreateRequest::default()));
    rig.watch(2, everything(WatchCreateRequest::default()));
    let big = "v".repeat(100_000);
    for i in 0..100 {
        rig.put("k", &big);
        let seen: usize = rig.responses(2).iter().map(|r| r.events.len()).sum();
        assert_eq!(seen, 1, "put {i}");
    }
    let held = rig.front.hub.queued_bytes(Token(1));
    assert!(held < 1_200_000, "{held} bytes held for the slow one");
    rig.commit();
    rig.disk.set_cold(true);
    let seen: Vec<i64> = rig
        .responses(1)
        .iter()
        .flat_map(|r| r.events.iter().map(|e| e.kv.as_ref().unwrap().mod_revision))
        .collect();
    assert_eq!(seen, (2..102).collect::<Vec<_>>());
}

#[test]
fn a_damaged_previous_value_only_ends_the_watches_that_need_it() {
    let mut rig = Rig::new();
    // The values in between keep the two keys in different pages.
    for key in ["bad", "a", "b", "c", "d", "e", "f", "good"] {
        rig.put(key, &key.repeat(3000));
    }
    // The newest block of revisions always stays in memory.
    (0..300).for_each(|_| rig.put("other", "v"));
    rig.commit();
    let start_revision = rig.views.load().revision.0 + 1;
    let watch = |rig: &mut Rig, token, key: &'static str, prev_kv| {
        rig.open(token, Method::Watch);
        let create = WatchCreateRequest {
            key: key.into(),
            prev_kv,
            start_revision,
            ..Default::default()
        };
        rig.watch(token, create);
    };
    for (token, key, prev_kv) in [(1, "bad", true), (2, "bad", false), (3, "good", true)] {
        watch(&mut rig, token, key, prev_kv);
    }
    rig.apply_unpublished(|txn| {
        txn.put(b"bad", b"new", LeaseId::NONE);
        txn.put(b"good", b"new", LeaseId::NONE);
    });
    let path = Path::new("/d/db");
    let file = rig.disk.open(path, disk::Open::Read).unwrap();
    let mut bytes = vec![0; 1 << 20];
    file.read_at(&mut bytes, 0).unwrap();
    let at = bytes.windows(9).position(|part| part == b"badbadbad").unwrap();
    rig.disk.flip(path, at as u64 + 100, 1).unwrap();
    rig.disk.set_cold(true);
    rig.hold_jobs = true;
    rig.publish();
    rig.settle();
    // This watcher is still behind when the job finds the damage.
    watch(&mut rig, 4, "bad", false);
    rig.hold_jobs = false;
    assert_eq!(rig.receive::<WatchResponse>(1).1, Some(Err(error::DAMAGED)));
    for token in [2, 3, 4] {
        let events: usize = rig.responses(token).iter().map(|r| r.events.len()).sum();
        assert_eq!(events, 1, "stream {token}");
    }
}

/// etcd issue 17529: if a compaction removes events that a lagging watcher still needs, the watcher must be cancelled
/// instead of skipping them.
#[test]
fn a_watcher_starved_past_a_compaction_is_cancelled() {
    let mut rig = Rig::new();
    rig.open(1, Method::Watch);
    rig.watch(1, everything(WatchCreateRequest::default()));
    let big = "v".repeat(500_000);
    for _ in 0..10 {
        rig.put("k", &big);
    }
    rig.compact(9);
    let responses = rig.responses(1);
    let seen: Vec<i64> = responses
        .iter()
        .flat_map(|r| r.events.iter().map(|e| e.kv.as_ref().unwrap().mod_revision))
        .collect();
    assert!(
        seen.len() < 8 && seen.iter().zip(2..).all(|(a, b)| *a == b),
        "{seen:?}"
    );
    let last = responses.last().unwrap();
    assert!(last.canceled);
    assert_eq!(last.compact_revision, 9);
}

/// Many watchers that keep asking for old revisions must not delay one that has almost caught up.
#[test]
fn watchers_far_behind_do_not_starve_the_others() {
    let mut rig = Rig::new();
    for i in 0..3000 {
        rig.put(&format!("k{}", i % 7), &"v".repeat(500));
    }
    rig.open(1, Method::Watch);
    rig.open(2, Method::Watch);
    let create = |revision| -> Bytes {
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(everything_from(revision))),
        };
        create.encode_to_vec().into()
    };
    rig.front.stream_message(Token(2), create(2900), rig.now);
    let mut seen = 0;
    for turn in 0.. {
        assert!(turn < 60, "{seen} events in {turn} turns");
        rig.front.stream_message(Token(1), create(2), rig.now);
        rig.front.stream_poll(Token(1), usize::MAX, rig.now);
        rig.front.tick(rig.now);
        rig.drain();
        let poll = rig.front.stream_poll(Token(2), usize::MAX, rig.now);
        for frame in poll.frames {
            let response = WatchResponse::decode(Bytes::from(frame.parts.concat())).unwrap();
            seen += response.events.len();
        }
        if seen == 102 {
            break;
        }
    }
}

/// etcd issues 15271, 15274 and 20221: after an installed snapshot, a watcher receives no event twice, misses none, and
/// receives none from before its start revision. etcd issues 8411 and 9281: each watcher is still served.
#[test]
fn watchers_survive_an_installed_snapshot() {
    let mut rig = Rig::new();
    rig.open(1, Method::Watch);
    rig.watch(1, everything(WatchCreateRequest::default()));
    rig.watch(1, everything_from(6));
    rig.watch(1, everything_from(9));
    rig.put("k", "2");
    assert_eq!(rig.responses(1).len(), 4);
    // The frontend never receives the events of revisions 3 to 6, just as when a snapshot is installed.
    for _ in 3..7 {
        rig.apply_unpublished(|txn| {
            txn.put(b"k", b"jumped", LeaseId::NONE);
        });
    }
    rig.store.publish();
    rig.put("k", "7");
    for _ in 8..11 {
        rig.put("k", "more");
    }
    let mut seen = std::collections::BTreeMap::<i64, Vec<i64>>::new();
    for response in rig.responses(1) {
        let revisions = response
            .events
            .iter()
            .map(|e| e.kv.as_ref().unwrap().mod_revision);
        seen.entry(response.watch_id).or_default().extend(revisions);
    }
    assert_eq!(seen[&0], (3..11).collect::<Vec<_>>());
    assert_eq!(seen[&1], (6..11).collect::<Vec<_>>());
    assert_eq!(seen[&2], [9, 10]);
}

/// etcd issue 19179: a watch that starts exactly at the compaction revision receives that revision's event, even if the
/// event is a deletion.
#[test]
fn etcd_19179_a_watch_from_the_compacted_revision_sees_its_deletion() {
    let mut rig = Rig::new();
    rig.put("k", "2");
    rig.apply(|txn| txn.delete_range(b"k", &[]));
    rig.put("other", "4");
    rig.compact(3);
    rig.open(1, Method::Watch);
    rig.watch(1, everything_from(3));
    let events: Vec<(i32, i64)> = rig
        .responses(1)
        .iter()
        .flat_map(|response| &response.events)
        .map(|event| (event.r#type, event.kv.as_ref().unwrap().mod_revision))
        .collect();
    assert_eq!(events, [(1, 3), (0, 4)]);
}

/// A watch without a start revision must not report a put that a client could already have read, even if that put's
/// event hasn't reached the watch hub yet.
#[test]
fn a_watch_from_now_on_starts_after_the_newest_readable_revision() {
    let mut rig = Rig::new();
    rig.open(1, Method::Watch);
    rig.watch(1, everything(WatchCreateRequest::default()));
    rig.apply_unpublished(|txn| {
        txn.put(b"k", b"1", LeaseId::NONE);
    });
    let published = rig.store.publish();
    rig.watch(1, everything(WatchCreateRequest::default()));
    rig.front
        .published(&published.view, Some(&published.events), rig.now);
    let events: Vec<(i64, usize)> = rig
        .responses(1)
        .iter()
        .filter(|r| !r.created)
        .map(|r| (r.watch_id, r.events.len()))
        .collect();
    assert_eq!(events, [(0, 1)]);
}

#[test]
fn an_event_is_encoded_once_for_all_watchers() {
    let mut rig = Rig::new();
    for token in 1..4 {
        rig.open(token, Method::Watch);
        rig.watch(token, everything(WatchCreateRequest::default()));
        rig.responses(token);
    }
    rig.put("k", &"v".repeat(50_000));
    let parts: Vec<Bytes> = (1..4)
        .map(|token| {
            let poll = rig.front.stream_poll(Token(token), usize::MAX, rig.now);
            poll.frames[0]
                .parts
                .iter()
                .max_by_key(|part| part.len())
                .unwrap()
                .clone()
        })
        .collect();
    assert!(parts[0].len() > 50_000);
    assert!(parts.iter().all(|part| part.as_ptr() == parts[0].as_ptr()));
}

#[test]
fn responses_are_fragmented_only_on_request() {
    let mut rig = Rig::new();
    rig.open(1, Method::Watch);
    rig.watch(
        1,
        everything(WatchCreateRequest {
            fragment: true,
            ..Default::default()
        }),
    );
    rig.watch(1, everything(WatchCreateRequest::default()));
    rig.responses(1);
    rig.apply(|txn| {
        for i in 0..30 {
            txn.put(format!("k{i}").as_bytes(), &[b'v'; 100_000], LeaseId::NONE);
        }
    });
    let (fragments, whole): (Vec<_>, Vec<_>) = rig.responses(1).into_iter().partition(|r| r.watch_id == 0);
    assert_eq!(whole.len(), 1);
    assert_eq!(whole[0].events.len(), 30);
    let flags: Vec<bool> = fragments.iter().map(|r| r.fragment).collect();
    assert_eq!(flags, [true, false]);
    assert!(fragments.iter().all(|r| r.encoded_len() < 1_572_864 + 512 * 1024));
}

#[test]
fn closing_a_stream_removes_its_watchers() {
    let mut rig = Rig::new();
    rig.put("k", "v");
    rig.open(1, Method::Watch);
    for start in [0, 1, 100] {
        rig.watch(1, everything_from(start));
    }
    assert!(rig.shared.wants_views(0));
    rig.front.stream_close(Token(1));
    rig.drain();
    assert!(!rig.shared.wants_views(0));
    assert_eq!(rig.front.next_tick(), None);
    rig.put("k", "v");
    assert!(
        rig.outputs
            .iter()
            .all(|output| matches!(output, Output::Wake(Token(1))))
    );
}

#[test]
fn a_watch_id_that_is_in_use_is_refused() {
    let mut rig = Rig::new();
    rig.open(1, Method::Watch);
    for expected in [(7, false), (-1, true)] {
        let create = pb::WatchCreateRequest {
            key: "a".into(),
            watch_id: 7,
            ..Default::default()
        };
        rig.watch(1, create);
        let response = rig.responses(1).remove(0);
        assert_eq!((response.watch_id, response.canceled), expected);
    }
}

/// Applies a put without delivering it, and returns whether the front thread would be woken for it.
fn is_awaited(rig: &mut Rig, key: &[u8]) -> bool {
    rig.apply_unpublished(|txn| {
        txn.put(key, b"v", LeaseId::NONE);
    });
    rig.shared.is_awaited(0, &rig.store.publish().events)
}

#[test]
fn a_front_thread_is_woken_for_every_watched_key() {
    let mut rng = fastrand::Rng::with_seed(1);
    for round in 0..300 {
        let stem = vec![b'x'; [0, 3, 62, 70][round % 4]];
        let mut key = || {
            let tail = (0..rng.usize(1..4)).map(|_| [1, 2, 3, 255][rng.usize(..4)]);
            Vec::from_iter(stem.iter().copied().chain(tail))
        };
        let (start, end) = (
            key(),
            [key(), Vec::new(), vec![0], key(), key()][round % 5].clone(),
        );
        let mut rig = Rig::new();
        rig.open(1, Method::Watch);
        let request = WatchCreateRequest {
            key: start.clone().into(),
            range_end: end.clone().into(),
            ..Default::default()
        };
        rig.watch(1, request);
        for key in std::iter::repeat_with(key).take(40) {
            let is_watched = match &end[..] {
                [] => key == start,
                [0] => key >= start,
                _ => key >= start && key < end,
            };
            assert!(
                !is_watched || is_awaited(&mut rig, &key),
                "{key:?} in {start:?}..{end:?}"
            );
        }
    }
}

#[test]
fn a_front_thread_is_not_woken_for_other_keys_unless_a_read_is_waiting() {
    let mut rig = Rig::new();
    rig.open(1, Method::Watch);
    let pods = WatchCreateRequest {
        key: "/pods/".into(),
        range_end: "/pods0".into(),
        ..Default::default()
    };
    rig.watch(1, pods);
    assert!(is_awaited(&mut rig, b"/pods/a"));
    assert!(!is_awaited(&mut rig, b"/podsecurity/a") && !is_awaited(&mut rig, b"/nodes/a"));
    rig.front.stream_close(Token(1));
    assert!(!is_awaited(&mut rig, b"/pods/a"));

    rig.apply_unpublished(|_| ());
    let get = pb::RangeRequest {
        key: "k".into(),
        ..Default::default()
    };
    assert_eq!(rig.call(2, Method::Range, &get), Outcome::Pending);
    assert!(is_awaited(&mut rig, b"/nodes/a"));
    rig.put("k", "v");
    assert!(rig.reply(2).is_some() && !is_awaited(&mut rig, b"/nodes/a"));
}
