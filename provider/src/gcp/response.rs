//! What Google's errors, states and machine types mean.

use crate::cloud::{self, Json};
use crate::driver::VmState;
use serde_json::Value;
use yard_core::provision::{ErrorKind, ProviderError, Resources};

/// The error of a response, which has a `reason`, or of an operation, which has a `code`.
pub(super) fn error(error: &Value, default: ErrorKind) -> ProviderError {
    let first = &error["errors"][0];
    let code =
        first["reason"].as_str().or(first["code"].as_str()).unwrap_or(error["status"].text());
    let kind = match code {
        _ if code.contains("RESOURCE_POOL_EXHAUSTED") || code.starts_with("IP_SPACE_EXHAUSTED") => {
            ErrorKind::Capacity
        }
        "QUOTA_EXCEEDED" | "quotaExceeded" => ErrorKind::Quota,
        // These have the status 403.
        "rateLimitExceeded" | "userRateLimitExceeded" | "RESOURCE_OPERATION_RATE_EXCEEDED" => {
            ErrorKind::Throttled
        }
        // After `alreadyExists`, the retry finds out whose VM it is.
        "alreadyExists" | "resourceNotReady" | "RESOURCE_NOT_READY" | "INTERNAL_ERROR" => {
            ErrorKind::Transient
        }
        _ => default,
    };
    let message = first["message"].as_str().unwrap_or(error["message"].text());
    ProviderError { kind, message: format!("{code}: {message}").into() }
}

pub(super) fn state(instance: &Value) -> VmState {
    match instance["status"].text() {
        // `TERMINATED` means stopped: the instance and its disks exist.
        "TERMINATED" | "STOPPED" => {
            VmState::Stopped { reclaimed: instance["scheduling"]["provisioningModel"] == "SPOT" }
        }
        "STOPPING" | "DEPROVISIONING" => VmState::Deleting,
        // A suspended instance would resume its processes.
        _ => VmState::Running,
    }
}

/// Refines the state of an instance that does not run with the operation that created it.
pub(super) fn with_operation(state: VmState, operation: &Value) -> VmState {
    let failure = operation.get("error").map(|it| error(it, ErrorKind::Invalid));
    match failure {
        _ if operation["status"] != "DONE" => VmState::Running,
        Some(_) if state == VmState::NotFound => {
            VmState::Terminated { reclaimed: false, error: failure }
        }
        Some(error) => VmState::Failed(error),
        None => state,
    }
}

pub(super) fn resources(machine_type: &Value) -> Resources {
    let gpus = &machine_type["accelerators"][0];
    let numbers =
        [&machine_type["guestCpus"], &machine_type["memoryMb"], &gpus["guestAcceleratorCount"]];
    let [cpus, memory_mib, count] = numbers.map(|it| it.number() as u64);
    let model = gpus["guestAcceleratorType"].text();
    // The other accelerators are TPUs.
    let count = if model.starts_with("nvidia") { count } else { 0 };
    cloud::resources(cpus, memory_mib, count, &model.replace('-', " "))
}
