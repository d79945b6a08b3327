//! A fault: a machine's inventory changes while jobs use it. Disks shrink, VMs lose memory, and
//! GPUs fall off the bus; a later change may restore them. Some agents report an invalid inventory.

use crate::world::World;
use std::rc::Rc;
use yard_common::Amounts;
use yard_core::command::Inventory;

/// How a machine's reported inventory differs from its original hardware.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InventoryChange {
    /// The machine's CPUs, memory and disk, each in thousandths of the original amount.
    amounts_permille: [u64; 3],
    /// The GPUs that are unhealthy, as a bit mask of their positions.
    failed_gpu_mask: u8,
    /// A defect that makes the reported inventory invalid.
    defect: Option<InventoryDefect>,
}

/// A reason for the cluster to reject an inventory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InventoryDefect {
    /// The GPUs are missing from the device list.
    GpusOmitted,
    /// One GPU is listed twice.
    DuplicateGpu,
    /// The machine has no CPU.
    NoCpu,
}

impl InventoryChange {
    /// No difference from the original hardware.
    pub const NONE: InventoryChange =
        InventoryChange { amounts_permille: [1_000; 3], failed_gpu_mask: 0, defect: None };

    /// Whether the change is meant to make the inventory invalid.
    #[must_use]
    pub fn has_defect(&self) -> bool {
        self.defect.is_some()
    }

    /// The same change, with a valid inventory.
    #[must_use]
    pub fn without_defect(self) -> InventoryChange {
        InventoryChange { defect: None, ..self }
    }

    /// Applies the change to a machine's original inventory.
    #[must_use]
    pub fn apply_to(&self, mut inventory: Inventory) -> Inventory {
        let [cpu_permille, memory_permille, disk_permille] = self.amounts_permille;
        let Amounts { cpu_milli, memory_bytes, disk_bytes } = inventory.amounts;
        inventory.amounts = Amounts {
            cpu_milli: (cpu_milli * cpu_permille / 1_000).max(1_000),
            memory_bytes: memory_bytes / 1_000 * memory_permille,
            disk_bytes: disk_bytes / 1_000 * disk_permille,
        };
        for (position, device) in inventory.devices.iter_mut().enumerate() {
            device.healthy = self.failed_gpu_mask >> position & 1 == 0;
        }
        match self.defect {
            None => {}
            Some(InventoryDefect::GpusOmitted) => inventory.devices.clear(),
            Some(InventoryDefect::DuplicateGpu) => {
                inventory.devices.extend(inventory.devices.first().cloned())
            }
            Some(InventoryDefect::NoCpu) => inventory.amounts.cpu_milli = 0,
        }
        inventory
    }
}

impl World {
    /// Draws a random change of a machine's inventory, and applies it.
    pub fn change_inventory_randomly(&mut self, machine_index: usize) {
        let rng = &mut self.fault_rng;
        // Usually only one resource changes, so that new jobs that need only the others still fit.
        let no_change_chance_permille = rng.pick(&[700, 700, 0]);
        let factors_permille = [1_000, 600, 300, 50, 0, 2_000];
        let amounts_permille = [(); 3].map(|()| {
            if rng.chance_permille(no_change_chance_permille) {
                1_000
            } else {
                rng.pick(&factors_permille)
            }
        });
        let failed_gpu_mask = rng.pick(&[0, 0, 1, 0b110, 0b1111]);
        let defects =
            [InventoryDefect::GpusOmitted, InventoryDefect::DuplicateGpu, InventoryDefect::NoCpu];
        let defect = rng.chance_permille(150).then(|| rng.pick(&defects));
        self.set_inventory_change(
            machine_index,
            InventoryChange { amounts_permille, failed_gpu_mask, defect },
        );
    }

    /// Sets how a machine's inventory differs from its original hardware. A running agent reports
    /// the new inventory with its next heartbeat.
    pub fn set_inventory_change(&mut self, machine_index: usize, change: InventoryChange) {
        let machine = &mut self.machines[machine_index];
        if machine.inventory_change == change {
            return;
        }
        machine.inventory_change = change;
        let inventory = Rc::new(machine.inventory());
        if let Some(agent) = &mut machine.agent {
            agent.inventory = inventory;
        }
        self.write_trace(|_| format!("machine {machine_index} has {change:?}"));
    }
}
