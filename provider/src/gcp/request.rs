//! The request that creates a VM on Google Cloud. An operator can change its JSON with a *patch*.

use super::credentials::OAUTH_SCOPE;
use super::settings::Settings;
use crate::cloud::patch::{objects_at, remove_nulls, set_default};
use crate::cloud::settings::missing_setting;
use crate::cloud::{self, JsonExt};
use crate::driver::{NewVm, VmKey};
use serde_json::{Value, json};
use yard_core::provision::{CapacityType, ProviderError};

/// JSON pointers that the operator's patch must not change, because the provider relies on them.
const PROTECTED_POINTERS: &[&str] =
    &["/name", "/labels/yard-cluster", "/machineType", "/metadata/items/0", "/disks/0/autoDelete"];

/// The request ID of a VM's create request, formatted as a UUID. It makes the request idempotent,
/// and identifies the resulting operation.
pub(super) fn request_id(key: &VmKey) -> String {
    let hex = cloud::vm_digest(key);
    format!("{}-{}-4{}-8{}-{}", &hex[..8], &hex[8..12], &hex[12..15], &hex[15..18], &hex[18..30])
}

/// Builds the body of the request that creates `vm`. `machine_type` is Google's description of the
/// VM's shape.
pub(super) fn create_vm_body(
    vm: &NewVm,
    settings: &Settings,
    machine_type: &Value,
) -> Result<Value, ProviderError> {
    let vm_settings = settings.vm_settings.for_pool(&vm.pool);
    let zone_path = settings.zone_path(&vm.key);
    let region_path = settings.region_path(&vm.key);
    let common_settings = &vm_settings.common;
    let is_spot = vm.capacity_type == CapacityType::Spot;
    let subnet = vm_settings.subnet.as_ref().ok_or_else(|| missing_setting("subnet", &vm.pool))?;
    let images_path = format!("projects/{}/global/images", settings.project);
    let disk = json!({
        "sourceImage": settings.resource_path(&images_path, common_settings.image(vm)?),
        "diskSizeGb": common_settings.disk_gib().to_string(),
        "diskType": common_settings.disk_type.as_ref()
            .map(|name| format!("{zone_path}/diskTypes/{name}")),
        "labels": common_settings.all_tags(vm),
    });
    let reservation_json = |name| {
        json!({
            "consumeReservationType": "SPECIFIC_RESERVATION",
            "key": "compute.googleapis.com/reservation-name",
            "values": [name],
        })
    };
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
            "provisioningModel": if is_spot { "SPOT" } else { "STANDARD" },
            "instanceTerminationAction": is_spot.then_some("DELETE"),
        },
        "reservationAffinity": common_settings.reservation(vm).map(reservation_json),
        "resourcePolicies": vm_settings.placement_policy.as_deref().map(policies_json),
    });
    remove_nulls(&mut body);
    if let Some(patch) = &vm_settings.patch {
        patch.apply(&mut body, PROTECTED_POINTERS)?;
    }
    // Unless the operator enables them, turn off project SSH keys and OS Login: Google's guest
    // agent would create accounts for their users in privileged groups such as `docker`.
    set_default_metadata(&mut body, "block-project-ssh-keys", !vm_settings.allows_project_ssh_keys);
    set_default_metadata(&mut body, "enable-oslogin", vm_settings.uses_os_login);
    // New disks, including those that a patch adds, are deleted with the VM.
    for disk in objects_at(&mut body, "/disks").filter(|disk| disk["source"].is_null()) {
        let pointer_to_disk_itself = "";
        set_default(disk, pointer_to_disk_itself, "autoDelete", true);
    }
    // Spot VMs, and VMs with accelerators or a placement policy, cannot be live-migrated, so they
    // must terminate for host maintenance. Other VMs keep Google's default, since some machine
    // types require migration.
    let accelerator_count = machine_type["accelerators"].array_items().len()
        + body["guestAccelerators"].array_items().len();
    if is_spot || accelerator_count > 0 || vm_settings.placement_policy.is_some() {
        set_default(&mut body, "/scheduling", "onHostMaintenance", "TERMINATE");
    }
    Ok(body)
}

/// Sets a flag in the VM's metadata, unless the operator's patch has set it.
fn set_default_metadata(body: &mut Value, key: &str, is_enabled: bool) {
    if let Some(Value::Array(items)) = body.pointer_mut("/metadata/items")
        && items.iter().all(|item| item["key"] != key)
    {
        items.push(json!({"key": key, "value": if is_enabled { "TRUE" } else { "FALSE" }}));
    }
}
