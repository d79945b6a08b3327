//! The body of the request that creates a VM with its disk, its NIC and its address.

use super::response::{hardware, size_capability};
use super::settings::VmSettings;
use crate::cloud::patch::{objects_at, remove_nulls, set_default};
use crate::cloud::settings::missing_setting;
use crate::driver::{NewVm, VmKey};
use crate::error::invalid_request_error;
use crate::{cloud, text};
use serde_json::{Value, json};
use yard_core::provision::{CapacityType, ProviderError};

/// JSON pointers that the operator's patch must not change, because the provider relies on them.
const PROTECTED_POINTERS: &[&str] = &[
    "/tags/yard-cluster",
    "/location",
    "/zones",
    "/properties/hardwareProfile/vmSize",
    "/properties/osProfile/customData",
    "/properties/priority",
    "/properties/evictionPolicy",
    "/properties/storageProfile/osDisk/deleteOption",
];

/// The JSON pointer to a value as a whole.
const ROOT_POINTER: &str = "";

/// The common prefix of the names of a VM's *parts*: its disk, NIC and public address.
pub(super) fn part_name_prefix(key: &VmKey) -> String {
    // A name can have at most 80 characters, including a suffix that Azure adds.
    format!("{}-{}", text::head(&key.name, 40), &cloud::vm_digest(key)[..12])
}

/// The JSON reference to an image that is named by a URN (`PUBLISHER:OFFER:SKU:VERSION`), a
/// resource ID or a gallery image ID.
pub(super) fn image_reference(name: &str) -> Result<Value, ProviderError> {
    let lowercase_name = name.to_lowercase();
    Ok(match name.split(':').collect::<Vec<_>>()[..] {
        _ if lowercase_name.starts_with("/subscriptions/") => json!({"id": name}),
        _ if lowercase_name.starts_with("/communitygalleries/") => {
            json!({"communityGalleryImageId": name})
        }
        _ if lowercase_name.starts_with("/sharedgalleries/") => {
            json!({"sharedGalleryImageId": name})
        }
        [publisher, offer, sku, version] => {
            json!({"publisher": publisher, "offer": offer, "sku": sku, "version": version})
        }
        _ => {
            return Err(invalid_request_error(format!(
                "the image {name:?} is neither PUBLISHER:OFFER:SKU:VERSION nor a resource ID"
            )));
        }
    })
}

/// Builds the body of the request that creates `vm`. `size_entry` is the catalog entry of its
/// shape, which Azure calls a size.
pub(super) fn create_vm_body(
    vm: &NewVm,
    settings: &VmSettings,
    location: &str,
    size_entry: &Value,
) -> Result<Value, ProviderError> {
    let common = &settings.common;
    let is_spot = vm.capacity_type == CapacityType::Spot;
    check_placement(vm, settings)?;
    let image = common.images.select(vm, &hardware(size_entry))?;
    let has_premium_io = size_capability(size_entry, "PremiumIO") == "True";
    let default_disk_type = if has_premium_io { "Premium_LRS" } else { "StandardSSD_LRS" };
    let disk_type = common.disk_type.as_deref().unwrap_or(default_disk_type);
    let disk = json!({
        "name": format!("{}-os", part_name_prefix(&vm.key)),
        "createOption": "FromImage",
        "deleteOption": "Delete",
        "diskSizeGB": common.disk_gib(),
        "managedDisk": {"storageAccountType": disk_type},
    });
    let identity_json =
        |id: &str| json!({"type": "UserAssigned", "userAssignedIdentities": {id: {}}});
    let reservation_json = |id| json!({"capacityReservationGroup": {"id": id}});
    let mut body = json!({
        "location": location,
        "zones": vm.key.zone.as_ref().map(|zone| [zone]),
        "tags": common.all_tags(vm),
        "identity": common.identity.as_deref().map(identity_json),
        "properties": {
            "hardwareProfile": {"vmSize": size_entry["name"]},
            "storageProfile": {
                "imageReference": image_reference(image)?,
                "osDisk": disk,
            },
            "osProfile": os_profile(vm, settings)?,
            "networkProfile": network_profile(vm, settings, size_entry)?,
            "diagnosticsProfile": {"bootDiagnostics": {"enabled": true}},
            "priority": is_spot.then_some("Spot"),
            "evictionPolicy": is_spot.then_some("Delete"),
            // A maximum price of -1 accepts any price up to the on-demand one.
            "billingProfile": is_spot.then(|| json!({"maxPrice": -1})),
            "capacityReservation": common.reservation(vm).map(reservation_json),
            "availabilitySet": settings.availability_set,
            "virtualMachineScaleSet": settings.scale_set,
            "proximityPlacementGroup": settings.proximity_placement_group,
        },
    });
    remove_nulls(&mut body);
    if let Some(patch) = &settings.patch {
        patch.apply(&mut body, PROTECTED_POINTERS)?;
    }
    set_delete_options(&mut body);
    name_data_disks(&mut body, &vm.key);
    Ok(body)
}

