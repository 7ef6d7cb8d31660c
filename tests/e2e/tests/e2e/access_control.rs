//! The REST API over HTTPS, with user tokens and roles.

use higuma_e2e::*;

use crate::support::*;

const ROLES: &str =
    "bindings: [{groups: [team-shop], meshes: [shop], types: [Mesh, TrafficRoute], access: write}]";

/// Prepares a command that has a configuration file and no preselected server.
fn cli(lab: &Lab, args: &str) -> Exec {
    lab.cli_on("global", args).env("HIGUMA_CONFIG", lab.dir().join("config.yaml"))
}

#[tokio::test]
async fn cli_verifies_server_certificate() -> Result<()> {
    let lab = Lab::loopback(Topology::new().globals(1)).await?;
    let ip = lab.address("global")?;
    let server = format!("--server https://{ip} --ca-file pki/ca.pem");
    apply(&lab, &mesh("shop"), &server).prints("shop").await?;

    // An unrelated CA with the same name.
    let generate = format!("generate cluster-tls --cluster-name lab --out other --nodes 1={ip}");
    lab.cli(&generate).ok().await?;
    for (args, error) in [
        (format!("https://{ip}"), "untrusted CA; specify the CA with --ca-file"),
        (format!("https://{ip} --ca-file other/ca.pem"), "untrusted CA"),
        (format!("https://{ip}:5681 --ca-file pki/ca.pem"), "does not use TLS on this port"),
    ] {
        cli(&lab, &format!("get meshes --server {args}")).fails(3, error).await?;
    }
    apply(&lab, &mesh("shop"), &format!("--server {ip}:5682")).fails(3, "use https://").await?;

    cli(&lab, &format!("config set-context prod {server}")).ok().await?;
    cli(&lab, "config use-context prod").ok().await?;
    cli(&lab, "get meshes").prints("shop").await?;
    let config = read(&lab, "config.yaml")?;
    assert_contains(&config, &format!("https://{ip}:5682"));
    assert_contains(&config, &lab.dir().join("pki/ca.pem").to_string_lossy());
    lab.finish()
}

#[tokio::test]
async fn enforces_user_tokens_and_roles() -> Result<()> {
    let lab = Lab::loopback(Topology::new().globals(1)).await?;
    let issue =
        |name, group| format!("generate user-token --valid-for 1h --name {name} --group {group}");
    for (name, group) in [("root", "mesh-system:admin"), ("ann", "team-shop")] {
        let token = lab.cli(&issue(name, group)).ok().await?.stdout;
        assert_eq!(token.split('.').count(), 3, "stdout must contain only the token");
        lab.write(name, token.trim())?;
    }
    lab.write("roles.yaml", ROLES)?;
    let flags = Settings::new().flag("--localhost-is-admin", false).flag("--roles", "roles.yaml");
    lab.configure("global", flags)?;
    lab.kill("global").await?;
    lab.start("global").await?;

    let server = format!("--server https://{} --ca-file pki/ca.pem", lab.address("global")?);
    let user = |name, args: &str| cli(&lab, &format!("{args} {server} --token-file {name}"));
    cli(&lab, &format!("get meshes {server}")).fails(1, "a user token is required").await?;
    user("ann", "apply -f - --reason launch").stdin(&mesh("shop")).ok().await?;
    let create_bank = |name| user(name, "apply -f -").stdin(&mesh("bank"));
    create_bank("ann").fails(1, "may not write Mesh in mesh bank").await?;
    create_bank("root").ok().await?;
    assert_omits(&user("ann", "get meshes").prints("shop").await?.stdout, "bank");
    user("root", "history mesh shop -o json").prints("\"ann\"").await?.assert_stdout("launch");

    let token = read(&lab, "ann")?;
    user("ann", "config set-context prod").ok().await?;
    assert_eq!(mode(&lab, "config.yaml")?, 0o600);
    assert_omits(&cli(&lab, "config view").prints("(hidden)").await?.stdout, &token);
    cli(&lab, "get meshes --context prod").ok().await?;
    user("root", "token revoke --file ann").ok().await?;
    cli(&lab, "get meshes --context prod").fails(1, "the token is revoked").await?;

    user("root", "token rotate-key").ok().await?;
    assert_eq!(user("root", "token keys").ok().await?.stdout.lines().count(), 3);
    user("root", "token keys -o json").prints("\"kid\": \"2\"").await?;
    user("root", "token delete-key 1").fails(1, "invalidate the token of this request").await?;
    lab.write("new", &user("root", &issue("root", "mesh-system:admin")).ok().await?.stdout)?;
    user("new", "token delete-key 1").ok().await?;
    let rejection = user("root", "get meshes").fails(1, "unknown signing key \"1\"").await?;
    assert_contains(&rejection.stderr, "root needs no token");

    lab.write("newest", &user("new", "token replace-keys").ok().await?.stdout)?;
    user("new", "get meshes").fails(1, "unknown signing key \"2\"").await?;
    user("newest", "token keys -o json").prints("\"total\": 1").await?;
    assert_contains(&lab.log("global")?, "issued a user token");
    assert_omits(&lab.log("global")?, &token);
    lab.finish()
}

#[tokio::test]
async fn local_administrator_needs_the_credential_file() -> Result<()> {
    let defaults = Settings::new().without("--localhost-is-admin");
    let topology = Topology::new().globals(1).zone("east", 1);
    let lab = Lab::loopback(topology.configure("global,remote", defaults)).await?;

    for node in ["global-1", "remote-east"] {
        let rest = lab.rest(node)?;
        assert_eq!(rest.get("/meshes").await?.status, 401, "loopback is not a credential");
        lab.cli_at(node, "get meshes").ok().await?;

        let file = format!("data/{node}/local-admin.json");
        assert_eq!(mode(&lab, &file)?, 0o600);
        let credential: Value = serde_json::from_str(&read(&lab, &file)?)?;
        let token = credential["token"].as_str().context("no token")?;
        lab.write("local.token", token)?;
        let with_token = || lab.cli_at(node, "get meshes --token-file local.token");
        with_token().ok().await?;

        lab.restart(node).await?;
        with_token().fails(1, "until that node restarts").await?;
        lab.cli_at(node, "get meshes").ok().await?;
        assert_omits(&lab.log(node)?, token);
    }

    // The effect of another user's permissions, which root cannot test directly.
    std::fs::remove_file(lab.dir().join("data/global-1/local-admin.json"))?;
    lab.cli("get meshes").fails(1, "run `higuma` as root").await?;
    lab.cli("gui --print").fails(1, "run `higuma` as root").await?;
    lab.finish()
}
