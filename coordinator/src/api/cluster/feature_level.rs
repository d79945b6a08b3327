//! Raises and checks the feature level, which limits the log to entries that every coordinator
//! supports.

use super::status::MemberStatuses;
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use std::collections::BTreeSet;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{FeatureLevel, MemberId};
use yard_core::command::{Actor, ClusterCommand, Command, FeatureLevelRaise};
use yard_proto::v1;

/// The maximum number of times that all coordinators are asked for their status. The request is
/// repeated only if one of them did not respond.
const STATUS_ROUNDS_MAX: u32 = 4;

impl Api {
    /// Raises the feature level, if every coordinator confirms that it supports the new level.
    pub(crate) async fn raise_feature_level(
        &self,
        _: &ApiCaller,
        request: v1::RaiseFeatureLevelRequest,
    ) -> Result<v1::Changed, Refusal> {
        if !self.is_leader() {
            return Err(self.not_leader_error());
        }
        let level = FeatureLevel(request.level);
        let (index, state) = self.raft.state();
        // The call is idempotent: a level that was already reached is a success.
        if level <= state.feature_level {
            return Ok(v1::Changed { applied_index: index.0 });
        }
        let is_local_only = false;
        let mut statuses = self.fetch_member_statuses(is_local_only).await;
        // A busy coordinator may miss the deadline of a single request.
        for _ in 1..STATUS_ROUNDS_MAX {
            if statuses.values().all(Result::is_ok) {
                break;
            }
            statuses = self.fetch_member_statuses(is_local_only).await;
        }
        let known_members = statuses.keys().copied().chain(state.coordinators_required_for_level());
        let is_leaving =
            |id: &MemberId| state.members.get(id).is_some_and(|member| member.is_leaving);
        let required_members: BTreeSet<MemberId> =
            known_members.filter(|id| !is_leaving(id)).collect();
        let blockers: Vec<String> = required_members
            .iter()
            .filter_map(|id| reason_against_level(level, *id, &statuses))
            .collect();
        if !blockers.is_empty() {
            let current_level = state.feature_level;
            let blockers = blockers.join("; ");
            let is_at_highest_level = required_members.iter().all(|id| match statuses.get(id) {
                Some(Ok(status)) => status.feature_level_max <= current_level.0,
                Some(Err(_)) | None => false,
            });
            let message = if is_at_highest_level {
                format!(
                    "the cluster is already at feature level {current_level}, the highest that its \
                     coordinators support; level {level} needs an upgrade first: {blockers}"
                )
            } else {
                format!("cannot raise the feature level to {level} yet: {blockers}")
            };
            return Err(version_too_old_error(message));
        }
        // A coordinator that joins in the meantime has not been queried, so `State::apply` compares
        // `supported_by` with the coordinators in its own state.
        let version = self.build.version.into();
        let raise = FeatureLevelRaise { level, version, supported_by: required_members };
        let command = Command::Cluster(ClusterCommand::RaiseFeatureLevel(raise));
        // The command includes the set of queried coordinators, which may differ in a retry. So
        // each call gets a new request id.
        let request_id = self.random_request_id();
        // Authorization has verified that the caller is an admin. The log records the leader as the
        // actor.
        let outcome = self.write(Actor::Leader, &request_id, command).await?;
        Ok(v1::Changed { applied_index: outcome.index.0 })
    }

    /// Refuses a joining coordinator that does not support the cluster's feature level, and so
    /// could not apply the log. Called before its join token is used up.
    pub(crate) fn check_supports_feature_level(
        &self,
        version: &str,
        level_max: FeatureLevel,
    ) -> Result<(), Refusal> {
        let (_, state) = self.raft.state();
        let level = state.feature_level;
        if level_max >= level {
            return Ok(());
        }
        Err(version_too_old_error(format!(
            "the cluster is at feature level {level}, and version {version} supports levels \
             up to {level_max}; install version {} or a later one",
            state.feature_level_version
        )))
    }
}

fn version_too_old_error(message: String) -> Refusal {
    Refusal::new(Code::FailedPrecondition, ErrorCode::VersionTooOld, message)
}

/// Why coordinator `id` prevents raising the feature level to `level`, if it does.
fn reason_against_level(
    level: FeatureLevel,
    id: MemberId,
    statuses: &MemberStatuses,
) -> Option<String> {
    match statuses.get(&id) {
        Some(Ok(status)) if status.feature_level_max >= level.0 => None,
        Some(Ok(status)) => {
            let version = &status.version;
            let level_max = status.feature_level_max;
            Some(format!("coordinator {id} (version {version}) supports levels up to {level_max}"))
        }
        Some(Err(error)) => Some(format!("coordinator {id} does not answer: {error}")),
        None => Some(format!("coordinator {id} has joined, but is not running yet")),
    }
}
