//! NVML calls that `nvml-wrapper` does not offer.

use nvml_wrapper::Device;
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use std::mem::MaybeUninit;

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

/// The multi-node NVLink domain of a GPU, as `CLUSTER_UUID.CLIQUE_ID` in NVML's terms; `None` if
/// the GPU is not in one.
#[must_use]
pub fn nvlink_domain(device: &Device<'_>) -> Option<String> {
    const FABRIC_STATE_COMPLETED: u8 = 3;
    const NVML_SUCCESS: u32 = 0;
    let get_fabric_info = device.nvml().lib().nvmlDeviceGetGpuFabricInfo.as_ref().ok()?;
    let mut fabric = MaybeUninit::zeroed();
    // SAFETY: the handle belongs to this library, which stays loaded while the device lives, and
    // the pointer is to a value of the type that the function writes.
    nvml_try(unsafe { get_fabric_info(device.handle(), fabric.as_mut_ptr()) }).ok()?;
    // SAFETY: the structure has only integers, so it is valid even if it stayed zeroed.
    let fabric = unsafe { fabric.assume_init() };
    // A fabric within one node has a zero cluster UUID.
    let cluster_uuid = u128::from_be_bytes(fabric.clusterUuid);
    let is_in_domain = fabric.state == FABRIC_STATE_COMPLETED
        && fabric.status == NVML_SUCCESS
        && cluster_uuid != 0;
    is_in_domain.then(|| format!("{cluster_uuid:032x}.{}", fabric.cliqueId))
}
