//! Chromium without a window, driven through its debugging pipe
//! (<https://chromedevtools.github.io/devtools-protocol/>): no port, no library.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use crate::paths::target_tmp_dir;
use serde_json::{Value, json};

/// A browser that does not answer for this long counts as hung.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The browser's error when the page is replaced by another during a call.
const NAVIGATED: &str = "Inspected target navigated or closed";

/// The browser; [`skip`](crate::skip)s if there is none.
fn program() -> Option<PathBuf> {
    let names = ["chromium", "chromium-browser", "google-chrome"];
    let found = names.into_iter().find_map(crate::find);
    if found.is_none() {
        crate::skip("chromium");
    }
    found
}

/// A browser with one page.
pub struct Browser {
    child: Child,
    to: ChildStdin,
    from: Receiver<Value>,
    session: String,
    last_id: u64,
    /// The loader id of the last document that has finished loading.
    loaded: Option<Value>,
    /// Errors in the page: exceptions, console errors and violations of the security policy. A
    /// request that was answered with 401 or 503 does not count.
    errors: Vec<String>,
    _profile: tempfile::TempDir,
}

impl Browser {
    /// Opens an empty page.
    pub fn open() -> Option<Self> {
        let program = program()?;
        let profile = tempfile::tempdir().unwrap();
        // The browser reads from descriptor 3 and writes to 4.
        let mut child = Command::new("sh")
            .args([
                "-c",
                "exec \"$0\" \"$@\" 3<&0 4>&1 </dev/null >/dev/null 2>&1",
            ])
            .arg(program)
            .args([
                "--headless=new",
                // It runs as root in continuous integration, and opens nothing but our own page.
                "--no-sandbox",
                "--disable-gpu",
                "--disable-dev-shm-usage",
                "--disable-background-networking",
                "--no-first-run",
                "--hide-scrollbars",
                "--remote-debugging-pipe",
            ])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let to = child.stdin.take().unwrap();
        let mut messages = BufReader::new(child.stdout.take().unwrap());
        let (sender, from) = channel();
        std::thread::spawn(move || {
            let mut message = Vec::new();
            while messages.read_until(0, &mut message).is_ok_and(|n| n > 0) {
                message.pop();
                if sender
                    .send(serde_json::from_slice(&message).unwrap())
                    .is_err()
                {
                    return;
                }
                message.clear();
            }
        });
        let mut browser = Self {
            child,
            to,
            from,
            session: String::new(),
            last_id: 0,
            loaded: None,
            errors: Vec::new(),
            _profile: profile,
        };
        let page = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        let attach = json!({ "targetId": page["targetId"], "flatten": true });
        let attached = browser.call("Target.attachToTarget", attach);
        browser.session = attached["sessionId"].as_str().unwrap().to_owned();
        for domain in ["Page", "Runtime", "Log"] {
            browser.call(&format!("{domain}.enable"), json!({}));
        }
        browser.call("Page.setLifecycleEventsEnabled", json!({ "enabled": true }));
        Some(browser)
    }

