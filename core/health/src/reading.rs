//! Health readings of a GPU.

use super::recovery::RecoveryAction;

/// How the driver responded to the queries about a GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DriverResponse {
    /// The queries succeeded.
    Success,
    /// The driver reports the GPU as lost.
    Lost,
    /// The driver returned another error, with this message.
    Failed(String),
    /// The driver did not respond in time.
    Hung,
}

/// The current and the maximum width and generation of a PCI link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PciLink {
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
pub struct GpuReading {
    /// UUID of the device.
    pub uuid: String,
    /// How the driver responded. Unless that is a success, the fields below are meaningless.
    pub response: DriverResponse,
    /// Total memory, in bytes.
    pub total_memory_bytes: u64,
    /// Memory that is in use, in bytes.
    pub used_memory_bytes: u64,
    /// Whether the kernel manages the GPU's memory like system memory, as on NVIDIA Grace. The
    /// kernel then keeps pages cached after their processes have exited.
    pub uses_system_memory: bool,
    /// The GPU's utilization, or 0 if the driver does not report it.
    pub busy_percent: u32,
    /// The number of uncorrectable memory errors since the driver was loaded.
    pub uncorrected_error_count: u64,
    /// Whether a repair of the GPU's memory (row remapping or page retirement) is pending. It takes
    /// effect only after the GPU is reset.
    pub is_memory_repair_pending: bool,
    /// Whether a repair of the GPU's memory has failed.
    pub has_memory_repair_failed: bool,
    /// The recovery action that the driver recommends.
    pub recovery_action: RecoveryAction,
    /// The GPU's PCI link, if the driver reports it.
    pub link: Option<PciLink>,
    /// Why the GPU is abnormally throttled, as text for users. Empty if it is not.
    pub throttle_reason: String,
    /// Whether the driver can list the processes that use the GPU.
    pub can_list_processes: bool,
    /// The ids of the processes that use the GPU, except for those of a desktop.
    pub processes: Vec<u32>,
    /// The ids of the processes in `processes` that belong to no attempt.
    pub foreign_processes: Vec<u32>,
    /// The ids of the processes outside any attempt that use the GPU for a desktop.
    pub desktop_processes: Vec<u32>,
}

impl GpuReading {
    /// The reading of a healthy, idle GPU.
    #[must_use]
    pub fn healthy(uuid: &str, memory_bytes: u64) -> GpuReading {
        GpuReading {
            uuid: uuid.to_string(),
            response: DriverResponse::Success,
            total_memory_bytes: memory_bytes,
            used_memory_bytes: 0,
            uses_system_memory: false,
            busy_percent: 0,
            uncorrected_error_count: 0,
            is_memory_repair_pending: false,
            has_memory_repair_failed: false,
            recovery_action: RecoveryAction::None,
            link: None,
            throttle_reason: String::new(),
            can_list_processes: true,
            processes: Vec::new(),
            foreign_processes: Vec::new(),
            desktop_processes: Vec::new(),
        }
    }

    /// Whether the GPU is *dirty*: much of its memory is in use, although no process uses the GPU.
    /// A desktop may use up to half of the memory.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        const DRIVER_RESERVE_BYTES: u64 = 1 << 30;
        let is_usage_attributable = self.can_list_processes && !self.uses_system_memory;
        // The driver itself may use the fixed reserve plus 2% of the GPU's memory.
        let mut reserve_bytes = DRIVER_RESERVE_BYTES + self.total_memory_bytes / 50;
        if !self.desktop_processes.is_empty() {
            reserve_bytes = reserve_bytes.max(self.total_memory_bytes / 2);
        }
        let exceeds_reserve = self.used_memory_bytes > reserve_bytes;
        is_usage_attributable && self.processes.is_empty() && exceeds_reserve
    }

    /// Describes the memory in use on a dirty GPU.
    #[must_use]
    pub fn dirty_reason(&self) -> String {
        let used_mib = self.used_memory_bytes >> 20;
        if self.desktop_processes.is_empty() {
            format!("{used_mib} MiB in use by no visible process")
        } else {
            format!("{used_mib} MiB in use by desktop programs, more than half; close some of them")
        }
    }

    /// The PCI link, if it has fewer lanes than its maximum while the GPU is busy. An idle GPU
    /// drops lanes to save power.
    #[must_use]
    pub fn degraded_link(&self) -> Option<PciLink> {
        const BUSY_PERCENT_MIN: u32 = 10;
        let is_busy = self.busy_percent >= BUSY_PERCENT_MIN;
        self.link.filter(|link| is_busy && link.width > 0 && link.width < link.width_max)
    }
}
