//! Tests for watch coalescing, first of `Group` on its own and then through a whole proxy.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use api::mvccpb::event::EventType;
use bytes::Buf;
use hyper::body::Body as _;
use prost::Message;
use types::Revision;

use super::batch::tests::event;
use super::*;
use crate::grpc::reply::Reply;
use crate::grpc::tests::{Call, FakeMember, TestProxy, run};

/// A client stream with one watcher, and its responses.
struct TestClient {
    watcher: Rc<Watcher>,
    reply: Reply,
}

impl TestClient {
    fn new(number: u64, next: i64) -> TestClient {
        TestClient::with_memory(number, next, &Budget::default())
    }

    fn with_memory(number: u64, next: i64, memory: &Budget) -> TestClient {
        let record = CallRecord::new(&Rc::default(), None);
        let outbox = Outbox::new(record, Rc::default(), memory.reserve(Purpose::Responses, 0));
        let stream = ClientStream::new(outbox.clone(), None, false);
        let permit = Reservation::default();
        let watcher = Watcher::new(
            number,
            0,
            &stream,
            Revision(next),
            Options::default(),
            false,
            permit,
        );
        stream.watchers.borrow_mut().insert(0, watcher.clone());
        TestClient {
            watcher,
            reply: Reply::Stream(outbox),
        }
    }

    /// The received responses.
    fn responses(&mut self) -> Vec<WatchResponse> {
        let mut cx = Context::from_waker(Waker::noop());
        let mut received = Vec::new();
        while let Poll::Ready(Some(Ok(frame))) = Pin::new(&mut self.reply).poll_frame(&mut cx) {
            let Ok(mut piece) = frame.into_data() else { break };
            let framed = piece.copy_to_bytes(piece.remaining());
            received.push(WatchResponse::decode(framed.slice(5..)).unwrap());
        }
        received
    }

    fn revisions(&mut self) -> Vec<i64> {
        let events = self.responses().into_iter().flat_map(|response| response.events);
        events.filter_map(|event| Some(event.kv?.mod_revision)).collect()
    }
}

fn span() -> Span {
    Span {
        key: "k".into(),
        range_end: Bytes::new(),
        requires_leader: false,
        token: None,
    }
}

fn group(next: i64) -> Rc<Group> {
    Group::new(span(), Revision(next), &Budget::default(), &Rc::default()).unwrap()
}

fn put(group: &Group, revision: i64, value_len: usize) -> Vec<Rc<Watcher>> {
    let mut event = event(revision, EventType::Put);
    event.kv.as_mut().unwrap().value = vec![0; value_len].into();
    group.deliver(Batch::new(ResponseHeader::default(), vec![event]))
}

#[test]
fn a_late_watcher_receives_each_event_once() {
    let group = group(1);
    let mut early = TestClient::new(1, 1);
    group.join(early.watcher.clone());
    (1..=5).for_each(|revision| assert!(put(&group, revision, 1).is_empty()));
    let mut late = TestClient::new(2, 3);
    let mut future = TestClient::new(3, 7);
    assert!(group.covers(Revision(3)));
    group.join(late.watcher.clone());
    group.join(future.watcher.clone());
    (6..=8).for_each(|revision| assert!(put(&group, revision, 1).is_empty()));
    assert_eq!(early.revisions(), [1, 2, 3, 4, 5, 6, 7, 8]);
    assert_eq!(late.revisions(), [3, 4, 5, 6, 7, 8]);
    assert_eq!(future.revisions(), [7, 8]);
    // These large events push the oldest ones out of the group's history, so a watcher can no longer join at revision
    // 3.
    (9..=12).for_each(|revision| drop(put(&group, revision, 100 << 10)));
    assert!(!group.covers(Revision(3)) && group.covers(Revision(12)));
}

#[test]
fn a_client_pays_for_its_share_of_an_event_until_it_falls_behind() {
    let memory = Budget::new(32 << 20);
    let group = Group::new(span(), Revision(1), &memory, &Rc::default()).unwrap();
    let join = |number| {
        let connection = memory.child();
        connection.log_in();
        let client = TestClient::with_memory(number, 1, &connection);
        group.join(client.watcher.clone());
        client
    };
    let mut clients: Vec<TestClient> = (0..40).map(join).collect();
    put(&group, 1, 1 << 20);
    assert_eq!((memory.used() >> 20, memory.evictions()), (2, 0));
    let slow = clients.pop().unwrap();
    assert!((25 << 10..30 << 10).contains(&slow.watcher.stream.outbox.budget().used()));
    clients
        .iter_mut()
        .for_each(|client| assert_eq!(client.revisions(), [1]));
    assert_eq!(put(&group, 2, 1).len(), 1);
    assert!(slow.watcher.stream.outbox.budget().used() > 1 << 20);
}

