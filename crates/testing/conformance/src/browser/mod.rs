//! Drives a headless browser for the console tests. Input is sent as real mouse and keyboard events. To keep the tests
//! reliable on slow machines, they always wait for a condition on the page instead of sleeping.
//!
//! Chromium and Firefox have no protocol in common, so each implements the basic methods of [`Browser`] in its own module.

mod chromium;
mod firefox;

use std::fs;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::{eventually, pause};

const WAIT_MAX: Duration = Duration::from_secs(90);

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

/// Starts the program in `MAINSTAY_BROWSER`, with a window that is 1280 pixels wide.
pub fn start() -> Box<dyn Browser> {
    let program = variable("MAINSTAY_BROWSER");
    let mut browser: Box<dyn Browser> = match program.contains("firefox") {
        true => Box::new(firefox::Firefox::start(&program)),
        false => Box::new(chromium::Chromium::start(&program)),
    };
    browser.emulate(1280, "light");
    browser
}

/// A browser with an empty profile and one tab. Dropping it ends the process.
pub trait Browser {
    /// Sets the size of the window in pixels.
    fn resize(&mut self, width: u32, height: u32);

    /// Sets the theme of the system.
    fn set_theme(&mut self, theme: &str);

    /// Like [`Browser::eval`], but returns the exception.
    fn try_eval(&mut self, expression: &str) -> Result<Value, Value>;

    /// Clicks at a point with the fields `x` and `y`.
    fn click_at(&mut self, point: &Value);

    /// Disconnects the tab from the network, or connects it again.
    fn set_offline(&mut self, offline: bool);

    /// Goes to an address.
    fn open(&mut self, url: &str);

    /// Types into the field that has the focus.
    fn type_text(&mut self, text: &str);

    /// Presses and releases a key. `key` is a single character, `Tab`, `Enter`, `Escape` or `ArrowDown`.
    fn press(&mut self, key: &str);

    /// The errors in the browser's console so far: exceptions, content security policy violations and missing files.
    /// Failed API calls are excluded, because the page is expected to handle them.
    fn errors(&self) -> Vec<String>;

    /// The URLs of all requests so far, as they were sent.
    fn requests(&self) -> Vec<&str>;

    /// The bytes received so far, compressed and with headers.
    fn received_bytes(&self) -> f64;

    /// The bodies of the responses that the network tab shows for the current document, concatenated.
    fn responses(&mut self) -> String;

    /// Sets the width of the window in pixels, and the theme of the system: `light` or `dark`.
    fn emulate(&mut self, width: u32, theme: &str) {
        // Make narrow windows tall, so that the whole page fits. Otherwise the menu at the bottom of the window could
        // cover a control that a test needs, depending on the installed fonts.
        let height = 1280 * 1000 / width;
        self.resize(width, height);
        self.set_theme(theme);
        self.wait_for(&format!(
            "matchMedia('(width: {width}px) and (prefers-color-scheme: {theme})').matches"
        ));
    }

    /// Evaluates a JavaScript expression and returns its value, awaiting it if it is a promise. Panics if it throws.
    fn eval(&mut self, expression: &str) -> Value {
        self.try_eval(expression)
            .unwrap_or_else(|error| panic!("{expression:.200}: {error}"))
    }

    /// Waits until an expression is neither `false` nor `null` nor `undefined`, and returns its value.
    fn wait_for(&mut self, expression: &str) -> Value {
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
    fn see(&mut self, selector: &str, texts: &[&str]) {
        self.wait_for(&format!(
            "[...document.querySelectorAll({})].some(e => {}.every(text => e.innerText.includes(text)))",
            json!(selector),
            json!(texts)
        ));
    }

    /// Clicks the first link or button with this text, as soon as it is enabled and no other element covers it.
    fn click(&mut self, text: &str) {
        eventually(text, || {
            let point = self.wait_for(&format!("({AIM})({})", json!(text)));
            self.click_at(&point);
            (self.eval("removeEventListener('click', guard, true), hasHit") == true).then_some(())
        });
    }

    /// Replaces the text of the field that matches a CSS selector.
    fn fill(&mut self, selector: &str, text: &str) {
        let field = format!("document.querySelector({})", json!(selector));
        self.wait_for(&format!(
            "{field}.focus(), {field}.select(), document.activeElement === {field}"
        ));
        self.type_text(text);
    }

    /// Returns the WCAG 2.2 AA and best practice violations found by axe-core, which is loaded from `MAINSTAY_AXE`.
    fn accessibility_violations(&mut self) -> Value {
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
}

fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set: run `cargo xtask interop browser::`"))
}
