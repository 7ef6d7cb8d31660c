//! The web GUI, in headless Chromium.

use higuma_e2e::*;

use crate::support::*;

const MARKUP: &str = "<img src=x onerror=alert(1)>";

fn timeout(seconds: u32) -> String {
    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"http": {"requestTimeout": format!("{seconds}s")}}}]);
    json!({"type": "MeshTimeout", "name": "defaults", "spec": {"to": to}}).to_string()
}

/// Returns a route whose header value is markup.
fn hostile_route() -> String {
    let matches = json!([{"headers": [{"name": "x-test", "value": MARKUP}]}]);
    let rules = json!([{"matches": matches, "default": {"backendRefs": [{"kind": "MeshService", "name": "backend"}]}}]);
    let to = json!([{"targetRef": {"kind": "MeshService", "name": "backend"}, "rules": rules}]);
    json!({"type": "MeshHTTPRoute", "name": "hostile", "spec": {"to": to}}).to_string()
}

async fn follow(browser: &Browser, link: &str, expected: &str) -> Result<()> {
    browser.click(&format!("//a[contains(., '{link}')]")).await?;
    browser.wait_for(expected).await.map(drop)
}

async fn browse_resources(browser: &Browser) -> Result<()> {
    follow(browser, "Zones", "west Online").await?;
    follow(browser, "Ingresses", "ingress-west west Online").await?;
    follow(browser, "Meshes", "default STRICT 3 4 of 4 online").await?;
    follow(browser, "Services", "backend Online 2 of 2 online").await?;
    follow(browser, "backend", "backend-v2 backend west").await?;

    follow(browser, "Proxies", "billing billing west").await?;
    browser.type_into("//body", "/").await?;
    assert_eq!(browser.evaluate("document.activeElement.type").await?, "search");
    browser.type_into("//input[@type='search']", "nothing").await?;
    browser.wait_for("No matches").await?;
    assert_contains(&browser.evaluate("location.hash").await?.to_string(), "q=nothing");

    follow(browser, "Proxies", "web web east").await?;
    browser.click("//td[1]/a[.='web']").await?;
    assert_contains(
        &browser.wait_for("http.requestTimeout 5s all MeshTimeout defaults").await?,
        MARKUP,
    );
    follow(browser, "Envoy configuration", "configs").await?;
    follow(browser, "Effective settings", "Inbound web").await?;
    follow(browser, "MeshTimeout defaults", "requestTimeout: 5s").await?;
    follow(browser, "Selected proxies", "backend-v2 west").await?;
    follow(browser, "Policies", "hostile Mesh Global").await?;
    follow(browser, "hostile", MARKUP).await?;

    follow(browser, "History", MARKUP).await?;
    follow(browser, "updated MeshTimeout defaults", "requestTimeout: 10s + requestTimeout: 5s")
        .await?;
    browser.wait_for("higuma rollback MeshTimeout defaults --mesh default --to").await?;
    assert_eq!(browser.evaluate("document.querySelectorAll('main img').length").await?, 0);
    Ok(())
}