    fn call(&mut self, method: &str, parameters: Value) -> Value {
        let response = self.try_call(method, parameters);
        response.unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    /// The result, or else the error.
    fn try_call(&mut self, method: &str, parameters: Value) -> Result<Value, Value> {
        self.last_id += 1;
        let id = self.last_id;
        let mut message = json!({ "id": id, "method": method, "params": parameters });
        if !self.session.is_empty() {
            message["sessionId"] = self.session.clone().into();
        }
        self.to.write_all(message.to_string().as_bytes()).unwrap();
        self.to.write_all(&[0]).unwrap();
        // A page that polls causes events forever, so the limit is for the whole call.
        let began = Instant::now();
        loop {
            let response = self
                .from
                .recv_timeout(TIMEOUT.saturating_sub(began.elapsed()));
            let mut response = response.unwrap_or_else(|error| panic!("{method}: {error}"));
            if response["id"] == id {
                return match response["error"].is_null() {
                    true => Ok(response["result"].take()),
                    false => Err(response["error"].take()),
                };
            }
            self.handle_event(&response);
        }
    }

    fn handle_event(&mut self, event: &Value) {
        let params = &event["params"];
        if event["method"] == "Page.lifecycleEvent" && params["name"] == "load" {
            self.loaded = Some(params["loaderId"].clone());
        }
        let is_error = match event["method"].as_str() {
            Some("Runtime.exceptionThrown") => true,
            Some("Runtime.consoleAPICalled") => {
                params["type"] == "error" || params["type"] == "warning"
            }
            Some("Log.entryAdded") => {
                params["entry"]["level"] == "error" && params["entry"]["source"] != "network"
            }
            _ => false,
        };
        if is_error {
            self.errors.push(params.to_string());
        }
    }

    /// Sets the colour scheme, `light` or `dark`, and the width of the window.
    pub fn set_viewport(&mut self, scheme: &str, width: u32) {
        let features = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
        self.call(
            "Emulation.setEmulatedMedia",
            json!({ "features": features }),
        );
        let size =
            json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", size);
    }

    /// Returns once the page is loaded: the browser answers as soon as its first bytes have come.
    pub fn navigate(&mut self, address: &str) {
        let navigation = self.call("Page.navigate", json!({ "url": address }));
        assert!(navigation["errorText"].is_null(), "{address}: {navigation}");
        while self.loaded.as_ref() != Some(&navigation["loaderId"]) {
            let event = self.from.recv_timeout(TIMEOUT);
            self.handle_event(&event.unwrap_or_else(|error| panic!("{address}: {error}")));
        }
    }

    /// Evaluates a JavaScript expression in the page.
    pub fn value(&mut self, expression: &str) -> Value {
        let value = self.evaluate(expression);
        value.unwrap_or_else(|| panic!("{expression}: another page came"))
    }

    /// Like [`Self::value`]; `None` if the page is replaced during the call.
    fn evaluate(&mut self, expression: &str) -> Option<Value> {
        let parameters =
            json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        let mut result = match self.try_call("Runtime.evaluate", parameters) {
            Ok(result) => result,
            Err(error) if error["message"] == NAVIGATED => return None,
            Err(error) => panic!("{expression}: {error}"),
        };
        assert!(
            result["exceptionDetails"].is_null(),
            "{expression}: {result}"
        );
        Some(result["result"]["value"].take())
    }

    /// The visible text of the page.
    pub fn text(&mut self) -> String {
        let text = self.value("document.body ? document.body.innerText : ''");
        text.as_str().unwrap().to_owned()
    }

    /// Waits until an expression is true.
    pub fn until(&mut self, expression: &str) {
        let (since, is_true) = (Instant::now(), format!("!!({expression})"));
        while self.evaluate(&is_true).is_none_or(|value| value != true) {
            if since.elapsed() > TIMEOUT {
                let text = self.text();
                let errors = &self.errors;
                panic!("never came true: {expression}\n{errors:?}\n{text}");
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until the visible text contains all of `words`.
    pub fn wait_for_text(&mut self, words: &[&str]) {
        for word in words {
            let word = serde_json::to_string(word).unwrap();
            self.until(&format!(
                "document.body && document.body.innerText.includes({word})"
            ));
        }
    }

    /// Types into the focused element, and presses Enter.
    pub fn enter(&mut self, text: &str) {
        self.call("Input.insertText", json!({ "text": text }));
        for kind in ["rawKeyDown", "char", "keyUp"] {
            let key = json!({ "type": kind, "key": "Enter", "code": "Enter", "text": "\r", "windowsVirtualKeyCode": 13 });
            self.call("Input.dispatchKeyEvent", key);
        }
    }

    /// Saves a screenshot of the whole page in cargo's temporary directory, for people to look at.
    /// No test checks it, so a run that takes samples leaves it out.
    pub fn screenshot(&mut self, name: &str) {
        use base64::Engine as _;
        if crate::seed::is_sampled() {
            return;
        }
        let shot = json!({ "format": "png", "captureBeyondViewport": true });
        let shot = self.call("Page.captureScreenshot", shot);
        let shot = shot["data"].as_str().unwrap();
        let shot = base64::engine::general_purpose::STANDARD
            .decode(shot)
            .unwrap();
        let dir = target_tmp_dir().join("status-page");
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join(format!("{name}.png")), shot).unwrap();
    }

    /// Fails if anything went wrong in the page so far.
    pub fn assert_no_errors(&mut self) {
        // One round trip, so that all earlier events have been received.
        self.value("0");
        assert!(self.errors.is_empty(), "{:#?}", self.errors);
    }

    /// Returns the errors so far, and clears them.
    pub fn take_errors(&mut self) -> Vec<String> {
        self.value("0");
        std::mem::take(&mut self.errors)
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Its own processes end with it.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
