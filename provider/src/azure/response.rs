//! What Azure's errors, VM states and sizes mean.

use crate::cloud::{self, Json};
use crate::driver::VmState;
use serde_json::Value;
use yard_core::provision::{ErrorKind, ProviderError, Resources};

pub(super) fn error(error: &Value, default: ErrorKind) -> ProviderError {
    // In an instance view, the code is `ProvisioningState/failed/CODE`.
    let code = cloud::base_name(error["code"].text());
    let message = error["message"].text();
    let kind = match code {
        _ if default == ErrorKind::Throttled => default,
        "AllocationFailed"
        | "ZonalAllocationFailed"
        | "OverconstrainedAllocationRequest"
        | "OverconstrainedZonalAllocationRequest"
        | "SkuNotAvailable"
        | "SpotPriceGreaterThanProvidedMaxPrice"
        | "InsufficientSubnetSize"
        | "SubnetIsFull" => ErrorKind::Capacity,
        "QuotaExceeded" | "PublicIPCountLimitReached" => ErrorKind::Quota,
        "OperationNotAllowed" if message.to_lowercase().contains("quota") => ErrorKind::Quota,
        // The first two mean that an earlier request created the VM. The retry will find it.
        "PreconditionFailed"
        | "PropertyChangeNotAllowed"
        | "Conflict"
        | "OperationPreempted"
        | "AnotherOperationInProgress"
        | "NicReservedForAnotherVm"
        | "InternalExecutionError"
        | "RetryableError" => ErrorKind::Transient,
        _ => default,
    };
    ProviderError { kind, message: format!("{code}: {message}").into() }
}

/// The state of a VM. An entry of a list has no instance view, and so no power state.
pub(super) fn state(vm: &Value) -> VmState {
    let vm = &vm["properties"];
    let status = |prefix| {
        vm["instanceView"]["statuses"].items().find(|it| it["code"].text().starts_with(prefix))
    };
    let power = status("PowerState/").map_or("", |it| cloud::base_name(it["code"].text()));
    match (vm["provisioningState"].text(), power) {
        ("Deleting", _) => VmState::Deleting,
        // A new VM is briefly shown as stopped. A failed update does not stop a VM.
        ("Creating", _) | (_, "running") => VmState::Running,
        ("Failed" | "Canceled", _) => {
            let status = status("ProvisioningState/").unwrap_or(&Value::Null);
            VmState::Failed(error(status, ErrorKind::Invalid))
        }
        (_, "stopped") => VmState::Stopped { reclaimed: false },
        (_, "deallocated") => VmState::Stopped { reclaimed: vm["priority"] == "Spot" },
        _ => VmState::Running,
    }
}

pub(super) fn capability<'a>(size: &'a Value, name: &str) -> &'a Value {
    size["capabilities"]
        .items()
        .find(|it| it["name"] == name)
        .map_or(&Value::Null, |it| &it["value"])
}

pub(super) fn resources(size: &Value) -> Resources {
    let number = |name| capability(size, name).number();
    let cpus = Some(number("vCPUsAvailable")).filter(|it| *it > 0.0).unwrap_or(number("vCPUs"));
    let memory_mib = (number("MemoryGB") * 1024.0) as u64;
    cloud::resources(cpus as u64, memory_mib, number("GPUs") as u64, gpu_model(size["name"].text()))
}

/// The catalogue has no GPU models, but the names of all recent sizes contain one.
fn gpu_model(size: &str) -> &str {
    match size.split('_').collect::<Vec<_>>()[..] {
        [_, _, .., model, _] => model,
        [_, "ND96asr", "v4"] => "A100",
        [_, "ND40rs", "v2"] => "V100",
        [_, series, "v3"] if series.starts_with("NC") => "V100",
        _ => "unknown",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_a_vm_without_power_is_stopped() {
        for (last, power, expected) in [
            ("Creating", "stopped", VmState::Running),
            ("Failed", "running", VmState::Running),
            ("Updating", "stopping", VmState::Running),
            ("Deleting", "running", VmState::Deleting),
            ("Succeeded", "stopped", VmState::Stopped { reclaimed: false }),
            ("Succeeded", "deallocated", VmState::Stopped { reclaimed: true }),
        ] {
            let view = json!({"statuses": [{"code": format!("PowerState/{power}")}]});
            let vm = json!({"provisioningState": last, "priority": "Spot", "instanceView": view});
            assert_eq!(state(&json!({"properties": vm})), expected);
        }
    }

    #[test]
    fn gpu_models_come_from_the_name() {
        let sizes = ["ND96isr_H100_v5", "ND128isr_NDR_GB200_v6", "NC24rs_v3", "ND96asr_v4", "NV6"];
        let models = sizes.map(|size| gpu_model(&format!("Standard_{size}")).to_string());
        assert_eq!(models, ["H100", "GB200", "V100", "A100", "unknown"]);
    }
}
