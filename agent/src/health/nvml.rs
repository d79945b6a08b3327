//! Scans all GPUs through NVML.
//!
//! Each GPU is queried separately, so a failed one does not affect the others. Values that a GPU
//! does not support are omitted.

use super::job_processes::JobProcessMatcher;
use super::probe::OperationTracker;
use crate::inventory::gpu::{model_name, parse_mig_profile};
use crate::limits::{GPU_PROCESSES_MAX, NODE_DEVICES_MAX};
use nvml_wrapper::bitmasks::device::ThrottleReasons;
use nvml_wrapper::enum_wrappers::device::{
    Clock, EccCounter, MemoryError, TemperatureSensor, TopologyLevel,
};
use nvml_wrapper::enums::device::SampleValue;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::structs::device::FieldId;
use nvml_wrapper::sys_exports::field_id::{
    NVML_FI_DEV_GET_GPU_RECOVERY_ACTION, NVML_FI_DEV_REMAPPED_FAILURE, NVML_FI_DEV_REMAPPED_PENDING,
};
use nvml_wrapper::{Device, Nvml};
use std::collections::BTreeMap;
use yard_agent_sys::{GpuFabric, gpu_fabric, legacy_gpu_memory};
use yard_common::Bytes;
use yard_common::gpu::GpuDevice;
use yard_health::{DriverResponse, GpuReading, PciLink, RecoveryAction};

/// The maximum number of NVLink connections per GPU.
const NVLINKS_MAX: u32 = 18;
/// The oldest driver version that has all required NVML functions.
const DRIVER_VERSION_MIN: &str = "450";

/// The result of one scan of all GPUs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GpuScan {
    /// The GPUs, in NVML's order. A GPU in MIG mode is replaced by its instances.
    pub(crate) devices: Vec<GpuDevice>,
    /// The details of each device, in the same order.
    pub(crate) details: Vec<GpuDetails>,
    /// The measurements from which health conditions are derived. May include GPUs that are no
    /// longer in `devices`.
    pub(crate) readings: Vec<GpuReading>,
    /// A message for each GPU that NVML counts but that cannot be listed.
    pub(crate) unlisted_gpu_messages: Vec<String>,
    /// Why CUDA cannot use any of the GPUs, although NVML lists them.
    pub(crate) unusable_reason: Option<String>,
    /// Why NVLink does not reach the other nodes of the domain. The GPUs remain usable.
    pub(crate) imex_problem: Option<String>,
    pub(crate) versions: DriverVersions,
    /// The multi-node NVLink domain of the GPUs.
    pub(crate) nvlink_domain: Option<String>,
}

impl GpuScan {
    /// The NUMA nodes that represent GPU memory.
    pub(crate) fn gpu_numa_nodes(&self) -> Vec<u32> {
        let mut nodes: Vec<u32> = self.details.iter().filter_map(|gpu| gpu.numa_node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }
}

/// The versions of the driver and its libraries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DriverVersions {
    pub(crate) driver: String,
    pub(crate) nvml: String,
    /// The newest CUDA version that the driver supports, such as 12.4.
    pub(crate) cuda: String,
}

/// Details of a device, most of which are only displayed. Health conditions are derived from
/// [`GpuReading`] instead. Values that NVML does not report are 0 or empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GpuDetails {
    pub(crate) uuid: String,
    /// For a MIG instance, the UUID of its GPU; otherwise empty.
    pub(crate) parent_uuid: String,
    /// The product name, as NVML reports it.
    pub(crate) name: String,
    pub(crate) pci_address: String,
    /// The minor device number: `N` in `/dev/nvidiaN`.
    pub(crate) minor: Option<u32>,
    /// The NUMA node of the GPU's memory, on systems where the kernel manages that memory.
    pub(crate) numa_node: Option<u32>,
    pub(crate) is_ecc_enabled: Option<bool>,
    pub(crate) corrected_ecc_error_count: u64,
    pub(crate) temperature_c: u32,
    pub(crate) power_mw: u32,
    pub(crate) power_limit_mw: u32,
    pub(crate) gpu_busy_percent: u32,
    pub(crate) sm_clock_mhz: u32,
    pub(crate) sm_clock_max_mhz: u32,
    pub(crate) memory_clock_mhz: u32,
    /// The current clock throttle reasons, including harmless ones.
    pub(crate) throttle_reasons: String,
    /// The connections to the node's other GPUs.
    pub(crate) connections: Vec<GpuPeerConnection>,
    pub(crate) fabric: GpuFabric,
}

