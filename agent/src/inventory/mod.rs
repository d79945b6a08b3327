//! The node's inventory: resources and capabilities for the scheduler, and details that are only
//! displayed.

mod capability;
pub(crate) mod gpu;
pub(crate) mod hardware;
mod memory;
mod network;
mod shared_storage;

pub use gpu::GpuDetection;

use crate::file_server;
use hardware::Hardware;
use std::io;
use std::path::{Path, PathBuf};
use sysinfo::System;
use thiserror::Error;
use yard_agent_base::cgroup::CgroupSupport;
use yard_agent_base::process;
use yard_agent_images as images;
use yard_common::gpu::GpuDevice;
use yard_common::id::BootId;
use yard_common::limits::{LABEL_BYTES_MAX, NODE_CAPACITY_BYTES_MAX, NODE_CPU_MILLI_MAX};
use yard_common::{Amounts, Bytes, Cpus};
use yard_core::command::Inventory;

/// Resources that a node reports instead of the detected ones. Overrides let several nodes share
/// one machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceOverrides {
    /// The CPUs; `None` reports the detected ones.
    pub cpus: Option<Cpus>,
    /// The memory for jobs; `None` reports the detected amount.
    pub memory: Option<Bytes>,
}

/// Settings for detection, and overrides of detected values.
#[derive(Clone, Debug)]
pub struct Options {
    /// The agent's data directory, whose disk holds scratch space and logs.
    pub data_dir: PathBuf,
    /// The `yard` executable, which tests whether images can be mounted; `None` skips that test.
    pub yard_executable: Option<PathBuf>,
    /// The address at which other nodes reach this one; `None` uses the host name.
    pub address: Option<String>,
    /// Labels from the configuration, sorted by key.
    pub labels: Vec<(String, String)>,
    /// The number of fake GPUs to report; only for `yard dev`.
    pub fake_gpu_count: Option<u16>,
    /// The node's name, which fake GPUs are named after.
    pub node_name: String,
    /// The version of `yard`.
    pub version: String,
    /// Memory reserved for the system; `None` derives it from the total.
    pub memory_reserve: Option<Bytes>,
    /// Resources to report instead of the detected ones.
    pub resource_overrides: ResourceOverrides,
    /// Overrides the kernel's boot id.
    pub boot_id_override: Option<BootId>,
    /// The `PATH` of jobs.
    pub job_search_path: String,
    /// The port on which the agent listens for other agents, or the error that prevents listening.
    /// `Ok(0)` if the agent needs no such port.
    pub peer_port: Result<u16, String>,
    /// A directory that all nodes share.
    pub shared_dir: Option<PathBuf>,
    /// The name and path of each program that mounts volumes of the kind `custom`.
    pub volume_programs: Vec<(String, String)>,
    /// Whether the agent creates the Unix accounts that jobs need.
    pub creates_accounts: bool,
    /// Whether the agent downloads uv from a coordinator when a job needs it.
    pub downloads_programs: bool,
}

/// The result of a scan of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeScan {
    /// The resources and capabilities that scheduling uses.
    pub inventory: Inventory,
    /// Host name.
    pub hostname: String,
    /// The kernel's release, as `uname -r` prints it.
    pub kernel_release: String,
    /// A description of the node's cgroup support, with which ranks are tracked and limited.
    pub cgroup_description: String,
    /// Memory reserved for the system.
    pub(crate) memory_reserved_bytes: u64,
    /// Details of the hardware, which are displayed but not used for scheduling.
    pub(crate) hardware: Hardware,
}

