//! Our commands must not send a password that was given for TLS to the plain URLs that members advertise.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use conformance::{Harness, Member, Program, eventually, free_port, run};

const PASSWORD: &str = "only-for-tls";

/// A relay to a member's plain port, which keeps everything that clients send.
struct Wiretap {
    url: String,
    heard: Arc<Mutex<Vec<u8>>>,
}

impl Wiretap {
    fn new(port: u16) -> Wiretap {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("it is bound"));
        let heard = Arc::<Mutex<Vec<u8>>>::default();
        let shared = heard.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if let Ok(server) = TcpStream::connect(("127.0.0.1", port)) {
                    relay(&client, &server, shared.clone());
                    relay(&server, &client, Arc::default());
                }
            }
        });
        Wiretap { url, heard }
    }

    /// Whether the password has passed since the last call.
    fn has_heard_password(&self) -> bool {
        let heard = std::mem::take(&mut *self.heard.lock().expect("no relay panics"));
        String::from_utf8_lossy(&heard).contains(PASSWORD)
    }
}

fn relay(from: &TcpStream, to: &TcpStream, heard: Arc<Mutex<Vec<u8>>>) {
    let [mut from, mut to] = [from, to].map(|stream| stream.try_clone().expect("a descriptor"));
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            heard.lock().expect("no relay panics").extend(&buffer[..length]);
            let _ = to.write_all(&buffer[..length]);
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}

#[test]
fn a_password_for_tls_never_reaches_an_advertised_plain_url() {
    let harness = Harness::find();
    let members = ["a", "b"].map(|name| (name, Member::new(&format!("wiretap-{name}"))));
    let taps = (members.each_ref()).map(|(_, member)| Wiretap::new(member.client_port()));
    let secure = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let peers = (members.each_ref()).map(|(name, member)| format!("{name}={}", member.peer()));
    let mut servers = [0, 1].map(|at| {
        let (name, member) = &members[at];
        let flags = [
            &format!("--name={name}"),
            &format!("--initial-cluster={}", peers.join(",")),
            &format!(
                "--listen-client-urls={},https://{}",
                member.endpoint(),
                secure[at]
            ),
            &format!("--advertise-client-urls={},https://{}", taps[at].url, secure[at]),
            "--auto-tls",
            "--bcrypt-cost=4",
        ];
        member.spawn(&harness, Program::Mainstay(""), &flags)
    });
    servers.iter_mut().for_each(conformance::Server::wait_until_ready);
    let first = &members[0].1;
    let user = format!("root:{PASSWORD}");
    first.ctl(&harness, &["user", "add", &user]);
    first.ctl(&harness, &["auth", "enable"]);
    let mainstay = |endpoint: &str, line: &str| {
        let flags = [
            "--endpoints",
            endpoint,
            "--user",
            &user,
            "--insecure-skip-tls-verify",
        ];
        run(&harness.mainstay, &Vec::from_iter(line.split(' ').chain(flags)))
    };

    // If you name a plain URL yourself, we do log in there.
    for tap in &taps {
        eventually("a put", || mainstay(&tap.url, "put k v").0.then_some(()));
        assert!(tap.has_heard_password());
    }
    let backup = format!(
        "backup now --backup-target={}",
        first.dir.join("backups").display()
    );
    let mut leaks = Vec::new();
    for (line, expected) in [
        ("status", "leader"),
        (&backup, "Verified:"),
        // No member knows this time, so all of them are asked.
        ("undo k --at=1960-01-01T00:00:00Z --dry-run", "backup"),
    ] {
        let (_, output) = mainstay(&secure[0], line);
        assert!(output.contains(expected), "{line}: {output}");
        leaks.extend(taps.iter().filter(|tap| tap.has_heard_password()).map(|_| line));
    }
    assert_eq!(leaks, [""; 0]);
}
