//! The NVML functions that the agent calls through `nvml-wrapper`. They read the fake GPUs from the
//! *script*, a text file that tests write.
//!
//! A device handle is the position of a UUID in an append-only list, counted from 1. So a GPU that
//! disappears and reappears keeps its handle.
#![allow(unsafe_code)]
// NVIDIA documents these functions, and callers find them by symbol name, not by Rust path.
#![allow(missing_docs, unreachable_pub)]

use crate::script::{self, Gpu};
use nvml_wrapper_sys::bindings::field_id::{
    NVML_FI_DEV_GET_GPU_RECOVERY_ACTION, NVML_FI_DEV_REMAPPED_FAILURE, NVML_FI_DEV_REMAPPED_PENDING,
};
use nvml_wrapper_sys::bindings::{
    nvmlDevice_t, nvmlEventData_t, nvmlEventSet_t, nvmlFieldValue_t, nvmlGpuFabricInfo_t,
    nvmlMemory_t, nvmlMemory_v2_t, nvmlPciInfo_t, nvmlProcessInfo_t, nvmlUtilization_t,
};
use std::collections::BTreeSet;
use std::ffi::{CStr, c_char, c_int, c_uint, c_ulonglong};
use std::fs::File;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// An `nvmlReturn_t`.
type ReturnCode = c_uint;
const OK: ReturnCode = 0;
const INVALID_ARGUMENT: ReturnCode = 2;
const NOT_SUPPORTED: ReturnCode = 3;
const NOT_FOUND: ReturnCode = 6;
const DRIVER_NOT_LOADED: ReturnCode = 9;
const INSUFFICIENT_SIZE: ReturnCode = 7;
const TIMEOUT: ReturnCode = 10;
const GPU_IS_LOST: ReturnCode = 15;
/// The event type of an XID error.
const XID_EVENT_TYPE: c_ulonglong = 8;
/// The `nvmlValueType_t` of a 32-bit unsigned field value.
const VALUE_TYPE_U32: c_uint = 1;
/// The `nvmlMemoryErrorType_t` of uncorrected errors.
const ERROR_TYPE_UNCORRECTED: c_uint = 1;
/// The value of a mode, such as MIG or ECC, that is on.
const MODE_ENABLED: c_uint = 1;
/// The `nvmlGpuFabricState_t` of a GPU that waits for Fabric Manager: "in progress".
const FABRIC_STATE_PENDING: u8 = 2;
/// The `nvmlGpuFabricState_t` of a GPU that has joined its fabric.
const FABRIC_STATE_READY: u8 = 3;
/// The `nvmlGpuTopologyLevel_t` of two GPUs that are connected through several PCIe switches.
const TOPOLOGY_MULTIPLE_SWITCHES: c_uint = 20;
/// Values of `Gpu::row_remap_state`.
const ROW_REMAP_PENDING: u32 = 1;
const ROW_REMAP_FAILED: u32 = 2;
/// How often a blocked call rereads the script.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

// Values that are the same for all fake GPUs.
/// CUDA 12.4.
const CUDA_VERSION: c_int = 12_040;
const TEMPERATURE_CELSIUS: c_uint = 41;
const POWER_USAGE_MILLIWATTS: c_uint = 70_000;
const POWER_LIMIT_MILLIWATTS: c_uint = 700_000;
const CLOCK_MHZ: c_uint = 345;
const CLOCK_MHZ_MAX: c_uint = 1_980;
const MIG_INSTANCES_MAX: c_uint = 7;
const PCIE_LANES_MAX: c_uint = 16;
const PCIE_GENERATION: c_uint = 5;

#[derive(Default)]
struct LibraryState {
    /// The UUID of each handle; handle 1 is at index 0.
    uuids: Vec<String>,
    /// The XID events (NVIDIA driver errors) to skip, as (GPU UUID, sequence number): those already
    /// delivered, and those raised before the GPU was registered for events.
    consumed_xids: BTreeSet<(String, u32)>,
    /// The GPUs that are registered for events.
    registered_uuids: BTreeSet<String>,
    /// The number of initializations without a matching shutdown.
    init_count: u32,
    /// The fake device file, which is open while the library is initialized.
    device_file: Option<File>,
}

