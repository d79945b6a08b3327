//! Current details of the node (`NodeFacts` in the API), which the coordinator shows to users.
//! Unlike the inventory, they are not stored, and no decision depends on them.

use crate::driver::CleanupFailure;
use crate::health::Detail;
use crate::health::probe::ProbeResult;
use crate::inventory::hardware::Hardware;
use yard_agent_sys::wall_ms;
use yard_common::condition::ConditionKind;
use yard_health::Reading;
use yard_proto::v1;

/// The information about the node that does not come from GPU probes.
#[derive(Clone, Debug, Default)]
pub(crate) struct MachineInfo {
    pub(crate) hostname: String,
    pub(crate) kernel: String,
    /// A description of the node's cgroup support.
    pub(crate) cgroups: String,
    pub(crate) hardware: Hardware,
    /// Memory that is not available to jobs.
    pub(crate) memory_reserved: u64,
}

/// Builds the node's details from its hardware and the latest GPU probe. The caller fills in the
/// lists that are left empty.
pub(crate) fn facts(host: &MachineInfo, probe_result: &ProbeResult) -> v1::NodeFacts {
    let hardware = &host.hardware;
    let networks = hardware.networks.iter().map(|network| v1::NetworkFacts {
        name: network.name.clone(),
        speed_mbit: network.speed_mbit,
        up: network.up,
        rdma: network.rdma.clone(),
    });
    let disks = hardware.disks.iter().map(|disk| v1::DiskFacts {
        mounted_at: disk.mounted_at.clone(),
        kind: disk.kind.clone(),
        bytes: disk.bytes,
        free_bytes: disk.free_bytes,
    });
    let versions = &probe_result.scan.versions;
    v1::NodeFacts {
        told_wall_ms: wall_ms(),
        hostname: host.hostname.clone(),
        kernel: host.kernel.clone(),
        cgroups: host.cgroups.clone(),
        cpu_model: hardware.cpu_model.clone(),
        numa_cpus: hardware.numa.clone(),
        networks: networks.collect(),
        disks: disks.collect(),
        gpu_source: probe_result.finding.to_string(),
        driver_version: versions.driver.clone(),
        nvml_version: versions.nvml.clone(),
        cuda_version: versions.cuda.clone(),
        stuck: Vec::new(),
        late: Vec::new(),
        conditions: Vec::new(),
        preparing: Vec::new(),
        mounts: Vec::new(),
        served: Vec::new(),
        pool_images: Vec::new(),
        memory_reserved_bytes: host.memory_reserved,
        gpus: probe_result.scan.details.iter().map(|detail| gpu(detail, probe_result)).collect(),
    }
}

/// The health condition for job files that could not be deleted.
pub(crate) fn litter(failure: &CleanupFailure) -> v1::HealthCondition {
    let kind = ConditionKind::Litter;
    v1::HealthCondition {
        kind: v1::ConditionKind::from(kind).into(),
        bars: v1::Bars::from(kind.bars()).into(),
        since_wall_ms: failure.since_wall_ms,
        why: failure.reason.clone(),
        ..v1::HealthCondition::default()
    }
}

fn gpu(detail: &Detail, probe_result: &ProbeResult) -> v1::GpuFacts {
    let reading = probe_result.scan.readings.iter().find(|reading| reading.uuid == detail.uuid);
    let gpu_details = v1::GpuFacts {
        uuid: detail.uuid.clone(),
        name: detail.name.clone(),
        pci_address: detail.pci.clone(),
        parent_uuid: detail.parent.clone(),
        minor: detail.minor,
        numa_node: detail.numa_node,
        ecc: detail.ecc,
        ecc_corrected: detail.corrected,
        temperature_c: detail.temperature_c,
        power_mw: detail.power_mw,
        power_limit_mw: detail.power_limit_mw,
        busy_percent: detail.gpu_busy_percent,
        sm_clock_mhz: detail.sm_clock_mhz,
        sm_clock_max_mhz: detail.sm_clock_max_mhz,
        memory_clock_mhz: detail.memory_clock_mhz,
        throttled_by: detail.throttled_by.clone(),
        peers: detail
            .peers
            .iter()
            .map(|peer| v1::GpuPeer {
                uuid: peer.uuid.clone(),
                path: peer.path.to_string(),
                links: peer.links,
            })
            .collect(),
        ..v1::GpuFacts::default()
    };
    match reading {
        Some(reading) => with_reading(gpu_details, reading),
        None => gpu_details,
    }
}

fn with_reading(gpu_details: v1::GpuFacts, reading: &Reading) -> v1::GpuFacts {
    let link = reading.link.unwrap_or_default();
    v1::GpuFacts {
        memory_used_bytes: reading.used_bytes,
        ecc_uncorrected: reading.uncorrected,
        pcie_width: link.width,
        pcie_width_max: link.width_max,
        pcie_generation: link.generation,
        pcie_generation_max: link.generation_max,
        processes: u32::try_from(reading.processes.len()).unwrap_or(u32::MAX),
        foreign_pids: reading.foreign.clone(),
        ..gpu_details
    }
}
