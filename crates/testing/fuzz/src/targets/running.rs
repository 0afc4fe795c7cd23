//! Targets that run a whole member, or its state machine.

use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use api::method::{Method, Shape};
use api::version::ReleaseLine;
use bbolt::{Batch, Db, Wait};
use bytes::Bytes;
use disk::mem::MemDisk;
use listener::route::Route;
use member::frontend::{Context, Credentials};
use member::{Router, ToRaft};
use rafthttp::protobuf::{self, Received};
use state_machine::{Committed, EntryKind, Machine};
use types::{LogIndex, MemberId, Term};

use crate::input::Input;
use crate::node::Node;
use crate::sample::{self, Files, disk_with};

static ONE_MEMBER: LazyLock<Files> = LazyLock::new(sample::written_by_mainstay);
static FIRST_OF_THREE: LazyLock<Files> = LazyLock::new(|| sample::written_by_etcd("3.7-three"));

/// Interprets the input as a list of client calls. No call may stop the member or prevent it from restarting.
pub fn requests(data: &[u8]) {
    let (disk, config) = (disk_with(&*ONE_MEMBER), sample::config(ReleaseLine::V3_7));
    let mut node = Node::start(&disk, &config).unwrap();
    make_calls(&mut node, Input(data));
    assert_eq!(node.fatal(), None);
    drop(node);
    assert_eq!(Node::start(&disk, &config).unwrap().fatal(), None);
}

fn make_calls(node: &mut Node, mut input: Input<'_>) {
    let (mut context, mut streams) = (Context::default(), Vec::new());
    while input.has_more() && node.fatal().is_none() {
        let choice = usize::from(input.byte() % 48);
        match Method::ALL.get(choice).copied() {
            Some(method) if method.shape() == Shape::Unary => {
                node.call(method, input.request(Route::Member(method)), context.clone());
            }
            Some(method) => {
                let open = streams
                    .iter()
                    .find(|(open, _)| *open == method && method.shape() == Shape::Duplex);
                let token = open.map_or_else(|| node.next_token(), |(_, token)| *token);
                if open.is_none() {
                    if node
                        .frontend
                        .stream_open(token, method, context.clone(), node.now)
                        .is_err()
                    {
                        continue;
                    }
                    streams.push((method, token));
                }
                node.frontend
                    .stream_message(token, input.request(Route::Member(method)), node.now);
            }
            None if choice % 2 == 0 => node.advance(Duration::from_secs(input.byte().into())),
            None => {
                let token = input
                    .choose(&[false, true])
                    .then(|| String::from_utf8_lossy(input.bytes()).into());
                let common_name = Some(input.choose(&["root", "a"]).into());
                context.credentials = Some(Arc::new(Credentials { token, common_name }));
            }
        }
        streams.retain(|(_, token)| {
            node.settle();
            let has_ended = node.frontend.stream_poll(*token, 4096, node.now).end.is_some();
            if has_ended {
                node.frontend.stream_close(*token);
            }
            !has_ended
        });
    }
    node.tick();
}

/// Uses the input to change one row in a data file, and then to send requests to a member started on that file. The
/// member is allowed to refuse the file.
pub fn rows(data: &[u8]) {
    let (disk, config) = (disk_with(&*ONE_MEMBER), sample::config(ReleaseLine::V3_7));
    let mut input = Input(data);
    change_row(
        &Db::open(&disk.shared(), &config.db_path(), bbolt::Options::default()).unwrap(),
        &mut input,
    );
    if let Ok(mut node) = Node::start(&disk, &config) {
        make_calls(&mut node, input);
    }
}

fn change_row(db: &Db, input: &mut Input<'_>) {
    let bucket = input.choose(&mvcc::schema::BUCKETS).as_bytes();
    let mut cursor = db.snapshot().cursor(bucket, Wait::Block).unwrap();
    let mut rows: Vec<_> =
        std::iter::successors(cursor.first().unwrap(), |_| cursor.next().unwrap()).collect();
    rows.push(("0".into(), Bytes::new()));
    let (mut key, mut value) = input.choose(&rows);
    let mut batch = Batch::new();
    batch.delete(bucket, key.clone());
    let part = if input.choose(&[false, true]) {
        &mut key
    } else {
        &mut value
    };
    let mut old = Input(part);
    let (kept, _removed) = (old.take(input.byte()), old.take(input.byte()));
    *part = [kept, input.bytes(), old.0].concat().into();
    if !key.is_empty() {
        batch.put(bucket, key, value);
    }
    db.commit(&batch).unwrap();
}

/// The input is a list of raft messages and ticks for one of three members. The member may stop with an error.
pub fn raft(data: &[u8]) {
    let mut input = Input(data);
    let mut node = Node::start(&disk_with(&*FIRST_OF_THREE), &sample::config(ReleaseLine::V3_7)).unwrap();
    let shared = node.member.shared.clone();
    let members: Vec<MemberId> = shared
        .cluster_info()
        .members
        .iter()
        .map(|member| member.id)
        .collect();
    while input.has_more() {
        let (from, kind, term) = (input.choose(&members), input.byte() % 24, input.byte() % 6);
        let bytes = [
            &[0x08, kind, 0x10, 1, 0x20, term][..],
            &input.message("raftpb.Message"),
        ]
        .concat();
        if let Ok(Received::Message(message)) = protobuf::decode(bytes.into()) {
            let message = raft::Message {
                from,
                to: shared.member_id,
                ..message
            };
            node.queue.to_raft(ToRaft::Peer(Box::new(message)));
            node.settle();
        } else {
            (0..10).for_each(|_| node.tick());
        }
    }
}

/// Fuzzes the state machine with committed entries that have bypassed the usual request validation. It may refuse an
/// entry, but must not panic.
pub fn entries(data: &[u8]) {
    let mut input = Input(data);
    let db = Db::open(
        &MemDisk::new().shared(),
        Path::new("/db"),
        bbolt::Options::default(),
    )
    .unwrap();
    let options = state_machine::Options {
        line: input.release_line(),
        cluster_id: 1,
        member_id: MemberId(1),
        quota: state_machine::Quota::from_config(0),
        min_ttl: 2,
        checkpoint_persist: true,
        learners_max: 1,
        seed: None,
    };
    let (store, _) = mvcc::Store::open(db, mvcc::StoreOptions::default()).unwrap();
    let mut machine = Machine::restore(store, options).unwrap();
    for index in (1..).map(LogIndex) {
        let (kind, data) = match input.byte() {
            ..224 => (
                EntryKind::Normal,
                input.message("etcdserverpb.InternalRaftRequest"),
            ),
            _ => (EntryKind::ConfChange, input.message("raftpb.ConfChange")),
        };
        let _ = (
            state_machine::request_id(&data),
            state_machine::minimal_version(index, kind, &data),
        );
        if machine
            .apply(
                &Committed {
                    index,
                    term: Term(1),
                    kind,
                    data,
                },
                |_| true,
            )
            .is_err()
            || !input.has_more()
        {
            return;
        }
        machine.publish();
    }
}
