//! Linearizable reads of the state, and the checks of which objects a user may see.
//!
//! **Invariant.** The local state may be outdated, so no request fails permanently because of it. A
//! handler refuses only on a state from [`Api::view`], [`Api::fresh_state`] or
//! [`Api::local_or_fresh_state`], or with a retryable error.

use super::refusal::Refusal;
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::member::read_index::ReadIndexError;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use yard_common::id::{JobId, LogIndex, PrincipalId, WorkspaceId};
use yard_convert::ToProto;
use yard_core::command::{Role, Stamp};
use yard_core::state::{Job, State};
use yard_proto::{convert, v1};

/// How long a read waits for this coordinator to apply the log up to the read index.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// A snapshot of the state, and the user who reads it.
pub(crate) struct View {
    pub(crate) state: Arc<State>,
    /// The caller, whose roles determine which objects are visible.
    pub(crate) user: PrincipalId,
    /// The time at which the view was created, by this coordinator's clocks. Unlike the state's
    /// time, it advances even while no entry is applied. The replicated state never depends on it.
    now: Stamp,
}

impl Api {
    /// A view of the local state, which may be stale. Use it only for checks that `State::apply`
    /// makes again, or to read the result of a write that this coordinator has just applied.
    pub(crate) fn local_view(&self, caller: &ApiCaller) -> Result<View, Refusal> {
        let user = caller.user()?;
        let (_, state) = self.raft.state();
        Ok(self.view_from_state(state, user))
    }

    /// A view that reflects every acknowledged write. If the request continues a paginated list,
    /// the view is also at least as new as the one that served the previous page.
    pub(crate) async fn view(
        &self,
        caller: &ApiCaller,
        page: Option<&v1::Page>,
    ) -> Result<View, Refusal> {
        let user = caller.user()?;
        let log_index_of_previous_page = LogIndex(convert::page::index_min(page));
        let state = self.fresh_state(log_index_of_previous_page).await?;
        // The call was admitted on a state that may have predated the revocation of the caller.
        caller.reauthorize(self)?;
        Ok(self.view_from_state(state, user))
    }

    /// A view of the given state for `user`.
    pub(crate) fn view_from_state(&self, state: Arc<State>, user: PrincipalId) -> View {
        let now = self.now(&state);
        View { state, user, now }
    }

    /// The current cluster time and wall time, by this coordinator's clocks.
    pub(crate) fn now(&self, state: &State) -> Stamp {
        let cluster_ms = self.raft.local_cluster_ms().max(state.now_ms());
        Stamp { cluster_ms, wall_ms: self.env.wall_ms() }
    }

    /// Waits until the state reflects every acknowledged write and has reached `min_index`, and
    /// returns it.
    pub(crate) async fn fresh_state(&self, min_index: LogIndex) -> Result<Arc<State>, Refusal> {
        let index = self.read_index.fetch().await?.max(min_index);
        let Ok(is_applied) = timeout(CATCH_UP_TIMEOUT, self.wait_until_applied(index)).await else {
            return Err(Refusal::unavailable(
                "this coordinator has not caught up; ask another one",
            ));
        };
        if !is_applied {
            return Err(ReadIndexError::Stopped.into());
        }
        let (_, state) = self.raft.state();
        Ok(state)
    }

    /// The local state if it passes `check`, and otherwise a fresh state, on which the caller may
    /// refuse the request. So a valid request normally needs neither a round trip nor a leader.
    pub(crate) async fn local_or_fresh_state(
        &self,
        check: impl FnOnce(&State) -> bool,
    ) -> Result<Arc<State>, Refusal> {
        let local_state = Some(self.raft.state().1).filter(|state| check(state));
        match local_state {
            Some(state) => Ok(state),
            None => self.fresh_state(/* min_index */ LogIndex(0)).await,
        }
    }
}

