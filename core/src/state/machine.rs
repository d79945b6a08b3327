//! The index of machines, and queries about machines and managed pools.

use super::{Node, Share, State};
use crate::limits::{ARBITER_EXIT_MS, MACHINES_MAX};
use crate::notice::NoticeKind;
use crate::provision::{
    Capacity, GangFailures, Machine, MachinePhase, MachineTime, ManagedPool, MissingGpus,
};
use crate::table::Ordered;
use minicbor::{Decode, Encode};
use yard_common::gpu::GPU_PARTS;
use yard_common::id::{JobId, MachineId, PoolId, PrincipalId, TokenId};
use yard_common::state::{NodeState, TaskState};

/// Indexes into [`State::machines`]. Apply keeps them consistent with the records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MachineIndex {
    /// All records, by name.
    #[n(0)]
    pub names: Ordered<Box<str>, MachineId>,
    /// The machines that are not deleted, by pool.
    #[n(1)]
    pub live: Ordered<(PoolId, MachineId), ()>,
    /// The deleted machines, by the `cluster_ms` of their deletion.
    #[n(2)]
    pub deleted: Ordered<(u64, MachineId), ()>,
}

impl State {
    /// The machines of a pool that are not deleted, oldest first.
    pub fn machines_of(&self, pool: PoolId) -> impl Iterator<Item = (MachineId, &Machine)> {
        let ids = self.machine_index.live.range((pool, MachineId(0))..=(pool, MachineId(u64::MAX)));
        ids.filter_map(|((_, id), ())| Some((*id, self.machines.get(id)?)))
    }

    /// The machine with a name, even if it is deleted.
    #[must_use]
    pub fn machine_named(&self, name: &str) -> Option<(MachineId, &Machine)> {
        let id = self.machine_index.names.get_by(|key| (**key).cmp(name))?;
        Some((*id, self.machines.get(id)?))
    }

    /// The machine of a node; `None` if the node was installed by hand.
    #[must_use]
    pub fn machine_of(&self, node: &Node) -> Option<&Machine> {
        self.machines.get(&node.machine?)
    }

    /// The principal of the service with a name.
    #[must_use]
    pub fn service_named(&self, name: &str) -> Option<PrincipalId> {
        self.principals.find(name).filter(|id| self.services.contains(id))
    }

    /// The pools that a service provides machines for.
    pub fn pools_of_provider(&self, service: PrincipalId) -> impl Iterator<Item = PoolId> {
        let pools = self.managed_pools.iter();
        pools.filter(move |(_, pool)| pool.settings.provider == service).map(|(id, _)| *id)
    }

    /// How the new machines of a pool are bought.
    #[must_use]
    pub fn capacity_of(&self, pool: PoolId) -> Capacity {
        self.managed_pools.get(&pool).map_or(Capacity::Reserved, |pool| pool.settings.capacity)
    }

    /// How the machine of a node was bought. The pool's setting may have changed since.
    #[must_use]
    pub fn capacity_of_node(&self, node: &Node) -> Capacity {
        self.machine_of(node).map_or(Capacity::Reserved, |machine| machine.capacity)
    }

    /// How many more machines a pool may order now.
    ///
    /// VMs that are down do not count toward `max`, but a pool never has more than twice `max`
    /// machines, so a provider that cannot delete does not accumulate them.
    #[must_use]
    pub fn order_room(&self, pool: PoolId) -> u32 {
        let max = self.managed_pools.get(&pool).map_or(0, |pool| pool.settings.max);
        let mut counted = 0;
        let mut live = 0;
        for (_, machine) in self.machines_of(pool) {
            counted += u32::from(machine.counts_toward_max());
            live += 1;
        }
        let cluster_capacity = MACHINES_MAX.saturating_sub(self.machine_index.live.len()) as u32;
        max.saturating_sub(counted).min((2 * max).saturating_sub(live)).min(cluster_capacity)
    }

    /// The time and cost of all machines that a pool ever had, up to `now_ms` in `cluster_ms`.
    #[must_use]
    pub fn machine_time(&self, pool: PoolId, now_ms: u64) -> MachineTime {
        let past = self.managed_pools.get(&pool).map(|pool| pool.past).unwrap_or_default();
        self.machines_of(pool).fold(past, |sum, (_, machine)| sum.plus(machine.time(now_ms)))
    }

    /// The job that a machine was ordered for, if that is a gang and still waits.
    #[must_use]
    pub fn waiting_gang(&self, machine: &Machine) -> Option<JobId> {
        machine.gang.filter(|job| self.has_queued_tasks(*job))
    }

