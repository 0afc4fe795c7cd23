//! Drives Firefox with WebDriver BiDi (<https://w3c.github.io/webdriver-bidi/>): JSON messages over a WebSocket.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use tungstenite::protocol::{Role, WebSocket};

use super::{Browser, WAIT_MAX};
use crate::{Member, eventually};

const FLAGS: &str = "--headless --no-remote --remote-debugging-port=0 --remote-allow-system-access";
const PREFERENCES: &str = r#"
    user_pref("ui.prefersReducedMotion", 1);
    user_pref("network.proxy.type", 0);
    // Spare processes only cost time.
    user_pref("dom.ipc.processPrelaunch.enabled", false);
"#;
const RESPONSE_BYTES_MAX: u32 = 16 << 20;

pub(super) struct Firefox {
    socket: WebSocket<TcpStream>,
    process: Process,
    tab: Value,
    /// The browser's own window, in which scripts can change preferences.
    window: Value,
    last_id: u64,
    events: Vec<Value>,
}

impl Firefox {
    pub(super) fn start(program: &str) -> Firefox {
        let process = Process::start(program);
        let mut browser = Firefox {
            socket: process.connect(),
            process,
            tab: Value::Null,
            window: Value::Null,
            last_id: 0,
            events: Vec::new(),
        };
        browser.call("session.new", json!({"capabilities": {}}));
        let mut windows = browser.call("browsingContext.getTree", json!({"moz:scope": "chrome"}));
        browser.window = windows["contexts"][0]["context"].take();
        browser.tab = browser.call("browsingContext.create", json!({"type": "tab"}))["context"].take();
        browser.call(
            "session.subscribe",
            json!({"events": ["log", "network"], "contexts": [browser.tab]}),
        );
        let bodies = json!({"dataTypes": ["response"], "maxEncodedDataSize": RESPONSE_BYTES_MAX});
        browser.call("network.addDataCollector", bodies);
        browser
    }

    /// The parameters of all events with this name so far.
    fn events(&self, method: &'static str) -> impl Iterator<Item = &Value> {
        let events = self.events.iter().filter(move |event| event["method"] == method);
        events.map(|event| &event["params"])
    }

    fn eval_in(&mut self, context: Value, expression: &str) -> Result<Value, Value> {
        let request = json!({
            "expression": expression,
            "target": {"context": context},
            "awaitPromise": true,
        });
        let response = self.try_call("script.evaluate", request)?;
        response.get("result").map(to_json).ok_or(response)
    }

    /// `device` is `key` or `pointer`.
    fn perform(&mut self, device: &str, actions: Value) {
        let source = json!({"type": device, "id": device, "actions": actions});
        self.call(
            "input.performActions",
            json!({"context": self.tab, "actions": [source]}),
        );
    }

    fn call(&mut self, method: &str, params: Value) -> Value {
        self.try_call(method, params)
            .unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    fn try_call(&mut self, method: &str, params: Value) -> Result<Value, Value> {
        self.last_id += 1;
        let request = json!({"id": self.last_id, "method": method, "params": params});
        // If the browser has exited, the read below fails and shows its output.
        let _ = self.socket.send(request.to_string().into());
        loop {
            let frame = self.socket.read().unwrap_or_else(|error| {
                let output = fs::read_to_string(self.process.home.dir.join("log")).unwrap_or_default();
                panic!("the browser did not answer {method}: {error}\n{output}")
            });
            let mut message: Value = serde_json::from_slice(&frame.into_data()).unwrap_or_default();
            if message["id"] == self.last_id {
                return message.get_mut("result").map(Value::take).ok_or(message);
            }
            self.events.push(message);
        }
    }
}

impl Browser for Firefox {
    fn resize(&mut self, width: u32, height: u32) {
        let size = json!({"context": self.tab, "viewport": {"width": width, "height": height}});
        self.call("browsingContext.setViewport", size);
    }

    fn set_theme(&mut self, theme: &str) {
        // The protocol has no command for this.
        let script =
            format!("gBrowser.selectedBrowser.browsingContext.prefersColorSchemeOverride = '{theme}'");
        self.eval_in(self.window.clone(), &script)
            .expect("the theme changes");
    }

    fn try_eval(&mut self, expression: &str) -> Result<Value, Value> {
        self.eval_in(self.tab.clone(), expression)
    }

    fn click_at(&mut self, point: &Value) {
        let actions = json!([
            {"type": "pointerMove", "x": point["x"], "y": point["y"]},
            {"type": "pointerDown", "button": 0},
            {"type": "pointerUp", "button": 0},
        ]);
        self.perform("pointer", actions);
    }

