//! Tests for the encryption of secrets at rest and for key rotation under writes.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use higuma_model::{Audience, Key, Kind, SecretBytes, Spec, Transaction};
use higuma_store::{
    AdminError, Backup, Consistency, OpenError, Options, RestoreError, Retention, SecretsKeys,
    Store, WriteError, restore,
};
use higuma_testkit::poll_until;

use crate::support::{
    PREVIOUS, TIMEOUT, TestCluster, backup_bytes, put_resource, shutdown, single_node, write,
};

/// The prefix of every test secret.
const PATTERN: &str = "-----BEGIN PRIVATE KEY of";

fn key(number: u64) -> Key {
    match number % 2 {
        0 => Key::new(Kind::Secret, "default", &format!("s{number}")),
        _ => Key::new(Kind::GlobalSecret, "", &format!("s{number}")),
    }
}

fn secret(number: u64) -> Vec<u8> {
    format!("{PATTERN} {number}").into_bytes()
}

fn put_secret(number: u64) -> Transaction {
    let spec = Spec::Secret(SecretBytes::plain(&secret(number)));
    put_resource(number, key(number), Audience::None, spec)
}

impl TestCluster {
    async fn open_keyed(&self, id: u64, lines: &[&str]) -> Result<Store, OpenError> {
        Store::open(Options { secrets_keys: keyring(lines), ..self.options(id).await }).await
    }

    async fn open_all_keyed(&self, lines: &[&str]) -> Vec<Store> {
        self.open_each(async |id| self.open_keyed(id, lines).await).await.into_values().collect()
    }

    /// Returns, for each node, the files that contain a plaintext secret.
    fn plaintext_files(&self) -> Vec<Vec<PathBuf>> {
        let scan_node = |id: &u64| {
            let mut found = Vec::new();
            search(&self.path(*id), &mut found);
            found
        };
        self.members.keys().map(scan_node).collect()
    }
}

fn keyring(lines: &[&str]) -> SecretsKeys {
    if lines.is_empty() {
        return SecretsKeys::default();
    }
    SecretsKeys::parse(&lines.join("\n")).unwrap()
}

/// Returns the entries of `dir` that other users can access.
fn world_accessible(dir: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    // No recursion is needed, because a private directory protects its contents.
    all.filter(|path| path.metadata().unwrap().permissions().mode() & 0o007 != 0).collect()
}

fn search(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            search(&path, found);
        } else if contains_plaintext(&fs::read(&path).unwrap()) {
            found.push(path);
        }
    }
}

fn contains_plaintext(bytes: &[u8]) -> bool {
    String::from_utf8_lossy(bytes).contains(PATTERN)
}

async fn backup(store: &Store) -> Vec<u8> {
    let state = store.read(Consistency::Linearizable).await.unwrap();
    backup_bytes(&state, store.node())
}

