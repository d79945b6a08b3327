//! The usage that decides the order of lanes during a round: the fair-share usage of workspaces and
//! users, and whether each workspace is below its guarantee. It includes the round's placements.
//!
//! A *lane* is a set of jobs that fair share treats alike; see [`LaneKey`]. In this module, a
//! *share* is the usage record of one workspace or one user. A round reads the shares several times
//! whenever it chooses the next job, and only a placement changes them. So they are precomputed,
//! and a lane finds them by index.

use crate::job_classes::LaneKey;
use std::collections::BTreeMap;
use yard_common::id::{PrincipalId, WorkspaceId};
use yard_core::sharing::{Guarantee, fair_share_cost};
use yard_core::state::{QuotaSubjects, QuotaUsage, QuotaUsageKey, State};

/// Scales a workspace's usage before the integer division by its weight, to keep precision.
const USAGE_SCALE: u64 = 1_024;

/// Refers to the shares of a lane's workspace and of its user.
#[derive(Clone, Copy)]
pub(crate) struct ShareId {
    workspace_index: usize,
    user_index: usize,
}

/// The shares of the workspaces and users that have pending jobs.
#[derive(Default)]
pub(crate) struct Shares {
    workspaces: Vec<WorkspaceShare>,
    workspace_indexes: BTreeMap<WorkspaceId, usize>,
    /// The fair-share usage of each user in a workspace.
    user_usage: Vec<u64>,
    user_indexes: BTreeMap<(WorkspaceId, PrincipalId), usize>,
}

struct WorkspaceShare {
    fair_share_usage: u64,
    weight: u64,
    guarantee: Guarantee,
    resources_in_use: QuotaUsage,
    /// Whether some of the guarantee for jobs with GPUs is unused.
    is_below_gpu_guarantee: bool,
    /// Whether some of the guarantee for jobs without GPUs is unused.
    is_below_cpu_guarantee: bool,
}

impl WorkspaceShare {
    fn new(state: &State, workspace: WorkspaceId, now_ms: u64) -> WorkspaceShare {
        let mut share = WorkspaceShare {
            fair_share_usage: state.sharing.usage_score((workspace, None), now_ms),
            weight: state.sharing.entitlement(workspace).weight.into(),
            guarantee: state.sharing.guarantee(workspace),
            resources_in_use: state.quota_table.usage(QuotaUsageKey::Workspace(workspace)),
            is_below_gpu_guarantee: false,
            is_below_cpu_guarantee: false,
        };
        share.update_guarantee_flags();
        share
    }

    fn update_guarantee_flags(&mut self) {
        let smallest_gpu_request_parts = 1;
        let no_gpu_parts = 0;
        self.is_below_gpu_guarantee =
            self.guarantee.has_unused(&self.resources_in_use, smallest_gpu_request_parts);
        self.is_below_cpu_guarantee =
            self.guarantee.has_unused(&self.resources_in_use, no_gpu_parts);
    }
}

impl Shares {
    /// Adds the shares of a lane's workspace and user, unless an earlier lane has added them.
    pub(crate) fn add_lane(&mut self, state: &State, lane: &LaneKey, now_ms: u64) -> ShareId {
        let LaneKey { workspace, owner, .. } = *lane;
        let workspace_index = *self.workspace_indexes.entry(workspace).or_insert_with(|| {
            self.workspaces.push(WorkspaceShare::new(state, workspace, now_ms));
            self.workspaces.len() - 1
        });
        let user_index = *self.user_indexes.entry((workspace, owner)).or_insert_with(|| {
            self.user_usage.push(state.sharing.usage_score((workspace, Some(owner)), now_ms));
            self.user_usage.len() - 1
        });
        ShareId { workspace_index, user_index }
    }

    /// Adds a placement's usage to the shares of its workspace and its user.
    pub(crate) fn charge(&mut self, subjects: &QuotaSubjects, usage: &QuotaUsage) {
        let cost = fair_share_cost(usage);
        if let Some(&index) = self.workspace_indexes.get(&subjects.workspace) {
            let share = &mut self.workspaces[index];
            share.fair_share_usage = share.fair_share_usage.saturating_add(cost);
            share.resources_in_use = share.resources_in_use.plus_resources(usage);
            share.update_guarantee_flags();
        }
        if let Some(&index) = self.user_indexes.get(&(subjects.workspace, subjects.owner)) {
            self.user_usage[index] = self.user_usage[index].saturating_add(cost);
        }
    }

    /// The workspace's fair-share usage, divided by its weight.
    pub(crate) fn weighted_workspace_usage(&self, id: ShareId) -> u64 {
        let share = &self.workspaces[id.workspace_index];
        share.fair_share_usage.saturating_mul(USAGE_SCALE) / share.weight
    }

    pub(crate) fn user_usage(&self, id: ShareId) -> u64 {
        self.user_usage[id.user_index]
    }

    /// Whether some of the workspace's guarantee is unused. `uses_gpus` selects the guarantee for
    /// jobs with GPUs, or the one for jobs without.
    pub(crate) fn is_below_guarantee(&self, id: ShareId, uses_gpus: bool) -> bool {
        let share = &self.workspaces[id.workspace_index];
        if uses_gpus { share.is_below_gpu_guarantee } else { share.is_below_cpu_guarantee }
    }
}
