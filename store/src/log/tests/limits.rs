//! Tests for size limits and batch validation.

use super::super::disk::lossy::Fault;
use super::*;

#[test]
fn rejects_oversized_record_before_writing() {
    let (disk, mut log) = log_with_entries(1, 10);
    let before = disk.operations();
    let mut large = entry(1, 10);
    large.append(entry(2, 4000));
    let error = log.commit(&large).unwrap_err().to_string();
    assert_eq!(error, "a record of 4013 bytes exceeds the log's limit of 1680 bytes");
    let vote = log.commit(&batch(&[Record::Vote(&[1; 65])])).unwrap_err();
    assert!(matches!(vote, CommitError::TooLarge { bytes: 65, limit: 64 }), "{vote}");
    assert_eq!(disk.operations(), before);
    log.commit(&entry(1, 1680 - 13)).unwrap();
    drop(log);
    assert_eq!(reopen(&disk.power_cycle()).1.last(), Some(1));
}

#[test]
fn splits_large_batch_into_synced_frames() {
    let (disk, mut log) = log_with_entries(0, 0);
    let mut long = batch(&[Record::Vote(&[1; 64])]);
    (0..20).for_each(|index| long.append(entry(index, 500)));
    let written = log.commit(&long).unwrap();
    assert!(written.syncs.len() >= 7, "{written:?}");
    drop(log);
    let (_, contents) = reopen(&disk.power_cycle());
    assert_eq!((contents.entries.len(), contents.last()), (20, Some(19)));
}

#[test]
fn rejects_batch_with_index_gap() {
    let (disk, mut log) = log_with_entries(3, 10);
    let before = disk.operations();
    let error = log.commit(&entry(5, 10)).unwrap_err().to_string();
    assert_eq!(error, "log indexes must be contiguous: expected entry 3, found 5");
    assert_eq!(disk.operations(), before);
    log.commit(&entry(3, 10)).unwrap();
}

#[test]
fn io_error_poisons_log() {
    for step in 0..2 {
        let (disk, mut log) = log_with_entries(3, 10);
        disk.fail_after(step, Fault::Error);
        let first = log.commit(&entry(3, 10)).unwrap_err();
        assert!(matches!(first, CommitError::Io { .. }), "{first}");
        let before = disk.operations();
        let second = log.commit(&entry(3, 10)).unwrap_err();
        assert_eq!(second.to_string(), format!("the log failed earlier: {first}"));
        assert_eq!(disk.operations(), before, "a poisoned log must not write");
    }
}

#[test]
fn segment_size_can_change_across_restarts() {
    let (disk, log) = log_with_entries(9, 300);
    drop(log);
    let options = Options { segment_bytes: 4096, ..SMALL };
    let (mut log, _) = open(&disk, options, true).unwrap();
    (9..40).for_each(|index| drop(log.commit(&entry(index, 300)).unwrap()));
    drop(log);
    let (_, contents) = open(&disk.power_cycle(), SMALL, true).unwrap();
    assert_eq!(contents.entries.len(), 40);
}