#[test]
fn a_slow_client_leaves_the_group_without_losing_an_event() {
    let group = group(1);
    let (mut fast, mut slow) = (TestClient::new(1, 1), TestClient::new(2, 1));
    group.join(fast.watcher.clone());
    group.join(slow.watcher.clone());
    assert!(put(&group, 1, 2 << 20).is_empty());
    assert!(!group.has_room());
    assert_eq!(fast.revisions(), [1]);
    assert!(group.has_room());
    let left = put(&group, 2, 1);
    assert_eq!(left.iter().map(|watcher| watcher.number).collect::<Vec<_>>(), [2]);
    assert_eq!((fast.revisions(), group.len()), (vec![2], 1));
    assert_eq!((slow.revisions(), slow.watcher.next()), (vec![1], Revision(2)));
    // The slow watcher can rejoin, because the event that it missed is still in the group's history.
    group.join(slow.watcher.clone());
    assert_eq!(slow.revisions(), [2]);
}

#[test]
fn a_progress_response_waits_for_all_watchers_of_the_client() {
    let groups = [group(1), group(1)];
    let mut client = TestClient::new(1, 1);
    let stream = client.watcher.stream.clone();
    let permit = Reservation::default();
    let other = Watcher::new(2, 1, &stream, Revision(1), Options::default(), true, permit);
    stream.watchers.borrow_mut().insert(1, other.clone());
    groups[0].join(client.watcher.clone());
    groups[1].join(other);
    stream.request_progress();
    assert!(groups.iter().all(|group| group.wants_progress.take()));
    let header = |revision| ResponseHeader {
        revision,
        ..ResponseHeader::default()
    };
    groups[0].progress(&header(9), true);
    assert_eq!(client.responses(), []);
    groups[1].progress(&header(7), true);
    let responses = client.responses();
    let found = responses
        .iter()
        .map(|response| (response.watch_id, response.header));
    assert_eq!(found.collect::<Vec<_>>(), [(NO_WATCH_ID, Some(header(7)))]);
    // A periodic progress notification only goes to watchers that have enabled progress notifications.
    groups.iter().for_each(|group| group.progress(&header(10), false));
    let ids: Vec<i64> = client
        .responses()
        .iter()
        .map(|response| response.watch_id)
        .collect();
    assert_eq!(ids, [1]);

    // The client receives event 11 while its progress request is pending. It must not get a progress response for
    // revision 10, because resuming from there would deliver event 11 twice.
    stream.request_progress();
    groups[0].progress(&header(10), true);
    put(&groups[0], 11, 1);
    assert_eq!(client.revisions(), [11]);
    groups[1].progress(&header(11), true);
    assert_eq!(client.responses(), []);

    // There is also no progress response if a watcher was created after the progress request. Resuming from the
    // reported revision would skip events for a watcher that starts at 1, and be too early for one that starts at 100.
    for start in [1, 100] {
        stream.request_progress();
        let permit = Reservation::default();
        let late = Watcher::new(3, 2, &stream, Revision(start), Options::default(), false, permit);
        stream.watchers.borrow_mut().insert(2, late);
        groups.iter().for_each(|group| group.progress(&header(11), true));
        assert_eq!(client.responses(), []);
        stream.watchers.borrow_mut().remove(&2);
    }

    // The progress response says nothing about a canceled watcher, so the client must receive the cancellation first.
    stream.request_progress();
    groups[0].progress(&header(12), true);
    stream.end_watcher(&WatchResponse {
        watch_id: 1,
        ..WatchResponse::default()
    });
    let ids = client.responses().into_iter().map(|response| response.watch_id);
    assert_eq!(ids.collect::<Vec<_>>(), [1, NO_WATCH_ID]);
}

