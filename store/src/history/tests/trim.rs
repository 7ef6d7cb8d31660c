//! One mesh's changes are removed without those of another.

use super::*;

fn in_mesh(name: &str) -> Filter {
    Filter { mesh: Some(name.to_owned()), ..Filter::default() }
}

/// Checks the retained changes and values of a mesh against the log.
async fn assert_complete_above(fixture: &Fixture, mesh_index: u8, compacted: u64) {
    let filter = in_mesh(mesh(mesh_index));
    let retained = fixture.changes.iter().rev().filter(|change| change.version > compacted);
    let expected = Vec::from_iter(retained.filter_map(|change| filter.narrow(change)));
    assert!(fixture.read_all(filter).await == expected);

    for state in &fixture.states {
        let key = key(mesh_index, 0);
        let expected = if state.version() < compacted {
            Err(HistoryError::Compacted { compacted })
        } else {
            Ok(state.get(&key).cloned())
        };
        assert!(fixture.history.at(&key, state.version()).await == expected);
    }
}

#[tokio::test]
async fn busy_mesh_loses_only_its_own_changes() {
    let mut fixture = Fixture::new(64);
    for value in 0..40 {
        fixture.apply(&Step::Batch(0, 0, value));
    }
    assert_complete_above(&fixture, 0, 0).await;

    let limits = RetentionLimits { age: std::time::Duration::MAX, bytes: 2 << 20 };
    assert!(fixture.history.compaction_target(limits, Timestamp(0)).await.is_some());
    fixture.history.trim(limits).await;
    assert_eq!(fixture.history.compaction_target(limits, Timestamp(0)).await, None);

    let compacted = fixture.history.compacted();
    assert_complete_above(&fixture, 0, compacted).await;
    assert_complete_above(&fixture, 1, 0).await;
    assert_eq!(fixture.history.diff(1, 40, in_mesh("odd")).await.unwrap().len(), 1);
    assert_eq!(
        fixture.history.diff(1, 40, Filter::default()).await,
        Err(HistoryError::Compacted { compacted })
    );
}

#[tokio::test]
async fn many_busy_meshes_compact_no_other_mesh() {
    let mut fixture = Fixture::new(64);
    fixture.apply(&Step::Put(1, 0, 0));
    for value in 0..4 {
        for mesh in 0..16 {
            fixture.apply(&Step::Tenant { mesh, value });
        }
    }
    assert_complete_above(&fixture, 1, 0).await;

    let limits = RetentionLimits { age: std::time::Duration::MAX, bytes: 2 << 20 };
    assert!(fixture.history.compaction_target(limits, Timestamp(0)).await.is_some());
    let for_compaction = fixture.history.trim(limits).await;
    assert_eq!(fixture.history.compaction_target(for_compaction, Timestamp(0)).await, None);
    assert_complete_above(&fixture, 1, 0).await;
}

#[tokio::test]
async fn writes_that_outrun_a_trim_compact_no_other_mesh() {
    let mut fixture = Fixture::new(64);
    let limits = RetentionLimits { age: std::time::Duration::MAX, bytes: 2 << 20 };
    let mut for_compaction = limits;
    for value in 0..52 {
        fixture.apply(&Step::Batch(0, 0, value));
        if value == 40 {
            assert_complete_above(&fixture, 1, 0).await;
            for_compaction = fixture.history.trim(limits).await;
        }
    }

    assert_complete_above(&fixture, 1, 0).await;
    assert!(fixture.history.compaction_target(limits, Timestamp(0)).await.is_some());
    assert_eq!(fixture.history.compaction_target(for_compaction, Timestamp(0)).await, None);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn trimmed_history_matches_log(rounds in prop::collection::vec(prop::collection::vec(step(), 1..20), 2)) {
        runtime().block_on(async {
            let mut fixture = Fixture::new(64);
            let mut compacted = 0;
            for steps in &rounds {
                for step in steps {
                    fixture.apply(step);
                }
                assert_complete_above(&fixture, 0, compacted).await;

                let until = fixture.machine.snapshot().version() - steps.len() as u64 / 4;
                fixture.history.apply_trims(vec![Trim { mesh: mesh(0).to_owned(), until }]).await;
                compacted = fixture.history.compacted();
                fixture.restart(|_| {});
                assert_complete_above(&fixture, 0, compacted).await;
                assert_complete_above(&fixture, 1, 0).await;
            }
        });
    }
}
