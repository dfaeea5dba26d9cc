//! Controls a headless Chromium through a pipe.
//!
//! The protocol is JSON, separated by zero bytes, on descriptors 3 and 4. So it needs neither a
//! port nor a library. Chromium gets an empty home directory and no access to the network.

use std::{
    env,
    io::{BufRead as _, BufReader, Write as _},
    path::PathBuf,
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
};

use quorate_harness::wait_until;
use serde_json::{Value, json};
use tempfile::TempDir;

const NAMES: [&str; 4] = [
    "chromium",
    "chromium-browser",
    "google-chrome",
    "google-chrome-stable",
];
const OPTIONS: [&str; 11] = [
    "--headless=new",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-extensions",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--remote-debugging-pipe",
];

/// A browser with one page.
pub(crate) struct Browser {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    session: Option<String>,
    number: u64,
    events: Vec<Value>,
    home: TempDir,
}

fn find() -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    let places = env::split_paths(&path).flat_map(|dir| NAMES.map(|name| dir.join(name)));
    places.into_iter().find(|place| place.is_file())
}

impl Browser {
    /// Starts Chromium with an empty page.
    pub(crate) fn start() -> Self {
        let chromium = find().expect("this test needs Chromium (Debian: apt-get install chromium)");
        let home = tempfile::tempdir().expect("a home for the browser");
        // The shell connects the pipes to the descriptors that Chromium uses.
        let shell = "exec \"$0\" \"$@\" 3<&0 4>&1 </dev/null >/dev/null 2>\"$HOME/log\"";
        let mut process = Command::new("sh")
            .args(["-c", shell])
            .arg(chromium)
            .args(OPTIONS)
            .arg(format!("--user-data-dir={}", home.path().display()))
            .arg("about:blank")
            .env("HOME", home.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("chromium starts");
        let input = process.stdin.take().expect("it was asked for");
        let output = BufReader::new(process.stdout.take().expect("it was asked for"));
        let mut browser = Self {
            process,
            input,
            output,
            session: None,
            number: 0,
            events: Vec::new(),
            home,
        };
        browser.attach();
        browser
    }

    fn attach(&mut self) {
        let made = self.call("Target.createTarget", json!({ "url": "about:blank" }));
        let target = json!({ "targetId": made["targetId"], "flatten": true });
        let attached = self.call("Target.attachToTarget", target);
        self.session = attached["sessionId"].as_str().map(str::to_owned);
        for domain in ["Page", "Runtime", "Log", "Accessibility"] {
            self.call(&format!("{domain}.enable"), json!({}));
        }
        self.resize(1280, 900);
    }

    fn receive(&mut self) -> Value {
        let mut bytes = Vec::new();
        let read = self.output.read_until(0, &mut bytes);
        if bytes.pop().is_none() {
            let log = std::fs::read_to_string(self.home.path().join("log"));
            panic!("chromium has gone ({read:?}): {}", log.unwrap_or_default());
        }
        serde_json::from_slice(&bytes).expect("chromium speaks JSON")
    }

    /// Calls a method of the `DevTools` protocol, and stores the events that arrive before the answer.
    pub(crate) fn call(&mut self, method: &str, params: Value) -> Value {
        let mut answer = self.exchange(method, params);
        assert!(answer["error"].is_null(), "{method}: {answer}");
        answer["result"].take()
    }

    /// Returns the whole answer to a call, which has a `result` or an `error`.
    fn exchange(&mut self, method: &str, params: Value) -> Value {
        self.number += 1;
        let mut message = json!({ "id": self.number, "method": method, "params": params });
        if let Some(session) = &self.session {
            message["sessionId"] = json!(session);
        }
        let bytes = format!("{message}\0");
        let sent = self.input.write_all(bytes.as_bytes());
        sent.expect("chromium listens");
        loop {
            let answer = self.receive();
            if answer["id"] == self.number {
                return answer;
            }
            self.events.push(answer);
        }
    }

    pub(crate) fn resize(&mut self, width: u32, height: u32) {
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", size);
    }

    pub(crate) fn open(&mut self, url: &str) {
        let opened = self.call("Page.navigate", json!({ "url": url }));
        assert!(opened["errorText"].is_null(), "{url}: {opened}");
    }

    /// Evaluates a JavaScript expression.
    pub(crate) fn eval(&mut self, script: &str) -> Value {
        let asked = json!({ "expression": script, "returnByValue": true, "awaitPromise": true });
        let answer = self.call("Runtime.evaluate", asked);
        let failed = &answer["exceptionDetails"];
        assert!(failed.is_null(), "{script}: {failed}");
        answer["result"]["value"].clone()
    }

    /// Waits until an expression is true. Any error counts as false: a page that is loading has no body, and
    /// a navigation cancels the evaluation.
    pub(crate) fn until(&mut self, script: &str) {
        let or_text = format!("Boolean({script}) || document.body.innerText");
        wait_until(script, || {
            let answer = self.exchange("Runtime.evaluate", json!({ "expression": or_text }));
            if answer["result"]["result"]["value"] == true {
                Ok(())
            } else {
                Err(answer)
            }
        });
    }

    /// Waits until an expression gives an element that is visible and enabled, and clicks it.
    pub(crate) fn click(&mut self, element: &str) {
        self.until(&format!(
            "((it) => it.checkVisibility() && !it.disabled && !it.click())({element})"
        ));
    }

    /// Types text into the focused element.
    pub(crate) fn type_text(&mut self, text: &str) {
        self.call("Input.insertText", json!({ "text": text }));
    }

    /// Presses a named key, or a key for one character.
    pub(crate) fn press(&mut self, key: &str) {
        let text = match key {
            "Enter" => "\r",
            _ if key.chars().count() == 1 => key,
            _ => "",
        };
        let codes = [
            ("Enter", 13),
            ("ArrowRight", 39),
            ("End", 35),
            ("Escape", 27),
        ];
        let code = codes.iter().find(|(name, _)| *name == key);
        let code = code.map_or(0, |(_, code)| *code);
        for kind in ["keyDown", "keyUp"] {
            let event = json!({
                "type": kind, "key": key, "text": text, "windowsVirtualKeyCode": code,
            });
            self.call("Input.dispatchKeyEvent", event);
        }
    }

    /// Returns the accessibility tree, as pairs of role and name.
    pub(crate) fn roles(&mut self) -> Vec<(String, String)> {
        let tree = self.call("Accessibility.getFullAXTree", json!({}));
        let text = |node: &Value, field: &str| {
            let value = node[field]["value"].as_str();
            value.unwrap_or_default().to_owned()
        };
        let nodes = tree["nodes"].as_array().expect("a tree has nodes");
        let shown = nodes.iter().filter(|node| node["ignored"] != json!(true));
        shown
            .map(|node| (text(node, "role"), text(node, "name")))
            .collect()
    }

    /// Returns the page's exceptions, and the requests that its content policy refused. Network
    /// errors are left out, because tests kill nodes.
    pub(crate) fn faults(&self) -> Vec<String> {
        let wrong = self.events.iter().filter(|event| {
            let entry = &event["params"]["entry"];
            event["method"] == "Runtime.exceptionThrown"
                || event["method"] == "Log.entryAdded"
                    && entry["level"] == "error"
                    && entry["source"] != "network"
        });
        wrong.map(ToString::to_string).collect()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // When asked to close, Chromium also ends its child processes. After a kill they would
        // remain.
        let close = json!({ "id": 0, "method": "Browser.close" });
        let told = self.input.write_all(format!("{close}\0").as_bytes());
        if told.is_err() {
            let _ = self.process.kill();
        }
        let _ = self.process.wait();
    }
}
