//! The request that creates a VM on Google Cloud. An operator can change its JSON with a *patch*.

use super::credentials::OAUTH_SCOPE;
use super::reservation::{ReservationName, is_reservation_bound};
use super::settings::Settings;
use super::{disks, response};
use crate::cloud::patch::{objects_at, remove_nulls, set_default};
use crate::cloud::settings::missing_setting;
use crate::cloud::{self, JsonExt};
use crate::driver::{NewVm, VmKey};
use serde_json::{Value, json};
use yard_core::provision::{CapacityType, ProviderError};

/// JSON pointers that the operator's patch must not change, because the provider relies on them.
const PROTECTED_POINTERS: &[&str] =
    &["/name", "/labels/yard-cluster", "/machineType", "/metadata/items/0", "/disks/0/autoDelete"];

/// The metadata key from which the agent reads the VM's preemption notice period, in seconds.
const NOTICE_METADATA_KEY: &str = "yard-preemption-notice-seconds";

/// The request ID of a VM's create request, formatted as a UUID. It makes the request idempotent,
/// and identifies the resulting operation.
pub(super) fn request_id(key: &VmKey) -> String {
    let hex = cloud::vm_digest(key);
    format!("{}-{}-4{}-8{}-{}", &hex[..8], &hex[8..12], &hex[12..15], &hex[15..18], &hex[18..30])
}

/// Builds the body of the request that creates `vm`. `machine_type` and `reservation` are Google's
/// descriptions of the VM's shape and reservation. `reservation` is `None` if the VM has none, or
/// if its description could not be read.
pub(super) fn create_vm_body(
    vm: &NewVm,
    settings: &Settings,
    machine_type: &Value,
    reservation: Option<&Value>,
) -> Result<Value, ProviderError> {
    let vm_settings = settings.vm_settings.for_pool(&vm.pool);
    let zone_path = settings.zone_path(&vm.key);
    let region_path = settings.region_path(&vm.key);
    let common_settings = &vm_settings.common;
    let provisioning_model = provisioning_model(vm, settings, reservation);
    let is_standard = provisioning_model == "STANDARD";
    let notice_seconds = vm_settings.preemption_notice_ms / 1_000;
    let subnet = vm_settings.subnet.as_ref().ok_or_else(|| missing_setting("subnet", &vm.pool))?;
    let disk = boot_disk(vm, settings, machine_type)?;
    let policies_json =
        |name| [settings.resource_path(&format!("{region_path}/resourcePolicies"), name)];
    let service_accounts_json = |email| json!([{"email": email, "scopes": [OAUTH_SCOPE]}]);
    let mut body = json!({
        "name": vm.key.name,
        "machineType": format!("{zone_path}/machineTypes/{}", vm.offering.shape),
        "labels": common_settings.all_tags(vm),
        "metadata": {"items": [{"key": "user-data", "value": *vm.first_boot_data}]},
        "disks": [{"boot": true, "autoDelete": true, "initializeParams": disk}],
        "networkInterfaces": [{
            "subnetwork": settings.resource_path(&format!("{region_path}/subnetworks"), subnet),
            "nicType": vm_settings.uses_gvnic.then_some("GVNIC"),
            "accessConfigs": common_settings.has_public_address
                .then(|| json!([{"type": "ONE_TO_ONE_NAT"}])),
        }],
        "serviceAccounts": common_settings.identity.as_ref().map(service_accounts_json),
        "scheduling": {
            // The cluster treats a stopped VM as dead, so the VM must stay stopped.
            "automaticRestart": false,
            "provisioningModel": provisioning_model,
            "instanceTerminationAction": (!is_standard).then_some("DELETE"),
            "preemptionNoticeDuration": (provisioning_model == "SPOT" && notice_seconds > 0)
                .then(|| json!({"seconds": notice_seconds.to_string()})),
        },
        "reservationAffinity": common_settings.reservation(vm).map(reservation_affinity),
        "resourcePolicies": vm_settings.placement_policy.as_deref().map(policies_json),
    });
    remove_nulls(&mut body);
    if let Some(patch) = &vm_settings.patch {
        patch.apply(&mut body, PROTECTED_POINTERS)?;
    }
    let ssd_count = vm_settings.local_ssd_count;
    disks::add_local_ssds(&mut body, &zone_path, ssd_count, machine_type, reservation);
    // Unless the operator enables them, turn off project SSH keys and OS Login: Google's guest
    // agent would create accounts for their users in privileged groups such as `docker`.
    set_default_metadata(&mut body, "block-project-ssh-keys", !vm_settings.allows_project_ssh_keys);
    set_default_metadata(&mut body, "enable-oslogin", vm_settings.uses_os_login);
    publish_preemption_notice(&mut body);
    // New disks, including those that a patch adds, are deleted with the VM.
    for disk in objects_at(&mut body, "/disks").filter(|disk| disk["source"].is_null()) {
        let pointer_to_disk_itself = "";
        set_default(disk, pointer_to_disk_itself, "autoDelete", true);
    }
    // Only standard VMs without accelerators or a placement policy can be live-migrated. All others
    // must be terminated for host maintenance. A VM that can be migrated keeps Google's default,
    // since some machine types require migration.
    let accelerator_count = machine_type["accelerators"].array_items().len()
        + body["guestAccelerators"].array_items().len();
    if !is_standard || accelerator_count > 0 || vm_settings.placement_policy.is_some() {
        set_default(&mut body, "/scheduling", "onHostMaintenance", "TERMINATE");
    }
    Ok(body)
}

