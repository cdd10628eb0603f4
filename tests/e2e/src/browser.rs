//! Drives headless Chromium through the DevTools protocol.
//!
//! Input is sent as mouse and keyboard events, not as calls into the page. Script errors, content security policy
//! violations and requests to other hosts are recorded. Every wait has a timeout, and the browser exits with the
//! test.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::TempDir;
use tungstenite::{Message, WebSocket};

use crate::{http, process, shim, wait};

/// Timeout for the browser to start and for a page to show something. Generous, because other tests share the
/// machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Program names on Debian and other systems. `TORC_CHROMIUM` overrides them.
const NAMES: [&str; 4] = ["chromium", "chromium-browser", "google-chrome", "chrome"];

/// A browser with one page.
#[derive(Debug)]
pub struct Browser {
    child: Child,
    page: WebSocket<TcpStream>,
    next: u64,
    complaints: Vec<String>,
    requests: Vec<String>,
    failed_requests: Vec<String>,
    screenshot_directory: PathBuf,
    profile: TempDir,
}

const MISSING: &str = "Chromium is not installed (make services, or set TORC_CHROMIUM)";

fn program() -> Option<PathBuf> {
    env::var_os("TORC_CHROMIUM")
        .map(PathBuf::from)
        .or_else(|| NAMES.into_iter().find_map(crate::services::find))
}

impl Browser {
    /// Returns true, after reporting a [`crate::skip`], if no browser is installed.
    pub fn is_missing() -> bool {
        let missing = program().is_none();
        if missing {
            crate::skip(MISSING);
        }
        missing
    }

    /// Starts the browser with an empty page.
    pub fn start() -> Self {
        let profile = TempDir::with_prefix("torc-browser-")
            .unwrap_or_else(|error| panic!("create a directory for the browser: {error}"));
        let mut command = process::bound(&program().expect(MISSING));
        // A separate process group, so that its helper processes can be killed with it.
        command.process_group(0);
        command
            .args([
                "--headless=new",
                // Tests run as root in containers, where the sandbox cannot be set up. It loads only our pages.
                "--no-sandbox",
                "--no-zygote",
                "--disable-dev-shm-usage",
                "--disable-gpu",
                "--no-first-run",
                "--disable-background-networking",
                "--disable-component-update",
                "--disable-sync",
                "--hide-scrollbars",
                "--force-color-profile=srgb",
                "--remote-debugging-port=0",
            ])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .arg("about:blank")
            .env("HOME", profile.path())
            .env("LD_PRELOAD", shim::browser_library())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let child = process::spawn(command);
        let address = devtools_address(profile.path());
        let page = attach(address);
        let mut browser = Self {
            child,
            page,
            next: 0,
            complaints: Vec::new(),
            requests: Vec::new(),
            failed_requests: Vec::new(),
            screenshot_directory: PathBuf::from("."),
            profile,
        };
        for domain in ["Page", "Runtime", "Log", "Network"] {
            browser.call(&format!("{domain}.enable"), &json!({}));
        }
        browser
    }

    /// Sends a DevTools command and returns its result.
    pub fn call(&mut self, method: &str, parameters: &Value) -> Value {
        self.try_call(method, parameters)
            .unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    fn try_call(&mut self, method: &str, parameters: &Value) -> Result<Value, String> {
        self.next += 1;
        let id = self.next;
        let text = json!({"id": id, "method": method, "params": parameters}).to_string();
        self.page
            .send(Message::text(text))
            .unwrap_or_else(|error| panic!("{method}: {error}"));
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            let Some(message) = self.receive() else {
                continue;
            };
            if message["id"] != id {
                self.record_event(&message);
                continue;
            }
            return match message.get("error") {
                Some(error) => Err(error.to_string()),
                None => Ok(message["result"].clone()),
            };
        }
        panic!("the browser did not answer {method} within {PATIENCE:?}")
    }

