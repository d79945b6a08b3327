//! The inventory of the machine, for the coordinator and for people.

mod capability;
pub(crate) mod gpu;
pub(crate) mod hardware;
mod memory;
mod network;

pub use gpu::GpuFinding;

use crate::file_server;
use hardware::Hardware;
use std::io;
use std::path::{Path, PathBuf};
use sysinfo::System;
use thiserror::Error;
use yard_agent_base::cgroup::Support;
use yard_agent_base::process;
use yard_agent_images as images;
use yard_common::gpu::GpuDevice;
use yard_common::id::BootId;
use yard_common::limits::{LABEL_BYTES_MAX, NODE_BYTES_MAX, NODE_CPU_MILLI_MAX};
use yard_common::{Amounts, Bytes, Cpus};
use yard_core::command::Inventory;

/// Resources that a node offers instead of those that it detects: for nodes that share a machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offered {
    /// Its CPUs.
    pub cpus: Option<Cpus>,
    /// Its memory for jobs.
    pub memory: Option<Bytes>,
}

/// Where to look, and what to say instead.
#[derive(Clone, Debug)]
pub struct Options {
    /// The directory whose disk holds scratch and logs.
    pub root: PathBuf,
    /// Our own program, which tries whether images can be mounted; none: that is not tried.
    pub program: Option<PathBuf>,
    /// Address that other nodes reach this one by; none: its host name.
    pub address: Option<String>,
    /// Labels from the configuration, sorted by key.
    pub labels: Vec<(String, String)>,
    /// Pretend to have so many GPUs: for `yard dev` alone.
    pub gpus_fake: Option<u16>,
    /// The node's name, which fake GPUs are named after.
    pub node: String,
    /// The version of our program.
    pub version: String,
    /// Memory that jobs do not get; none: as much as suits the machine.
    pub memory_reserve: Option<Bytes>,
    /// Resources to report instead of the detected ones.
    pub offered: Offered,
    /// How this boot is called, if not as the kernel does.
    pub boot: Option<BootId>,
    /// Directories in which jobs look for programs.
    pub job_path: String,
    /// Where the agent listens for those of other nodes, or why it does not; 0: it needs no port.
    pub peer_port: Result<u16, String>,
    /// A directory that all nodes see.
    pub shared_dir: Option<PathBuf>,
    /// Programs that mount volumes of the kind `custom`, by name.
    pub volume_programs: Vec<(String, String)>,
}

/// What was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Facts {
    /// What the coordinator schedules by.
    pub inventory: Inventory,
    /// Host name.
    pub hostname: String,
    /// Release of the kernel.
    pub kernel: String,
    /// How ranks are held together and limited.
    pub cgroups: String,
    /// Memory in bytes that jobs do not get.
    pub(crate) memory_reserved: u64,
    /// What nothing is placed by.
    pub(crate) hardware: Hardware,
}