/// The connection from one GPU to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GpuPeerConnection {
    /// The UUID of the other GPU.
    pub(crate) peer_uuid: String,
    /// The closest common ancestor in the PCI topology.
    pub(crate) pci_ancestor: &'static str,
    /// The number of active NVLink connections to the other GPU, direct or through a switch.
    pub(crate) nvlink_count: u32,
}

/// State that is kept between scans.
#[derive(Debug, Default)]
pub(super) struct ScanCache {
    /// The UUID at each NVML index, from the last scan in which that GPU responded.
    uuids_by_index: BTreeMap<u32, String>,
    /// The topology, which can change only when the library is reloaded.
    connections_by_uuid: BTreeMap<String, Vec<GpuPeerConnection>>,
}

impl ScanCache {
    /// Clears the cached topology, for a reload of the library.
    pub(super) fn clear_topology(&mut self) {
        self.connections_by_uuid.clear();
    }
}

/// Scans all GPUs. Records in `operation_tracker` which GPU is being queried, so that a hang can be
/// attributed to that GPU.
pub(super) fn scan_gpus(
    nvml: &Nvml,
    job_processes: &JobProcessMatcher,
    cache: &mut ScanCache,
    operation_tracker: &OperationTracker,
) -> Result<GpuScan, NvmlError> {
    let uuids_by_index = &mut cache.uuids_by_index;
    let mut scan = GpuScan { versions: read_versions(nvml), ..GpuScan::default() };
    let mut responsive_gpus = Vec::new();
    for index in 0..nvml.device_count()?.min(NODE_DEVICES_MAX as u32) {
        operation_tracker.begin(uuids_by_index.get(&index));
        let result = nvml.device_by_index(index).and_then(|device| {
            scan_gpu(&device, job_processes, &mut scan)?;
            Ok(device)
        });
        match result {
            Ok(device) => {
                if let Ok(uuid) = device.uuid() {
                    uuids_by_index.insert(index, uuid.clone());
                    responsive_gpus.push((uuid, device));
                }
            }
            Err(error) => match uuids_by_index.get(&index) {
                // The GPU has no measurements, so all fields but `response` get neutral values.
                Some(uuid) => scan.readings.push(GpuReading {
                    response: driver_response_for(&error),
                    ..GpuReading::healthy(uuid, 0)
                }),
                // A GPU that never responded has no known UUID, and was never allocated.
                None => scan.unlisted_gpu_messages.push(unlisted_gpu_message(
                    index,
                    &error,
                    &scan.versions.driver,
                )),
            },
        }
    }
    operation_tracker.begin(/* gpu_uuid */ None);
    scan.nvlink_domain = scan.details.first().and_then(|gpu| match &gpu.fabric {
        GpuFabric::Ready { domain } => domain.clone(),
        GpuFabric::Unknown | GpuFabric::Unregistered | GpuFabric::Failed { .. } => None,
    });
    if !responsive_gpus.iter().all(|(uuid, _)| cache.connections_by_uuid.contains_key(uuid)) {
        cache.connections_by_uuid = read_topology(nvml, &responsive_gpus);
    }
    for details in &mut scan.details {
        details.connections =
            cache.connections_by_uuid.get(&details.uuid).cloned().unwrap_or_default();
    }
    scan.devices.truncate(NODE_DEVICES_MAX);
    scan.details.truncate(NODE_DEVICES_MAX);
    Ok(scan)
}

fn driver_response_for(error: &NvmlError) -> DriverResponse {
    match error {
        NvmlError::GpuLost => DriverResponse::Lost,
        other => DriverResponse::Failed(other.to_string()),
    }
}

/// Explains why a GPU cannot be listed.
fn unlisted_gpu_message(index: u32, error: &NvmlError, driver_version: &str) -> String {
    match error {
        NvmlError::FailedToLoadSymbol(_) => {
            format!(
                "cannot use GPU {index} with driver {driver_version}: install \
                 {DRIVER_VERSION_MIN} or later"
            )
        }
        error => format!("cannot use GPU {index}: {error}"),
    }
}

fn read_versions(nvml: &Nvml) -> DriverVersions {
    // NVML encodes the CUDA version as 1000 * major + 10 * minor.
    let cuda = nvml.sys_cuda_driver_version().ok();
    let cuda = cuda.map(|version| format!("{}.{}", version / 1_000, version % 1_000 / 10));
    DriverVersions {
        driver: nvml.sys_driver_version().unwrap_or_default(),
        nvml: nvml.sys_nvml_version().unwrap_or_default(),
        cuda: cuda.unwrap_or_default(),
    }
}

