//! NVML of drivers before 510, which lack a function that `nvml-wrapper` calls.

use nvml_wrapper::Device;
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use std::mem::MaybeUninit;

/// Memory of a GPU in bytes: all of it, and what is in use.
pub fn gpu_memory_before_510(device: &Device<'_>) -> Result<(u64, u64), NvmlError> {
    let call = nvml_sym(device.nvml().lib().nvmlDeviceGetMemoryInfo.as_ref())?;
    let mut memory = MaybeUninit::zeroed();
    // SAFETY: the handle is that of a device of this library, which is loaded for as long as the
    // device lives, and the pointer is to a place of the type that the function writes.
    let answer = unsafe { call(device.handle(), memory.as_mut_ptr()) };
    nvml_try(answer)?;
    // SAFETY: three numbers, for which zeros are a value, written or not.
    let memory = unsafe { memory.assume_init() };
    Ok((memory.total, memory.used))
}
