//! The hard state: the latest vote, committed and purge records. The first frame of every segment
//! repeats them so that older segments can be deleted.

use super::record::Record;

/// Maximum size of each body: three protobuf integers, with headroom.
const MAX_BODY_BYTES: usize = 64;
/// Maximum size of all three records, including their headers.
pub(super) const MAX_STATE_BYTES: usize = 3 * (MAX_BODY_BYTES + 16);

#[derive(Debug, Default)]
pub(super) struct HardState {
    vote: Option<Vec<u8>>,
    committed: Option<Vec<u8>>,
    purged: Option<(u64, Vec<u8>)>,
}

impl HardState {
    pub(super) fn apply(&mut self, record: &Record<'_>) {
        match *record {
            Record::Vote(vote) => self.vote = Some(vote.to_vec()),
            Record::Committed(id) => self.committed = Some(id.to_vec()),
            Record::Purge { index, id } => self.purged = Some((index, id.to_vec())),
            Record::Append { .. } | Record::TruncateAfter { .. } | Record::Seal => {}
        }
    }

    /// Returns the encoded records and their count.
    pub(super) fn encode(&self) -> (Vec<u8>, u32) {
        let vote = self.vote.as_deref().map(Record::Vote);
        let committed = self.committed.as_deref().map(Record::Committed);
        let purged = self.purged.as_ref().map(|(index, id)| Record::Purge { index: *index, id });
        let mut out = Vec::new();
        let mut count = 0;
        for record in [vote, committed, purged].into_iter().flatten() {
            record.encode(&mut out);
            count += 1;
        }
        (out, count)
    }
}

/// Returns the body size and size limit of a hard state record, or `None` for other records.
pub(super) fn size_and_limit(record: &Record<'_>) -> Option<(usize, usize)> {
    match record {
        Record::Vote(body) | Record::Committed(body) | Record::Purge { id: body, .. } => {
            Some((body.len(), MAX_BODY_BYTES))
        }
        Record::Append { .. } | Record::TruncateAfter { .. } | Record::Seal => None,
    }
}
