//! `higuma version`.

use serde_json::{Value, json};

use super::Session;
use crate::args::VersionArgs;
use crate::client::{ApiResponse, Request, address};
use crate::failure::Failure;
use crate::output::{report, table};

/// Prints the client and server versions. Unreachable servers are listed but do not fail the
/// command.
pub(crate) async fn version(args: &VersionArgs) -> Result<(), Failure> {
    let mut versions = json!({"client": {"version": env!("CARGO_PKG_VERSION")}});
    if !args.client {
        let (client, mut servers) = (Session::open(&args.connection).await?.client, Vec::new());
        for server in client.servers() {
            let mut entry = json!({"server": address::display(server)});
            match client.send_to(server, &Request::get(&[])).await {
                Ok(ApiResponse { body, .. }) => {
                    // The suffix is only for kumactl.
                    let version = body["version"].as_str().map(|it| it.trim_end_matches("preview"));
                    entry["product"] = body["product"].clone();
                    entry["version"] = json!(
                        version.map(|it| it.trim_end_matches('+')).filter(|it| !it.is_empty())
                    );
                    entry["instanceId"] = body["instanceId"].clone();
                }
                Err(error) => entry["error"] = error.into(),
            }
            servers.push(entry);
        }
        versions["servers"] = servers.into();
    }
    report(&versions, args.output, render)
}

fn render(versions: &Value) -> String {
    let client = concat!("client: higuma ", env!("CARGO_PKG_VERSION"));
    let Some(servers) = versions["servers"].as_array() else { return client.to_owned() };
    let rows = servers.iter().map(|it| {
        let last = &it[if it["error"].is_null() { "instanceId" } else { "error" }];
        let cells = [&it["server"], &it["product"], &it["version"], last];
        cells.map(|cell| cell.as_str().unwrap_or("-").to_owned()).to_vec()
    });
    let rows: Vec<_> = rows.collect();
    format!("{client}\n{}", table(&["SERVER", "PRODUCT", "VERSION", "INSTANCE"], &rows))
}
