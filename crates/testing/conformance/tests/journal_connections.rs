//! How members and commands reach PostgreSQL: with the same settings as psql, from far away, and while it is in trouble.

#![allow(clippy::unwrap_used)]

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use conformance::journal::Database;
use conformance::{Harness, Member, Program, eventually, page, post};
use local_postgres::{Cluster, Settings, Tls};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::json;

const OURS: Program = Program::Mainstay("");

/// The roles `secure` and `plain` may only connect with and without TLS, and `app` needs a certificate.
const HBA: &str = "hostssl all app all cert
hostssl all secure all trust
hostnossl all plain all trust
host all mainstay all scram-sha-256";

/// Each line has a URL without its scheme, and any environment variables. `~` is a directory with certificates and
/// password files, and `HOME=~/home` has libpq's default files.
const LOGINS: &str = "
mainstay:pw@localhost:PORT/postgres
mainstay:typo@localhost:PORT/postgres PGPASSWORD=pw
/ PGHOST=localhost PGPORT=PORT PGUSER=mainstay PGPASSWORD=pw PGDATABASE=postgres
mainstay:pw@localhost:PORT/postgres PGHOST=typo PGPORT=1 PGUSER=typo PGDATABASE=typo
mainstay:pw@localhost:PORT
mainstay:pw@typo:PORT/postgres PGHOSTADDR=127.0.0.1
mainstay:pw@localhost:1,localhost:PORT/postgres?target_session_attrs=read-write&keepalives_idle=9&connect_timeout=9
mainstay@localhost:PORT/postgres
mainstay@localhost:PORT/postgres HOME=~/home
mainstay@localhost:PORT/postgres?passfile=~/passwords
mainstay@127.0.0.1:PORT/postgres?passfile=~/passwords
mainstay@localhost:PORT/postgres PGPASSFILE=~/public
mainstay:pw@localhost:PORT/postgres PGSSLMODE=disable
mainstay:pw@localhost:PORT/postgres?sslmode=
mainstay:pw@localhost:PORT/postgres?sslmode=allow
mainstay:pw@localhost:PORT/postgres?sslmode=require PGSSLMODE=disable
mainstay:pw@localhost:PORT/postgres?sslmode=disable PGCHANNELBINDING=require
mainstay:pw@localhost:PORT/postgres PGCHANNELBINDING=require
mainstay:pw@localhost:PORT/postgres PGSERVICE=missing
mainstay:pw@localhost:PORT/postgres PGGSSENCMODE=require
mainstay:pw@localhost:PORT/postgres?sslmode=require&ssl_min_protocol_version=TLSv1.3
mainstay:pw@localhost:PORT/postgres?sslmode=require&ssl_max_protocol_version=TLSv1.2
secure@localhost:PORT/postgres?sslmode=allow
secure@localhost:PORT/postgres?sslmode=disable
plain@localhost:PORT/postgres
plain@localhost:PORT/postgres?ssl=true
plain@localhost:PORT/postgres PGREQUIRESSL=1
mainstay:pw@localhost:PORT/postgres?sslmode=require&sslrootcert=~/other
mainstay:pw@localhost:PORT/postgres?sslmode=require HOME=~/stranger
mainstay:pw@localhost:PORT/postgres PGSSLMODE=verify-full
mainstay:pw@localhost:PORT/postgres PGSSLMODE=verify-full HOME=~/home
mainstay:pw@127.0.0.1:PORT/postgres PGSSLMODE=verify-ca PGSSLROOTCERT=~/ca
mainstay:pw@127.0.0.1:PORT/postgres PGSSLMODE=verify-ca PGSSLROOTCERT=~/other
mainstay:pw@127.0.0.1:PORT/postgres PGSSLMODE=verify-full PGSSLROOTCERT=~/ca
mainstay:pw@localhost:PORT/postgres PGSSLMODE=verify-full PGSSLROOTCERT=~/ca
mainstay:pw@a.db.test:PORT/postgres?hostaddr=127.0.0.1&sslmode=verify-full&sslrootcert=~/ca
mainstay:pw@a.b.db.test:PORT/postgres?hostaddr=127.0.0.1&sslmode=verify-full&sslrootcert=~/ca
mainstay:pw@localhost:PORT/postgres?sslmode=verify-ca&sslrootcert=~/ca PGSSLCRL=~/harmless
mainstay:pw@localhost:PORT/postgres?sslmode=verify-ca&sslrootcert=~/ca PGSSLCRL=~/revoked
mainstay:pw@localhost:PORT/postgres?sslmode=verify-ca&sslrootcert=~/ca PGSSLCRL=~/expired
mainstay:pw@localhost:PORT/postgres?sslmode=verify-ca&sslrootcert=~/ca PGSSLCRL=~/foreign
app@localhost:PORT/postgres
app@localhost:PORT/postgres HOME=~/home
app@localhost:PORT/postgres PGSSLCERT=~/cert PGSSLKEY=~/key";

