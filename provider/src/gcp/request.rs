//! The request that creates an instance.

use super::credentials::SCOPE;
use super::settings::Settings;
use crate::cloud::patch::{objects, remove_nulls, set_default};
use crate::cloud::settings::missing;
use crate::cloud::{self, Json};
use crate::driver::{NewVm, VmKey};
use serde_json::{Value, json};
use yard_core::provision::{Capacity, ProviderError};

const PROTECTED: &[&str] =
    &["/name", "/labels/yard-cluster", "/machineType", "/metadata/items/0", "/disks/0/autoDelete"];

/// The UUID that makes the request idempotent, and by which its operation is found.
pub(super) fn id(key: &VmKey) -> String {
    let hex = cloud::digest(key);
    format!("{}-{}-4{}-8{}-{}", &hex[..8], &hex[8..12], &hex[12..15], &hex[15..18], &hex[18..30])
}

pub(super) fn body(
    vm: &NewVm,
    all: &Settings,
    machine_type: &Value,
) -> Result<Value, ProviderError> {
    let settings = all.vms.of(&vm.pool);
    let zone = all.zone_of(&vm.key);
    let region = all.region_of(&vm.key);
    let common = &settings.common;
    let is_spot = vm.capacity == Capacity::Spot;
    let subnet = settings.subnet.as_ref().ok_or_else(|| missing("subnet", &vm.pool))?;
    let images = format!("projects/{}/global/images", all.project);
    let disk = json!({
        "sourceImage": all.resource(&images, common.image(vm)?),
        "diskSizeGb": common.disk_gib().to_string(),
        "diskType": common.disk_type.as_ref().map(|name| format!("{zone}/diskTypes/{name}")),
        "labels": common.tags(vm),
    });
    let reservation = |name| {
        json!({
            "consumeReservationType": "SPECIFIC_RESERVATION",
            "key": "compute.googleapis.com/reservation-name",
            "values": [name],
        })
    };
    let policy = |name| [all.resource(&format!("{region}/resourcePolicies"), name)];
    let account = |email| json!([{"email": email, "scopes": [SCOPE]}]);
    let mut body = json!({
        "name": vm.key.name,
        "machineType": format!("{zone}/machineTypes/{}", vm.offering.shape),
        "labels": common.tags(vm),
        "metadata": {"items": [{"key": "user-data", "value": *vm.user_data}]},
        "disks": [{"boot": true, "autoDelete": true, "initializeParams": disk}],
        "networkInterfaces": [{
            "subnetwork": all.resource(&format!("{region}/subnetworks"), subnet),
            "nicType": settings.gvnic.then_some("GVNIC"),
            "accessConfigs": common.public_address.then(|| json!([{"type": "ONE_TO_ONE_NAT"}])),
        }],
        "serviceAccounts": common.identity.as_ref().map(account),
        "scheduling": {
            // The cluster takes a stopped VM for dead, so it must stay stopped.
            "automaticRestart": false,
            "provisioningModel": if is_spot { "SPOT" } else { "STANDARD" },
            "instanceTerminationAction": is_spot.then_some("DELETE"),
        },
        "reservationAffinity": common.reservation(vm).map(reservation),
        "resourcePolicies": settings.placement_policy.as_deref().map(policy),
    });
    remove_nulls(&mut body);
    if let Some(patch) = &settings.patch {
        patch.apply(&mut body, PROTECTED)?;
    }
    // Google's guest agent puts the accounts that it creates into groups such as `docker`.
    set_default_metadata(&mut body, "block-project-ssh-keys", !settings.project_ssh_keys);
    set_default_metadata(&mut body, "enable-oslogin", settings.os_login);
    for disk in objects(&mut body, "/disks").filter(|disk| disk["source"].is_null()) {
        set_default(disk, "", "autoDelete", true);
    }
    // These VMs cannot be migrated, while some others must be.
    let gpus = machine_type["accelerators"].items().len() + body["guestAccelerators"].items().len();
    if is_spot || gpus > 0 || settings.placement_policy.is_some() {
        set_default(&mut body, "/scheduling", "onHostMaintenance", "TERMINATE");
    }
    Ok(body)
}

/// Sets a flag in the instance's metadata, unless the operator's patch has set it.
fn set_default_metadata(body: &mut Value, key: &str, value: bool) {
    if let Some(Value::Array(items)) = body.pointer_mut("/metadata/items")
        && items.iter().all(|item| item["key"] != key)
    {
        items.push(json!({"key": key, "value": if value { "TRUE" } else { "FALSE" }}));
    }
}
