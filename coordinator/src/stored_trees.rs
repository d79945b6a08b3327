//! What the state says about the coordinators' copies (docs/adr/storage.md).

use yard_common::id::PrincipalId;
use yard_coordinator_files::bundles::CopyLabel;
use yard_core::feature;
use yard_core::state::State;

/// Whether copies may be stored as shared segments, which a rollback could not read.
pub(crate) fn may_share_segments(state: &State) -> bool {
    state.feature_level >= feature::VERIFIED_RESULTS
}

/// The owner of a copy; `None` if the state has neither its job nor a version with its files.
pub(crate) fn owner_of(state: &State, label: &CopyLabel) -> Option<PrincipalId> {
    match label.data() {
        Some((owner, manifest_hash)) => {
            state.data.refers_to(owner, &manifest_hash).then_some(owner)
        }
        None => Some(state.jobs.get(label.job)?.owner),
    }
}
