//! Drives headless Chromium for the console tests, using the DevTools protocol (NUL-terminated JSON messages over two
//! pipes). Input is sent as real mouse and keyboard events. To keep the tests reliable on slow machines, they always
//! wait for a condition on the page instead of sleeping.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::{Member, eventually, pause};

const WAIT_MAX: Duration = Duration::from_secs(90);

const FLAGS: &str = "--headless --remote-debugging-pipe --disable-gpu --disable-quic --no-first-run --no-proxy-server \
    --disable-background-networking --disable-component-update --disable-sync --disable-dev-shm-usage \
    --force-prefers-reduced-motion";

/// JavaScript that returns the centre of the control with the given text. Live updates can move the control before the
/// click arrives, so the script also installs `guard`, which swallows a click that misses.
const AIM: &str = "text => {
    for (const control of document.querySelectorAll('a, button:enabled, summary')) {
        if (control.innerText.trim() !== text) continue;
        control.scrollIntoView({block: 'center'});
        const box = control.getBoundingClientRect(), x = box.x + box.width / 2, y = box.y + box.height / 2;
        if (!control.contains(document.elementFromPoint(x, y))) continue;
        window.hasHit = false;
        window.guard = event => {
            hasHit ||= control.contains(event.target);
            if (!hasHit) event.preventDefault(), event.stopPropagation();
        };
        addEventListener('click', guard, true);
        return {x, y};
    }
}";

/// A browser with an empty profile and one tab. Dropping it ends the process.
pub struct Browser {
    child: Child,
    messages: Receiver<Value>,
    /// Owns the directory with the profile and the browser's output.
    home: Member,
    session: Value,
    last_id: u64,
    events: Vec<Value>,
}

impl Browser {
    /// Starts the program in `MAINSTAY_BROWSER`, with a window that is 1280 pixels wide.
    pub fn start() -> Browser {
        let home = Member::new("browser");
        let is_root = fs::metadata(&home.dir).is_ok_and(|dir| dir.uid() == 0);
        // Chromium expects DevTools commands on file descriptor 3 and replies on descriptor 4, so the shell redirects
        // our pipes to those. As root, Chromium only starts with its sandbox turned off.
        let mut child = Command::new("sh")
            .args(["-c", r#"exec "$0" "$@" 3<&0 4>&1 </dev/null >&2"#])
            .arg(variable("MAINSTAY_BROWSER"))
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
        let mut browser = Browser {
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
        browser.emulate(1280, "light");
        browser
    }

    /// Sets the width of the window in pixels, and the theme of the system: `light` or `dark`.
    pub fn emulate(&mut self, width: u32, theme: &str) {
        // Make narrow windows tall, so that the whole page fits. Otherwise the menu at the bottom of the window could
        // cover a control that a test needs, depending on the installed fonts.
        let height = 1280 * 1000 / width;
        let size = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size);
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": theme}]});
        self.call("Emulation.setEmulatedMedia", media);
    }

    /// Disconnects the tab from the network, or connects it again.
    pub fn set_offline(&mut self, offline: bool) {
        let conditions =
            json!({"offline": offline, "latency": 0, "downloadThroughput": -1, "uploadThroughput": -1});
        self.call("Network.emulateNetworkConditions", conditions);
    }

    /// Goes to an address.
    pub fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({"url": url}));
    }

    /// Evaluates a JavaScript expression and returns its value, awaiting it if it is a promise. Panics if it throws.
    pub fn eval(&mut self, expression: &str) -> Value {
        self.try_eval(expression)
            .unwrap_or_else(|error| panic!("{expression:.200}: {error}"))
    }

