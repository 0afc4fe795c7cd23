//! Tests SRV lookups against fake name servers.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::thread;

use domain::resolv::stub::conf::Transport;

use super::*;

/// The response of a name server.
#[derive(Clone, Copy)]
struct Reply {
    code: u8,
    /// The port and the priority of each record.
    records: &'static [(u8, u8)],
    /// Whether to cut off the UDP response in the middle of its last record, and set the "truncated" flag.
    is_cut: bool,
}

const FOUND: Reply = Reply {
    code: 0,
    records: &[(2, 20), (1, 10)],
    is_cut: false,
};
const MISSING: Reply = Reply {
    code: 3,
    records: &[],
    is_cut: false,
};
const REFUSED: Reply = Reply { code: 5, ..MISSING };

type Replies = fn(&str) -> Reply;

fn respond(question: &[u8], replies: Replies, over_udp: bool) -> Vec<u8> {
    let (mut at, mut name) = (12, String::new());
    while question[at] != 0 {
        let end = at + 1 + usize::from(question[at]);
        name += &format!("{}.", String::from_utf8_lossy(&question[at + 1..end]));
        at = end;
    }
    let reply = replies(&name);
    let is_cut = reply.is_cut && over_udp;
    // The flags of a response, with recursion available.
    let flags = [0x81 | u8::from(is_cut) << 1, 0x80 | reply.code];
    let counts = [0, 1, 0, reply.records.len() as u8, 0, 0, 0, 0];
    let mut message = [&question[..2], &flags, &counts, &question[12..at + 5]].concat();
    for (port, priority) in reply.records {
        // The first line holds the record's name, type, class, TTL and data length. The second holds the SRV data:
        // priority, weight, port and target.
        message.extend([0xc0, 12, 0, 33, 0, 1, 0, 0, 0, 1, 0, 11]);
        message.extend([0, *priority, 0, 0, 0, *port, 1, b'a', 1, b'b', 0]);
    }
    if is_cut {
        message.truncate(message.len() - 5);
    }
    message
}

/// Starts a name server that runs until the test ends.
fn name_server(replies: Replies) -> SocketAddr {
    let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = tcp.local_addr().unwrap();
    let Ok(udp) = UdpSocket::bind(address) else {
        // Another socket already has the UDP port with the same number as our TCP port, so start over with a new port.
        return name_server(replies);
    };
    thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = udp.recv_from(&mut buffer) {
            let question = &mut buffer[..length];
            let response = respond(question, replies, true);
            question[0] ^= 1;
            // Send a decoy with the wrong ID before each real response.
            for datagram in [respond(question, |_| MISSING, true), response] {
                udp.send_to(&datagram, from).unwrap();
            }
        }
    });
    thread::spawn(move || {
        while let Ok((mut stream, _)) = tcp.accept() {
            let mut length = [0; 2];
            stream.read_exact(&mut length).unwrap();
            let mut question = vec![0; usize::from(u16::from_be_bytes(length))];
            stream.read_exact(&mut question).unwrap();
            let response = respond(&question, replies, false);
            let length = (response.len() as u16).to_be_bytes();
            stream.write_all(&[&length[..], &response].concat()).unwrap();
        }
    });
    address
}

fn look_up(servers: &[SocketAddr], options: &str, name: &str) -> Result<Vec<u16>, String> {
    let mut settings = settings(format!("nonsense\nsearch example.com\noptions {options}").as_bytes());
    let server = |address: &SocketAddr| ServerConf::new(*address, Transport::UdpTcp);
    settings.servers = servers.iter().map(server).collect();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let records = runtime.block_on(srv(&settings, name))?;
    assert!(
        records.iter().all(|record| record.target == "a.b."),
        "{records:?}"
    );
    Ok(records.iter().map(|record| record.port).collect())
}

#[test]
fn records_are_found_in_the_domains_of_the_search_list() {
    let whole = name_server(|name| if name == "_s._tcp.d." { FOUND } else { MISSING });
    let within = name_server(|name| {
        if name == "_s._tcp.d.example.com." {
            FOUND
        } else {
            MISSING
        }
    });
    let missing = |name: &str| Err(format!("lookup {name} on {within}: no such host"));
    assert_eq!(look_up(&[whole], "", "_s._tcp.d"), Ok(vec![2, 1]));
    assert_eq!(look_up(&[whole], "", "_s._tcp.d."), Ok(vec![2, 1]));
    assert_eq!(look_up(&[within], "", "_s._tcp.d"), Ok(vec![2, 1]));
    assert_eq!(look_up(&[within], "", "_s._tcp.d."), missing("_s._tcp.d."));
    assert_eq!(look_up(&[within], "", "_s._tcp.e"), missing("_s._tcp.e"));
    let dots = |ndots| {
        candidates(
            &settings(format!("domain a\noptions ndots:{ndots}").as_bytes()),
            "b.c",
        )
    };
    assert_eq!(dots(1), ["b.c", "b.c.a"]);
    assert_eq!(dots(2), ["b.c.a", "b.c"]);
}

#[test]
fn responses_that_do_not_fit_a_datagram_come_over_tcp() {
    let cut = name_server(|_| Reply {
        is_cut: true,
        ..FOUND
    });
    assert_eq!(look_up(&[cut], "", "a"), Ok(vec![2, 1]));
    assert_eq!(look_up(&[name_server(|_| FOUND)], "use-vc", "a"), Ok(vec![2, 1]));
}

#[test]
fn the_next_server_is_asked_where_one_fails() {
    let (knows, refuses) = (name_server(|_| FOUND), name_server(|_| REFUSED));
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let silent = silent.local_addr().map(|address| (address, silent)).unwrap();
    assert_eq!(look_up(&[refuses, knows], "", "a"), Ok(vec![2, 1]));
    assert_eq!(look_up(&[silent.0, knows], "timeout:1", "a"), Ok(vec![2, 1]));
    let missing = name_server(|_| MISSING);
    let error = look_up(&[missing, knows], "", "a.").unwrap_err();
    assert_eq!(error, format!("lookup a. on {missing}: no such host"));
    let error = look_up(&[refuses], "", "a.").unwrap_err();
    assert_eq!(
        error,
        format!("lookup a. on {refuses}: the server responds REFUSED")
    );
    let error = look_up(&[silent.0], "timeout:1 attempts:1", "a.").unwrap_err();
    assert!(
        error.starts_with(&format!("lookup a. on {}: ", silent.0)),
        "{error}"
    );
    assert!(look_up(&[knows], "", "a..b").is_err());
}

#[test]
fn an_address_has_all_its_names_in_the_hosts_file() {
    let text = "10.0.0.1 a b # c\n# 10.0.0.1 d\n10.0.0.2 e\n\n10.0.0.1\tf";
    assert_eq!(names_in_hosts(text, [10, 0, 0, 1].into()), ["a", "b", "f"]);
}
