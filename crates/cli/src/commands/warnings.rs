//! Warnings for commands that write without showing a preview.

use serde_json::{Value, json};

use super::Session;
use crate::client::Request;
use crate::output::note;

/// Prints the control plane's warnings for these transaction operations, such as the connections
/// that they close. Prints nothing if the dry run fails: the write that follows reports why.
pub(super) async fn warn_before(session: &Session, operations: &[Value]) {
    let request = Request::post(&["_transactions"], json!({ "operations": operations }));
    let request = request.dry_run().query("disable-mtls", "true");
    if let Ok(response) = session.client.send(&request).await {
        print(&response.body);
    }
}

/// Prints the warnings in the response to a dry run.
pub(super) fn print(preview: &Value) {
    for line in preview["advice"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        note(format!("warning: {line}"));
    }
}
