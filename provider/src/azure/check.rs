//! `yard pool check` on Azure. It makes only read calls. A *size* is Azure's word for a shape.

use super::image::check_image_for_size;
use super::response::{hardware, size_capability};
use super::settings::VmSettings;
use super::subscription::{describe_restriction, find_restriction};
use super::{AzureDriver, COMPUTE_API_VERSION, NETWORK_API_VERSION, request};
use crate::check::{CheckReport, Quota, ReservedVms};
use crate::cloud::{JsonExt, last_path_segment};
use crate::driver::NewVm;
use crate::error::invalid_request_error;
use serde_json::Value;
use std::collections::BTreeMap;
use yard_core::provision::{CapacityType, PoolCheck, ProviderError};

/// The actions that the provider needs permission for in its resource group.
const REQUIRED_ACTIONS: &[&str] = &[
    "Microsoft.Compute/virtualMachines/write",
    "Microsoft.Compute/virtualMachines/delete",
    "Microsoft.Compute/virtualMachines/restart/action",
    "Microsoft.Compute/virtualMachines/retrieveBootDiagnosticsData/action",
    "Microsoft.Compute/disks/read",
    "Microsoft.Compute/disks/write",
    "Microsoft.Compute/disks/delete",
    "Microsoft.Network/networkInterfaces/read",
    "Microsoft.Network/networkInterfaces/write",
    "Microsoft.Network/networkInterfaces/join/action",
    "Microsoft.Network/networkInterfaces/delete",
    "Microsoft.Resources/subscriptions/resourceGroups/resources/read",
];
/// The additional actions that the provider needs if VMs get public IP addresses.
const PUBLIC_ADDRESS_ACTIONS: &[&str] = &[
    "Microsoft.Network/publicIPAddresses/read",
    "Microsoft.Network/publicIPAddresses/write",
    "Microsoft.Network/publicIPAddresses/join/action",
    "Microsoft.Network/publicIPAddresses/delete",
];

impl AzureDriver {
    /// Checks a pool. `sample_vms` has one VM for each offering, and is not empty. None of them is
    /// created.
    pub(super) async fn check_pool(
        &self,
        pool: &PoolCheck,
        sample_vms: &[NewVm],
        report: &mut CheckReport,
    ) {
        let settings = self.settings.vm_settings.for_pool(&pool.name);
        let location = &self.settings.location;
        self.settings.vm_settings.check_pool_names(&pool.provider_pool_names, report);
        // The first offering has the pool's own capacity type, rather than its fallback type.
        let first_vm = &sample_vms[0];
        settings.common.check_reservation_setting(first_vm, report);
        self.check_permissions(settings, first_vm, report).await;
        if sample_vms.iter().any(|vm| vm.capacity_type == CapacityType::Spot) {
            self.check_spot_is_offered(report).await;
        }
        if let Some(subnet) = &settings.subnet {
            report.add_result("subnet", self.check_subnet(&subnet.id).await);
        }
        let placement_groups =
            [&settings.availability_set, &settings.scale_set, &settings.proximity_placement_group];
        let placement_groups = placement_groups.into_iter().flatten().map(|group| &*group.id);
        for id in placement_groups {
            let result = self.get_in_region(id, COMPUTE_API_VERSION).await;
            report.add_result("placement", result.map(|_| last_path_segment(id).into()));
        }
        if let Some(group_id) = settings.common.reservation(first_vm) {
            self.check_reservation_group(pool, sample_vms, group_id, report).await;
        }
        let url = self.url(
            &format!("{}/locations/{location}/usages", self.compute_path),
            COMPUTE_API_VERSION,
            &[],
        );
        let usages = report
            .value_or_add_failure("quota", self.list_all_pages("listing quotas", url).await)
            .unwrap_or_default();
        let mut images = BTreeMap::new();
        for vm in sample_vms {
            let Some(size) =
                report.value_or_add_failure("shape", self.fetch_vm_size(&vm.offering.shape).await)
            else {
                continue;
            };
            let body = request::create_vm_body(vm, settings, location, &size);
            if let Some(body) = report.value_or_add_failure("settings", body) {
                report.add_pass("disk", describe_disks(vm, &size, &body));
            }
            let image_name = settings.common.images.select(vm, &hardware(&size));
            if let Some(image_name) = report.value_or_add_failure("image", image_name) {
                if !images.contains_key(image_name) {
                    let image = self.fetch_image(image_name).await;
                    images.insert(image_name, report.value_or_add_failure("image", image));
                }
                if let Some(image) = &images[image_name] {
                    check_image_for_size(vm, &size, image_name, image, report);
                }
            }
            check_size(vm, &size, settings, report);
            // A reservation already counts against the quota, so its VMs need no more.
            if settings.common.reservation(vm).is_none() {
                check_quotas(pool, vm, &size, &usages, report);
            }
        }
    }