#[test]
fn a_group_gets_a_turn_although_another_one_has_filled_the_queue_again() {
    run(async {
        let member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let watches = Watches::new(proxy.services.store.clone(), Budget::default(), Rc::default());
        let (busy, quiet, mut client) = (group(1), group(1), TestClient::new(1, 1));
        let permit = Reservation::default();
        let stream = client.watcher.stream.clone();
        quiet.join(Watcher::new(
            2,
            1,
            &stream,
            Revision(1),
            Options::default(),
            false,
            permit,
        ));
        busy.join(client.watcher.clone());
        put(&busy, 1, 2 << 20);
        let mut waiting = std::pin::pin!(watches.wait_for_room(&quiet));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(waiting.as_mut().poll(&mut cx).is_pending());
        assert_eq!(client.revisions(), [1]);
        put(&busy, 2, 2 << 20);
        watches.room.notify_waiters();
        assert!(waiting.poll(&mut cx).is_ready());
    });
}

#[test]
fn of_two_clients_without_room_the_slower_one_leaves_the_group() {
    let (group, frozen, slow) = (group(1), TestClient::new(1, 1), TestClient::new(2, 2));
    group.join(frozen.watcher.clone());
    put(&group, 1, 2 << 20);
    let outbox = &slow.watcher.stream.outbox;
    outbox.push(listener::framing::Piece::new(vec![0; 1 << 20].into()));
    group.join(slow.watcher.clone());
    assert!(!group.has_room());
    let left = put(&group, 2, 1);
    assert_eq!(left.iter().map(|watcher| watcher.number).collect::<Vec<_>>(), [1]);
}

#[test]
fn a_new_watcher_wakes_a_group_whose_clients_are_all_too_slow() {
    let (group, slow, new) = (group(1), TestClient::new(1, 1), TestClient::new(2, 2));
    let is_woken = || {
        let notified = std::pin::pin!(group.changed.notified());
        notified.poll(&mut Context::from_waker(Waker::noop())).is_ready()
    };
    group.join(slow.watcher.clone());
    put(&group, 1, 2 << 20);
    is_woken();
    assert!(!group.has_room() && !is_woken());
    group.join(new.watcher.clone());
    assert!(group.has_room() && is_woken());
}

#[test]
fn watch_ids_are_chosen_by_the_client_or_counted() {
    let client = TestClient::new(1, 1);
    let stream = &client.watcher.stream;
    assert_eq!(stream.take_id(5), Some(5));
    assert_eq!([0, 0].map(|_| stream.take_id(0)), [Some(1), Some(2)]);
    stream.watchers.borrow_mut().remove(&0);
    assert_eq!(stream.take_id(0), Some(3));
    stream.watchers.borrow_mut().insert(5, client.watcher.clone());
    assert_eq!(stream.take_id(5), None);
}

#[test]
fn all_watchers_of_a_group_share_an_event() {
    let metrics = Rc::<Metrics>::default();
    let group = Group::new(span(), Revision(1), &Budget::default(), &metrics).unwrap();
    let mut clients: Vec<TestClient> = (0..10_000).map(|number| TestClient::new(number, 1)).collect();
    clients
        .iter()
        .for_each(|client| group.join(client.watcher.clone()));
    assert_eq!(metrics.watchers_shared.get(), 9_999);
    assert!(put(&group, 1, 1000).is_empty());
    let mut cx = Context::from_waker(Waker::noop());
    let mut event_address = |client: &mut TestClient| match Pin::new(&mut client.reply).poll_frame(&mut cx) {
        Poll::Ready(Some(Ok(frame))) => {
            let mut piece = frame.into_data().unwrap();
            // Skip the small header chunks to reach the event, which is the last chunk of the message.
            while piece.chunk().len() < 1000 {
                piece.advance(piece.chunk().len());
            }
            piece.chunk().as_ptr()
        }
        _ => panic!("the client has no event"),
    };
    let first = event_address(&mut clients[0]);
    assert!(
        clients[1..]
            .iter_mut()
            .all(|client| event_address(client) == first)
    );
    clients.iter().for_each(|client| group.leave(&client.watcher));
    assert_eq!(metrics.watchers_shared.get(), 0);
}

#[test]
fn past_events_of_all_groups_share_a_limit() {
    let memory = Budget::new(1 << 20);
    let groups = [(); 2].map(|()| Group::new(span(), Revision(1), &memory, &Rc::default()).unwrap());
    groups.iter().for_each(|group| drop(put(group, 2, 1)));
    let rest = memory.reserve(
        Purpose::Events,
        memory.limit() / 16 - memory.total_for(Purpose::Events),
    );
    // With the history budget used up, a group drops its own old events to make room for a new one.
    put(&groups[0], 3, 1);
    assert_eq!([2, 3].map(|next| groups[0].covers(Revision(next))), [false, true]);
    put(&groups[0], 4, 1000);
    assert_eq!([4, 5].map(|next| groups[0].covers(Revision(next))), [false, true]);
    assert!(groups[1].covers(Revision(2)));
    drop(rest);
    put(&groups[0], 5, 1000);
    assert!(groups[0].covers(Revision(5)));
}

