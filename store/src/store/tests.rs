use super::*;

#[test]
fn expired_retry_is_reported_as_unknown() {
    let expired = || Outcome::Rejected(ApplyRejection::Expired);
    let first = write_result(expired(), None);
    assert!(matches!(first, Err(WriteError::Rejected(ApplyRejection::Expired))), "{first:?}");
    let retried = write_result(expired(), Some("node 2 did not respond".to_owned()));
    assert!(matches!(retried, Err(WriteError::Unknown(_))), "{retried:?}");
    let stale = Outcome::Rejected(ApplyRejection::Stale { detail: "it changed".to_owned() });
    let retried = write_result(stale, Some("node 2 did not respond".to_owned()));
    assert!(matches!(retried, Err(WriteError::Rejected(_))), "the cached result: {retried:?}");
    let done = write_result(Outcome::Applied { version: 7 }, Some("node 2".to_owned()));
    assert_eq!(done.unwrap(), 7);
}

#[tokio::test]
async fn raft_panic_is_fatal() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(crate::Options {
        data_dir: dir.path().to_owned(),
        node: 1,
        members: [(1, "127.0.0.1:1".to_owned())].into(),
        listener: None,
        tls: None,
        timers: Timers::default(),
        secrets_keys: crate::SecretsKeys::default(),
        mutant: None,
    });
    let store = store.await.unwrap();
    let panics = store.raft_node().raft.with_raft_state(|_| panic!("injected panic"));
    assert!(panics.await.is_err());
    let reason = tokio::time::timeout(Duration::from_secs(30), store.failed()).await;
    assert!(reason.expect("the store should report a fatal error").contains("Raft has stopped"));
}
