//! A headless browser in the namespace of a host, driven by `WebDriver`.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use nix::unistd::geteuid;
use serde_json::{Value, json};

use crate::{daemon::until, lab::inside};

const DRIVER: &str = "http://127.0.0.1:9515";
/// A folder for screenshots, for people who want to look at them.
const SCREENSHOTS: &str = "NETDB_SCREENSHOTS";

pub(crate) struct Browser {
    namespace: PathBuf,
    driver: Child,
    session: String,
    /// The temporary directory that holds the browser's profile.
    _folder: tempfile::TempDir,
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The driver closes the browser, which may already have exited.
        let _ = self.call("DELETE", "", &Value::Null);
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}

impl Browser {
    /// `None` where there is no Chromium.
    pub(crate) fn start(namespace: &Path) -> Option<Self> {
        Command::new("chromedriver").arg("--version").output().ok()?;
        let spawn =
            || Command::new("chromedriver").arg("--port=9515").stdout(Stdio::null()).spawn();
        let driver = inside(namespace, spawn).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let profile = format!("--user-data-dir={}", folder.path().display());
        let mut arguments = vec![
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--window-size=1400,1000",
            &profile,
        ];
        if geteuid().is_root() {
            // Chromium refuses to start as root with its sandbox enabled.
            arguments.push("--no-sandbox");
        }
        let wanted = json!({ "capabilities": { "alwaysMatch": {
            "goog:chromeOptions": { "args": arguments } } } });
        let session = String::new();
        let mut browser =
            Self { namespace: namespace.to_owned(), driver, session, _folder: folder };
        until("the browser starts", || {
            let made = browser.ask("POST", &format!("{DRIVER}/session"), &wanted);
            let id = made.and_then(|made| Some(made["value"]["sessionId"].as_str()?.to_owned()));
            browser.session = id.unwrap_or_default();
            !browser.session.is_empty()
        });
        Some(browser)
    }

    fn ask(&self, method: &str, url: &str, body: &Value) -> Option<Value> {
        let body = if body.is_null() { "{}".to_owned() } else { body.to_string() };
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--max-time", "60", "--request", method, "--data", &body, url]);
        let done = inside(&self.namespace, || curl.output()).unwrap();
        serde_json::from_slice(&done.stdout).ok()
    }

    fn call(&self, method: &str, path: &str, body: &Value) -> Value {
        let url = format!("{DRIVER}/session/{}{path}", self.session);
        self.ask(method, &url, body).unwrap_or_default()["value"].take()
    }

    pub(crate) fn open(&self, url: &str) {
        self.call("POST", "/url", &json!({ "url": url }));
    }

    fn devtools(&self, command: &str, parameters: &Value) {
        let answer = self.call(
            "POST",
            "/goog/cdp/execute",
            &json!({ "cmd": command, "params": parameters }),
        );
        assert!(answer.get("error").is_none(), "{command}: {answer}");
    }

    /// Returns to the first tab after the page has opened another.
    pub(crate) fn bring_to_front(&self) {
        self.devtools("Page.bringToFront", &json!({}));
    }

    /// Registers a script that runs in every page opened afterwards, before the page's own scripts.
    pub(crate) fn prepare(&self, script: &str) {
        self.devtools("Page.addScriptToEvaluateOnNewDocument", &json!({ "source": script }));
    }

    /// Sets the size of the screen, and one preference of its user, such as `("prefers-color-scheme", "dark")`.
    pub(crate) fn screen(&self, (width, height): (u32, u32), (name, value): (&str, &str)) {
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", &size);
        self.devtools(
            "Emulation.setEmulatedMedia",
            &json!({ "features": [{ "name": name, "value": value }] }),
        );
    }

    /// Runs a script in the page; returns what it returns.
    pub(crate) fn run(&self, script: &str) -> Value {
        self.call("POST", "/execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// The text that the page shows.
    pub(crate) fn text(&self) -> String {
        self.run("return document.body.innerText").as_str().unwrap_or_default().to_owned()
    }

    /// Clicks on the link with this text, as a user does.
    pub(crate) fn click(&self, text: &str) {
        let found = self.call("POST", "/element", &json!({ "using": "link text", "value": text }));
        let element = found.as_object().and_then(|found| found.values().next()?.as_str());
        let path = format!("/element/{}/click", element.unwrap_or_default());
        assert_eq!(self.call("POST", &path, &Value::Null), Value::Null, "{text} can be clicked");
    }

    /// Presses keys; whatever has the focus gets them.
    pub(crate) fn press(&self, keys: &str) {
        let keys = keys.chars().flat_map(|key| {
            ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key.to_string() }))
        });
        let keys: Vec<Value> = keys.collect();
        self.call(
            "POST",
            "/actions",
            &json!({ "actions": [{ "type": "key", "id": "keys", "actions": keys }] }),
        );
    }

    /// Saves a screenshot if `$NETDB_SCREENSHOTS` is set.
    pub(crate) fn picture(&self, name: &str) {
        let Some(folder) = env::var_os(SCREENSHOTS) else { return };
        let picture = self.call("GET", "/screenshot", &Value::Null);
        let path = Path::new(&folder).join(format!("{name}.png"));
        let mut decode = Command::new("base64");
        let mut decode = decode
            .arg("--decode")
            .stdin(Stdio::piped())
            .stdout(fs::File::create(path).unwrap())
            .spawn()
            .unwrap();
        let text = picture.as_str().unwrap_or_default();
        std::io::Write::write_all(&mut decode.stdin.take().unwrap(), text.as_bytes()).unwrap();
        decode.wait().unwrap();
    }
}
