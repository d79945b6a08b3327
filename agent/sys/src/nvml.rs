//! NVML calls that `nvml-wrapper` does not offer.

use nvml_wrapper::Device;
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use std::mem::MaybeUninit;

/// Memory of a GPU in bytes: total and used. For drivers before 510.
pub fn gpu_memory_before_510(device: &Device<'_>) -> Result<(u64, u64), NvmlError> {
    let call = nvml_sym(device.nvml().lib().nvmlDeviceGetMemoryInfo.as_ref())?;
    let mut memory = MaybeUninit::zeroed();
    // SAFETY: the handle belongs to this library, which stays loaded while the device lives, and
    // the pointer is to a value of the type that the function writes.
    let status = unsafe { call(device.handle(), memory.as_mut_ptr()) };
    nvml_try(status)?;
    // SAFETY: the structure has only integers, so it is valid even if it stayed zeroed.
    let memory = unsafe { memory.assume_init() };
    Ok((memory.total, memory.used))
}

/// The multi-node NVLink domain of a GPU, as `CLUSTER.CLIQUE`; none if it is in none.
#[must_use]
pub fn nvlink_domain(device: &Device<'_>) -> Option<String> {
    /// `NVML_GPU_FABRIC_STATE_COMPLETED`
    const REGISTERED: u8 = 3;
    let call = device.nvml().lib().nvmlDeviceGetGpuFabricInfo.as_ref().ok()?;
    let mut fabric = MaybeUninit::zeroed();
    // SAFETY: the handle belongs to this library, which stays loaded while the device lives, and
    // the pointer is to a value of the type that the function writes.
    nvml_try(unsafe { call(device.handle(), fabric.as_mut_ptr()) }).ok()?;
    // SAFETY: the structure has only integers, so it is valid even if it stayed zeroed.
    let fabric = unsafe { fabric.assume_init() };
    // A fabric within one machine has no cluster id.
    let cluster = u128::from_be_bytes(fabric.clusterUuid);
    let is_member = fabric.state == REGISTERED && fabric.status == 0 && cluster != 0;
    is_member.then(|| format!("{cluster:032x}.{}", fabric.cliqueId))
}
