//! Tests for the writer thread: group commit, ordering, failure and restart.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::timeout;

use super::*;
use crate::log::disk::lossy::Fault;
use crate::raft::types::Peer;

#[tokio::test]
async fn state_survives_power_cut() {
    let disk = LossyDisk::new(1);
    let (mut storage, writer) = start(&disk, false);
    let vote = Vote::new_committed(4, 2);
    storage.save_vote(&vote).await.unwrap();
    let peers = [1, 2].map(|id| (id, Peer { address: format!("h{id}:1") }));
    let membership = openraft::Membership::new(vec![[1, 2].into()], BTreeMap::from(peers));
    let members = Entry { log_id: log_id(1, 0), payload: Payload::Membership(membership.unwrap()) };
    let blank = Entry { log_id: log_id(2, 6), payload: Payload::Blank { nonce: 77 } };
    append_durably(&mut storage, vec![members.clone()]).await.unwrap();
    append_durably(&mut storage, (1..10).map(|i| command(i, 900)).collect()).await.unwrap();
    storage.truncate_after(Some(log_id(1, 5))).await.unwrap();
    storage.save_committed(Some(log_id(1, 5))).await.unwrap();
    append_durably(&mut storage, vec![blank.clone()]).await.unwrap();
    let written = entries(&mut storage).await;
    assert_eq!((&written[0], &written[6], written.len()), (&members, &blank, 7));
    let disk = disk.power_cycle();
    drop(storage);
    writer.join();

    let (mut storage, writer) = start(&disk, true);
    assert_eq!(entries(&mut storage).await, written);
    assert_eq!(storage.get_log_reader().await.read_vote().await.unwrap(), Some(vote));
    assert_eq!(storage.read_committed().await.unwrap(), Some(log_id(1, 5)));
    storage.purge(log_id(1, 3)).await.unwrap();
    drop(storage);
    writer.join();

    let (mut storage, writer) = start(&disk.power_cycle(), true);
    assert_eq!(entries(&mut storage).await, written[4..]);
    let state = storage.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, Some(log_id(1, 3)));
    assert_eq!(state.last_log_id, Some(log_id(2, 6)));
    drop(storage);
    writer.join();
}

#[tokio::test]
async fn queued_appends_share_one_sync() {
    let disk = LossyDisk::new(1);
    let (mut storage, writer) = start(&disk, false);
    let mut pending = Vec::new();
    {
        let _stall = disk.stall();
        for index in 0..50 {
            let (queued, synced) = append(&mut storage, vec![command(index, 10)]).await;
            queued.unwrap();
            pending.push(synced);
        }
    }
    for synced in pending {
        synced.await.unwrap().unwrap();
    }
    let counts = storage.counters().counts();
    assert_eq!(counts.entries, 50);
    assert!(counts.syncs.count() <= 2, "{counts:?}");
    assert!(counts.bytes > 500, "{counts:?}");
    drop(storage);
    writer.join();
}

#[tokio::test]
async fn commit_index_needs_no_sync_and_survives_clean_shutdown() {
    let disk = LossyDisk::new(1);
    let (mut storage, writer) = start(&disk, false);
    append_durably(&mut storage, vec![command(0, 10), command(1, 10)]).await.unwrap();
    let before = storage.counters().counts().syncs;
    storage.save_committed(Some(log_id(1, 1))).await.unwrap();
    assert_eq!(storage.counters().counts().syncs, before);
    drop(storage);
    writer.join();
    let (mut storage, _) = start(&disk.power_cycle(), true);
    assert_eq!(storage.read_committed().await.unwrap(), Some(log_id(1, 1)));
}

#[tokio::test]
async fn commit_index_is_not_persisted_before_its_entries() {
    let disk = LossyDisk::new(1);
    let (mut storage, writer) = start(&disk, false);
    append_durably(&mut storage, vec![command(0, 10)]).await.unwrap();
    // A leader's commit index can arrive before the entries.
    storage.save_committed(Some(log_id(1, 9))).await.unwrap();
    append_durably(&mut storage, vec![command(1, 10)]).await.unwrap();
    drop(storage);
    writer.join();
    let (mut storage, _) = start(&disk.power_cycle(), true);
    assert_eq!(storage.read_committed().await.unwrap(), None);
}

async fn wait_for_failure(failure: &mut Failure) -> Arc<str> {
    let result = timeout(Duration::from_secs(20), failure.wait_for(Option::is_some)).await;
    result.expect("the failure should be signaled").unwrap().clone().unwrap()
}

#[tokio::test]
async fn disk_error_fails_all_requests_and_is_fatal() {
    for fault in [Fault::Error, Fault::PowerCut] {
        for step in 0..2 {
            let disk = LossyDisk::new(1);
            let (mut storage, writer) = start(&disk, false);
            let mut failure = storage.failure();
            append_durably(&mut storage, vec![command(0, 10)]).await.unwrap();
            assert_eq!(*failure.borrow_and_update(), None);
            disk.fail_after(step, fault);
            let mut pending = Vec::new();
            for index in 1..20 {
                pending.push(append(&mut storage, vec![command(index, 10)]).await.1);
            }
            for synced in pending {
                let error = synced.await.expect("callback").unwrap_err();
                assert!(error.to_string().contains("input/output error"), "{error}");
            }
            let message = wait_for_failure(&mut failure).await;
            let action = ["write to", "sync"][step as usize];
            let reason =
                format!("failed to {action} /lossy/0000000000000001.wal: input/output error");
            assert!(message.starts_with(&reason), "{message}");
            let vote = storage.save_vote(&Vote::new(9, 1)).await.unwrap_err();
            assert_eq!(vote.to_string(), *message);
            assert_eq!(storage.get_log_reader().await.read_vote().await.unwrap(), None);
            let (queued, synced) = append(&mut storage, vec![command(20, 10)]).await;
            queued.unwrap_err();
            synced.await.expect("callback").unwrap_err();
            drop(storage);
            writer.join();
            let (mut storage, _) = start(&disk.power_cycle(), true);
            assert_eq!(entries(&mut storage).await[0], command(0, 10));
        }
    }
}

