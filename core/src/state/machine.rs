//! The index of machines, and queries about machines and managed pools.

use super::{Assignment, Node, State};
use crate::limits::{ARBITER_REMOVAL_TIMEOUT_MS, MACHINES_MAX};
use crate::notice::NoticeKind;
use crate::provision::{
    CapacityType, GangFailures, Machine, MachinePhase, MachineTime, ManagedPool, MissingGpus,
};
use crate::table::OrderedMap;
use minicbor::{Decode, Encode};
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_common::id::{JobId, MachineId, PoolId, PrincipalId, TokenId};
use yard_common::state::{NodeState, TaskState};

/// Indexes into [`State::machines`]. `State::apply` keeps them consistent with the records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MachineIndex {
    /// All machines, including the deleted ones, by name.
    #[n(0)]
    pub by_name: OrderedMap<Box<str>, MachineId>,
    /// The machines that are not deleted, by pool.
    #[n(1)]
    pub not_deleted: OrderedMap<(PoolId, MachineId), ()>,
    /// The deleted machines, by the cluster time of their deletion.
    #[n(2)]
    pub deleted: OrderedMap<(u64, MachineId), ()>,
}

impl State {
    /// The machines of a pool that are not deleted, oldest first.
    pub fn machines_of(&self, pool: PoolId) -> impl Iterator<Item = (MachineId, &Machine)> {
        let ids = self
            .machine_index
            .not_deleted
            .range((pool, MachineId(0))..=(pool, MachineId(u64::MAX)));
        ids.filter_map(|((_, id), ())| Some((*id, self.machines.get(id)?)))
    }

    /// The machine with this name, even if it is deleted.
    #[must_use]
    pub fn machine_named(&self, name: &str) -> Option<(MachineId, &Machine)> {
        let id = self.machine_index.by_name.get_by(|key| (**key).cmp(name))?;
        Some((*id, self.machines.get(id)?))
    }

    /// The machine of a node; `None` if the node was installed by hand.
    #[must_use]
    pub fn machine_of(&self, node: &Node) -> Option<&Machine> {
        self.machines.get(&node.machine?)
    }

    /// The principal of the service with this name.
    #[must_use]
    pub fn service_named(&self, name: &str) -> Option<PrincipalId> {
        self.principals.find(name).filter(|id| self.services.contains(id))
    }

    /// The pools that a service provides machines for.
    pub fn pools_of_provider(&self, service: PrincipalId) -> impl Iterator<Item = PoolId> {
        let pools = self.managed_pools.iter();
        pools.filter(move |(_, pool)| pool.settings.provider == service).map(|(id, _)| *id)
    }

    /// How the new machines of a pool are bought, for example as spot machines. A pool that is not
    /// managed counts as `Reserved`: its nodes are already paid for.
    #[must_use]
    pub fn capacity_type_of_pool(&self, pool: PoolId) -> CapacityType {
        self.managed_pools
            .get(&pool)
            .map_or(CapacityType::Reserved, |pool| pool.settings.capacity_type)
    }

    /// How the machine of a node was bought. The pool's setting may have changed since. A node that
    /// was installed by hand counts as `Reserved`.
    #[must_use]
    pub fn capacity_type_of_node(&self, node: &Node) -> CapacityType {
        self.machine_of(node).map_or(CapacityType::Reserved, |machine| machine.capacity_type)
    }

    /// How many more machines a pool may order now.
    ///
    /// A machine that is being deleted, and whose VM is already down, does not count toward the
    /// pool's `machines_max`. Such machines must not accumulate while a provider is unable to
    /// delete them, so the total that includes them is limited to twice `machines_max`.
    #[must_use]
    pub fn orderable_machine_count(&self, pool: PoolId) -> u32 {
        let machines_max =
            self.managed_pools.get(&pool).map_or(0, |pool| pool.settings.machines_max);
        let mut count_toward_max = 0;
        let mut not_deleted_count = 0;
        for (_, machine) in self.machines_of(pool) {
            count_toward_max += u32::from(machine.counts_toward_max());
            not_deleted_count += 1;
        }
        let cluster_headroom =
            MACHINES_MAX.saturating_sub(self.machine_index.not_deleted.len()) as u32;
        machines_max
            .saturating_sub(count_toward_max)
            .min((2 * machines_max).saturating_sub(not_deleted_count))
            .min(cluster_headroom)
    }

    /// The time and cost of all machines that a pool ever had, up to the cluster time `now_ms`.
    #[must_use]
    pub fn machine_time(&self, pool: PoolId, now_ms: u64) -> MachineTime {
        let deleted_machines_time = self
            .managed_pools
            .get(&pool)
            .map(|pool| pool.deleted_machine_totals)
            .unwrap_or_default();
        self.machines_of(pool).fold(deleted_machines_time, |sum, (_, machine)| {
            sum.plus(machine.time_and_cost(now_ms))
        })
    }

    /// The job whose gang needs this machine and all others that were ordered with it. `None` if
    /// there is no such job, or if it has no queued task any more.
    #[must_use]
    pub fn waiting_gang_job(&self, machine: &Machine) -> Option<JobId> {
        machine.gang_job.filter(|job| self.has_queued_tasks(*job))
    }