/// Adds a GPU, or its MIG instances, to `scan`. An error means that the whole GPU is unusable.
fn scan_gpu(
    device: &Device<'_>,
    job_processes: &JobProcessMatcher,
    scan: &mut GpuScan,
) -> Result<(), NvmlError> {
    let name = device.name()?;
    let uuid = device.uuid()?;
    let is_mig_enabled = device.mig_mode().is_ok_and(|mode| mode.current != 0);
    let details = read_details(device, uuid.clone(), &name);
    if !is_mig_enabled {
        let (total_bytes, _) = read_memory_bytes(device)?;
        let gpu_reading = take_reading(device, &uuid, job_processes)?;
        scan.readings.push(GpuReading { busy_percent: details.gpu_busy_percent, ..gpu_reading });
        let memory = Bytes(total_bytes);
        let model = model_name(&name);
        scan.devices.push(GpuDevice { uuid, model, memory, mig: None, healthy: true });
        scan.details.push(details);
        return Ok(());
    }
    let initial_device_count = scan.devices.len();
    for slot in 0..device.mig_device_count()? {
        // Instance slots may be empty.
        let Ok(instance) = device.mig_device_by_index(slot) else { continue };
        let instance_uuid = instance.uuid()?;
        let (total_bytes, _) = read_memory_bytes(&instance)?;
        let memory = Bytes(total_bytes);
        let mig_profile = instance.name().ok().and_then(|name| parse_mig_profile(&name));
        let mut instance_reading = take_reading(&instance, &instance_uuid, job_processes)?;
        // Errors, throttling and the PCIe link belong to the whole GPU.
        let gpu_reading = take_reading(device, &uuid, job_processes)?;
        instance_reading.uncorrected_error_count = gpu_reading.uncorrected_error_count;
        instance_reading.is_memory_repair_pending = gpu_reading.is_memory_repair_pending;
        instance_reading.has_memory_repair_failed = gpu_reading.has_memory_repair_failed;
        instance_reading.recovery_action = gpu_reading.recovery_action;
        instance_reading.link = gpu_reading.link;
        instance_reading.throttle_reason = gpu_reading.throttle_reason;
        instance_reading.uses_system_memory |= gpu_reading.uses_system_memory;
        scan.readings.push(instance_reading);
        scan.details.push(GpuDetails {
            uuid: instance_uuid.clone(),
            parent_uuid: uuid.clone(),
            numa_node: instance.numa_node_id().ok().or(details.numa_node),
            ..details.clone()
        });
        let model = model_name(&name);
        // An instance whose profile cannot be parsed is not usable.
        let is_healthy = mig_profile.is_some();
        scan.devices.push(GpuDevice {
            uuid: instance_uuid,
            model,
            memory,
            mig: mig_profile,
            healthy: is_healthy,
        });
    }
    if scan.devices.len() == initial_device_count {
        scan.unlisted_gpu_messages.push(format!("GPU {uuid} has MIG enabled but no instances"));
    }
    Ok(())
}

/// Returns the total and the used memory, in bytes.
fn read_memory_bytes(device: &Device<'_>) -> Result<(u64, u64), NvmlError> {
    match device.memory_info() {
        Ok(memory) => Ok((memory.total, memory.used)),
        Err(NvmlError::FailedToLoadSymbol(_)) => legacy_gpu_memory(device),
        Err(error) => Err(error),
    }
}

/// Returns the pids that use a GPU, each with whether it uses the GPU for graphics; `None` if the
/// driver does not list them.
fn read_pids(device: &Device<'_>) -> Result<Option<BTreeMap<u32, bool>>, NvmlError> {
    let compute_processes = match device.running_compute_processes() {
        Err(NvmlError::FailedToLoadSymbol(_)) => device.running_compute_processes_v2(),
        result => result,
    };
    let graphics_processes = match device.running_graphics_processes() {
        Err(NvmlError::FailedToLoadSymbol(_)) => device.running_graphics_processes_v2(),
        result => result,
    };
    let Some(compute_processes) = ignore_error_unless_lost(compute_processes)? else {
        return Ok(None);
    };
    let graphics_processes = ignore_error_unless_lost(graphics_processes)?.unwrap_or_default();
    let mut pids = BTreeMap::new();
    for (processes, is_graphics) in [(compute_processes, false), (graphics_processes, true)] {
        let processes = processes.into_iter().take(GPU_PROCESSES_MAX / 2);
        pids.extend(processes.map(|process| (process.pid, is_graphics)));
    }
    Ok(Some(pids))
}