    fn set_offline(&mut self, offline: bool) {
        let conditions = offline.then(|| json!({"type": "offline"}));
        self.call(
            "emulation.setNetworkConditions",
            json!({"networkConditions": conditions, "contexts": [self.tab]}),
        );
    }

    fn open(&mut self, url: &str) {
        self.call(
            "browsingContext.navigate",
            json!({"context": self.tab, "url": url, "wait": "interactive"}),
        );
    }

    fn type_text(&mut self, text: &str) {
        let stroke = |key| ["keyDown", "keyUp"].map(|kind| json!({"type": kind, "value": key}));
        self.perform("key", text.chars().flat_map(stroke).collect());
    }

    fn press(&mut self, key: &str) {
        // WebDriver names special keys with characters from Unicode's private use area.
        self.type_text(match key {
            "Tab" => "\u{e004}",
            "Enter" => "\u{e006}",
            "Escape" => "\u{e00c}",
            "ArrowDown" => "\u{e015}",
            _ => key,
        });
    }

    fn errors(&self) -> Vec<String> {
        // Unlike Chromium, Firefox doesn't log missing files.
        let responses = self
            .events("network.responseCompleted")
            .map(|event| &event["response"]);
        let missing = responses.filter(|response| {
            response["status"].as_u64() >= Some(400) && !response["url"].to_string().contains("/api/")
        });
        let errors = self.events("log.entryAdded").chain(missing);
        errors.map(Value::to_string).collect()
    }

    fn requests(&self) -> Vec<&str> {
        // Firefox also reports what it never sends: the fragment of a URL, and its built-in font for list bullets.
        let sent = self.events("network.beforeRequestSent");
        sent.filter_map(|event| event["request"]["url"].as_str()?.split('#').next())
            .filter(|url| !url.starts_with("data:font/"))
            .collect()
    }

    fn received_bytes(&self) -> f64 {
        let finished = self.events("network.responseCompleted");
        finished
            .filter_map(|event| event["response"]["bytesReceived"].as_f64())
            .sum()
    }

    fn responses(&mut self) -> String {
        let finished = self.events("network.responseCompleted");
        let ids: Vec<Value> = finished
            .map(|event| json!({"request": event["request"]["request"], "dataType": "response"}))
            .collect();
        let bodies = ids
            .into_iter()
            .filter_map(|id| self.try_call("network.getData", id).ok());
        bodies.map(|body| body["bytes"]["value"].to_string()).collect()
    }
}

/// Converts a JavaScript value from the protocol's form, in which each part is wrapped with its type.
fn to_json(remote: &Value) -> Value {
    let parts = remote["value"].as_array().into_iter().flatten();
    match remote["type"].as_str() {
        Some("array") => parts.map(to_json).collect(),
        Some("object") => parts
            .map(|field| (field[0].as_str().unwrap_or_default(), to_json(&field[1])))
            .collect(),
        _ => remote["value"].clone(),
    }
}

/// A running Firefox, which is killed when this is dropped.
struct Process {
    child: Child,
    /// Owns the directory with the profile and the browser's output.
    home: Member,
}

impl Process {
    fn start(program: &str) -> Process {
        let home = Member::new("browser");
        fs::write(home.dir.join("user.js"), PREFERENCES).expect("a profile");
        let child = Command::new(program)
            .args(FLAGS.split_whitespace())
            .arg("--profile")
            .arg(&home.dir)
            .arg("about:blank")
            .env("HOME", &home.dir)
            .stdout(Stdio::null())
            .stderr(fs::File::create(home.dir.join("log")).expect("a log file"))
            .spawn()
            .unwrap_or_else(|error| panic!("{program}: {error}"));
        Process { child, home }
    }

    fn connect(&self) -> WebSocket<TcpStream> {
        let address = eventually("Firefox listens", || {
            let file = fs::read(self.home.dir.join("WebDriverBiDiServer.json")).ok()?;
            let server: Value = serde_json::from_slice(&file).ok()?;
            Some(format!("127.0.0.1:{}", server["ws_port"]))
        });
        let mut stream = TcpStream::connect(&address).expect("a connection");
        stream.set_read_timeout(Some(WAIT_MAX)).expect("a timeout");
        // The library's handshake is an optional feature, and enabling it here would also add it to the server.
        let request = format!(
            "GET /session HTTP/1.1\r\nHost: {address}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).expect("Firefox reads");
        let mut head = BufReader::new(&stream).lines().map_while(Result::ok);
        head.find(String::is_empty).expect("Firefox responds");
        WebSocket::from_raw_socket(stream, Role::Client, None)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
