//! mTLS mode changes and CA rotation under load, within and across zones.

use std::time::Duration;

use higuma_e2e::*;

const ROUTES: [(&str, &str); 2] = [("web", "backend"), ("billing", "backend")];
const DISRUPTION_WARNING: &str = "closes open connections";
const OFF: Mtls = Mtls { mode: "OFF", signer: "", trusted: &[] };
const PERMISSIVE: Mtls = Mtls { mode: "PERMISSIVE", signer: "ca-1", trusted: &["ca-1"] };
const STRICT: Mtls = Mtls { mode: "STRICT", ..PERMISSIVE };

#[tokio::test]
async fn transitions_preserve_traffic() -> Result<()> {
    let lab = Lab::loopback(single_global_demo(1).manifests(&[&OFF.manifest(), ALLOW_ALL])).await?;
    wait_for_routes(&lab, &ROUTES).await?;
    // The disruption warning is computed from the Dataplanes that have synced so far.
    eventually("the global control plane has every Dataplane", || async {
        ensure!(lab.inspect("dataplanes").await?.len() == 4);
        Ok(())
    })
    .await?;
    let load = Load::start(&lab, &ROUTES.repeat(2))?;
    PERMISSIVE.apply(&lab).await?.assert_stderr(DISRUPTION_WARNING);

    // Long-lived connections must survive every change that `apply` does not warn about.
    let streams = Streams::start(&lab, "west", &["east", "west"]).await?;
    let both = Mtls { trusted: &["ca-1", "ca-2"], ..STRICT };
    let rotated = Mtls { signer: "ca-2", trusted: &["ca-2"], ..STRICT };
    STRICT.apply_without_warning(&lab).await?;
    both.apply_without_warning(&lab).await?;
    Mtls { signer: "ca-2", ..both }.apply_with_global_outage(&lab).await?;
    rotated.apply_without_warning(&lab).await?;
    Mtls { mode: "PERMISSIVE", ..rotated }.apply_without_warning(&lab).await?;
    load.wait_for("web", "backend-v2", 100).await?;
    streams.finish().await?;

    for mtls in [OFF, STRICT, OFF] {
        mtls.apply(&lab).await?.assert_stderr(DISRUPTION_WARNING);
    }
    load.wait_for("web", "backend-v1", 100).await?;
    load.finish().await?;
    // Every proxy must acknowledge every step, including the client-only proxy of `Streams`.
    ensure!(!lab.log("remote-east")?.contains("timed out waiting for a proxy"));
    lab.finish()
}

#[tokio::test]
async fn enabling_mtls_sends_no_plaintext_to_another_zone() -> Result<()> {
    /// Each cluster prolongs the time in which Envoy uses the plaintext ones.
    const OTHER_SERVICES: usize = 100;

    let mut upstreams = vec!["backend".to_owned()];
    for index in 0..OTHER_SERVICES {
        upstreams.push(format!("other-{index}"));
    }
    let upstreams: Vec<&str> = upstreams.iter().map(String::as_str).collect();

    // A proxy without inbounds requests its first certificate only when its clusters need one, and
    // they keep warming until it arrives.
    let client = manifest::gateway("web", &upstreams);
    let topology = Topology::new()
        .globals(1)
        .zone("east", 1)
        .zone("west", 1)
        .ingress("west")
        .workload("east", client)
        .workload("east", Workload::new("backend-v1").service("backend"))
        .workload("west", Workload::new("backend-v2").service("backend"))
        .manifests(&[&OFF.manifest(), ALLOW_ALL]);
    let lab = Lab::loopback(topology).await?;
    wait_for_routes(&lab, &[("web", "backend")]).await?;

    let load = Load::start(&lab, &[("web", "backend"); 8])?;
    PERMISSIVE.apply(&lab).await?;
    load.wait_for("web", "backend-v2", 10).await?;
    load.finish().await?;

    // Retries would hide the failed calls from the load.
    let stats = lab.envoy_stats("ingress-west", "tls_not_found").await?;
    ensure!(!stats.is_empty(), "the ingress has no TLS inspector");
    ensure!(stats.values().all(|count| *count == 0), "{stats:?}");
    lab.finish()
}