/// Reads the values from which health conditions are derived. Unsupported queries are ignored, but
/// any query that finds the GPU lost fails the reading.
fn take_reading(
    device: &Device<'_>,
    uuid: &str,
    job_processes: &JobProcessMatcher,
) -> Result<GpuReading, NvmlError> {
    let (total_bytes, used_bytes) = read_memory_bytes(device)?;
    let mut reading = GpuReading::healthy(uuid, total_bytes);
    reading.used_memory_bytes = used_bytes;
    // This query succeeds only where GPU memory is a NUMA node.
    reading.uses_system_memory = device.numa_node_id().is_ok();
    let uncorrected_count_result =
        device.total_ecc_errors(MemoryError::Uncorrected, EccCounter::Volatile);
    reading.uncorrected_error_count =
        ignore_error_unless_lost(uncorrected_count_result)?.unwrap_or(0);
    // A GPU repairs faulty memory by retiring pages (before Ampere) or by remapping rows.
    let has_pending_retirement =
        ignore_error_unless_lost(device.are_pages_pending_retired())?.unwrap_or(false);
    let [pending_remap_count, failed_remap_count, recovery_action] = read_field_values(
        device,
        [
            NVML_FI_DEV_REMAPPED_PENDING,
            NVML_FI_DEV_REMAPPED_FAILURE,
            NVML_FI_DEV_GET_GPU_RECOVERY_ACTION,
        ],
    )?;
    reading.is_memory_repair_pending = has_pending_retirement || pending_remap_count > 0;
    reading.has_memory_repair_failed = failed_remap_count > 0;
    reading.recovery_action = RecoveryAction::from_nvml(recovery_action);
    let width = ignore_error_unless_lost(device.current_pcie_link_width())?;
    let width_max = ignore_error_unless_lost(device.max_pcie_link_width())?;
    if let (Some(width), Some(width_max)) = (width, width_max) {
        reading.link = Some(PciLink {
            width,
            width_max,
            generation: ignore_error_unless_lost(device.current_pcie_link_gen())?.unwrap_or(0),
            generation_max: ignore_error_unless_lost(device.max_pcie_link_gen())?.unwrap_or(0),
        });
    }
    let throttle_reasons = ignore_error_unless_lost(device.current_throttle_reasons())?;
    reading.throttle_reason =
        throttle_reasons.map(describe_abnormal_throttling).unwrap_or_default();
    let pids = read_pids(device)?;
    reading.can_list_processes = pids.is_some();
    for (pid, is_graphics) in pids.unwrap_or_default() {
        let is_foreign = job_processes.is_foreign(pid);
        if is_foreign && (is_graphics || job_processes.is_desktop_program(pid)) {
            reading.desktop_processes.push(pid);
            continue;
        }
        reading.processes.push(pid);
        reading.foreign_processes.extend(is_foreign.then_some(pid));
    }
    Ok(reading)
}

/// Reads NVML field values. An unavailable field is 0.
fn read_field_values<const N: usize>(
    device: &Device<'_>,
    ids: [u32; N],
) -> Result<[u64; N], NvmlError> {
    let mut numbers = [0; N];
    let samples =
        ignore_error_unless_lost(device.field_values_for(&ids.map(FieldId)))?.unwrap_or_default();
    for (number, sample) in numbers.iter_mut().zip(samples) {
        *number = match ignore_error_unless_lost(sample.and_then(|sample| sample.value))? {
            Some(SampleValue::U32(value)) => value.into(),
            Some(SampleValue::U64(value)) => value,
            Some(_) | None => 0,
        };
    }
    Ok(numbers)
}

/// Turns every error into `None`, except the loss of the GPU. An unsupported query is thus ignored.
fn ignore_error_unless_lost<T>(result: Result<T, NvmlError>) -> Result<Option<T>, NvmlError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(NvmlError::GpuLost) => Err(NvmlError::GpuLost),
        Err(_) => Ok(None),
    }
}

/// Describes abnormal throttling, if any. A power limit is the operator's choice, so it is ignored.
fn describe_abnormal_throttling(reasons: ThrottleReasons) -> String {
    let abnormal_reasons = [
        (ThrottleReasons::HW_THERMAL_SLOWDOWN, "heat"),
        (ThrottleReasons::SW_THERMAL_SLOWDOWN, "heat"),
        (ThrottleReasons::HW_POWER_BRAKE_SLOWDOWN, "the power supply"),
        (ThrottleReasons::HW_SLOWDOWN, "the hardware"),
    ];
    let first_match = abnormal_reasons.into_iter().find(|(reason, _)| reasons.contains(*reason));
    first_match.map_or(String::new(), |(_, cause)| format!("throttled by {cause}"))
}