    /// The failure records of the queued gangs for which a pool has failed to provide machines.
    /// Either some of a gang's VMs failed, or its healthy machines were no longer kept for it
    /// because the others did not become ready.
    pub fn waiting_failed_gangs(&self, pool: PoolId) -> impl Iterator<Item = &GangFailures> {
        let gangs = self.managed_pools.get(&pool).into_iter().flat_map(ManagedPool::failed_gangs);
        gangs.filter(|gang| {
            gang.failed_machine_count + gang.machine_release_count > 0
                && self.has_queued_tasks(gang.job)
        })
    }

    fn has_queued_tasks(&self, job: JobId) -> bool {
        self.jobs.get(job).is_some_and(|job| job.tasks.counts().in_state(TaskState::Queued) > 0)
    }

    /// Evidence that the VMs of a shape have fewer GPUs than expected. The pool stores a
    /// *measurement* of each shape: the resources that its latest healthy machine offered and, if
    /// known, which machine that was. If the measurement has too few GPUs, it is the evidence.
    /// Otherwise the evidence is a ready machine of that shape that has no GPUs at all.
    #[must_use]
    pub fn missing_gpus(&self, pool: PoolId, shape: &str) -> Option<MissingGpus> {
        let managed_pool = self.managed_pools.get(&pool)?;
        let expected_gpu_count = managed_pool.estimated_resources(shape)?.gpu_count;
        let shape_info = &managed_pool.shape_infos[managed_pool.shape_index(shape)?];
        let measured_machine = shape_info.measured_machine.as_ref();
        let measured_gpu_count = measured_machine
            .map_or(shape_info.measured_resources.as_ref()?.gpu_count, |machine| {
                machine.device_count
            });
        if measured_gpu_count < expected_gpu_count {
            let machine = measured_machine.map(|machine| machine.name.clone()).unwrap_or_default();
            return Some(MissingGpus {
                machine,
                expected_count: expected_gpu_count,
                actual_count: measured_gpu_count,
            });
        }
        let (_, machine) = self.machines_of(pool).find(|(_, machine)| {
            let node = machine.node.map(|node| &self.nodes[node]);
            expected_gpu_count > 0
                && *machine.offering.shape == *shape
                && machine.ready_at_ms.is_some()
                && node.is_some_and(|node| {
                    !node.is_setup_incomplete && node.inventory.devices.is_empty()
                })
        })?;
        Some(MissingGpus {
            machine: machine.name.clone(),
            expected_count: expected_gpu_count,
            actual_count: 0,
        })
    }

    /// Whether `ProvisionCommand::Delete` may begin a deletion without `force`. False if the
    /// deletion has already begun. Otherwise, one of these must be true:
    ///
    /// - the machine never joined;
    /// - its node is lost;
    /// - it has drained, and has evacuated its outputs and logs. If it is still an arbiter, it must
    ///   also have been idle for `ARBITER_REMOVAL_TIMEOUT_MS`.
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
        // An agent that never connected has run nothing, and cannot report an evacuation.
        let is_evacuated = !node.has_connected()
            || node.inventory.evacuation.as_ref().is_some_and(|evacuation| {
                evacuation.number == machine.evacuation_number && evacuation.unsaved_data.is_none()
            });
        let idle_since_ms = machine.phase_since_ms.max(machine.idle_since_ms.unwrap_or(0));
        let is_arbiter_wait_over = !self.arbiter_sets.includes(id)
            || idle_since_ms + ARBITER_REMOVAL_TIMEOUT_MS <= self.now_ms();
        machine.phase == MachinePhase::Draining
            && node.is_idle()
            && is_evacuated
            && is_arbiter_wait_over
    }

    /// The id of the machine with this name, if it may join with this token and secret.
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
        let secret_matches =
            super::access::are_hashes_equal(&machine.token_secret_sha256, secret_sha256);
        (may_join && machine.token_id == token && secret_matches).then_some(id)
    }
}

impl Node {
    /// The fraction of the node that an assignment holds, in thousandths: of its GPUs or its CPUs,
    /// whichever is greater, and at least 1.
    #[must_use]
    pub fn permille_used_by(&self, assignment: &Assignment) -> u64 {
        let node_gpu_parts = self.inventory.devices.len() as u64 * u64::from(WHOLE_GPU_PARTS);
        let gpu_permille = 1_000 * assignment.gpus.total_parts() / node_gpu_parts.max(1);
        let cpu_permille =
            1_000 * assignment.amounts.cpu_milli / self.inventory.amounts.cpu_milli.max(1);
        gpu_permille.max(cpu_permille).max(1)
    }

    /// Whether the cloud may reclaim the node soon. Jobs use such a node only if no other node has
    /// free resources.
    #[must_use]
    pub fn is_at_risk(&self) -> bool {
        self.notice.as_ref().is_some_and(|notice| notice.kind == NoticeKind::AtRisk)
    }

    /// Whether the node's agent has connected since the join. The capabilities show this: a join
    /// reports none, and every connected agent reports them.
    #[must_use]
    pub fn has_connected(&self) -> bool {
        self.inventory.capabilities.is_some()
    }
}
