//! Tests that inject a fault at each step of rotation and purging.

use super::super::disk::lossy::Fault;
use super::*;

/// Repetitions per step. Each uses a different seed, so a power cut loses different data.
const CYCLES: u64 = 8;

fn segments(disk: &LossyDisk) -> Vec<u64> {
    disk.list().unwrap().iter().filter_map(|name| segment::parse_seq(name)).collect()
}

/// Returns a log that rotates on the next 300-byte entry, and that entry's index.
fn about_to_rotate(seed: u64) -> (LossyDisk, Log<LossyDisk>, u64) {
    let disk = LossyDisk::new(seed);
    let (mut log, _) = open(&disk, SMALL, false).unwrap();
    log.commit(&batch(&[Record::Vote(b"vote"), Record::Committed(b"committed")])).unwrap();
    let mut index = 0;
    loop {
        let next = entry(index, 300);
        if log.plan(&next).unwrap().iter().any(|planned| planned.rotate) {
            return (disk, log, index);
        }
        log.commit(&next).unwrap();
        index += 1;
    }
}

fn rotation_operations() -> u64 {
    let (disk, mut log, index) = about_to_rotate(0);
    let before = disk.operations();
    log.commit(&entry(index, 300)).unwrap();
    disk.operations() - before
}

#[test]
fn rotation_survives_fault_at_each_step() {
    let steps = rotation_operations();
    assert!(
        steps >= 9,
        "create, zeros, sync, header, sync, rename, names, seal, sync, frame, sync"
    );
    for (step, cycle) in (0..steps).flat_map(|step| (0..CYCLES).map(move |c| (step, c))) {
        for fault in [Fault::PowerCut, Fault::Error] {
            let context = format!("{fault:?} at step {step}, cycle {cycle}");
            let (disk, mut log, index) = about_to_rotate(cycle);
            disk.fail_after(step, fault);
            let error = log.commit(&entry(index, 300)).unwrap_err();
            assert!(matches!(error, CommitError::Io { .. }), "{context}: {error}");
            drop(log);
            // Half of the cycles only kill the process, so unsynced data stays visible.
            let disk = if cycle % 2 == 0 { disk.power_cycle() } else { disk.process_killed() };
            let (mut log, contents) = reopen(&disk);
            let last = contents.last().unwrap();
            assert!(last == index - 1 || last == index, "{context}: {last}");
            assert_eq!(contents.vote.as_deref(), Some(&b"vote"[..]), "{context}");
            for next in last + 1..last + 12 {
                log.commit(&entry(next, 300)).unwrap();
            }
            drop(log);
            let (_, contents) = reopen(&disk.power_cycle());
            assert_eq!(contents.last(), Some(last + 11), "{context}");
            assert_eq!(contents.entries.len() as u64, last + 12, "{context}");
            assert_eq!(contents.committed.as_deref(), Some(&b"committed"[..]), "{context}");
        }
    }
}

#[test]
fn batch_starts_new_segment_on_request() {
    let (disk, mut log) = log_with_entries(2, 100);
    let split_batch = |index| {
        let bytes = [7; 100];
        let mut second = Batch::default();
        second.begin_segment();
        second.push(Record::Append { index: index + 1, entry: &bytes });
        let mut first = entry(index, 100);
        first.append(second);
        first
    };
    log.commit(&split_batch(2)).unwrap();
    assert_eq!(segments(&disk), [1, 2]);
    log.commit(&batch(&[Record::Purge { index: 2, id: b"2" }])).unwrap();
    assert_eq!(segments(&disk), [2], "the previous segment should be deleted once purged");
    log.commit(&split_batch(4)).unwrap();
    assert_eq!(segments(&disk), [2, 3]);
    drop(log);
    let (_, contents) = reopen(&disk);
    assert_eq!(contents.entries.keys().copied().collect::<Vec<_>>(), [3, 4, 5]);
}

#[test]
fn recovery_survives_fault_at_each_step() {
    let torn = || {
        let (disk, mut log, index) = about_to_rotate(5);
        // Fail after the successor is created but before the seal is written.
        disk.fail_after(7, Fault::PowerCut);
        log.commit(&entry(index, 300)).unwrap_err();
        drop(log);
        (disk.process_killed(), index - 1)
    };
    let (disk, last) = torn();
    assert_eq!(segments(&disk), [1, 2]);
    assert_eq!(reopen(&disk).1.last(), Some(last));
    let steps = disk.operations();
    assert!(steps >= 4, "remove, rewrite, sync, names");
    for step in 0..steps {
        let (disk, last) = torn();
        disk.fail_after(step, Fault::PowerCut);
        assert!(matches!(open_error(&disk), OpenError::Io { .. }), "step {step}");
        assert_eq!(reopen(&disk.power_cycle()).1.last(), Some(last), "step {step}");
    }
}

