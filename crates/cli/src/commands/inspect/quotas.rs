//! `higuma inspect quotas`: what each mesh, zone and namespace uses.

use anyhow::Context as _;
use higuma_api::quota::{QuotaUsage, QuotaUsages};
use indicatif::BinaryBytes;
use serde_json::json;

use crate::args::InspectArgs;
use crate::client::{Client, Request};
use crate::failure::Failure;
use crate::output::{self, Format, print};

pub(super) async fn show(client: &Client, args: &InspectArgs) -> Result<(), Failure> {
    let response = client.send(&Request::get(&["_quotas"])).await?;
    let mut quotas: QuotaUsages =
        serde_json::from_value(response.body).context("failed to parse the quotas")?;

    if let Some(name) = &args.name {
        quotas.items.retain(|quota| quota.name == *name);
        if quotas.items.is_empty() {
            let text = format!("no mesh, zone or namespace {name:?} uses a quota here");
            return Err(Failure::error(text));
        }
    }

    if args.output != Format::Table {
        return print(output::value(&json!(quotas), args.output)?);
    }
    let rows: Vec<_> = quotas.items.iter().map(row).collect();
    print(output::table(&["SCOPE", "NAME", "METRIC", "USED", "LIMIT", "USE"], &rows))
}

fn row(quota: &QuotaUsage) -> Vec<String> {
    let amount = |amount: u64| {
        if quota.is_bytes { BinaryBytes(amount).to_string() } else { amount.to_string() }
    };
    let name = if quota.name.is_empty() { "-" } else { &quota.name };
    let percent = quota.used.saturating_mul(100) / quota.limit.max(1);

    vec![
        quota.scope.clone(),
        name.to_owned(),
        quota.metric.clone(),
        amount(quota.used),
        amount(quota.limit),
        format!("{percent}%"),
    ]
}
