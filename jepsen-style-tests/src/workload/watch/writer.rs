//! A client that writes the watched resources.

use std::collections::BTreeMap;

use anyhow::Context as _;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{Call, KEYS, MESH, Response, UNWATCHED_MESH, parse_outcome};
use crate::client::{self, Client};
use crate::history::Micros;
use crate::rng::Rng;
use crate::workload::{Context, pace, permission};

/// In the last 2 s of each cycle, only the unwatched mesh is written, to trigger progress events.
const CYCLE: Micros = 6_000_000;
const QUIET_FROM: Micros = 4_000_000;
const MAX_TXN_KEYS: u64 = 4;

pub(super) struct Writer {
    context: Context,
    name: String,
    written: u64,
    rng: Rng,
    client: Client,
}

impl Writer {
    pub(super) fn new(context: &Context, node: &str, number: usize) -> Self {
        let name = format!("{node}/{number}");
        Self {
            rng: Rng::new(context.seed, &format!("watch {name}")),
            client: Client::new(context.cluster.clone(), node),
            context: context.clone(),
            name,
            written: 0,
        }
    }

    pub(super) async fn run(mut self, stop: CancellationToken) -> anyhow::Result<()> {
        while !stop.is_cancelled() {
            let call = match self.context.recorder.now() % CYCLE {
                at if at < QUIET_FROM => self.next_call(),
                _ => Call::PutUnwatched { value: self.next_value() },
            };
            let (recorder, node) = (&self.context.recorder, self.client.node());
            let pending = recorder.begin(&self.name, node, call.class(), call.clone());
            let result = self.client.call(to_request(&call)).await;
            let outcome = parse_outcome(client::write_outcome(result), |response| {
                Ok(Response::Written { version: response.version.context("missing version")? })
            });
            let op = self.context.recorder.end(pending, outcome)?;
            let done = op.outcome.response().is_some();
            pace(&mut self.rng, done, &stop).await;
        }
        Ok(())
    }

    fn next_call(&mut self) -> Call {
        let key = self.random_key();
        match self.rng.below(100) {
            0..20 => Call::Delete { key },
            20..40 => {
                let mut values = BTreeMap::from([(key, self.next_value())]);
                for _ in 1..self.rng.between(2, MAX_TXN_KEYS) {
                    let key = self.random_key();
                    let value = self.next_value();
                    values.insert(key, value);
                }
                Call::PutAll { values }
            }
            _ => Call::Put { key, value: self.next_value() },
        }
    }

    fn random_key(&mut self) -> String {
        format!("key-{}", self.rng.below(KEYS))
    }

    /// Returns a globally unique value.
    fn next_value(&mut self) -> String {
        self.written += 1;
        format!("{}-{}", self.name.replace('/', "-"), self.written)
    }
}

fn to_request(call: &Call) -> client::Call {
    match call {
        Call::Put { key, value } => {
            let (path, body) = permission(MESH, key, "watch", value);
            client::Call::put(path, body)
        }
        Call::Delete { key } => client::Call::delete(permission(MESH, key, "", "").0),
        Call::PutAll { values } => {
            let put = |(key, value): (&String, &String)| json!({"put": permission(MESH, key, "watch", value).1});
            let operations: Vec<Value> = values.iter().map(put).collect();
            client::Call::post("/_transactions", json!({"operations": operations}))
        }
        Call::PutUnwatched { value } => {
            let (path, body) = permission(UNWATCHED_MESH, "any", "watch", value);
            client::Call::put(path, body)
        }
        Call::Watch { .. } | Call::List => client::Call::get("/"),
    }
}
