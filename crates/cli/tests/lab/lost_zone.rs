//! Zones lose the disks of their control planes: traffic goes on, and others take their place. In the end a
//! zone is gone, and is deleted with what it owned.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use super::adopt::{MESH, PATIENCE, Traffic, get, permission};
use super::{Lab, text, until};

impl Lab {
    /// Kills a zone's control plane and takes its disk.
    fn lose(&self, zone: &str) {
        let remote = format!("remote-{zone}");
        self.lab_ok(&["kill", &remote]);
        let folder: PathBuf = self.folder.join("data").join(&remote);
        std::fs::remove_dir_all(&folder).expect("remove");
        std::fs::create_dir(&folder).expect("create");
        self.zone_is(zone, "Offline");
    }

    pub(super) fn zone_is(&self, zone: &str, status: &str) {
        let probe = || {
            let shown = self.run(&["inspect", "zones", "-o", "json"]).stdout;
            let shown: Value = serde_json::from_slice(&shown).unwrap_or_default();
            let items = shown["items"].as_array().cloned().unwrap_or_default();
            let found = items.into_iter().find(|item| item["name"] == zone);
            found.map(|zone| zone["higuma"]["status"].clone()).unwrap_or_default()
        };
        until(&format!("{zone} is {status}"), PATIENCE, probe, |seen| seen == status);
    }

    /// Starts what was killed, and goes on: it is ready only when the global lets it in.
    fn starting(&self, name: &str) -> Child {
        let folder = self.folder.to_str().expect("text");
        let mut start: Command = self.command(&["lab", "--dir", folder, "start", name]);
        start.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("the binary runs")
    }

    fn replace(&self, zone: &str) {
        let out = self.ok(&["zone", "replace", zone, "--yes"]);
        assert!(out.contains(&format!("zone {zone} takes another control plane")), "{out}");
    }

    /// The global's names of proxies that a zone owns, and how many of them are connected.
    fn proxies_of(&self, zone: &str) -> (usize, usize) {
        let shown = self.run(&["inspect", "dataplanes", "-o", "json"]).stdout;
        let shown: Value = serde_json::from_slice(&shown).unwrap_or_default();
        let items = shown["items"].as_array().cloned().unwrap_or_default();
        let of_zone = |item: &&Value| item["labels"]["kuma.io/zone"] == zone;
        let own: Vec<_> = items.iter().filter(of_zone).collect();
        // What a zone that is gone said last has no version.
        let reports = |item: &&&Value| item["higuma"]["version"].is_u64();
        let online = own.iter().filter(|item| item["higuma"]["status"] == "Online").filter(reports);
        (own.len(), online.count())
    }
}

#[test]
fn zones_that_lost_their_disks_are_replaced_without_a_failed_request_and_one_that_is_gone_is_deleted()
 {
    let lab = Lab::new();
    let file = lab.folder.with_extension("yaml");
    lab.lab_ok(&["up", "--base", &format!("127.{}", lab.base)]);
    lab.apply(&file, &format!("{MESH}{}", permission("first")));
    let web = format!("127.{}.1.10:8080", lab.base);
    let across = || get(&web, "/call/billing");
    until("traffic across zones", PATIENCE, across, |(_, body)| body.contains("\"status\":200"));
    until("west's proxies", PATIENCE, || lab.proxies_of("west"), |seen| *seen == (2, 2));
    let traffic = Traffic::start(web);

    // The control plane comes before the command: it is refused, says so, and serves nobody.
    lab.lose("west");
    let starting = lab.starting("remote-west");
    let ready = || get(&format!("127.{}.2.1:5680", lab.base), "/ready").1;
    until("it names the command", PATIENCE, ready, |text| {
        text.contains("higuma zone replace west")
    });
    lab.replace("west");
    let started = starting.wait_with_output().expect("it ends");
    assert!(started.status.success(), "{}", text(&started.stderr));
    lab.zone_is("west", "Online");
    until("west's proxies are back", PATIENCE, || lab.proxies_of("west"), |seen| *seen == (2, 2));

    // And after it.
    lab.lose("east");
    lab.replace("east");
    lab.lab_ok(&["start", "remote-east"]);
    lab.zone_is("east", "Online");
    until("east's proxies are back", PATIENCE, || lab.proxies_of("east"), |seen| *seen == (2, 2));
    lab.apply(&file, &permission("second"));
    lab.zones_have(&["first", "second"]);
    traffic.none_failed();

    let connected = lab.run(&["delete", "zone", "west", "--yes"]);
    assert!(text(&connected.stderr).contains("still connected"), "{connected:?}");
    lab.lab_ok(&["kill", "remote-west", "ingress-west", "billing-dp", "backend-v2-dp"]);
    lab.zone_is("west", "Offline");
    let asked = lab.run(&["delete", "zone", "west"]);
    let (out, err) = (text(&asked.stdout), text(&asked.stderr));
    assert_eq!(asked.status.code(), Some(1), "{out}{err}");
    assert!(err.contains("billing") && err.contains("ingress-west"), "what goes with it: {err}");
    assert!(err.contains("no terminal") && err.contains("--yes"), "{err}");
    assert_eq!(lab.proxies_of("west").0, 2, "nothing was changed");
    assert!(lab.ok(&["delete", "zone", "west", "--yes"]).contains("deleted Zone west"));
    assert_eq!(lab.proxies_of("west").0, 0);
    lab.lab_ok(&["down"]);
}
