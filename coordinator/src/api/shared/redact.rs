//! Removes the names, paths and job ids of other workspaces from objects that all users share:
//! nodes, machines and pools.
//!
//! Free text that a node derives from jobs or volumes cannot be attributed to a workspace, so only
//! users with a cluster-wide role receive it.

use super::read::View;
use std::collections::BTreeSet;
use yard_common::id::{JobId, NodeId, PoolId};
use yard_core::command::Role;
use yard_core::launch::{is_served_by_node, workspace_volume};
use yard_core::state::{Cordon, Pool};
use yard_proto::v1;

/// Appended to a message whose details were removed.
const DETAILS_HINT: &str = "an operator can see the details";

impl View {
    /// Removes the jobs and paths of other workspaces from a node.
    pub(crate) fn redact_node(&self, mut node: v1::Node) -> v1::Node {
        let is_visible = |job: &u64| self.can_see_job(JobId(*job));
        node.job_ids.retain(is_visible);
        // The API calls assignments `shares`.
        node.shares.retain(|assignment| is_visible(&assignment.job_id));
        node.spares.retain(|spare| is_visible(&spare.job_id));
        node.reserved_for_job_ids.retain(is_visible);
        for incident in &mut node.incidents {
            incident.job_id = incident.job_id.filter(is_visible);
        }
        // Resources that finished attempts have not released yet.
        node.leftovers.retain(|leftover| is_visible(&leftover.job_id));
        if !self.has_cluster_role(Role::Viewer) {
            node.health.iter_mut().for_each(redact_condition);
            if let Some(cordon) = &mut node.cordon {
                let stored_node = self.state.nodes.get(NodeId(node.id));
                let stored_cordon =
                    stored_node.and_then(|stored_node| stored_node.cordon_details.as_ref());
                cordon.reason =
                    stored_cordon.map(Cordon::message_without_job_ids).unwrap_or_default();
            }
        }
        node
    }

    /// Removes the jobs, mounts and NFS exports of other workspaces from a node's status report.
    pub(crate) fn redact_node_facts(&self, facts: &mut v1::NodeFacts) {
        let is_visible = |job| self.can_see_job(JobId(job));
        facts.stuck.retain(|stuck_processes| is_visible(stuck_processes.job_id));
        facts.suspects.retain(|suspect| is_visible(suspect.job_id));
        facts.preparing.retain(|prepare_step| is_visible(prepare_step.job_id));
        facts.late.retain(|late_log_export| is_visible(late_log_export.job_id));
        let is_operator = self.has_cluster_role(Role::Operator);
        for mount in &mut facts.mounts {
            mount.uses.retain(|mount_use| is_visible(mount_use.job_id));
        }
        facts.mounts.retain(|mount| is_operator || !mount.uses.is_empty());
        if !self.has_cluster_role(Role::Viewer) {
            facts.conditions.iter_mut().for_each(redact_condition);
            let export_names = self.visible_export_names();
            facts.served.retain(|directory| export_names.contains(directory.name.as_str()));
        }
    }

    /// For a user without a cluster-wide role, replaces the reason why a machine's evacuation is
    /// incomplete with a generic one, since the reason may name paths and job ids.
    pub(crate) fn redact_machine(&self, mut machine: v1::Machine) -> v1::Machine {
        if let Some(unsaved) = &mut machine.unsaved
            && !self.has_cluster_role(Role::Viewer)
        {
            unsaved.why = format!("files of jobs have not been copied; {DETAILS_HINT}");
        }
        machine
    }

    /// Converts a pool to a message that omits the names of other workspaces' volumes. The mount
    /// points of those volumes remain, because every job in the pool can see them. The message also
    /// lacks the pool's setup and provisioning settings, which `pool_to_proto` leaves unset.
    pub(crate) fn redacted_pool(&self, id: PoolId, pool: &Pool) -> v1::Pool {
        let mut message = yard_convert::pool_to_proto(&self.state, id, pool);
        let mounts = message.settings.as_mut().and_then(|settings| settings.mounts.as_mut());
        let mount_messages = mounts.into_iter().flat_map(|list| &mut list.mounts);
        for (mount_message, mount) in mount_messages.zip(pool.settings.volumes.iter().flatten()) {
            if !self.can_see_workspace(mount.workspace) {
                mount_message.workspace.clear();
                mount_message.name.clear();
            }
        }
        message
    }

    /// The NFS export names of the file servers in the user's workspaces.
    fn visible_export_names(&self) -> BTreeSet<Box<str>> {
        let records = self.state.volumes.iter().map(|(_, record)| record);
        records
            .filter(|record| {
                self.can_see_workspace(record.workspace) && is_served_by_node(&record.definition)
            })
            .filter_map(|record| workspace_volume(&self.state, record.workspace, &record.name))
            .filter_map(|volume| {
                // The first option of a served volume is its export name.
                let (_, export_name) = volume.options.into_iter().next()?;
                Some(export_name)
            })
            .collect()
    }
}

/// Replaces a condition's reason with a generic one, if it may name a job's path or a volume.
fn redact_condition(condition: &mut v1::HealthCondition) {
    use v1::ConditionKind as Kind;
    let summary = match condition.kind() {
        Kind::Missing => "the node lacks a path that a job needed",
        Kind::Litter => "leftover files of a job cannot be removed",
        Kind::Volume => "a volume is unavailable",
        // The other kinds describe the hardware, or settings of the pool.
        _ => return,
    };
    condition.why = format!("{summary}; {DETAILS_HINT}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_of_jobs_and_volumes_are_redacted_from_conditions() {
        use v1::ConditionKind as Kind;
        let is_redacted = |kind: Kind| {
            let reason = "/srv/speech is missing".into();
            let mut condition =
                v1::HealthCondition { kind: kind.into(), why: reason, ..Default::default() };
            redact_condition(&mut condition);
            !condition.why.contains("speech")
        };
        assert!([Kind::Missing, Kind::Litter, Kind::Volume].into_iter().all(is_redacted));
        assert!(!is_redacted(Kind::NotMounted), "the pool's paths are public");
    }
}
