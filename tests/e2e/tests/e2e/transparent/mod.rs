//! Transparent proxying in network namespaces.

mod applications;
mod callers;
mod dns;
mod install;
mod outside;
mod own_address;
mod services;
mod traffic;

use std::net::IpAddr;

use higuma_e2e::*;

const CURL_RESOLVE_FAILED: i32 = 6;

/// Waits until `url` responds, and returns the name of the responding workload.
async fn instance(lab: &Lab, client: &str, url: &str) -> Result<Value> {
    let request = || curl(lab, client, url).args(["--fail"]).ok();
    let output = eventually(&format!("{client} reaches {url}"), request).await?;
    Ok(serde_json::from_str::<Value>(&output.stdout)?["instance"].take())
}

async fn assert_refused(lab: &Lab, client: &str, url: &str) -> Result<()> {
    const CONNECT_FAILED: i32 = 7;
    const CLOSED: [i32; 3] = [52, 55, 56];
    let output = curl(lab, client, url).run().await?;
    let is_refused =
        output.code.is_some_and(|code| code == CONNECT_FAILED || CLOSED.contains(&code));
    ensure!(is_refused, "expected {url} to be refused, but {output}");
    Ok(())
}

async fn dig(lab: &Lab, node: &str, args: &str) -> Result<String> {
    let output = lab.exec(node, "dig").args(["+tries=1"]).args(args.split(' ')).ok().await?;
    Ok(output.stdout.trim().to_owned())
}

async fn resolve(lab: &Lab, node: &str, name: &str) -> Result<IpAddr> {
    let args = format!("+short {name}");
    eventually(&format!("{name} resolves"), || async { Ok(dig(lab, node, &args).await?.parse()?) })
        .await
}