    /// The gangs that still wait, and whose orders in a pool have failed.
    pub fn waiting_failed_gangs(&self, pool: PoolId) -> impl Iterator<Item = &GangFailures> {
        let gangs = self.managed_pools.get(&pool).into_iter().flat_map(ManagedPool::failed_gangs);
        gangs.filter(|gang| {
            gang.failed_machines + gang.releases > 0 && self.has_queued_tasks(gang.job)
        })
    }

    fn has_queued_tasks(&self, job: JobId) -> bool {
        self.jobs.get(job).is_some_and(|job| job.tasks.counts().of(TaskState::Queued) > 0)
    }

    /// The evidence that VMs of a shape lack GPUs: the machine that was measured, or else a new one
    /// that has no GPUs at all.
    #[must_use]
    pub fn missing_gpus(&self, pool: PoolId, shape: &str) -> Option<MissingGpus> {
        let managed = self.managed_pools.get(&pool)?;
        let expected = managed.estimate(shape)?.gpus;
        let facts = &managed.shapes[managed.shape_position(shape)?];
        let source = facts.source.as_ref();
        let found = source.map_or(facts.measured.as_ref()?.gpus, |source| source.devices);
        if found < expected {
            let machine = source.map(|source| source.name.clone()).unwrap_or_default();
            return Some(MissingGpus { machine, expected, found });
        }
        let (_, machine) = self.machines_of(pool).find(|(_, machine)| {
            let node = machine.node.map(|node| &self.nodes[node]);
            expected > 0
                && *machine.offering.shape == *shape
                && machine.ready_ms.is_some()
                && node.is_some_and(|node| !node.setup_due && node.facts.devices.is_empty())
        })?;
        Some(MissingGpus { machine: machine.name.clone(), expected, found: 0 })
    }

    /// Whether `Delete` without `force` is accepted: the machine never joined, its node is lost, or
    /// it has drained, saved its results and left the arbiter set.
    #[must_use]
    pub fn may_delete(&self, machine: &Machine) -> bool {
        if machine.phase >= MachinePhase::Deleting {
            return false;
        }
        let Some(id) = machine.node else { return true };
        let node = &self.nodes[id];
        if node.state == NodeState::Lost {
            return true;
        }
        // An agent that never connected has run nothing, and cannot answer.
        let is_saved = !node.has_connected()
            || node.facts.evacuation.as_ref().is_some_and(|evacuation| {
                evacuation.drain == machine.drains && evacuation.unsaved.is_none()
            });
        let idle_from_ms = machine.phase_ms.max(machine.idle_since_ms.unwrap_or(0));
        let has_left_arbiters =
            !self.rolls.names(id) || idle_from_ms + ARBITER_EXIT_MS <= self.now_ms();
        machine.phase == MachinePhase::Draining && node.is_idle() && is_saved && has_left_arbiters
    }

    /// The machine that may join under a name with a token.
    ///
    /// Jobs can read first-boot data, so the token stops working once the machine's agent has
    /// connected. Until then a join can be repeated, for example after a lost reply and a reboot.
    #[must_use]
    pub fn machine_to_join(
        &self,
        name: &str,
        token: TokenId,
        secret_sha256: &[u8; 32],
    ) -> Option<MachineId> {
        let (id, machine) = self.machine_named(name)?;
        let may_join = machine.phase < MachinePhase::Deleting
            && machine.node.is_none_or(|node| !self.nodes[node].has_connected());
        let secret_matches = super::access::same_hash(&machine.secret_sha256, secret_sha256);
        (may_join && machine.token == token && secret_matches).then_some(id)
    }
}

impl Node {
    /// The fraction of the node that a share holds, in thousandths: of its GPUs or its CPUs,
    /// whichever is greater, and at least 1.
    #[must_use]
    pub fn permille_of(&self, share: &Share) -> u64 {
        let gpu_parts = self.facts.devices.len() as u64 * u64::from(GPU_PARTS);
        let gpus = 1_000 * share.gpus.total_parts() / gpu_parts.max(1);
        let cpus = 1_000 * share.amounts.cpu_milli / self.facts.amounts.cpu_milli.max(1);
        gpus.max(cpus).max(1)
    }

    /// Whether the cloud may reclaim the node soon. Jobs use it only if no other node has capacity.
    #[must_use]
    pub fn is_at_risk(&self) -> bool {
        self.notice.as_ref().is_some_and(|notice| notice.kind == NoticeKind::AtRisk)
    }

    /// Whether its agent has connected since the join, which carries no capabilities.
    #[must_use]
    pub fn has_connected(&self) -> bool {
        self.facts.capabilities.is_some()
    }
}
