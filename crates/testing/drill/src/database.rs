//! The steps that happen to a journal's PostgreSQL. Each begins by ending the fault before it.

use std::time::Duration;

use local_postgres::{Cluster, OldPrimary, Session};

use crate::excuses;
use crate::world::World;

/// A fault that lasts.
pub enum Fault {
    /// A trigger runs before each append.
    Trigger,
    Lock(#[expect(dead_code, reason = "the lock ends with its session")] Session),
    /// This standby has been promoted, although the primary is well.
    SecondPrimary(usize),
}

pub fn take(world: &mut World, verb: &str) {
    let Some(postgres) = &mut world.postgres else {
        return;
    };
    let primary = postgres.primary();
    match world.database_fault.take() {
        Some(Fault::Trigger) => {
            postgres.set(primary, "pre_auth_delay", "0").expect("set");
            postgres
                .sql(primary, "DROP FUNCTION fault CASCADE")
                .expect("dropped");
        }
        Some(Fault::SecondPrimary(server)) => postgres.rebuild(server).expect("a new standby"),
        Some(Fault::Lock(_)) | None => {}
    }
    let standby = postgres.standbys()[0];
    match verb {
        "mend-postgres" => {}
        "fail-over-postgres" => {
            let old = postgres.fail_over(OldPrimary::Killed).expect("a failover");
            postgres.rebuild(old).expect("a new standby");
        }
        // The database goes back by two seconds.
        "restore-postgres" => {
            postgres.detach(standby).expect("detached");
            std::thread::sleep(Duration::from_secs(2));
            postgres.fail_over_to_lagging(standby).expect("a failover");
            world.record_loss(0..=world.client.sent(), excuses::DATABASE_RESTORED);
            world.all().for_each(|at| world.doubt(at));
        }
        // The servers share a file system, so we only raise the error that a full disk would.
        "fill-postgres" => {
            world.database_fault = trigger(
                postgres,
                "RAISE 'No space left on device' USING ERRCODE = 'disk_full'",
            );
        }
        "slow-postgres" => {
            world.database_fault = trigger(postgres, "PERFORM pg_sleep(0.1)");
            let mut session = postgres.session(primary).expect("a session");
            postgres.set(primary, "pre_auth_delay", "2").expect("set");
            let disconnect =
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'mainstay'";
            session.sql(disconnect).expect("disconnected");
        }
        "lock-postgres" => {
            let mut session = postgres.session(primary).expect("a session");
            session
                .sql("BEGIN; LOCK TABLE mainstay.log IN EXCLUSIVE MODE")
                .expect("locked");
            world.database_fault = Some(Fault::Lock(session));
        }
        "promote-standby" => {
            postgres.sql(standby, "SELECT pg_promote()").expect("promoted");
            world.database_fault = Some(Fault::SecondPrimary(standby));
        }
        _ => unreachable!("{verb} has no action"),
    }
}

fn trigger(postgres: &Cluster, statement: &str) -> Option<Fault> {
    let script = format!(
        "CREATE FUNCTION fault() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {statement}; RETURN NEW; END $$;
         CREATE TRIGGER fault BEFORE INSERT ON mainstay.log FOR EACH ROW EXECUTE FUNCTION fault()"
    );
    postgres.sql(postgres.primary(), &script).expect("a trigger");
    Some(Fault::Trigger)
}
