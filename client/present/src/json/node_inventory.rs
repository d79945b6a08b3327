//! A node's inventory: the hardware, software and problems that its agent reports.
//!
//! The keys and type names are released, and cannot change. In them, `facts` means the inventory,
//! and `told` means reported. `late` and `LateOutput` concern logs whose export to `logs.dir` is
//! delayed, not a job's declared outputs.

use super::convert_all;
use schemars::JsonSchema;
use serde::Serialize;
use yard_proto::v1;

/// The hardware, software and current problems of a node.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct NodeFacts {
    /// When the agent reported these facts.
    pub told_wall_ms: u64,
    /// The host's name.
    pub hostname: String,
    /// The kernel's version.
    pub kernel: String,
    /// How the agent uses cgroups.
    pub cgroups: String,
    /// The CPU's model.
    pub cpu_model: String,
    /// The CPUs of each NUMA node.
    pub numa_cpus: Vec<String>,
    /// The network interfaces.
    pub networks: Vec<NetworkInterface>,
    /// The local file systems.
    pub disks: Vec<Disk>,
    /// How the GPUs were detected.
    pub gpu_source: String,
    /// The version of the NVIDIA driver.
    pub driver_version: String,
    /// The version of NVML.
    pub nvml_version: String,
    /// The highest CUDA version that the driver supports.
    pub cuda_version: String,
    /// The state of each GPU.
    pub gpus: Vec<GpuFacts>,
    /// Killed processes that have not exited.
    pub stuck: Vec<StuckProcesses>,
    /// The logs whose export to `logs.dir` is delayed.
    pub late: Vec<LateOutput>,
    /// Slow preparation steps.
    pub preparing: Vec<PreparingStep>,
    /// The memory that is reserved for the system.
    pub memory_reserved_bytes: u64,
    /// The mounted volumes.
    pub mounts: Vec<Mount>,
    /// The directories that it serves to other nodes.
    pub served: Vec<ServedDirectory>,
}

impl From<&v1::NodeFacts> for NodeFacts {
    fn from(inventory: &v1::NodeFacts) -> Self {
        Self {
            told_wall_ms: inventory.told_wall_ms,
            hostname: inventory.hostname.clone(),
            kernel: inventory.kernel.clone(),
            cgroups: inventory.cgroups.clone(),
            cpu_model: inventory.cpu_model.clone(),
            numa_cpus: inventory.numa_cpus.clone(),
            networks: convert_all(&inventory.networks),
            disks: convert_all(&inventory.disks),
            gpu_source: inventory.gpu_source.clone(),
            driver_version: inventory.driver_version.clone(),
            nvml_version: inventory.nvml_version.clone(),
            cuda_version: inventory.cuda_version.clone(),
            gpus: convert_all(&inventory.gpus),
            stuck: convert_all(&inventory.stuck),
            late: convert_all(&inventory.late),
            preparing: convert_all(&inventory.preparing),
            memory_reserved_bytes: inventory.memory_reserved_bytes,
            mounts: convert_all(&inventory.mounts),
            served: convert_all(&inventory.served),
        }
    }
}

/// A network interface.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct NetworkInterface {
    /// Such as `eth0`.
    pub name: String,
    /// The link speed, in Mbit/s.
    pub speed_mbit: u64,
    /// Whether the link is up.
    pub up: bool,
    /// Its RDMA device; empty if it has none.
    pub rdma: String,
}

impl From<&v1::NetworkFacts> for NetworkInterface {
    fn from(network: &v1::NetworkFacts) -> Self {
        Self {
            name: network.name.clone(),
            speed_mbit: network.speed_mbit,
            up: network.up,
            rdma: network.rdma.clone(),
        }
    }
}

/// A local file system.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Disk {
    /// The mount point.
    pub mounted_at: String,
    /// The file system's type.
    pub kind: String,
    /// The capacity.
    pub bytes: u64,
    /// The free space.
    pub free_bytes: u64,
}

impl From<&v1::DiskFacts> for Disk {
    fn from(disk: &v1::DiskFacts) -> Self {
        Self {
            mounted_at: disk.mounted_at.clone(),
            kind: disk.kind.clone(),
            bytes: disk.bytes,
            free_bytes: disk.free_bytes,
        }
    }
}

