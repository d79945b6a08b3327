//! The body of the request that creates a VM with its disk, its NIC and its address.

use super::response::capability;
use super::settings::VmSettings;
use crate::cloud::patch::{objects, remove_nulls, set_default};
use crate::cloud::settings::missing;
use crate::driver::{NewVm, VmKey};
use crate::error::invalid;
use crate::{cloud, text};
use serde_json::{Value, json};
use yard_core::provision::{Capacity, ProviderError};

const PROTECTED: &[&str] = &[
    "/tags/yard-cluster",
    "/location",
    "/zones",
    "/properties/hardwareProfile/vmSize",
    "/properties/osProfile/customData",
    "/properties/priority",
    "/properties/evictionPolicy",
    "/properties/storageProfile/osDisk/deleteOption",
];

/// How the names of a VM's disk, NIC and address begin.
pub(super) fn prefix(key: &VmKey) -> String {
    // They may have 80 characters, including a suffix that Azure adds.
    format!("{}-{}", text::head(&key.name, 40), &cloud::digest(key)[..12])
}

/// The reference to an image, from a URN or an ID.
pub(super) fn image(name: &str) -> Result<Value, ProviderError> {
    let lower = name.to_lowercase();
    Ok(match name.split(':').collect::<Vec<_>>()[..] {
        _ if lower.starts_with("/subscriptions/") => json!({"id": name}),
        _ if lower.starts_with("/communitygalleries/") => json!({"communityGalleryImageId": name}),
        _ if lower.starts_with("/sharedgalleries/") => json!({"sharedGalleryImageId": name}),
        [publisher, offer, sku, version] => {
            json!({"publisher": publisher, "offer": offer, "sku": sku, "version": version})
        }
        _ => {
            return Err(invalid(format!(
                "the image {name:?} is neither PUBLISHER:OFFER:SKU:VERSION nor a resource ID"
            )));
        }
    })
}

pub(super) fn body(
    vm: &NewVm,
    settings: &VmSettings,
    location: &str,
    size: &Value,
) -> Result<Value, ProviderError> {
    let common = &settings.common;
    let spot = (vm.capacity == Capacity::Spot).then_some(());
    if settings.availability_set.is_some()
        && (spot.is_some() || vm.key.zone.is_some() || settings.scale_set.is_some())
    {
        return Err(invalid(
            "`availability_set` cannot be combined with --spot, --zone or `scale_set`; set only \
             `scale_set` for this pool",
        ));
    }
    let has_premium = capability(size, "PremiumIO") == "True";
    let disk_type = if has_premium { "Premium_LRS" } else { "StandardSSD_LRS" };
    let disk = json!({
        "name": format!("{}-os", prefix(&vm.key)),
        "createOption": "FromImage",
        "deleteOption": "Delete",
        "diskSizeGB": common.disk_gib(),
        "managedDisk": {"storageAccountType": common.disk_type.as_deref().unwrap_or(disk_type)},
    });
    let identity = |id: &str| json!({"type": "UserAssigned", "userAssignedIdentities": {id: {}}});
    let reservation = |id| json!({"capacityReservationGroup": {"id": id}});
    let mut body = json!({
        "location": location,
        "zones": vm.key.zone.as_ref().map(|zone| [zone]),
        "tags": common.tags(vm),
        "identity": common.identity.as_deref().map(identity),
        "properties": {
            "hardwareProfile": {"vmSize": size["name"]},
            "storageProfile": {"imageReference": image(common.image(vm)?)?, "osDisk": disk},
            "osProfile": os_profile(vm, settings)?,
            "networkProfile": network_profile(vm, settings, size)?,
            "diagnosticsProfile": {"bootDiagnostics": {"enabled": true}},
            "priority": spot.map(|()| "Spot"),
            "evictionPolicy": spot.map(|()| "Delete"),
            "billingProfile": spot.map(|()| json!({"maxPrice": -1})),
            "capacityReservation": common.reservation(vm).map(reservation),
            "availabilitySet": settings.availability_set,
            "virtualMachineScaleSet": settings.scale_set,
            "proximityPlacementGroup": settings.proximity_placement_group,
        },
    });
    remove_nulls(&mut body);
    if let Some(patch) = &settings.patch {
        patch.apply(&mut body, PROTECTED)?;
    }
    delete_with_vm(&mut body);
    Ok(body)
}

fn os_profile(vm: &NewVm, settings: &VmSettings) -> Result<Value, ProviderError> {
    let key =
        settings.ssh_public_key.as_ref().ok_or_else(|| missing("ssh_public_key", &vm.pool))?;
    let key = json!({"path": "/home/azureuser/.ssh/authorized_keys", "keyData": key});
    Ok(json!({
        "computerName": vm.key.name,
        "adminUsername": "azureuser",
        // Unlike `userData`, this is not served by the metadata service.
        "customData": data_encoding::BASE64.encode(vm.user_data.as_bytes()),
        "linuxConfiguration": {"disablePasswordAuthentication": true, "ssh": {"publicKeys": [key]}},
    }))
}

fn network_profile(
    vm: &NewVm,
    settings: &VmSettings,
    size: &Value,
) -> Result<Value, ProviderError> {
    let prefix = prefix(&vm.key);
    let public = json!({
        "name": format!("{prefix}-ip"),
        "sku": {"name": "Standard"},
        "properties": {"publicIPAllocationMethod": "Static"},
    });
    let address = json!({
        "primary": true,
        "subnet": settings.subnet.as_ref().ok_or_else(|| missing("subnet", &vm.pool))?,
        "publicIPAddressConfiguration": settings.common.public_address.then_some(public),
    });
    let nic = json!({
        "primary": true,
        "enableAcceleratedNetworking": capability(size, "AcceleratedNetworkingEnabled") == "True",
        "ipConfigurations": [{"name": "primary", "properties": address}],
    });
    Ok(json!({
        "networkApiVersion": "2020-11-01",
        "networkInterfaceConfigurations": [{"name": format!("{prefix}-nic"), "properties": nic}],
    }))
}

/// Azure's default is to keep every part of a deleted VM, including those that a patch adds.
fn delete_with_vm(body: &mut Value) {
    let delete = |part: &mut Value, at| set_default(part, at, "deleteOption", "Delete");
    for disk in objects(body, "/properties/storageProfile/dataDisks") {
        if !disk["createOption"].as_str().is_some_and(|it| it.eq_ignore_ascii_case("attach")) {
            delete(disk, "");
        }
    }
    for nic in objects(body, "/properties/networkProfile/networkInterfaceConfigurations") {
        delete(nic, "/properties");
        for address in objects(nic, "/properties/ipConfigurations") {
            delete(address, "/properties/publicIPAddressConfiguration/properties");
        }
    }
}
