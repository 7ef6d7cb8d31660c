//! Tests for history recovery, backfill and retention.

use super::*;

fn files(path: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(path).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { files.extend(self::files(&path)) } else { files.push(path) }
    }
    files.sort();
    files
}

type Corruption = Box<dyn Fn(&Path)>;

#[tokio::test]
async fn rebuilds_lost_or_corrupt_history_from_log() {
    let flip = |path: &Path, i: usize| {
        let mut bytes = fs::read(path).unwrap();
        let i = i.min(bytes.len().saturating_sub(1));
        if let Some(byte) = bytes.get_mut(i) {
            *byte ^= 0x41;
        }
        fs::write(path, bytes).unwrap();
    };
    let corruptions: Vec<Corruption> = vec![
        Box::new(|path| fs::remove_dir_all(path).unwrap()),
        Box::new(|path| {
            for file in files(path) {
                let length = fs::metadata(&file).unwrap().len();
                fs::OpenOptions::new().write(true).open(file).unwrap().set_len(length / 3).unwrap();
            }
        }),
        Box::new(move |path| files(path).iter().for_each(|file| flip(file, 3))),
        Box::new(move |path| files(path).iter().for_each(|file| flip(file, 60))),
        Box::new(move |path| files(path).iter().for_each(|file| flip(file, 4_000))),
        Box::new(|path| files(path).iter().for_each(|file| fs::write(file, "nonsense").unwrap())),
    ];
    for (i, corruption) in corruptions.iter().enumerate() {
        let mut fixture = Fixture::new(8);
        for step in 0..60u8 {
            fixture.apply(&Step::Put(step, step / 3, step));
            fixture.apply(&Step::Batch(step, step / 2, step));
        }
        fixture.assert_matches_log(0).await;
        fixture.restart(corruption);
        // Corruption missed at open is detected by a reader, which gets a retryable error.
        let version = fixture.machine.snapshot().version();
        let read_all = async || {
            fixture.history.wait_for_version(version).await?;
            fixture.history.page(Filter::default(), None, 1_000).await
        };
        let timeout = std::time::Duration::from_secs(60);
        let page =
            higuma_testkit::poll_until("the rebuild", timeout, read_all, Result::is_ok).await;
        page.unwrap().unwrap();
        fixture.assert_matches_log(0).await;
        let quarantined = fs::read_dir(fixture.dir.path()).unwrap().count() - 1;
        assert!(quarantined <= 2, "corruption {i}: {quarantined} databases quarantined");
    }
}

#[tokio::test]
async fn waits_for_locked_database_instead_of_replacing_it() {
    let mut fixture = Fixture::new(8);
    fixture.apply(&Step::Put(0, 1, 2));
    fixture.assert_matches_log(0).await;

    // A slow reader keeps the database open while the writer reopens it.
    let reader = fixture.history.shared.lock().db.clone();
    fixture.restart(|_| {});
    let has_tried = async || {
        let state = fixture.history.shared.lock();
        state.failure.is_some() || state.db.is_some()
    };
    let timeout = std::time::Duration::from_secs(60);
    higuma_testkit::poll_until("an attempt to open", timeout, has_tried, |tried| *tried)
        .await
        .unwrap();
    drop(reader);

    fixture.assert_matches_log(0).await;
    let databases = fs::read_dir(fixture.dir.path()).unwrap().count();
    assert_eq!(databases, 1, "the database was quarantined");
}

#[test]
fn rebuild_does_not_block_shutdown() {
    let mut fixture = Fixture::new(64);
    (0..5).for_each(|i| fixture.apply(&Step::Put(0, 1, i)));
    let history =
        History::with_ring(fixture.dir.path().join("other"), CLUSTER, Ring::bounded(1, 1));
    // Block the rebuild while it loads its base state.
    let guard = fixture.base.lock().unwrap();
    let source = Box::new(TestSource { log: fixture.log.clone(), base: fixture.base.clone() });
    let writer = HistoryWriter::start(&history, source).unwrap();
    let changes = fixture.changes.iter().map(|change| (log_id(1, change.version), change.clone()));
    let last = fixture.changes.last().unwrap().version;
    history.record_applied(changes, Mark { last: log_id(1, last), version: last }, 0);
    let (done_tx, done_rx) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        writer.join();
        done_tx.send(()).unwrap();
    });
    while !history.shared.lock().stopping {
        std::thread::yield_now();
    }
    drop(guard);
    done_rx.recv_timeout(std::time::Duration::from_secs(30)).expect("the writer should stop");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn backfills_history_from_peer(
        steps in proptest::collection::vec(step(), 1..40),
        later in proptest::collection::vec(step(), 0..5),
        compacted in 0..30u64,
        batch_size in 1..9usize,
    ) {
        runtime().block_on(async {
            let (mut old, mut new) = (Fixture::new(100), Fixture::new(100));
            steps.iter().for_each(|step| old.apply(step));
            let snapshot_version = old.machine.snapshot().version();
            let compacted = compacted.min(snapshot_version);
            old.command(codec::encode_compact(compacted).unwrap());
            new.install_snapshot_from(&old);
            for step in &later {
                old.apply(step);
                new.apply(step);
            }
            new.history.wait_for_version(new.machine.snapshot().version()).await.unwrap();
            while let Some(until) = new.history.missing_until() {
                let backfill = old.history.read_backfill(until, batch_size).await.unwrap();
                let decoded = Backfill::from_proto(until, (&backfill).into()).unwrap();
                assert_eq!(decoded, backfill);
                assert!(new.history.apply_backfill(decoded).await, "{backfill:?}");
            }
            new.assert_matches_log(compacted).await;
            assert_eq!(new.history.compacted(), compacted);
        });
    }
}

