//! Small data directories, as bytes in memory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use api::etcdserverpb::PutRequest;
use api::method::Method;
use api::version::ReleaseLine;
use disk::mem::MemDisk;
use disk::{Disk, Open, RealDisk};
use member::Config;
use member::frontend::Context;
use prost::Message;

use crate::node::{Node, request};

/// The content of each file.
pub type Files = BTreeMap<PathBuf, Vec<u8>>;

/// The settings of a member that fills WAL segments and takes snapshots after few entries.
pub fn config(line: ReleaseLine) -> Config {
    Config {
        data_dir: "/data".into(),
        line,
        segment_bytes: 3072,
        snapshot_count: 30,
        fronts: 1,
        ..Config::default()
    }
}

/// A disk with these files.
pub fn disk_with(files: impl IntoIterator<Item = (impl AsRef<Path>, impl AsRef<[u8]>)>) -> MemDisk {
    let disk = MemDisk::new();
    for (path, bytes) in files {
        disk.create_dir_all(&disk::parent(path.as_ref())).unwrap();
        let file = disk.open(path.as_ref(), Open::CreateNew).unwrap();
        file.write_at(bytes.as_ref(), 0).unwrap();
    }
    disk
}

/// One of the directories in `crates/core/member/tests/golden`.
pub fn written_by_etcd(name: &str) -> Files {
    read_files(
        &RealDisk,
        &Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../core/member/tests/golden")
            .join(name),
    )
}

/// Builds a sample data directory by running a member and then killing it. The directory has several WAL segments, a
/// snapshot file, branch and overflow pages, a lease, a user and a compaction. Some acknowledged writes are only in the
/// WAL.
pub fn written_by_mainstay() -> Files {
    let (disk, config) = (MemDisk::new(), config(ReleaseLine::V3_7));
    disk.create_dir_all(&config.snap_dir()).unwrap();
    let small_pages = bbolt::Options {
        page_size: Some(1024),
        ..bbolt::Options::default()
    };
    drop(bbolt::Db::open(&disk.shared(), &config.db_path(), small_pages).unwrap());
    let mut node = Node::start(&disk, &config).unwrap();
    let call =
        |node: &mut Node, method, request| node.call(method, request, Context::default()).unwrap().unwrap();
    let put = |node: &mut Node, number: usize| {
        let put = PutRequest {
            key: ["a", "b", "c", "d", "k"][number % 5].into(),
            value: format!("value {number}")
                .repeat(if number == 9 { 150 } else { 1 })
                .into(),
            lease: (number == 20).into(),
            ..PutRequest::default()
        };
        call(node, Method::Put, put.encode_to_vec().into());
    };
    (0..50).for_each(|_| node.tick());
    (0..12).for_each(|number| put(&mut node, number));
    for (method, json) in [
        (Method::LeaseGrant, r#"{"ID":1,"TTL":60}"#),
        (Method::RoleAdd, r#"{"name":"root"}"#),
        (
            Method::RoleGrantPermission,
            r#"{"name":"root","perm":{"key":"YQ=="}}"#,
        ),
        (
            Method::UserAdd,
            r#"{"name":"root","options":{"no_password":true}}"#,
        ),
        (Method::UserGrantRole, r#"{"user":"root","role":"root"}"#),
        (Method::DeleteRange, r#"{"key":"Yg=="}"#),
        (Method::Compact, r#"{"revision":6,"physical":true}"#),
    ] {
        call(&mut node, method, request(method, json));
    }
    for number in 12..22 {
        put(&mut node, number);
        node.tick();
    }
    (22..25).for_each(|number| put(&mut node, number));
    let mut files = read_files(&disk, &config.member_dir());
    let data_file = files.get_mut(&config.db_path()).unwrap();
    data_file.truncate(node.member.views.load().db.size() as usize);
    files
}

fn read_files(disk: &dyn Disk, member_dir: &Path) -> Files {
    let mut files = Files::new();
    for folder in ["snap", "wal"].map(Path::new) {
        for entry in disk.list(&member_dir.join(folder)).unwrap() {
            let path = folder.join(entry.name);
            let file = disk.open(&member_dir.join(&path), Open::Read).unwrap();
            let mut bytes = vec![0; file.len().unwrap() as usize];
            file.read_at(&mut bytes, 0).unwrap();
            files.insert(Path::new("/data/member").join(path), bytes);
        }
    }
    // Drop the preallocated next WAL segment. It is empty, and a starting member deletes it anyway.
    files.retain(|path, _| path.extension() != Some("tmp".as_ref()));
    files
}
