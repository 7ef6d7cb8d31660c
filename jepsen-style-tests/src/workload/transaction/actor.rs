//! A bank client.

use std::collections::BTreeMap;

use anyhow::Context as _;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{
    Call, MESH, READ, READ_ALL, RETRY, Response, STALE_READ_ALL, STAMP, Side, TRANSFER, accounts,
    decode_account, encode_account, markers, permission,
};
use crate::client::{self, Client};
use crate::history::Outcome;
use crate::rng::Rng;
use crate::workload::{Context, globals, pace, parse_outcome, service};

/// Attempts to resolve an unknown outcome. Each may last the full write timeout.
const MAX_ATTEMPTS: u32 = 4;
/// Probability of resending an acknowledged transaction.
const RESEND_PERCENT: u64 = 20;
const MAX_AMOUNT: u64 = 50;
/// Large enough to return all resources in one page.
const PAGE_SIZE: usize = 1000;

pub(super) struct Actor {
    context: Context,
    name: String,
    sent: u64,
    rng: Rng,
    client: Client,
    peers: Vec<String>,
}

impl Actor {
    pub(super) fn new(context: &Context, node: &str, number: usize) -> Self {
        let name = format!("{node}/{number}");
        let mut peers = globals(&*context.cluster);
        peers.retain(|other| other != node);
        Self {
            rng: Rng::new(context.seed, &format!("transaction {name}")),
            client: Client::new(context.cluster.clone(), node),
            context: context.clone(),
            name,
            sent: 0,
            peers,
        }
    }

    pub(super) async fn run(mut self, stop: CancellationToken) -> anyhow::Result<()> {
        while !stop.is_cancelled() {
            let done = match self.rng.below(100) {
                0..22 => self.read_all(false).await?,
                22..30 => self.read_all(true).await?,
                30..50 => {
                    let token = self.next_token();
                    self.transact(Call::Stamp { token }, &stop).await?
                }
                _ => match self.plan_transfer().await? {
                    Some(transfer) => self.transact(transfer, &stop).await?,
                    None => false,
                },
            };
            pace(&mut self.rng, done, &stop).await;
        }
        Ok(())
    }

    /// Returns a globally unique token.
    fn next_token(&mut self) -> String {
        self.sent += 1;
        format!("{}-{}", self.name.replace('/', "-"), self.sent)
    }

    /// Reads all resources and returns whether the read succeeded.
    pub(super) async fn read_all(&mut self, stale: bool) -> anyhow::Result<bool> {
        let class = if stale { STALE_READ_ALL } else { READ_ALL };
        let consistency = if stale { "&consistency=stale" } else { "" };
        let path = format!("/meshes/{MESH}/traffic-permissions?size={PAGE_SIZE}{consistency}");
        let pending = self.context.recorder.begin(
            &self.name,
            self.client.node(),
            class,
            Call::ReadAll { stale },
        );
        let read = client::read_outcome(self.client.call(client::Call::get(path)).await);
        let op = self.context.recorder.end(pending, parse_outcome(read, parse_all))?;
        Ok(op.outcome.response().is_some())
    }

    /// Reads two accounts and builds a transfer from the richer to the poorer.
    async fn plan_transfer(&mut self) -> anyhow::Result<Option<Call>> {
        let mut names: Vec<String> = accounts().collect();
        let mut sides = Vec::new();
        for _ in 0..2 {
            let index = usize::try_from(self.rng.below(names.len() as u64))?;
            let Some(side) = self.read(names.swap_remove(index)).await? else { return Ok(None) };
            sides.push(side);
        }
        sides.sort_by_key(|side| side.balance);
        let Ok([mut poorer, mut richer]) = <[Side; 2]>::try_from(sides) else { return Ok(None) };
        let amount = self.rng.between(1, MAX_AMOUNT).min(richer.balance);
        richer.balance -= amount;
        poorer.balance += amount;
        Ok(Some(Call::Transfer { token: self.next_token(), sides: [richer, poorer] }))
    }

    /// Reads one account.
    async fn read(&mut self, account: String) -> anyhow::Result<Option<Side>> {
        let path = permission(MESH, &account, "", "").0;
        let call = Call::Read { account: account.clone() };
        let pending = self.context.recorder.begin(&self.name, self.client.node(), READ, call);
        let read = client::read_outcome(self.client.call(client::Call::get(path)).await);
        let op = self.context.recorder.end(pending, parse_outcome(read, parse_account))?;
        Ok(match op.outcome {
            Outcome::Done { response: Response::Account { balance, token, etag, .. } } => {
                Some(Side { account, replaces: token, etag, balance })
            }
            _ => None,
        })
    }