static STATE: Mutex<LibraryState> = Mutex::new(LibraryState {
    uuids: Vec::new(),
    consumed_xids: BTreeSet::new(),
    registered_uuids: BTreeSet::new(),
    init_count: 0,
    device_file: None,
});

fn lock_state() -> MutexGuard<'static, LibraryState> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn init_library() -> ReturnCode {
    if !script::has_driver() {
        return DRIVER_NOT_LOADED;
    }
    let state = &mut *lock_state();
    state.init_count += 1;
    if state.device_file.is_none() {
        state.device_file = script::open_device_file();
    }
    OK
}

fn shutdown() -> ReturnCode {
    let state = &mut *lock_state();
    state.init_count = state.init_count.saturating_sub(1);
    if state.init_count == 0 {
        state.device_file = None;
    }
    OK
}

/// Returns the handle of a UUID, and assigns one on first use. A handle is never null.
fn intern_handle(uuid: &str) -> nvmlDevice_t {
    let uuids = &mut lock_state().uuids;
    let index = uuids.iter().position(|known_uuid| known_uuid == uuid).unwrap_or_else(|| {
        uuids.push(uuid.to_string());
        uuids.len() - 1
    });
    (index + 1) as nvmlDevice_t
}

/// The GPU or MIG instance of a handle. Blocks while the GPU is hung.
fn resolve_gpu(device: nvmlDevice_t) -> Result<Gpu, ReturnCode> {
    let uuid = lock_state().uuids.get((device as usize).wrapping_sub(1)).cloned();
    let uuid = uuid.ok_or(INVALID_ARGUMENT)?;
    loop {
        let find_in_gpu = |candidate: Gpu| {
            let instance =
                candidate.mig_instances().into_iter().find(|instance| instance.uuid == uuid);
            if candidate.uuid == uuid { Some(candidate) } else { instance }
        };
        let gpu = script::read_gpus().into_iter().find_map(find_in_gpu).ok_or(GPU_IS_LOST)?;
        if !gpu.is_hung {
            return if gpu.is_lost { Err(GPU_IS_LOST) } else { Ok(gpu) };
        }
        sleep(POLL_INTERVAL);
    }
}

/// Writes a value to the caller's output pointer.
fn write_out<T>(out: *mut T, value: T) -> ReturnCode {
    if out.is_null() {
        return INVALID_ARGUMENT;
    }
    // SAFETY: callers of this API pass null, or a valid pointer to the declared type.
    unsafe { out.write(value) };
    OK
}

/// Writes a property of a GPU to the caller's output pointer.
fn write_property<T>(
    device: nvmlDevice_t,
    out: *mut T,
    property: impl FnOnce(&Gpu) -> T,
) -> ReturnCode {
    match resolve_gpu(device) {
        Ok(gpu) => write_out(out, property(&gpu)),
        Err(code) => code,
    }
}

/// Writes a NUL-terminated string, if it fits into a buffer of `capacity` bytes.
fn write_string(out: *mut c_char, capacity: c_uint, value: &str) -> ReturnCode {
    if out.is_null() {
        return INVALID_ARGUMENT;
    }
    if value.len() >= capacity as usize {
        return INSUFFICIENT_SIZE;
    }
    // SAFETY: the caller's buffer has `capacity` bytes, and the string with its NUL fits into it.
    let buffer = unsafe { std::slice::from_raw_parts_mut(out.cast::<u8>(), value.len() + 1) };
    let (body, terminator) = buffer.split_at_mut(value.len());
    body.copy_from_slice(value.as_bytes());
    terminator.fill(0);
    OK
}

/// The position of a GPU in the script, or 0 if it is not listed.
fn gpu_index(uuid: &str) -> c_uint {
    let index = script::read_gpus().iter().position(|gpu| gpu.uuid == uuid);
    index.and_then(|index| c_uint::try_from(index).ok()).unwrap_or(0)
}

