//! A client of the console's API that behaves like one tab of a browser.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::{Value, json};

/// A simulated browser tab, with its session cookie and editing token.
#[derive(Clone, Debug)]
pub struct Console {
    port: u16,
    /// The path of the page.
    pub base: String,
    /// The headers of each request.
    pub headers: std::collections::BTreeMap<&'static str, String>,
}

/// An HTTP response.
#[derive(Debug)]
pub struct Reply {
    /// The status code.
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    /// The body.
    pub body: String,
}

impl Reply {
    /// The value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        Some(headers.find(|(found, _)| found.eq_ignore_ascii_case(name))?.1)
    }
}

impl Console {
    /// A client of a port on this machine, without TLS.
    pub fn new(port: u16) -> Console {
        let headers = [
            ("Host", format!("127.0.0.1:{port}")),
            ("Content-Type", "application/json".to_owned()),
            ("X-Mainstay-Console", "1".to_owned()),
        ];
        Console {
            port,
            base: "/console/".to_owned(),
            headers: headers.into(),
        }
    }

    /// Sends any request.
    pub fn send(&self, method: &str, path: &str, body: &str) -> Reply {
        let mut request = format!("{method} {path} HTTP/1.0\r\nContent-Length: {}\r\n", body.len());
        request.extend(
            self.headers
                .iter()
                .map(|(name, value)| format!("{name}: {value}\r\n")),
        );
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).expect("a connection");
        stream
            .set_read_timeout(Some(Duration::from_secs(60)))
            .expect("a timeout");
        // A server that refuses a request may close the connection before it has read the body.
        let _ = stream.write_all(format!("{request}\r\n{body}").as_bytes());
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response);
        let response = String::from_utf8_lossy(&response);
        let (head, body) = response.split_once("\r\n\r\n").expect("a response");
        Reply {
            status: head[9..12].parse().expect("a status"),
            head: head.to_owned(),
            body: body.to_owned(),
        }
    }

    fn post(&self, name: &str, request: &Value) -> Reply {
        self.send("POST", &format!("{}api/{name}", self.base), &request.to_string())
    }

    /// Calls the console API endpoint `name`, and returns the HTTP status and the JSON body.
    pub fn call(&self, name: &str, request: Value) -> (u16, Value) {
        let reply = self.post(name, &request);
        (
            reply.status,
            serde_json::from_str(&reply.body).unwrap_or_default(),
        )
    }

    /// Calls the console API endpoint `name` and returns the JSON body. Panics unless the status is 200.
    pub fn ok(&self, name: &str, request: Value) -> Value {
        let (status, response) = self.call(name, request);
        assert_eq!(status, 200, "{name}: {response}");
        response
    }

    /// Stores the cookie from a response and sends it with all later requests.
    pub fn keep_cookie(&mut self, reply: &Reply) {
        let cookie = reply
            .header("set-cookie")
            .and_then(|cookie| cookie.split(';').next());
        self.headers.insert(
            "Cookie",
            cookie
                .unwrap_or_else(|| panic!("no cookie: {reply:?}"))
                .to_owned(),
        );
    }

    /// Signs in, which must succeed.
    pub fn sign_in(&mut self, user: &str, password: &str) {
        self.keep_cookie(&self.post("sign-in", &json!({"user": user, "password": password})));
    }

    /// Switches editing on, which must succeed.
    pub fn start_editing(&mut self) {
        let response = self.ok("editing", json!({"on": true}));
        self.headers.insert(
            "X-Mainstay-Editing",
            response["token"].as_str().expect("a token").to_owned(),
        );
    }
}
