//! Volumes of attempts that cannot be used now, as nodes tell of them.

use crate::api::Api;
use yard_common::limits::STUCK_TOLD_MAX;
use yard_core::state::{State, TaskStatus};
use yard_proto::v1::{MountFacts, MountUse};

impl Api {
    /// Those of the present attempt of a task, as its nodes have told a member that leads.
    pub(crate) fn mounts_away(&self, state: &State, status: &TaskStatus) -> Vec<MountFacts> {
        let Some(id) = status.phase.allocation() else { return Vec::new() };
        let shares = state.allocations.get(id).map(|allocation| &allocation.shares);
        let told = shares.into_iter().flatten().filter_map(|share| self.sessions.facts(share.node));
        let mut found: Vec<MountFacts> = Vec::new();
        for one in told.flat_map(|facts| unhealthy_mounts(facts.mounts, id.0)) {
            // Groups of one gang may share a node.
            if found.len() < STUCK_TOLD_MAX && !found.contains(&one) {
                found.push(one);
            }
        }
        found
    }
}

/// Those that an allocation has and that are not well, with its own use of them alone.
fn unhealthy_mounts(mounts: Vec<MountFacts>, allocation: u64) -> impl Iterator<Item = MountFacts> {
    let own = move |one: &MountUse| one.allocation_id == allocation;
    let mounts = mounts.into_iter().filter(|mount| !mount.problem.is_empty());
    let mounts = mounts.map(move |mut mount| {
        mount.uses.retain(own);
        mount
    });
    mounts.filter(|mount| !mount.uses.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_told_of_its_own_volumes_that_are_away() {
        let of = |allocation_id| MountUse { allocation_id, ..MountUse::default() };
        let mount = |source: &str, problem: &str, uses| MountFacts {
            source: source.into(),
            problem: problem.into(),
            uses,
            ..MountFacts::default()
        };
        let all = vec![
            mount("a", "does not answer", vec![of(7), of(8)]),
            mount("b", "", vec![of(7)]),
            mount("c", "does not answer", vec![of(8)]),
        ];
        let found: Vec<MountFacts> = unhealthy_mounts(all, 7).collect();
        assert_eq!(found, [mount("a", "does not answer", vec![of(7)])]);
    }
}
