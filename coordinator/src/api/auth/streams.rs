//! Re-authorizes long-running response streams periodically, and ends a stream when its caller
//! loses access.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::sessions::ResponseStream;
use futures_util::{StreamExt, stream};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{JobId, WorkspaceId};
use yard_core::command::Role;

/// How often the caller of an open stream is authorized again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

impl Api {
    /// Wraps a stream so that it ends with an error when the caller is no longer authorized, or may
    /// no longer see `job`.
    pub(crate) fn while_authorized<T: Send + 'static>(
        &self,
        caller: &ApiCaller,
        job: Option<JobId>,
        responses: ResponseStream<T>,
    ) -> ResponseStream<T> {
        self.with_periodic_check(caller, responses, move |api, caller| {
            api.check_still_authorized(caller, job)
        })
    }

    /// Like [`Api::while_authorized`], but also ends the stream when the caller no longer has the
    /// given role in the given workspace. The RPC's own permission check is weaker: it accepts that
    /// role in any workspace.
    pub(crate) fn while_role_held<T: Send + 'static>(
        &self,
        caller: &ApiCaller,
        job: Option<JobId>,
        role_in_workspace: (Role, WorkspaceId),
        responses: ResponseStream<T>,
    ) -> ResponseStream<T> {
        self.with_periodic_check(caller, responses, move |api, caller| {
            api.check_still_authorized(caller, job)?;
            api.check_role(caller, role_in_workspace)
        })
    }

    /// Waits until the caller loses a role in a workspace, or is no longer authorized.
    pub(crate) async fn until_role_lost(
        self,
        caller: ApiCaller,
        role_in_workspace: (Role, WorkspaceId),
    ) {
        while caller
            .reauthorize(&self)
            .and_then(|()| self.check_role(&caller, role_in_workspace))
            .is_ok()
        {
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    fn check_role(
        &self,
        caller: &ApiCaller,
        role_in_workspace: (Role, WorkspaceId),
    ) -> Result<(), Refusal> {
        let (role, workspace) = role_in_workspace;
        if self.local_view(caller)?.has_role(role, workspace) {
            return Ok(());
        }
        let message = "you no longer have the role to access these files";
        Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message))
    }

    /// Wraps the stream of an exec or port-forward session so that it ends with an error when the
    /// caller may no longer open such a session for `job`.
    pub(crate) fn while_session_allowed<T: Send + 'static>(
        &self,
        caller: &ApiCaller,
        job: JobId,
        responses: ResponseStream<T>,
    ) -> ResponseStream<T> {
        self.with_periodic_check(caller, responses, move |api, caller| {
            api.check_session_allowed(caller, job)
        })
    }

    /// Waits until the caller may no longer open an exec or port-forward session for `job`.
    pub(crate) async fn until_session_revoked(self, caller: ApiCaller, job: JobId) {
        while self.check_session_allowed(&caller, job).is_ok() {
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    fn check_session_allowed(&self, caller: &ApiCaller, job: JobId) -> Result<(), Refusal> {
        caller.reauthorize(self)?;
        let (_, state) = self.raft.state();
        self.view_from_state(state, caller.user()?).authorize_session(job).map(drop)
    }

    fn with_periodic_check<T: Send + 'static>(
        &self,
        caller: &ApiCaller,
        responses: ResponseStream<T>,
        check: impl Fn(&Api, &ApiCaller) -> Result<(), Refusal> + Send + Sync + 'static,
    ) -> ResponseStream<T> {
        let check = Arc::new(check);
        let mut check_timer = interval_at(Instant::now() + RECHECK_INTERVAL, RECHECK_INTERVAL);
        check_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let stream_state = Some((self.clone(), caller.clone(), responses, check_timer));
        Box::pin(stream::unfold(stream_state, move |stream_state| {
            let check = Arc::clone(&check);
            async move {
                let (api, caller, mut responses, mut check_timer) = stream_state?;
                loop {
                    tokio::select! {
                        biased;
                        _ = check_timer.tick() => {
                            if let Err(refusal) = check(&api, &caller) {
                                return Some((Err(refusal.into()), None));
                            }
                        }
                        response = responses.next() => {
                            return Some((response?, Some((api, caller, responses, check_timer))));
                        }
                    }
                }
            }
        }))
    }

    fn check_still_authorized(
        &self,
        caller: &ApiCaller,
        job: Option<JobId>,
    ) -> Result<(), Refusal> {
        caller.reauthorize(self)?;
        let Some(job_id) = job else { return Ok(()) };
        let (_, state) = self.raft.state();
        let view = self.view_from_state(state, caller.user()?);
        if view.can_see_job(job_id) { Ok(()) } else { Err(Refusal::not_found("job", job_id)) }
    }
}
