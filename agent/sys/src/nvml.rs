//! NVML calls that `nvml-wrapper` does not offer.

use nvml_wrapper::Device;
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use std::mem::MaybeUninit;

/// Whether a GPU has joined its NVSwitch fabric.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum GpuFabric {
    /// The GPU has no fabric, or does not report its state, as before Hopper.
    #[default]
    Unknown,
    /// The GPU waits for Fabric Manager.
    Unregistered,
    /// The GPU could not join.
    Failed {
        /// NVML's error code.
        status: u32,
    },
    /// The GPU has joined.
    Ready {
        /// Its multi-node NVLink domain, if any, as `CLUSTER_UUID.CLIQUE_ID` in NVML's terms.
        domain: Option<String>,
    },
}

/// The total and the used memory of a GPU, in bytes, for drivers older than version 510.
pub fn legacy_gpu_memory(device: &Device<'_>) -> Result<(u64, u64), NvmlError> {
    let get_memory_info = nvml_sym(device.nvml().lib().nvmlDeviceGetMemoryInfo.as_ref())?;
    let mut memory = MaybeUninit::zeroed();
    // SAFETY: the handle belongs to this library, which stays loaded while the device lives, and
    // the pointer is to a value of the type that the function writes.
    let status = unsafe { get_memory_info(device.handle(), memory.as_mut_ptr()) };
    nvml_try(status)?;
    // SAFETY: the structure has only integers, so it is valid even if it stayed zeroed.
    let memory = unsafe { memory.assume_init() };
    Ok((memory.total, memory.used))
}

/// Reads whether a GPU has joined its fabric.
#[must_use]
pub fn gpu_fabric(device: &Device<'_>) -> GpuFabric {
    const STATE_NOT_STARTED: u8 = 1;
    const STATE_IN_PROGRESS: u8 = 2;
    const STATE_COMPLETED: u8 = 3;
    const NVML_SUCCESS: u32 = 0;
    const NVML_ERROR_NOT_SUPPORTED: u32 = 3;
    let Ok(get_fabric_info) = &device.nvml().lib().nvmlDeviceGetGpuFabricInfo else {
        return GpuFabric::Unknown;
    };
    let mut fabric = MaybeUninit::zeroed();
    // SAFETY: the handle belongs to this library, which stays loaded while the device lives, and
    // the pointer is to a value of the type that the function writes.
    if unsafe { get_fabric_info(device.handle(), fabric.as_mut_ptr()) } != NVML_SUCCESS {
        return GpuFabric::Unknown;
    }
    // SAFETY: the structure has only integers, so it is valid even if it stayed zeroed.
    let fabric = unsafe { fabric.assume_init() };
    // A fabric within one node has a zero cluster UUID.
    let cluster_uuid = u128::from_be_bytes(fabric.clusterUuid);
    let domain = (cluster_uuid != 0).then(|| format!("{cluster_uuid:032x}.{}", fabric.cliqueId));
    match (fabric.state, fabric.status) {
        (STATE_NOT_STARTED | STATE_IN_PROGRESS, _) => GpuFabric::Unregistered,
        (STATE_COMPLETED, NVML_SUCCESS) => GpuFabric::Ready { domain },
        (STATE_COMPLETED, status) if status != NVML_ERROR_NOT_SUPPORTED => {
            GpuFabric::Failed { status }
        }
        _ => GpuFabric::Unknown,
    }
}
