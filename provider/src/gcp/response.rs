//! Converts Google's JSON responses into errors, VM states and resources.

use super::disks;
use crate::cloud::image::Hardware;
use crate::cloud::{self, JsonExt};
use crate::driver::{Architecture, VmState};
use serde_json::Value;
use yard_core::provision::{MachineResources, ProviderError, ProviderFailureKind};

/// Classifies an error by Google's error code. An HTTP response has that code in the field
/// `reason`, and a long-running operation in the field `code`. If both are absent, `status` is
/// used. Unknown codes get `default_kind`.
pub(super) fn classify_error(error: &Value, default_kind: ProviderFailureKind) -> ProviderError {
    let first_error = &error["errors"][0];
    let code = first_error["reason"]
        .as_str()
        .or(first_error["code"].as_str())
        .unwrap_or(error["status"].str_or_empty());
    let message = first_error["message"].as_str().unwrap_or(error["message"].str_or_empty());
    let kind = match code {
        // The next two errors have no code of their own, so their message identifies them. The
        // first is not a quota error: a trial account has no GPUs, whatever its quotas are.
        _ if message.contains("in the free tier") => ProviderFailureKind::Invalid,
        _ if message.contains("does not have available resources") => ProviderFailureKind::Capacity,
        _ if code.contains("RESOURCE_POOL_EXHAUSTED") || code.starts_with("IP_SPACE_EXHAUSTED") => {
            ProviderFailureKind::Capacity
        }
        "QUOTA_EXCEEDED" | "quotaExceeded" => ProviderFailureKind::Quota,
        // These come with HTTP status 403, not 429.
        "rateLimitExceeded" | "userRateLimitExceeded" | "RESOURCE_OPERATION_RATE_EXCEEDED" => {
            ProviderFailureKind::Throttled
        }
        // `alreadyExists` is transient so that the call is retried: the retry checks whether the
        // existing VM belongs to this cluster.
        "alreadyExists" | "resourceNotReady" | "RESOURCE_NOT_READY" | "INTERNAL_ERROR" => {
            ProviderFailureKind::Transient
        }
        _ => default_kind,
    };
    ProviderError { kind, message: format!("{code}: {message}").into() }
}

pub(super) fn vm_state(instance: &Value) -> VmState {
    match instance["status"].str_or_empty() {
        // `TERMINATED` means stopped: the instance and its disks exist.
        "TERMINATED" | "STOPPED" => VmState::Stopped {
            was_reclaimed: instance["scheduling"]["provisioningModel"] == "SPOT",
        },
        // Google has no status for a deletion: an instance that is being deleted has the same
        // status as one that is being stopped.
        "STOPPING" | "DEPROVISIONING" => VmState::Deleting,
        // A suspended instance counts as running too, because its processes could resume.
        _ => VmState::Running,
    }
}

/// Corrects `state` with the status of the operation that creates the instance. Only that operation
/// shows whether an absent or stopped instance is still being created, or why its creation failed.
pub(super) fn refine_with_operation(state: VmState, operation: &Value) -> VmState {
    let failure = operation
        .get("error")
        .map(|error_json| classify_error(error_json, ProviderFailureKind::Invalid));
    match failure {
        // An instance that is still being created counts as running.
        _ if operation["status"] != "DONE" => VmState::Running,
        Some(_) if state == VmState::NotFound => {
            VmState::Terminated { was_reclaimed: false, error: failure }
        }
        Some(error) => VmState::Failed(error),
        None => state,
    }
}

/// The hardware of a machine type. Google does not report the architecture of every type.
pub(super) fn hardware(shape: &str, machine_type: &Value) -> Hardware {
    let is_arm_series = matches!(disks::series(shape), "a4x" | "c4a" | "n4a" | "t2a");
    let series_architecture = if is_arm_series { Architecture::Arm } else { Architecture::X86 };
    let architecture = Architecture::parse(machine_type["architecture"].str_or_empty());
    Hardware::new(architecture.unwrap_or(series_architecture), resources(machine_type))
}

pub(super) fn resources(machine_type: &Value) -> MachineResources {
    let accelerator = &machine_type["accelerators"][0];
    let cpu_count = machine_type["guestCpus"].number_or_zero() as u64;
    let memory_mib = machine_type["memoryMb"].number_or_zero() as u64;
    let accelerator_count = accelerator["guestAcceleratorCount"].number_or_zero() as u64;
    let model = accelerator["guestAcceleratorType"].str_or_empty();
    // Count only NVIDIA accelerators: the others are TPUs.
    let gpu_count = if model.starts_with("nvidia") { accelerator_count } else { 0 };
    cloud::machine_resources(cpu_count, memory_mib, gpu_count, &model.replace('-', " "))
}
