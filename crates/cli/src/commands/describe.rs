//! `higuma describe`: a resource with its status, the proxies that it selects, and its recent changes.

use higuma_model::{Author, Key, Kind};
use reqwest::Method;

use super::inspect::{insights, status_table};
use super::{Session, changes, get};
use crate::args::DescribeArgs;
use crate::client::{Client, Request};
use crate::failure::Failure;
use crate::output::{self, Format, indent, print};

/// Maximum number of rows in a section.
const MAX_ROWS: usize = 10;

pub(crate) async fn describe(args: &DescribeArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection).await?;
    let (client, resource) = (&session.client, &args.resource);
    let key =
        resource.selection.key(resource.name.as_ref(), session.mesh(resource.mesh.as_ref()))?;
    let (key, mut response) =
        get::find(client, &key, |key| Request::resource(Method::GET, key)).await?;
    let kind = key.kind();
    if let Some(data) = response.body.get_mut("data") {
        *data = "(hidden; use `higuma get -o yaml`)".into();
    }
    print(output::value(&response.body, Format::Yaml)?)?;
    if kind == Kind::Zone || kind.is_proxy() {
        let overview =
            client.fetch(&Request::resource(Method::GET, &key).segment("_overview")).await;
        section("Status", overview.map(|overview| status_table(kind, overview)))?;
    }
    if kind.info().policy.is_some() {
        section("Selected proxies", selected(client, &key).await)?;
    }
    if kind.info().author == Author::Operator {
        section("Recent changes", history(client, &key).await)?;
    }
    Ok(())
}

/// Prints a section, or the reason that it is unavailable, such as a missing permission.
fn section(title: &str, body: Result<String, Failure>) -> Result<(), Failure> {
    let body = body.unwrap_or_else(|failure| format!("unavailable: {failure}"));
    print(format!("\n{title}:\n{}", indent(&body)))
}

async fn selected(client: &Client, policy: &Key) -> Result<String, Failure> {
    let items = insights::affected(client, policy).await?;
    Ok(match items.split_at(items.len().min(MAX_ROWS)) {
        ([], _) => "none".to_owned(),
        (first, []) => insights::affected_table(first),
        (first, rest) => format!("{}\nand {} more", insights::affected_table(first), rest.len()),
    })
}

async fn history(client: &Client, key: &Key) -> Result<String, Failure> {
    let request =
        Request::resource(Method::GET, key).segment("_history").query("type", key.kind().name());
    let body = client.send(&request.query("size", MAX_ROWS.to_string())).await?.body;
    let rows: Vec<_> =
        body["items"].as_array().into_iter().flatten().flat_map(changes::rows).collect();
    Ok(if rows.is_empty() { "none".to_owned() } else { output::table(&changes::HEADER, &rows) })
}
