//! The rolling scan of the consistency check. The state is divided into a fixed number of *slices*,
//! and each scan hashes a few of them. The leader chooses the slices and the log index, and every
//! member hashes these slices of its own state at that index.

use super::wire::{ScanRequest, ScanResult};
use crate::env::{Env, run_blocking};
use crate::limits::{RECENT_SCANS_MAX, SLICES_PER_SCAN_MAX};
use crate::raft::SharedState;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use yard_common::id::LogIndex;
use yard_core::state::HashSchema;

/// The results of this member's latest scans. Clones share one list.
#[derive(Clone, Default)]
pub(super) struct RecentScans(Arc<Mutex<VecDeque<ScanResult>>>);

impl RecentScans {
    /// A copy of the results, oldest first.
    pub(super) fn to_vec(&self) -> Vec<ScanResult> {
        self.0.lock().iter().cloned().collect()
    }

    fn push(&self, result: ScanResult) {
        let mut scans = self.0.lock();
        scans.push_back(result);
        while scans.len() > RECENT_SCANS_MAX {
            scans.pop_front();
        }
    }
}

/// Runs the requested scans on a blocking thread, until `stop` is cancelled.
pub(super) async fn run(
    shared_state: SharedState,
    env: Arc<dyn Env>,
    recent_scans: RecentScans,
    stop: CancellationToken,
) {
    loop {
        let (request, state) = tokio::select! {
            () = stop.cancelled() => return,
            scan_input = shared_state.next_ready_scan() => scan_input,
        };
        // The hash schema defines how the state is hashed at a feature level. Skip a request that
        // does not fit this state's schema, since the result could not be compared.
        if !request.is_valid_for(state.schema()) {
            continue;
        }
        let hash_slices = move || {
            let hashes = (request.first_slice..request.end_slice)
                .map(|slice| state.slice_hash(slice))
                .collect();
            Ok::<_, std::io::Error>(ScanResult { request, hashes })
        };
        match run_blocking(&*env, hash_slices).await {
            Ok(result) => recent_scans.push(result),
            Err(error) => tracing::debug!(%error, "consistency scan interrupted"),
        }
    }
}

/// The leader's position in its rotation through all slices.
#[derive(Debug, Default)]
pub(super) struct ScanRotation {
    /// The first slice of the current request.
    first_slice: u16,
    /// The applied index at the time of the previous request.
    previous_applied_index: Option<LogIndex>,
    previous_request: Option<ScanRequest>,
}

impl ScanRotation {
    /// Returns the next scan request, and records it as the previous one. The same slices are
    /// requested again until `completed_scans` has the result of the previous request.
    ///
    /// While the log grows, the request names an index ahead of `applied_index`, so that other
    /// members can receive the request before they apply that entry.
    pub(super) fn advance_to_next_request(
        &mut self,
        applied_index: LogIndex,
        schema: HashSchema,
        completed_scans: &[ScanResult],
    ) -> ScanRequest {
        let is_previous_complete = self
            .previous_request
            .is_some_and(|previous| completed_scans.iter().any(|scan| scan.request == previous));
        if is_previous_complete {
            self.first_slice =
                self.previous_request.map_or(0, |previous| previous.end_slice % schema.slice_count);
        }
        let new_entry_count = self
            .previous_applied_index
            .map_or(0, |previous_index| applied_index.0.saturating_sub(previous_index.0));
        self.previous_applied_index = Some(applied_index);
        // Aim ahead by a quarter of the log's growth since the previous request.
        let scan_index = LogIndex(applied_index.0 + new_entry_count / 4);
        let end_slice = schema.slice_count.min(self.first_slice + SLICES_PER_SCAN_MAX);
        let request = ScanRequest {
            index: scan_index,
            first_slice: self.first_slice,
            end_slice,
            schema_number: schema.number,
        };
        self.previous_request = Some(request);
        request
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_covers_every_slice_in_order() {
        let mut rotation = ScanRotation::default();
        let schema = HashSchema { number: 1, slice_count: 99 };
        let mut scanned_slices = Vec::new();
        let mut scans = Vec::new();
        while scanned_slices.last() != Some(&98) {
            let request = rotation.advance_to_next_request(LogIndex(5), schema, &scans);
            assert!(request.is_valid_for(schema) && request.index == LogIndex(5), "{request:?}");
            let repeated_request = rotation.advance_to_next_request(LogIndex(5), schema, &[]);
            assert_eq!(repeated_request, request, "an incomplete scan is requested again");
            scanned_slices.extend(request.first_slice..request.end_slice);
            scans = vec![ScanResult { request, hashes: Vec::new() }];
        }
        assert_eq!(scanned_slices, (0..99).collect::<Vec<_>>());
        assert_eq!(
            rotation.advance_to_next_request(LogIndex(5), schema, &scans).first_slice,
            0,
            "the rotation wraps around"
        );
    }

    #[test]
    fn growing_log_is_scanned_ahead_of_the_applied_index() {
        let mut rotation = ScanRotation::default();
        let schema = HashSchema { number: 1, slice_count: 99 };
        let mut next_request = |index, scans: &[ScanResult]| {
            rotation.advance_to_next_request(LogIndex(index), schema, scans)
        };
        assert_eq!(next_request(100, &[]).index, LogIndex(100));
        assert_eq!(next_request(1_100, &[]).index, LogIndex(1_350));
        assert_eq!(next_request(1_100, &[]).index, LogIndex(1_100));
    }
}
