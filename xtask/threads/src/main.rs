//! Concurrency tests for the data structures that the server's threads share. The simulator is single-threaded, so it
//! cannot find races in them.
//!
//! This program compiles the product's source files unchanged against a replacement `std` built on shuttle, which
//! controls when each thread runs. It then runs each scenario under thousands of schedules. A race fails an assertion,
//! and a lost wake-up shows up as a deadlock. `scenarios` lists the tests, and `surroundings` has stubs for the types
//! that the product's files import.

#![allow(dead_code)] // The scenarios use only a part of each file.

#[path = "../../../crates/ops/web/console/src/cache.rs"]
mod cache;
#[path = "../../../crates/net/rafthttp/src/callbacks.rs"]
mod callbacks;
#[path = "../../../crates/core/member/src/raft_stage/catch_up_reader.rs"]
mod catch_up_reader;
#[path = "../../../crates/core/member/src/convert.rs"]
mod convert;
#[path = "../../../crates/net/listener/src/descriptors.rs"]
mod descriptors;
#[path = "../../../crates/programs/server/src/driver/hand_over.rs"]
mod hand_over;
#[path = "../../../crates/programs/server/src/driver/mailbox.rs"]
mod mailbox;
#[path = "../../../crates/net/rafthttp/src/peer.rs"]
mod peer;
#[path = "../../../crates/programs/server/src/driver/peer_queue_budget.rs"]
mod peer_queue_budget;
#[path = "../../../crates/net/rafthttp/src/peer_tasks.rs"]
mod peer_tasks;
#[path = "../../../crates/ops/web/console/src/peers.rs"]
mod peers;
#[path = "../../../crates/programs/server/src/driver/pool.rs"]
mod pool;
#[path = "../../../crates/programs/server/src/requests/grpc/ready_calls.rs"]
mod ready_calls;
#[path = "../../../crates/net/rafthttp/src/receive_budget.rs"]
mod receive_budget;
#[path = "../../../crates/storage/mvcc/src/recent.rs"]
mod recent;
#[path = "../../../crates/net/rafthttp/src/remotes.rs"]
mod remotes;
#[path = "../../../crates/net/rafthttp/src/resolver.rs"]
mod resolver;
#[path = "../../../crates/net/rafthttp/src/send_queue.rs"]
mod send_queue;
#[path = "../../../crates/net/rafthttp/src/shared.rs"]
mod shared;
#[path = "../../../crates/programs/server/src/metrics/single_run.rs"]
mod single_run;
#[path = "../../../crates/programs/server/src/driver/stage.rs"]
mod stage;
#[path = "../../../crates/programs/server/src/driver/timer.rs"]
mod timer;
#[path = "../../../crates/core/member/src/shared/tokens.rs"]
mod tokens;
#[path = "../../../crates/programs/server/src/driver/worker_parker.rs"]
mod worker_parker;

mod background;
mod catch_up;
mod connections;
mod long_turns;
mod real_member;
mod scenarios;
mod surroundings;

use long_turns::LongTurns;
use mvcc::{Rev, RevKey};
use shuttle::scheduler::{PctScheduler, RandomScheduler};
use shuttle::{Config, Runner};
use surroundings::{Driver, clock, dial, headers, message, router, source};

/// The bug depth for shuttle's PCT scheduler, which changes thread priorities fewer than this many times per schedule.
const DEPTH: usize = 4;

fn main() {
    let seed = std::env::args()
        .nth(1)
        .map_or(1, |seed| seed.parse().expect("the seed is a number"));
    let mut config = Config::new();
    config.stack_size = 1 << 20;
    config.silence_warnings = true;
    let word = std::env::args().nth(2).unwrap_or_default();
    for &(name, schedules, scenario) in scenarios::ALL.iter().filter(|(name, ..)| name.contains(&word)) {
        println!("{name}: {schedules} schedules");
        let random = |count| RandomScheduler::new_from_seed(seed, count);
        let priorities = PctScheduler::new_from_seed(seed, DEPTH, schedules / 4);
        Runner::new(LongTurns(random(schedules / 2)), config.clone()).run(scenario);
        Runner::new(random(schedules / 4), config.clone()).run(scenario);
        Runner::new(priorities, config.clone()).run(scenario);
    }
    println!("no violation");
}