/// The state of a GPU. A value that the driver does not report is null if its type allows that, and
/// otherwise 0 or empty.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct GpuFacts {
    /// The GPU's UUID.
    pub uuid: String,
    /// The product name.
    pub name: String,
    /// The PCI address.
    pub pci_address: String,
    /// For a MIG instance, the UUID of its GPU.
    pub parent_uuid: String,
    /// The minor number of the device file.
    pub minor: Option<u32>,
    /// The nearest NUMA node.
    pub numa_node: Option<u32>,
    /// GPU memory use.
    pub memory_used_bytes: u64,
    /// Whether ECC is enabled.
    pub ecc: Option<bool>,
    /// The number of corrected memory errors.
    pub ecc_corrected: u64,
    /// The number of uncorrected memory errors.
    pub ecc_uncorrected: u64,
    /// The temperature, in degrees Celsius.
    pub temperature_c: u32,
    /// The power draw, in milliwatts.
    pub power_mw: u32,
    /// The power limit, in milliwatts.
    pub power_limit_mw: u32,
    /// The utilization.
    pub busy_percent: u32,
    /// The clock rate of the multiprocessors.
    pub sm_clock_mhz: u32,
    /// Their highest clock rate.
    pub sm_clock_max_mhz: u32,
    /// The clock rate of the memory.
    pub memory_clock_mhz: u32,
    /// Why the clock rate is reduced.
    pub throttled_by: String,
    /// The number of PCIe lanes in use.
    pub pcie_width: u32,
    /// The highest number of PCIe lanes.
    pub pcie_width_max: u32,
    /// The PCIe generation in use.
    pub pcie_generation: u32,
    /// The highest PCIe generation.
    pub pcie_generation_max: u32,
    /// The connections to the node's other GPUs.
    pub peers: Vec<GpuPeer>,
    /// The number of processes that use it.
    pub processes: u32,
    /// The processes that use it and belong to no job.
    pub foreign_pids: Vec<u32>,
}

impl From<&v1::GpuFacts> for GpuFacts {
    fn from(gpu: &v1::GpuFacts) -> Self {
        Self {
            uuid: gpu.uuid.clone(),
            name: gpu.name.clone(),
            pci_address: gpu.pci_address.clone(),
            parent_uuid: gpu.parent_uuid.clone(),
            minor: gpu.minor,
            numa_node: gpu.numa_node,
            memory_used_bytes: gpu.memory_used_bytes,
            ecc: gpu.ecc,
            ecc_corrected: gpu.ecc_corrected,
            ecc_uncorrected: gpu.ecc_uncorrected,
            temperature_c: gpu.temperature_c,
            power_mw: gpu.power_mw,
            power_limit_mw: gpu.power_limit_mw,
            busy_percent: gpu.busy_percent,
            sm_clock_mhz: gpu.sm_clock_mhz,
            sm_clock_max_mhz: gpu.sm_clock_max_mhz,
            memory_clock_mhz: gpu.memory_clock_mhz,
            throttled_by: gpu.throttled_by.clone(),
            pcie_width: gpu.pcie_width,
            pcie_width_max: gpu.pcie_width_max,
            pcie_generation: gpu.pcie_generation,
            pcie_generation_max: gpu.pcie_generation_max,
            peers: convert_all(&gpu.peers),
            processes: gpu.processes,
            foreign_pids: gpu.foreign_pids.clone(),
        }
    }
}

/// The connection to another GPU.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct GpuPeer {
    /// The other GPU's UUID.
    pub uuid: String,
    /// The kind of connection.
    pub path: String,
    /// The number of NVLinks.
    pub links: u32,
}

impl From<&v1::GpuPeer> for GpuPeer {
    fn from(peer: &v1::GpuPeer) -> Self {
        Self { uuid: peer.uuid.clone(), path: peer.path.clone(), links: peer.links }
    }
}

/// Killed processes of a job that have not exited.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct StuckProcesses {
    /// The job's id.
    pub job_id: u64,
    /// The node's name.
    pub node: String,
    /// A description for people.
    pub text: String,
}

