//! `higuma version`.

use serde_json::Value;

use super::Session;
use crate::args::VersionArgs;
use crate::client::{Request, address};
use crate::failure::Failure;
use crate::output::{print, table};

/// Prints the client and server versions. Unreachable servers are listed but do not fail the
/// command.
pub(crate) async fn version(args: &VersionArgs) -> Result<(), Failure> {
    print(format!("client: higuma {}", env!("CARGO_PKG_VERSION")))?;
    if args.client {
        return Ok(());
    }
    let session = Session::open(&args.connection)?;
    let mut rows = Vec::new();
    for server in session.client.servers() {
        let response = session.client.send_to(server, &Request::get(&[])).await;
        let mut row = vec![address::display(server)];
        match response {
            Ok(response) => {
                let text =
                    |name: &str| response.body.get(name).and_then(Value::as_str).unwrap_or("-");
                row.extend(["product", "version", "instanceId"].map(|name| text(name).to_owned()));
            }
            Err(error) => row.extend(["-".to_owned(), "-".to_owned(), error]),
        }
        rows.push(row);
    }
    print(table(&["SERVER", "PRODUCT", "VERSION", "INSTANCE"], &rows))
}
