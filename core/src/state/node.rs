//! Node records: inventory, health, and the resources in use.

use crate::agent::{AssignmentId, Chain};
use crate::command::Inventory;
use crate::mutant;
use crate::notice::NoticeKind;
use crate::table::{OrderedMap, Shared};
use minicbor::{Decode, Encode};
use yard_common::Amounts;
use yard_common::gpu::{DeviceSet, GpuDevice, GpuGrant, WHOLE_GPU_PARTS};
use yard_common::id::{
    AllocationId, BootId, Generation, JobId, LeaseId, MachineId, PoolId, Sequence,
};
use yard_common::state::NodeState;

/// A machine with an agent.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Node {
    /// Unique name.
    #[n(0)]
    pub name: Box<str>,
    /// The node's pool.
    #[n(1)]
    pub pool: PoolId,
    /// The inventory that the agent reported. Shared between clones of the state, as it rarely
    /// changes.
    #[n(2)]
    pub inventory: Shared<Inventory>,
    /// Whether the node is reachable.
    #[n(3)]
    pub state: NodeState,
    /// The id of the current lease. Incrementing it releases the coordinators from their promises
    /// not to renew the previous lease.
    #[n(4)]
    pub lease: LeaseId,
    /// The version of the node's desired set.
    #[n(5)]
    pub generation: Generation,
    /// The sequence number of the last report that was applied.
    #[n(6)]
    pub last_report_sequence: Sequence,
    /// The CPU, memory and disk held by assignments, spares and [`Leftover`]s.
    #[n(7)]
    pub used_amounts: Amounts,
    /// For each GPU, the parts that are held by assignments, spares and leftovers. A whole GPU has
    /// `WHOLE_GPU_PARTS` parts.
    #[n(8)]
    pub used_device_parts: Shared<Vec<u16>>,
    /// The allocations with an assignment on this node.
    #[n(9)]
    pub allocations: OrderedMap<AllocationId, ()>,
    /// The assignments of ended attempts whose processes are not yet known to be reaped.
    #[n(10)]
    pub leftover_assignments: OrderedMap<AssignmentId, Leftover>,
    /// How many of `allocations` hold no resources, because they only wait for copies of their
    /// outputs; `None` instead of 0.
    #[n(34)]
    pub copy_wait_count: Option<u32>,
    /// The current or planned drain.
    #[n(11)]
    pub drain: Option<Drain>,
    /// Whether the node was taken out of use, for example because several jobs in a row failed on
    /// it.
    #[n(12)]
    pub is_cordoned: bool,
    /// The end of the maintenance window, in cluster time; 0 if there is none. Until then, missed
    /// heartbeats do not mark the node `Lost`.
    #[n(13)]
    pub maintenance_until_ms: u64,
    /// Whether the agent has reconnected before the end of the maintenance window. The window stays
    /// in force, because running ranks may rely on its full length.
    #[n(16)]
    pub has_returned_from_maintenance: bool,
    /// Whether the next report may skip sequence numbers. Set after a restore from a backup,
    /// because the node has already discarded reports that the restored state lacks.
    #[n(15)]
    pub accepts_report_sequence_gap: bool,
    /// The job and the cluster time of each recent failure that was the node's fault. A success
    /// clears the list.
    #[n(14)]
    pub recent_faults: Vec<(JobId, u64)>,
    /// The GPUs that operators have drained. They are identified by UUID, because positions can
    /// change at a reboot.
    #[n(17)]
    #[cbor(default)]
    pub drained_gpus: Vec<DrainedGpu>,
    /// Since when and why the node is cordoned.
    #[n(18)]
    #[cbor(default)]
    pub cordon_details: Option<Cordon>,
    /// How many times the node was cordoned since an attempt last succeeded on it.
    #[n(19)]
    #[cbor(default)]
    pub cordon_count: u32,
    /// The sequence number of the last health check that was requested.
    #[n(20)]
    #[cbor(default)]
    pub requested_health_check_number: u32,
    /// Whether the node gets no new work because it has a health condition, awaits a burn-in test,
    /// has a broken control stream, or lacks a mount or capability that its pool requires.
    #[n(21)]
    #[cbor(default)]
    pub is_unhealthy: bool,
    /// Whether the node has yet to complete its pool's setup. Until then it gets no new work.
    #[n(22)]
    #[cbor(default)]
    pub is_setup_incomplete: bool,
    /// The cluster times of the first and the last failure in the current streak of failures. A
    /// success ends the streak. Only failures that originate on this node count.
    #[n(23)]
    pub failure_streak_first_and_last_ms: Option<(u64, u64)>,
    /// The cluster times at which the node was recently lost while it ran jobs.
    #[n(24)]
    pub loss_times_ms: Option<Vec<u64>>,
    /// The id of the previous boot, and the node's address at that time.
    #[n(25)]
    pub previous_boot: Option<(BootId, Box<str>)>,
    /// The cloud's current notice about the node.
    #[n(26)]
    pub notice: Option<Box<Notice>>,
    /// The allocations for which the node is a spare; `None` if there are none.
    #[n(27)]
    pub spare_of: Option<Vec<AllocationId>>,
    /// The node's machine; `None` if the node was installed by hand.
    #[n(28)]
    pub machine: Option<MachineId>,
    /// The node's incidents of the last weeks; `None` if it has never had one.
    #[n(29)]
    pub incidents: Option<crate::incidents::Incidents>,
    /// The number of the last requested health check that includes the burn-in test. The node gets
    /// no work until it has completed that check.
    #[n(30)]
    pub burn_in_check_number: Option<u32>,
    /// How many times operators have reset the monitoring of the node's network links; `None` if
    /// they never have. A reset accepts the current state of the links as normal.
    #[n(31)]
    pub link_reset_number: Option<u32>,
    /// The cluster time at which the node was last lost or rebooted, even if it ran no job.
    /// Recorded from the feature level `FLEET_LEASES` on.
    #[n(32)]
    pub last_loss_at_ms: Option<u64>,
    /// Since when and why the node's control stream is broken; `None` if it works.
    #[n(33)]
    pub stream_fault: Option<Box<crate::command::Condition>>,
}

