use std::path::Path;

use clap::builder::Resettable;
use clap::{CommandFactory as _, FromArgMatches as _};

use super::*;
use crate::args::Arguments;

/// Returns the root command without environment variables, which the test runner may have set.
fn command() -> Command {
    without_env(with_flag(Arguments::command()))
}

fn without_env(command: Command) -> Command {
    command.mut_args(|flag| flag.env(Resettable::Reset)).mut_subcommands(without_env)
}

fn run_command(path: &[&str]) -> Command {
    path.iter()
        .fold(command(), |command, name| command.find_subcommand(name).expect("subcommand").clone())
}

fn argv(path: &[&str], extra: &[&str]) -> Vec<OsString> {
    let all = ["higuma"].iter().chain(path).chain(extra);
    all.map(|arg| OsString::from(*arg)).collect()
}

/// Parses a command line with the given configuration file contents.
fn parse(path: &[&str], file: &str, extra: &[&str]) -> Result<ArgMatches, String> {
    let dir = tempfile::tempdir().expect("tempdir");
    let config_path = dir.path().join("run.yaml");
    std::fs::write(&config_path, file).expect("write");
    let file = config_path.to_str().expect("text");
    let matches = matches(command(), argv(path, &[&["--config", file], extra].concat()));
    let matches = matches.map_err(|error| error.to_string().replace(file, "run.yaml"))?;
    Arguments::from_arg_matches(&matches).map_err(|error| error.to_string())?;
    let (mut inner, mut remaining) = (&matches, path);
    while let [_, rest @ ..] = remaining {
        (inner, remaining) = (inner.subcommand().expect("subcommand").1, rest);
    }
    Ok(inner.clone())
}

fn value(matches: &ArgMatches, id: &str) -> Vec<String> {
    let raw = matches.get_raw(id).into_iter().flatten();
    raw.map(|value| value.to_string_lossy().into_owned()).collect()
}

#[test]
fn help_examples_are_valid_files() {
    for (path, example) in COMMANDS {
        parse(path, example, &[]).unwrap_or_else(|error| panic!("{path:?}: {error}"));
        let help = run_command(path).get_after_long_help().expect("help").to_string();
        let first = example.lines().next().expect("first line");
        assert!(help.contains(first) && help.contains("--config"), "{path:?}: {help}");
        assert!(help.contains("Example"), "{path:?}: existing examples must be preserved");
    }
}

/// Returns a valid value that differs from the flag's default.
fn non_default_value(flag: &Arg) -> String {
    let long = flag.get_long().expect("a long flag");
    let possible = flag.get_possible_values();
    let is_default = |name: &str| flag.get_default_values().iter().any(|value| value == name);
    if let Some(value) = possible.iter().rfind(|value| !is_default(value.get_name())) {
        return value.get_name().to_owned();
    }
    let value_names = flag.get_value_names().unwrap_or_default();
    match long {
        _ if value_names.first().is_some_and(|name| name == "IP") => "127.9.9.9",
        "bind" | "admin" | "diagnostics" | "dns" => "127.9.9.9:1234",
        "members" => "1=127.0.0.1:1",
        "drain-time" => "7s",
        "tag" => "a=b",
        "quota" => "zone.services=1",
        "capabilities" | "namespace-capabilities" => "code",
        "upstream" if value_names[0] == "SERVICE:PORT" => "a:1",
        "upstream" => "a=http://127.0.0.1:1",
        _ => "17",
    }
    .to_owned()
}

