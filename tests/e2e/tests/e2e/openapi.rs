//! Fuzzes the REST API from its OpenAPI document, with Schemathesis.

use higuma_e2e::*;

const SCHEMATHESIS: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../.tools/receivers/bin/schemathesis");

/// Makes most requests name things that exist, so that they get past the first lookup. The timeout only
/// detects hangs: the time to generate an RSA key is random, and can exceed the default on a busy machine.
const CONFIG: &str = r#"
request-timeout = 120

[parameters]
"path.mesh" = "default"
"query.source" = "web"
"#;

async fn has_no_server_errors(node: &str, flags: &str) -> Result<()> {
    require!(Binary(SCHEMATHESIS));
    let lab = Lab::loopback(single_global_demo(1)).await?;
    lab.write("schemathesis.toml", CONFIG)?;
    let url = format!("http://{}/openapi.json", lab.rest(node)?.address);
    // A watch never ends.
    let checks = "--checks not_a_server_error,response_schema_conformance --exclude-path /_watch";
    let mut command = command(SCHEMATHESIS)
        .args(["run", &url])
        .args(checks.split(' '))
        .args(flags.split(' '))
        .into_command()?;
    let output = command.current_dir(lab.dir()).kill_on_drop(true).output().await?;
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success() && text.contains("passed"), "{text}");
    lab.finish()
}

#[tokio::test]
async fn global_has_no_server_errors() -> Result<()> {
    // The policy types share their handlers, so MeshTimeout stands for most of them.
    let skipped = "/mesh([acfhlp]|ex|id|m[eu]|r|t[clr])|/(traffic|circuit|fault|health|proxy|rate|retries|timeouts|virtual)";
    let flags =
        format!("--phases fuzzing --max-examples 3 --seed 1 --exclude-path-regex {skipped}");
    has_no_server_errors("global-1", &flags).await
}

mod long {
    #[tokio::test]
    async fn global_and_zone_have_no_server_errors() -> anyhow::Result<()> {
        super::has_no_server_errors("global-1", "--phases fuzzing --max-examples 8").await?;
        super::has_no_server_errors("east", "--phases fuzzing --max-examples 8").await
    }
}
