//! Connects the journal stage to PostgreSQL: its requests go to the main connection, and the transfers of snapshots to a
//! thread with a connection of its own.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Instant;

use journal::{Event, Link, Postgres};
use member::{FromJournal, Router, ToJournal, ToRaft, Transfer};

use super::Driver;

/// Dropping it ends both threads.
pub(super) struct JournalLink {
    link: Link,
    transfers: Sender<Box<Transfer>>,
}

impl JournalLink {
    pub(super) fn start(settings: &config::Journal, driver: &Arc<Driver>) -> io::Result<JournalLink> {
        let weak = Arc::downgrade(driver);
        let on_event = Box::new(move |event| {
            let Some(driver) = weak.upgrade() else { return };
            driver.to_raft(ToRaft::Journal(match event {
                Event::Response(result) => FromJournal::Response(result),
                Event::Connected { took } => FromJournal::Connected { took },
                Event::Notified { row } => FromJournal::Notified { row },
            }));
            driver.run_stages();
        });
        let link = Link::start(settings, on_event).map_err(io::Error::other)?;
        let (transfers, queue) = channel();
        let settings = settings.clone();
        let weak = Arc::downgrade(driver);
        let builder = thread::Builder::new().name("snapshots".into());
        builder.spawn(move || run_transfers(&queue, &settings, &weak))?;
        Ok(JournalLink { link, transfers })
    }

    pub(super) fn send(&self, message: ToJournal) {
        match message {
            ToJournal::Request(request, timeout) => self.link.send(*request, timeout),
            // The thread only ends when the member does.
            ToJournal::Transfer(transfer) => drop(self.transfers.send(transfer)),
        }
    }
}

fn run_transfers(queue: &Receiver<Box<Transfer>>, settings: &config::Journal, driver: &Weak<Driver>) {
    for mut transfer in queue {
        let Some(driver) = driver.upgrade() else { return };
        // Connect for each transfer. They are rare, and the database may serve hundreds of members.
        let mut engine = match Postgres::new(settings) {
            Ok(engine) => engine,
            Err(error) => {
                let what = "journal".to_owned();
                let reason = error.message;
                return driver.fail(member::Fatal { what, reason });
            }
        };
        while !driver.closed.load(Ordering::SeqCst) {
            let began = Instant::now();
            if !transfer.step(&mut engine, &*driver) {
                break;
            }
            // Use the database for half of the time at most, since the commits of all members queue behind our chunks.
            if !transfer.is_urgent {
                thread::sleep(began.elapsed());
            }
        }
        driver.run_stages();
    }
}