/// Lists all throttle reasons, for display.
fn format_throttle_reasons(reasons: ThrottleReasons) -> String {
    let names = reasons.iter_names().map(|(name, _)| name.to_ascii_lowercase());
    names.collect::<Vec<_>>().join(" ")
}

fn read_details(device: &Device<'_>, uuid: String, name: &str) -> GpuDetails {
    let corrected_count_result =
        device.total_ecc_errors(MemoryError::Corrected, EccCounter::Volatile);
    GpuDetails {
        uuid,
        parent_uuid: String::new(),
        name: name.to_string(),
        pci_address: device.pci_info().map(|pci| pci.bus_id).unwrap_or_default(),
        minor: device.minor_number().ok(),
        numa_node: device.numa_node_id().ok(),
        is_ecc_enabled: device.is_ecc_enabled().ok().map(|ecc| ecc.currently_enabled),
        corrected_ecc_error_count: corrected_count_result.unwrap_or(0),
        temperature_c: device.temperature(TemperatureSensor::Gpu).unwrap_or(0),
        power_mw: device.power_usage().unwrap_or(0),
        power_limit_mw: device.enforced_power_limit().unwrap_or(0),
        gpu_busy_percent: device.utilization_rates().map(|rates| rates.gpu).unwrap_or(0),
        sm_clock_mhz: device.clock_info(Clock::SM).unwrap_or(0),
        sm_clock_max_mhz: device.max_clock_info(Clock::SM).unwrap_or(0),
        memory_clock_mhz: device.clock_info(Clock::Memory).unwrap_or(0),
        throttle_reasons: device
            .current_throttle_reasons()
            .map(format_throttle_reasons)
            .unwrap_or_default(),
        connections: Vec::new(),
        fabric: gpu_fabric(device),
    }
}

/// Returns each GPU's connections to the other GPUs, by its UUID.
fn read_topology(
    nvml: &Nvml,
    gpus: &[(String, Device<'_>)],
) -> BTreeMap<String, Vec<GpuPeerConnection>> {
    let pci_address_of = |device: &Device<'_>| device.pci_info().map(|pci| pci.bus_id).ok();
    let gpu_addresses: Vec<Option<String>> =
        gpus.iter().map(|(_, gpu)| pci_address_of(gpu)).collect();
    let mut connections_by_uuid = BTreeMap::new();
    for (uuid, gpu) in gpus {
        let links = (0..NVLINKS_MAX).map(|link_index| gpu.link_wrapper_for(link_index));
        let active_links = links.filter(|link| link.is_active().is_ok_and(|is_active| is_active));
        let remote_addresses: Vec<Option<String>> =
            active_links.map(|link| link.remote_pci_info().ok().map(|pci| pci.bus_id)).collect();
        // A link leads either to a GPU, or to a switch that connects all GPUs.
        let is_gpu = |remote: &&Option<String>| remote.is_some() && gpu_addresses.contains(remote);
        let switch_link_count = remote_addresses.iter().filter(|remote| !is_gpu(remote)).count();
        let other_gpus =
            gpus.iter().zip(&gpu_addresses).filter(|((other_uuid, _), _)| other_uuid != uuid);
        let connections = other_gpus.map(|((other_uuid, other_gpu), other_address)| {
            let level = nvml.topology_common_ancestor(gpu, other_gpu).ok();
            let direct_link_count = remote_addresses
                .iter()
                .filter(|remote| remote.is_some() && *remote == other_address)
                .count();
            let nvlink_count =
                u32::try_from(direct_link_count + switch_link_count).unwrap_or(u32::MAX);
            GpuPeerConnection {
                peer_uuid: other_uuid.clone(),
                pci_ancestor: level.map_or("", topology_level_name),
                nvlink_count,
            }
        });
        connections_by_uuid.insert(uuid.clone(), connections.collect());
    }
    connections_by_uuid
}

fn topology_level_name(level: TopologyLevel) -> &'static str {
    match level {
        TopologyLevel::Internal => "board",
        TopologyLevel::Single => "pci-switch",
        TopologyLevel::Multiple => "pci-switches",
        TopologyLevel::HostBridge => "host-bridge",
        TopologyLevel::Node => "numa-node",
        TopologyLevel::System => "system",
    }
}
