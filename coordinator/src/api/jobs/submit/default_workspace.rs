//! Chooses the workspace of a job whose job file names no workspace.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use yard_core::command::Role;
use yard_present::view::access::{self, DEFAULT_WORKSPACE};

impl Api {
    /// The workspace to use if the caller's job does not name one. Returns `Some` only if the
    /// caller cannot submit to `default` and has a role in another workspace. `None` means
    /// `default`. `local_view` may be stale.
    pub(super) async fn default_workspace(
        &self,
        caller: &ApiCaller,
        local_view: &View,
    ) -> Result<Option<String>, Refusal> {
        if can_submit_to_default(local_view) {
            return Ok(None);
        }
        // Use a fresh view: with stale roles, the job could go to a workspace that the user did not
        // intend.
        let grants = self.view(caller, /* page */ None).await?.grants();
        Ok(access::default_workspace(&grants).map(String::from))
    }

    /// The workspace of an existing job, or `None` if the caller sees no such job. A submission
    /// that replaces this job must use the same workspace.
    pub(super) async fn workspace_of_job(
        &self,
        caller: &ApiCaller,
        job_id: u64,
    ) -> Result<Option<String>, Refusal> {
        let view = self.view(caller, /* page */ None).await?;
        let workspace = view.job(job_id).ok().map(|(_, job)| &view.state.workspaces[job.workspace]);
        Ok(workspace.map(|workspace| workspace.name.to_string()))
    }
}

/// Whether the user can submit jobs to the workspace named `default`.
pub(super) fn can_submit_to_default(view: &View) -> bool {
    let default_id = view.state.workspaces.find(DEFAULT_WORKSPACE);
    default_id.is_some_and(|id| view.has_role(Role::User, id))
}

/// The fix to suggest for an unknown workspace. `None` if the user can submit to all workspaces.
pub(super) fn unknown_workspace_fix(view: &View) -> Option<String> {
    (!view.has_cluster_role(Role::User)).then(|| access::choose_workspace_hint(&view.grants()))
}