/// Why the inventory cannot be collected. An unreadable value is an error, since reporting it as
/// zero would make the resource unavailable to jobs.
#[derive(Debug, Error)]
pub enum InventoryError {
    /// The boot id cannot be read.
    #[error("cannot read the boot id")]
    BootId(#[source] io::Error),
    /// The number of CPUs cannot be read.
    #[error("cannot read the number of CPUs")]
    Cpus(#[source] io::Error),
    /// The memory size cannot be read.
    #[error("cannot read the memory size from /proc/meminfo")]
    Memory,
    /// The size of the data directory's file system cannot be read.
    #[error("cannot read the size of the disk that holds {0}: {1}")]
    Disk(PathBuf, nix::errno::Errno),
    /// The host name cannot be read.
    #[error("cannot read the host name: {0}")]
    Hostname(nix::errno::Errno),
}

/// Collects the node's inventory. `gpu_numa_nodes` are the NUMA nodes whose memory is GPU memory.
/// Blocks, possibly forever on a hung file system, so it needs its own thread.
///
/// # Errors
/// If a required value cannot be read.
pub fn collect(
    options: &Options,
    cgroups: &CgroupSupport,
    gpu_devices: Vec<GpuDevice>,
    gpu_numa_nodes: &[u32],
) -> Result<NodeScan, InventoryError> {
    let boot_id = match options.boot_id_override {
        Some(boot_id) => boot_id,
        None => process::boot_id().map_err(InventoryError::BootId)?,
    };
    let hostname = nix::unistd::gethostname().map_err(InventoryError::Hostname)?;
    let hostname = truncate_label(&hostname.to_string_lossy());
    let cpu_count =
        std::thread::available_parallelism().map_err(InventoryError::Cpus)?.get() as u64;
    let memory =
        memory::detect(options.memory_reserve, gpu_numa_nodes).ok_or(InventoryError::Memory)?;
    // Report at least the memory that running jobs have been granted, even if the system's reserve
    // has grown since then.
    let job_memory_bytes = memory.bytes_for_jobs(cgroups.granted_memory_bytes());
    let overrides = options.resource_overrides;
    let amounts = Amounts {
        cpu_milli: overrides
            .cpus
            .map_or(cpu_count * 1_000, |cpus| cpus.0.into())
            .min(NODE_CPU_MILLI_MAX),
        memory_bytes: overrides
            .memory
            .map_or(job_memory_bytes, |bytes| bytes.0)
            .min(NODE_CAPACITY_BYTES_MAX),
        disk_bytes: disk_bytes(&options.data_dir)?.min(NODE_CAPACITY_BYTES_MAX),
    };
    let mut extra_capabilities = network::detect(options.address.as_deref());
    extra_capabilities.push(capability::gang_capability(&options.peer_port));
    // Egress filters need the same support for cgroup BPF as device filters.
    extra_capabilities.push(capability::egress_capability(cgroups.has_device_bpf));
    extra_capabilities.extend(capability::missing_loopback_isolation(cgroups.isolates_loopback));
    extra_capabilities.extend(shared_storage::detect(&options.data_dir));
    extra_capabilities.push(file_server::detect_capability(&options.peer_port));
    extra_capabilities.extend(capability::mount_capabilities(&options.volume_programs));
    if let Some(yard_executable) = &options.yard_executable {
        extra_capabilities
            .extend(images::root::probe_image_capabilities(&options.data_dir, yard_executable));
    }
    extra_capabilities.extend(options.shared_dir.as_deref().map(capability::shared_dir_capability));
    extra_capabilities.extend(options.creates_accounts.then(capability::accounts_capability));
    let shipped_uv = options.yard_executable.as_ref().map(|path| path.with_file_name("uv"));
    let shipped_uv = shipped_uv.filter(|path| options.downloads_programs || path.is_file());
    let shipped_uv = shipped_uv.map(|path| path.display().to_string());
    let inventory = Inventory {
        boot_id,
        amounts,
        devices: gpu_devices,
        labels: options.labels.clone(),
        address: options.address.clone().unwrap_or_else(|| hostname.clone()),
        version: options.version.clone(),
        conditions: Vec::new(),
        completed_health_check_number: 0,
        setup: None,
        path_results: None,
        evacuation: None,
        capabilities: Some(capability::detect(
            &options.job_search_path,
            shipped_uv,
            extra_capabilities,
        )),
    };
    let kernel_release = System::kernel_version().unwrap_or_default();
    Ok(NodeScan {
        inventory,
        hostname,
        kernel_release,
        cgroup_description: cgroups.describe(),
        memory_reserved_bytes: if overrides.memory.is_some() { 0 } else { memory.reserved_bytes },
        hardware: hardware::detect(),
    })
}

/// Returns the disk size to report: the previous one, unless the measured one differs by more than
/// 1/64. On ZFS, the size varies with the usage of the storage pool, and each change would update
/// the cluster's state.
pub(crate) fn disk_size_to_report(previous_bytes: u64, measured_bytes: u64) -> u64 {
    if previous_bytes.abs_diff(measured_bytes) <= previous_bytes / 64 {
        previous_bytes
    } else {
        measured_bytes
    }
}

/// Size of the file system that holds a directory.
fn disk_bytes(directory: &Path) -> Result<u64, InventoryError> {
    let stats = nix::sys::statvfs::statvfs(directory);
    let stats = stats.map_err(|error| InventoryError::Disk(directory.into(), error))?;
    Ok(stats.blocks().saturating_mul(stats.fragment_size()))
}

/// Truncates text to `LABEL_BYTES_MAX`, the size limit of a short string in the inventory, assuming
/// four bytes per character.
fn truncate_label(text: &str) -> String {
    text.chars().take(LABEL_BYTES_MAX / 4).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_changes_of_the_disk_size_are_ignored() {
        for (measured_bytes, reported_bytes) in
            [(6_400, 6_400), (6_301, 6_400), (6_500, 6_400), (6_299, 6_299), (0, 0)]
        {
            assert_eq!(disk_size_to_report(6_400, measured_bytes), reported_bytes);
        }
    }

    #[test]
    fn an_unreadable_disk_is_an_error() {
        let error = disk_bytes(Path::new("/does/not/exist")).unwrap_err().to_string();
        assert!(error.contains("/does/not/exist: ENOENT"), "{error}");
    }

    #[test]
    fn the_local_machine_reports_cpus_memory_and_gpus() {
        let directory = tempfile::tempdir().unwrap();
        let options = Options {
            data_dir: directory.path().into(),
            yard_executable: None,
            address: None,
            labels: Vec::new(),
            fake_gpu_count: Some(2),
            node_name: "n1".into(),
            version: "1".into(),
            memory_reserve: Some(Bytes(1 << 20)),
            resource_overrides: ResourceOverrides::default(),
            boot_id_override: None,
            job_search_path: "/nowhere".into(),
            peer_port: Ok(0),
            shared_dir: None,
            volume_programs: Vec::new(),
            creates_accounts: false,
            downloads_programs: false,
        };
        let devices = gpu::fake_devices(2, "n1");
        let scan = collect(&options, &CgroupSupport::none(), devices, &[]).unwrap();
        let amounts = scan.inventory.amounts;
        assert!(amounts.cpu_milli >= 1_000 && amounts.memory_bytes > 1 << 20, "{amounts:?}");
        assert_eq!(scan.memory_reserved_bytes, 1 << 20);
        assert_eq!(scan.inventory.address, scan.hostname);
        assert_eq!(scan.inventory.devices.len(), 2);
        assert!(scan.cgroup_description.starts_with("none"));
    }
}
