//! Persistent faults: misbehavior of the cloud that lasts until an operator fixes it.
//!
//! Each would make a naive autoscaler order VMs in an endless loop. The operator waits until no VM
//! has been created for a while, fixes the cause, and resets the pools.

use super::agents::Defect;
use super::cloud::Vm;
use super::scenario::{self, MINUTE_MS, SECOND_MS};
use super::world::{Event, World};
use yard_common::gpu::GpuQuantity;
use yard_core::provision::{GangFailures, ManagedPool, VmState};

/// The operator fixes the fault once no VM has been created for this long. It is longer than any
/// timed pause of a pool's circuit breaker.
const QUIET_PERIOD_MS: u64 = 120 * MINUTE_MS;
/// The cloud's quota under [`PersistentFault::SmallQuota`]: one VM less than the four that the
/// largest simulated gang needs.
const SMALL_QUOTA_VMS: usize = 3;

/// A fault of the cloud that does not end without an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PersistentFault {
    /// Every fourth VM runs and never joins.
    SomeVmsHang,
    /// A new VM hangs if three others are healthy, so the largest gang is never complete.
    FourthVmHangs,
    /// Spot VMs are reclaimed within minutes of their creation.
    EarlyReclaims,
    /// Every VM is flagged as being at risk of a reclaim.
    AtRisk,
    /// VMs are stopped a few seconds after their boot.
    EarlyStops,
    /// The cloud's quota is too small for the largest gang.
    SmallQuota,
    /// The VM image lacks the GPU driver.
    MissingGpuDriver,
    /// Delete calls succeed and have no effect.
    DeletionIgnored,
}

impl PersistentFault {
    pub(super) const ALL: [PersistentFault; 8] = [
        PersistentFault::SomeVmsHang,
        PersistentFault::FourthVmHangs,
        PersistentFault::EarlyReclaims,
        PersistentFault::AtRisk,
        PersistentFault::EarlyStops,
        PersistentFault::SmallQuota,
        PersistentFault::MissingGpuDriver,
        PersistentFault::DeletionIgnored,
    ];

    /// The name under which the simulator's coverage report counts this fault.
    pub(super) fn coverage_point(self) -> &'static str {
        match self {
            PersistentFault::SomeVmsHang => "trouble_some_hang",
            PersistentFault::FourthVmHangs => "trouble_last_hangs",
            PersistentFault::EarlyReclaims => "trouble_early_reclaims",
            PersistentFault::AtRisk => "trouble_at_risk",
            PersistentFault::EarlyStops => "trouble_early_stops",
            PersistentFault::SmallQuota => "trouble_small_quota",
            PersistentFault::MissingGpuDriver => "trouble_no_gpus",
            PersistentFault::DeletionIgnored => "trouble_no_deletion",
        }
    }
}

impl World {
    /// Whether this fault is active: the scenario has it, and the operator has not fixed it yet.
    pub(super) fn has_persistent_fault(&self, fault: PersistentFault) -> bool {
        self.persistent_fault == Some(fault)
    }

    /// Whether the `SmallQuota` fault refuses another VM of a shape that already has `vm_count`
    /// VMs.
    pub(super) fn exceeds_small_quota(&self, vm_count: usize) -> bool {
        self.has_persistent_fault(PersistentFault::SmallQuota) && vm_count >= SMALL_QUOTA_VMS
    }

    /// Applies the persistent fault to a new VM that boots in `boot_duration_ms`.
    pub(super) fn apply_persistent_fault(&mut self, vm_index: usize, boot_duration_ms: u64) {
        // VMs have GPUs only in the scenario with the missing driver, and even there only if they
        // are created after the operator's fix.
        self.cloud.vms[vm_index].guest.has_gpus = self.scenario.persistent_fault
            == Some(PersistentFault::MissingGpuDriver)
            && self.persistent_fault.is_none();
        let is_healthy = |other: &&Vm| {
            other.cluster == self.cluster_id && other.is_running() && other.guest.defect.is_none()
        };
        let should_hang = match self.persistent_fault {
            Some(PersistentFault::SomeVmsHang) => vm_index.is_multiple_of(4),
            // The count includes the new VM.
            Some(PersistentFault::FourthVmHangs) => {
                self.cloud.vms.iter().filter(is_healthy).count() > 3
            }
            Some(PersistentFault::EarlyReclaims) if self.cloud.vms[vm_index].is_spot => {
                let lifetime_ms = self.rng.log_uniform(3 * SECOND_MS, 4 * MINUTE_MS);
                return self.schedule_after(lifetime_ms, Event::ReclaimVm(vm_index));
            }
            Some(PersistentFault::EarlyStops) => {
                return self
                    .schedule_after(boot_duration_ms + 4 * SECOND_MS, Event::StopVm(vm_index));
            }
            Some(_) | None => false,
        };
        if should_hang {
            let survives_reboot = true;
            self.cloud.vms[vm_index].guest.set_defect(Defect::Hangs, survives_reboot);
        }
    }

    /// Stops a VM, as a cloud does when it gives neither a reason nor a notice.
    pub(super) fn stop_vm(&mut self, vm_index: usize) {
        self.record_vm_fault(vm_index);
        self.set_vm_state(vm_index, VmState::Stopped { was_reclaimed: false });
    }

    /// Submits a job that the persistent fault affects. Called after the last temporary fault.
    pub(super) fn submit_affected_job(&mut self) {
        let mut job = scenario::random_job(&mut self.rng, self.pool_ids[0]);
        job.array = None;
        let group = &mut job.shape.groups[0];
        let needs_gpus = self.has_persistent_fault(PersistentFault::MissingGpuDriver);
        group.nodes_min = if needs_gpus { 1 } else { self.rng.pick(&[1, 4, 4]) };
        group.nodes_max = group.nodes_min;
        if needs_gpus {
            group.gpus.count = GpuQuantity::Whole(1);
        }
        self.submit_job(job);
    }

    /// Fixes the persistent fault and resets the pools, as an operator would. While VMs are still
    /// being created, postpones that instead.
    pub(super) fn fix_persistent_fault(&mut self) {
        if self.now_ms < self.waste.last_vm_created_at_ms + QUIET_PERIOD_MS {
            return self.schedule_after(15 * MINUTE_MS, Event::FixPersistentFault);
        }
        // In these coverage names, "stopped" means paused until the pool is reset.
        if self.state.managed_pools.iter().any(|(_, pool)| pool.is_paused_until_reset()) {
            self.count_coverage("pool_stopped");
        }
        let has_paused_gang = |pool: &ManagedPool| {
            pool.failed_gangs().iter().any(GangFailures::is_paused_until_reset)
        };
        if self.state.managed_pools.iter().any(|(_, pool)| has_paused_gang(pool)) {
            self.count_coverage("gang_stopped");
        }
        self.persistent_fault = None;
        // Setting a pool's configuration again resets its backoffs and its circuit breaker.
        // With `should_remeasure`, the pool also discards the measured resources of its shapes.
        for pool_index in 0..self.pool_ids.len() {
            let should_remeasure = Some(true);
            self.configure_pool(
                pool_index,
                self.scenario.pools[pool_index].clone(),
                should_remeasure,
            );
        }
        self.schedule_settle_check(/* delay_ms */ 0);
    }
}