    /// Sends a transaction, retrying unknown outcomes and occasionally resending a success. Returns
    /// whether it got a definite result.
    async fn transact(&mut self, call: Call, stop: &CancellationToken) -> anyhow::Result<bool> {
        let class = if matches!(call, Call::Stamp { .. }) { STAMP } else { TRANSFER };
        let first = (class, &call);
        let mut outcome = attempt(&self.context, &self.name, &mut self.client, first).await?;
        if matches!(outcome, Outcome::Unknown { .. }) {
            // A rejected retry does not resolve the first attempt's outcome.
            for _ in 1..MAX_ATTEMPTS {
                pace(&mut self.rng, false, stop).await;
                if stop.is_cancelled() || matches!(outcome, Outcome::Done { .. }) {
                    break;
                }
                outcome = self.retry(&call).await?;
            }
        }
        let applied = matches!(outcome, Outcome::Done { response: Response::Applied { .. } });
        if applied && self.rng.percent(RESEND_PERCENT) {
            self.retry(&call).await?;
        }
        Ok(matches!(outcome, Outcome::Done { .. }))
    }

    /// Resends the request with the same key to another global node.
    async fn retry(&mut self, call: &Call) -> anyhow::Result<Outcome<Response>> {
        let node = self.rng.choose(&self.peers).context("no other global node")?;
        let mut client = Client::new(self.context.cluster.clone(), node.clone());
        attempt(&self.context, &self.name, &mut client, (RETRY, call)).await
    }
}

async fn attempt(
    context: &Context,
    name: &str,
    client: &mut Client,
    (class, call): (&str, &Call),
) -> anyhow::Result<Outcome<Response>> {
    let pending = context.recorder.begin(name, client.node(), class, call.clone());
    let http = client::Call::post("/_transactions", json!({"operations": operations(call)}));
    let outcome = match client.call(http.idempotency_key(call.token().unwrap_or_default())).await {
        Ok(response) if response.status == 412 => Outcome::Done { response: Response::Mismatch },
        result => parse_outcome(client::write_outcome(result), parse_commit),
    };
    Ok(context.recorder.end(pending, outcome)?.outcome)
}

fn operations(call: &Call) -> Vec<Value> {
    match call {
        Call::Transfer { token, sides } => {
            let put = |side: &Side| {
                let value = encode_account(side.balance, token);
                let (_, body) = permission(MESH, &side.account, "account", &value);
                json!({"put": body, "ifMatch": side.etag})
            };
            sides.iter().map(put).collect()
        }
        Call::Stamp { token } => {
            let put = |marker: String| json!({"put": permission(MESH, &marker, "marker", token).1});
            markers().map(put).collect()
        }
        Call::Read { .. } | Call::ReadAll { .. } => Vec::new(),
    }
}

fn parse_commit(response: &client::ApiResponse) -> anyhow::Result<Response> {
    let version = response.version.context("missing version")?;
    anyhow::ensure!(
        response.body["version"] == version,
        "header and body versions differ: {}",
        response.body
    );
    Ok(Response::Applied { version, replayed: response.replayed })
}

fn parse_account(response: &client::ApiResponse) -> anyhow::Result<Response> {
    let version = response.version.context("missing version")?;
    let (balance, token) = balance(&response.body)?;
    Ok(Response::Account { version, balance, token, etag: response.etag.context("missing ETag")? })
}

fn balance(item: &Value) -> anyhow::Result<(u64, String)> {
    service(item).and_then(decode_account).with_context(|| format!("no balance in {item}"))
}

fn parse_all(response: &client::ApiResponse) -> anyhow::Result<Response> {
    let version = response.version.context("missing version")?;
    let items = response.body["items"].as_array().context("missing items")?;
    let (mut balances, mut tokens) = (BTreeMap::new(), BTreeMap::new());
    let (account_names, marker_names): (Vec<String>, Vec<String>) =
        (accounts().collect(), markers().collect());
    for item in items {
        let name = item["name"].as_str().context("item has no name")?.to_owned();
        if account_names.contains(&name) {
            balances.insert(name, balance(item)?);
        } else if marker_names.contains(&name) {
            let token = service(item).with_context(|| format!("no token in {item}"))?;
            tokens.insert(name, token.to_owned());
        }
    }
    Ok(Response::All { version, accounts: balances, markers: tokens })
}
