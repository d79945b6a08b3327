//! Health of the machine and its GPUs: what is looked at, and when. What follows from it is decided
//! by `yard_health`.
//!
//! ```text
//!   probe     a thread that asks NVML, round after round --> watch --> session::facts
//!   uvm       in each round: creates /dev/nvidia-uvm, or takes the GPUs out of service
//!   xids      a thread that waits for errors of the driver --> queue --> session::facts
//!   before    before a job on GPUs: are they clean? and the owner's own check
//! ```
//!
//! **Invariants:** NVML is asked on threads that nobody waits for: a driver that hangs costs a
//! thread, and its GPUs count as not answering. A check that hangs has failed, and is killed.
//! While a GPU waits for a reset, NVML is held for the time of a look alone.

pub(crate) mod command;
mod kmsg;
mod nvml;
mod own_processes;
pub(crate) mod preflight;
pub(crate) mod probe;
mod uvm;
pub(crate) mod xids;

pub(crate) use nvml::Detail;
pub(crate) use own_processes::OwnProcesses;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use yard_health::Rules;

/// Whether NVML is let go between looks. No GPU can be reset while anybody has it open, and whoever
/// uses NVML has all of them open.
#[derive(Clone, Debug, Default)]
pub(crate) struct Release(Arc<AtomicBool>);

impl Release {
    /// Says so; returns whether that is news.
    fn set(&self, now: bool) -> bool {
        self.0.swap(now, Ordering::Relaxed) != now
    }

    fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// How health is looked at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The file of NVML; none: where the system has it.
    pub library: Option<PathBuf>,
    /// Time between two looks at the GPUs.
    pub every: Duration,
    /// How long NVML may take for one look.
    pub patience: Duration,
    /// Whether GPUs are looked at before each job that uses them.
    pub before_jobs: bool,
    /// Rules for XIDs, other than those of the table.
    pub rules: Rules,
    /// The owner's own check: a program and its words. Empty: none.
    pub command: Vec<String>,
    /// Where the kernel's messages are read.
    pub kmsg: PathBuf,
    /// The directory with the driver's device files.
    pub dev_dir: PathBuf,
    /// The program that creates them.
    pub nvidia_modprobe: PathBuf,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            library: None,
            every: Duration::from_secs(10),
            patience: Duration::from_millis(crate::limits::GPU_PROBE_MS),
            before_jobs: true,
            rules: Rules::default(),
            command: Vec::new(),
            kmsg: PathBuf::from("/dev/kmsg"),
            dev_dir: PathBuf::from("/dev"),
            nvidia_modprobe: PathBuf::from("nvidia-modprobe"),
        }
    }
}
