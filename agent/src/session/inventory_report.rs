//! Builds the inventory that the node reports.
//!
//! **Invariant:** devices keep their positions until the next boot, even if the agent restarts. A
//! device that disappears stays in the list, and is reported as a health condition.

use crate::health::probe::GpuProbe;
use crate::health::{self, JobProcessMatcher};
use crate::inventory::{self, GpuDetection, gpu};
use yard_agent_base::cgroup::CgroupSupport;
use yard_common::gpu::GpuDevice;
use yard_common::limits::NODE_DEVICES_MAX;
use yard_core::command::Inventory;

/// Starts the GPU probe, or a fake one if so configured.
///
/// # Errors
/// If the probe's thread cannot be started.
pub(crate) fn start_gpu_probe(
    options: &inventory::Options,
    health_options: &health::Options,
    job_process_matcher: JobProcessMatcher,
) -> std::io::Result<GpuProbe> {
    match options.fake_gpu_count {
        Some(count) => Ok(GpuProbe::fake(gpu::fake_devices(count, &options.node_name))),
        None => GpuProbe::start(health_options, job_process_matcher),
    }
}

/// Returns `scanned_inventory`, with the devices of the previous inventory at their old positions,
/// followed by any new ones. A previous inventory from another boot is ignored. Health conditions
/// are evaluated separately.
pub(crate) fn merge_devices(
    previous_inventory: Option<&Inventory>,
    mut scanned_inventory: Inventory,
    detection: &GpuDetection,
) -> Inventory {
    let Some(previous_inventory) = previous_inventory
        .filter(|previous_inventory| previous_inventory.boot_id == scanned_inventory.boot_id)
    else {
        return scanned_inventory;
    };
    let has_nvml_responded = matches!(detection, GpuDetection::Nvml | GpuDetection::Fake);
    let mut devices = previous_inventory.devices.clone();
    for device in &mut devices {
        match scanned_inventory.devices.iter().position(|candidate| candidate.uuid == device.uuid) {
            Some(index) => *device = scanned_inventory.devices.remove(index),
            // A missing device becomes unhealthy, unless NVML did not respond: its absence then
            // proves nothing.
            None => device.healthy &= !has_nvml_responded,
        }
    }
    devices.append(&mut scanned_inventory.devices);
    devices.truncate(NODE_DEVICES_MAX);
    Inventory { devices, ..scanned_inventory }
}

/// Explains why some of the `scanned_devices` are not in the inventory, if any are not. That
/// happens after MIG instances were replaced, since the former ones keep their positions.
pub(crate) fn describe_omitted_devices(
    scanned_devices: &[GpuDevice],
    inventory: &Inventory,
) -> Option<String> {
    let is_omitted =
        |scanned: &&GpuDevice| inventory.devices.iter().all(|device| device.uuid != scanned.uuid);
    let count = scanned_devices.iter().filter(is_omitted).count();
    (count > 0).then(|| {
        format!(
            "jobs cannot use {count} new GPUs or MIG instances, since the node has had \
             {NODE_DEVICES_MAX} since its boot: reboot it"
        )
    })
}

/// Scans everything but the GPUs, on a blocking thread. `devices` become the GPUs of the resulting
/// inventory. `gpu_numa_nodes` lists the NUMA nodes whose memory belongs to a GPU, not to the host.
///
/// # Errors
/// If the node's hardware cannot be read.
pub(crate) async fn scan_node(
    options: &inventory::Options,
    cgroups: &CgroupSupport,
    devices: Vec<GpuDevice>,
    gpu_numa_nodes: Vec<u32>,
) -> Result<inventory::NodeScan, inventory::InventoryError> {
    let options = options.clone();
    let cgroups = cgroups.clone();
    let collect_inventory =
        move || inventory::collect(&options, &cgroups, devices, &gpu_numa_nodes);
    let scan_handle = tokio::task::spawn_blocking(collect_inventory);
    scan_handle.await.expect("scanning the node does not panic")
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::BootId;
    use yard_common::{Amounts, Bytes};

    fn inventory_with_gpus(boot_number: u128, uuids: &[&str]) -> Inventory {
        let device = |uuid: &&str| GpuDevice {
            uuid: (*uuid).to_string(),
            model: "t4".into(),
            memory: Bytes(1),
            mig: None,
            healthy: true,
        };
        Inventory {
            boot_id: BootId::from_u128(boot_number),
            amounts: Amounts::ZERO,
            devices: uuids.iter().map(device).collect(),
            labels: Vec::new(),
            address: "a".into(),
            version: "1".into(),
            conditions: Vec::new(),
            completed_health_check_number: 0,
            setup: None,
            path_results: None,
            evacuation: None,
            capabilities: None,
        }
    }

    /// The UUIDs of the devices in order, with `!` after each unhealthy one.
    fn describe_devices(inventory: &Inventory) -> String {
        let label = |device: &GpuDevice| {
            let mark = if device.healthy { "" } else { "!" };
            format!("{}{mark}", device.uuid)
        };
        inventory.devices.iter().map(label).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn devices_keep_their_positions_until_the_next_boot() {
        let previous = inventory_with_gpus(1, &["a", "b", "c"]);
        for (boot_number, scanned_uuids, detection, expected) in [
            (1, &["c", "b", "a"][..], GpuDetection::Nvml, "a b c"),
            (1, &["c", "a"], GpuDetection::Nvml, "a b! c"),
            (1, &["x", "c", "a", "b"], GpuDetection::Nvml, "a b c x"),
            (1, &[], GpuDetection::TimedOut, "a b c"),
            (1, &[], GpuDetection::NoDriver, "a b c"),
            (1, &[], GpuDetection::Nvml, "a! b! c!"),
            (2, &["c", "a"], GpuDetection::Nvml, "c a"),
        ] {
            let merged = merge_devices(
                Some(&previous),
                inventory_with_gpus(boot_number, scanned_uuids),
                &detection,
            );
            assert_eq!(describe_devices(&merged), expected);
        }
        assert_eq!(
            describe_devices(&merge_devices(
                None,
                inventory_with_gpus(1, &["z"]),
                &GpuDetection::Nvml
            )),
            "z"
        );
    }

    #[test]
    fn instances_that_no_longer_fit_are_counted() {
        let instances = |prefix: &str| {
            let uuids: Vec<String> = (0..112).map(|index| format!("{prefix}{index}")).collect();
            inventory_with_gpus(1, &uuids.iter().map(String::as_str).collect::<Vec<_>>())
        };
        let (before, after) = (instances("a"), instances("b"));
        assert_eq!(describe_omitted_devices(&before.devices, &before), None);
        let merged = merge_devices(Some(&before), after.clone(), &GpuDetection::Nvml);
        assert!(describe_omitted_devices(&after.devices, &merged).unwrap().contains("96 new"));
    }

    #[test]
    fn a_device_that_reappears_is_healthy_again() {
        let previous = merge_devices(
            Some(&inventory_with_gpus(1, &["a", "b"])),
            inventory_with_gpus(1, &["b"]),
            &GpuDetection::Nvml,
        );
        assert_eq!(describe_devices(&previous), "a! b");
        let restored = merge_devices(
            Some(&previous),
            inventory_with_gpus(1, &["a", "b"]),
            &GpuDetection::Nvml,
        );
        assert_eq!(describe_devices(&restored), "a b");
    }
}