    /// Checks that a capacity reservation group has a reservation for each size and zone.
    async fn check_reservation_group(
        &self,
        pool: &PoolCheck,
        sample_vms: &[NewVm],
        group_id: &str,
        report: &mut CheckReport,
    ) {
        let group = self.get_in_region(group_id, COMPUTE_API_VERSION).await;
        if report.value_or_add_failure("reservation", group).is_none() {
            return;
        }
        let url = self.url(&format!("{group_id}/capacityReservations"), COMPUTE_API_VERSION, &[]);
        let reservations = match self.list_all_pages("listing reservations", url).await {
            Ok(reservations) => reservations,
            Err(error) => {
                return report
                    .add_warning("reservation", format!("not checked: {}", error.message));
            }
        };
        let name = last_path_segment(group_id);
        for vm in sample_vms.iter().filter(|vm| vm.capacity_type == CapacityType::Reserved) {
            let shape = &*vm.offering.shape;
            let zone = vm.key.zone.as_deref();
            let matching_reservation = reservations.iter().find(|reservation| {
                reservation["sku"]["name"].str_or_empty().eq_ignore_ascii_case(shape)
                    && reservation["zones"][0].as_str() == zone
            });
            if let Some(reservation) = matching_reservation {
                let count = reservation["sku"]["capacity"].number_or_zero() as u32;
                report.check_reserved_vms(pool, vm, ReservedVms { name, shape, count });
            } else {
                let place = zone.map_or("without a zone".into(), |zone| format!("in zone {zone}"));
                let problem = format!("{name} reserves no {shape} {place}");
                report.add_failure("reservation", format!("{problem}; correct --shape or --zone"));
            }
        }
    }

    async fn check_permissions(&self, settings: &VmSettings, vm: &NewVm, report: &mut CheckReport) {
        let common = &settings.common;
        let resource_group_actions = [
            REQUIRED_ACTIONS,
            if common.has_public_address { PUBLIC_ADDRESS_ACTIONS } else { &[] },
        ]
        .concat();
        let scopes: [(Option<&str>, &[&str]); 4] = [
            (Some(&self.resource_group_id), &resource_group_actions),
            (
                settings.subnet.as_ref().map(|subnet| &*subnet.id),
                &["Microsoft.Network/virtualNetworks/subnets/join/action"],
            ),
            (
                common.identity.as_deref(),
                &["Microsoft.ManagedIdentity/userAssignedIdentities/assign/action"],
            ),
            (
                common.reservation(vm),
                &["Microsoft.Compute/capacityReservationGroups/deploy/action"],
            ),
        ];
        for (scope, required_actions) in scopes {
            let Some(scope) = scope else { continue };
            let url = self.url(
                &format!("{scope}/providers/Microsoft.Authorization/permissions"),
                "2022-04-01",
                &[],
            );
            if let Some(roles) = report.value_or_add_failure(
                "permissions",
                self.list_all_pages("listing permissions", url).await,
            ) {
                report.check_permissions(last_path_segment(scope), required_actions, |action| {
                    roles.iter().any(|role| role_allows(role, action))
                });
            }
        }
    }

    /// Checks that the subnet exists in the configured region, and returns its description.
    async fn check_subnet(&self, id: &str) -> Result<String, ProviderError> {
        let no_such_subnet = || invalid_request_error(format!("there is no subnet {id}"));
        let (network_id, name) = id.rsplit_once("/subnets/").ok_or_else(no_such_subnet)?;
        let network = self.get_in_region(network_id, NETWORK_API_VERSION).await?;
        let mut subnets = network["properties"]["subnets"].array_items();
        let subnet =
            subnets.find(|subnet| subnet["name"].str_or_empty().eq_ignore_ascii_case(name));
        let subnet = &subnet.ok_or_else(no_such_subnet)?["properties"];
        let address_range =
            subnet["addressPrefix"].as_str().unwrap_or(subnet["addressPrefixes"][0].str_or_empty());
        let with_or_without = if subnet["natGateway"].is_object() { "with" } else { "without" };
        Ok(format!("{name}: {address_range}, {with_or_without} a NAT gateway"))
    }

