//! Randomized crash tests: acknowledged records are never lost, and the log always reopens.

use super::super::disk::lossy::Fault;
use super::*;

/// Number of independent runs, each with its own disk.
const SEEDS: u64 = 1500;
/// Process starts per run.
const RESTARTS: usize = 12;

fn random_batch(random: &mut Random, contents: &Contents) -> Batch {
    let mut batch = Batch::default();
    let mut last = contents.last();
    for _ in 0..=random.below(6) {
        let body = random.bytes(8);
        match random.below(12) {
            0 => batch.push(Record::Vote(&body)),
            1 => batch.push(Record::Committed(&body)),
            2 => {
                let Some(index) = last.filter(|i| Some(*i) > contents.purged) else { continue };
                let floor = contents.purged.map_or(0, |i| i + 1);
                let keep = floor + random.below((index - floor) as usize + 1) as u64;
                last = keep.checked_sub(1).max(contents.purged);
                batch.push(Record::TruncateAfter { index: last });
            }
            3 if random.chance(30) => {
                let Some(index) = last else { continue };
                // Occasionally purge past the end, as after installing a snapshot.
                let index = if random.chance(20) { index + 5 } else { index.saturating_sub(3) };
                if Some(index) <= contents.purged {
                    continue;
                }
                batch.push(Record::Purge { index, id: &body });
                return batch;
            }
            _ => {
                let length = if random.chance(10) { 1500 } else { 200 };
                let index = last.map_or(0, |i| i + 1);
                let entry = random.below(length);
                batch.push(Record::Append { index, entry: &random.bytes(entry) });
                last = Some(index);
            }
        }
    }
    batch
}

/// Returns whether `found` is the acknowledged contents plus a prefix of the in-flight batch.
fn is_possible(found: &Contents, acked: &Contents, in_flight: &Batch) -> bool {
    let mut possible = acked.clone();
    if *found == possible {
        return true;
    }
    in_flight.records().any(|record| {
        possible.apply(&record);
        *found == possible
    })
}

fn run_crash_cycles(seed: u64, options: Options) {
    let mut random = Random(seed);
    let mut disk = LossyDisk::new(seed ^ 0xdead);
    let (mut acked, mut in_flight) = (Contents::default(), Batch::default());
    let mut must_exist = false;
    for restart in 0..RESTARTS {
        let fault = if random.chance(70) { Fault::PowerCut } else { Fault::Error };
        let faulty_start = random.chance(30);
        if faulty_start {
            disk.fail_after(random.below(10) as u64, fault);
        }
        match open(&disk, options, must_exist) {
            Ok((mut log, found)) => {
                assert!(
                    is_possible(&found, &acked, &in_flight),
                    "seed {seed}, restart {restart}: last {:?}, acked {:?}, in flight {} \
                     records",
                    found.last(),
                    acked.last(),
                    in_flight.len(),
                );
                (acked, in_flight, must_exist) = (found, Batch::default(), true);
                if !faulty_start {
                    disk.fail_after(random.below(60) as u64, fault);
                }
                for _ in 0..random.below(25) {
                    let next = random_batch(&mut random, &acked);
                    if log.commit(&next).is_err() {
                        in_flight = next;
                        let error = log.commit(&entry(0, 1)).map(drop);
                        assert!(matches!(error, Err(CommitError::Poisoned(_))), "seed {seed}");
                        break;
                    }
                    acked.apply_all(&next);
                }
            }
            Err(OpenError::Io { .. }) if faulty_start => {}
            Err(error) => panic!("seed {seed}, restart {restart}: failed to open: {error}"),
        }
        disk = if random.chance(75) { disk.power_cycle() } else { disk.process_killed() };
    }
}

#[test]
fn acknowledged_records_survive_crashes() {
    for seed in seeds(SEEDS) {
        run_crash_cycles(seed, SMALL);
    }
}

#[test]
fn acknowledged_records_survive_crashes_with_preallocation() {
    for seed in seeds(SEEDS / 4) {
        run_crash_cycles(seed, Options { preallocate: true, ..SMALL });
    }
}

/// The tests above are vacuous unless the disk really loses unsynced data.
#[test]
fn lossy_disk_loses_unsynced_writes() {
    let lost = (0..20).filter(|seed| {
        let disk = LossyDisk::new(*seed);
        let file = disk.create("a").unwrap();
        disk.sync_dir().unwrap();
        file.write_at(&[1; 4096], 0).unwrap();
        disk.power_cycle().read("a").unwrap() != [1; 4096]
    });
    assert!(lost.count() > 10);
}

#[test]
fn rejects_corruption_in_acknowledged_frames() {
    for seed in 0..100 {
        let mut random = Random(seed);
        let (disk, log) = log_with_entries(4 + random.below(20) as u64, 1 + random.below(900));
        drop(log);
        // Pick any byte of any frame except the last.
        let names = disk.list().unwrap();
        let mut spans: Vec<_> = names
            .iter()
            .filter(|name| segment::parse_seq(name).is_some())
            .flat_map(|name| frames(&disk, name).into_iter().map(move |f| (name, f)))
            .collect();
        spans.pop();
        let (name, (start, frame)) = &spans[random.below(spans.len())];
        let offset = start + random.below(frame.end - start);
        let zeroed = random.chance(30);
        disk.tamper(name, |bytes| {
            if zeroed {
                bytes[*start..frame.end].fill(0);
            } else {
                bytes[offset] ^= 1 << random.below(8);
            }
        });
        let error = open(&disk, SMALL, true).map(|(_, contents)| contents.last());
        assert!(
            matches!(error, Err(OpenError::Corrupt { .. })),
            "seed {seed}: {name} at {offset}: {error:?}"
        );
    }
}
