use std::os::unix::fs::PermissionsExt as _;

use rustix::fs::{CWD, FileType, Mode, mknodat};

use super::*;

const OWNER: Identity = Identity { cluster: ClusterId(0xabc), node: 2 };

fn locked_dir() -> (tempfile::TempDir, DataDir) {
    let temp = tempfile::tempdir().unwrap();
    let dir = DataDir::lock(temp.path()).unwrap();
    (temp, dir)
}

#[test]
fn claim_persists_owner() {
    let (temp, dir) = locked_dir();
    assert_eq!(dir.identity(2).unwrap(), None);
    dir.claim(&OWNER).unwrap();
    dir.claim(&OWNER).unwrap();
    drop(dir);
    let dir = DataDir::lock(temp.path()).unwrap();
    assert_eq!(dir.identity(2).unwrap(), Some(OWNER));
    assert!(!dir.had_log().unwrap());
    dir.mark_log_created(&OWNER).unwrap();
    assert!(dir.had_log().unwrap());
    assert_eq!(dir.identity(2).unwrap(), Some(OWNER));
    assert_eq!(
        fs::read_to_string(temp.path().join("identity")).unwrap(),
        "{\"format\":1,\"cluster\":\"00000000000000000000000000000abc\",\"node\":2,\"log\":true}\n"
    );
}

#[test]
fn rejects_directory_of_another_node_or_cluster() {
    let (temp, dir) = locked_dir();
    dir.claim(&OWNER).unwrap();
    let path = temp.path().display();
    assert_eq!(
        dir.identity(1).unwrap_err().to_string(),
        format!(
            "the data directory {path} belongs to node 2 of cluster \
             00000000000000000000000000000abc, but this process is configured as node 1. \
             Start it with its own directory, or with an empty one if the node is new"
        )
    );
    let other = Identity { cluster: ClusterId(1), ..OWNER };
    let error = dir.claim(&other).unwrap_err().to_string();
    assert!(error.contains("but this process is node 2 of cluster 0000000000000000"), "{error}");
    assert_eq!(dir.identity(2).unwrap(), Some(OWNER));
}

#[test]
fn lock_excludes_second_process() {
    let (temp, dir) = locked_dir();
    let clone = dir.clone();
    drop(dir);
    let error = DataDir::lock(temp.path()).unwrap_err().to_string();
    let path = temp.path().display();
    assert_eq!(
        error,
        format!(
            "the data directory {path} is in use: another process holds its lock. Stop that \
             process, or use a different directory"
        )
    );
    drop(clone);
    DataDir::lock(temp.path()).unwrap();
}

#[test]
fn rejects_invalid_identity_file() {
    let (temp, dir) = locked_dir();
    let error_for = |text: &str| {
        fs::write(temp.path().join("identity"), text).unwrap();
        dir.identity(2).unwrap_err().to_string()
    };
    let error = error_for("{\"format\":2,\"node\":\"b\"}");
    assert!(error.contains("has format 2, but this binary supports format 1"), "{error}");
    for corrupt in
        ["", "{}", "{\"format\":1}", "{\"format\":1,\"cluster\":\"x\",\"node\":2,\"log\":true}"]
    {
        let error = error_for(corrupt);
        assert!(error.contains("invalid identity file"), "{corrupt}: {error}");
    }
}

#[test]
fn reports_fifo_without_blocking() {
    let (temp, dir) = locked_dir();
    let fifo = |name| {
        let result =
            mknodat(CWD, temp.path().join(name), FileType::Fifo, Mode::RUSR | Mode::WUSR, 0);
        result.unwrap();
    };
    fifo(IDENTITY);
    let error = dir.identity(2).unwrap_err().to_string();
    assert!(error.contains("identity: expected a regular file, found a FIFO"), "{error}");
    drop(dir);
    fs::remove_file(temp.path().join(LOCK)).unwrap();
    fifo(LOCK);
    DataDir::lock(temp.path()).unwrap();
}

#[test]
fn rejects_world_writable_directory() {
    let temp = tempfile::tempdir().unwrap();
    let mode = |mode| fs::set_permissions(temp.path(), fs::Permissions::from_mode(mode)).unwrap();
    mode(0o777);
    let error = DataDir::lock(temp.path()).unwrap_err().to_string();
    assert!(error.contains("path is world-writable (mode 777); run `chmod o= "), "{error}");
    mode(0o755);
    DataDir::lock(temp.path()).unwrap();
}

#[test]
fn rejects_log_without_identity() {
    let (_temp, dir) = locked_dir();
    fs::write(dir.log_path().unwrap().join("0000000000000001.wal"), "").unwrap();
    let error = dir.claim(&OWNER).unwrap_err().to_string();
    assert!(error.contains("contains a log but no identity file"), "{error}");
}
