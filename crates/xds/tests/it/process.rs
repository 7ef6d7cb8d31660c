//! Envoy processes for tests.

use std::process::{Child, Command, Stdio};

use higuma_xds::{BootstrapRequest, ProxyKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::ads::ControlPlane;
use crate::envoy;

/// An Envoy process that is killed on drop.
pub(crate) struct Envoy {
    pub(crate) process: Child,
    dir: tempfile::TempDir,
}

impl Envoy {
    pub(crate) fn start(
        mesh: &str,
        name: &str,
        host: &str,
        control_plane: &ControlPlane,
        ca: &str,
    ) -> Self {
        Self::start_with((mesh, name), host, control_plane, ca, &[])
    }

    /// Starts Envoy with extra command-line arguments.
    pub(crate) fn start_with(
        (mesh, name): (&str, &str),
        host: &str,
        control_plane: &ControlPlane,
        ca: &str,
        arguments: &[&str],
    ) -> Self {
        let bootstrap = higuma_xds::bootstrap(&BootstrapRequest {
            kind: if mesh.is_empty() { ProxyKind::Ingress } else { ProxyKind::Sidecar },
            mesh: mesh.to_owned(),
            name: name.to_owned(),
            service: name.to_owned(),
            zone: String::new(),
            admin: (host.parse().unwrap(), 9901),
            control_planes: vec![("127.0.0.1".to_owned(), control_plane.port)],
            control_plane_uris: Vec::new(),
            ca_pem: ca.to_owned(),
            token: None,
            metadata: Default::default(),
        });
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bootstrap.json");
        std::fs::write(&path, bootstrap.to_string()).unwrap();
        let log = std::fs::File::create(dir.path().join("log")).unwrap();
        let process = Command::new(envoy::envoy())
            .args(["--disable-hot-restart", "--concurrency", "1", "-l", "warning", "-c"])
            .arg(&path)
            .args(arguments)
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("start Envoy");
        Self { process, dir }
    }
}

impl Envoy {
    /// Returns the peak resident memory in bytes.
    pub(crate) fn peak_memory(&self) -> usize {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.process.id())).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        peak.trim().trim_end_matches(" kB").parse::<usize>().unwrap() << 10
    }
}

impl Drop for Envoy {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            eprintln!("Envoy log:\n{log}");
        }
    }
}

/// Sends a GET to Envoy's admin interface and returns the raw response.
pub(crate) async fn admin(host: &str, path: &str) -> String {
    let mut admin = TcpStream::connect((host, 9901)).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: admin\r\nconnection: close\r\n\r\n");
    admin.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    admin.read_to_string(&mut response).await.unwrap();
    response
}
