//! Troubles: behaviors of a cloud that last until an operator steps in, unlike faults.
//!
//! Each makes a careless pool order VMs in an endless loop. The operator waits until the pool has
//! been quiet for a while, fixes the cause, and resets the pool.

use super::agents::Defect;
use super::cloud::Vm;
use super::scenario::{self, MINUTE, SECOND};
use super::world::{Event, World};
use yard_common::gpu::GpuCount;
use yard_core::provision::{GangFailures, ManagedPool, VmState};

/// The operator steps in once no VM was created for this long. It is longer than any pause.
const QUIET_MS: u64 = 120 * MINUTE;
/// The cloud's quota under [`Trouble::SmallQuota`]: one VM less than the largest gang needs.
const SMALL_QUOTA: usize = 3;

/// What is wrong with a cloud.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    /// Every fourth VM runs and never joins.
    SomeHang,
    /// A VM hangs if three others work, so the largest gang is never complete.
    LastHangs,
    /// Spot VMs are reclaimed within minutes of their creation.
    EarlyReclaims,
    /// Every VM is flagged as being at risk of a reclaim.
    AtRisk,
    /// VMs are stopped a few seconds after their boot.
    EarlyStops,
    /// The account's quota is too small for the largest gang.
    SmallQuota,
    /// The image lacks the GPU driver.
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
    /// Whether the cloud has this trouble now.
    pub(super) fn has_trouble(&self, trouble: Trouble) -> bool {
        self.trouble == Some(trouble)
    }

    /// Whether a trouble refuses a further VM of a shape of which so many exist.
    pub(super) fn exceeds_small_quota(&self, existing: usize) -> bool {
        self.has_trouble(Trouble::SmallQuota) && existing >= SMALL_QUOTA
    }

    /// Lets the trouble act on a new VM that boots within `boot_ms`.
    pub(super) fn trouble_new_vm(&mut self, vm: usize, boot_ms: u64) {
        self.cloud.vms[vm].guest.has_gpus =
            self.scenario.trouble == Some(Trouble::NoGpus) && self.trouble.is_none();
        let works = |other: &&Vm| {
            other.cluster == self.cluster && other.is_on() && other.guest.defect.is_none()
        };
        let hangs = match self.trouble {
            Some(Trouble::SomeHang) => vm.is_multiple_of(4),
            Some(Trouble::LastHangs) => self.cloud.vms.iter().filter(works).count() > 3,
            Some(Trouble::EarlyReclaims) if self.cloud.vms[vm].is_spot => {
                let lifetime_ms = self.rng.magnitude(3 * SECOND, 4 * MINUTE);
                return self.after(lifetime_ms, Event::Reclaim(vm));
            }
            Some(Trouble::EarlyStops) => return self.after(boot_ms + 4 * SECOND, Event::Stop(vm)),
            Some(_) | None => false,
        };
        if hangs {
            self.cloud.vms[vm].guest.set_defect(Defect::Hangs, true);
        }
    }

    /// The cloud stops a VM without saying why.
    pub(super) fn stop_vm(&mut self, vm: usize) {
        self.note_harm(vm);
        self.set_vm_state(vm, VmState::Stopped { reclaimed: false });
    }

    /// Submits a job that runs into the trouble, after the last fault.
    pub(super) fn submit_troubled_job(&mut self) {
        let mut plan = scenario::job(&mut self.rng, self.pools[0]);
        plan.array = None;
        let group = &mut plan.shape.groups[0];
        let needs_gpus = self.has_trouble(Trouble::NoGpus);
        group.nodes_min = if needs_gpus { 1 } else { self.rng.pick(&[1, 4, 4]) };
        group.nodes_max = group.nodes_min;
        if needs_gpus {
            group.gpus.count = GpuCount::Whole(1);
        }
        self.submit_plan(plan);
    }

    /// The operator fixes the trouble and resets the pools, unless they still create VMs.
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
        for nth in 0..self.pools.len() {
            self.configure(nth, self.scenario.pools[nth].clone(), Some(true));
        }
        self.begin_settling(0);
    }
}
