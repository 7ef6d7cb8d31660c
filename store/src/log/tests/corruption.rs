//! Tests that recovery distinguishes torn writes from corruption.

use super::*;

fn name(seq: u64) -> String {
    segment::name(seq)
}

fn assert_corrupt(disk: &LossyDisk, offset: usize, context: &str) {
    match open(disk, SMALL, true) {
        Err(OpenError::Corrupt { .. }) => {}
        Err(error) => panic!("{context}, byte {offset}: unexpected error: {error}"),
        Ok((_, contents)) => panic!("{context}, byte {offset}: opened up to {:?}", contents.last()),
    }
}

/// A function that tears a frame like a power cut would.
type Tear<'a> = &'a dyn Fn(&mut Vec<u8>);

#[test]
fn zeroes_torn_tail_at_any_offset() {
    let (disk, log) = log_with_entries(3, 100);
    drop(log);
    let (start, frame) = frames(&disk, &name(1)).pop().unwrap();
    for cut in start..frame.end {
        let tears: [(&str, Tear<'_>); 3] = [
            ("the end is missing", &|bytes| bytes[cut..frame.end].fill(0)),
            ("the start is missing", &|bytes| bytes[start..=cut].fill(0)),
            ("garbage follows", &|bytes| bytes[cut..frame.end + 99].fill(0x5a)),
        ];
        for (case, tear) in tears {
            let torn = disk.fork();
            let before = torn.read(&name(1)).unwrap();
            torn.tamper(&name(1), |bytes| tear(bytes));
            let intact = torn.read(&name(1)).unwrap()[start..frame.end] == before[start..frame.end];
            let (mut log, contents) = reopen(&torn);
            let last = if intact { 2 } else { 1 };
            assert_eq!(contents.last(), Some(last), "{case} at byte {cut}");
            let end = if intact { frame.end } else { start };
            let rest = torn.read(&name(1)).unwrap();
            assert!(rest[end..].iter().all(|byte| *byte == 0), "{case} at byte {cut}: not zeroed");
            log.commit(&entry(last + 1, 300)).unwrap();
            drop(log);
            let last = last + 1;
            assert_eq!(reopen(&torn.power_cycle()).1.last(), Some(last), "{case} at byte {cut}");
        }
    }
}

#[test]
fn rejects_bit_flip_before_last_frame() {
    let (disk, log) = log_with_entries(12, 300);
    drop(log);
    let newest = *list_segments(&disk).last().unwrap();
    assert!(newest >= 3, "sealed segments are needed");
    for seq in 1..=newest {
        let mut spans = vec![(0, segment::FIRST_FRAME_OFFSET)];
        spans.extend(
            frames(&disk, &name(seq)).into_iter().map(|(offset, frame)| (offset, frame.end)),
        );
        if seq == newest {
            spans.pop();
        }
        for offset in spans.into_iter().flat_map(|(start, end)| start..end) {
            let flipped = disk.fork();
            flipped.tamper(&name(seq), |bytes| bytes[offset] ^= 1 << (offset % 8));
            assert_corrupt(&flipped, offset, &format!("segment {seq}"));
        }
    }
}

/// Bit rot in the last frame is indistinguishable from a torn write.
#[test]
fn drops_last_frame_on_bit_flip() {
    let (disk, log) = log_with_entries(3, 100);
    drop(log);
    let (start, frame) = frames(&disk, &name(1)).pop().unwrap();
    for offset in start..frame.end {
        let flipped = disk.fork();
        flipped.tamper(&name(1), |bytes| bytes[offset] ^= 1 << (offset % 8));
        assert_eq!(reopen(&flipped).1.last(), Some(1), "byte {offset}");
    }
}

fn list_segments(disk: &LossyDisk) -> Vec<u64> {
    disk.list().unwrap().iter().filter_map(|name| segment::parse_seq(name)).collect()
}

#[test]
fn rejects_missing_segment() {
    let (disk, log) = log_with_entries(20, 300);
    drop(log);
    let newest = *list_segments(&disk).last().unwrap();
    for seq in [1, 2, newest] {
        let missing = disk.fork();
        missing.remove(&name(seq)).unwrap();
        let error = open_error(&missing);
        let OpenError::Missing { path } = &error else { panic!("segment {seq}: {error}") };
        assert_eq!(*path, missing.path(&name(seq)));
    }
}

#[test]
fn rejects_deleted_log() {
    let disk = LossyDisk::new(1);
    let error = open_error(&disk).to_string();
    assert!(error.starts_with("the log is incomplete: /lossy/0000000000000001.wal"), "{error}");
}

#[test]
fn corruption_error_has_location_and_recovery_steps() {
    let (disk, log) = log_with_entries(3, 100);
    drop(log);
    disk.tamper(&name(1), |bytes| bytes[100] ^= 1);
    assert_eq!(
        open_error(&disk).to_string(),
        "the log is corrupt: /lossy/0000000000000001.wal at byte 64: invalid frame followed \
         by a valid one at byte 208. This is not a torn write: entries that this node \
         acknowledged are lost or altered. To rejoin: first replace this node in its cluster \
         (add a node with a new ID, wait until it has caught up, remove this one), and only \
         then delete this node's data directory"
    );
}

#[test]
fn rejects_truncated_segment() {
    let (disk, log) = log_with_entries(20, 300);
    drop(log);
    let newest = *list_segments(&disk).last().unwrap();
    for seq in [1, newest] {
        let short = disk.fork();
        short.tamper(&name(seq), |bytes| bytes.truncate(bytes.len() - 1));
        let error = open_error(&short).to_string();
        assert!(error.contains("the file is 2047 bytes long, expected 2048"), "{error}");
    }
}

/// Rewrites the header of segment 1 with a valid checksum.
fn rewrite_header(disk: &LossyDisk, change: impl FnOnce(&mut [u8])) {
    disk.tamper(&name(1), |bytes| {
        change(&mut bytes[..60]);
        let crc = crc32fast::hash(&bytes[..60]);
        bytes[60..64].copy_from_slice(&crc.to_le_bytes());
    });
}

#[test]
fn rejects_segment_of_another_node_or_cluster() {
    let (disk, log) = log_with_entries(1, 10);
    drop(log);
    let node = disk.fork();
    rewrite_header(&node, |header| header[48] = 9);
    assert_eq!(
        open_error(&node).to_string(),
        "/lossy/0000000000000001.wal belongs to node 9 of cluster \
         00000000000000000000000000c0ffee, but this is node 3 of cluster \
         00000000000000000000000000c0ffee. Start this process with its own data directory, \
         or restore the original file"
    );
    rewrite_header(&disk, |header| header[32] = 0);
    assert!(matches!(open_error(&disk), OpenError::WrongOwner { .. }));
}

#[test]
fn rejects_unsupported_format() {
    let (disk, log) = log_with_entries(1, 10);
    drop(log);
    rewrite_header(&disk, |header| header[8] = 2);
    assert_eq!(
        open_error(&disk).to_string(),
        "/lossy/0000000000000001.wal has format 2, but this binary supports format 1. Run \
         the version that wrote it"
    );
}

#[test]
fn rejects_unknown_record() {
    let (disk, log) = log_with_entries(2, 10);
    drop(log);
    let result = Log::open(disk.clone(), OWNER, SMALL, true, &mut |_| Err("odd".into()));
    let Err(error) = result else { panic!("opened") };
    assert!(
        error.to_string().contains("at byte 64 is intact but cannot be decoded (odd)"),
        "{error}"
    );
    // An unknown record kind in a frame with a valid checksum.
    let bytes = disk.read(&name(1)).unwrap();
    let header = SegmentHeader::decode(&bytes).unwrap();
    let mut frame = Vec::new();
    frame::encode(&mut frame, &header, 2, 1, (&[], &[77; 13]));
    let end = frames(&disk, &name(1)).pop().unwrap().1.end;
    disk.tamper(&name(1), |bytes| bytes[end..end + frame.len()].copy_from_slice(&frame));
    assert!(matches!(open_error(&disk), OpenError::UnknownRecord { .. }));
}

/// An entry may contain arbitrary bytes, including a copy of a log.
#[test]
fn torn_entry_containing_frames_is_not_corruption() {
    let (other, log) = log_with_entries(5, 20);
    drop(log);
    let image = other.read(&name(1)).unwrap()[..500].to_vec();
    let disk = LossyDisk::new(2);
    let (mut log, _) = open(&disk, SMALL, false).unwrap();
    log.commit(&batch(&[Record::Append { index: 0, entry: &image }])).unwrap();
    drop(log);
    disk.tamper(&name(1), |bytes| bytes[segment::FIRST_FRAME_OFFSET] ^= 1);
    assert_eq!(reopen(&disk).1.last(), None);
}
