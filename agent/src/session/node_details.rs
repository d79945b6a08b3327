//! Current details of the node (`NodeFacts` in the API), which the coordinator shows to users.
//! Unlike the inventory, they are not stored, and the scheduler does not use them.

use crate::driver::CleanupFailure;
use crate::health::GpuDetails;
use crate::health::probe::ProbeResult;
use crate::inventory::hardware::Hardware;
use yard_agent_sys::wall_ms;
use yard_common::condition::ConditionKind;
use yard_health::GpuReading;
use yard_proto::v1;

/// The information about the node that does not come from GPU probes.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostInfo {
    pub(crate) hostname: String,
    pub(crate) kernel: String,
    /// A description of the node's cgroup support.
    pub(crate) cgroups: String,
    pub(crate) hardware: Hardware,
    /// Memory that is not available to jobs.
    pub(crate) memory_reserved_bytes: u64,
}

/// Builds the node's details from its hardware and the latest GPU probe. The caller fills in the
/// lists that are left empty.
pub(crate) fn build_node_details(host: &HostInfo, probe_result: &ProbeResult) -> v1::NodeFacts {
    let hardware = &host.hardware;
    let networks = hardware.interfaces.iter().map(|interface| v1::NetworkFacts {
        name: interface.name.clone(),
        speed_mbit: interface.speed_mbit,
        up: interface.is_up,
        rdma: interface.rdma_description.clone(),
    });
    let disks = hardware.disks.iter().map(|disk| v1::DiskFacts {
        mounted_at: disk.mount_point.clone(),
        kind: disk.file_system_type.clone(),
        bytes: disk.total_bytes,
        free_bytes: disk.free_bytes,
    });
    let versions = &probe_result.scan.versions;
    v1::NodeFacts {
        // The time at which these details were collected.
        told_wall_ms: wall_ms(),
        hostname: host.hostname.clone(),
        kernel: host.kernel.clone(),
        cgroups: host.cgroups.clone(),
        cpu_model: hardware.cpu_model.clone(),
        numa_cpus: hardware.numa_cpu_lists.clone(),
        networks: networks.collect(),
        disks: disks.collect(),
        // How the GPUs were detected.
        gpu_source: probe_result.detection.describe(hardware.pci_gpu_count),
        driver_version: versions.driver.clone(),
        nvml_version: versions.nvml.clone(),
        cuda_version: versions.cuda.clone(),
        memory_reserved_bytes: host.memory_reserved_bytes,
        gpus: probe_result
            .scan
            .details
            .iter()
            .map(|probed_gpu| build_gpu_facts(probed_gpu, probe_result))
            .collect(),
        suspects: Vec::new(),
        conditions: Vec::new(),
        mounts: Vec::new(),
        pool_images: Vec::new(),
        // Stuck processes.
        stuck: Vec::new(),
        // Delayed log exports.
        late: Vec::new(),
        // Slow prepare steps.
        preparing: Vec::new(),
        // The directories that the node's file server serves.
        served: Vec::new(),
    }
}

/// The health condition for job files that could not be deleted.
pub(crate) fn cleanup_failure_condition(failure: &CleanupFailure) -> v1::HealthCondition {
    let kind = ConditionKind::CleanupFailed;
    v1::HealthCondition {
        kind: v1::ConditionKind::from(kind).into(),
        // The work that the condition blocks.
        bars: v1::Bars::from(kind.block_scope()).into(),
        since_wall_ms: failure.since_wall_ms,
        why: failure.reason.clone(),
        ..v1::HealthCondition::default()
    }
}

fn build_gpu_facts(probed_gpu: &GpuDetails, probe_result: &ProbeResult) -> v1::GpuFacts {
    let reading = probe_result.scan.readings.iter().find(|reading| reading.uuid == probed_gpu.uuid);
    let gpu_facts = v1::GpuFacts {
        uuid: probed_gpu.uuid.clone(),
        name: probed_gpu.name.clone(),
        pci_address: probed_gpu.pci_address.clone(),
        parent_uuid: probed_gpu.parent_uuid.clone(),
        minor: probed_gpu.minor,
        numa_node: probed_gpu.numa_node,
        ecc: probed_gpu.is_ecc_enabled,
        ecc_corrected: probed_gpu.corrected_ecc_error_count,
        temperature_c: probed_gpu.temperature_c,
        power_mw: probed_gpu.power_mw,
        power_limit_mw: probed_gpu.power_limit_mw,
        busy_percent: probed_gpu.gpu_busy_percent,
        sm_clock_mhz: probed_gpu.sm_clock_mhz,
        sm_clock_max_mhz: probed_gpu.sm_clock_max_mhz,
        memory_clock_mhz: probed_gpu.memory_clock_mhz,
        throttled_by: probed_gpu.throttle_reasons.clone(),
        peers: probed_gpu
            .connections
            .iter()
            .map(|connection| v1::GpuPeer {
                uuid: connection.peer_uuid.clone(),
                // The PCI path to the peer, given as the closest common ancestor of the two GPUs.
                path: connection.pci_ancestor.to_string(),
                links: connection.nvlink_count,
            })
            .collect(),
        ..v1::GpuFacts::default()
    };
    match reading {
        Some(reading) => add_reading(gpu_facts, reading),
        None => gpu_facts,
    }
}

fn add_reading(gpu_facts: v1::GpuFacts, reading: &GpuReading) -> v1::GpuFacts {
    let link = reading.link.unwrap_or_default();
    v1::GpuFacts {
        memory_used_bytes: reading.used_memory_bytes,
        ecc_uncorrected: reading.uncorrected_error_count,
        pcie_width: link.width,
        pcie_width_max: link.width_max,
        pcie_generation: link.generation,
        pcie_generation_max: link.generation_max,
        processes: u32::try_from(reading.processes.len()).unwrap_or(u32::MAX),
        foreign_pids: reading.foreign_processes.clone(),
        ..gpu_facts
    }
}
