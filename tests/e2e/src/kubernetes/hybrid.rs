//! A global control plane and the zone `east` in the cluster, and the zone `west` on the VM.

use anyhow::Result;

use super::{Cluster, MESH};

/// The namespaces of the two releases.
pub const GLOBAL: &str = "higuma-system";
pub const ZONE: &str = "kuma-system";

const KDS_PORT: u16 = 30_685;

fn at_global(args: &str) -> String {
    format!("kubectl -n {GLOBAL} exec higuma-control-plane-0 -- higuma {args}")
}

impl Cluster {
    /// Installs a global control plane that the VM can reach, and enables mTLS.
    pub async fn install_global(&self, flags: &str) -> Result<()> {
        let service = "controlPlane.globalZoneSyncService";
        self.run(&format!(
            "helm install higuma deploy/chart -n {GLOBAL} --create-namespace --wait --hide-notes \\\n    \
             --set controlPlane.mode=global,controlPlane.tls.extraNames={{{}}} \\\n    \
             --set {service}.type=NodePort,{service}.nodePort={KDS_PORT} {flags}",
            self.node
        ))
        .await?;
        self.wait_for("kubectl get mesh default", "True").await?;
        self.apply("mesh.yaml", MESH).await
    }

    /// Installs the zone `east`. `credentials` and `flags` extend the two commands.
    pub async fn join_cluster_zone(&self, credentials: &str, flags: &str) -> Result<()> {
        let global = format!("higuma-control-plane.{GLOBAL}.svc:5685");
        let generate = format!("generate zone-credentials east --global {global} {credentials}");
        self.run(&format!("{} > east.yaml", at_global(generate.trim()))).await?;
        self.run(&format!(
            "helm install higuma deploy/chart -n {ZONE} --create-namespace --wait --hide-notes \\\n    \
             -f east.yaml --set ingress.service.type=NodePort,ingress.replicas=1 {flags}"
        ))
        .await
        .map(drop)
    }

    /// Starts the zone `west` and its ingress on the VM.
    pub async fn join_vm_zone(&self) -> Result<()> {
        let Self { node, vm, .. } = self;
        let credentials = at_global(&format!("generate zone-credentials west --names {vm} -o pem"));
        self.run(&format!("umask 077; {credentials} > west.pem")).await?;
        let ca = "cat /etc/higuma/tls/ca.pem";
        self.run(&format!("kubectl -n {GLOBAL} exec higuma-control-plane-0 -- {ca} > ca.pem"))
            .await?;
        let tls = "--tls-ca ca.pem --tls-cert west.pem --tls-key west.pem";
        let flags = format!("--zone west --data-dir west --bind {vm} --global {node}:{KDS_PORT}");
        self.spawn("west", &format!("higuma remote run {flags} {tls}"))?;
        self.wait_for("umask 077; higuma generate zone-token --valid-for 1d > ingress.token", "")
            .await?;
        let networking =
            format!("address: {vm}, port: 10001, advertisedAddress: {vm}, advertisedPort: 10001");
        self.write(
            "ingress.yaml",
            &format!("{{type: ZoneIngress, name: west, networking: {{{networking}}}}}"),
        )?;
        let flags =
            "--ingress-file ingress.yaml --zone-token-file ingress.token --diagnostics 127.0.0.1:0";
        self.spawn(
            "ingress",
            &format!("higuma ingress run {flags} --cp {vm}:5678 --tls-ca ca.pem"),
        )?;
        self.wait_for(&at_global("inspect zones"), "west").await.map(drop)
    }

    /// Starts a proxy on the VM. With a `port`, it serves the demo application as `SERVICE-vm`.
    pub async fn start_on_vm(&self, service: &str, port: Option<u16>, flags: &str) -> Result<()> {
        let token =
            format!("generate dataplane-token --tag kuma.io/service={service} --valid-for 1d");
        self.run(&format!("umask 077; {} > {service}.token", at_global(&token))).await?;
        let mut flags =
            format!("--service {service} --dataplane-token-file {service}.token {flags}");
        if let Some(port) = port {
            let identity =
                format!("--service {service} --version vm --zone west --instance {service}-vm");
            self.spawn("app", &format!("higuma demo-app --bind 127.0.0.1:{port} {identity}"))?;
            flags += &format!("--port {port} --protocol http --tag version=vm");
        }
        self.spawn(service, &format!("higuma dp run {flags} --cp {}:5678 --tls-ca ca.pem", self.vm))
    }
}