#[tokio::test]
async fn history_starts_at_snapshot_without_earlier_log() {
    let mut fixture = Fixture::new(8);
    for step in 0..30u8 {
        fixture.apply(&Step::Put(step, step / 2, step));
    }
    fixture.assert_matches_log(0).await;
    fixture.writer.take().unwrap().join();
    // The log starts after a snapshot, and the history database is lost.
    let (base, machine) =
        (fixture.log.lock().unwrap().last().unwrap().log_id, fixture.machine.clone());
    fixture.log.lock().unwrap().clear();
    *fixture.base.lock().unwrap() = Some((base, machine));
    fs::remove_dir_all(fixture.path()).unwrap();
    fixture.start();
    let version = fixture.machine.snapshot().version();
    fixture.history.reset_to(Mark { last: base, version }, 0);
    fixture.history.wait_for_version(version).await.unwrap();
    assert_eq!(fixture.history.compacted(), version);
    fixture.assert_matches_log(version).await;
    let watch = fixture.history.watch(version - 1, Filter::default()).map(drop);
    assert_eq!(watch, Err(HistoryError::Compacted { compacted: version }));
}

#[tokio::test]
async fn discards_history_that_diverges_from_log() {
    let mut fixture = Fixture::new(64);
    (0..9).for_each(|i| fixture.apply(&Step::Put(0, 1, i)));
    fixture.assert_matches_log(0).await;
    // The tail of the log was lost and replaced with other entries.
    fixture.restart(|_| {});
    fixture.log.lock().unwrap().truncate(5);
    for entry in &mut fixture.log.lock().unwrap()[3..] {
        entry.log_id = log_id(2, entry.log_id.index);
    }
    let log = fixture.log.clone();
    fixture.restart(|_| {});
    let indexes: Vec<_> = log.lock().unwrap().iter().map(|entry| entry.log_id.index).collect();
    let last = *indexes.last().unwrap();
    fixture.changes.truncate(usize::try_from(last).unwrap());
    fixture.states.truncate(usize::try_from(last).unwrap());
    fixture.machine = Machine::new(CLUSTER);
    fixture.machine.begin_term(1, 0, 5);
    for entry in &fixture.log.lock().unwrap()[1..] {
        if let Payload::Command(command) = &entry.payload {
            apply_command(&mut fixture.machine, entry.log_id.index, &command.0).unwrap();
        }
    }
    let read_page = async || fixture.history.page(Filter::default(), None, 100).await;
    let is_rebuilt = |page: &Result<Page, HistoryError>| {
        page.as_ref().is_ok_and(|page| page.changes.iter().all(|change| change.version <= last))
    };
    let timeout = std::time::Duration::from_secs(20);
    higuma_testkit::poll_until("the rebuild", timeout, read_page, is_rebuilt)
        .await
        .unwrap()
        .unwrap();
    fixture.assert_matches_log(0).await;
}

#[tokio::test]
async fn compacts_by_age_and_size() {
    let mut fixture = Fixture::new(64);
    for i in 0..40 {
        fixture.apply(&Step::Batch(0, 1, i));
    }
    fixture.assert_matches_log(0).await;
    let second = std::time::Duration::from_secs(1);
    let target = async |age: u32, bytes: u64, now: i64| {
        fixture
            .history
            .compaction_target(RetentionLimits { age: second * age, bytes }, Timestamp(now))
            .await
    };
    assert_eq!(target(100, u64::MAX, 41_000).await, None);
    // Version 10 was written at 10 s.
    assert_eq!(target(31, u64::MAX, 41_000).await, Some(10));
    let by_size = target(100, 4_000_000, 41_000).await.expect("8 MB should exceed the 4 MB limit");
    assert!((20..40).contains(&by_size), "{by_size}");
}

#[tokio::test]
async fn reports_unrecorded_kind_and_future_version() {
    let mut fixture = Fixture::new(8);
    fixture.apply(&Step::Put(0, 1, 1));
    fixture.history.wait_for_version(1).await.unwrap();
    let proxy = Key::new(Kind::Dataplane, "even", "web");
    let error = fixture.history.at(&proxy, 1).await.unwrap_err();
    let expected =
        "history is not recorded for Dataplane, only for Mesh, Zone, TrafficPermission, ";
    assert!(error.to_string().starts_with(expected), "{error}");
    let future = fixture.history.at(&key(0, 1), 9).await;
    assert_eq!(future, Err(HistoryError::FutureVersion { current: 1, requested: 9 }));
    assert_eq!(fixture.history.version_at(Timestamp(999)).await, Ok(0));
    assert_eq!(fixture.history.version_at(Timestamp(1_000)).await, Ok(1));
    let change = fixture.read_all(Filter::default()).await.remove(0);
    assert_eq!(change.origin.reason.as_deref(), Some("step 1"));
    assert_eq!((change.origin.actor.as_deref(), change.origin.node), (Some("tester"), 3));
}