fn provisioning_model(
    vm: &NewVm,
    settings: &Settings,
    reservation: Option<&Value>,
) -> &'static str {
    let is_reserved = settings.vm_settings.for_pool(&vm.pool).common.reservation(vm).is_some();
    if vm.capacity_type == CapacityType::Spot {
        "SPOT"
    } else if is_reserved && is_reservation_bound(&vm.offering.shape, reservation) {
        "RESERVATION_BOUND"
    } else {
        "STANDARD"
    }
}

fn reservation_affinity(name: &str) -> Value {
    json!({
        "consumeReservationType": "SPECIFIC_RESERVATION",
        "key": "compute.googleapis.com/reservation-name",
        "values": [ReservationName::parse(name).affinity_value()],
    })
}

/// The `initializeParams` of the boot disk.
fn boot_disk(
    vm: &NewVm,
    settings: &Settings,
    machine_type: &Value,
) -> Result<Value, ProviderError> {
    let vm_settings = settings.vm_settings.for_pool(&vm.pool);
    let common_settings = &vm_settings.common;
    let shape = &vm.offering.shape;
    let image = common_settings.images.select(vm, &response::hardware(shape, machine_type))?;
    let images_path = format!("projects/{}/global/images", settings.project);
    let disk_type = disks::boot_disk_type(shape, vm_settings);
    let performance = disks::boot_disk_performance(disk_type, vm_settings)?;
    Ok(json!({
        "sourceImage": settings.resource_path(&images_path, image),
        "diskSizeGb": common_settings.disk_gib().to_string(),
        "diskType": format!("{}/diskTypes/{disk_type}", settings.zone_path(&vm.key)),
        "provisionedThroughput": performance.throughput_mib.map(|mib| mib.to_string()),
        "provisionedIops": performance.iops.map(|iops| iops.to_string()),
        "labels": common_settings.all_tags(vm),
    }))
}

/// Copies the notice period, which a patch may have set, to the VM's metadata. The notice itself
/// does not say when the shutdown begins.
fn publish_preemption_notice(body: &mut Value) {
    let seconds = body["scheduling"]["preemptionNoticeDuration"]["seconds"].number_or_zero() as u64;
    if let Some(Value::Array(items)) = body.pointer_mut("/metadata/items")
        && seconds > 0
    {
        items.push(json!({"key": NOTICE_METADATA_KEY, "value": seconds.to_string()}));
    }
}

/// Sets a flag in the VM's metadata, unless the operator's patch has set it.
fn set_default_metadata(body: &mut Value, key: &str, is_enabled: bool) {
    if let Some(Value::Array(items)) = body.pointer_mut("/metadata/items")
        && items.iter().all(|item| item["key"] != key)
    {
        items.push(json!({"key": key, "value": if is_enabled { "TRUE" } else { "FALSE" }}));
    }
}
