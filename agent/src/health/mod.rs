//! Health checks of the node and its GPUs. This module collects the observations; `yard_health`
//! derives conditions from them.
//!
//! ```text
//!   probe         a thread that scans all GPUs through NVML, in rounds --> session::health
//!   uvm           creates /dev/nvidia-uvm if it is missing; if that fails, GPUs are unhealthy
//!   fabric        checks the NVSwitch fabric; until it is ready, GPUs are unhealthy
//!   xids          a thread that waits for GPU driver errors (XIDs) --> session::health
//!   preflight     before a job: checks that its GPUs are usable, and runs the custom check
//!   custom_check  a program that the operator configures
//!   burn_in       a long test that the operator configures for repaired nodes
//!   links         a Tokio task that polls the network links --> session::health
//!   tcp_fallback  warns a gang whose NCCL uses TCP although the node has InfiniBand or EFA
//! ```
//!
//! **Invariants:** NVML is called only on detached threads, so a hung GPU driver blocks only those
//! threads, and its GPUs are reported as unresponsive. A custom check that hangs counts as failed,
//! and is killed. NVML keeps all GPUs open, which prevents their reset. So while an idle GPU awaits
//! a reset, NVML is unloaded between rounds.

pub(crate) mod burn_in;
mod burn_in_process;
pub(crate) mod custom_check;
mod fabric;
mod job_processes;
mod kmsg;
mod link_readings;
pub(crate) mod links;
mod nvml;
pub(crate) mod preflight;
pub(crate) mod probe;
pub(crate) mod tcp_fallback;
mod uvm;
pub(crate) mod xids;

pub(crate) use job_processes::JobProcessMatcher;
pub(crate) use nvml::GpuDetails;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use yard_health::XidOverrides;

/// A shared flag: whether NVML must be unloaded between rounds. A GPU cannot be reset while any
/// process has it open, and NVML keeps all GPUs open.
#[derive(Clone, Debug, Default)]
pub(crate) struct NvmlUnloadFlag(Arc<AtomicBool>);

impl NvmlUnloadFlag {
    /// Sets the flag to `should_unload`. Returns whether it changed.
    fn set(&self, should_unload: bool) -> bool {
        self.0.swap(should_unload, Ordering::Relaxed) != should_unload
    }

    fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Settings of the health checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The path of the NVML library; `None` uses the system's.
    pub nvml_path: Option<PathBuf>,
    /// The interval between two rounds of the GPU probe.
    pub probe_interval: Duration,
    /// A GPU counts as hung if NVML takes this long to query it.
    pub hang_timeout: Duration,
    /// Whether GPUs are checked before each job that uses them.
    pub checks_gpus_before_jobs: bool,
    /// Whether GPUs are unusable while their NVSwitch fabric is not ready.
    pub checks_fabric: bool,
    /// The names of the programs that belong to a desktop even though they use only CUDA.
    pub desktop_programs: Vec<String>,
    /// Overrides of the built-in XID rules.
    pub xid_overrides: XidOverrides,
    /// The custom health check: a program and its arguments. Empty if there is none.
    pub custom_check_argv: Vec<String>,
    /// The burn-in test: a program and its arguments. Empty if there is none.
    pub burn_in_argv: Vec<String>,
    /// How long the burn-in test may take.
    pub burn_in_timeout: Duration,
    /// The names of the network links that are not monitored. A final `*` matches any text.
    pub ignored_links: Vec<String>,
    /// The directory from which the state of network links, and the CPUs near GPUs, are read.
    pub sysfs_root: PathBuf,
    /// The path of the kernel log.
    pub kmsg_path: PathBuf,
    /// The directory with the GPU driver's device files.
    pub dev_dir: PathBuf,
    /// The program that creates the device file `nvidia-uvm` in `dev_dir`.
    pub nvidia_modprobe: PathBuf,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            nvml_path: None,
            probe_interval: Duration::from_secs(10),
            hang_timeout: Duration::from_millis(crate::limits::GPU_PROBE_TIMEOUT_MS),
            checks_gpus_before_jobs: true,
            checks_fabric: true,
            desktop_programs: ["gnome-remote-desktop-daemon", "dcvagent", "nxnode.bin", "sunshine"]
                .map(String::from)
                .into(),
            xid_overrides: XidOverrides::default(),
            custom_check_argv: Vec::new(),
            burn_in_argv: Vec::new(),
            burn_in_timeout: Duration::from_millis(crate::limits::BURN_IN_TIMEOUT_MS),
            ignored_links: Vec::new(),
            sysfs_root: PathBuf::from("/sys"),
            kmsg_path: PathBuf::from("/dev/kmsg"),
            dev_dir: PathBuf::from("/dev"),
            nvidia_modprobe: PathBuf::from("nvidia-modprobe"),
        }
    }
}
