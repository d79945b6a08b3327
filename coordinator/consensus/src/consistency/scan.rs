//! The rolling scan, which hashes the state a few slices (fixed parts) at a time. The leader
//! chooses the slices and the log index, and every member hashes them in its own state at that
//! index.

use super::wire::{ScanRequest, ScanResult};
use crate::env::{Env, run_blocking};
use crate::limits::{SCANS_KEPT_MAX, SLICES_PER_SCAN_MAX};
use crate::raft::Shared;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio_util::sync::CancellationToken;
use yard_common::id::LogIndex;
use yard_core::state::Schema;

/// The results of this member's latest scans. Clones share one list.
#[derive(Clone, Default)]
pub(super) struct Scans(Arc<Mutex<VecDeque<ScanResult>>>);

impl Scans {
    fn lock(&self) -> MutexGuard<'_, VecDeque<ScanResult>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A copy of the results, oldest first.
    pub(super) fn latest(&self) -> Vec<ScanResult> {
        self.lock().iter().cloned().collect()
    }

    fn keep(&self, result: ScanResult) {
        let mut scans = self.lock();
        scans.push_back(result);
        while scans.len() > SCANS_KEPT_MAX {
            scans.pop_front();
        }
    }
}

/// Runs the requested scans on a blocking thread, until `stop` is cancelled.
pub(super) async fn run(
    shared_state: Shared,
    env: Arc<dyn Env>,
    recent_scans: Scans,
    stop: CancellationToken,
) {
    loop {
        let (request, state) = tokio::select! {
            () = stop.cancelled() => return,
            scan_input = shared_state.captured() => scan_input,
        };
        // Skip a request for another hash schema, since the result could not be compared.
        if !request.fits(state.schema()) {
            continue;
        }
        let hash_slices = move || {
            let hashes = (request.from..request.to).map(|slice| state.slice_hash(slice)).collect();
            Ok::<_, std::io::Error>(ScanResult { order: request, hashes })
        };
        match run_blocking(&*env, hash_slices).await {
            Ok(result) => recent_scans.keep(result),
            Err(error) => tracing::debug!(%error, "consistency scan interrupted"),
        }
    }
}

/// The leader's position in its rotation through all slices.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    /// The first slice of the current request.
    next: u16,
    /// The applied index at the time of the previous request.
    before: Option<LogIndex>,
    last: Option<ScanRequest>,
}

impl Rounds {
    /// The next request. The slices advance only once `completed_scans` has the result of the
    /// previous request.
    ///
    /// While the log grows, the request names an index ahead of `applied_index`, so that every
    /// member receives the request before it has applied that entry.
    pub(super) fn next(
        &mut self,
        applied_index: LogIndex,
        schema: Schema,
        completed_scans: &[ScanResult],
    ) -> ScanRequest {
        let is_previous_complete = self
            .last
            .is_some_and(|previous| completed_scans.iter().any(|scan| scan.order == previous));
        if is_previous_complete {
            self.next = self.last.map_or(0, |previous| previous.to % schema.slices);
        }
        let new_entry_count = self
            .before
            .map_or(0, |previous_index| applied_index.0.saturating_sub(previous_index.0));
        self.before = Some(applied_index);
        // Aim ahead by a quarter of the log's growth since the previous request.
        let scan_index = LogIndex(applied_index.0 + new_entry_count / 4);
        let end_slice = schema.slices.min(self.next + SLICES_PER_SCAN_MAX);
        let request =
            ScanRequest { at: scan_index, from: self.next, to: end_slice, schema: schema.number };
        self.last = Some(request);
        request
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_slices_come_in_turn_and_none_is_left_out() {
        let mut rotation = Rounds::default();
        let schema = Schema { number: 1, slices: 99 };
        let mut scanned_slices = Vec::new();
        let mut scans = Vec::new();
        while scanned_slices.last() != Some(&98) {
            let request = rotation.next(LogIndex(5), schema, &scans);
            assert!(request.fits(schema) && request.at == LogIndex(5), "{request:?}");
            let repeated_request = rotation.next(LogIndex(5), schema, &[]);
            assert_eq!(repeated_request, request, "an incomplete scan is requested again");
            scanned_slices.extend(request.from..request.to);
            scans = vec![ScanResult { order: request, hashes: Vec::new() }];
        }
        assert_eq!(scanned_slices, (0..99).collect::<Vec<_>>());
        assert_eq!(rotation.next(LogIndex(5), schema, &scans).from, 0, "the rotation wraps around");
    }

    #[test]
    fn a_busy_log_is_looked_at_where_nobody_is_yet() {
        let mut rotation = Rounds::default();
        let schema = Schema { number: 1, slices: 99 };
        let mut next_request =
            |index, scans: &[ScanResult]| rotation.next(LogIndex(index), schema, scans);
        assert_eq!(next_request(100, &[]).at, LogIndex(100));
        assert_eq!(next_request(1_100, &[]).at, LogIndex(1_350));
        assert_eq!(next_request(1_100, &[]).at, LogIndex(1_100));
    }
}
