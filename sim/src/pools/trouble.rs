//! Persistent faults: misbehavior of the cloud that lasts until an operator fixes it.
//!
//! Each would make a naive autoscaler order VMs in an endless loop. The operator waits until no VM
//! has been created for a while, fixes the cause, and resets the pools.

use super::agents::Defect;
use super::cloud::Vm;
use super::scenario::{self, MINUTE, SECOND};
use super::world::{Event, World};
use yard_common::gpu::GpuCount;
use yard_core::provision::{GangFailures, ManagedPool, VmState};

/// The operator fixes the fault once no VM has been created for this long. It is longer than any
/// timed pause of a pool's circuit breaker.
const QUIET_MS: u64 = 120 * MINUTE;
/// The cloud's quota under [`PersistentFault::SmallQuota`]: one VM less than the largest gang
/// needs.
const SMALL_QUOTA: usize = 3;

/// A fault of the cloud that does not end without an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    /// Every fourth VM runs and never joins.
    SomeHang,
    /// A new VM hangs if three others are healthy, so the largest gang is never complete.
    LastHangs,
    /// Spot VMs are reclaimed within minutes of their creation.
    EarlyReclaims,
    /// Every VM is flagged as being at risk of a reclaim.
    AtRisk,
    /// VMs are stopped a few seconds after their boot.
    EarlyStops,
    /// The account's quota is too small for the largest gang.
    SmallQuota,
    /// The VM image lacks the GPU driver.
    NoGpus,
    /// Delete calls succeed and have no effect.
    NoDeletion,
}

impl Trouble {
    pub(super) const ALL: [Trouble; 8] = [
        Trouble::SomeHang,
        Trouble::LastHangs,
        Trouble::EarlyReclaims,
        Trouble::AtRisk,
        Trouble::EarlyStops,
        Trouble::SmallQuota,
        Trouble::NoGpus,
        Trouble::NoDeletion,
    ];

    /// The fault's coverage point.
    pub(super) fn name(self) -> &'static str {
        match self {
            Trouble::SomeHang => "trouble_some_hang",
            Trouble::LastHangs => "trouble_last_hangs",
            Trouble::EarlyReclaims => "trouble_early_reclaims",
            Trouble::AtRisk => "trouble_at_risk",
            Trouble::EarlyStops => "trouble_early_stops",
            Trouble::SmallQuota => "trouble_small_quota",
            Trouble::NoGpus => "trouble_no_gpus",
            Trouble::NoDeletion => "trouble_no_deletion",
        }
    }
}

impl World {
    /// Whether this fault is active: the scenario has it, and the operator has not fixed it yet.
    pub(super) fn has_trouble(&self, fault: Trouble) -> bool {
        self.trouble == Some(fault)
    }

    /// Whether the `SmallQuota` fault refuses another VM of a shape that has `vm_count` VMs.
    pub(super) fn exceeds_small_quota(&self, vm_count: usize) -> bool {
        self.has_trouble(Trouble::SmallQuota) && vm_count >= SMALL_QUOTA
    }

    /// Applies the persistent fault to a new VM that boots in `boot_duration_ms`.
    pub(super) fn trouble_new_vm(&mut self, vm_index: usize, boot_duration_ms: u64) {
        // Only the scenario with the missing driver has GPUs, and VMs detect them after the fix.
        self.cloud.vms[vm_index].guest.has_gpus =
            self.scenario.trouble == Some(Trouble::NoGpus) && self.trouble.is_none();
        let is_healthy = |other: &&Vm| {
            other.cluster == self.cluster && other.is_on() && other.guest.defect.is_none()
        };
        let hangs = match self.trouble {
            Some(Trouble::SomeHang) => vm_index.is_multiple_of(4),
            // The count includes the new VM.
            Some(Trouble::LastHangs) => self.cloud.vms.iter().filter(is_healthy).count() > 3,
            Some(Trouble::EarlyReclaims) if self.cloud.vms[vm_index].is_spot => {
                let lifetime_ms = self.rng.magnitude(3 * SECOND, 4 * MINUTE);
                return self.after(lifetime_ms, Event::Reclaim(vm_index));
            }
            Some(Trouble::EarlyStops) => {
                return self.after(boot_duration_ms + 4 * SECOND, Event::Stop(vm_index));
            }
            Some(_) | None => false,
        };
        if hangs {
            let survives_reboot = true;
            self.cloud.vms[vm_index].guest.set_defect(Defect::Hangs, survives_reboot);
        }
    }

    /// Stops a VM without a reason or a notice from the cloud.
    pub(super) fn stop_vm(&mut self, vm_index: usize) {
        self.note_harm(vm_index);
        self.set_vm_state(vm_index, VmState::Stopped { reclaimed: false });
    }

    /// Submits a job that the persistent fault affects. Called after the last temporary fault.
    pub(super) fn submit_troubled_job(&mut self) {
        let mut compiled = scenario::job(&mut self.rng, self.pools[0]);
        compiled.array = None;
        let group = &mut compiled.shape.groups[0];
        let needs_gpus = self.has_trouble(Trouble::NoGpus);
        group.nodes_min = if needs_gpus { 1 } else { self.rng.pick(&[1, 4, 4]) };
        group.nodes_max = group.nodes_min;
        if needs_gpus {
            group.gpus.count = GpuCount::Whole(1);
        }
        self.submit_plan(compiled);
    }

    /// Fixes the persistent fault and resets the pools, as an operator would. While VMs are still
    /// being created, postpones that instead.
    pub(super) fn fix_trouble(&mut self) {
        if self.now_ms < self.bill.last_created_ms + QUIET_MS {
            return self.after(15 * MINUTE, Event::FixTrouble);
        }
        if self.state.managed_pools.iter().any(|(_, pool)| pool.is_stopped()) {
            self.count("pool_stopped");
        }
        let has_stopped_gang =
            |pool: &ManagedPool| pool.failed_gangs().iter().any(GangFailures::is_stopped);
        if self.state.managed_pools.iter().any(|(_, pool)| has_stopped_gang(pool)) {
            self.count("gang_stopped");
        }
        self.trouble = None;
        for pool_index in 0..self.pools.len() {
            let remeasure = Some(true);
            self.configure(pool_index, self.scenario.pools[pool_index].clone(), remeasure);
        }
        self.begin_settling(0);
    }
}