impl From<&v1::StuckProcesses> for StuckProcesses {
    fn from(stuck_processes: &v1::StuckProcesses) -> Self {
        Self {
            job_id: stuck_processes.job_id,
            node: stuck_processes.node.clone(),
            text: stuck_processes.text.clone(),
        }
    }
}

/// A slow step in the preparation of a node for a job.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct PreparingStep {
    /// The job's id.
    pub job_id: u64,
    /// The node's name.
    pub node: String,
    /// The step's name, such as `mounts`.
    pub step: String,
    /// The bytes transferred so far.
    pub done_bytes: u64,
    /// The bytes to transfer; 0 if that is unknown.
    pub total_bytes: u64,
    /// When the step began.
    pub since_wall_ms: u64,
}

impl From<&v1::PreparingStep> for PreparingStep {
    fn from(step: &v1::PreparingStep) -> Self {
        Self {
            job_id: step.job_id,
            node: step.node.clone(),
            step: step.step.clone(),
            done_bytes: step.done_bytes,
            total_bytes: step.total_bytes,
            since_wall_ms: step.since_wall_ms,
        }
    }
}

/// Logs of an attempt that cannot be written to `logs.dir` now. They stay on the node, and are
/// exported when possible.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct LateOutput {
    /// The job's id.
    pub job_id: u64,
    /// The task's index.
    pub task_index: u32,
    /// The attempt's number, from 1.
    pub attempt: u32,
    /// The node's name.
    pub node: String,
    /// A description for people.
    pub text: String,
}

impl From<&v1::LateOutput> for LateOutput {
    fn from(late_output: &v1::LateOutput) -> Self {
        Self {
            job_id: late_output.job_id,
            task_index: late_output.task_index,
            attempt: late_output.attempt,
            node: late_output.node.clone(),
            text: late_output.text.clone(),
        }
    }
}

/// A volume that is mounted on a node.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Mount {
    /// Such as `nfs`.
    pub kind: String,
    /// What is mounted.
    pub source: String,
    /// The node's name.
    pub node: String,
    /// The capacity.
    pub bytes: u64,
    /// The free space.
    pub free_bytes: u64,
    /// Why the volume is unusable; otherwise empty.
    pub problem: String,
    /// When the problem began.
    pub since_wall_ms: u64,
    /// The jobs that use it.
    pub uses: Vec<MountUse>,
}

impl From<&v1::MountFacts> for Mount {
    fn from(mount: &v1::MountFacts) -> Self {
        Self {
            kind: mount.kind.clone(),
            source: mount.source.clone(),
            node: mount.node.clone(),
            bytes: mount.bytes,
            free_bytes: mount.free_bytes,
            problem: mount.problem.clone(),
            since_wall_ms: mount.since_wall_ms,
            uses: convert_all(&mount.uses),
        }
    }
}

/// A job's use of a volume.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct MountUse {
    /// The job's id.
    pub job_id: u64,
    /// The mount point in the job.
    pub path: String,
}

impl From<&v1::MountUse> for MountUse {
    fn from(mount_use: &v1::MountUse) -> Self {
        Self { job_id: mount_use.job_id, path: mount_use.path.clone() }
    }
}

/// A directory that a node serves to other nodes.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ServedDirectory {
    /// The file server's name.
    pub name: String,
    /// The directory on the node.
    pub path: String,
    /// Why it is not served; otherwise empty.
    pub problem: String,
    /// When the problem began.
    pub since_wall_ms: u64,
    /// The capacity of its file system.
    pub bytes: u64,
    /// The free space.
    pub free_bytes: u64,
}

impl From<&v1::ServedDirectory> for ServedDirectory {
    fn from(served_directory: &v1::ServedDirectory) -> Self {
        Self {
            name: served_directory.name.clone(),
            path: served_directory.directory.clone(),
            problem: served_directory.problem.clone(),
            since_wall_ms: served_directory.since_wall_ms,
            bytes: served_directory.bytes,
            free_bytes: served_directory.free_bytes,
        }
    }
}
