//! Migration from a [`FakeKuma`].

mod faults;
mod guide;

use higuma_e2e::*;

/// The IDs of two tokens that Kuma issued.
const TOKEN_IDS: [&str; 2] =
    ["0b7f6c1e-3d52-4c5e-9a51-0f3c6f0f7a11", "1c8f6c1e-3d52-4c5e-9a51-0f3c6f0f7a22"];

async fn kuma_token(lab: &Lab, id: &str) -> Result<String> {
    Ok(FakeKuma::command(lab, &["token", id]).ok().await?.stdout)
}
