//! Assertions and queries for tests of control plane operations.

use std::fmt::Debug;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use higuma_e2e::*;

pub(crate) trait ExecExt {
    /// Fails unless the command succeeds with `text` on stdout.
    async fn prints(self, text: &str) -> Result<Output>;
    /// Fails unless the command exits with `code` and `text` on stderr.
    async fn fails(self, code: i32, text: &str) -> Result<Output>;
}

impl ExecExt for Exec {
    async fn prints(self, text: &str) -> Result<Output> {
        let output = self.ok().await?;
        ensure!(output.stdout.contains(text), "expected {text:?} on stdout, but {output}");
        Ok(output)
    }

    async fn fails(self, code: i32, text: &str) -> Result<Output> {
        let output = self.exits(code).await?;
        ensure!(output.stderr.contains(text), "expected {text:?} on stderr, but {output}");
        Ok(output)
    }
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected {expected:?} in:\n{text}");
}

#[track_caller]
pub(crate) fn assert_omits(text: &str, unexpected: &str) {
    assert!(!text.contains(unexpected), "unexpected {unexpected:?} in:\n{text}");
}

/// Waits until `probe` returns `expected`.
pub(crate) async fn wait_eq<E: Debug, T: PartialEq<E> + Debug>(
    subject: &str,
    expected: E,
    probe: impl AsyncFn() -> Result<T>,
) -> Result<()> {
    eventually(&format!("{subject} is {expected:?}"), || async {
        let actual = probe().await?;
        ensure!(actual == expected, "it is {actual:?}");
        Ok(())
    })
    .await
}

/// Waits until a command succeeds with `text` on stdout.
pub(crate) async fn wait_output(lab: &Lab, args: &str, text: &str) -> Result<Output> {
    eventually(&format!("`{args}` prints {text:?}"), || lab.cli(args).prints(text)).await
}

/// Waits until a node's `/ready` returns `status` and mentions `reason`.
pub(crate) async fn wait_readiness(lab: &Lab, node: &str, status: u16, reason: &str) -> Result<()> {
    eventually(&format!("{node} reports {status} {reason}"), || async {
        let response = lab.local(node, port::DIAGNOSTICS)?.get("/ready").await?;
        ensure!(response.status == status && response.body.contains(reason), "{response:?}");
        Ok(())
    })
    .await
}

/// Waits until the global control plane reports `status` for a zone, and returns its overview.
pub(crate) async fn wait_zone(lab: &Lab, zone: &str, status: &str) -> Result<Value> {
    eventually(&format!("{zone} is {status}"), || async {
        let overview = lab.inspect("zones").await?.into_iter().find(|item| item["name"] == zone);
        let overview = overview.context("zone not found")?;
        ensure!(overview["higuma"]["status"] == status, "{overview}");
        Ok(overview)
    })
    .await
}

/// Waits until a global node is at most `max_lag` log entries behind the leader.
pub(crate) async fn wait_caught_up(lab: &Lab, node: &str, max_lag: u64) -> Result<()> {
    let index = lab.node(node)?.id().context("not a control plane")? as usize - 1;
    eventually(&format!("{node} catches up"), || async {
        let member = &lab.cli("inspect cluster").json().await?["members"][index];
        ensure!(member["lag"].as_u64().is_some_and(|lag| lag <= max_lag), "{member}");
        Ok(())
    })
    .await
}

/// Prepares `higuma apply`. Unlike [`Lab::apply`], it adds no flags of its own.
pub(crate) fn apply(lab: &Lab, manifest: &str, flags: &str) -> Exec {
    lab.cli(&format!("apply -f - {flags}")).stdin(manifest)
}

/// Returns the manifest of a mesh without mTLS.
pub(crate) fn mesh(name: &str) -> String {
    format!("type: Mesh\nname: {name}\n")
}

/// Returns a TrafficPermission that allows `source` to call every service in mesh `default`.
pub(crate) fn allow(name: &str, source: &str) -> String {
    ALLOW_ALL.replace("allow-all", name).replacen('*', source, 1)
}