    /// Gets a resource, and fails unless it is in the configured region.
    async fn get_in_region(&self, id: &str, api_version: &str) -> Result<Value, ProviderError> {
        let resource = self.api.get("getting a resource", self.url(id, api_version, &[])).await?;
        let resource_region = resource["location"].str_or_empty();
        let configured_region = &self.settings.location;
        if resource_region.eq_ignore_ascii_case(configured_region) {
            Ok(resource)
        } else {
            Err(invalid_request_error(format!(
                "{} is in {resource_region}, but `location` is {configured_region}",
                last_path_segment(id)
            )))
        }
    }
}

fn check_quotas(
    pool: &PoolCheck,
    vm: &NewVm,
    size: &Value,
    usages: &[Value],
    report: &mut CheckReport,
) {
    let quota_names: &[&str] = match vm.capacity_type {
        CapacityType::Spot => &["lowPriorityCores"],
        CapacityType::Reserved | CapacityType::Dedicated => {
            &["cores", size["family"].str_or_empty()]
        }
    };
    for usage in usages {
        let name = usage["name"]["value"].str_or_empty();
        if quota_names.iter().any(|quota_name| quota_name.eq_ignore_ascii_case(name)) {
            let limit = usage["limit"].number_or_zero();
            let used = Some(usage["currentValue"].number_or_zero());
            let per_vm = size_capability(size, "vCPUs").number_or_zero();
            report.check_quota(pool, vm, Quota { name, limit, used, per_vm });
        }
    }
}

/// Describes the OS disk of a create request, and the local disks of the VM's size.
fn describe_disks(vm: &NewVm, size: &Value, body: &Value) -> String {
    let os_disk = &body["properties"]["storageProfile"]["osDisk"];
    let gib_of = |capability| size_capability(size, capability).number_or_zero() as u64 >> 10;
    format!(
        "{}: {} GiB {}; local NVMe: {} GiB; temporary disk: {} GiB",
        vm.offering.shape,
        os_disk["diskSizeGB"].number_or_zero(),
        os_disk["managedDisk"]["storageAccountType"].str_or_empty(),
        gib_of("NvmeDiskSizeInMiB"),
        gib_of("MaxResourceVolumeMB")
    )
}

/// Checks that a VM size is available in the VM's zone and with its capacity type, and that its
/// InfiniBand is usable.
fn check_size(vm: &NewVm, size: &Value, settings: &VmSettings, report: &mut CheckReport) {
    let shape = &vm.offering.shape;
    let zone = vm.key.zone.as_deref();
    let has_zone =
        |info: &Value| info["zones"].array_items().any(|listed_zone| listed_zone.as_str() == zone);
    let zone_or_region = zone.map_or("this region".into(), |zone| format!("zone {zone}"));
    if let Some(restriction) = find_restriction(vm, size) {
        report.add_failure("shape", describe_restriction(vm, restriction));
    } else if zone.is_some() && !size["locationInfo"].array_items().any(has_zone) {
        let zones = &size["locationInfo"][0]["zones"];
        report.add_failure(
            "shape",
            format!("{shape} is not offered in {zone_or_region}; its zones are {zones}"),
        );
    }
    if vm.capacity_type == CapacityType::Spot
        && size_capability(size, "LowPriorityCapable") == "False"
    {
        report.add_failure("shape", format!("{shape} is not available as a spot VM"));
    }
    if size_capability(size, "RdmaEnabled") == "True"
        && settings.availability_set.is_none()
        && settings.scale_set.is_none()
    {
        let problem = "InfiniBand connects only the VMs of one `availability_set` or `scale_set`";
        report.add_warning("placement", format!("{shape}: {problem}; set one"));
    }
}

fn role_allows(role: &Value, action: &str) -> bool {
    let action = action.to_lowercase();
    // A pattern has at most one wildcard.
    let matches_action =
        |pattern: &Value| match pattern.str_or_empty().to_lowercase().split_once('*') {
            Some((prefix, suffix)) => {
                action.strip_prefix(prefix).is_some_and(|rest| rest.ends_with(suffix))
            }
            None => pattern.str_or_empty().eq_ignore_ascii_case(&action),
        };
    role["actions"].array_items().any(matches_action)
        && !role["notActions"].array_items().any(matches_action)
}

#[cfg(test)]
mod tests {
    #[test]
    fn role_matching_honors_wildcards_and_excluded_actions() {
        let role = serde_json::json!({"actions": ["*/read", "A/*"], "notActions": ["a/*/delete"]});
        let verdicts = ["b/x/read", "a/x/write", "a/x/Delete", "b/x/write"]
            .map(|action| super::role_allows(&role, action));
        assert_eq!(verdicts, [true, true, false, false]);
    }
}
