//! A zone is drained and stopped, and then another time it dies as a whole: callers elsewhere go on with who else has the service.

use std::time::Duration;

use super::adopt::{MESH, PATIENCE, Traffic, get, permission};
use super::{Lab, text, until};

/// From the death of a whole zone until its services are called elsewhere.
const SECONDS: Duration = Duration::from_secs(5);

/// Until all threads of an Envoy do what it has confirmed.
const ENVOYS_THREADS: Duration = Duration::from_secs(1);

/// All of west that others need.
const WEST: [&str; 4] = ["remote-west", "ingress-west", "backend-v2", "billing"];

impl Lab {
    /// Waits until calls of backend are answered in both zones.
    fn both_answer(&self) {
        let web = format!("127.{}.1.10:8080", self.base);
        for version in ["v1", "v2"] {
            let wanted = format!("\"version\":\"{version}\"");
            let call = || get(&web, "/call/backend").1;
            until("both zones take part", PATIENCE, call, |body| body.contains(&wanted));
        }
    }

    /// What web's Envoy knows of the ingress of west, as an endpoint of backend.
    fn west_of_backend(&self) -> String {
        let clusters = get(&format!("127.{}.1.10:9901", self.base), "/clusters").1;
        let ingress = format!("backend::127.{}.2.2:", self.base);
        clusters.lines().filter(|line| line.starts_with(&ingress)).collect::<Vec<_>>().join("\n")
    }
}

#[test]
fn callers_elsewhere_leave_a_zone_that_drains_or_died_and_come_back() {
    let lab = Lab::new();
    let file = lab.folder.with_extension("yaml");
    lab.lab_ok(&["up", "--base", &format!("127.{}", lab.base)]);
    lab.apply(&file, &format!("{MESH}{}", permission("all")));
    let web = format!("127.{}.1.10:8080", lab.base);
    lab.both_answer();
    until("billing answers", PATIENCE, || get(&web, "/call/billing").0, |status| *status == 200);

    let traffic = Traffic::to("backend", web.clone());
    let drained = lab.run(&["zone", "drain", "west", "--wait"]);
    let (out, err) = (text(&drained.stdout), text(&drained.stderr));
    assert!(drained.status.success() && out.contains("zone west is partly drained"), "{out}{err}");
    assert!(err.contains("billing of mesh default") && !err.contains("backend"), "{err}");
    assert_eq!(lab.west_of_backend(), "");
    // What Envoy confirmed its threads do a moment later.
    let call = || get(&web, "/call/backend").1;
    until("web's next call stays in east", ENVOYS_THREADS, call, |body| {
        body.contains("\"version\":\"v1\"")
    });
    for _ in 0..20 {
        let body = call();
        assert!(body.contains("\"version\":\"v1\""), "{body}");
    }
    assert_eq!(get(&web, "/call/billing").0, 200, "nobody else has it");
    assert!(lab.ok(&["get", "zones"]).contains("Draining"));
    lab.globals_down_and(|_| ());
    lab.zone_is("west", "Draining");

    lab.lab_ok(&[&["kill"][..], &WEST].concat());
    lab.zone_is("west", "Offline");
    assert!(lab.only("v1"));
    lab.lab_ok(&[&["start"][..], &WEST].concat());
    lab.zone_is("west", "Draining");
    assert!(lab.only("v1"));
    assert!(lab.ok(&["zone", "undrain", "west", "--wait"]).contains("no longer draining"));
    assert_ne!(lab.west_of_backend(), "");
    lab.both_answer();
    traffic.none_failed();

    let traffic = Traffic::to("backend", web);
    lab.lab_ok(&[&["kill"][..], &WEST].concat());
    let degraded = |seen: &String| seen.contains("degraded") && seen.contains("priority::1");
    until("west is left alone", PATIENCE, || lab.west_of_backend(), degraded);
    lab.lab_ok(&[&["start"][..], &WEST].concat());
    lab.both_answer();
    let usual = |seen: &String| !seen.is_empty() && !seen.contains("degraded");
    until("west is as good as any", PATIENCE, || lab.west_of_backend(), usual);
    let calls = traffic.end();
    assert!(calls.longest < SECONDS, "{calls:?}");
    println!("longest without an answer: {:?}, {} failed", calls.longest, calls.failed.len());
    lab.lab_ok(&["down"]);
}