fn parameters(common_name: &str, names: &[&str]) -> CertificateParams {
    let mut params = CertificateParams::new(Vec::from_iter(names.iter().map(ToString::to_string))).unwrap();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.serial_number = Some(u64::from(common_name.as_bytes()[0]).into());
    params
}

/// A list that revokes the certificates whose common name begins with `initial`, and expires in `year`.
fn revocation_list(issuer: &CertifiedIssuer<'_, KeyPair>, initial: u8, year: i32) -> String {
    let revoked = rcgen::RevokedCertParams {
        serial_number: u64::from(initial).into(),
        revocation_time: rcgen::date_time_ymd(2020, 1, 1),
        reason_code: None,
        invalidity_date: None,
    };
    let list = rcgen::CertificateRevocationListParams {
        this_update: revoked.revocation_time,
        next_update: rcgen::date_time_ymd(year, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    list.signed_by(issuer).unwrap().pem().unwrap()
}

#[test]
#[ignore = "needs PostgreSQL"]
fn every_login_ends_as_it_does_with_psql() {
    let (harness, desk) = (Harness::find(), Member::new("journal-psql"));
    let [ca, other] = ["ca", "other"].map(|name| {
        let mut params = parameters(name, &[]);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    });
    let issue = |common_name, names| {
        let key = KeyPair::generate().unwrap();
        (
            parameters(common_name, names).signed_by(&key, &ca).unwrap().pem(),
            key.serialize_pem(),
        )
    };
    let (client, passwords) = (
        issue("app", &[]),
        "# a\nother:*:*:*:no\nlocalhost:*:postgres:mainstay:\\pw\n",
    );
    for (names, text) in [
        ("ca home/.postgresql/root.crt", &*ca.pem()),
        ("other stranger/.postgresql/root.crt", &other.pem()),
        ("cert home/.postgresql/postgresql.crt", &client.0),
        ("key home/.postgresql/postgresql.key", &client.1),
        ("harmless", &revocation_list(&ca, b'x', 2099)),
        ("revoked", &revocation_list(&ca, b'l', 2099)),
        ("expired", &revocation_list(&ca, b'x', 2021)),
        ("foreign", &revocation_list(&other, b'x', 2099)),
        ("passwords public home/.pgpass", passwords),
    ] {
        for name in names.split(' ') {
            let path = desk.dir.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            fs::set_permissions(
                path,
                fs::Permissions::from_mode(if name == "public" { 0o644 } else { 0o600 }),
            )
            .unwrap();
        }
    }
    let initdb = local_postgres::find_programs().unwrap().join("initdb");
    let (psql, mut differences) = (initdb.canonicalize().unwrap().with_file_name("psql"), Vec::new());
    let mut outcomes = std::collections::BTreeSet::new();
    for names in [None, Some(&[][..]), Some(&["*.db.test"]), Some(&["127.0.0.1"])] {
        let tls = names
            .map(|names| issue("localhost", names))
            .map(|(certificate, key)| Tls {
                certificate,
                key,
                client_ca: Some(ca.pem()),
            });
        let (standbys, hba) = (0, HBA.to_owned());
        let postgres = Cluster::start_with(&Settings {
            standbys,
            hba,
            tls,
            ..Settings::default()
        })
        .unwrap();
        let roles =
            ["app", "secure", "plain"].map(|name| format!("CREATE ROLE {name} LOGIN IN ROLE mainstay;"));
        postgres
            .sql(0, &(roles.concat() + "ALTER ROLE mainstay PASSWORD 'pw'"))
            .unwrap();
        let port = postgres.port(0).to_string();
        let url = format!("postgres://mainstay:pw@localhost:{port}/postgres");
        assert!(
            conformance::run(
                &harness.mainstay,
                &[
                    "journal",
                    "create",
                    "--journal-durability=server",
                    "--journal",
                    &url
                ]
            )
            .0
        );
        for login in LOGINS.lines().skip(1) {
            let line = login.replace('~', &desk.dir.to_string_lossy());
            let line = line
                .replace(":PORT", &format!(":{port}"))
                .replace("=PORT", &format!("={port}"));
            let mut words = line.split(' ');
            let url = format!("postgres://{}", words.next().unwrap());
            // Says whether the connection has used TLS, or `None` if there was none.
            let uses_tls = |command: &mut Command, sign: &str| {
                let variables = words.clone().filter_map(|word| word.split_once('='));
                let output = command
                    .env_clear()
                    .env("HOME", &desk.dir)
                    .envs(variables)
                    .output()
                    .unwrap();
                (output.status.success()).then(|| String::from_utf8_lossy(&output.stdout).contains(sign))
            };
            let query = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
            let theirs = uses_tls(Command::new(&psql).args(["-XwAt", "-c", query, &url]), "t");
            let ours = uses_tls(
                Command::new(&harness.mainstay).args(["journal", "status", "--journal", &url]),
                "with TLS",
            );
            outcomes.insert(theirs);
            if ours != theirs {
                differences.push(format!("{names:?} {login}: {ours:?}, but psql {theirs:?}"));
            }
        }
    }
    assert!(differences.is_empty() && outcomes.len() == 3, "{differences:#?}");
}

/// Starts a relay that holds all data back for `delay` in each direction, and returns its port.
fn distance(port: u16, delay: Duration) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own = listener.local_addr().unwrap().port();
    let carry = move |mut from: TcpStream, mut to: TcpStream| {
        let (sender, pieces) = mpsc::channel::<(Instant, Vec<u8>)>();
        thread::spawn(move || {
            let mut buffer = vec![0; 64 << 10];
            while let Ok(count @ 1..) = from.read(&mut buffer) {
                drop(sender.send((Instant::now() + delay, buffer[..count].to_vec())));
            }
        });
        thread::spawn(move || {
            for (due, piece) in pieces {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                drop(to.write_all(&piece));
            }
            to.shutdown(Shutdown::Both)
        });
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = TcpStream::connect(("127.0.0.1", port)).unwrap();
            carry(client.try_clone().unwrap(), server.try_clone().unwrap());
            carry(server, client);
        }
    });
    own
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_database_that_is_300_ms_away_works_and_can_be_reconnected_to() {
    let (database, member) = (Database::start(0), Member::new("journal-distant"));
    database.ok("journal create");
    let (near, url) = (database.postgres.port(0), database.postgres.url());
    let far = distance(near, Duration::from_millis(150));
    let harness = database.harness_with(&url.replace(&format!(":{near}/"), &format!(":{far}/")));
    let _server = member.start(&harness, OURS, &[]);
    for _ in 0..2 {
        eventually("a write", || {
            post(member.client_port(), "kv/put", &json!({"key": "eA=="})).ok()
        });
        let disconnect =
            "SELECT pg_terminate_backend(pid, 9000) FROM pg_stat_activity WHERE usename = 'mainstay'";
        database.postgres.sql(0, disconnect).unwrap();
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_member_that_starts_on_a_broken_database_answers_and_says_why() {
    type Fault = fn(&mut Cluster, bool);
    let faults: [(&str, Fault); 3] = [
        ("Connection refused", |postgres, is_on| match is_on {
            true => (0..2).for_each(|server| postgres.kill(server).unwrap()),
            false => (0..2).for_each(|server| postgres.restart(server).unwrap()),
        }),
        ("synchronous standby", |postgres, is_on| match is_on {
            true => postgres.detach(1).unwrap(),
            false => postgres.attach(1).unwrap(),
        }),
        ("permission denied", |postgres, is_on| {
            let change = [
                "GRANT INSERT ON mainstay.log TO mainstay",
                "REVOKE INSERT ON mainstay.log FROM mainstay",
            ];
            postgres.sql(0, change[usize::from(is_on)]).unwrap();
        }),
    ];
    let (mut database, member) = (Database::start(1), Member::new("journal-starting"));
    database.ok("journal create");
    let port = member.client_port();
    for (reason, fault) in faults {
        fault(&mut database.postgres, true);
        let _server = member.spawn(&database.harness, OURS, &[]);
        let answer = eventually(reason, || {
            Some(page(port, "/readyz")).filter(|it| it.contains(reason))
        });
        assert!(
            answer.contains(" 503 ") && !answer.contains("127.0.0.1"),
            "{answer}"
        );
        assert!(page(port, "/livez").contains(" 200 "));
        assert!(page(port, "/metrics").contains("\nmainstay_journal_connected 0"));
        for command in ["status", "doctor --window=0s"] {
            eventually(&format!("{command} says {reason}"), || {
                let (is_ok, text) =
                    database.finish(database.spawn(&format!("{command} --endpoints={}", member.endpoint())));
                assert!(!is_ok && !text.contains("recover"), "{text}");
                text.contains(reason).then_some(())
            });
        }
        fault(&mut database.postgres, false);
        eventually("the member serves", || member.healthy().then_some(()));
    }
}
