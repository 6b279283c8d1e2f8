//! A headless browser, used as a person would: it opens pages, types, presses keys, clicks and
//! drags the mouse. It is controlled through Chromium's DevTools protocol, over two pipes.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::HANG_TIMEOUT;

/// The maximum wait for a response from the browser, which may itself wait for a condition.
const RESPONSE_TIMEOUT: Duration = HANG_TIMEOUT.saturating_mul(2);
/// The maximum wait for a JavaScript condition to become true in a web page, in milliseconds.
const CONDITION_TIMEOUT_MS: u128 = HANG_TIMEOUT.as_millis();
const MAX_CLICK_ATTEMPTS: usize = 5;

/// The Ctrl modifier for key presses and clicks.
pub(crate) const CTRL: u64 = 2;

/// A running browser with one page.
pub(crate) struct Browser {
    child: Child,
    requests: ChildStdin,
    messages: Receiver<Value>,
    last_request_id: u64,
    session: Option<String>,
    page_errors: Vec<String>,
    /// The network requests of the web page that failed. Error messages include them to help with
    /// diagnosis.
    failed_requests: Vec<String>,
    _profile: TempDir,
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Ignore errors, because the browser may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the reason that Chromium is unavailable, or `None` if it runs.
pub(crate) fn chromium_unavailable_reason() -> Option<String> {
    Command::new("chromium")
        .arg("--version")
        .output()
        .err()
        .map(|e| format!("chromium does not run: {e}"))
}

impl Browser {
    /// Starts a headless Chromium with one blank page.
    pub(crate) fn start() -> Result<Self> {
        let profile = tempfile::tempdir()?;
        // The DevTools protocol uses file descriptors 3 and 4, so the shell redirects them to the
        // stdin and stdout pipes that Rust can create.
        let mut child = Command::new("sh")
            .args([
                "-c",
                "exec chromium \"$@\" 3<&0 4>&1 </dev/null >/dev/null 2>&1",
                "chromium",
            ])
            .args([
                "--headless",
                "--no-sandbox",
                "--disable-gpu",
                "--disable-dev-shm-usage",
                "--no-first-run",
            ])
            .args([
                "--disable-background-networking",
                "--disable-component-update",
                "--disable-sync",
            ])
            .args(["--disable-quic", "--remote-debugging-pipe"])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;

        let requests = child.stdin.take().context("a pipe to the browser")?;
        let mut output = BufReader::new(child.stdout.take().context("a pipe from the browser")?);
        let (sender, messages) = channel();
        std::thread::spawn(move || {
            let mut message = Vec::new();
            while output
                .read_until(0, &mut message)
                .is_ok_and(|read| read > 0)
            {
                message.pop();
                let Ok(value) = serde_json::from_slice(&message) else {
                    break;
                };
                if sender.send(value).is_err() {
                    break;
                }
                message.clear();
            }
        });

        let mut browser = Self {
            child,
            requests,
            messages,
            last_request_id: 0,
            session: None,
            page_errors: Vec::new(),
            failed_requests: Vec::new(),
            _profile: profile,
        };

        let target =
            browser.call_devtools_method("Target.createTarget", json!({"url": "about:blank"}))?;
        let target = json!({"targetId": target["targetId"], "flatten": true});
        let session = browser.call_devtools_method("Target.attachToTarget", target)?;
        browser.session = session["sessionId"].as_str().map(str::to_owned);
        for domain in ["Page.enable", "Runtime.enable", "Log.enable"] {
            browser.call_devtools_method(domain, json!({}))?;
        }
        browser.set_viewport(1280, 900)?;
        Ok(browser)
    }

    /// Receives the next DevTools protocol message, and records page errors and failed requests.
    fn receive_message(&mut self) -> Result<Value> {
        let message = self
            .messages
            .recv_timeout(RESPONSE_TIMEOUT)
            .context("the browser does not respond")?;
        let params = &message["params"];
        match message["method"].as_str() {
            Some("Runtime.exceptionThrown") => self
                .page_errors
                .push(params["exceptionDetails"].to_string()),
            Some("Runtime.consoleAPICalled") => self.page_errors.push(params["args"].to_string()),
            // HTTP error responses also produce browser log entries. They do not count as page
            // errors, because the web UI displays them.
            Some("Log.entryAdded") if params["entry"]["source"] == "network" => {
                self.failed_requests.push(format!(
                    "{} {}",
                    params["entry"]["text"], params["entry"]["url"]
                ));
            }
            Some("Log.entryAdded") => self.page_errors.push(params["entry"].to_string()),
            _ => {}
        }
        Ok(message)
    }

