//! A Kubernetes cluster with a "VM" next to it, driven by the commands that an operator would type.

mod hybrid;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Mutex;

use anyhow::{Context as _, Result};
use higuma_lab::{Exec, Network, binary, command, eventually};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Child;

pub use hybrid::{GLOBAL, ZONE};

/// The chart's default image.
pub const IMAGE: &str = concat!("higuma-proxy:", env!("CARGO_PKG_VERSION"));

/// The Mesh `default` with strict mTLS.
pub const MESH: &str = "\
apiVersion: kuma.io/v1alpha1
kind: Mesh
metadata: {name: default}
spec:
  mtls:
    enabledBackend: ca-1
    backends: [{name: ca-1, type: builtin}]
";

/// Set this variable to keep a cluster for debugging. `scripts/cluster down` removes it.
const KEEP: &str = "HIGUMA_KEEP_CLUSTER";

/// Prints what helps to explain a failure.
const DIAGNOSE: &str = r#"kubectl get pods,kuma -A; kubectl get events -A --field-selector type=Warning | tail -n 15
kubectl get pods -A -o jsonpath='{range .items[*]}{.metadata.namespace} {.metadata.name}{"\n"}{end}' | grep -v ^kube- |
while read -r namespace pod; do echo "--- $namespace/$pod"; kubectl -n $namespace logs $pod --all-containers --tail 8; done
tail -n 8 *.log"#;

/// A cluster. Dropping it stops the VM's processes, and the cluster too if it was started here.
#[derive(Debug)]
pub struct Cluster {
    dir: TempDir,
    /// The name of a cluster from `scripts/cluster`.
    own: Option<String>,
    /// The address of a node, and the address at which pods reach the VM.
    pub node: IpAddr,
    pub vm: IpAddr,
    /// Called with each command of [`run`](Self::run) and its output.
    pub trace: fn(&str, &str),
    processes: Mutex<Vec<Child>>,
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the security context that a container needs in a confined namespace.
pub fn without_net_raw() -> Value {
    json!({"capabilities": {"drop": ["NET_RAW"]}})
}

impl Cluster {
    fn new(own: Option<String>, vm: IpAddr) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("higuma-kubernetes-").tempdir()?;
        std::os::unix::fs::symlink(root().join("deploy"), dir.path().join("deploy"))?;
        std::fs::create_dir(dir.path().join("bin"))?;
        std::os::unix::fs::symlink(binary()?, dir.path().join("bin/higuma"))?;
        let node = [10, 200, 0, 2].into();
        Ok(Self { dir, own, node, vm, trace: |_, _| {}, processes: Mutex::default() })
    }