#[tokio::test]
async fn writer_panic_fails_requests_and_is_fatal() {
    let disk = LossyDisk::new(1);
    let (mut storage, writer) = start(&disk, false);
    let mut failure = storage.failure();
    disk.fail_after(0, Fault::Panic);
    let (_, synced) = append(&mut storage, vec![command(0, 10)]).await;
    synced.await.expect("callback").unwrap_err();
    assert_eq!(&*wait_for_failure(&mut failure).await, "the log writer panicked");
    assert!(append_durably(&mut storage, vec![command(1, 10)]).await.is_err());
    drop(storage);
    writer.join();
}

#[tokio::test]
async fn rejects_noncontiguous_or_oversized_entries() {
    let disk = LossyDisk::new(1);
    let (mut storage, writer) = start(&disk, false);
    append_durably(&mut storage, vec![command(0, 10)]).await.unwrap();
    for gap in [vec![command(2, 10)], vec![command(0, 10)], vec![command(1, 10), command(3, 10)]] {
        let (queued, synced) = append(&mut storage, gap).await;
        assert_eq!(queued.unwrap_err().kind(), io::ErrorKind::InvalidInput);
        synced.await.expect("callback").unwrap_err();
    }
    let large =
        append_durably(&mut storage, vec![command(1, MAX_LOG_ENTRY_BYTES)]).await.unwrap_err();
    assert!(large.to_string().starts_with("entry 1 of 21"), "{large}");
    append_durably(&mut storage, vec![command(1, 10)]).await.unwrap();
    assert_eq!(entries(&mut storage).await.len(), 2);
    drop(storage);
    writer.join();
}

#[tokio::test]
async fn replication_read_fits_in_one_message() {
    let mut cache = LogCache::default();
    cache.append((5..25).map(|index| command(index, 300 << 10)).collect());
    let batch = cache.read_limited(5, 25);
    assert_eq!((batch.len(), batch[0].log_id.index), (6, 5));
    assert_eq!(cache.read_limited(24, 25).len(), 1);
    assert_eq!(cache.read_limited(3, 5), []);
    assert_eq!(cache.read(..).len(), 20);
    cache.append(vec![command(25, 3 << 20)]);
    assert_eq!(cache.read_limited(25, 26).len(), 1, "at least one entry");
}

#[test]
fn unlocks_directory_after_writer_exits() {
    let temp = tempfile::tempdir().unwrap();
    let open = || LogStorage::open(&DataDir::lock(temp.path())?, OWNER, SMALL);
    for _ in 0..3 {
        let (storage, writer) = open().map_err(|e: OpenLogError| e.to_string()).unwrap();
        assert!(matches!(open(), Err(OpenLogError::DataDir(DataDirError::Locked { .. }))));
        drop(storage);
        writer.join();
    }
    std::fs::remove_dir_all(temp.path().join("log")).unwrap();
    let Err(error) = open() else { panic!("opened without its log") };
    assert!(error.to_string().starts_with("the log is incomplete: "), "{error}");
}

/// Simulates a crash after the snapshot file is installed but before the log is purged.
#[tokio::test]
async fn reconciles_log_with_snapshot_at_startup() {
    for (last, remaining) in [
        (log_id(2, 5), 0..0),  // conflicts with an entry: discard the rest
        (log_id(1, 5), 0..10), // matches an entry: keep the log
        (log_id(2, 20), 0..0), // past the end of the log
    ] {
        let disk = LossyDisk::new(1);
        let (mut storage, writer) = start(&disk, false);
        append_durably(&mut storage, (0..10).map(|i| command(i, 300)).collect()).await.unwrap();
        storage.reconcile_with_snapshot(last).await.unwrap();
        drop(storage);
        writer.join();
        let (mut storage, writer) = start(&disk.power_cycle(), true);
        let found: Vec<u64> = entries(&mut storage).await.iter().map(|e| e.log_id.index).collect();
        assert_eq!(found, remaining.clone().collect::<Vec<u64>>(), "{last}");
        let state = storage.get_log_state().await.unwrap();
        let expected_last = if remaining.is_empty() { last } else { log_id(1, 9) };
        assert_eq!(state.last_log_id, Some(expected_last));
        let next = Entry { log_id: log_id(3, expected_last.index + 1), ..command(0, 10) };
        append_durably(&mut storage, vec![next]).await.unwrap();
        drop(storage);
        writer.join();
    }
}

#[tokio::test]
async fn computes_payload_sizes_and_tail_start() {
    let (mut storage, writer) = start(&LossyDisk::new(1), false);
    let entries = (0..10).map(|index| command(index, 100)).collect();
    append_durably(&mut storage, entries).await.unwrap();
    let log = storage.reader();
    assert_eq!(log.payload_in(2..=4), 300);
    assert_eq!(log.payload_in(8..=99), 200);
    for (entries, bytes, before) in
        [(3, 1000, 6), (3, 300, 6), (3, 299, 7), (3, 99, 9), (20, 1000, 0)]
    {
        assert_eq!(log.tail_start(9, entries, bytes), before, "{entries} entries, {bytes} bytes");
    }
    drop((storage, log));
    writer.join();
}
