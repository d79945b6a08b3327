//! Health readings of a GPU.

use super::recovery::Recovery;

/// How the driver responded to the queries about a GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The queries succeeded.
    Yes,
    /// The driver reports the GPU as lost.
    Lost,
    /// The driver returned another error, with this message.
    Failed(String),
    /// The driver did not respond in time.
    Hung,
}

/// The current and the maximum width and generation of a PCI link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// The current number of lanes. It may drop while the GPU is idle, to save power.
    pub width: u32,
    /// The most lanes that both the GPU and its slot support.
    pub width_max: u32,
    /// The current PCIe generation. It may also drop while the GPU is idle.
    pub generation: u32,
    /// The highest generation that both the GPU and its slot support.
    pub generation_max: u32,
}

/// The result of one health poll of a GPU or a MIG instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reading {
    /// UUID of the device.
    pub uuid: String,
    /// How the driver responded. Unless that is a success, the fields below are meaningless.
    pub answer: Answer,
    /// Total memory, in bytes.
    pub memory_bytes: u64,
    /// Memory that is in use, in bytes.
    pub used_bytes: u64,
    /// Whether the kernel manages the GPU's memory like system memory, as on NVIDIA Grace. The
    /// kernel then keeps pages cached after their processes have exited.
    pub is_system_memory: bool,
    /// The GPU's utilization. Also 0 if the driver does not report it.
    pub busy_percent: u32,
    /// The number of uncorrectable memory errors since the driver was loaded.
    pub uncorrected: u64,
    /// Whether a memory repair takes effect only after a reset.
    pub reset_due: bool,
    /// Whether a memory repair has failed.
    pub repair_failed: bool,
    /// The recovery action that the driver recommends.
    pub recovery: Recovery,
    /// The GPU's PCI link, if the driver reports it.
    pub link: Option<Link>,
    /// Why the GPU is abnormally throttled, as text for users. Empty if it is not.
    pub slowed_by: String,
    /// Whether the driver can list the processes that use the GPU.
    pub lists_processes: bool,
    /// The ids of the processes that use the GPU.
    pub processes: Vec<u32>,
    /// The ids of those processes that belong to no attempt.
    pub foreign: Vec<u32>,
}

impl Reading {
    /// The reading of a healthy, idle GPU.
    #[must_use]
    pub fn clean(uuid: &str, memory_bytes: u64) -> Reading {
        Reading {
            uuid: uuid.to_string(),
            answer: Answer::Yes,
            memory_bytes,
            used_bytes: 0,
            is_system_memory: false,
            busy_percent: 0,
            uncorrected: 0,
            reset_due: false,
            repair_failed: false,
            recovery: Recovery::None,
            link: None,
            slowed_by: String::new(),
            lists_processes: true,
            processes: Vec::new(),
            foreign: Vec::new(),
        }
    }

    /// Whether the GPU is *dirty*: much of its memory is in use, although no process uses the GPU.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        // The driver itself may use this much, and 2% of the GPU's memory in addition.
        const DRIVER_RESERVE_BYTES: u64 = 1 << 30;
        let is_usage_attributable = self.lists_processes && !self.is_system_memory;
        let exceeds_reserve = self.used_bytes > DRIVER_RESERVE_BYTES + self.memory_bytes / 50;
        is_usage_attributable && self.processes.is_empty() && exceeds_reserve
    }

    /// The PCI link, if it has fewer lanes than its maximum while the GPU is busy. An idle GPU
    /// drops lanes to save power.
    #[must_use]
    pub fn narrow_link(&self) -> Option<Link> {
        const BUSY_PERCENT_MIN: u32 = 10;
        let is_busy = self.busy_percent >= BUSY_PERCENT_MIN;
        self.link.filter(|link| is_busy && link.width > 0 && link.width < link.width_max)
    }
}