impl View {
    /// Whether the user has a role in a workspace.
    pub(crate) fn has_role(&self, role: Role, workspace: WorkspaceId) -> bool {
        self.state
            .principals
            .get(self.user)
            .is_some_and(|user| user.has_role(role, Some(workspace)))
    }

    /// Whether the user has `role` in the job's workspace. The job's owner needs only `Role::User`
    /// instead.
    pub(crate) fn is_owner_or_has_role(&self, job: &Job, role: Role) -> bool {
        let required_role = if job.owner == self.user { Role::User } else { role };
        self.has_role(required_role, job.workspace)
    }

    /// Whether the user has `role` for the whole cluster.
    pub(crate) fn has_cluster_role(&self, role: Role) -> bool {
        self.state.principals.get(self.user).is_some_and(|user| user.has_role(role, None))
    }

    /// Whether the user may know that a workspace and its contents exist.
    pub(crate) fn can_see_workspace(&self, workspace: WorkspaceId) -> bool {
        self.has_role(Role::Viewer, workspace)
    }

    /// Whether the user may know that a job exists.
    pub(crate) fn can_see_job(&self, id: JobId) -> bool {
        self.state.jobs.get(id).is_some_and(|job| self.can_see_workspace(job.workspace))
    }

    /// Looks up a job. A job that the user may not see is reported as not found.
    pub(crate) fn job(&self, requested_id: u64) -> Result<(JobId, &Job), Refusal> {
        let id = JobId(requested_id);
        let job = self.state.jobs.get(id).filter(|job| self.can_see_workspace(job.workspace));
        job.map(|job| (id, job)).ok_or_else(|| {
            let note = crate::survivors::missing_job_note(&self.state, id);
            Refusal::not_found("job", requested_id).with_notes(note.as_slice())
        })
    }

    /// Looks up a workspace. A workspace that the user may not see is reported as not found.
    pub(crate) fn workspace(&self, name: &str) -> Result<WorkspaceId, Refusal> {
        let id = yard_convert::workspace_id(&self.state, name)?;
        if self.can_see_workspace(id) { Ok(id) } else { Err(Refusal::not_found("workspace", name)) }
    }

    /// The user's roles, each with the workspace or cluster for which it is granted.
    pub(crate) fn grants(&self) -> Vec<v1::Grant> {
        let user = self.state.principals.get(self.user);
        user.map(|user| yard_convert::user_to_proto(&self.state, self.user, user).grants)
            .unwrap_or_default()
    }

    /// The index of the last log entry that the state reflects.
    pub(crate) fn applied_index(&self) -> u64 {
        self.state.applied_index.0
    }

    /// The pagination metadata of a response. `next_key` is the cursor for the next page: the key
    /// of this page's last row, or `None` if no rows follow.
    pub(crate) fn page_info(&self, next_key: Option<String>) -> v1::PageInfo {
        v1::PageInfo { now: self.now_proto(), ..yard_convert::page_info(&self.state, next_key) }
    }

    /// The cluster's time and the wall time.
    pub(crate) fn now_stamp(&self) -> Stamp {
        self.now
    }

    /// The cluster's time, in milliseconds.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now.cluster_ms
    }

    /// The cluster's time and the wall time, as a protobuf message.
    pub(crate) fn now_proto(&self) -> Option<v1::Stamp> {
        Some(self.now.to_proto())
    }
}

/// Collects one page. `rows` must be sorted by key, and start after the last key of the previous
/// page. Returns the page's rows, and its last key if more rows follow.
pub(crate) fn collect_page<K: ToString, T>(
    rows: impl Iterator<Item = (K, T)>,
    page: Option<&v1::Page>,
) -> (Vec<T>, Option<String>) {
    let rows_max = convert::page::rows_max(page);
    let mut page_rows = Vec::new();
    let mut last_key = None;
    for (key, row) in rows {
        if page_rows.len() >= rows_max {
            return (page_rows, last_key);
        }
        last_key = Some(key.to_string());
        page_rows.push(row);
    }
    (page_rows, None)
}