/// Fills in each requested field. Every field has its own return code.
fn write_field_values(gpu: &Gpu, count: c_int, out: *mut nvmlFieldValue_t) -> ReturnCode {
    let Ok(count) = usize::try_from(count) else { return INVALID_ARGUMENT };
    if out.is_null() {
        return INVALID_ARGUMENT;
    }
    // SAFETY: callers pass an array of `count` fields.
    for field in unsafe { std::slice::from_raw_parts_mut(out, count) } {
        let value = match field.fieldId {
            NVML_FI_DEV_REMAPPED_PENDING => (gpu.row_remap_state == ROW_REMAP_PENDING).into(),
            NVML_FI_DEV_REMAPPED_FAILURE => (gpu.row_remap_state == ROW_REMAP_FAILED).into(),
            NVML_FI_DEV_GET_GPU_RECOVERY_ACTION => gpu.recovery_action,
            _ => {
                field.nvmlReturn = NOT_SUPPORTED;
                continue;
            }
        };
        field.nvmlReturn = OK;
        field.valueType = VALUE_TYPE_U32;
        field.value.uiVal = value;
    }
    OK
}

fn list_compute_processes(
    device: nvmlDevice_t,
    count: *mut c_uint,
    out: *mut nvmlProcessInfo_t,
) -> ReturnCode {
    resolve_gpu(device).map_or_else(|code| code, |gpu| write_processes(&gpu.pids, count, out))
}

fn list_graphics_processes(
    device: nvmlDevice_t,
    count: *mut c_uint,
    out: *mut nvmlProcessInfo_t,
) -> ReturnCode {
    resolve_gpu(device)
        .map_or_else(|code| code, |gpu| write_processes(&gpu.graphics_pids, count, out))
}

/// Writes the processes to the array `out`. `count` holds the array's capacity on entry, and the
/// number of processes on return.
fn write_processes(pids: &[u32], count: *mut c_uint, out: *mut nvmlProcessInfo_t) -> ReturnCode {
    if count.is_null() {
        return INVALID_ARGUMENT;
    }
    // SAFETY: callers pass a valid pointer to the array's capacity, and it is not null.
    let capacity = unsafe { count.read() } as usize;
    let count_write_result = write_out(count, c_uint::try_from(pids.len()).unwrap_or(0));
    if pids.len() > capacity {
        return INSUFFICIENT_SIZE;
    }
    for (index, pid) in pids.iter().enumerate() {
        let process = nvmlProcessInfo_t {
            pid: *pid,
            usedGpuMemory: 1 << 20,
            gpuInstanceId: c_uint::MAX,
            computeInstanceId: c_uint::MAX,
        };
        // SAFETY: `index` is below the array's capacity, as checked above.
        write_out(unsafe { out.add(index) }, process);
    }
    count_write_result
}

/// Declares exported C functions that return an NVML return code.
macro_rules! exports {
    ($(fn $name:ident($($arg:ident: $arg_type:ty),* $(,)?) $body:block)+) => {
        $(
            // SAFETY: no other function of the process has an NVML name.
            #[unsafe(no_mangle)]
            pub extern "C" fn $name($($arg: $arg_type),*) -> ReturnCode $body
        )+
    };
}