/// The stream of a client that watches the key.
struct Client(client::Stream);

impl Client {
    /// Starts a watch at `start_revision`, while the current revision is 5. `member` answers the permission check.
    async fn watch(
        proxy: &TestProxy,
        member: &mut FakeMember,
        headers: &[(&str, &str)],
        start_revision: i64,
    ) -> Client {
        let mut client = Client(proxy.open(Method::Watch, headers).await);
        let created = client.add(member, start_revision).await;
        assert!(created.created && !created.canceled, "{created:?}");
        client
    }

    fn create(&mut self, start_revision: i64) {
        let create = WatchCreateRequest {
            key: "k".into(),
            start_revision,
            ..WatchCreateRequest::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        self.0.send(&WatchRequest { request_union }).unwrap();
    }

    async fn add(&mut self, member: &mut FakeMember, start_revision: i64) -> WatchResponse {
        self.create(start_revision);
        let current = RangeResponse {
            header: header(5),
            ..RangeResponse::default()
        };
        let _: RangeRequest = member.answer(Method::Range, &current).await;
        self.next().await.unwrap()
    }

    async fn next(&mut self) -> Result<WatchResponse, Status> {
        let response = self.0.next().await?;
        Ok(WatchResponse::decode(response.unwrap()).unwrap())
    }

    /// The revision of the next event.
    async fn event(&mut self) -> i64 {
        let response = self.next().await.unwrap();
        let kv = response.events[0].kv.as_ref();
        kv.unwrap().mod_revision
    }
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

/// Waits for the proxy to open a watch with an explicit start revision, and returns the call and that revision. If the
/// proxy first tries a watch without a start revision, the fake member reports a much later revision. That forces the
/// proxy to retry with an explicit one.
async fn watched(member: &mut FakeMember) -> (Call, i64) {
    match next_watch(member).await {
        (mut call, 0) => {
            send_created(&mut call, 1000);
            next_watch(member).await
        }
        from_revision => from_revision,
    }
}

fn send_created(watch: &mut Call, revision: i64) {
    watch.respond(&WatchResponse {
        header: header(revision),
        created: true,
        ..WatchResponse::default()
    });
}

async fn next_watch(member: &mut FakeMember) -> (Call, i64) {
    let mut call = member.call(Method::Watch).await;
    let request: WatchRequest = call.request().await;
    let Some(RequestUnion::CreateRequest(create)) = request.request_union else {
        panic!("not a new watch: {request:?}");
    };
    assert_eq!(create.key, "k");
    (call, create.start_revision)
}

fn send_event(watch: &mut Call, revision: i64) {
    watch.respond(&WatchResponse {
        header: header(revision),
        events: vec![event(revision, EventType::Put)],
        ..WatchResponse::default()
    });
}

#[test]
fn watches_go_on_after_the_loss_of_their_member() {
    run(async {
        let mut member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let mut client = Client::watch(&proxy, &mut member, &[("hasleader", "true")], 0).await;
        let (mut watch, start) = watched(&mut member).await;
        assert_eq!(start, 6);
        send_event(&mut watch, 7);
        assert_eq!(client.event().await, 7);
        // Send a progress notification and then an event. Once the client has the event, we know that the proxy has
        // handled both.
        watch.respond(&WatchResponse {
            header: header(20),
            ..WatchResponse::default()
        });
        send_event(&mut watch, 21);
        assert_eq!(client.event().await, 21);
        watch.respond(&WatchResponse {
            header: header(30),
            ..WatchResponse::default()
        });
        watch.end(Err(Status::new(Code::Unavailable, "the member stops")));
        let (_lost, start) = watched(&mut member).await;
        assert_eq!(start, 31, "older revisions may be compacted");
        member.disconnect();
        let (mut watch, _) = watched(&mut member).await;
        send_event(&mut watch, 32);
        assert_eq!(client.event().await, 32);
    });
}

#[test]
fn a_busy_member_does_not_end_a_new_watch_for_good() {
    run(async {
        let mut member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let mut client = Client(proxy.open(Method::Watch, &[]).await);
        client.create(0);
        (member.call(Method::Range).await).end(Err(REQUEST_TOO_MANY_REQUESTS));
        assert_eq!(client.next().await.unwrap_err().code, Code::Unavailable);
    });
}

#[test]
fn only_clients_that_require_a_leader_learn_that_there_is_none() {
    run(async {
        let mut member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let mut requiring = Client::watch(&proxy, &mut member, &[("hasleader", "true")], 0).await;
        let (watch, _) = watched(&mut member).await;
        watch.end(Err(NO_LEADER));
        assert_eq!(requiring.next().await, Err(NO_LEADER));
        let mut other = Client::watch(&proxy, &mut member, &[], 0).await;
        let (watch, _) = watched(&mut member).await;
        watch.end(Err(NO_LEADER));
        let (mut watch, _) = watched(&mut member).await;
        send_event(&mut watch, 6);
        assert_eq!(other.event().await, 6);
    });
}

#[test]
fn a_watch_moves_on_from_a_member_without_a_leader() {
    run(async {
        let mut member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let twice = [member.config().endpoints, member.config().endpoints].concat();
        proxy.services.store.members.set_endpoints(&twice);
        let mut client = Client::watch(&proxy, &mut member, &[("hasleader", "true")], 0).await;
        for _ in 0..2 * LEADER_ATTEMPTS {
            let (mut watch, _) = next_watch(&mut member).await;
            send_created(&mut watch, 5);
            watch.end(Err(NO_LEADER));
        }
        // This member's revision is ahead of the group, so a watch without a start revision would skip events. All
        // further attempts must start explicitly at revision 6.
        let (mut ahead, _) = next_watch(&mut member).await;
        send_created(&mut ahead, 1000);
        for _ in 0..=LEADER_ATTEMPTS {
            let (watch, start) = next_watch(&mut member).await;
            assert_eq!(start, 6);
            watch.end(Err(NO_LEADER));
        }
        assert_eq!(client.next().await, Err(NO_LEADER));
    });
}

#[test]
fn a_request_for_progress_is_repeated_if_the_member_ignores_it() {
    run(async {
        let mut member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let mut client = Client::watch(&proxy, &mut member, &[], 0).await;
        let (mut watch, _) = watched(&mut member).await;
        let request_union = Some(RequestUnion::ProgressRequest(Default::default()));
        let request = WatchRequest { request_union };
        client.0.send(&request).unwrap();
        for _ in ["ignored", "repeated"] {
            assert_eq!(watch.request::<WatchRequest>().await, request);
        }
        watch.respond(&WatchResponse {
            header: header(9),
            watch_id: NO_WATCH_ID,
            ..WatchResponse::default()
        });
        assert_eq!(client.next().await.unwrap().header, header(9));
    });
}

#[test]
fn an_expired_token_ends_only_the_watches_of_its_clients() {
    run(async {
        let mut member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let mut expired = Client::watch(&proxy, &mut member, &[("token", "old")], 0).await;
        let (mut watch, _) = watched(&mut member).await;
        assert_eq!(watch.token.as_deref(), Some("old"));
        let mut valid = Client::watch(&proxy, &mut member, &[("token", "new")], 0).await;
        let (mut other, _) = watched(&mut member).await;
        assert_eq!(other.token.as_deref(), Some("new"));
        let reason = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
        watch.respond(&WatchResponse {
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..WatchResponse::default()
        });
        // `Unavailable` makes the client reconnect and fetch a new token.
        let ended = expired.next().await.unwrap_err();
        assert_eq!((ended.code, &*ended.message), (Code::Unavailable, reason));
        send_event(&mut other, 6);
        assert_eq!(valid.event().await, 6);
    });
}

#[test]
fn a_compaction_ends_only_watches_that_need_older_events() {
    run(async {
        let mut member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let mut current = Client::watch(&proxy, &mut member, &[], 0).await;
        let (mut watch, _) = watched(&mut member).await;
        let mut future = Client::watch(&proxy, &mut member, &[], 100).await;
        watch.respond(&WatchResponse {
            canceled: true,
            compact_revision: 50,
            ..WatchResponse::default()
        });
        let canceled = current.next().await.unwrap();
        assert!(
            canceled.canceled && canceled.compact_revision == 50,
            "{canceled:?}"
        );
        let (mut watch, start) = watched(&mut member).await;
        assert_eq!(start, 100);
        send_event(&mut watch, 100);
        assert_eq!(future.event().await, 100);
    });
}

/// Members send no progress notifications to a watch that starts at a future revision, so the proxy omits the start
/// revision when it safely can.
#[test]
fn a_current_group_watches_from_now_unless_that_skips_a_revision() {
    run(async {
        for member_revision in [4, 5, 6] {
            let mut member = FakeMember::start(1000).await;
            let proxy = TestProxy::start(&member, "").await;
            let mut client = Client::watch(&proxy, &mut member, &[], 0).await;
            let (mut watch, mut start) = next_watch(&mut member).await;
            assert_eq!(start, 0);
            send_created(&mut watch, member_revision);
            if member_revision == 6 {
                (watch, start) = next_watch(&mut member).await;
                assert_eq!(start, 6);
            }
            ((member_revision + 1).min(6)..=6).for_each(|revision| send_event(&mut watch, revision));
            assert_eq!(client.event().await, 6);
        }
    });
}

#[test]
fn a_slow_client_needs_no_revision_between_two_events() {
    run(async {
        let mut member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let (group, mut fast, slow) = (group(1), TestClient::new(1, 1), TestClient::new(2, 1));
        group.join(fast.watcher.clone());
        group.join(slow.watcher.clone());
        put(&group, 1, 2 << 20);
        assert_eq!(fast.revisions(), [1]);
        let response = WatchResponse {
            events: vec![event(90, EventType::Put)],
            ..WatchResponse::default()
        };
        proxy.services.watches.header.set(header(90).unwrap());
        proxy.services.watches.receive(&group, response);
        assert_eq!(watched(&mut member).await.1, 90);
    });
}

#[test]
fn a_new_watcher_receives_no_event_from_before_a_restore() {
    run(async {
        let mut member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let mut old = Client::watch(&proxy, &mut member, &[], 0).await;
        let (mut watch, _) = watched(&mut member).await;
        send_event(&mut watch, 9);
        assert_eq!(old.event().await, 9);
        member.disconnect();
        let (mut watch, _) = watched(&mut member).await;
        send_created(&mut watch, 5);
        // Once the client has this event, we know that the proxy has also handled the `created` response before it.
        send_event(&mut watch, 10);
        assert_eq!(old.event().await, 10);
        let mut new = Client::watch(&proxy, &mut member, &[], 0).await;
        let (mut own, _) = watched(&mut member).await;
        send_event(&mut own, 6);
        assert_eq!(new.event().await, 6);
    });
}

#[test]
fn new_watches_are_refused_without_memory_for_them() {
    run(async {
        let mut member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let mut client = Client::watch(&proxy, &mut member, &[], 0).await;
        let (mut watch, _) = watched(&mut member).await;
        let watches = &proxy.services.watches;
        // Use up enough memory that a new group can't be created, while small client connections still work.
        let rest = watches
            .memory
            .reserve(Purpose::Events, watches.memory.limit() / 4 * 3);
        // This watcher starts in the past, so it needs a group of its own.
        let refused = client.add(&mut member, 1).await;
        assert!(refused.created && refused.canceled, "{refused:?}");
        assert_eq!(refused.cancel_reason, "etcdserver: too many requests");
        // Existing watches go on.
        send_event(&mut watch, 6);
        assert_eq!(client.event().await, 6);
        // A slow client has to move to a new group. There is no memory for one, so its stream is closed.
        let mut slow = TestClient::new(1, 7);
        watches.separate(&span(), vec![slow.watcher.clone()], Revision(7));
        let mut cx = Context::from_waker(Waker::noop());
        let Poll::Ready(Some(Ok(frame))) = Pin::new(&mut slow.reply).poll_frame(&mut cx) else {
            panic!("the stream goes on");
        };
        assert_eq!(frame.into_trailers().unwrap()["grpc-status"], "14");
        drop(rest);
        assert!(client.add(&mut member, 0).await.created);
    });
}

#[test]
fn a_stream_has_a_limited_number_of_watchers() {
    run(async {
        let member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let mut client = TestClient::new(1, 1);
        let stream = client.watcher.stream.clone();
        let ids = 1..i64::try_from(STREAM_WATCHERS_MAX).unwrap() - 1;
        let watchers = ids.map(|id| (id, client.watcher.clone()));
        stream.watchers.borrow_mut().extend(watchers);
        let request = WatchCreateRequest::default();
        for id in [-1, -2] {
            let watches = &proxy.services.watches;
            watches.add(&stream, id, &request, ResponseHeader::default());
        }
        let responses = client.responses();
        assert_eq!([0, 1].map(|at| responses[at].canceled), [false, true]);
    });
}