    fn call_devtools_method(&mut self, method: &str, params: Value) -> Result<Value> {
        self.last_request_id += 1;
        let mut request = json!({"id": self.last_request_id, "method": method});
        request["params"] = params;
        if let Some(session) = &self.session {
            request["sessionId"] = json!(session);
        }
        self.requests.write_all(format!("{request}\0").as_bytes())?;

        loop {
            let mut message = self.receive_message()?;
            if message["id"] == self.last_request_id {
                ensure!(message["error"].is_null(), "{method}: {}", message["error"]);
                return Ok(message["result"].take());
            }
        }
    }

    /// Sets the size of the viewport in pixels.
    pub(crate) fn set_viewport(&mut self, width: u64, height: u64) -> Result<()> {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call_devtools_method("Emulation.setDeviceMetricsOverride", size)
            .map(drop)
    }

    /// Makes requests for URLs that match `pattern` fail, as they do when the network changes.
    /// `None` unblocks all URLs.
    pub(crate) fn block_urls(&mut self, pattern: Option<&str>) -> Result<()> {
        self.call_devtools_method("Network.enable", json!({}))?;
        self.call_devtools_method(
            "Network.setBlockedURLs",
            json!({"urls": Vec::from_iter(pattern)}),
        )
        .map(drop)
    }

    /// Opens a URL, and waits until the page has loaded with all its scripts.
    pub(crate) fn open_url(&mut self, url: &str) -> Result<()> {
        self.start_loading(url)?;
        // The event may be that of the blank page with which the browser starts. Chromium also aborts
        // requests whenever the host's addresses change, and the page then reloads itself.
        self.wait_for_js(
            "location.protocol.startsWith('http') && document.readyState === 'complete' \
             && !sessionStorage.getItem('isobar.tries')",
        )
        .map(drop)
    }

    /// Opens a URL, and waits for the next load event.
    pub(crate) fn start_loading(&mut self, url: &str) -> Result<()> {
        self.call_devtools_method("Page.navigate", json!({"url": url}))?;
        while self.receive_message()?["method"] != "Page.loadEventFired" {}
        Ok(())
    }

    /// Evaluates a JavaScript expression in the page and returns its value. Promises are awaited.
    pub(crate) fn eval_js(&mut self, expression: &str) -> Result<Value> {
        let params = json!({"expression": expression, "awaitPromise": true, "returnByValue": true});
        let mut response = (self.call_devtools_method("Runtime.evaluate", params))
            .with_context(|| format!("not fetched: {:?}", self.failed_requests))?;
        if !response["exceptionDetails"].is_null() {
            bail!(
                "{expression}: {}",
                response["exceptionDetails"]["exception"]["description"]
            );
        }
        Ok(response["result"]["value"].take())
    }