async fn assert_secrets(store: &Store, numbers: std::ops::Range<u64>) {
    let state = store.read(Consistency::Linearizable).await.unwrap();
    for number in numbers {
        let found = state.get(&key(number)).unwrap().secret().unwrap();
        assert_eq!(*found.bytes, secret(number)[..], "{number}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn enabling_encryption_removes_all_plaintext() {
    let env = TestCluster::new(3);
    let stores = env.open_all_keyed(&[]).await;
    for number in 0..6 {
        write(&stores[usize::try_from(number % 3).unwrap()], &put_secret(number)).await;
    }
    let error = stores[0].rotate_secrets_key().await.unwrap_err();
    assert!(error.to_string().contains("has no secrets key"), "{error}");
    assert!(contains_plaintext(&backup(&stores[0]).await), "the scan detects plaintext");
    shutdown(stores).await;
    assert!(
        env.plaintext_files().iter().all(|files| !files.is_empty()),
        "the scan detects plaintext"
    );

    let (_, line) = SecretsKeys::generate();
    let stores = env.open_all_keyed(&[&line]).await;
    write(&stores[1], &put_secret(6)).await;
    assert!(stores[1].snapshot().encryption().is_none(), "encryption must be enabled explicitly");
    let rotation = stores[2].rotate_secrets_key().await.unwrap();
    assert_eq!((rotation.previous_key, rotation.secrets), (None, 7));
    assert_eq!((rotation.pending, rotation.unreachable), (vec![], vec![]));
    write(&stores[0], &put_secret(7)).await;
    assert_secrets(&stores[1], 0..8).await;
    assert!(!contains_plaintext(&backup(&stores[1]).await));
    shutdown(stores).await;
    assert_eq!(env.plaintext_files(), vec![Vec::<PathBuf>::new(); 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_with_key_never_stores_plaintext() {
    let env = TestCluster::new(3);
    let (id, line) = SecretsKeys::generate();
    let stores = env.open_all_keyed(&[&line]).await;
    for number in 0..6 {
        write(&stores[usize::try_from(number % 3).unwrap()], &put_secret(number)).await;
    }
    let state = stores[0].read(Consistency::Linearizable).await.unwrap();
    assert_eq!(
        state.encryption().map(|encryption| (encryption.key, encryption.since)),
        Some((id, Some(0)))
    );
    for member in stores[0].cluster().await.members {
        assert!(!member.state.unwrap().has_stale_secrets());
    }
    let bytes = backup(&stores[2]).await;
    assert!(!contains_plaintext(&bytes));
    shutdown(stores).await;
    assert_eq!(env.plaintext_files(), vec![Vec::<PathBuf>::new(); 3]);

    let file = env.dir.path().join("backup");
    fs::write(&file, bytes).unwrap();
    let dir = env.dir.path().join("restored");
    let members = BTreeMap::from([(1, "127.0.0.1:1".to_owned())]);
    let without_key = Backup::read(&file, &SecretsKeys::default()).unwrap();
    assert_eq!(without_key.secrets_keys, [id].into());
    let error = restore(&without_key, &dir, 1, &members).unwrap_err();
    assert!(matches!(error, RestoreError::Secret(_)), "{error}");
    assert!(error.to_string().contains(&id.to_string()) && !dir.exists(), "{error}");
    let with_key = Backup::read(&file, &keyring(&[&line])).unwrap();
    assert_eq!(with_key.decrypt_error, None);
    restore(&with_key, &dir, 1, &members).unwrap();
    let options = |secrets_keys| Options { secrets_keys, ..single_node(&dir) };
    let error = Store::open(options(SecretsKeys::default())).await.err().unwrap().to_string();
    assert!(error.contains(&id.to_string()), "{error}");
    let store = Store::open(options(keyring(&[&line]))).await.unwrap();
    assert_secrets(&store, 0..6).await;
    store.shutdown().await;
}

#[tokio::test]
async fn data_files_are_private_in_world_readable_dir() {
    let env = TestCluster::new(1);
    fs::create_dir(env.path(1)).unwrap();
    fs::set_permissions(env.path(1), fs::Permissions::from_mode(0o755)).unwrap();
    let store = env.open_keyed(1, &[]).await.unwrap();
    write(&store, &put_secret(0)).await;
    store.shutdown().await;
    assert!(!env.plaintext_files()[0].is_empty(), "the directory contains a secret");
    assert_eq!(world_accessible(&env.path(1)), Vec::<PathBuf>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn secret_write_reports_node_without_key() {
    let env = TestCluster::new(3);
    let (id, line) = SecretsKeys::generate();
    let (with_key, without_key) = ([&*line], []);
    let opened = tokio::join!(
        env.open_keyed(1, &with_key),
        env.open_keyed(2, &without_key),
        env.open_keyed(3, &with_key)
    );
    let stores = [opened.0, opened.1, opened.2].map(Result::unwrap);
    let leader = async || stores[0].leader();
    poll_until("a leader", TIMEOUT, leader, Option::is_some).await.unwrap();
    let reason = loop {
        match stores[0].write(&put_secret(0)).await.unwrap_err() {
            WriteError::NoSecretsKey(reason) => break reason,
            WriteError::NoLeader(_) => {}
            other => panic!("{other}"),
        }
    };
    assert!(reason.starts_with(&format!("node 2 lacks secrets key {id}. Add it")), "{reason}");
    assert!(stores[2].read(Consistency::Linearizable).await.unwrap().secrets().next().is_none());
    shutdown(stores).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rotates_key_under_writes() {
    let env = TestCluster::new(3);
    let ((old, old_line), (new, new_line)) = (SecretsKeys::generate(), SecretsKeys::generate());
    let stores = env.open_all_keyed(&[&old_line]).await;
    write(&stores[0], &put_secret(0)).await;
    shutdown(stores).await;

    // Roll out the new key one node at a time. The old key stays active.
    let (both, old_only) = ([&*new_line, &*old_line], [&*old_line]);
    let opened = tokio::join!(env.open_keyed(1, &both), env.open_keyed(3, &both));
    let mut stores = vec![opened.0.unwrap(), opened.1.unwrap()];
    write(&stores[0], &put_secret(1)).await;
    // Rotation must account for a node that is still starting, because it would stop without the
    // key.
    let (error, late) = tokio::join!(stores[0].rotate_secrets_key(), env.open_keyed(2, &old_only));
    stores.insert(1, late.unwrap());
    let error = error.unwrap_err();
    assert!(matches!(error, AdminError::NoSecretsKey(_)), "{error}");
    assert!(error.to_string().contains(&format!("node 2 lacks secrets key {new}")), "{error}");
    stores.remove(1).shutdown().await;
    stores.insert(1, env.open_keyed(2, &both).await.unwrap());

    let (next, stop) = (AtomicU64::new(2), AtomicU64::new(0));
    let writes = async |store: &Store| {
        // A slow but steady write rate must not keep the old key in use.
        let mut interval = tokio::time::interval(Duration::from_millis(50));
        while stop.load(Ordering::Relaxed) == 0 {
            interval.tick().await;
            write(store, &put_secret(next.fetch_add(1, Ordering::Relaxed))).await;
        }
    };
    let rotated = async {
        let rotation = stores[1].rotate_secrets_key().await;
        stop.store(1, Ordering::Relaxed);
        rotation.unwrap()
    };
    let (rotation, ..) =
        tokio::join!(rotated, writes(&stores[0]), writes(&stores[1]), writes(&stores[2]));
    let written = next.load(Ordering::Relaxed);
    assert_eq!((rotation.key, rotation.previous_key), (new, Some(old)));
    assert_eq!((rotation.pending, rotation.unreachable), (vec![], vec![]));
    assert!(written > 5, "too few writes during the rotation: {written}");
    shutdown(stores).await;

    for (lines, expected) in
        [(vec![], "no secrets key is configured"), (vec![&*old_line], "only has")]
    {
        let reason = env.open_keyed(1, &lines).await.err().unwrap().to_string();
        assert!(reason.contains(&new.to_string()) && reason.contains(expected), "{reason}");
    }
    let stores = env.open_all_keyed(&[&new_line]).await;
    assert_secrets(&stores[0], 0..written).await;
    shutdown(stores).await;
}

#[tokio::test]
async fn encryption_requires_cluster_version() {
    let dir = tempfile::tempdir().unwrap();
    let (_, line) = SecretsKeys::generate();
    let options = || Options { secrets_keys: keyring(&[&line]), ..single_node(dir.path()) };
    let store = Store::open_supporting(options(), Retention::default(), PREVIOUS).await.unwrap();
    let error = store.write(&put_secret(0)).await.unwrap_err();
    assert!(matches!(error, WriteError::UpgradeRequired { .. }), "{error}");
    let error = store.rotate_secrets_key().await.unwrap_err();
    assert!(error.to_string().contains("cluster version"), "{error}");
    store.shutdown().await;
    let store = Store::open(options()).await.unwrap();
    write(&store, &put_secret(0)).await;
    assert!(store.snapshot().encryption().is_some());
    store.shutdown().await;
}
