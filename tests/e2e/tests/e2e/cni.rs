//! The CNI plugin and its agent, without a cluster. `kubernetes::long::nodes` sends traffic through them.

use std::fs;
use std::path::PathBuf;

use higuma_e2e::*;
use tempfile::TempDir;
use tokio::process::Child;

const CONFLIST: &str = "net/10-primary.conflist";

/// Calls the plugin in a root directory that has nothing else: no C library, shell or `nft`.
const IN_EMPTY_ROOT: &str = r#"
    mount --mkdir --bind bin "root$PWD/bin"
    mount --mkdir --rbind /proc root/proc
    mount --mkdir --rbind /dev root/dev
    touch root/pod
    unshare --net=root/pod ip link set lo up
    for input in "$@"; do
        echo "$input" | CNI_COMMAND=ADD chroot root "$PWD/bin/higuma-cni" || echo failed
    done
    nsenter --net=root/pod nft list ruleset
    nft list ruleset"#;

/// The directories of a node.
struct Node(TempDir);

impl Node {
    fn new() -> Result<Self> {
        let node = Self(tempfile::tempdir()?);
        for directory in ["bin", "net", "netns"] {
            fs::create_dir(node.path(directory))?;
        }
        Ok(node)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Starts an agent with the files `NAME.log` and `NAME.ready`.
    fn start_agent(&self, name: &str) -> Result<Child> {
        let args =
            format!("cni run --net-dir net --netns-dir netns --ready-file {name}.ready --bin-dir");
        let mut agent = higuma(&args).args([self.path("bin")]).into_command()?;
        let log = fs::File::create(self.path(&format!("{name}.log")))?;
        Ok(agent.current_dir(self.0.path()).stderr(log).kill_on_drop(true).spawn()?)
    }

    async fn wait_for(&self, file: &str, text: &str) -> Result<()> {
        eventually(&format!("{file} contains {text:?}"), || async {
            let content = fs::read_to_string(self.path(file))?;
            ensure!(content.contains(text), "{content}");
            Ok(())
        })
        .await
    }

    fn conflist(&self) -> Result<Value> {
        Ok(fs::read_to_string(self.path(CONFLIST))?.parse()?)
    }

    /// Makes one call for each set of annotations. Returns the results, followed by all rules.
    async fn add(&self, namespace: &str, annotations: &[Value]) -> Result<String> {
        let inputs = annotations.iter().map(|annotations| {
            let runtime = json!({"io.kubernetes.cri.pod-annotations": annotations});
            json!({"prevResult": {"ips": []}, "runtimeConfig": runtime}).to_string()
        });
        let output = command("unshare")
            .args(["--mount", "--net", "--wd"])
            .args([self.0.path()])
            .args(["bash", "-ec", IN_EMPTY_ROOT, "bash"])
            .args(inputs)
            .env("CNI_NETNS", namespace);
        Ok(output.ok().await?.stdout)
    }
}

async fn stop(mut agent: Child) -> Result<()> {
    let pid = agent.id().context("the agent has exited")?;
    command("kill").args([pid.to_string()]).ok().await?;
    ensure!(agent.wait().await?.success(), "the agent failed");
    Ok(())
}

#[tokio::test]
async fn agent_chains_the_plugin_only_to_a_complete_network() -> Result<()> {
    require!(Binary("nft"));
    let node = Node::new()?;
    let old = node.start_agent("old")?;
    node.wait_for("old.log", "waiting for a network configuration").await?;
    assert_eq!(fs::read_dir(node.path("net"))?.count(), 0);

    let primary = json!({"name": "pods", "plugins": [{"type": "bridge", "mtu": 1400}]});
    for (content, reason) in [
        (r#"{"name": "#, "failed to read"),
        (r#"{"type": "bridge"}"#, "not a list of plugins"),
        (primary.to_string().as_str(), "is cni.binDir right?"),
    ] {
        fs::write(node.path(CONFLIST), content)?;
        node.wait_for("old.log", reason).await?;
        assert_eq!(fs::read_to_string(node.path(CONFLIST))?, content);
        assert!(!node.path("old.ready").exists());
    }

    fs::write(node.path("bin/bridge"), "")?;
    node.wait_for("old.ready", "").await?;
    let chained = node.conflist()?;
    assert_eq!(chained["plugins"][1]["type"], "higuma-cni");

    // The primary plugin's installer runs again.
    fs::remove_file(node.path("bin/higuma-cni"))?;
    fs::write(node.path(CONFLIST), primary.to_string())?;
    node.wait_for("bin/higuma-cni", "#!").await?;
    node.wait_for(CONFLIST, "higuma-cni").await?;

    let new = node.start_agent("new")?;
    node.wait_for("new.ready", "").await?;
    stop(old).await?;
    assert_eq!(node.conflist()?, chained);

    stop(new).await?;
    assert_eq!(node.conflist()?, primary);
    Ok(())
}

#[tokio::test]
async fn plugin_needs_nothing_from_the_node_and_distrusts_annotations() -> Result<()> {
    require!(Namespaces, Binary("nft"));
    let node = Node::new()?;
    let mut agent = node.start_agent("agent")?;
    node.wait_for("agent.log", "waiting for a network configuration").await?;
    agent.kill().await?;

    let outside = node.add("/pod", &[json!({"a": "b"}), Value::Null]).await?;
    assert_eq!(outside, "{\"ips\":[]}\n".repeat(2));

    // The second call must not replace the rules.
    let redirect = |settings: Value| json!({"higuma.io/redirect": settings.to_string()});
    let calls = ["7001", "7002"].map(|port| redirect(json!({"exclude-inbound-ports": port})));
    let meshed = node.add("/pod", &calls).await?;
    assert!(meshed.starts_with(&outside), "{meshed}");
    assert!(meshed.contains("7001") && !meshed.contains("7002"), "{meshed}");
    assert!(meshed.contains("chain early_close"), "the optional rules are missing: {meshed}");

    for (namespace, settings, error) in [
        ("/proc/self/ns/net", json!({}), "the node's own network"),
        ("/pod", json!({"exclude-inbound-ports": "1 }; include \"/a\""}), "expected a port"),
        ("/pod", json!({"exclude-outbound-networks": "a.test"}), "expected an IP address"),
        ("/pod", json!({"exclude-users": "root"}), "exclude-users"),
        ("/pod", json!({"proxy-user": "0"}), "unknown field `proxy-user`"),
    ] {
        let output = node.add(namespace, &[redirect(settings)]).await?;
        assert!(output.contains(error) && output.ends_with("failed\n"), "{output}");
    }
    Ok(())
}