    /// Waits until a JavaScript expression is truthy, and returns its value.
    pub(crate) fn wait_for_js(&mut self, expression: &str) -> Result<Value> {
        let script = format!(
            "new Promise((done, fail) => {{ const begun = Date.now(); const look = () => {{
               let found; try {{ found = {expression}; }} catch {{ found = null; }}
               if (found) done(found instanceof Node || found); else if (Date.now() - begun > {CONDITION_TIMEOUT_MS}) fail(new Error('not so: ' + document.body.innerText));
               else setTimeout(look, 20); }}; look(); }})"
        );

        loop {
            let found = self.eval_js(&script);
            // A navigation or reload aborts the evaluation, so retry in that case.
            if !found
                .as_ref()
                .is_err_and(|error| format!("{error:#}").contains("navigated or closed"))
            {
                return found.with_context(|| {
                    format!(
                        "waiting for {expression}; not fetched: {:?}",
                        self.failed_requests
                    )
                });
            }
        }
    }

    /// Waits until the page shows `text`.
    pub(crate) fn wait_for_text(&mut self, text: &str) -> Result<()> {
        self.wait_for_js(&format!(
            "document.body.innerText.includes({})",
            json!(text)
        ))
        .map(drop)
    }

    /// Types `text` into the focused element.
    pub(crate) fn type_text(&mut self, text: &str) -> Result<()> {
        for letter in text.chars().map(|letter| letter.to_string()) {
            self.call_devtools_method(
                "Input.dispatchKeyEvent",
                json!({"type": "keyDown", "text": letter, "key": letter}),
            )?;
            self.call_devtools_method(
                "Input.dispatchKeyEvent",
                json!({"type": "keyUp", "key": letter}),
            )?;
        }
        Ok(())
    }

    /// Presses and releases the named key. `modifiers` is [`CTRL`], or 0 for no modifier keys.
    pub(crate) fn press_key(&mut self, key: &str, modifiers: u64) -> Result<()> {
        let (code, text) = match key {
            "Enter" => (13, "\r"),
            "Tab" => (9, ""),
            " " => (32, " "),
            "ArrowLeft" => (37, ""),
            "ArrowUp" => (38, ""),
            "ArrowDown" => (40, ""),
            "Escape" => (27, ""),
            _ => bail!("no key {key}"),
        };

        let mut event = json!({"type": "rawKeyDown", "key": key, "code": key, "windowsVirtualKeyCode": code, "modifiers": modifiers});
        if modifiers == 0 && !text.is_empty() {
            event["type"] = json!("keyDown");
            event["text"] = json!(text);
        }
        self.call_devtools_method("Input.dispatchKeyEvent", event)?;

        let up = json!({"type": "keyUp", "key": key, "windowsVirtualKeyCode": code, "modifiers": modifiers});
        self.call_devtools_method("Input.dispatchKeyEvent", up)
            .map(drop)
    }

    fn send_mouse_event(&mut self, kind: &str, position: (f64, f64), modifiers: u64) -> Result<()> {
        let button = if kind == "mouseMoved" { "none" } else { "left" };
        let event = json!({"type": kind, "x": position.0, "y": position.1, "button": button, "clickCount": 1, "modifiers": modifiers});
        self.call_devtools_method("Input.dispatchMouseEvent", event)
            .map(drop)
    }

    /// Returns the window coordinates of a point in an element. `element` is a JavaScript
    /// expression, and `fraction` is relative to the element's width and height.
    fn coordinates_in_element(
        &mut self,
        element: &str,
        fraction: (f64, f64),
    ) -> Result<(f64, f64)> {
        self.wait_for_js(element)?;
        // Content that is still loading can move the element, so wait until its position is stable.
        let script = format!(
            "new Promise((done) => {{ let last = ''; const look = () => {{ const e = {element}; e.scrollIntoView({{block: 'center'}});
             const r = e.getBoundingClientRect(), now = [r.x, r.y, r.width, r.height];
             if (last === String(now)) done(now); else {{ last = String(now); setTimeout(look, 50); }} }}; look(); }})"
        );
        let rect = self.eval_js(&script)?;
        let rect_value = |index: usize| rect[index].as_f64().context("a coordinate");
        Ok((
            rect_value(0)? + rect_value(2)? * fraction.0,
            rect_value(1)? + rect_value(3)? * fraction.1,
        ))
    }

    /// Moves the mouse over an element.
    pub(crate) fn hover_over_element(&mut self, element: &str, fraction: (f64, f64)) -> Result<()> {
        let position = self.coordinates_in_element(element, fraction)?;
        self.send_mouse_event("mouseMoved", position, 0)
    }

    /// Clicks the element that a JavaScript expression evaluates to. `modifiers` is [`CTRL`], or 0
    /// for no modifier keys.
    pub(crate) fn click_element(&mut self, element: &str, modifiers: u64) -> Result<()> {
        for _ in 0..MAX_CLICK_ATTEMPTS {
            let (x, y) = self.coordinates_in_element(element, (0.5, 0.5))?;
            self.send_mouse_event("mouseMoved", (x, y), modifiers)?;
            self.send_mouse_event("mousePressed", (x, y), modifiers)?;
            // A late response can still move the element. Releasing the button elsewhere clicks nothing.
            let has_moved = self.eval_js(&format!(
                "(() => {{ try {{ const r = ({element}).getBoundingClientRect(); return r.height > 0 && ({y} < r.top || {y} > r.bottom); }} catch {{ return false; }} }})()"
            ))? == true;
            let position = if has_moved { (0.0, 0.0) } else { (x, y) };
            self.send_mouse_event("mouseReleased", position, modifiers)?;
            if !has_moved {
                return Ok(());
            }
        }
        bail!("{element} keeps moving")
    }

    /// Drags the mouse across an element, between two fractions of its width.
    pub(crate) fn drag_across(&mut self, element: &str, from: f64, to: f64) -> Result<()> {
        let from = self.coordinates_in_element(element, (from, 0.5))?;
        let to = self.coordinates_in_element(element, (to, 0.5))?;
        let steps = [
            ("mouseMoved", from),
            ("mousePressed", from),
            ("mouseMoved", to),
            ("mouseReleased", to),
        ];
        steps
            .iter()
            .try_for_each(|(kind, at)| self.send_mouse_event(kind, *at, 0))
    }

    /// Fails if a page reported an error since the last call, such as a script exception or a
    /// content security policy violation.
    pub(crate) fn ensure_no_errors(&mut self) -> Result<()> {
        // A round trip to the browser ensures that all its earlier messages have been received.
        self.eval_js("1")?;
        let errors = std::mem::take(&mut self.page_errors);
        ensure!(
            errors.is_empty(),
            "the browser reported errors: {errors:#?}"
        );
        Ok(())
    }
}