#[test]
fn every_run_flag_can_be_set_in_file() {
    for (path, example) in COMMANDS {
        // Some flags need another one.
        let example = match path[0] {
            "global" => format!("{example}https-cert: a\nhttps-key: b\ncluster-name: c\n"),
            "remote" => format!("{example}https-cert: a\nhttps-key: b\n"),
            "dp" => format!("{example}probe-port: 1\n"),
            _ => example.to_owned(),
        };
        let command = run_command(path);
        for flag in command.get_arguments() {
            let (id, long) = (flag.get_id().as_str(), flag.get_long().expect("only long flags"));
            if id == ID || matches!(*flag.get_action(), ArgAction::Help | ArgAction::Version) {
                continue;
            }
            let switch = matches!(flag.get_action(), ArgAction::SetTrue);
            let flag_value = if switch { "true".to_owned() } else { non_default_value(flag) };
            // The service flags replace the Dataplane file.
            let example = if long.starts_with("dataplane") {
                example.clone()
            } else if long == "pod-index" {
                example.replace("node-id: 1\n", "")
                    + if path[0] == "remote" { "members: 1=127.0.0.1:1" } else { "" }
            } else {
                example.replace("dataplane-file: /etc/higuma/web.yaml", "service: web\nport: 80")
            };
            let rest: String = {
                let sets_flag = |line: &&str| line.starts_with(&format!("{long}:"));
                let mut keep = Vec::new();
                let mut skipping = false;
                for line in example.lines() {
                    skipping = sets_flag(&line) || (skipping && line.starts_with('-'));
                    if !skipping {
                        keep.push(line);
                    }
                }
                keep.join("\n")
            };
            let file = format!("{rest}\n{long}: \"{flag_value}\"\n");
            let parsed = parse(path, &file, &[]).unwrap_or_else(|e| panic!("{path:?} {long}: {e}"));
            let source = parsed.value_source(id);
            assert_eq!(source, Some(ValueSource::CommandLine), "{path:?} {long}");
            if !switch {
                assert_eq!(value(&parsed, id), [flag_value], "{path:?} {long}");
            }
        }
    }
}

#[test]
fn flag_overrides_file_and_file_overrides_default() {
    let path: &[&str] = &["remote", "run"];
    let example = COMMANDS[1].1;
    let parsed = parse(path, &format!("{example}rest-port: 7001\n"), &[]).expect("valid");
    assert_eq!(value(&parsed, "rest_port"), ["7001"]);
    assert_eq!(value(&parsed, "proxy_port"), ["5678"], "the default");
    assert_eq!(value(&parsed, "global").len(), 3);
    let extra = ["--global", "127.0.0.1:9", "--rest-port=7002"];
    let parsed = parse(path, &format!("{example}rest-port: 7001\n"), &extra).expect("valid");
    assert_eq!(value(&parsed, "rest_port"), ["7002"]);
    assert_eq!(value(&parsed, "global"), ["127.0.0.1:9"], "flag must replace the file's list");
}

#[test]
fn env_overrides_file() {
    // Use a custom command, because all tests share the process environment.
    let run = Command::new("run")
        .arg(Arg::new("a").long("a").env("PATH"))
        .arg(Arg::new("b").long("b").env("HIGUMA_TEST_UNSET"));
    let command = Command::new("higuma").subcommand(add_flag(run, &[], "a: 1\n"));
    let dir = tempfile::tempdir().expect("tempdir");
    let file = dir.path().join("run.yaml");
    std::fs::write(&file, "a: from-file\nb: from-file\n").expect("write");
    let argv = argv(&["run"], &["--config", file.to_str().expect("text")]);
    let parsed = matches(command, argv).expect("valid");
    let parsed = parsed.subcommand().expect("run").1;
    assert_eq!(parsed.value_source("a"), Some(ValueSource::EnvVariable));
    assert_eq!(value(parsed, "b"), ["from-file"]);
}