    /// Returns the next message, or `None` after the read timeout.
    fn receive(&mut self) -> Option<Value> {
        match self.page.read() {
            Ok(Message::Text(text)) => serde_json::from_str(text.as_str()).ok(),
            Ok(_) => None,
            Err(tungstenite::Error::Io(error))
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
                ) =>
            {
                None
            }
            Err(error) => panic!("the browser is gone: {error}"),
        }
    }

    fn record_event(&mut self, event: &Value) {
        let parameters = &event["params"];
        match event["method"].as_str() {
            Some("Runtime.exceptionThrown") => {
                let thrown = &parameters["exceptionDetails"];
                self.complaints.push(format!("exception: {thrown}"));
            }
            Some("Log.entryAdded") if parameters["entry"]["level"] == "error" => {
                let entry = &parameters["entry"];
                // A failed request is not a page error, because the test may provoke it.
                if entry["source"] == "network" {
                    let failure = format!("{}: {}", entry["url"], entry["text"]);
                    self.failed_requests.push(failure);
                } else {
                    self.complaints.push(format!("log: {entry}"));
                }
            }
            Some("Network.requestWillBeSent") => {
                let url = parameters["request"]["url"].as_str().unwrap_or_default();
                self.requests.push(url.to_owned());
            }
            _ => {}
        }
    }

    /// Opens a URL and waits until it has loaded.
    pub fn open(&mut self, url: &str) {
        let response = self.call("Page.navigate", &json!({ "url": url }));
        assert!(response.get("errorText").is_none(), "{url}: {response}");
        self.until(
            "the page",
            "document.readyState === 'complete' && location.href !== 'about:blank'",
        );
    }

    /// Runs an action that reloads the page, and waits until the old page is gone.
    pub fn reloading(&mut self, action: impl FnOnce(&mut Self)) {
        self.eval("window.isOld = true");
        action(self);
        self.until("the new page", "!window.isOld");
    }

    /// Evaluates an expression, awaiting promises.
    pub fn eval(&mut self, expression: &str) -> Value {
        let parameters =
            json!({"expression": expression, "returnByValue": true, "awaitPromise": true});
        let response = self.call("Runtime.evaluate", &parameters);
        assert!(
            response.get("exceptionDetails").is_none(),
            "{expression}: {response}"
        );
        response["result"]["value"].clone()
    }

    /// Waits until an expression is true.
    #[track_caller]
    pub fn until(&mut self, what: &str, expression: &str) {
        let result = wait::try_until(what, PATIENCE, || {
            let parameters = json!({"expression": expression, "returnByValue": true});
            // It fails while the page is being replaced.
            let response = self.try_call("Runtime.evaluate", &parameters)?;
            match &response["result"]["value"] {
                Value::Bool(true) => Ok(()),
                _ => Err(response.to_string()),
            }
        });
        if let Err(error) = result {
            let text = self.eval("document.body.innerText");
            panic!(
                "{error}\nthe page: {text}\ncomplaints: {:?}\nfailed requests: {:?}",
                self.complaints, self.failed_requests
            );
        }
    }

    /// Returns the text of the first element that matches a selector.
    pub fn text(&mut self, selector: &str) -> String {
        let found = self.eval(&format!(
            "document.querySelector({})?.innerText",
            json!(selector)
        ));
        found.as_str().unwrap_or_default().to_owned()
    }

    /// Waits until the first element that matches a selector contains `text`.
    #[track_caller]
    pub fn shows(&mut self, selector: &str, text: &str) {
        let (element, quoted) = (json!(selector), json!(text));
        self.until(
            &format!("{text:?} in {selector}"),
            &format!(
                "[document.querySelector({element})].some((e) => e?.checkVisibility() \
                 && (e.matches('input, textarea') ? e.value : e.innerText).includes({quoted}))"
            ),
        );
    }

    #[track_caller]
    fn until_usable(&mut self, selector: &str) {
        let usable = format!(
            "[document.querySelector({})].some((e) => e?.checkVisibility() && !e.disabled \
             && !e.closest('[aria-busy=true]'))",
            json!(selector)
        );
        self.until(&format!("{selector} to be usable"), &usable);
    }

    /// Gives an element the keyboard's focus.
    #[track_caller]
    pub fn focus(&mut self, selector: &str) {
        self.until_usable(selector);
        let focused = format!(
            "[document.querySelector({})].some((e) => (e.focus(), e === document.activeElement))",
            json!(selector)
        );
        self.until(&format!("the focus on {selector}"), &focused);
    }

    /// Presses Enter on a link or button. Unlike a click, this cannot miss one that a refresh moves.
    #[track_caller]
    pub fn activate(&mut self, selector: &str) {
        self.focus(selector);
        self.press("Enter", 13, 0);
    }

    /// Chooses an option of a select, once it is offered.
    #[track_caller]
    pub fn choose(&mut self, selector: &str, value: &str) {
        self.until_usable(selector);
        let (element, quoted) = (json!(selector), json!(value));
        let chosen = format!(
            "[document.querySelector({element})].some((e) => (e.value = {quoted}, e.value === {quoted}) \
             && e.dispatchEvent(new Event('change', {{bubbles: true}})))"
        );
        self.until(&format!("{value} in {selector}"), &chosen);
    }

    /// Clicks on the middle of the first element that a selector finds.
    pub fn click(&mut self, selector: &str) {
        self.point(selector, &["mousePressed", "mouseReleased"]);
    }

    /// Moves the mouse to the middle of the first element that a selector finds.
    pub fn hover(&mut self, selector: &str) {
        self.point(selector, &["mouseMoved"]);
    }

    fn point(&mut self, selector: &str, events: &[&str]) {
        self.until_usable(selector);
        let middle = self.eval(&format!(
            "(() => {{ const e = document.querySelector({}); e.scrollIntoView({{block: 'center', behavior: 'instant'}}); \
             const r = e.getBoundingClientRect(); return [r.x + r.width / 2, r.y + r.height / 2]; }})()",
            json!(selector)
        ));
        for kind in events {
            let event = json!({"type": kind, "x": middle[0], "y": middle[1], "button": "left", "clickCount": 1});
            self.call("Input.dispatchMouseEvent", &event);
        }
    }

    /// Types text into the focused element.
    pub fn write(&mut self, text: &str) {
        self.call("Input.insertText", &json!({ "text": text }));
    }

    /// Replaces the contents of a field.
    pub fn fill(&mut self, selector: &str, text: &str) {
        self.focus(selector);
        self.eval(&format!(
            "document.querySelector({}).select()",
            json!(selector)
        ));
        if text.is_empty() {
            self.press("Delete", 46, 0);
        } else {
            self.write(text);
        }
    }

    /// Presses a key, given its name and legacy key code. `modifiers`: 1 Alt, 2 Ctrl, 4 Meta, 8 Shift.
    pub fn press(&mut self, key: &str, code: u32, modifiers: u32) {
        let text = if key == "Enter" { "\r" } else { "" };
        for kind in ["keyDown", "keyUp"] {
            let event = json!({"type": kind, "key": key, "code": key, "windowsVirtualKeyCode": code,
                               "modifiers": modifiers, "text": if kind == "keyDown" { text } else { "" }});
            self.call("Input.dispatchKeyEvent", &event);
        }
    }

    /// Sets the viewport size and the colour scheme (light or dark).
    pub fn look(&mut self, width: u32, height: u32, scheme: &str) {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", &size);
        let feature = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.call("Emulation.setEmulatedMedia", &feature);
    }

    /// Sets the directory for later screenshots.
    pub fn keep_pictures_in(&mut self, directory: PathBuf) {
        self.screenshot_directory = directory;
    }

    /// Saves a screenshot of the whole page as a PNG file with this name.
    pub fn picture(&mut self, name: &str) {
        let file = &self.screenshot_directory.join(name);
        let response = self.call(
            "Page.captureScreenshot",
            &json!({"format": "png", "captureBeyondViewport": true}),
        );
        let text = response["data"].as_str().unwrap_or_default();
        let bytes = STANDARD
            .decode(text)
            .unwrap_or_else(|error| panic!("the screenshot is not base64: {error}"));
        let written = file
            .parent()
            .map_or(Ok(()), fs::create_dir_all)
            .and_then(|()| fs::write(file, bytes));
        written.unwrap_or_else(|error| panic!("write {}: {error}", file.display()));
        eprintln!("screenshot: {}", file.display());
    }

    /// Returns the script errors and content security policy violations so far.
    pub fn complaints(&self) -> &[String] {
        &self.complaints
    }

    /// Returns the URLs requested so far.
    pub fn requests(&self) -> &[String] {
        &self.requests
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // It may have exited already.
        if let Ok(group) = i32::try_from(self.child.id()) {
            let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
        }
        let _ = self.child.wait();
        // A helper process that is still exiting may write to the profile, so the removal is retried.
        let profile = self.profile.path().to_owned();
        let _ = wait::try_until("the browser to exit", Duration::from_secs(5), || {
            let removed = fs::remove_dir_all(&profile);
            if profile.exists() {
                removed.map_err(|error| error.to_string())
            } else {
                Ok(())
            }
        });
    }
}