/// An application on loopback had no clients on other hosts, and a port that its agent picks must not let any in.
#[tokio::test]
async fn automatic_inbound_port_requires_mtls_in_a_permissive_mesh() -> Result<()> {
    require!(Namespaces);
    let flags = Settings::new()
        .without("--dataplane-file")
        .flag("--service", "api")
        .flag("--name", "api")
        .flag("--port", port::APP);
    let topology = Topology::new()
        .zone("east", 1)
        .workload("east", Workload::new("web").upstream("api"))
        .workload("east", Workload::new("api"))
        .configure("api-dp", flags)
        .manifests(&[&OFF.manifest(), ALLOW_ALL]);
    let lab = Lab::namespaces(topology).await?;
    wait_for_routes(&lab, &[("web", "api")]).await?;

    let dataplane = lab.cli("get dataplane api").json().await?;
    let port = serde_json::from_value(dataplane["networking"]["inbound"][0]["port"].clone())?;
    let inbound = lab.endpoint("web", "api", port)?;
    inbound.get("/").await?.ok()?;

    let apply = |manifest: &str| lab.cli("apply --yes -f - --wait --timeout 100s").stdin(manifest);
    let load = Load::start_connections_at("web", &lab.upstream("web", "api")?);
    apply(&PERMISSIVE.manifest()).ok().await?;
    ensure!(inbound.get("/").await.is_err(), "a client without a certificate gets in");

    apply(&OFF.manifest()).args(["--disable-mtls"]).ok().await?;
    load.wait_for("web", "api", 10).await?;
    load.finish().await?;
    inbound.get("/").await?.ok()?;
    lab.finish()
}

/// The mTLS settings of mesh `default`.
#[derive(Debug, Clone, Copy)]
struct Mtls {
    mode: &'static str,
    signer: &'static str,
    trusted: &'static [&'static str],
}

impl Mtls {
    fn manifest(self) -> String {
        let mut mesh = json!({"type": "Mesh", "name": "default"});
        if self.mode != OFF.mode {
            let backend = |name| json!({"name": name, "type": "builtin", "mode": self.mode});
            let backends: Value = self.trusted.iter().map(backend).collect();
            mesh["mtls"] = json!({"enabledBackend": self.signer, "backends": backends});
        }
        mesh.to_string()
    }

    /// Applies the settings and checks that they are in effect as soon as `--wait` returns.
    async fn apply(self, lab: &Lab) -> Result<Output> {
        let apply = lab.cli("apply --yes -f - --wait --timeout 100s").stdin(&self.manifest());
        let output = apply.args((self.mode == OFF.mode).then_some("--disable-mtls")).ok().await?;
        consistently(Duration::from_secs(1), &format!("{self:?}"), || self.check(lab)).await?;
        Ok(output)
    }

    async fn apply_without_warning(self, lab: &Lab) -> Result<()> {
        let output = self.apply(lab).await?;
        ensure!(!output.stderr.contains(DISRUPTION_WARNING), "{self:?}: {output}");
        Ok(())
    }

    async fn apply_with_global_outage(self, lab: &Lab) -> Result<()> {
        lab.cli("apply --yes -f -").stdin(&self.manifest()).ok().await?;
        lab.kill("global").await?;
        let request = || async { lab.upstream("web", "billing")?.get("/").await?.ok() };
        consistently(Duration::from_secs(5), "web reaches billing", request).await?;
        lab.start("global").await?;
        eventually(&format!("{self:?} is in effect"), || self.check(lab)).await
    }

    /// Checks each zone's rollout state, and whether a client without a proxy is accepted.
    async fn check(self, lab: &Lab) -> Result<()> {
        let (plaintext, tls) = (self.mode != STRICT.mode, self.mode != OFF.mode);
        for zone in ["east", "west"] {
            let response = lab.rest(zone)?.get("/meshes/default/mtls-progress/default").await?;
            let state = response.json()?;
            let flags = ["takesPlain", "takesTls", "sendsTls"].map(|flag| state[flag] == true);
            let has_cas =
                state["signedBy"] == self.signer && state["trusts"] == json!(self.trusted);
            ensure!(flags == [plaintext, tls, tls] && (has_cas || !tls), "{zone}: {state}");
        }
        let direct = lab.endpoint("web", "backend-v1", port::INBOUND)?.get("/").await;
        let direct = direct.and_then(Response::ok);
        ensure!(direct.is_ok() == plaintext, "plaintext request: {direct:?}");
        Ok(())
    }
}