/// Starts a process that must exit with `code`, and returns the log of that attempt.
pub(crate) async fn failed_start(lab: &Lab, process: &str, code: i32) -> Result<String> {
    let offset = lab.log(process)?.len();
    lab.spawn(process).await?;
    assert_eq!(lab.wait_exit(process).await?, Some(code), "{process}");
    Ok(lab.log(process)?.split_off(offset))
}

/// Returns the first sample whose name and labels contain `pattern`.
pub(crate) async fn metric(lab: &Lab, node: &str, pattern: &str) -> Result<f64> {
    let sample = lab.metrics(node).await?.into_iter().find(|(name, _)| name.contains(pattern));
    Ok(sample.with_context(|| format!("{node} has no metric {pattern}"))?.1)
}

/// Returns the `--members` value of global nodes 1 to 3.
pub(crate) fn global_members(lab: &Lab) -> Result<String> {
    let member = |id| Ok(format!("{id}={}:{}", lab.address(&format!("global-{id}"))?, port::RAFT));
    Ok((1..=3).map(member).collect::<Result<Vec<_>>>()?.join(","))
}

/// Returns settings that select the certificate `STEM.pem` and the key `STEM-key.pem`.
pub(crate) fn identity(stem: &str) -> Settings {
    Settings::new()
        .flag("--tls-cert", format!("{stem}.pem"))
        .flag("--tls-key", format!("{stem}-key.pem"))
}

/// Reads a file of the lab, or all files below a directory, as lossy UTF-8.
pub(crate) fn read(lab: &Lab, path: impl AsRef<Path>) -> Result<String> {
    let path = lab.dir().join(path);
    if path.is_dir() {
        return path.read_dir()?.map(|entry| read(lab, entry?.path())).collect();
    }
    let bytes = std::fs::read(&path).with_context(|| format!("failed to read {path:?}"))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the permission bits of a file of the lab.
pub(crate) fn mode(lab: &Lab, path: impl AsRef<Path>) -> Result<u32> {
    Ok(lab.dir().join(path).metadata()?.permissions().mode() & 0o777)
}

/// A CA outside the mesh.
pub(crate) struct Authority(pub(crate) rcgen::CertifiedIssuer<'static, rcgen::KeyPair>);

impl Authority {
    pub(crate) fn new() -> Result<Self> {
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.distinguished_name.push(rcgen::DnType::CommonName, "partner");
        Ok(Self(rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate()?)?))
    }

    /// Issues a P-384 certificate for DNS names and URIs.
    pub(crate) fn issue(&self, names: &[&str]) -> Result<(rcgen::Certificate, rcgen::KeyPair)> {
        let mut params = rcgen::CertificateParams::default();
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384)?;
        for name in names {
            let is_uri = name.contains("://") && !name.starts_with("DNS:");
            let san = if is_uri { rcgen::SanType::URI } else { rcgen::SanType::DnsName };
            params.subject_alt_names.push(san(name.trim_start_matches("DNS:").try_into()?));
        }
        Ok((params.signed_by(&key, &self.0)?, key))
    }
}

/// The HTTP/2 frames that the tests send (RFC 9113, section 6).
#[derive(Clone, Copy)]
pub(crate) enum Frame {
    /// A request whose body is still to come.
    Request {
        stream: u32,
    },
    Cancel {
        stream: u32,
    },
    Settings,
    Ping,
}

impl Frame {
    /// Precedes the frames of a client.
    pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

    pub(crate) fn encode(self) -> Vec<u8> {
        const END_HEADERS: u8 = 4;
        /// `POST http://a/` in HPACK.
        const REQUEST: &[u8] = &[0x83, 0x86, 0x84, 1, 1, b'a'];
        const CANCEL: &[u8] = &[0, 0, 0, 8];

        let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
            let length = u8::try_from(payload.len()).expect("invariant: payloads are short");
            [&[0, 0, length, kind, flags], &stream.to_be_bytes()[..], payload].concat()
        };
        match self {
            Self::Request { stream } => frame(1, END_HEADERS, stream, REQUEST),
            Self::Cancel { stream } => frame(3, 0, stream, CANCEL),
            Self::Settings => frame(4, 0, 0, &[]),
            Self::Ping => frame(6, 0, 0, &[0; 8]),
        }
    }
}
