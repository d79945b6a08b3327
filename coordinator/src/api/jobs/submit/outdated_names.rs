//! Detects a submission that was refused because its names were resolved on an outdated state.
//!
//! To save a round trip to the leader, a submission uses the local state if all its names exist
//! there. But a queue may have been removed and created again, or the user's role may have moved to
//! another workspace.

use super::default_workspace::can_submit_to_default;
use super::{ParsedJob, resolve_workspace_queue_and_pool};
use crate::api::Api;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;

impl Api {
    /// Returns `refusal`, or a retryable error if the job's names no longer mean what they meant in
    /// `initial_view`. Call it after this coordinator has caught up.
    pub(super) fn retryable_if_outdated(
        &self,
        refusal: Refusal,
        initial_view: &View,
        parsed: &ParsedJob,
    ) -> Refusal {
        let (_, state) = self.raft.state();
        let current_view = self.view_from_state(state, initial_view.user);
        let has_lost_default =
            can_submit_to_default(initial_view) && !can_submit_to_default(&current_view);
        let resolve = |view| resolve_workspace_queue_and_pool(view, parsed).ok();
        let have_ids_changed =
            resolve(initial_view).is_some_and(|ids| Some(ids) != resolve(&current_view));
        if has_lost_default || have_ids_changed {
            Refusal::unavailable("the job's workspace, queue or pool has just changed; try again")
        } else {
            refusal
        }
    }
}