// Exported functions never call each other, so their shared code is in the helpers above. Tests
// load copies of the library that lack some exports, and such a copy could not be loaded if a
// remaining export called a missing one.
exports! {
    fn nvmlInit_v2() { init_library() }
    fn nvmlInitWithFlags(_flags: c_uint) { init_library() }
    fn nvmlShutdown() { shutdown() }
    fn nvmlSystemGetDriverVersion(out: *mut c_char, capacity: c_uint) {
        write_string(out, capacity, "550.54.15")
    }
    fn nvmlSystemGetNVMLVersion(out: *mut c_char, capacity: c_uint) {
        write_string(out, capacity, "12.550.54.15")
    }
    fn nvmlSystemGetCudaDriverVersion_v2(out: *mut c_int) { write_out(out, CUDA_VERSION) }
    fn nvmlSystemGetCudaDriverVersion(out: *mut c_int) { write_out(out, CUDA_VERSION) }
    fn nvmlDeviceGetCount_v2(out: *mut c_uint) {
        write_out(out, c_uint::try_from(script::read_gpus().len()).unwrap_or(0))
    }
    fn nvmlDeviceGetHandleByIndex_v2(index: c_uint, out: *mut nvmlDevice_t) {
        match script::read_gpus().get(index as usize) {
            None => INVALID_ARGUMENT,
            Some(gpu) if gpu.is_lost => GPU_IS_LOST,
            Some(gpu) => write_out(out, intern_handle(&gpu.uuid)),
        }
    }
    fn nvmlDeviceGetHandleByUUID(uuid: *const c_char, out: *mut nvmlDevice_t) {
        if uuid.is_null() {
            return INVALID_ARGUMENT;
        }
        // SAFETY: callers pass a NUL-terminated string.
        let uuid = unsafe { CStr::from_ptr(uuid) }.to_string_lossy();
        if script::read_gpus().iter().any(|gpu| gpu.uuid == uuid) {
            write_out(out, intern_handle(&uuid))
        } else {
            NOT_FOUND
        }
    }
    fn nvmlDeviceGetName(device: nvmlDevice_t, out: *mut c_char, capacity: c_uint) {
        resolve_gpu(device).map_or_else(|code| code, |gpu| write_string(out, capacity, &gpu.name))
    }
    fn nvmlDeviceGetUUID(device: nvmlDevice_t, out: *mut c_char, capacity: c_uint) {
        resolve_gpu(device).map_or_else(|code| code, |gpu| write_string(out, capacity, &gpu.uuid))
    }
    fn nvmlDeviceGetIndex(device: nvmlDevice_t, out: *mut c_uint) {
        write_property(device, out, |gpu| gpu_index(&gpu.uuid))
    }
    fn nvmlDeviceGetMinorNumber(device: nvmlDevice_t, out: *mut c_uint) {
        write_property(device, out, |gpu| gpu_index(&gpu.uuid))
    }
    fn nvmlDeviceGetPciInfo_v3(device: nvmlDevice_t, out: *mut nvmlPciInfo_t) {
        write_property(device, out, |gpu| {
            let bus = 0x10 + gpu_index(&gpu.uuid);
            let mut pci = nvmlPciInfo_t {
                busIdLegacy: [0; 16],
                domain: 0,
                bus,
                device: 0,
                pciDeviceId: 0x2330_10de,
                pciSubSystemId: 0,
                busId: [0; 32],
            };
            let bus_id = format!("00000000:{bus:02X}:00.0");
            for (slot, byte) in pci.busId.iter_mut().zip(bus_id.bytes()) {
                *slot = byte as c_char;
            }
            let legacy_bus_id = format!("0000:{bus:02X}:00.0");
            for (slot, byte) in pci.busIdLegacy.iter_mut().zip(legacy_bus_id.bytes()) {
                *slot = byte as c_char;
            }
            pci
        })
    }
    fn nvmlDeviceGetMemoryInfo_v2(device: nvmlDevice_t, out: *mut nvmlMemory_v2_t) {
        write_property(device, out, |gpu| nvmlMemory_v2_t {
            version: 0,
            total: gpu.memory_bytes,
            reserved: 0,
            free: gpu.memory_bytes.saturating_sub(gpu.used_bytes),
            used: gpu.used_bytes,
        })
    }
    fn nvmlDeviceGetMemoryInfo(device: nvmlDevice_t, out: *mut nvmlMemory_t) {
        write_property(device, out, |gpu| nvmlMemory_t {
            total: gpu.memory_bytes,
            free: gpu.memory_bytes.saturating_sub(gpu.used_bytes),
            used: gpu.used_bytes,
        })
    }
    fn nvmlDeviceGetNumaNodeId(device: nvmlDevice_t, out: *mut c_uint) {
        match resolve_gpu(device) {
            Ok(Gpu { numa_node: Some(node), .. }) => write_out(out, node),
            Ok(_) => NOT_SUPPORTED,
            Err(code) => code,
        }
    }
    fn nvmlDeviceGetGpuFabricInfo(device: nvmlDevice_t, out: *mut nvmlGpuFabricInfo_t) {
        write_property(device, out, |gpu| nvmlGpuFabricInfo_t {
            clusterUuid: [0xab; 16],
            status: 0,
            cliqueId: 7,
            state: if gpu.is_fabric_pending { FABRIC_STATE_PENDING } else { FABRIC_STATE_READY },
        })
    }
    fn nvmlDeviceGetUtilizationRates(device: nvmlDevice_t, out: *mut nvmlUtilization_t) {
        write_property(device, out, |gpu| {
            let busy_percent = if gpu.pids.is_empty() { 0 } else { 90 };
            nvmlUtilization_t { gpu: busy_percent, memory: 0 }
        })
    }
    fn nvmlDeviceGetTemperature(device: nvmlDevice_t, _sensor: c_int, out: *mut c_uint) {
        write_property(device, out, |_| TEMPERATURE_CELSIUS)
    }
    fn nvmlDeviceGetPowerUsage(device: nvmlDevice_t, out: *mut c_uint) {
        write_property(device, out, |_| POWER_USAGE_MILLIWATTS)
    }
    fn nvmlDeviceGetEnforcedPowerLimit(device: nvmlDevice_t, out: *mut c_uint) {
        write_property(device, out, |_| POWER_LIMIT_MILLIWATTS)
    }
    fn nvmlDeviceGetClockInfo(device: nvmlDevice_t, _clock: c_uint, out: *mut c_uint) {
        write_property(device, out, |_| CLOCK_MHZ)
    }
    fn nvmlDeviceGetMaxClockInfo(device: nvmlDevice_t, _clock: c_uint, out: *mut c_uint) {
        write_property(device, out, |_| CLOCK_MHZ_MAX)
    }
    fn nvmlDeviceGetCurrentClocksThrottleReasons(device: nvmlDevice_t, out: *mut c_ulonglong) {
        write_property(device, out, |gpu| gpu.throttle_reason_mask)
    }
    fn nvmlDeviceGetMigMode(device: nvmlDevice_t, current: *mut c_uint, pending: *mut c_uint) {
        match resolve_gpu(device) {
            Err(code) => code,
            Ok(gpu) if gpu.mig_profiles.is_empty() => NOT_SUPPORTED,
            Ok(_) => match write_out(current, MODE_ENABLED) {
                OK => write_out(pending, MODE_ENABLED),
                code => code,
            }
        }
    }
    fn nvmlDeviceGetMaxMigDeviceCount(device: nvmlDevice_t, out: *mut c_uint) {
        write_property(device, out, |_| MIG_INSTANCES_MAX)
    }
    fn nvmlDeviceGetMigDeviceHandleByIndex(
        device: nvmlDevice_t,
        index: c_uint,
        out: *mut nvmlDevice_t,
    ) {
        match resolve_gpu(device) {
            Err(code) => code,
            Ok(gpu) => match gpu.mig_instances().get(index as usize) {
                Some(instance) => write_out(out, intern_handle(&instance.uuid)),
                None => NOT_FOUND,
            }
        }
    }
    fn nvmlDeviceGetEccMode(device: nvmlDevice_t, current: *mut c_uint, pending: *mut c_uint) {
        match write_property(device, current, |_| MODE_ENABLED) {
            OK => write_out(pending, MODE_ENABLED),
            code => code,
        }
    }
    fn nvmlDeviceGetTotalEccErrors(
        device: nvmlDevice_t,
        error_type: c_uint,
        _counter: c_uint,
        out: *mut c_ulonglong,
    ) {
        write_property(device, out, |gpu| {
            if error_type == ERROR_TYPE_UNCORRECTED { gpu.uncorrected_ecc_errors } else { 0 }
        })
    }
    fn nvmlDeviceGetRetiredPagesPendingStatus(device: nvmlDevice_t, out: *mut c_uint) {
        write_property(device, out, |gpu| gpu.has_pending_page_retirement.into())
    }
    fn nvmlDeviceGetFieldValues(device: nvmlDevice_t, count: c_int, out: *mut nvmlFieldValue_t) {
        match resolve_gpu(device) {
            Ok(gpu) => write_field_values(&gpu, count, out),
            Err(code) => code,
        }
    }
    fn nvmlDeviceGetCurrPcieLinkWidth(device: nvmlDevice_t, out: *mut c_uint) {
        write_property(device, out, |gpu| gpu.pcie_lane_count)
    }
    fn nvmlDeviceGetMaxPcieLinkWidth(device: nvmlDevice_t, out: *mut c_uint) {
        write_property(device, out, |_| PCIE_LANES_MAX)
    }
    fn nvmlDeviceGetCurrPcieLinkGeneration(device: nvmlDevice_t, out: *mut c_uint) {
        write_property(device, out, |_| PCIE_GENERATION)
    }
    fn nvmlDeviceGetMaxPcieLinkGeneration(device: nvmlDevice_t, out: *mut c_uint) {
        write_property(device, out, |_| PCIE_GENERATION)
    }
    fn nvmlDeviceGetTopologyCommonAncestor(
        device: nvmlDevice_t,
        _other_device: nvmlDevice_t,
        out: *mut c_uint,
    ) {
        write_property(device, out, |_| TOPOLOGY_MULTIPLE_SWITCHES)
    }
    fn nvmlDeviceGetComputeRunningProcesses_v3(
        device: nvmlDevice_t,
        count: *mut c_uint,
        out: *mut nvmlProcessInfo_t,
    ) {
        list_compute_processes(device, count, out)
    }
    fn nvmlDeviceGetGraphicsRunningProcesses_v3(
        device: nvmlDevice_t,
        count: *mut c_uint,
        out: *mut nvmlProcessInfo_t,
    ) {
        list_graphics_processes(device, count, out)
    }
    fn nvmlDeviceGetComputeRunningProcesses_v2(
        device: nvmlDevice_t,
        count: *mut c_uint,
        out: *mut nvmlProcessInfo_t,
    ) {
        list_compute_processes(device, count, out)
    }
    fn nvmlDeviceGetGraphicsRunningProcesses_v2(
        device: nvmlDevice_t,
        count: *mut c_uint,
        out: *mut nvmlProcessInfo_t,
    ) {
        list_graphics_processes(device, count, out)
    }
    fn nvmlDeviceGetSupportedEventTypes(device: nvmlDevice_t, out: *mut c_ulonglong) {
        write_property(device, out, |_| XID_EVENT_TYPE)
    }
    fn nvmlEventSetCreate(out: *mut nvmlEventSet_t) {
        lock_state().registered_uuids.clear();
        // There is only one event set, so any non-null handle will do.
        write_out(out, 1 as nvmlEventSet_t)
    }
    fn nvmlEventSetFree(_set: nvmlEventSet_t) { OK }
    fn nvmlDeviceRegisterEvents(device: nvmlDevice_t, _types: c_ulonglong, _set: nvmlEventSet_t) {
        match resolve_gpu(device) {
            Err(code) => code,
            Ok(gpu) => {
                // XIDs that were raised before the registration are not delivered.
                let earlier_xids =
                    gpu.xids.iter().map(|(sequence, _)| (gpu.uuid.clone(), *sequence));
                let library = &mut *lock_state();
                library.consumed_xids.extend(earlier_xids);
                library.registered_uuids.insert(gpu.uuid);
                OK
            }
        }
    }
    fn nvmlEventSetWait_v2(_set: nvmlEventSet_t, out: *mut nvmlEventData_t, timeout_ms: c_uint) {
        script::record_xid_listener();
        let deadline = Instant::now() + Duration::from_millis(timeout_ms.into());
        loop {
            for gpu in script::read_gpus() {
                // The wait fails as soon as any registered GPU is lost.
                if gpu.is_lost && lock_state().registered_uuids.contains(&gpu.uuid) {
                    return GPU_IS_LOST;
                }
                for (sequence, xid) in &gpu.xids {
                    if lock_state().consumed_xids.insert((gpu.uuid.clone(), *sequence)) {
                        return write_out(out, nvmlEventData_t {
                            device: intern_handle(&gpu.uuid),
                            eventType: XID_EVENT_TYPE,
                            eventData: (*xid).into(),
                            gpuInstanceId: c_uint::MAX,
                            computeInstanceId: c_uint::MAX,
                        });
                    }
                }
            }
            if Instant::now() >= deadline {
                return TIMEOUT;
            }
            sleep(POLL_INTERVAL);
        }
    }
}

/// Describes a return code. The fake has one text for all codes.
// SAFETY: no other function of the process has this name.
#[unsafe(no_mangle)]
pub extern "C" fn nvmlErrorString(_code: ReturnCode) -> *const c_char {
    c"an error of the stand-in".as_ptr()
}