/// Fails for the combinations of placement settings that Azure refuses.
fn check_placement(vm: &NewVm, settings: &VmSettings) -> Result<(), ProviderError> {
    let is_spot = vm.capacity_type == CapacityType::Spot;
    if settings.availability_set.is_some()
        && (is_spot || vm.key.zone.is_some() || settings.scale_set.is_some())
    {
        return Err(invalid_request_error(
            "`availability_set` cannot be combined with --spot, --zone or `scale_set`; set only \
             `scale_set` for this pool",
        ));
    }
    if settings.common.reservation(vm).is_some()
        && (settings.availability_set.is_some() || settings.proximity_placement_group.is_some())
    {
        return Err(invalid_request_error(
            "`reservation` cannot be combined with `availability_set` or \
             `proximity_placement_group`; remove them for this pool",
        ));
    }
    Ok(())
}

/// Names the new data disks that a patch adds. Azure's own names lack the prefix by which the
/// driver finds a disk that outlives its VM.
fn name_data_disks(body: &mut Value, key: &VmKey) {
    let prefix = part_name_prefix(key);
    let disks = objects_at(body, "/properties/storageProfile/dataDisks");
    for (index, disk) in disks.filter(|disk| is_new_disk(disk)).enumerate() {
        set_default(disk, ROOT_POINTER, "name", format!("{prefix}-data{index}"));
    }
}

/// Whether a data disk is created with the VM.
fn is_new_disk(disk: &Value) -> bool {
    !disk["createOption"].as_str().unwrap_or_default().eq_ignore_ascii_case("attach")
}

fn os_profile(vm: &NewVm, settings: &VmSettings) -> Result<Value, ProviderError> {
    let public_key = settings
        .ssh_public_key
        .as_ref()
        .ok_or_else(|| missing_setting("ssh_public_key", &vm.pool))?;
    let authorized_key =
        json!({"path": "/home/azureuser/.ssh/authorized_keys", "keyData": public_key});
    Ok(json!({
        "computerName": vm.key.name,
        "adminUsername": "azureuser",
        // The first-boot data contains the join token, so send it as `customData`. Any process on
        // the VM could read Azure's alternative, `userData`, from the metadata service.
        "customData": data_encoding::BASE64.encode(vm.first_boot_data.as_bytes()),
        "linuxConfiguration": {
            "disablePasswordAuthentication": true,
            "ssh": {"publicKeys": [authorized_key]},
        },
    }))
}

fn network_profile(
    vm: &NewVm,
    settings: &VmSettings,
    size_entry: &Value,
) -> Result<Value, ProviderError> {
    let prefix = part_name_prefix(&vm.key);
    let public_ip = json!({
        "name": format!("{prefix}-ip"),
        "sku": {"name": "Standard"},
        "properties": {"publicIPAllocationMethod": "Static"},
    });
    let ip_configuration = json!({
        "primary": true,
        "subnet": settings.subnet.as_ref().ok_or_else(|| missing_setting("subnet", &vm.pool))?,
        "publicIPAddressConfiguration": settings.common.has_public_address.then_some(public_ip),
    });
    let is_accelerated = size_capability(size_entry, "AcceleratedNetworkingEnabled") == "True";
    let nic = json!({
        "primary": true,
        "enableAcceleratedNetworking": is_accelerated,
        "ipConfigurations": [{"name": "primary", "properties": ip_configuration}],
    });
    Ok(json!({
        "networkApiVersion": "2020-11-01",
        "networkInterfaceConfigurations": [{"name": format!("{prefix}-nic"), "properties": nic}],
    }))
}

/// Marks the VM's disks, NICs and addresses, including those that a patch adds, to be deleted with
/// the VM. By default, Azure keeps them.
fn set_delete_options(body: &mut Value) {
    let mark_for_deletion =
        |part: &mut Value, pointer| set_default(part, pointer, "deleteOption", "Delete");
    for disk in objects_at(body, "/properties/storageProfile/dataDisks") {
        // A disk that existed before the VM is kept.
        if is_new_disk(disk) {
            mark_for_deletion(disk, ROOT_POINTER);
        }
    }
    for nic in objects_at(body, "/properties/networkProfile/networkInterfaceConfigurations") {
        mark_for_deletion(nic, "/properties");
        for ip_configuration in objects_at(nic, "/properties/ipConfigurations") {
            mark_for_deletion(
                ip_configuration,
                "/properties/publicIPAddressConfiguration/properties",
            );
        }
    }
}