#[test]
fn rejects_unsealed_segment_followed_by_data() {
    let (disk, log) = log_with_entries(12, 300);
    drop(log);
    let (seal, frame) = frames(&disk, &segment::name(1)).pop().unwrap();
    disk.tamper(&segment::name(1), |bytes| bytes[seal..frame.end].fill(0));
    let error = open_error(&disk).to_string();
    assert!(error.contains("and later segments contain data"), "{error}");
}

/// The seal and the preceding frame are lost. The empty successor's frame number reveals this.
#[test]
fn rejects_unsealed_segment_with_lost_frame() {
    let (disk, log) = log_with_entries(12, 300);
    drop(log);
    disk.remove(&segment::name(3)).unwrap();
    disk.tamper(&segment::name(2), |bytes| bytes[segment::FIRST_FRAME_OFFSET..].fill(0));
    let mut last = frames(&disk, &segment::name(1));
    let seal = last.pop().unwrap().1.end;
    let (start, _) = last.pop().unwrap();
    disk.tamper(&segment::name(1), |bytes| bytes[start..seal].fill(0));
    assert!(matches!(open_error(&disk), OpenError::Corrupt { .. }));
}

/// After a failed sync the pages are marked clean: readable until a reboot, but not on disk.
#[test]
fn recovered_records_are_durable_after_failed_sync() {
    for cycle in 0..CYCLES {
        let disk = LossyDisk::new(cycle);
        let (mut log, _) = open(&disk, SMALL, false).unwrap();
        log.commit(&entry(0, 100)).unwrap();
        disk.fail_after(1, Fault::Error);
        let error = log.commit(&entry(1, 100)).unwrap_err().to_string();
        let expected =
            "failed to sync /lossy/0000000000000001.wal: input/output error. Acknowledged";
        assert!(error.starts_with(expected), "{error}");
        drop(log);
        let disk = disk.process_killed();
        let (log, contents) = reopen(&disk);
        assert_eq!(contents.last(), Some(1));
        drop(log);
        assert_eq!(reopen(&disk.power_cycle()).1.last(), Some(1), "cycle {cycle}");
    }
}

#[test]
fn purge_deletes_only_fully_purged_segments() {
    let (disk, mut log) = log_with_entries(20, 300);
    log.commit(&batch(&[Record::Vote(b"v")])).unwrap();
    let before = segments(&disk);
    log.commit(&batch(&[Record::Purge { index: 10, id: b"ten" }])).unwrap();
    let after = segments(&disk);
    assert!(after[0] > 1 && after.len() < before.len(), "{before:?} {after:?}");
    drop(log);
    let (_, contents) = reopen(&disk.power_cycle());
    assert_eq!(contents.purged, Some(10));
    assert_eq!(contents.entries.keys().copied().collect::<Vec<_>>(), (11..20).collect::<Vec<_>>());
    assert_eq!(contents.vote.as_deref(), Some(&b"v"[..]));
}

#[test]
fn deletes_segments_only_after_purge_is_durable() {
    let (disk, mut log) = log_with_entries(20, 300);
    let before = segments(&disk);
    // The write succeeds but its sync fails.
    disk.fail_after(1, Fault::Error);
    log.commit(&batch(&[Record::Purge { index: 10, id: b"ten" }])).unwrap_err();
    assert_eq!(segments(&disk), before);
    drop(log);
    assert_eq!(reopen(&disk.power_cycle()).1.entries.len(), 20);
}

#[test]
fn purge_survives_power_cut_at_each_step() {
    for (step, cycle) in (0..8).flat_map(|step| (0..CYCLES).map(move |cycle| (step, cycle))) {
        let disk = LossyDisk::new(cycle);
        let (mut log, _) = open(&disk, SMALL, false).unwrap();
        (0..20).for_each(|index| drop(log.commit(&entry(index, 300)).unwrap()));
        disk.fail_after(step, Fault::PowerCut);
        let purged = log.commit(&batch(&[Record::Purge { index: 15, id: b"id" }]));
        drop(log);
        let (_, contents) = reopen(&disk.power_cycle());
        assert_eq!(contents.last(), Some(19), "step {step}, cycle {cycle}");
        let first = contents.entries.keys().next().copied();
        assert!(first == Some(16) || (first == Some(0) && purged.is_err()), "{first:?}");
    }
}

/// A missing first segment is corruption unless a purge record covers it.
#[test]
fn detects_manually_deleted_oldest_segment() {
    let (disk, mut log) = log_with_entries(20, 300);
    log.commit(&batch(&[Record::Purge { index: 6, id: b"six" }])).unwrap();
    drop(log);
    let oldest = segments(&disk)[0];
    disk.remove(&segment::name(oldest)).unwrap();
    assert!(matches!(open_error(&disk), OpenError::Missing { .. }));
}