#[test]
fn file_errors_include_location() {
    let path: &[&str] = &["remote", "run"];
    let with = |extra: &str| format!("{}{extra}", COMMANDS[1].1);
    for (file, extra, expected) in [
        (
            with("dns_port: 1\n"),
            &[][..],
            &["run.yaml:11: unknown flag \"dns_port\"", "dns-port"][..],
        ),
        (with("config: x\n"), &[], &["unknown flag \"config\""]),
        (with("help: true\n"), &[], &["unknown flag \"help\""]),
        (with("dns-port: 99999\n"), &[], &["99999", "--dns-port is set in run.yaml, line 11"]),
        (with("dns-port:\n"), &[], &["run.yaml:11: dns-port has no value"]),
        (with("dns-port: [1, 2]\n"), &[], &["run.yaml:11: dns-port must be a single value"]),
        (with("dns-port: {a: 1}\n"), &[], &["run.yaml:11: dns-port must be a value or a list"]),
        (with("zone: west\n"), &[], &["run.yaml:11: duplicate key \"zone\", first set on line 1"]),
        (with("dns-port: [\n"), &[], &["run.yaml:"]),
        (with("---\nzone: west\n"), &[], &["expected a single YAML document"]),
        ("- zone\n".to_owned(), &[], &["run.yaml:1: expected a map"]),
        ("# nothing\n".to_owned(), &[], &["--zone <NAME>"]),
        ("zone: east\n".to_owned(), &[], &["required", "--data-dir <DIR>"]),
        (with("tls-ca: x\n").replace("tls-key", "# "), &[], &["tls-ca"]),
        (with(""), &["--rest-prot", "1"], &["--rest-prot"]),
    ] {
        let error = parse(path, &file, extra).expect_err(&file);
        for text in expected {
            assert!(error.contains(text), "{text:?} not found in {error:?} for file:\n{file}");
        }
    }
    // Dependencies between flags also apply to the file.
    let incomplete = "zone: east\ndata-dir: d\nglobal: g:1\ntls-ca: ca.pem\n";
    let error = parse(path, incomplete, &[]).expect_err("CA without a certificate");
    assert!(error.contains("--tls-cert"), "{error}");
    let switch = "dataplane-file: w.yaml\ncp: 127.0.0.1:1\nplaintext: maybe\n";
    let error = parse(&["dp", "run"], switch, &[]).expect_err("not a boolean");
    assert!(error.contains("run.yaml:3: plaintext must be true or false"), "{error}");
}

#[test]
fn rejects_missing_or_oversized_file() {
    let error = read::file(Path::new("/nowhere/run.yaml")).expect_err("missing file");
    assert!(error.contains("failed to read --config file /nowhere/run.yaml"), "{error}");
    let error = read::file(Path::new("/dev/zero")).expect_err("device file");
    assert!(error.contains("found a device"), "{error}");
    let large = tempfile::NamedTempFile::new().expect("temp file");
    large.as_file().set_len(read::MAX_BYTES + 1).expect("set length");
    let error = read::file(large.path()).expect_err("too large");
    let expected = format!("exceeds {} bytes", read::MAX_BYTES);
    assert!(error.contains(&expected), "{error}");
}

#[test]
fn values_are_kept_literally() {
    let entries =
        read::entries("f", "# what\na: 1.10 # and why\nb: 'yes'\nc: [x, \"null\"]\nd: 0x1F\n")
            .expect("valid");
    let actual: Vec<_> = entries.iter().map(|e| (e.key.as_str(), e.values.join("|"))).collect();
    let expected = [("a", "1.10"), ("b", "yes"), ("c", "x|null"), ("d", "0x1F")];
    assert_eq!(actual, expected.map(|(key, values)| (key, values.to_owned())));
}

#[test]
fn systemd_units_use_valid_commands() {
    let units = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/systemd");
    let mut started = Vec::new();
    for unit in std::fs::read_dir(&units).expect("units") {
        let unit = unit.expect("directory entry").path();
        if unit.is_dir() {
            continue;
        }
        let text = std::fs::read_to_string(&unit).expect("read unit");
        let Some(line) = text.lines().find_map(|line| line.strip_prefix("ExecStart=")) else {
            continue;
        };
        let argv: Vec<&str> = line.split(' ').collect();
        if argv[1] == "install" {
            command().try_get_matches_from(argv).expect(line);
            continue;
        }
        let [_, component, run, config, _, flags @ ..] = &*argv else { panic!("{line}") };
        assert_eq!((argv[0], *config), ("/usr/bin/higuma", "--config"), "{line}");
        let path = [*component, *run];
        let example = COMMANDS.iter().find(|(known, _)| *known == path).expect(line).1;
        parse(&path, example, flags).unwrap_or_else(|error| panic!("{line}: {error}"));
        started.push((*component).to_owned());
    }
    started.sort();
    assert_eq!(started, ["dp", "egress", "global", "ingress", "remote"]);
}