/// Why the machine cannot be described. What cannot be read is not known: told as nothing, it would
/// be taken from jobs that need it.
#[derive(Debug, Error)]
pub enum InventoryError {
    /// The boot has no id.
    #[error("cannot read the boot id")]
    Boot(#[source] io::Error),
    /// Nobody says how many CPUs there are.
    #[error("cannot read the number of CPUs")]
    Cpus(#[source] io::Error),
    /// Nobody says how much memory there is.
    #[error("cannot read the memory size from /proc/meminfo")]
    Memory,
    /// The file system does not answer.
    #[error("cannot read the size of the disk that holds {0}: {1}")]
    Disk(PathBuf, nix::errno::Errno),
    /// The machine has no name.
    #[error("cannot read the host name: {0}")]
    Hostname(nix::errno::Errno),
}

/// Looks at the machine, but for its GPUs, which are handed in. A file system may hang, so not on a
/// thread that others wait for. `gpu_nodes`: NUMA nodes that are the memory of GPUs.
///
/// # Errors
/// If something of it cannot be read.
pub fn take(
    options: &Options,
    cgroups: &Support,
    devices: Vec<GpuDevice>,
    gpu_nodes: &[u32],
) -> Result<Facts, InventoryError> {
    let boot = match options.boot {
        Some(boot) => boot,
        None => process::boot_id().map_err(InventoryError::Boot)?,
    };
    let hostname = nix::unistd::gethostname().map_err(InventoryError::Hostname)?;
    let hostname = short(&hostname.to_string_lossy());
    let cpus = std::thread::available_parallelism().map_err(InventoryError::Cpus)?.get() as u64;
    let memory = memory::detect(options.memory_reserve, gpu_nodes).ok_or(InventoryError::Memory)?;
    // What was granted before some was kept back stays granted until it is given back.
    let for_jobs = memory.for_jobs(cgroups.promised_memory());
    let offered = options.offered;
    let amounts = Amounts {
        cpu_milli: offered.cpus.map_or(cpus * 1_000, |cpus| cpus.0.into()).min(NODE_CPU_MILLI_MAX),
        memory_bytes: offered.memory.map_or(for_jobs, |bytes| bytes.0).min(NODE_BYTES_MAX),
        disk_bytes: disk_bytes(&options.root)?.min(NODE_BYTES_MAX),
    };
    let mut others = network::detect(options.address.as_deref());
    others.push(capability::gang(&options.peer_port));
    others.push(capability::egress(cgroups.programs));
    others.push(file_server::ability(&options.peer_port));
    others.extend(capability::mounts(&options.volume_programs));
    let program = options.program.iter();
    others.extend(program.flat_map(|program| images::root::capabilities(&options.root, program)));
    others.extend(options.shared_dir.as_deref().map(capability::shared));
    let inventory = Inventory {
        boot,
        amounts,
        devices,
        labels: options.labels.clone(),
        address: options.address.clone().unwrap_or_else(|| hostname.clone()),
        version: options.version.clone(),
        conditions: Vec::new(),
        checked: 0,
        setup: None,
        looked: None,
        evacuation: None,
        capabilities: Some(capability::detect(&options.job_path, others)),
    };
    let kernel = System::kernel_version().unwrap_or_default();
    Ok(Facts {
        inventory,
        hostname,
        kernel,
        cgroups: cgroups.describe(),
        memory_reserved: if offered.memory.is_some() { 0 } else { memory.reserved },
        hardware: hardware::detect(),
    })
}

/// The size of a disk after a look that found `now`. Some file systems (ZFS) have a size that
/// changes with what others of the same pool use: each byte would be news for the whole cluster.
pub(crate) fn steady_size(before: u64, now: u64) -> u64 {
    if before.abs_diff(now) <= before / 64 { before } else { now }
}

/// Size of the file system that holds a directory.
fn disk_bytes(root: &Path) -> Result<u64, InventoryError> {
    let found = nix::sys::statvfs::statvfs(root);
    let found = found.map_err(|error| InventoryError::Disk(root.into(), error))?;
    Ok(found.blocks().saturating_mul(found.fragment_size()))
}

fn short(text: &str) -> String {
    text.chars().take(LABEL_BYTES_MAX / 4).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_that_breathes_is_no_news() {
        for (now, told) in [(6_400, 6_400), (6_301, 6_400), (6_500, 6_400), (6_299, 6_299), (0, 0)]
        {
            assert_eq!(steady_size(6_400, now), told);
        }
    }

    #[test]
    fn a_disk_that_does_not_answer_is_not_an_empty_one() {
        let error = disk_bytes(Path::new("/does/not/exist")).unwrap_err().to_string();
        assert!(error.contains("/does/not/exist: ENOENT"), "{error}");
    }

    #[test]
    fn this_machine_has_something_to_give() {
        let directory = tempfile::tempdir().unwrap();
        let options = Options {
            root: directory.path().into(),
            program: None,
            address: None,
            labels: Vec::new(),
            gpus_fake: Some(2),
            node: "n1".into(),
            version: "1".into(),
            memory_reserve: Some(Bytes(1 << 20)),
            offered: Offered::default(),
            boot: None,
            job_path: "/nowhere".into(),
            peer_port: Ok(0),
            shared_dir: None,
            volume_programs: Vec::new(),
        };
        let devices = gpu::fake(2, "n1");
        let facts = take(&options, &Support::none(), devices, &[]).unwrap();
        let amounts = facts.inventory.amounts;
        assert!(amounts.cpu_milli >= 1_000 && amounts.memory_bytes > 1 << 20, "{amounts:?}");
        assert_eq!(facts.memory_reserved, 1 << 20);
        assert_eq!(facts.inventory.address, facts.hostname);
        assert_eq!(facts.inventory.devices.len(), 2);
        assert!(facts.cgroups.starts_with("none"));
    }
}