/// Waits for the DevTools address of a new browser, which writes its port into its profile.
fn devtools_address(profile: &Path) -> SocketAddr {
    let file = profile.join("DevToolsActivePort");
    wait::until("the browser to start", PATIENCE, || {
        let text = fs::read_to_string(&file).map_err(|error| error.to_string())?;
        let port = text.lines().next().and_then(|line| line.parse().ok());
        port.map(|port| SocketAddr::from(([127, 0, 0, 1], port)))
            .ok_or_else(|| format!("{text:?} in {}", file.display()))
    })
}

/// Connects to the page that the browser has opened.
fn attach(address: SocketAddr) -> WebSocket<TcpStream> {
    let url = wait::until("the browser's page", PATIENCE, || {
        let pages = list_pages(address)?;
        let mut pages = pages.as_array().into_iter().flatten();
        let page = pages.find(|page| page["type"] == "page");
        let url = page.and_then(|page| page["webSocketDebuggerUrl"].as_str());
        url.map(str::to_owned).ok_or_else(|| "no page".to_owned())
    });
    let connected = TcpStream::connect(address).and_then(|stream| {
        stream.set_read_timeout(Some(Duration::from_millis(500)))?;
        stream.set_write_timeout(Some(PATIENCE))?;
        Ok(stream)
    });
    let stream = connected.unwrap_or_else(|error| panic!("connect to the browser: {error}"));
    // Screenshots are large; the default limits are larger.
    let mut handshake = tungstenite::client(url.as_str(), stream);
    loop {
        match handshake {
            Ok((socket, _)) => return socket,
            Err(tungstenite::HandshakeError::Interrupted(half)) => handshake = half.handshake(),
            Err(error) => panic!("{url}: {error}"),
        }
    }
}

fn list_pages(address: SocketAddr) -> Result<Value, String> {
    let request = http::Request::get("/json/list").header("host", &address.to_string());
    let result = http::Connection::open(address, PATIENCE).and_then(|mut connection| {
        connection.send(&request.encode())?;
        connection.receive(false, PATIENCE)
    });
    let response = result.map_err(|error| error.to_string())?;
    serde_json::from_slice(&response.body).map_err(|error| format!("{error}: {}", response.text()))
}
