use std::os::unix::fs::PermissionsExt as _;

use super::*;

fn config() -> Config {
    let context = |name: &str, server: &str, mesh: Option<&str>| Context {
        name: name.to_owned(),
        servers: vec![server.to_owned()],
        ca_file: None,
        token: None,
        mesh: mesh.map(str::to_owned),
    };
    Config {
        current_context: Some("lab".to_owned()),
        contexts: vec![context("lab", "lab-1", None), context("prod", "prod-1", Some("shop"))],
    }
}

#[test]
fn flags_override_env_and_env_overrides_file() {
    struct Case {
        server: &'static [&'static str],
        context: Option<&'static str>,
        server_env: Option<&'static str>,
        context_env: Option<&'static str>,
        expected: (&'static str, &'static str),
    }
    let case = Case {
        server: &[],
        context: None,
        server_env: None,
        context_env: None,
        expected: ("lab-1:5681", "default"),
    };
    for case in [
        Case { expected: ("lab-1:5681", "default"), ..case },
        Case { context_env: Some("prod"), expected: ("prod-1:5681", "shop"), ..case },
        Case {
            server_env: Some("env-1"),
            context_env: Some("prod"),
            expected: ("env-1:5681", "default"),
            ..case
        },
        Case { server_env: Some("  "), ..case },
        Case {
            context: Some("prod"),
            server_env: Some("env-1"),
            expected: ("prod-1:5681", "shop"),
            ..case
        },
        Case {
            server: &["flag-1"],
            context: Some("prod"),
            server_env: Some("env-1"),
            expected: ("flag-1:5681", "default"),
            ..case
        },
    ] {
        let overrides = Overrides {
            server_flag: case.server.iter().map(|s| (*s).to_owned()).collect(),
            context_flag: case.context.map(str::to_owned),
            server_env: case.server_env.map(str::to_owned),
            context_env: case.context_env.map(str::to_owned),
            ..Overrides::default()
        };
        let target = config().target(&overrides).unwrap();
        assert_eq!((address::display(&target.servers[0]).as_str(), &*target.mesh), case.expected);
    }
    let fallback = Config::default().target(&Overrides::default()).unwrap();
    assert_eq!(address::display(&fallback.servers[0]), DEFAULT_SERVER);
}

#[test]
fn rejects_unknown_context_with_hint() {
    let overrides = Overrides { context_flag: Some("stage".to_owned()), ..Overrides::default() };
    let error = config().target(&overrides).unwrap_err();
    assert_eq!(
        error,
        "context \"stage\" not found (available: lab, prod); create it with `higuma config \
         set-context stage --server ADDR,ADDR`"
    );
}

#[test]
fn config_round_trips_with_owner_only_mode() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("deep/er/config.yaml");
    assert_eq!(Config::load(&path), Ok(Config::default()));
    let mut config = config();
    config.save(&path).unwrap();
    assert_eq!(Config::load(&path), Ok(config.clone()));
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

    let ca_file = Some(PathBuf::from("/pki/ca.pem"));
    let servers = vec!["b".to_owned()];
    let token = Some(Token::try_from("a.b.c".to_owned()).unwrap());
    config.set(Context { name: "lab".to_owned(), servers, ca_file, token, mesh: None });
    config.save(&path).unwrap();
    assert_eq!(Config::load(&path), Ok(config.clone()));
    assert_eq!(config.contexts.len(), 2);
    assert_eq!(config.context("lab").unwrap().servers, ["b"]);

    std::fs::write(&path, "contexts: []\ncurentContext: x\n").unwrap();
    let error = Config::load(&path).unwrap_err();
    assert!(error.contains("invalid configuration file"), "{error}");
    assert!(error.contains("curentContext"), "{error}");
    std::fs::write(&path, "contexts: []\ncurrentContext: a\ncurrentContext: b\n").unwrap();
    let error = Config::load(&path).unwrap_err();
    assert!(error.contains("duplicate"), "{error}");
}

#[test]
fn config_path_follows_environment() {
    let path = |pairs: &'static [(&str, &str)]| {
        config_path(|name| {
            pairs.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())
        })
    };
    let resolve = |pairs| path(pairs).unwrap().display().to_string();
    assert_eq!(resolve(&[("HOME", "/h")]), "/h/.config/higuma/config.yaml");
    assert_eq!(resolve(&[("HOME", "/h"), ("XDG_CONFIG_HOME", "/x")]), "/x/higuma/config.yaml");
    assert_eq!(resolve(&[("HOME", "/h"), ("HIGUMA_CONFIG", "/c.yaml")]), "/c.yaml");
    assert!(path(&[]).unwrap_err().contains("specify --config FILE"));
}

#[test]
fn credentials_come_from_flags_or_selected_context() {
    let token = |text: &str| Some(Token::try_from(text.to_owned()).unwrap());
    let lab_trust = Trust { ca_file: Some("/of/lab.pem".into()), token: token("lab") };
    let mut config = config();
    config.contexts[0].ca_file.clone_from(&lab_trust.ca_file);
    config.contexts[0].token.clone_from(&lab_trust.token);
    let resolve = |overrides: Overrides| config.target(&overrides).unwrap().trust;
    assert_eq!(resolve(Overrides::default()), lab_trust);
    let flags = Trust { ca_file: Some("/flag.pem".into()), token: token("flag") };
    assert_eq!(resolve(Overrides { trust: flags.clone(), ..Overrides::default() }), flags);
    let token_only = Trust { ca_file: None, token: token("flag") };
    let merged = Trust { ca_file: lab_trust.ca_file.clone(), ..token_only.clone() };
    assert_eq!(resolve(Overrides { trust: token_only, ..Overrides::default() }), merged);
    let server_flag = vec!["other".to_owned()];
    let other_trust = resolve(Overrides { server_flag, ..Overrides::default() });
    assert_eq!(other_trust, Trust::default(), "token must not be sent to another cluster");
}
