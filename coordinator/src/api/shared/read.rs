//! Reads: the state as it was after everything that was answered before the call, and who may see
//! what of it.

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

/// How long a read waits until this member is as far as it must be.
const CATCH_UP: Duration = Duration::from_secs(5);

/// A state that is not stale, and who looks at it.
pub(crate) struct View {
    /// The state.
    pub(crate) state: Arc<State>,
    /// Who looks.
    pub(crate) user: PrincipalId,
    /// The time, which runs on while nothing is applied. For people: nothing decides by it.
    now: Stamp,
}

impl Api {
    /// The state for a user, as it is here: for what apply checks again.
    pub(crate) fn local_view(&self, who: &ApiCaller) -> Result<View, Refusal> {
        let user = who.user()?;
        let (_, state) = self.raft.state();
        Ok(self.view_of(state, user))
    }

    /// The state for a user, as fresh as anybody has seen it.
    pub(crate) async fn view(
        &self,
        who: &ApiCaller,
        page: Option<&v1::Page>,
    ) -> Result<View, Refusal> {
        let user = who.user()?;
        let state = self.fresh(LogIndex(convert::page::index_min(page))).await?;
        Ok(self.view_of(state, user))
    }

    /// A user's look at a state.
    pub(crate) fn view_of(&self, state: Arc<State>, user: PrincipalId) -> View {
        let now = self.now(&state);
        View { state, user, now }
    }

    /// The time, as this member keeps it.
    pub(crate) fn now(&self, state: &State) -> Stamp {
        let cluster_ms = self.raft.time_ms().max(state.now_ms());
        Stamp { cluster_ms, wall_ms: self.env.wall_ms() }
    }

    /// The state, as fresh as anybody has seen it, and at least as far as this.
    pub(crate) async fn fresh(&self, least: LogIndex) -> Result<Arc<State>, Refusal> {
        let index = self.read_index.index().await?.max(least);
        match timeout(CATCH_UP, self.applied(index)).await {
            Ok(true) => Ok(self.raft.state().1),
            Ok(false) => Err(ReadIndexError::Stopped.into()),
            Err(_) => {
                Err(Refusal::unavailable("this coordinator has not caught up; ask another one"))
            }
        }
    }
}

impl View {
    /// Whether the user has a role in a workspace.
    pub(crate) fn has(&self, role: Role, workspace: WorkspaceId) -> bool {
        self.state.principals.get(self.user).is_some_and(|user| user.has(role, Some(workspace)))
    }

    /// Whether a job is the user's own, or the user has this role where the job is.
    pub(crate) fn owns_or_is(&self, job: &Job, role: Role) -> bool {
        let least = if job.owner == self.user { Role::User } else { role };
        self.has(least, job.workspace)
    }

    /// Whether the user has a role in the whole cluster.
    pub(crate) fn has_everywhere(&self, role: Role) -> bool {
        self.state.principals.get(self.user).is_some_and(|user| user.has(role, None))
    }

    /// Whether the user may know that a workspace, and what is in it, exists.
    pub(crate) fn sees(&self, workspace: WorkspaceId) -> bool {
        self.has(Role::Viewer, workspace)
    }

    /// Whether the user may know that a job exists.
    pub(crate) fn sees_job(&self, id: JobId) -> bool {
        self.state.jobs.get(id).is_some_and(|job| self.sees(job.workspace))
    }

    /// A job that the user may see. One in a foreign workspace does not exist.
    pub(crate) fn job(&self, number: u64) -> Result<(JobId, &Job), Refusal> {
        let id = yard_convert::job_id(&self.state, number)?;
        let job = self.state.jobs.get(id).filter(|job| self.sees(job.workspace));
        job.map(|job| (id, job)).ok_or_else(|| Refusal::no_such("job", number))
    }

    /// A workspace that the user may see.
    pub(crate) fn workspace(&self, name: &str) -> Result<WorkspaceId, Refusal> {
        let id = yard_convert::workspace_id(&self.state, name)?;
        if self.sees(id) { Ok(id) } else { Err(Refusal::no_such("workspace", name)) }
    }

    /// The user's roles.
    pub(crate) fn grants(&self) -> Vec<v1::Grant> {
        let user = self.state.principals.get(self.user);
        user.map(|user| yard_convert::user(&self.state, self.user, user).grants).unwrap_or_default()
    }

    /// Where the log is.
    pub(crate) fn applied_index(&self) -> u64 {
        self.state.applied.0
    }

    /// What is told about a page that was read. `next_key`: of its last row, if there are more.
    pub(crate) fn page_info(&self, next_key: Option<String>) -> v1::PageInfo {
        v1::PageInfo { now: self.now(), ..yard_convert::page_info(&self.state, next_key) }
    }

    /// The cluster's time and the wall time.
    pub(crate) fn stamp(&self) -> Stamp {
        self.now
    }

    /// The cluster's time, in milliseconds.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now.cluster_ms
    }

    /// The cluster's time.
    pub(crate) fn now(&self) -> Option<v1::Stamp> {
        Some(self.now.to_proto())
    }
}

/// A page of rows, in the order of their keys: `rows` begins behind the key of the page before.
/// Returns the rows, and the key to go on behind.
pub(crate) fn page_of<K: ToString, T>(
    rows: impl Iterator<Item = (K, T)>,
    page: Option<&v1::Page>,
) -> (Vec<T>, Option<String>) {
    let rows_max = convert::page::rows_max(page);
    let mut found = Vec::new();
    let mut last = None;
    for (key, row) in rows {
        if found.len() >= rows_max {
            return (found, last);
        }
        last = Some(key.to_string());
        found.push(row);
    }
    (found, None)
}
