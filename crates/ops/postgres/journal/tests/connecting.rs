//! Passwords, TLS, roles, poolers, and the errors for a wrong setup.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::{Child, Command};

use journal::Postgres;
use journal_protocol::{Engine, Error, ErrorKind};
use local_postgres::{Cluster, Settings, Tls};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use types::ClusterId;

use crate::support::{LONG, Member, assert_fails, create, eventually, settings, single, start};

const SCRAM: &str = "host all all 127.0.0.1/32 scram-sha-256";

fn describe(journal: &config::Journal) -> Result<ClusterId, Error> {
    Ok(Postgres::new(journal)?.describe()?.cluster_id)
}

#[track_caller]
fn assert_refused<T>(result: Result<T, Error>, expected: &str) -> Error {
    let error = assert_fails(result, expected);
    assert_eq!(error.kind, ErrorKind::Misconfigured, "{error}");
    error
}

fn in_schema(journal: &config::Journal, schema: &str) -> config::Journal {
    config::Journal {
        schema: schema.to_owned(),
        ..journal.clone()
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_wrong_setup_is_explained_without_the_password() {
    let hba = format!("{SCRAM}\nlocal all mainstay trust");
    let mut cluster = Cluster::start_with(&Settings { hba, ..settings(0) }).unwrap();
    let (url, password) = (cluster.url(), cluster.password().to_owned());
    let journal = single(&url);
    assert_refused(describe(&journal), "mainstay journal create");
    Postgres::new(&journal).unwrap().create_schema().unwrap();
    assert_refused(describe(&journal), "mainstay journal create");
    assert_fails(create(&config::Journal::new(&url)), "--journal-durability=server");
    create(&journal).unwrap();
    describe(&single(&cluster.socket_url())).unwrap();
    for (url, expected) in [
        (url.replace('@', "typo@"), "Check the user and the password"),
        (url.replace(&password, ""), "--journal-password-file"),
        (format!("{url}_typo"), "Check the database"),
        (format!("{url}?sslmode=require"), "ssl=on"),
        (format!("{url}?channel_binding=require"), "needs TLS"),
        (format!("{url}&password={password}"), "separated by &"),
        (
            format!("{url}?options=-cdefault_transaction_isolation%3Dserializable"),
            "ALTER ROLE",
        ),
    ] {
        let error = assert_refused(describe(&single(&url)), expected);
        assert!(!error.message.contains(&password), "{error}");
    }

    let occupied = "CREATE SCHEMA app AUTHORIZATION mainstay CREATE TABLE log (line text)";
    cluster.sql(0, occupied).unwrap();
    assert_refused(create(&in_schema(&journal, "app")), "another --journal-schema");
    create(&in_schema(&journal, "old")).unwrap();
    cluster.sql(0, "ALTER SCHEMA old RENAME TO new").unwrap();
    assert_refused(describe(&in_schema(&journal, "new")), "renamed");

    let mut member = Member::join(&journal, 1);
    cluster.set(0, "fsync", "off").unwrap();
    assert_refused(member.write("a"), "fsync=on");
    assert_refused(member.resume(LONG), "fsync=on");
    assert_refused(describe(&journal), "fsync=on");
    cluster.stop(0).unwrap();
    let error = assert_fails(describe(&journal), &format!("127.0.0.1:{}", cluster.port(0)));
    assert_eq!(error.kind, ErrorKind::Unavailable);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_password_file_is_read_for_each_connection() {
    let hba = SCRAM.to_owned();
    let cluster = Cluster::start_with(&Settings { hba, ..settings(0) }).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut journal = single(&cluster.url().replace(cluster.password(), "overridden"));
    journal.password_file = file.path().display().to_string();
    let mut engine = Postgres::new(&journal).unwrap();
    cluster
        .sql(0, "ALTER ROLE mainstay PASSWORD 'r@t/a?ted '")
        .unwrap();
    fs::write(&file, cluster.password()).unwrap();
    assert_refused(engine.create_schema(), "--journal-password-file");
    fs::write(&file, "r@t/a?ted \n").unwrap();
    engine.create_schema().unwrap();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_role_needs_only_its_own_schema_and_cannot_use_another_journal() {
    let cluster = start(0);
    let ours = single(&cluster.url());
    create(&ours).unwrap();
    let tenant = "CREATE ROLE tenant LOGIN; CREATE SCHEMA tenant AUTHORIZATION tenant";
    cluster.sql(0, tenant).unwrap();
    let intruder = single(&cluster.url().replace("//mainstay", "//tenant"));
    let theirs = in_schema(&intruder, "tenant");
    create(&theirs).unwrap();
    assert_eq!(Member::join(&theirs, 1).write("secret"), Ok(1));

    assert_refused(describe(&intruder), "permission denied");
    assert_refused(Member::new(&intruder, 1).resume(LONG), "permission denied");
    assert_refused(create(&intruder), "permission denied");
    assert_refused(create(&in_schema(&intruder, "more")), "permission denied");
    let read = cluster.sql(0, "SET ROLE mainstay; SELECT data FROM tenant.log");
    assert!(read.unwrap_err().to_string().contains("permission denied"));
}

fn authority(name: &str) -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Returns a certificate and its key.
fn issue(issuer: &CertifiedIssuer<'_, KeyPair>, name: &str) -> (String, String) {
    let (mut params, key) = (
        CertificateParams::new([name.to_owned()]).unwrap(),
        KeyPair::generate().unwrap(),
    );
    params.distinguished_name.push(DnType::CommonName, name);
    (params.signed_by(&key, issuer).unwrap().pem(), key.serialize_pem())
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_tls_parameters_work_as_in_libpq() {
    let (ca, other, dir) = (
        authority("ours"),
        authority("other"),
        tempfile::tempdir().unwrap(),
    );
    let ((certificate, key), client, forged) =
        (issue(&ca, "localhost"), issue(&ca, "app"), issue(&other, "app"));
    let files = [ca.pem(), other.pem(), client.0, client.1, forged.0, forged.1];
    for (name, text) in ["ca", "other", "cert", "key", "forged", "forged-key"]
        .iter()
        .zip(files)
    {
        fs::write(dir.path().join(name), text).unwrap();
    }
    let cluster = Cluster::start_with(&Settings {
        hba: "hostssl all app 127.0.0.1/32 cert\nhostssl all all 127.0.0.1/32 scram-sha-256".to_owned(),
        tls: Some(Tls {
            certificate,
            key,
            client_ca: Some(ca.pem()),
        }),
        ..settings(0)
    })
    .unwrap();
    cluster.sql(0, "CREATE ROLE app LOGIN").unwrap();
    for (login, query, refusal) in [
        ("mainstay@127.0.0.1", "", None),
        ("mainstay@127.0.0.1", "sslmode=disable", Some("pg_hba.conf")),
        (
            "mainstay@127.0.0.1",
            "sslmode=require&channel_binding=require",
            None,
        ),
        (
            "mainstay@127.0.0.1",
            "sslmode=require&sslrootcert=~/other",
            Some("sslrootcert"),
        ),
        ("mainstay@127.0.0.1", "sslmode=verify-ca&sslrootcert=~/ca", None),
        (
            "mainstay@127.0.0.1",
            "sslmode=verify-ca&sslrootcert=~/other",
            Some("sslrootcert"),
        ),
        (
            "mainstay@127.0.0.1",
            "sslmode=verify-full&sslrootcert=~/ca",
            Some("names this host"),
        ),
        ("mainstay@localhost", "sslmode=verify-full&sslrootcert=~/ca", None),
        (
            "mainstay@localhost",
            "sslmode=verify-full&sslrootcert=~/typo",
            Some("typo"),
        ),
        ("mainstay@localhost", "sslmode=verify-full", Some("sslrootcert")),
        ("mainstay@localhost", "sslrootcert=system", Some("sslrootcert")),
        ("app@127.0.0.1", "sslcert=~/cert&sslkey=~/key", None),
        (
            "app@127.0.0.1",
            "sslcert=~/cert&sslkey=~/forged-key",
            Some("sslkey"),
        ),
        ("app@127.0.0.1", "", Some("client certificate")),
    ] {
        let query = query.replace('~', &dir.path().display().to_string());
        let (port, password) = (cluster.port(0), cluster.password());
        let journal = single(&format!(
            "postgres://{login}:{port}/postgres?password={password}&{query}"
        ));
        let status = Postgres::new(&journal).and_then(|mut engine| engine.server_status());
        match (status, refusal) {
            (Ok(status), None) => assert!(status.is_encrypted, "{query}"),
            (Err(error), Some(expected)) => drop(assert_refused(Err::<(), _>(error), expected)),
            (status, _) => panic!("{login} {query}: {status:?}"),
        }
    }
    // The server's alert races with its closing of the socket, so the message varies.
    let (dir, port) = (dir.path().display(), cluster.port(0));
    let url =
        format!("postgres://app@127.0.0.1:{port}/postgres?sslcert={dir}/forged&sslkey={dir}/forged-key");
    Postgres::new(&single(&url)).unwrap().server_status().unwrap_err();
}

struct PgBouncer(Child);

impl Drop for PgBouncer {
    fn drop(&mut self) {
        drop((self.0.kill(), self.0.wait()));
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn members_share_backends_behind_pgbouncer_in_transaction_mode() {
    let (cluster, dir) = (start(1), tempfile::tempdir().unwrap());
    let port = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let configuration = format!(
        "[databases]\npostgres = host=127.0.0.1 port={0}\n\
         sessions = host=127.0.0.1 port={0} dbname=postgres pool_mode=session pool_size=9\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
         unix_socket_dir =\nauth_type = scram-sha-256\nauth_file = users\npool_mode = transaction\n\
         default_pool_size = 2\nserver_round_robin = 1\n",
        cluster.port(0)
    );
    fs::write(dir.path().join("pgbouncer.ini"), configuration).unwrap();
    fs::write(dir.path().join("users"), "\"mainstay\" \"sesame\"\n").unwrap();
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = Command::new("pgbouncer");
    // It refuses to run as root.
    if dir.path().metadata().unwrap().uid() == 0 {
        command.args(["-u", "nobody"]);
    }
    let log = dir.path().join("log");
    command
        .arg("pgbouncer.ini")
        .current_dir(&dir)
        .stderr(fs::File::create(&log).unwrap());
    let _pooler = PgBouncer(command.spawn().expect("pgbouncer must be on the PATH"));
    eventually("PgBouncer listens", || {
        TcpStream::connect(("127.0.0.1", port)).is_ok()
    });

    let url = format!("postgres://mainstay:sesame@127.0.0.1:{port}/postgres");
    assert_refused(describe(&single(&url.replace("sesame", "typo"))), "password");
    let journal = config::Journal::new(url);
    let mut engine = create(&journal).unwrap();
    std::thread::scope(|scope| {
        for id in 1..=4 {
            let mut member = Member::join(&journal, id);
            scope.spawn(move || (0..50).map(|_| member.write("a").unwrap()).max());
        }
    });
    assert_eq!(engine.describe().unwrap().last.row, 200);
    assert!(fs::read_to_string(&log).unwrap().matches("WARNING").count() < 20);
    let listener = Member::join(
        &config::Journal::new(journal.url.replace("/postgres", "/sessions")),
        6,
    );
    Member::join(&journal, 7).write("a").unwrap();
    assert_eq!(
        listener.events.recv_timeout(LONG),
        Ok(journal::Event::Notified { row: 201 })
    );

    // The settings must still apply, whichever backend runs the commit.
    let member = Member::join(&journal, 5);
    cluster.detach(1).unwrap();
    member.send_round(Some("a"), LONG);
    let cancel = "SELECT bool_or(pg_cancel_backend(pid)) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    cluster.wait_until(0, cancel).unwrap();
    assert_fails(member.response(), "canceling wait");
}
