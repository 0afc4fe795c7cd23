//! A background client for runs without the interop tool. It sends a similar mix of writes through the JSON gateway, but
//! records too little about them for [`crate::Member::verify`].

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::json;

use crate::{pause, post};

const WORKERS: u32 = 4;
const KEYS_PER_WORKER: u32 = 40;
/// How many revisions a compaction leaves.
const REVISIONS_KEPT: i64 = 200;

/// Threads that write to one member until they are stopped or dropped.
pub(crate) struct Load {
    is_over: Arc<AtomicBool>,
    workers: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts to write keys under `load/`, and appends a line to `journal` for each acknowledged request.
    pub(crate) fn start(endpoint: &str, journal: &Path) -> Load {
        let port = endpoint.rsplit(':').next().and_then(|port| port.parse().ok());
        let (port, is_over) = (port.expect("a port"), Arc::new(AtomicBool::new(false)));
        let spawn = |worker| {
            let journal = File::options().create(true).append(true).open(journal);
            let (journal, is_over) = (journal.expect("a file"), is_over.clone());
            thread::spawn(move || write(port, worker, journal, &is_over))
        };
        let workers = (0..WORKERS).map(spawn).collect();
        Load { is_over, workers }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.workers.iter().any(JoinHandle::is_finished)
    }

    /// Waits for the requests that are under way.
    pub(crate) fn end(mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        for worker in self.workers.drain(..) {
            worker.join().expect("the load succeeds");
        }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

fn write(port: u16, worker: u32, mut journal: File, is_over: &AtomicBool) {
    let key = |number: u32| BASE64_STANDARD.encode(format!("load/{worker}/{}", number % KEYS_PER_WORKER));
    let (mut revision, mut lease) = (0, json!(0));
    for step in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
        let value = BASE64_STANDARD.encode(format!("{revision}-").repeat(1 + step as usize % 30));
        let put = |number| json!({"key": key(number), "value": value});
        let (path, request) = match step % 13 {
            0 => ("lease/grant", json!({"TTL": 3600})),
            1 => ("kv/put", json!({"key": key(step), "lease": lease})),
            4 | 8 => ("kv/deleterange", json!({"key": key(step - 2)})),
            5 | 9 => (
                "kv/txn",
                json!({"success": [{"request_put": put(step)}, {"request_put": put(step + 7)}]}),
            ),
            12 if worker == 0 && revision > REVISIONS_KEPT => {
                ("kv/compaction", json!({"revision": revision - REVISIONS_KEPT}))
            }
            _ => ("kv/put", put(step)),
        };
        // The member may be down or without a leader. A test that expects progress waits for lines in the journal.
        let Ok(response) = post(port, path, &request) else {
            pause();
            continue;
        };
        let text = response["header"]["revision"].as_str();
        revision = text.and_then(|text| text.parse().ok()).expect("a revision");
        lease = response.get("ID").cloned().unwrap_or(lease);
        let line = format!("{path} {revision}\n");
        journal
            .write_all(line.as_bytes())
            .expect("the journal is written");
    }
}