    /// Waits until an expression is neither `false` nor `null` nor `undefined`, and returns its value.
    pub fn wait_for(&mut self, expression: &str) -> Value {
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            match self.try_eval(expression) {
                Ok(value) if !value.is_null() && value != false => return value,
                last if Instant::now() > deadline => {
                    let page = self.eval("location.href + '\\n' + document.body.innerText");
                    let page = page.as_str().unwrap_or_default();
                    panic!("{expression} is still {last:?}\n{page}\n{:#?}", self.errors());
                }
                _ => pause(),
            }
        }
    }

    /// Waits until one element that matches a CSS selector shows all of these texts.
    pub fn see(&mut self, selector: &str, texts: &[&str]) {
        self.wait_for(&format!(
            "[...document.querySelectorAll({})].some(e => {}.every(text => e.innerText.includes(text)))",
            json!(selector),
            json!(texts)
        ));
    }

    /// Clicks the first link or button with this text, as soon as it is enabled and no other element covers it.
    pub fn click(&mut self, text: &str) {
        eventually(text, || {
            let point = self.wait_for(&format!("({AIM})({})", json!(text)));
            for kind in ["mousePressed", "mouseReleased"] {
                let event = json!({"type": kind, "x": point["x"], "y": point["y"], "button": "left", "clickCount": 1});
                self.call("Input.dispatchMouseEvent", event);
            }
            (self.eval("removeEventListener('click', guard, true), hasHit") == true).then_some(())
        });
    }

    /// Replaces the text of the field that matches a CSS selector.
    pub fn fill(&mut self, selector: &str, text: &str) {
        let field = format!("document.querySelector({})", json!(selector));
        self.wait_for(&format!(
            "{field}.focus(), {field}.select(), document.activeElement === {field}"
        ));
        self.type_text(text);
    }

    /// Types into the field that has the focus.
    pub fn type_text(&mut self, text: &str) {
        self.call("Input.insertText", json!({"text": text}));
    }

    /// Presses and releases a key. `key` is a single character, `Tab`, `Enter`, `Escape` or `ArrowDown`.
    pub fn press(&mut self, key: &str) {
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

    /// Returns the WCAG 2.2 AA and best practice violations found by axe-core, which is loaded from `MAINSTAY_AXE`.
    pub fn accessibility_violations(&mut self) -> Value {
        if self.eval("'axe' in window") == false {
            let script = fs::read_to_string(variable("MAINSTAY_AXE")).expect("axe-core is readable");
            self.eval(&format!("{script}\n;0"));
        }
        // axe-core reports false positives if live updates move an element while it runs, so confirm them with a second
        // run.
        self.eval(
            "{ const options = {resultTypes: ['violations'], preload: false, rules: {'target-size': {enabled: true}}};
               axe.run(options)
                   .then(r => r.violations.length ? axe.run(options) : r)
                   .then(r => r.violations.map(v => [v.id, v.nodes[0].html, v.nodes[0].failureSummary])) }",
        )
    }

    /// The errors in the browser's console so far: exceptions, content security policy violations and missing files.
    /// Failed API calls are excluded, because the page is expected to handle them.
    pub fn errors(&self) -> Vec<String> {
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

    /// The URLs of all requests so far, as they were sent.
    pub fn requests(&self) -> Vec<&str> {
        let sent = self.events("Network.requestWillBeSent");
        sent.filter_map(|event| event["request"]["url"].as_str())
            .collect()
    }

    /// The bytes received so far, compressed and with headers.
    pub fn received_bytes(&self) -> f64 {
        let finished = self.events("Network.loadingFinished");
        finished
            .filter_map(|event| event["encodedDataLength"].as_f64())
            .sum()
    }

    /// The bodies of the responses that the network tab shows for the current document, concatenated.
    pub fn responses(&mut self) -> String {
        let finished = self.events("Network.loadingFinished");
        let ids: Vec<Value> = finished
            .map(|event| json!({"requestId": event["requestId"]}))
            .collect();
        let bodies = ids
            .into_iter()
            .filter_map(|id| self.try_call("Network.getResponseBody", id).ok());
        bodies.map(|response| response["body"].to_string()).collect()
    }

    /// The parameters of all DevTools events with this name so far.
    fn events(&self, method: &'static str) -> impl Iterator<Item = &Value> {
        let events = self.events.iter().filter(move |event| event["method"] == method);
        events.map(|event| &event["params"])
    }

    fn try_eval(&mut self, expression: &str) -> Result<Value, Value> {
        let request = json!({"expression": expression, "awaitPromise": true, "returnByValue": true});
        let mut response = self.try_call("Runtime.evaluate", request)?;
        match response["exceptionDetails"].take() {
            Value::Null => Ok(response["result"]["value"].take()),
            exception => Err(exception),
        }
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

impl Drop for Browser {
    fn drop(&mut self) {
        // `wait` closes the browser's command pipe, which makes Chromium exit. We can't kill it with a signal, because
        // our child process may only be Chromium's launcher script.
        let _ = self.child.wait();
    }
}

fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set: run `cargo xtask interop browser::`"))
}
