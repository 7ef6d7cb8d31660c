//! `docs/getting-started.md` and `make install`.

use higuma_e2e::*;

const GUIDE: &str = include_str!("../../../../docs/getting-started.md");
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Returns the concatenated code blocks of one language.
fn blocks(language: &str) -> String {
    GUIDE.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix(language)).collect()
}

/// Runs the guide's `sh` blocks, and expects the lines of its `text` blocks in order.
#[tokio::test]
async fn guide_works_as_written() -> Result<()> {
    require!(UserNamespaces, Binary("curl"), Binary("openssl"), Binary("python3"));
    let home = tempfile::tempdir()?;
    // Only `make` is told where Envoy is, and the user's own `envoy` must be left alone.
    let setup = r#"ip link set lo up; cd "$0"; envoy=$HIGUMA_ENVOY
        make() { HIGUMA_ENVOY=$envoy command make "$@"; }
        unset HIGUMA_ENVOY XDG_STATE_HOME XDG_CONFIG_HOME DESTDIR MAKEFLAGS
        mkdir -p ~/.local/bin; ln -s /bin/false ~/.local/bin/envoy
        trap 'tail ~/tmp.*/*.log >&2' ERR"#;
    let output = command("unshare")
        .args(["-rnpf", "--mount-proc", "--kill-child", "bash", "-ec"])
        .args([&format!("{setup}\n{}", blocks("sh\n")), ROOT])
        .env("HOME", home.path())
        .env("TMPDIR", home.path())
        .env("no_proxy", "*")
        .env("HIGUMA", binary()?)
        .ok()
        .await?;

    let normalize = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut lines = output.stdout.lines().map(normalize);
    for expected in blocks("text\n").lines() {
        let found = lines.any(|line| expected.split("...").all(|s| line.contains(&normalize(s))));
        assert!(found, "expected {expected:?}, but {output}");
    }
    output.assert_stdout("is not in your PATH");
    let files = command("find").args([home.path().join(".local")]);
    let files = files.args(["!", "-type", "d", "-printf", "%P %l"]).ok().await?;
    assert_eq!(files.stdout, "bin/envoy /bin/false");
    Ok(())
}

#[tokio::test]
async fn install_honors_destdir() -> Result<()> {
    let stage = tempfile::tempdir()?;
    for (target, exists) in [("install", true), ("uninstall", false)] {
        let make = command("make").args(["-C", ROOT, target, "PREFIX=/opt/higuma test"]);
        make.env("DESTDIR", stage.path()).env("HIGUMA", binary()?).ok().await?;
        for file in ["bin/higuma", "libexec/higuma/envoy"] {
            assert_eq!(stage.path().join("opt/higuma test").join(file).exists(), exists, "{file}");
        }
    }
    Ok(())
}
