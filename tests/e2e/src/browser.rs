//! Headless Chromium, driven through the WebDriver protocol.

use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use higuma_lab::{Endpoint, Network, command, eventually};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Child;

/// The property under which WebDriver returns the ID of an element.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A browser session. The browser exits with its driver, when this is dropped.
#[derive(Debug)]
pub struct Browser {
    driver: Endpoint,
    session: String,
    _process: Child,
    _profile: TempDir,
}

impl Browser {
    /// Starts `chromedriver` and a browser, with extra command-line flags.
    pub async fn start(flags: &[&str]) -> Result<Self> {
        let profile = TempDir::new()?;
        let mut driver = command("chromedriver")
            .args(["--port=0"])
            .env("TMPDIR", profile.path())
            .into_command()?;
        let mut process =
            driver.stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true).spawn()?;
        let mut lines = BufReader::new(process.stdout.as_mut().context("no stdout")?).lines();
        let port: u16 = loop {
            let line = lines.next_line().await?.context("chromedriver exited")?;
            if let Some((_, port)) = line.split_once("started successfully on port ") {
                break port.trim_end_matches('.').parse()?;
            }
        };
        let driver = Network::HOST.endpoint(([127, 0, 0, 1], port));
        // The browser exits when the debugging pipe closes.
        let defaults = "--headless=new --no-sandbox --no-proxy-server --disable-dev-shm-usage \
            --remote-debugging-pipe --window-size=1400,1000";
        let args: Vec<_> = defaults.split(' ').chain(flags.iter().copied()).collect();
        let options = json!({"acceptInsecureCerts": true, "goog:loggingPrefs": {"browser": "ALL"},
            "goog:chromeOptions": {"args": args}});
        let request = json!({"capabilities": {"alwaysMatch": options}});
        let response = driver.request("POST", "/session", Some(&request)).await?.ok()?.json()?;
        let session = response["value"]["sessionId"].as_str().context("no session")?.to_owned();
        Ok(Self { driver, session, _process: process, _profile: profile })
    }

    async fn post(&self, path: &str, body: Value) -> Result<Value> {
        let path = format!("/session/{}/{path}", self.session);
        Ok(self.driver.request("POST", &path, Some(&body)).await?.ok()?.json()?["value"].take())
    }

    /// Navigates to a URL.
    pub async fn open(&self, url: &str) -> Result<()> {
        self.post("url", json!({"url": url})).await.map(drop)
    }

    /// Evaluates a JavaScript expression, and awaits it if it is a promise.
    pub async fn evaluate(&self, expression: &str) -> Result<Value> {
        self.post("execute/sync", json!({"script": format!("return {expression}"), "args": []}))
            .await
    }

    /// Waits until the page has loaded its data and displays `text`. Whitespace counts as one space.
    pub async fn wait_for(&self, text: &str) -> Result<String> {
        eventually(&format!("the page shows {text:?}"), || async {
            let page =
                "document.querySelector('[aria-busy]') ? '(loading)' : document.body.innerText";
            let page = self.evaluate(page).await?;
            let page =
                page.as_str().unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ");
            ensure!(page.contains(text), "it shows: {page}");
            Ok(page)
        })
        .await
    }

    /// Clicks the first element that matches an XPath expression, once it exists.
    pub async fn click(&self, xpath: &str) -> Result<()> {
        self.act(xpath, "click", json!({})).await
    }

    /// Focuses an element and types `keys`, in which `\n` presses Enter.
    pub async fn type_into(&self, xpath: &str, keys: &str) -> Result<()> {
        self.act(xpath, "value", json!({"text": keys.replace('\n', "\u{e007}")})).await
    }

    /// Retries, because a live update may replace the element after it was found.
    async fn act(&self, xpath: &str, action: &str, body: Value) -> Result<()> {
        eventually(&format!("{xpath} accepts input"), || async {
            let found = self.post("element", json!({"using": "xpath", "value": xpath})).await?;
            let id = found[ELEMENT].as_str().context("no element")?;
            self.post(&format!("element/{id}/{action}"), body.clone()).await.map(drop)
        })
        .await
    }

    /// Returns the messages that were written to the console since the last call.
    pub async fn console(&self) -> Result<Vec<String>> {
        let entries = self.post("se/log", json!({"type": "browser"})).await?;
        let entries = entries.as_array().context("no log")?.iter();
        let problems = entries.filter(|it| it["level"] == "SEVERE" || it["level"] == "WARNING");
        Ok(problems.map(|entry| entry["message"].to_string()).collect())
    }
}