#[tokio::test]
async fn shows_a_live_mesh_and_survives_a_killed_leader() -> Result<()> {
    require!(Binary("chromedriver"));
    let (lab, browser) = tokio::try_join!(Lab::loopback(Topology::demo(1)), Browser::start(&[]))?;
    lab.apply(&timeout(10)).await?;
    lab.apply(&timeout(5)).await?;
    lab.cli("apply -f - --wait --reason").args([MARKUP]).stdin(&hostile_route()).ok().await?;
    let leader = lab.leader("global").await?;
    let follower = if leader == "global-1" { "global-2" } else { "global-1" };
    let base = format!("http://{}/gui/", lab.rest(follower)?.address);
    browser.open(&base).await?;
    browser.wait_for("west Current 3 of 3 proxies").await?;
    browser.wait_for("4 / 4 Proxies online").await?;
    browse_resources(&browser).await?;

    // The keyboard selects an edge of the graph.
    let load = Load::start(&lab, &[("web", "billing")])?;
    follow(&browser, "Service graph", "req/s").await?;
    browser.type_into("//*[starts-with(@aria-label, 'web in east to billing')]", "\n").await?;
    browser.wait_for("The call would succeed").await?;
    load.finish().await?;
    browser.open(&format!("{base}#/meshes/default/diagnose?from=web&to=biling")).await?;
    browser.wait_for("did you mean billing?").await?;

    let background = || browser.evaluate("getComputedStyle(document.body).backgroundColor");
    let light = background().await?;
    browser.click("//button[@id='theme']").await?;
    assert_ne!(background().await?, light);

    // The overview updates without a reload.
    follow(&browser, "Overview", "Raft members").await?;
    assert_contains(&browser.wait_for("Tolerates 1 failure.").await?, " ms");
    lab.kill(&leader).await?;
    browser.wait_for(&format!("Node {} Unreachable", leader.trim_start_matches("global-"))).await?;
    browser.wait_for("Leader").await?;
    browser.wait_for("Tolerates 0 failures. Changes stop if another member fails.").await?;
    lab.apply(&timeout(7).replace("defaults", "after-failover")).await?;
    browser.wait_for("created MeshTimeout after-failover").await?;
    browser.wait_for("west Current 3 of 3 proxies").await?;
    assert_eq!(browser.console().await?, [""; 0]);
    lab.finish()
}

#[tokio::test]
async fn requires_the_same_credentials_as_the_api() -> Result<()> {
    require!(Binary("chromedriver"));
    let lab = Lab::loopback(Topology::new().zone("east", 1)).await?;
    let address = lab.rest("east")?.address;
    let rule = format!("--host-resolver-rules=MAP evil.example {}", address.ip());
    let browser = Browser::start(&[&rule]).await?;
    let page = lab.rest("east")?.get("/gui/").await?.ok()?;
    assert_contains(page.headers["content-security-policy"].to_str()?, "default-src 'none'");

    // Another site gets no administrator rights, whether by DNS rebinding or by a cross-site request.
    browser.open(&format!("http://evil.example:{}/meshes", address.port())).await?;
    browser.wait_for("401").await?;
    browser.open(&format!("http://evil.example:{}/healthy", port::DIAGNOSTICS)).await?;
    let body = json!({"operations": [{"put": {"type": "Mesh", "name": "evil"}}]}).to_string();
    let request = json!({"method": "POST", "mode": "no-cors", "body": body});
    browser
        .evaluate(&format!("fetch('http://{address}/_transactions', {request}).catch(() => null)"))
        .await?;
    assert_contains(&browser.console().await?.concat(), "_transactions");
    lab.cli("get mesh evil").fails(1, "not found").await?;

    lab.configure("east", Settings::new().flag("--localhost-is-admin", false))?;
    let generate = "generate user-token --name ann --valid-for 1h --group";
    let admin = lab.cli(generate).args(["mesh-system:admin"]).ok().await?.stdout;
    lab.restart("east").await?;
    browser.open(&format!("http://{address}/gui/#/meshes")).await?;
    browser.type_into("//input[@name='token']", "a.b.c\n").await?;
    assert_omits(&browser.wait_for("token").await?, "STRICT");
    eventually("the token is rejected", || browser.click("//div[@role='alert']")).await?;
    browser.type_into("//input[@name='token']", &format!("{}\n", admin.trim())).await?;
    assert_contains(&browser.wait_for("default STRICT").await?, "ann");
    browser.click("//button[.='Sign out']").await?;
    browser.wait_for("User token").await?;

    let link = lab.cli("gui --print").ok().await?.stdout;
    browser.open(link.trim()).await?;
    browser.wait_for("mesh-system:admin").await?;
    assert_eq!(browser.evaluate("location.hash").await?, "", "the URL must not keep the token");
    lab.finish()
}
