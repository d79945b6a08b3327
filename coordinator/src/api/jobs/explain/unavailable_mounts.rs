//! Finds the volume mounts of an attempt that its nodes report as unavailable.

use crate::api::Api;
use yard_core::state::{State, TaskStatus};
use yard_proto::v1::{MountFacts, MountUse};

/// The maximum number of unavailable mounts that are reported for an attempt. It reuses the limit
/// of other lists in an explanation, but need not equal it.
const REPORTED_MOUNTS_MAX: usize = yard_common::limits::REPORTED_DELAYED_ASSIGNMENTS_MAX;

impl Api {
    /// The unavailable mounts of a task's current attempt. They come from the details that nodes
    /// report, which only the leader has.
    pub(crate) fn unavailable_mounts(&self, state: &State, status: &TaskStatus) -> Vec<MountFacts> {
        let Some(allocation_id) = status.phase.allocation() else { return Vec::new() };
        let assignments =
            state.allocations.get(allocation_id).map(|allocation| &allocation.assignments);
        let node_facts = assignments
            .into_iter()
            .flatten()
            .filter_map(|assignment| self.sessions.node_facts(assignment.node));
        let mut unavailable_mounts: Vec<MountFacts> = Vec::new();
        for mount in node_facts
            .flat_map(|details| unavailable_mounts_of_allocation(details.mounts, allocation_id.0))
        {
            // Several groups of one gang may be on the same node, which yields duplicates.
            if unavailable_mounts.len() < REPORTED_MOUNTS_MAX
                && !unavailable_mounts.contains(&mount)
            {
                unavailable_mounts.push(mount);
            }
        }
        unavailable_mounts
    }
}

/// The mounts that have a problem and that the allocation uses. Other allocations are removed from
/// the `uses` of each mount.
fn unavailable_mounts_of_allocation(
    mounts: Vec<MountFacts>,
    allocation_id: u64,
) -> impl Iterator<Item = MountFacts> {
    let is_of_allocation = move |mount_use: &MountUse| mount_use.allocation_id == allocation_id;
    let mounts = mounts.into_iter().filter(|mount| !mount.problem.is_empty());
    let mounts = mounts.map(move |mut mount| {
        mount.uses.retain(is_of_allocation);
        mount
    });
    mounts.filter(|mount| !mount.uses.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unavailable_mounts_of_the_allocation_are_reported() {
        let used_by = |allocation_id| MountUse { allocation_id, ..MountUse::default() };
        let mount = |source: &str, problem: &str, uses| MountFacts {
            source: source.into(),
            problem: problem.into(),
            uses,
            ..MountFacts::default()
        };
        let mounts = vec![
            mount("a", "does not answer", vec![used_by(7), used_by(8)]),
            mount("b", "", vec![used_by(7)]),
            mount("c", "does not answer", vec![used_by(8)]),
        ];
        let unavailable_mounts: Vec<MountFacts> =
            unavailable_mounts_of_allocation(mounts, 7).collect();
        assert_eq!(unavailable_mounts, [mount("a", "does not answer", vec![used_by(7)])]);
    }
}
