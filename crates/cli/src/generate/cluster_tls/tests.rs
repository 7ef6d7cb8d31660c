use std::os::unix::fs::PermissionsExt as _;

use clap::Parser as _;
use higuma_serve::{Transport, TransportPaths};

use super::*;

#[derive(clap::Parser)]
struct Cli {
    #[command(flatten)]
    args: ClusterTlsArgs,
}

fn parse(dir: &Path, extra: &[&str]) -> Result<ClusterTlsArgs, String> {
    let out = dir.display().to_string();
    let argv = ["x", "--cluster-name", "prod", "--out", &out];
    let cli = Cli::try_parse_from(argv.iter().chain(extra));
    cli.map(|cli| cli.args).map_err(|error| error.to_string())
}

fn run(dir: &Path, extra: &[&str]) -> Result<(), String> {
    cluster_tls(&parse(dir, extra)?).map_err(|failure| failure.to_string())
}

fn load(dir: &Path, name: &str) -> Transport {
    let (cert, key) = paths(dir, name);
    let transport = Transport::load(&TransportPaths { ca: ca(dir), cert, key }).unwrap();
    transport.verify_certificate().unwrap();
    transport
}

#[test]
fn creates_adds_and_renews_certificates() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("deep/pki");
    let flags = ["--nodes", "1=10.0.0.1,2=two.internal,2=10.0.0.2", "--zones", "east=10.1.0.1"];
    run(&dir, &flags).unwrap();
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 2 + 2 * 3);
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&dir), 0o700);
    for name in ["ca", "node-1", "node-2", "zone-east"] {
        assert_eq!(mode(&paths(&dir, name).1), 0o600, "{name}");
    }
    load(&dir, "node-1").require_uri("higuma://cluster/prod/node/1").unwrap();
    load(&dir, "zone-east").require_uri("higuma://cluster/prod/zone/east").unwrap();
    let mismatch = load(&dir, "node-2").require_uri("higuma://cluster/prod/node/1").unwrap_err();
    assert!(mismatch.to_string().contains("found higuma://cluster/prod/node/2"), "{mismatch}");

    let bytes = |name: &str| std::fs::read(paths(&dir, name).0).unwrap();
    let (authority, node_1, node_2) = (bytes("ca"), bytes("node-1"), bytes("node-2"));
    let error = run(&dir, &["--nodes", "2=10.0.0.2,3=10.0.0.3"]).unwrap_err();
    assert!(error.contains("node-2-key.pem; use --renew"), "{error}");
    assert!(!paths(&dir, "node-3").0.exists(), "no partial output");
    run(&dir, &["--nodes", "3=10.0.0.3", "--names", "global.internal"]).unwrap();
    load(&dir, "node-3");

    let error = run(&dir, &["--renew", "--nodes", "2=10.0.0.2,4=10.0.0.4"]).unwrap_err();
    assert!(error.contains("node-4-key.pem; omit --renew"), "{error}");
    assert_eq!(bytes("node-2"), node_2, "no partial output");
    run(&dir, &["--renew", "--nodes", "2=10.0.0.2"]).unwrap();
    assert_ne!(bytes("node-2"), node_2);
    load(&dir, "node-2").require_uri("higuma://cluster/prod/node/2").unwrap();
    assert_eq!((bytes("ca"), bytes("node-1")), (authority, node_1));
}

#[test]
fn rejects_unusable_ca() {
    let parent = tempfile::tempdir().unwrap();
    let (dir, other_dir) = (parent.path().join("ours"), parent.path().join("theirs"));
    run(&dir, &["--nodes", "1=a", "--ca-days", "30", "--days", "30"]).unwrap();
    run(&other_dir, &["--nodes", "1=a"]).unwrap();
    let error = run(&dir, &["--nodes", "2=b"]).unwrap_err();
    assert!(error.contains("cannot issue certificates for 365 days"), "{error}");

    std::fs::copy(ca(&other_dir), ca(&dir)).unwrap();
    let error = run(&dir, &["--nodes", "2=b"]).unwrap_err();
    assert!(error.contains("failed to issue a certificate for node-2"), "{error}");
    std::fs::remove_file(ca_key(&dir)).unwrap();
    let error = run(&dir, &["--nodes", "2=b"]).unwrap_err();
    assert!(error.contains("ca.pem exists but"), "{error}");
    std::fs::write(ca_key(&dir), "no key").unwrap();
    let error = run(&dir, &["--nodes", "2=b"]).unwrap_err();
    assert!(error.contains("ca-key.pem: invalid CA certificate or key"), "{error}");
    assert!(!paths(&dir, "node-2").0.exists(), "no partial output");
}

#[test]
fn rejects_invalid_arguments() {
    let dir = tempfile::tempdir().unwrap();
    for (flags, expected) in [
        (&[][..], "--nodes"),
        (&["--nodes", "1"], "N=ADDR"),
        (&["--nodes", "0=a"], "N=ADDR"),
        (&["--nodes", "a=b"], "N=ADDR"),
        (&["--nodes", "1=a/b"], "neither an IP address nor a DNS name"),
        (&["--nodes", "1="], "neither an IP address nor a DNS name"),
        (&["--zones", "../x=a"], "ZONE=ADDR"),
        (&["--nodes", "1=a", "--names", "a b"], "neither an IP address nor a DNS name"),
        (&["--nodes", "1=a", "--days", "0"], "--days"),
        (&["--nodes", "1=a", "--days", "4000"], "--days"),
        (&["--nodes", "1=a", "--cluster-name", "A"], "cannot be used multiple times"),
    ] {
        let error = run(dir.path(), flags).unwrap_err();
        assert!(error.contains(expected), "{flags:?}: {error}");
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}
