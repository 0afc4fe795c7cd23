//! The ways in which PostgreSQL can seem to have stored a row that a failover would lose, or can stall all writers.

use std::thread;
use std::time::Duration;

use journal::{Event, Postgres};
use journal_protocol::{Engine, ErrorKind, Founding, Response, Upload};
use local_postgres::{Cluster, OldPrimary};
use types::{ClusterId, Lookup};

use crate::support::{LONG, Member, assert_fails, create, eventually, first, single, start};

const WAITING: &str = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";

fn start_with_member(standbys: usize) -> (Cluster, config::Journal, Member) {
    let cluster = start(standbys);
    let journal = config::Journal::new(cluster.url());
    create(&journal).unwrap();
    let member = Member::join(&journal, 1);
    (cluster, journal, member)
}

/// Makes commits wait although a standby is connected.
fn ignore_standbys(cluster: &Cluster) {
    cluster.set(0, "synchronous_standby_names", "nobody").unwrap();
    let is_ignored = "SELECT bool_and(sync_state = 'async') FROM pg_stat_replication";
    cluster.wait_until(0, is_ignored).unwrap();
}

fn waiting(cluster: &Cluster) -> usize {
    let count = cluster.sql(0, &format!("SELECT count(*) {WAITING}"));
    count.unwrap().parse().unwrap()
}

