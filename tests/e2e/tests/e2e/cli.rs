//! Exit codes, pipes and contexts, which need no control plane.

use std::process::Stdio;

use higuma_e2e::*;

use crate::support::*;

#[tokio::test]
async fn exit_code_identifies_failure() -> Result<()> {
    // The lab is never started, so its server is unreachable.
    let lab = Lab::temporary(Topology::new().globals(1), Loopback::unique()?).await?;
    lab.write("bad.yaml", &mesh("Default"))?;
    lab.write("good.yaml", &mesh("default"))?;
    for (args, code, error) in [
        ("version --client", 0, ""),
        ("apply -f bad.yaml", 1, "bad.yaml:2:7: name: invalid characters"),
        ("apply -f missing", 1, "No such file"),
        ("get pods", 2, "one of meshes"),
        ("get", 2, "Usage: higuma get"),
        ("get meshes --context x", 2, "context \"x\" not found"),
        ("get meshes --server https://127.0.0.1 --ca-file x", 2, "failed to read CA file x"),
        ("get meshes --server https://127.0.0.1 --ca-file bad.yaml", 2, "no PEM certificate"),
        ("apply -f good.yaml", 3, "nothing was changed"),
        ("inspect cluster", 3, "connection refused"),
    ] {
        assert_omits(&lab.cli(args).fails(code, error).await?.stderr, "panicked");
    }
    lab.finish()
}

#[tokio::test]
async fn closed_stdout_is_not_an_error() -> Result<()> {
    let (_, writer) = std::io::pipe()?;
    let mut command = higuma("version --client").into_command()?;
    let output = command.stdout(writer).stderr(Stdio::piped()).spawn()?.wait_with_output().await?;
    ensure!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    Ok(())
}

#[tokio::test]
async fn manages_contexts() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config =
        |args| higuma(&format!("config {args} --config")).args([dir.path().join("c.yaml")]);
    config("set-context lab --server a,b:1 -m shop").ok().await?;
    config("use-context prod").exits(1).await?;
    config("use-context lab").ok().await?;
    for line in ["currentContext: lab", "name: lab", "mesh: shop", "a:5681", "b:1"] {
        config("view").prints(line).await?;
    }
    config("delete-context lab").ok().await?;
    assert_omits(&config("view").ok().await?.stdout, "lab");
    Ok(())
}