/// A GPU that an operator has drained.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DrainedGpu {
    /// UUID of the GPU or MIG instance.
    #[n(0)]
    pub uuid: Box<str>,
    /// A human-readable reason.
    #[n(1)]
    pub reason: Box<str>,
    /// When the GPU was drained, in milliseconds since 1970. For display only.
    #[n(2)]
    pub since_wall_ms: u64,
}

/// Since when and why a node is cordoned, which takes it out of use.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Cordon {
    /// The reason, as a key that is the same in all versions. Users are shown [`Cordon::message`].
    #[n(0)]
    pub reason_key: Box<str>,
    /// When the node was cordoned, in milliseconds since 1970. For display only.
    #[n(1)]
    pub since_wall_ms: u64,
    /// When the next health check is requested from the node, in cluster time.
    #[n(2)]
    pub check_at_ms: u64,
    /// The addresses of two hosts that both use this node's identity, if that is the reason.
    #[n(3)]
    pub duplicate_addresses: Option<[Box<str>; 2]>,
}

impl Cordon {
    /// The human-readable reason.
    #[must_use]
    pub fn message(&self) -> String {
        crate::detail::cordon::message(&self.reason_key)
    }

    /// The human-readable reason, for users who may not see the jobs of other workspaces.
    #[must_use]
    pub fn message_without_job_ids(&self) -> String {
        crate::detail::cordon::message_without_job_ids(&self.reason_key)
    }
}

/// An assignment of an ended attempt whose processes are not yet known to be reaped. Its resources
/// are not granted again until the agent reports it as reaped. The assignment stays in the desired
/// set, so that even an agent that never received it sends that report.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Leftover {
    /// The CPU, memory and disk that are still held.
    #[n(0)]
    pub amounts: Amounts,
    /// The GPUs that are still held.
    #[n(1)]
    pub gpus: GpuGrant,
    /// Whether the node was marked `Lost` while it held the assignment, so that its processes may
    /// still run.
    #[n(2)]
    pub may_still_run: bool,
    /// The job.
    #[n(3)]
    pub job: JobId,
    /// The tasks and attempt numbers of the assignment.
    #[n(4)]
    pub chain: Chain,
    /// When the node should have reported the assignment as reaped, in cluster time. Always `None`
    /// below `feature::replay::GUARANTEES`.
    #[n(5)]
    pub reap_expected_at_ms: Option<u64>,
}

