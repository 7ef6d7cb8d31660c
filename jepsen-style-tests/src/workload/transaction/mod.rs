//! The `transaction` workload, a bank test. Clients transfer money between accounts in conditional
//! transactions, and stamp several marker resources in unconditional ones.
//!
//! Each transaction writes a unique token to every resource it changes, and uses the token as its
//! `Idempotency-Key`. Requests with an unknown outcome are retried on another node, and some
//! acknowledged ones are deliberately resent.

mod actor;
mod check;
mod outcomes;
mod reads;

use std::collections::BTreeMap;
use std::path::Path;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::{
    Context, Workload, apply, create_mesh, globals, permission, plain_mesh, recovery, run_all,
    wait_for_replication,
};
use crate::history::Operation;
use crate::verdict::Verdict;
use actor::Actor;

/// A mesh without proxies, so that writes do not affect traffic.
const MESH: &str = "bank";

/// With more clients, most transactions would conflict.
const CLIENTS_PER_NODE: usize = 2;

const ACCOUNTS: usize = 6;
const INITIAL_BALANCE: u64 = 1000;
/// Markers are always written together.
const MARKERS: usize = 3;
const INITIAL_TOKEN: &str = "opening";

/// A client request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum Call {
    /// Reads one account before a transfer.
    Read { account: String },
    /// Updates both accounts if neither has changed since it was read.
    Transfer { token: String, sides: [Side; 2] },
    /// Writes the token to every marker.
    Stamp { token: String },
    /// Reads all accounts and markers at one version, from local state if `stale`.
    ReadAll { stale: bool },
}

/// One side of a transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Side {
    account: String,
    /// The token that was read from the account.
    replaces: String,
    etag: u64,
    /// The new balance.
    balance: u64,
}

/// The response to a [`Call`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum Response {
    Account {
        version: u64,
        balance: u64,
        token: String,
        etag: u64,
    },
    /// `replayed` is set if an earlier request with the same key applied it.
    Applied {
        version: u64,
        replayed: bool,
    },
    /// An account changed since it was read (412), so nothing was written.
    Mismatch,
    All {
        version: u64,
        /// Balance and token by name.
        accounts: BTreeMap<String, (u64, String)>,
        markers: BTreeMap<String, String>,
    },
}

impl Call {
    fn token(&self) -> Option<&str> {
        match self {
            Self::Transfer { token, .. } | Self::Stamp { token } => Some(token),
            Self::Read { .. } | Self::ReadAll { .. } => None,
        }
    }

    fn sides(&self) -> &[Side] {
        match self {
            Self::Transfer { sides, .. } => sides,
            Self::Read { .. } | Self::Stamp { .. } | Self::ReadAll { .. } => &[],
        }
    }
}

type Op = Operation<Call, Response>;

/// Operation classes. Retries have their own class.
const READ: &str = "read";
const READ_ALL: &str = "read all";
const STALE_READ_ALL: &str = "stale read all";
const TRANSFER: &str = "transfer";
const STAMP: &str = "stamp";
const RETRY: &str = "retry";
const CLASSES: [&str; 6] = [READ, READ_ALL, STALE_READ_ALL, TRANSFER, STAMP, RETRY];

fn accounts() -> impl Iterator<Item = String> {
    (0..ACCOUNTS).map(|number| format!("account-{number}"))
}

fn markers() -> impl Iterator<Item = String> {
    (0..MARKERS).map(|number| format!("marker-{number}"))
}

/// Encodes an account as `BALANCE-TOKEN`, such as `997-global-1-2-17`.
fn encode_account(balance: u64, token: &str) -> String {
    format!("{balance}-{token}")
}

fn decode_account(value: &str) -> Option<(u64, String)> {
    let (balance, token) = value.split_once('-')?;
    Some((balance.parse().ok()?, token.to_owned()))
}

/// The `transaction` workload.
pub(crate) struct Transaction;

#[async_trait]
impl Workload for Transaction {
    fn name(&self) -> &'static str {
        "transaction"
    }

    fn needs_zones(&self) -> bool {
        false
    }

    async fn prepare(&self, context: &Context) -> anyhow::Result<()> {
        create_mesh(context, MESH).await?;
        for account in accounts() {
            let (path, body) = permission(
                MESH,
                &account,
                "account",
                &encode_account(INITIAL_BALANCE, INITIAL_TOKEN),
            );
            apply(context, &path, body).await?;
        }
        for marker in markers() {
            let (path, body) = permission(MESH, &marker, "marker", INITIAL_TOKEN);
            apply(context, &path, body).await?;
        }
        wait_for_replication(context, &plain_mesh(MESH).0).await
    }

    async fn run(&self, context: &Context, stop: CancellationToken) -> anyhow::Result<()> {
        let mut clients = Vec::new();
        for node in globals(&*context.cluster) {
            for number in 1..=CLIENTS_PER_NODE {
                let actor = Actor::new(context, &node, number);
                clients.push(actor.run(stop.clone()));
            }
        }
        run_all(clients).await
    }

    async fn finish(&self, context: &Context) -> anyhow::Result<()> {
        recovery::wait_for_globals(context, MESH).await?;
        for node in globals(&*context.cluster) {
            Actor::new(context, &node, 0).read_all(false).await?;
        }
        Ok(())
    }

    fn check(&self, dir: &Path) -> anyhow::Result<Vec<Verdict>> {
        check::check(dir)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn account_value_round_trips() {
        assert_eq!(
            decode_account(&encode_account(997, "global-1-2-17")),
            Some((997, "global-1-2-17".to_owned()))
        );
        for invalid in ["", "997", "-a", "x-a"] {
            assert_eq!(decode_account(invalid), None, "{invalid}");
        }
    }
}
