//! Whether a change has arrived: any node of the global answers for all zones, and names those that are late.

use std::process::Output;

use serde_json::Value;

use super::adopt::{MESH, PATIENCE, get, permission};
use super::{Lab, text, until};

impl Lab {
    /// Which node of the global has a zone's stream.
    fn holder(&self, zone: &str) -> String {
        let shown = self.ok(&["inspect", "zones", "-o", "json"]);
        let shown: Value = serde_json::from_str(&shown).expect("JSON");
        let mut items = shown["items"].as_array().expect("zones").iter();
        let zone = items.find(|item| item["name"] == zone).expect("the zone");
        let subscriptions = zone["zoneInsight"]["subscriptions"].as_array().expect("its streams");
        let open = subscriptions.iter().find(|one| one.get("disconnectTime").is_none());
        open.expect("it is online")["globalInstanceId"].as_str().expect("a node").to_owned()
    }

    /// Applies a permission for all, or for nobody, at one node alone, and waits.
    fn apply_at(&self, node: u8, all: bool, more: &[&str]) -> Output {
        let file = self.folder.with_extension("yaml");
        let policy = permission("all");
        let policy = if all { policy } else { policy.replacen("'*'", "nobody", 1) };
        std::fs::write(&file, policy).expect("write");
        let (file, server) = (file.to_str().expect("text"), format!("127.{}.0.{node}", self.base));
        self.run(&[&["apply", "-f", file, "--server", &server], more].concat())
    }
}

#[test]
fn a_change_has_arrived_when_apply_says_so() {
    let lab = Lab::new();
    let file = lab.folder.with_extension("yaml");
    lab.lab_ok(&["up", "--base", &format!("127.{}", lab.base)]);
    lab.apply(&file, &format!("{MESH}{}", permission("all")));
    let web = format!("127.{}.1.10:8080", lab.base);
    let call = || get(&web, "/call/backend").1;
    let is_answered = |body: &String| body.contains("\"status\":200");
    until("web calls backend", PATIENCE, call, is_answered);
    lab.ok(&["wait"]);

    // In force at once, whichever node is asked: streams of a zone are at one of them.
    for (node, all) in [(1, false), (2, true), (3, false), (1, true)] {
        let applied = lab.apply_at(node, all, &["--wait"]);
        let said = text(&applied.stderr);
        assert!(applied.status.success() && said.contains("runs at all proxies: "), "{said}");
        assert!(said.contains("in 2 zones"), "{said}");
        let body = call();
        assert_eq!(is_answered(&body), all, "at node {node}: {body}");
    }

    // It has what it should, whichever node is asked.
    for node in 1..=3 {
        let server = format!("127.{}.0.{node}", lab.base);
        let said = lab.ok(&["inspect", "zone", "west", "--verify", "--server", &server]);
        assert!(said.contains("zone west has what the global would send it"), "{said}");
    }

    // The control plane of a zone stands still: its proxies can't follow.
    lab.lab_ok(&["kill", "remote-west", "--signal", "stop"]);
    let late = lab.apply_at(1, false, &["--wait=zones", "--timeout", "2s"]);
    let said = text(&late.stderr);
    assert_eq!(late.status.code(), Some(5), "{said}");
    assert!(said.contains("zone west") && !said.contains("zone east"), "{said}");
    lab.lab_ok(&["kill", "remote-west", "--signal", "cont"]);
    assert!(lab.ok(&["wait", "--for", "zones"]).contains("at all zones: 2"));

    // A proxy that disconnects without leaving is unknown.
    lab.lab_ok(&["kill", "billing-dp"]);
    let wait = || lab.run(&["wait", "--timeout", "1s"]);
    until("billing is named", PATIENCE, wait, |output| {
        output.status.code() == Some(6) && text(&output.stderr).contains("billing")
    });

    // So is a zone that is offline. The node that held it is gone, too: others notice.
    let holder = format!("global-{}", lab.holder("west"));
    lab.lab_ok(&["kill", "remote-west", &holder]);
    let left = if holder == "global-2" { 1 } else { 2 };
    let gone = || lab.apply_at(left, true, &["--wait", "--timeout", "1s"]);
    until("it is offline", PATIENCE, gone, |output| {
        let offline = "zone west is unknown: its control plane is not connected";
        output.status.code() == Some(6) && text(&output.stderr).contains(offline)
    });
    lab.lab_ok(&["down"]);
}
