//! The feature level: what every member understands, and so what may be written to the log.

use super::status::MemberStatuses;
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use std::collections::BTreeSet;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{FeatureLevel, MemberId, RequestId};
use yard_core::command::{Actor, Cluster, Command, Raise};
use yard_proto::{convert, v1};

/// How often members are asked until all have answered.
const ASKED_MAX: u32 = 4;

impl Api {
    /// Raises the level, if every member says now that it understands it.
    pub(crate) async fn raise_level(
        &self,
        _: &ApiCaller,
        request: v1::RaiseFeatureLevelRequest,
    ) -> Result<v1::Changed, Refusal> {
        if !self.leads() {
            return Err(self.not_leading());
        }
        let level = FeatureLevel(request.level);
        let (index, state) = self.raft.state();
        // Done twice it is as done once.
        if level <= state.feature_level {
            return Ok(v1::Changed { applied_index: index.0 });
        }
        let mut told = self.ask_members(false).await;
        // A busy machine may be late once.
        for _ in 1..ASKED_MAX {
            if told.values().all(Result::is_ok) {
                break;
            }
            told = self.ask_members(false).await;
        }
        let known = told.keys().copied().chain(state.must_understand());
        let leaves = |id: &MemberId| state.members.get(id).is_some_and(|member| member.leaves);
        let wanted: BTreeSet<MemberId> = known.filter(|id| !leaves(id)).collect();
        let missing: Vec<String> =
            wanted.iter().filter_map(|id| upgrade_blocker(level, *id, &told)).collect();
        if !missing.is_empty() {
            let current = state.feature_level;
            let missing = missing.join("; ");
            let is_highest = wanted.iter().all(|id| match told.get(id) {
                Some(Ok(about)) => about.feature_level_max <= current.0,
                Some(Err(_)) | None => false,
            });
            let message = if is_highest {
                format!(
                    "the cluster is already at feature level {current}, the highest that its \
                     coordinators support; level {level} needs an upgrade first: {missing}"
                )
            } else {
                format!("cannot raise the feature level to {level} yet: {missing}")
            };
            return Err(too_old(message));
        }
        // Apply looks again: one that has joined meanwhile was not asked.
        let version = self.build.version.into();
        let raise = Raise { level, version, understood_by: wanted };
        let command = Command::Cluster(Cluster::RaiseFeatureLevel(raise));
        // Authentication has made sure that an admin asks; in the log it is the leader's own doing.
        // Who was asked is part of it, so a retry is another request.
        let bits = u128::from(self.env.random()) << 64 | u128::from(self.env.random());
        let id = convert::request_id_bytes(RequestId::from_u128(bits));
        let written = self.write(Actor::Leader, &id, command).await?;
        Ok(v1::Changed { applied_index: written.index.0 })
    }

    /// Refuses a member whose program would stop at what is in the log already, before anything is
    /// spent on it.
    pub(crate) fn check_version(&self, version: &str, max: FeatureLevel) -> Result<(), Refusal> {
        let (_, state) = self.raft.state();
        let level = state.feature_level;
        if max >= level {
            return Ok(());
        }
        Err(too_old(format!(
            "the cluster is at feature level {level}, and version {version} supports levels \
             up to {max}; install version {} or a later one",
            state.level_version
        )))
    }
}

fn too_old(message: String) -> Refusal {
    Refusal::new(Code::FailedPrecondition, ErrorCode::VersionTooOld, message)
}

/// Why a member holds a level up, if it does.
fn upgrade_blocker(level: FeatureLevel, id: MemberId, told: &MemberStatuses) -> Option<String> {
    match told.get(&id) {
        Some(Ok(about)) if about.feature_level_max >= level.0 => None,
        Some(Ok(about)) => {
            let version = &about.version;
            let max = about.feature_level_max;
            Some(format!("coordinator {id} (version {version}) supports levels up to {max}"))
        }
        Some(Err(why)) => Some(format!("coordinator {id} does not answer: {why}")),
        None => Some(format!("coordinator {id} has joined, but is not running yet")),
    }
}