/// A current or planned drain of a node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Drain {
    /// The cluster time from which the node gets no new work. Before then, it gets only attempts
    /// that will finish in time.
    #[n(0)]
    pub starts_at_ms: u64,
    /// When running attempts are stopped, in cluster time; `None` if they may finish.
    #[n(1)]
    pub deadline_at_ms: Option<u64>,
    /// A human-readable reason.
    #[n(2)]
    pub reason: Box<str>,
}

/// An event that a cloud has announced for a node. All instants are in cluster time.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Notice {
    /// The effect of the event on the node.
    #[n(0)]
    pub kind: NoticeKind,
    /// The cloud's name for the event, for display.
    #[n(1)]
    pub name: Box<str>,
    /// The earliest start of the event.
    #[n(2)]
    pub starts_at_ms: u64,
    /// When the node's drain for this event starts; `None` if the event needs no drain.
    #[n(3)]
    pub drain_at_ms: Option<u64>,
    /// When the notice expires, unless it is reported again.
    #[n(4)]
    pub expires_at_ms: u64,
}

impl Notice {
    /// The times at which the notice needs a timer.
    pub fn timer_times_ms(&self) -> impl Iterator<Item = u64> {
        self.drain_at_ms.into_iter().chain([self.starts_at_ms, self.expires_at_ms])
    }
}

impl Node {
    /// When the node starts to drain: the earlier of the times that its drain and its notice set.
    #[must_use]
    pub fn drain_at_ms(&self) -> Option<u64> {
        let notice_drain_at_ms = self.notice.as_ref().and_then(|notice| notice.drain_at_ms);
        self.drain.iter().map(|drain| drain.starts_at_ms).chain(notice_drain_at_ms).min()
    }

    /// When the cloud takes the machine away permanently, if it has announced that.
    #[must_use]
    pub fn cloud_reclaim_at_ms(&self) -> Option<u64> {
        let reclaim_notice = self.notice.as_ref().filter(|notice| notice.kind == NoticeKind::Gone);
        reclaim_notice.map(|notice| notice.starts_at_ms)
    }

    /// Whether [`Node::cloud_reclaim_at_ms`] has passed. Missed heartbeats then mean that the
    /// machine is powered off.
    #[must_use]
    pub fn is_reclaimed_by_cloud(&self, now_ms: u64) -> bool {
        self.cloud_reclaim_at_ms().is_some_and(|at_ms| at_ms <= now_ms)
    }

    /// CPU, memory and disk that are free.
    #[must_use]
    pub fn free_amounts(&self) -> Amounts {
        if mutant!("shrunk_node_counts_as_free") {
            return self
                .inventory
                .amounts
                .checked_sub(&self.used_amounts)
                .unwrap_or(self.inventory.amounts);
        }
        self.inventory.amounts.saturating_sub(&self.used_amounts)
    }

    /// The devices that may be granted and are completely free.
    #[must_use]
    pub fn free_devices(&self) -> DeviceSet {
        self.grantable_devices()
            .filter(|(position, _)| self.used_device_parts[*position] == 0)
            .map(|(position, _)| position)
            .collect()
    }

    /// The devices that may be granted, with their positions in the inventory.
    pub fn grantable_devices(&self) -> impl Iterator<Item = (usize, &GpuDevice)> {
        self.inventory.devices.iter().enumerate().filter(|(_, device)| self.may_grant(device))
    }

    /// Whether a device may be granted: the agent reports it as healthy, and no operator has
    /// drained it.
    #[must_use]
    pub fn may_grant(&self, device: &GpuDevice) -> bool {
        device.healthy
            && !self.drained_gpus.iter().any(|drained_gpu| *drained_gpu.uuid == *device.uuid)
    }

