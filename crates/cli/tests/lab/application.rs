//! An application ends while its proxy runs on: its service goes on without it, and says why a call failed.

use super::adopt::{MESH, PATIENCE, get, permission};
use super::{Lab, until};

/// Calls in a row that say who takes part: each of two instances gets about half of them.
const SOME: usize = 20;

impl Lab {
    /// Whether web's next calls of backend are all answered, and by this version alone.
    pub(super) fn only(&self, version: &str) -> bool {
        let web = format!("127.{}.1.10:8080", self.base);
        let wanted = format!("\"version\":\"{version}\"");
        (0..SOME).all(|_| get(&web, "/call/backend").1.contains(&wanted))
    }

    fn log(&self, name: &str) -> String {
        let file = self.folder.join("logs").join(format!("{name}.log"));
        std::fs::read_to_string(file).expect("its log")
    }
}

#[test]
fn an_application_that_ended_gets_no_requests_until_it_is_back() {
    let lab = Lab::new();
    let file = lab.folder.with_extension("yaml");
    lab.lab_ok(&["up", "--base", &format!("127.{}", lab.base)]);
    lab.apply(&file, &format!("{MESH}{}", permission("all")));
    let web = format!("127.{}.1.10:8080", lab.base);
    let backend = || get(&web, "/call/backend").1;
    for version in ["v1", "v2"] {
        let wanted = format!("\"version\":\"{version}\"");
        until("both take part", PATIENCE, backend, |body| body.contains(&wanted));
    }

    lab.lab_ok(&["kill", "backend-v1-app"]);
    until("it is out of its service", PATIENCE, || lab.only("v2"), |only| *only);
    let shown = || lab.ok(&["inspect", "dataplanes"]);
    until("the global shows it", PATIENCE, shown, |all| {
        all.contains("not ready: inbound 8000 (backend)")
    });

    // The last one, too.
    lab.lab_ok(&["kill", "backend-v2-app"]);
    let why = "a call to backend failed: it has no healthy endpoint";
    until(
        "the caller's log says why",
        PATIENCE,
        || (backend(), lab.log("web-dp")),
        |(_, log)| log.contains(why),
    );
    lab.lab_ok(&["start", "backend-v1-app"]);
    until("it is back", PATIENCE, || lab.only("v1"), |only| *only);

    lab.apply(&file, &permission("all").replacen("'*'", "nobody", 1));
    let denied = "a call by web of mesh default to";
    until(
        "the callee's log says why",
        PATIENCE,
        || (backend(), lab.log("backend-v1-dp")),
        |(_, log)| log.contains(denied) && log.contains("no TrafficPermission allows it"),
    );
    lab.lab_ok(&["down"]);
}
