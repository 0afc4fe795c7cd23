//! Drives Chromium with the DevTools protocol: NUL-terminated JSON messages over two pipes.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};

use serde_json::{Value, json};

use super::{Browser, WAIT_MAX};
use crate::Member;

const FLAGS: &str = "--headless --remote-debugging-pipe --disable-gpu --disable-quic --no-first-run --no-proxy-server \
    --disable-background-networking --disable-component-update --disable-sync --disable-dev-shm-usage \
    --force-prefers-reduced-motion";

pub(super) struct Chromium {
    child: Child,
    messages: Receiver<Value>,
    /// Owns the directory with the profile and the browser's output.
    home: Member,
    session: Value,
    last_id: u64,
    events: Vec<Value>,
}

impl Chromium {
    pub(super) fn start(program: &str) -> Chromium {
        let home = Member::new("browser");
        let is_root = fs::metadata(&home.dir).is_ok_and(|dir| dir.uid() == 0);
        // Chromium expects DevTools commands on file descriptor 3 and replies on descriptor 4, so the shell redirects
        // our pipes to those. As root, Chromium only starts with its sandbox turned off.
        let mut child = Command::new("sh")
            .args(["-c", r#"exec "$0" "$@" 3<&0 4>&1 </dev/null >&2"#])
            .arg(program)
            .args(FLAGS.split_whitespace())
            .args(is_root.then_some("--no-sandbox"))
            .arg(format!("--user-data-dir={}", home.data().display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(fs::File::create(home.dir.join("log")).expect("a log file"))
            .spawn()
            .expect("the shell runs");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        let (sender, messages) = channel();
        std::thread::spawn(move || {
            for message in output.split(0).map_while(Result::ok) {
                let _ = sender.send(serde_json::from_slice(&message).unwrap_or_default());
            }
        });
        let mut browser = Chromium {
            child,
            messages,
            home,
            session: Value::Null,
            last_id: 0,
            events: Vec::new(),
        };
        let mut tab = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        tab["flatten"] = true.into();
        browser.session = browser.call("Target.attachToTarget", tab)["sessionId"].take();
        for method in ["Runtime.enable", "Log.enable", "Network.enable"] {
            browser.call(method, json!({}));
        }
        browser.call("Emulation.setFocusEmulationEnabled", json!({"enabled": true}));
        browser
    }

    /// The parameters of all DevTools events with this name so far.
    fn events(&self, method: &'static str) -> impl Iterator<Item = &Value> {
        let events = self.events.iter().filter(move |event| event["method"] == method);
        events.map(|event| &event["params"])
    }

    fn call(&mut self, method: &str, params: Value) -> Value {
        self.try_call(method, params)
            .unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    fn try_call(&mut self, method: &str, params: Value) -> Result<Value, Value> {
        self.last_id += 1;
        let mut request = json!({"id": self.last_id, "method": method, "params": params});
        if !self.session.is_null() {
            request["sessionId"] = self.session.clone();
        }
        // If the browser has exited, the read below fails and shows its output.
        let input = self.child.stdin.as_mut().expect("a pipe");
        let _ = input.write_all(format!("{request}\0").as_bytes());
        loop {
            let mut message = self.messages.recv_timeout(WAIT_MAX).unwrap_or_else(|error| {
                let output = fs::read_to_string(self.home.dir.join("log")).unwrap_or_default();
                panic!("the browser did not answer {method}: {error}\n{output}")
            });
            if message["id"] == self.last_id {
                return message.get_mut("result").map(Value::take).ok_or(message);
            }
            self.events.push(message);
        }
    }
}

impl Browser for Chromium {
    fn resize(&mut self, width: u32, height: u32) {
        let size = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size);
    }

    fn set_theme(&mut self, theme: &str) {
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": theme}]});
        self.call("Emulation.setEmulatedMedia", media);
    }

    fn try_eval(&mut self, expression: &str) -> Result<Value, Value> {
        let request = json!({"expression": expression, "awaitPromise": true, "returnByValue": true});
        let mut response = self.try_call("Runtime.evaluate", request)?;
        match response["exceptionDetails"].take() {
            Value::Null => Ok(response["result"]["value"].take()),
            exception => Err(exception),
        }
    }

    fn click_at(&mut self, point: &Value) {
        for kind in ["mousePressed", "mouseReleased"] {
            let event =
                json!({"type": kind, "x": point["x"], "y": point["y"], "button": "left", "clickCount": 1});
            self.call("Input.dispatchMouseEvent", event);
        }
    }

    fn set_offline(&mut self, offline: bool) {
        let conditions =
            json!({"offline": offline, "latency": 0, "downloadThroughput": -1, "uploadThroughput": -1});
        self.call("Network.emulateNetworkConditions", conditions);
    }

    fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({"url": url}));
    }

    fn type_text(&mut self, text: &str) {
        self.call("Input.insertText", json!({"text": text}));
    }

    fn press(&mut self, key: &str) {
        let (code, text) = match key {
            "Tab" => (9, ""),
            "Enter" => (13, "\r"),
            "Escape" => (27, ""),
            "ArrowDown" => (40, ""),
            _ => (0, key),
        };
        for kind in ["keyDown", "keyUp"] {
            let event = json!({"type": kind, "key": key, "text": text, "windowsVirtualKeyCode": code});
            self.call("Input.dispatchKeyEvent", event);
        }
    }

    fn errors(&self) -> Vec<String> {
        let printed = self.events("Runtime.consoleAPICalled");
        let logged = self.events("Log.entryAdded").map(|event| &event["entry"]);
        let is_call =
            |entry: &Value| entry["source"] == "network" && entry["url"].to_string().contains("/api/");
        let logged = logged.filter(|entry| entry["level"] == "error" && !is_call(entry));
        let errors = self
            .events("Runtime.exceptionThrown")
            .chain(printed)
            .chain(logged);
        errors.map(Value::to_string).collect()
    }

    fn requests(&self) -> Vec<&str> {
        let sent = self.events("Network.requestWillBeSent");
        sent.filter_map(|event| event["request"]["url"].as_str())
            .collect()
    }

    fn received_bytes(&self) -> f64 {
        let finished = self.events("Network.loadingFinished");
        finished
            .filter_map(|event| event["encodedDataLength"].as_f64())
            .sum()
    }

    fn responses(&mut self) -> String {
        let finished = self.events("Network.loadingFinished");
        let ids: Vec<Value> = finished
            .map(|event| json!({"requestId": event["requestId"]}))
            .collect();
        let bodies = ids
            .into_iter()
            .filter_map(|id| self.try_call("Network.getResponseBody", id).ok());
        bodies.map(|response| response["body"].to_string()).collect()
    }
}

impl Drop for Chromium {
    fn drop(&mut self) {
        // `wait` closes the browser's command pipe, which makes Chromium exit. We can't kill it with a signal, because
        // our child process may only be Chromium's launcher script.
        let _ = self.child.wait();
    }
}
