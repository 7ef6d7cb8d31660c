//! A fake Kuma with the mesh `shop`; see `testdata/kuma/fake.py`.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use higuma_lab::{Endpoint, Exec, Lab, Response};
use serde_json::Value;
use tokio::process::Child;

use crate::wait_for_ok;

const SCRIPT: &str = include_str!("../testdata/kuma/fake.py");
const FIRST_PORT: u16 = 6600;

/// The control planes of a fake Kuma. Its files are in the lab's directory `kuma`.
#[derive(Debug)]
pub struct FakeKuma {
    /// The plaintext API of each control plane, by zone name or `global`.
    servers: Vec<(String, Endpoint)>,
    _process: Child,
}

impl FakeKuma {
    /// Starts a standalone zone, or a global control plane with several zones, on the first node.
    pub async fn start(lab: &Lab, zones: &[&str]) -> Result<Self> {
        std::fs::create_dir(lab.dir().join("kuma"))?;
        lab.write("kuma/fake.py", SCRIPT)?;
        let address: Ipv4Addr = lab.address("*")?;
        let command = Self::command(lab, &["cp", &address.to_string()]).args(zones);
        let process = command.into_command()?.spawn()?;
        let names = (zones.len() > 1).then_some("global").into_iter().chain(zones.iter().copied());
        let server =
            |(name, port): (&str, u16)| Ok((name.to_owned(), lab.endpoint("*", "*", port)?));
        let servers =
            names.zip((FIRST_PORT..).step_by(2)).map(server).collect::<Result<Vec<_>>>()?;
        wait_for_ok(&servers[0].1, "/_resources").await?;
        Ok(Self { servers, _process: process })
    }

    /// Prepares a subcommand of the script.
    pub fn command(lab: &Lab, args: &[&str]) -> Exec {
        let exec = lab.exec("*", "python3").env("KUMA_DIR", lab.dir().join("kuma"));
        exec.args(["kuma/fake.py"]).args(args)
    }

    /// Returns the plaintext API of a zone or of `global`, on which every caller is an administrator.
    pub fn api(&self, server: &str) -> Result<&Endpoint> {
        let found = self.servers.iter().find(|(name, _)| name == server);
        Ok(&found.with_context(|| format!("Kuma has no control plane {server}"))?.1)
    }

    /// Returns the URL of the HTTPS API, which has the certificate `kuma/https.pem` and accepts
    /// `kuma/admin.token`.
    pub fn url(&self, server: &str) -> Result<String> {
        let address = self.api(server)?.address;
        Ok(format!("https://{}:{}", address.ip(), address.port() + 1))
    }

    /// Sends a request that must succeed.
    pub async fn send(
        &self,
        server: &str,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Result<Response> {
        self.api(server)?.request(method, path, Some(body)).await?.ok()
    }

    /// Returns the number of `writes`, or of the lists of a type such as `dataplanes`.
    pub async fn count(&self, counter: &str) -> Result<u64> {
        Ok(self.servers[0].1.get("/_stats").await?.json()?[counter].as_u64().unwrap_or(0))
    }
}
