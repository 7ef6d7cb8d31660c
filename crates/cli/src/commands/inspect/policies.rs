//! `higuma inspect dataplane NAME --policies`: each effective setting and the policy that set it.

use higuma_model::{Key, Kind};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use crate::args::{InspectArgs, InspectTarget};
use crate::client::{CallError, Request};
use crate::commands::{Session, describe_key};
use crate::failure::Failure;
use crate::output::{self, Format, flow, print};

/// The column at which a heading's list of names wraps.
const WIDTH: usize = 100;

pub(super) async fn show(session: &Session, args: &InspectArgs) -> Result<(), Failure> {
    let Some(name) =
        args.name.as_ref().filter(|_| args.target == InspectTarget::Resources(Kind::Dataplane))
    else {
        return Err(Failure::usage(
            "--policies requires a Dataplane: `higuma inspect dataplane NAME --policies`",
        ));
    };
    let key = Key::new(Kind::Dataplane, session.mesh(args.mesh.as_ref()), name);
    let request = Request::resource(Method::GET, &key).segment("_rules");
    let response = session.client.send(&request).await.map_err(|error| match error {
        CallError::Rejected(rejection)
            if rejection.status == StatusCode::NOT_FOUND && rejection.detail == "Not found" =>
        {
            let hint =
                "run `higuma inspect dataplanes` to list them, and select a mesh with --mesh";
            Failure::error(format!("{} not found; {hint}", describe_key(&key)))
        }
        error => error.into(),
    })?;
    let mut report = json!({"name": name, "mesh": key.mesh()});
    for (field, value) in response.body["higuma"].as_object().into_iter().flatten() {
        report[field] = value.clone();
    }
    match args.output {
        Format::Table => print(render(&report)),
        format => print(output::value(&report, format)?),
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn render(report: &Value) -> String {
    let [name, mesh, zone] = ["name", "mesh", "zone"].map(|field| flow(&report[field]));
    let mut blocks = vec![format!(
        "Dataplane {name} in mesh {mesh}, zone {zone}. Settings that are not listed have their \
         defaults."
    )];
    let has_whole =
        ["settings", "notes"].iter().any(|field| !list(&report["proxy"][field]).is_empty());
    blocks.extend(has_whole.then(|| format!("Whole proxy:\n{}", body(&report["proxy"]))));
    let (declared, others) = list(&report["outbounds"]).iter().partition(|o| o["declared"] == true);
    let inbounds: Vec<_> = list(&report["inbounds"]).iter().collect();
    // A proxy reaches the services that it does not declare only by their host names.
    for (heading, all) in [("Inbound", inbounds), ("Outbound", declared), ("Other service", others)]
    {
        let mut groups: Vec<(String, Vec<String>)> = Vec::new();
        for traffic in all {
            let (body, name) = (body(traffic), traffic_name(traffic));
            match groups.iter_mut().find(|(known, _)| *known == body) {
                Some((_, names)) => names.push(name),
                None => groups.push((body, vec![name])),
            }
        }
        let block =
            |(body, names): &(String, Vec<String>)| format!("{}\n{body}", title(heading, names));
        blocks.extend(groups.iter().map(block));
    }
    let problems = list(&report["problems"]).iter().map(|text| format!("\n  {}", flow(text)));
    let problems: String = problems.collect();
    blocks.extend((!problems.is_empty()).then(|| format!("Problems:{problems}")));
    blocks.join("\n\n")
}

fn traffic_name(traffic: &Value) -> String {
    let service = flow(&traffic["service"]);
    match (traffic["port"].as_u64(), traffic.get("tags")) {
        (Some(port), _) => format!("{service}:{port}"),
        (None, Some(tags)) => format!("{service} {}", flow(tags)),
        (None, None) => service,
    }
}

/// Formats `Outbound db` or `Outbounds (2) api, db`.
fn title(heading: &str, names: &[String]) -> String {
    let mut lines = match names.len() {
        1 => vec![heading.to_owned()],
        count => vec![format!("{heading}s ({count})")],
    };
    for (index, name) in names.iter().enumerate() {
        let word = format!(" {name}{}", if index + 1 < names.len() { "," } else { ":" });
        match lines.last_mut().filter(|line| index == 0 || line.len() + word.len() <= WIDTH) {
            Some(line) => line.push_str(&word),
            None => lines.push(format!("   {word}")),
        }
    }
    lines.join("\n")
}

/// Formats the settings and notes of an inbound or outbound, without anything that names it.
fn body(traffic: &Value) -> String {
    let mut rows = Vec::new();
    for setting in list(&traffic["settings"]) {
        let scope = match (setting.get("client"), setting.get("route")) {
            (Some(client), _) => format!("from {}", flow(client.get("tags").unwrap_or(client))),
            (_, Some(route)) => format!("route {} {}", flow(&route["name"]), matches(route)),
            (None, None) => "all".to_owned(),
        };
        for field in list(&setting["fields"]) {
            let (path, value) = (flow(&field["path"]), flow(&field["value"]));
            rows.push(vec![policy(&field["policy"]), scope.clone(), path, value]);
        }
    }
    let table = match rows.is_empty() {
        true => "No policy applies.".to_owned(),
        false => output::table(&["POLICY", "TRAFFIC", "SETTING", "VALUE"], &rows),
    };
    let subject = format!("traffic to {}", traffic["service"]);
    let notes = list(&traffic["notes"]).iter().map(|note| {
        let message = flow(&note["message"]);
        let message = message.strip_prefix(&format!("{subject}: ")).unwrap_or(&message);
        let message = message.replacen(&subject, "this traffic", 1);
        format!("{}: {}: {message}", flow(&note["status"]), policy(&note["policy"]))
    });
    let access = traffic["mtls"].as_bool().map(|mtls| match mtls {
        true => "mTLS clients that no permission allows are denied.",
        false => "Permissions are not enforced, because the inbound has no mTLS.",
    });
    let lines = table.lines().chain(access).map(str::to_owned).chain(notes);
    lines.map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
}

/// Identifies a route's rule by its paths if it has no other conditions.
fn matches(route: &Value) -> String {
    let entry = |entry: &Value| match entry.as_object().map(|fields| fields.len()) {
        Some(1) if entry.get("path").is_some() => {
            format!("{} {}", flow(&entry["path"]["type"]), flow(&entry["path"]["value"]))
        }
        _ => flow(entry),
    };
    format!("({})", list(&route["matches"]).iter().map(entry).collect::<Vec<_>>().join(" or "))
}

fn policy(policy: &Value) -> String {
    let zone = policy.get("zone").map(|zone| format!(" (zone {})", flow(zone)));
    format!("{} {}{}", flow(&policy["type"]), flow(&policy["name"]), zone.unwrap_or_default())
}