    /// Starts a new cluster with the chart's image. The VM has no route to its pods or Services.
    pub async fn start() -> Result<Self> {
        let cluster =
            Self::new(Some(format!("higuma-{}", std::process::id())), [10, 200, 0, 1].into())?;
        cluster.script(["up"]).ok().await?;
        cluster.run("ip route del default").await?;
        cluster.load_image(IMAGE, r#"bin/higuma "$HIGUMA_ENVOY" "$(command -v nft)""#).await?;
        Ok(cluster)
    }

    /// Uses the cluster of a kubectl context, which must have [`IMAGE`].
    pub async fn existing(context: &str, vm: IpAddr) -> Result<Self> {
        let mut cluster = Self::new(None, vm)?;
        let view = ["config", "view", "--minify", "--flatten", "--context", context];
        cluster.write("kubeconfig", &command("kubectl").args(view).ok().await?.stdout)?;
        let address = "{.items[0].status.addresses[?(@.type==\"InternalIP\")].address}";
        let addresses = cluster.run(&format!("kubectl get nodes -o jsonpath='{address}'")).await?;
        cluster.node = addresses.split(' ').next().unwrap_or_default().parse()?;
        Ok(cluster)
    }

    fn script<const N: usize>(&self, args: [&str; N]) -> Exec {
        let name = self.own.as_deref().unwrap_or_default();
        command(root().join("scripts/cluster")).env("CLUSTER", name).args(args)
    }

    /// Loads an image of the programs that a shell expression lists.
    pub async fn load_image(&self, name: &str, programs: &str) -> Result<()> {
        let script = root().join("scripts/cluster");
        self.sh(&format!("'{}' image {name} {programs}", script.display())).ok().await.map(drop)
    }

    /// Prepares a shell command on the VM, in a directory that has the repository's `deploy`.
    pub fn sh(&self, script: &str) -> Exec {
        let dir = self.dir.path();
        let script =
            format!("cd '{}'; PATH=$PWD/bin:$PATH; set -eo pipefail; {script}", dir.display());
        let shell = match self.own {
            Some(_) => self.script(["run", "bash"]),
            None => command("bash").env("KUBECONFIG", dir.join("kubeconfig")),
        };
        shell.env("HIGUMA_CONFIG", dir.join("config.yaml")).args(["-c", &script])
    }

    /// Runs a shell command on the node.
    pub async fn on_node(&self, script: &str) -> Result<()> {
        self.script(["node", "sh", "-c", script]).ok().await.map(drop)
    }

    /// Starts a second node, or boots it again, and returns its name. It has no volumes.
    pub async fn start_second_node(&self) -> Result<String> {
        self.script(["join"]).ok().await?;
        Ok(format!("{}.2", self.own.as_deref().unwrap_or_default()))
    }

    /// Disconnects the second node and kills its processes. Only its disk remains.
    pub async fn kill_second_node(&self) -> Result<()> {
        self.script(["kill"]).ok().await.map(drop)
    }

    /// Runs a shell command on the second node, and returns its output.
    pub async fn on_second_node(&self, script: &str) -> Result<String> {
        Ok(self.script(["node", "sh", "-c", script]).env("NODE", "2").ok().await?.stdout)
    }

    /// Runs a shell command on the VM that must succeed, and returns its output.
    pub async fn run(&self, script: &str) -> Result<String> {
        let output = self.sh(script).ok().await?;
        (self.trace)(script, &output.stdout);
        Ok(output.stdout)
    }

    /// Repeats a shell command until it succeeds with `text` in its output.
    pub async fn wait_for(&self, script: &str, text: &str) -> Result<String> {
        let condition = format!("`{script}` prints {text:?}");
        let output = eventually(&condition, || async {
            let output = self.sh(script).ok().await?.stdout;
            anyhow::ensure!(output.contains(text), "it printed {output}");
            Ok(output)
        });
        output.await.inspect(|output| (self.trace)(script, output))
    }

    /// Waits until none of the pods in `selection`, a name or `-l SELECTOR`, is terminating.
    ///
    /// Use it after `kubectl delete --wait=false` for the pods of a StatefulSet. kubectl's own wait
    /// can mistake a pod's replacement for the pod, and then hangs:
    /// <https://github.com/kubernetes/kubernetes/issues/135562>.
    pub async fn wait_for_termination(&self, namespace: &str, selection: &str) -> Result<()> {
        let get_deletion_times = format!(
            "kubectl -n {namespace} get pods {selection} --ignore-not-found \
             -o jsonpath={{..deletionTimestamp}}"
        );
        eventually("the deleted pods are gone", || async {
            let times = self.sh(&get_deletion_times).ok().await?.stdout;
            anyhow::ensure!(times.is_empty(), "pods are terminating until {times}");
            Ok(())
        })
        .await
    }

    /// Starts a command on the VM, with its output in `NAME.log`.
    pub fn spawn(&self, name: &str, script: &str) -> Result<()> {
        (self.trace)(&format!("{script} &"), "");
        let mut command = self.sh(&format!("exec {script} >>{name}.log 2>&1")).into_command()?;
        let child = command.stdin(Stdio::null()).spawn()?;
        self.processes.lock().expect("invariant: lock is not poisoned").push(child);
        Ok(())
    }

    pub fn write(&self, file: &str, text: &str) -> Result<()> {
        Ok(std::fs::write(self.dir.path().join(file), text)?)
    }

    /// Applies Kuma resources, and waits until all proxies have them.
    pub async fn apply(&self, file: &str, manifest: &str) -> Result<()> {
        self.write(file, manifest)?;
        // A new webhook may not be reachable yet.
        self.wait_for(&format!("kubectl apply -f {file}"), "").await?;
        self.run(&format!("kubectl wait --for=condition=Converged --timeout=100s -f {file}"))
            .await
            .map(drop)
    }

    /// Creates a namespace with injection.
    pub async fn namespace(&self, name: &str) -> Result<()> {
        self.run(&format!("kubectl create namespace {name}")).await?;
        self.run(&format!("kubectl label namespace {name} kuma.io/sidecar-injection=enabled"))
            .await
            .map(drop)
    }

    /// Returns a pod template of the demo application on port 8080. It reports `$INSTANCE`.
    pub fn pod(&self, name: &str) -> Value {
        let zone = self.own.as_deref().unwrap_or("east");
        let args = format!(
            "demo-app --bind 0.0.0.0:8080 --service {name} --version pod --zone {zone} --instance $(INSTANCE)"
        );
        let container = json!({
            "name": "app", "image": IMAGE, "command": ["higuma"], "args": Vec::from_iter(args.split(' ')),
            "env": [{"name": "INSTANCE", "value": format!("{name}-pod")}],
            "ports": [{"name": "http", "containerPort": 8080}],
            "securityContext": without_net_raw(),
            "readinessProbe": {"httpGet": {"path": "/", "port": "http"}, "periodSeconds": 1, "timeoutSeconds": 5},
        });
        json!({"metadata": {"labels": {"app": name, "version": "pod"}}, "spec": {"containers": [container]}})
    }

    /// Applies a Deployment of `pod` and further objects, and waits until it is available.
    pub async fn deploy(&self, namespace: &str, pod: &Value, others: &[Value]) -> Result<()> {
        let name = pod["metadata"]["labels"]["app"].as_str().context("the pod has no label app")?;
        let spec = json!({"selector": {"matchLabels": {"app": name}}, "template": pod});
        let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec});
        let documents = others.iter().chain([&deployment]).map(|object| format!("---\n{object}\n"));
        self.write(&format!("{name}.yaml"), &documents.collect::<String>())?;
        self.run(&format!("kubectl -n {namespace} apply -f {name}.yaml")).await?;
        self.run(&format!("kubectl -n {namespace} rollout status deployment {name} | tail -n 1"))
            .await
            .map(drop)
    }

    /// Returns the network of the VM.
    pub fn network(&self) -> Result<Network> {
        match &self.own {
            Some(name) => Ok(Network::from_path(Path::new(&format!("/run/netns/{name}-vm")))?),
            None => Ok(Network::HOST),
        }
    }

    /// Returns the ID of a process on the first node whose command line matches `pattern`.
    pub async fn pid(&self, pattern: &str) -> Result<u32> {
        let cgroup = format!("cluster-{}/", self.own.as_deref().unwrap_or_default());
        let pids = command("pgrep").args(["-f", pattern]).ok().await?.stdout;
        let is_own = |pid: &&str| {
            std::fs::read_to_string(format!("/proc/{pid}/cgroup"))
                .is_ok_and(|it| it.contains(&cgroup))
        };
        Ok(pids
            .lines()
            .find(is_own)
            .with_context(|| format!("no process matches {pattern}"))?
            .parse()?)
    }

    /// Adds the state of the cluster to an error.
    pub async fn explain<T>(&self, result: Result<T>) -> Result<T> {
        let Err(error) = result else { return result };
        let state = self.sh(&format!("set +e; {DIAGNOSE}")).run().await;
        let state = state.map(|output| output.stdout).unwrap_or_default();
        let lines: Vec<_> =
            state.lines().map(|line| line.chars().take(300).collect::<String>()).collect();
        Err(anyhow::anyhow!("{}\n\n{error:?}", lines.join("\n")))
    }
}

/// Returns a Service with HTTP on port 80, for the pods of [`Cluster::pod`].
pub fn service(name: &str) -> Value {
    let port = json!({"name": "http", "port": 80, "targetPort": "http", "appProtocol": "http"});
    let spec = json!({"selector": {"app": name}, "ports": [port]});
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

impl Drop for Cluster {
    fn drop(&mut self) {
        drop(std::mem::take(&mut self.processes));
        if let Some(name) = self.own.as_ref().filter(|_| std::env::var_os(KEEP).is_none()) {
            let mut down = std::process::Command::new(root().join("scripts/cluster"));
            drop(down.env("CLUSTER", name).arg("down").status());
        }
    }
}
