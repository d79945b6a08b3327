//! Builds the inventory that the node reports.
//!
//! **Invariant:** devices keep their positions until the next boot, even if the agent restarts. A
//! device that disappears stays in the list, and is reported as a health condition.

use crate::health::probe::Probe;
use crate::health::{self, OwnProcesses};
use crate::inventory::{self, GpuDetection, gpu};
use yard_agent_base::cgroup::CgroupSupport;
use yard_common::gpu::GpuDevice;
use yard_common::limits::NODE_DEVICES_MAX;
use yard_core::command::Inventory;

/// Starts the GPU probe, or a fake one if so configured.
///
/// # Errors
/// If the probe's thread cannot be started.
pub(crate) fn probe(
    options: &inventory::Options,
    health: &health::Options,
    own_processes: OwnProcesses,
) -> std::io::Result<Probe> {
    match options.gpus_fake {
        Some(count) => Ok(Probe::fake(gpu::fake(count, &options.node))),
        None => Probe::start(health, own_processes),
    }
}

/// Merges scanned devices into the earlier list of this boot, keeping their positions. Health
/// conditions are evaluated separately.
pub(crate) fn merge_devices(
    before: Option<&Inventory>,
    mut scanned: Inventory,
    gpus: &GpuDetection,
) -> Inventory {
    let Some(before) = before.filter(|before| before.boot == scanned.boot) else { return scanned };
    let answered = matches!(gpus, GpuDetection::Nvml | GpuDetection::Fake);
    let mut devices = before.devices.clone();
    for device in &mut devices {
        match scanned.devices.iter().position(|candidate| candidate.uuid == device.uuid) {
            Some(index) => *device = scanned.devices.remove(index),
            // If NVML did not respond, a device's absence proves nothing.
            None => device.healthy &= !answered,
        }
    }
    devices.append(&mut scanned.devices);
    devices.truncate(NODE_DEVICES_MAX);
    Inventory { devices, ..scanned }
}

/// Scans everything but the GPUs, on a blocking thread. `gpu_nodes` lists the NUMA nodes that are
/// GPU memory.
///
/// # Errors
/// If the node's hardware cannot be read.
pub(crate) async fn scan(
    options: &inventory::Options,
    cgroups: &CgroupSupport,
    devices: Vec<GpuDevice>,
    gpu_nodes: Vec<u32>,
) -> Result<inventory::Facts, inventory::InventoryError> {
    let options = options.clone();
    let cgroups = cgroups.clone();
    let take = move || inventory::collect(&options, &cgroups, devices, &gpu_nodes);
    let task = tokio::task::spawn_blocking(take);
    task.await.expect("looking at the machine does not panic")
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::BootId;
    use yard_common::{Amounts, Bytes};

    fn inventory(boot: u128, uuids: &[&str]) -> Inventory {
        let device = |uuid: &&str| GpuDevice {
            uuid: (*uuid).to_string(),
            model: "t4".into(),
            memory: Bytes(1),
            mig: None,
            healthy: true,
        };
        Inventory {
            boot: BootId::from_u128(boot),
            amounts: Amounts::ZERO,
            devices: uuids.iter().map(device).collect(),
            labels: Vec::new(),
            address: "a".into(),
            version: "1".into(),
            conditions: Vec::new(),
            checked: 0,
            setup: None,
            looked: None,
            evacuation: None,
            capabilities: None,
        }
    }

    fn describe(inventory: &Inventory) -> String {
        let label = |device: &GpuDevice| {
            let mark = if device.healthy { "" } else { "!" };
            format!("{}{mark}", device.uuid)
        };
        inventory.devices.iter().map(label).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn devices_keep_their_positions_until_the_next_boot() {
        let before = inventory(1, &["a", "b", "c"]);
        for (boot, found, gpus, expected) in [
            (1, &["c", "b", "a"][..], GpuDetection::Nvml, "a b c"),
            (1, &["c", "a"], GpuDetection::Nvml, "a b! c"),
            (1, &["x", "c", "a", "b"], GpuDetection::Nvml, "a b c x"),
            (1, &[], GpuDetection::TimedOut, "a b c"),
            (1, &[], GpuDetection::NoDriver, "a b c"),
            (1, &[], GpuDetection::Nvml, "a! b! c!"),
            (2, &["c", "a"], GpuDetection::Nvml, "c a"),
        ] {
            let new = merge_devices(Some(&before), inventory(boot, found), &gpus);
            assert_eq!(describe(&new), expected);
        }
        assert_eq!(describe(&merge_devices(None, inventory(1, &["z"]), &GpuDetection::Nvml)), "z");
    }

    #[test]
    fn a_device_that_comes_back_is_healthy_again() {
        let before = merge_devices(
            Some(&inventory(1, &["a", "b"])),
            inventory(1, &["b"]),
            &GpuDetection::Nvml,
        );
        assert_eq!(describe(&before), "a! b");
        let restored = merge_devices(Some(&before), inventory(1, &["a", "b"]), &GpuDetection::Nvml);
        assert_eq!(describe(&restored), "a b");
    }
}