    /// The free parts of the GPU at `position` in the inventory; 0 if it may not be granted.
    #[must_use]
    pub fn free_parts(&self, position: usize) -> u16 {
        match self.inventory.devices.get(position) {
            Some(device) if self.may_grant(device) => {
                WHOLE_GPU_PARTS.saturating_sub(self.used_device_parts[position])
            }
            Some(_) | None => 0,
        }
    }

    /// Whether the agent is away for maintenance at `now_ms`.
    #[must_use]
    pub fn is_away_for_maintenance(&self, now_ms: u64) -> bool {
        self.maintenance_until_ms > now_ms && !self.has_returned_from_maintenance
    }

    /// Whether the node accepts new work at `now_ms`, regardless of its free resources.
    #[must_use]
    pub fn accepts_work(&self, now_ms: u64) -> bool {
        self.state == NodeState::Up
            && !self.is_cordoned
            && !self.is_unhealthy
            && !self.is_setup_incomplete
            && !self.is_away_for_maintenance(now_ms)
            && self.drain_at_ms().is_none_or(|at_ms| at_ms > now_ms)
    }

    /// The value that `is_unhealthy` must have, given the node's pool.
    #[must_use]
    pub fn is_unhealthy_in(&self, pool: &super::Pool) -> bool {
        pool.is_unhealthy(&self.inventory) || self.awaits_burn_in() || self.stream_fault.is_some()
    }

    /// The health conditions that the agent has reported, followed by that of its control stream.
    pub fn conditions(&self) -> impl Iterator<Item = &crate::command::Condition> {
        self.inventory.conditions.iter().chain(self.stream_fault.as_deref())
    }

    /// Whether the node has yet to complete a health check that includes its burn-in test.
    #[must_use]
    pub fn awaits_burn_in(&self) -> bool {
        self.burn_in_check_number > Some(self.inventory.completed_health_check_number)
    }

    /// Whether the node has no allocations or leftovers, and is not a spare.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.allocations.is_empty() && self.is_vacant()
    }

    /// Whether all of the node's resources are free. Outputs on it may still wait for their copies.
    #[must_use]
    pub fn is_vacant(&self) -> bool {
        self.allocations.len() <= self.copy_wait_count.unwrap_or(0) as usize
            && self.leftover_assignments.is_empty()
            && self.spare_of.is_none()
    }

    /// Marks resources as used.
    ///
    /// # Panics
    /// If they are not free. The caller must check that first.
    pub(crate) fn acquire(&mut self, amounts: &Amounts, gpus: &GpuGrant) {
        // Compare the request with the free resources, instead of the new total with the capacity.
        // A node may report less capacity than is already held, for example if its disk shrank. It
        // can then still take an assignment that needs none of that resource.
        let new_used = self
            .used_amounts
            .checked_add(amounts)
            .filter(|_| amounts.fits_in(&self.free_amounts()));
        let new_used = new_used
            .filter(|sum| sum.fits_in(&self.inventory.amounts) || !mutant!("shrunk_node_panics"));
        self.used_amounts = new_used.unwrap_or_else(|| panic!("node {} overcommitted", self.name));
        if gpus.devices.is_empty() {
            return;
        }
        let used_parts = self.used_device_parts.make_mut();
        for position in gpus.devices.positions() {
            used_parts[position] += gpus.parts;
            assert!(
                used_parts[position] <= WHOLE_GPU_PARTS,
                "GPU {position} of {} held twice",
                self.name
            );
        }
    }

    /// Releases resources that were marked as used.
    ///
    /// # Panics
    /// If they were not held.
    pub fn release(&mut self, amounts: &Amounts, gpus: &GpuGrant) {
        let new_used = self.used_amounts.checked_sub(amounts);
        self.used_amounts =
            new_used.unwrap_or_else(|| panic!("node {} freed more than held", self.name));
        if gpus.devices.is_empty() {
            return;
        }
        let used_parts = self.used_device_parts.make_mut();
        for position in gpus.devices.positions() {
            let remaining_parts = used_parts[position].checked_sub(gpus.parts);
            used_parts[position] = remaining_parts
                .unwrap_or_else(|| panic!("GPU {position} of {} freed twice", self.name));
        }
    }
}