/// Checks that the member's request becomes the `count`th commit on server 0 that waits for a standby.
#[track_caller]
fn assert_waits(cluster: &Cluster, member: &Member, count: usize) {
    eventually("a commit waits for a standby", || {
        let response = member
            .events
            .try_iter()
            .find(|event| matches!(event, Event::Response(_)));
        assert_eq!(response, None, "no standby has acknowledged it");
        waiting(cluster) == count
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_cancelled_wait_for_a_standby_fails_the_round() {
    let (cluster, _, member) = start_with_member(1);
    cluster.detach(1).unwrap();
    member.send_round(Some("a"), LONG);
    assert_waits(&cluster, &member, 1);
    cluster
        .sql(0, &format!("SELECT pg_cancel_backend(pid) {WAITING}"))
        .unwrap();
    assert_fails(member.response(), "canceling wait for synchronous replication");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn an_upload_cannot_outrun_the_standbys() {
    let (cluster, journal, _) = start_with_member(1);
    ignore_standbys(&cluster);
    let upload = thread::spawn(move || {
        let mut engine = Postgres::new(&journal)?;
        Upload::begin(&mut engine, 2, first())?.put(&mut engine, b"a chunk")
    });
    eventually("the chunk waits for a standby", || {
        assert!(!upload.is_finished());
        waiting(&cluster) == 1
    });
    cluster.set(0, "synchronous_standby_names", "*").unwrap();
    upload.join().unwrap().unwrap();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_row_that_a_restart_has_made_visible_still_waits_for_a_standby() {
    let (mut cluster, journal, mut member) = start_with_member(1);
    ignore_standbys(&cluster);
    member.send_round(Some("a"), LONG);
    assert_waits(&cluster, &member, 1);
    cluster.restart(0).unwrap();
    member.response().unwrap_err();
    cluster
        .wait_until(0, "SELECT count(*) = 1 FROM pg_stat_replication")
        .unwrap();
    assert_eq!(
        cluster.sql(0, "SELECT max(number) FROM mainstay.log").unwrap(),
        "1"
    );

    member.send_resume(LONG);
    assert_waits(&cluster, &member, 1);
    let export = thread::spawn(move || Postgres::new(&journal)?.rows(&first()));
    eventually("the export waits too", || {
        assert!(!export.is_finished());
        waiting(&cluster) == 2
    });
    cluster.set(0, "synchronous_standby_names", "*").unwrap();
    assert!(matches!(member.response().unwrap(), Response::Resumed { .. }));
    assert_eq!(export.join().unwrap().unwrap().unwrap().rows[0].data, "a");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_failover_in_the_middle_of_a_long_wal_record_ends() {
    let (mut cluster, _, mut member) = start_with_member(2);
    // A backend writes the full segments of a long record, and leaves the rest to the WAL writer.
    let writer = cluster.sql(
        0,
        "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'",
    );
    let stop = std::process::Command::new("sh")
        .args(["-c", &format!("kill -STOP {}", writer.unwrap())])
        .status();
    assert!(stop.unwrap().success());
    let mut session = cluster.session(0).unwrap();
    let start = session.sql("SELECT pg_current_wal_insert_lsn()").unwrap();
    let record = "SELECT pg_logical_emit_message(false, 'filler', repeat('x', 20000000))";
    session.sql(record).unwrap();
    for standby in [1, 2] {
        let has_a_part = format!("SELECT pg_last_wal_receive_lsn() - '{start}' > 10000000");
        cluster.wait_until(standby, &has_a_part).unwrap();
    }
    cluster.fail_over(OldPrimary::Killed).unwrap();
    assert!((0..10).any(|_| member.resume(Duration::from_secs(1)).is_ok()));
    assert_eq!(member.write("a"), Ok(1));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_replaced_primary_can_neither_confirm_a_read_nor_dismiss_a_member() {
    let (mut cluster, journal, _) = start_with_member(2);
    let only_old = config::Journal::new(cluster.url_of(&[0]));
    let (reader, mut stranger) = (Member::join(&only_old, 5), Member::join(&only_old, 2));
    cluster.fail_over(OldPrimary::Running).unwrap();
    assert_eq!(Member::join(&journal, 3).write("new"), Ok(1));
    reader.send_round(None, LONG);
    assert_waits(&cluster, &reader, 1);
    // The response would be `Replaced`, which changes nothing, and this member has no row to lock.
    stranger.caller.cluster_id.0 += 1;
    stranger.caller.member.0 = 4;
    stranger.send_resume(LONG);
    assert_waits(&cluster, &stranger, 2);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn emptying_the_standby_names_fails_the_waiting_round_and_all_later_requests() {
    let (cluster, _, mut member) = start_with_member(1);
    cluster.detach(1).unwrap();
    member.send_round(Some("a"), LONG);
    assert_waits(&cluster, &member, 1);
    cluster.set(0, "synchronous_standby_names", "").unwrap();
    assert_fails(member.response(), "no synchronous standby");
    let error = assert_fails(member.resume(LONG), "--journal-durability=server");
    assert_eq!(error.kind, ErrorKind::Unavailable);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_deadline_ends_a_wait_that_statement_timeout_does_not() {
    let (cluster, journal, _) = start_with_member(1);
    cluster
        .sql(0, "ALTER ROLE mainstay SET statement_timeout = '2s'")
        .unwrap();
    let member = Member::join(&journal, 2);
    cluster.detach(1).unwrap();
    member.send_round(Some("lost"), Duration::from_secs(3));
    assert_eq!(member.response().unwrap_err().kind, ErrorKind::TimedOut);
    assert_eq!(waiting(&cluster), 1, "we must not cancel the wait");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_round_on_a_replaced_primary_does_not_wait_for_its_deadline() {
    let (mut cluster, _, mut member) = start_with_member(2);
    cluster.fail_over(OldPrimary::Running).unwrap();
    assert_fails(member.write("lost"), "has been replaced");
    assert!(matches!(member.resume(LONG).unwrap(), Response::Resumed { .. }));
    assert_eq!(member.write("a"), Ok(1));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_login_may_take_longer_than_a_request() {
    let (cluster, journal, _) = start_with_member(1);
    cluster.set(0, "pre_auth_delay", "3").unwrap();
    let mut member = Member::new(&journal, 2);
    assert!((0..30).any(|_| member.resume(Duration::from_secs(1)).is_ok()));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_lock_on_the_log_is_named() {
    let cluster = start(0);
    let mut engine = create(&single(&cluster.url())).unwrap();
    let mut holder = cluster.session(0).unwrap();
    assert_eq!(engine.server_status().unwrap().errors, [""; 0]);
    holder
        .sql("BEGIN; LOCK TABLE mainstay.log IN SHARE MODE")
        .unwrap();
    assert!(
        engine
            .server_status()
            .unwrap()
            .errors
            .concat()
            .contains("pg_locks")
    );
    holder.sql("LOCK TABLE mainstay.log").unwrap();
    assert_fails(engine.describe(), "pg_locks");
    assert_fails(engine.server_status(), "pg_locks");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn standby_names_without_wal_senders_are_no_standbys() {
    let mut cluster = start(0);
    create(&single(&cluster.url())).unwrap();
    cluster.set(0, "synchronous_standby_names", "*").unwrap();
    cluster.set(0, "max_wal_senders", "0").unwrap();
    cluster.restart(0).unwrap();
    let mut member = Member::new(&config::Journal::new(cluster.url()), 1);
    assert_fails(member.resume(LONG), "max_wal_senders");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn two_primaries_that_commit_alone_are_refused_and_reported() {
    let mut cluster = start(1);
    let journal = single(&cluster.url());
    let mut engine = create(&journal).unwrap();
    for server in [0, 1] {
        cluster.set(server, "synchronous_standby_names", "").unwrap();
    }
    assert!(engine.server_status().unwrap().errors.is_empty());
    Member::join(&single(&cluster.url_of(&[0, 0])), 1);
    cluster.promote(1).unwrap();
    // Both have to answer within a moment of each other.
    eventually("a refusal", || {
        let result = Member::new(&journal, 2).resume(LONG);
        result.is_err_and(|error| error.message.contains("are primaries"))
    });
    eventually("a report", || {
        Postgres::new(&journal)
            .unwrap()
            .server_status()
            .unwrap()
            .errors
            .len()
            == 1
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn old_transaction_ids_and_a_crowded_database_are_reported() {
    let cluster = start(0);
    let journal = single(&cluster.url());
    let mut engine = create(&journal).unwrap();
    assert_eq!(engine.server_status().unwrap().warnings, [""; 0]);
    for number in 1..10 {
        let schema = format!("other{number}");
        Postgres::new(&config::Journal {
            schema,
            ..journal.clone()
        })
        .unwrap()
        .create_schema()
        .unwrap();
    }
    assert_eq!(engine.server_status().unwrap().warnings, [""; 0]);
    let _members = [1, 2].map(|id| Member::join(&journal, id));
    let age = "UPDATE pg_database SET datfrozenxid = '2400000000' WHERE datname = 'template0'";
    cluster.sql(0, age).unwrap();
    let status = engine.server_status().unwrap();
    assert!(
        status.warnings[0].contains("10 journals") && status.errors[0].contains("88%"),
        "{status:?}"
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_member_that_retries_leaves_one_waiting_backend_and_learns_why() {
    let (cluster, _, mut member) = start_with_member(1);
    ignore_standbys(&cluster);
    member.send_round(Some("a"), Duration::from_secs(1));
    member.response().unwrap_err();
    eventually("the commit waits", || waiting(&cluster) == 1);
    for _ in 0..2 {
        assert_fails(member.resume(LONG), "waiting for a synchronous standby");
    }
    assert_eq!(waiting(&cluster), 1);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_commit_that_waits_holds_up_no_append_of_another_member() {
    let (cluster, journal, one) = start_with_member(1);
    let other = Member::join(&journal, 2);
    cluster.detach(1).unwrap();
    for (member, count) in [(&one, 1), (&other, 2)] {
        member.send_round(Some("a"), LONG);
        assert_waits(&cluster, member, count);
    }
    assert_eq!(
        cluster.sql(0, "SELECT max(number) FROM mainstay.log").unwrap(),
        "2"
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_commit_that_waits_holds_up_no_notification_of_another_journal() {
    let (cluster, journal, one) = start_with_member(1);
    let schema = "An \"other\" one".to_owned();
    let neighbour = config::Journal {
        schema,
        ..journal.clone()
    };
    create(&neighbour).unwrap();
    // A lone member sends no notifications.
    Member::join(&journal, 2);
    let (writer, listener) = (Member::join(&neighbour, 1), Member::join(&neighbour, 2));
    cluster.detach(1).unwrap();
    for (member, count) in [(&one, 1), (&writer, 2)] {
        member.send_round(Some("a"), LONG);
        assert_waits(&cluster, member, count);
    }
    assert_eq!(listener.events.recv_timeout(LONG), Ok(Event::Notified { row: 1 }));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_standby_that_was_promoted_by_mistake_does_not_capture_the_members() {
    let (mut cluster, journal, _) = start_with_member(2);
    cluster.promote(2).unwrap();
    let mut member = Member::new(&journal, 2);
    assert!((0..10).any(|_| member.resume(Duration::from_secs(1)).is_ok()));
    assert_eq!(member.write("a"), Ok(1));
    // Nothing that a starting member asks would fail on the wrong server.
    eventually("a new connection leads to the real primary", || {
        Postgres::new(&journal).unwrap().describe().unwrap().last.row == 1
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_silent_primary_does_not_hide_a_promotion() {
    let (mut cluster, _, _) = start_with_member(2);
    for standby in [1, 2] {
        cluster.set(standby, "log_statement", "all").unwrap();
    }
    cluster.freeze(0).unwrap();
    let mut member = Member::new(&config::Journal::new(cluster.url() + "?connect_timeout=60"), 2);
    member.send_resume(LONG);
    eventually("both have been asked while they were standbys", || {
        [1, 2]
            .iter()
            .all(|standby| cluster.log(*standby).contains("pg_walfile_name"))
    });
    let promoted = cluster.fail_over(OldPrimary::Running).unwrap();
    let mut response = member.response();
    // The member may have found the new primary before the other standby did.
    let is_early = format!(":{}: commits are waiting", cluster.port(promoted));
    if matches!(&response, Err(error) if error.message.contains(&is_early)) {
        response = member.resume(LONG);
    }
    assert!(matches!(response.unwrap(), Response::Resumed { .. }));
    cluster.kill(0).unwrap();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_client_that_is_frozen_with_a_lock_is_disconnected() {
    let cluster = start(0);
    let journal = single(&cluster.url());
    create(&journal).unwrap();
    let mut member = Member::join(&journal, 1);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let _frozen = runtime.block_on(async {
        let stream = tokio::net::TcpStream::connect(("127.0.0.1", cluster.port(0)))
            .await
            .unwrap();
        let login: tokio_postgres::Config = cluster.url().parse().unwrap();
        let (client, connection) = login.connect_raw(stream, tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        let lock = "BEGIN; SELECT FROM mainstay.cluster FOR UPDATE";
        client.batch_execute(lock).await.unwrap();
        client
    });
    assert_fails(member.write("a"), "pg_locks");
    assert_eq!((0..10).find_map(|_| member.write("a").ok()), Some(1));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn trimmed_rows_are_vouched_for_after_an_upgrade_but_not_by_another_log() {
    let cluster = start(0);
    let journal = single(&cluster.url());
    let mut engine = create(&journal).unwrap();
    let sql = |text: &str| {
        cluster
            .sql(0, &format!("SET search_path = {}; {text}", journal.schema))
            .unwrap()
    };
    sql("DROP TABLE trimmed; DROP FUNCTION fingerprint, trim_log, found_journal");
    assert!(matches!(
        engine.shares_log(&first(), &first()),
        Ok(Lookup::Unknown(_))
    ));
    engine.upgrade_schema().unwrap();
    let mut member = Member::join(&journal, 1);
    for id in 2..5 {
        member.write("a").unwrap();
        let upload = Upload::begin(&mut engine, id, member.caller.position).unwrap();
        assert!(engine.commit_snapshot(&upload.snapshot()).unwrap());
        while engine.trim().unwrap() {}
    }
    let last = member.caller.position;
    assert_eq!(engine.shares_log(&first(), &last), Ok(Lookup::Found(())));
    sql("UPDATE log SET chain = sha256(chain) WHERE number = 2");
    assert!(matches!(
        engine.shares_log(&first(), &last),
        Ok(Lookup::Unknown(_))
    ));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_slow_commit_does_not_cost_the_last_connection() {
    let (cluster, _, mut member) = start_with_member(1);
    cluster.sql(0, "ALTER ROLE mainstay CONNECTION LIMIT 0").unwrap();
    cluster.detach(1).unwrap();
    member.send_round(None, Duration::from_secs(1));
    member.response().unwrap_err();
    cluster.attach(1).unwrap();
    eventually("the member resumes", || {
        member.resume(Duration::from_secs(2)).is_ok()
    });
    assert_eq!(member.write("a"), Ok(1));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn nothing_is_committed_on_a_server_that_has_no_standby_at_the_login() {
    let (cluster, journal, _) = start_with_member(1);
    cluster.detach(1).unwrap();
    cluster
        .wait_until(0, "SELECT count(*) = 0 FROM pg_stat_replication")
        .unwrap();
    assert_fails(Member::new(&journal, 2).resume(LONG), "synchronous standby");
    assert_eq!(waiting(&cluster), 0);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_warning_about_something_else_fails_no_round() {
    let (cluster, _, mut member) = start_with_member(1);
    let nag = "CREATE FUNCTION nag() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE WARNING 'vacuum'; RETURN NULL; END $$;
        CREATE TRIGGER nag AFTER INSERT ON mainstay.log EXECUTE FUNCTION nag()";
    cluster.sql(0, nag).unwrap();
    assert_eq!(member.write("a"), Ok(1));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_journal_can_be_replaced_during_a_dump() {
    let cluster = start(0);
    let mut engine = create(&single(&cluster.url())).unwrap();
    let mut dump = cluster.session(0).unwrap();
    dump.sql("BEGIN; LOCK TABLE mainstay.log IN ACCESS SHARE MODE")
        .unwrap();
    let founding = Founding {
        cluster_id: ClusterId(8),
        min_ttl: 2,
        snapshot: Upload::begin(&mut engine, 2, first()).unwrap().snapshot(),
        replaces: true,
    };
    assert_eq!(engine.found(&founding), Ok(true));
}
