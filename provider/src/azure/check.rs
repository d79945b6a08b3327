//! `yard pool check` on Azure. It makes only read calls. A *size* is Azure's word for a shape.

use super::response::size_capability;
use super::settings::VmSettings;
use super::{AzureDriver, COMPUTE_API_VERSION, NETWORK_API_VERSION, request};
use crate::check::{CheckReport, Quota};
use crate::cloud::{JsonExt, last_path_segment};
use crate::driver::NewVm;
use crate::error::invalid_request_error;
use serde_json::Value;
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
        settings.common.check_reservation(&sample_vms[0], report);
        self.check_permissions(settings, &sample_vms[0], report).await;
        let image_result = self.check_image(settings, &sample_vms[0], report).await;
        report.value_or_add_failure("image", image_result);
        if let Some(subnet) = &settings.subnet {
            report.add_result("subnet", self.check_subnet(&subnet.id).await);
        }
        let placement_groups =
            [&settings.availability_set, &settings.scale_set, &settings.proximity_placement_group];
        let placement_groups = placement_groups.into_iter().flatten().map(|group| &*group.id);
        for id in placement_groups.chain(settings.common.reservation(&sample_vms[0])) {
            let result = self.get_in_region(id, COMPUTE_API_VERSION).await;
            report.add_result("placement", result.map(|_| last_path_segment(id).into()));
        }
        let url = self.url(
            &format!("{}/locations/{location}/usages", self.compute_path),
            COMPUTE_API_VERSION,
            &[],
        );
        let usages = report
            .value_or_add_failure("quota", self.list_all_pages("listing quotas", url).await)
            .unwrap_or_default();
        for vm in sample_vms {
            let Some(size) =
                report.value_or_add_failure("shape", self.fetch_vm_size(&vm.offering.shape).await)
            else {
                continue;
            };
            report.value_or_add_failure(
                "settings",
                request::create_vm_body(vm, settings, location, &size),
            );
            check_size(vm, &size, settings, report);
            let quota_names: &[&str] = match vm.capacity_type {
                CapacityType::Spot => &["lowPriorityCores"],
                // A reservation already counts against the quota, so its VMs need no more.
                CapacityType::Reserved if settings.common.reservation(vm).is_some() => &[],
                CapacityType::Reserved | CapacityType::Dedicated => {
                    &["cores", size["family"].str_or_empty()]
                }
            };
            for usage in &usages {
                let name = usage["name"]["value"].str_or_empty();
                if quota_names.iter().any(|quota_name| quota_name.eq_ignore_ascii_case(name)) {
                    let limit = usage["limit"].number_or_zero();
                    let used = Some(usage["currentValue"].number_or_zero());
                    let vcpus_per_vm = size_capability(&size, "vCPUs").number_or_zero();
                    report.check_quota(pool, vm, Quota { name, limit, used, per_vm: vcpus_per_vm });
                }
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

    async fn check_image(
        &self,
        settings: &VmSettings,
        vm: &NewVm,
        report: &mut CheckReport,
    ) -> Result<(), ProviderError> {
        let image_name = settings.common.image(vm)?;
        let image = request::image_reference(image_name)?;
        let region_path = format!("{}/locations/{}", self.compute_path, self.settings.location);
        let [publisher, offer, sku, version] =
            ["publisher", "offer", "sku", "version"].map(|key| image[key].str_or_empty());
        // An image without a publisher was given as a resource ID or a gallery image ID.
        if publisher.is_empty() {
            let path = if image["id"].is_string() {
                image_name.into()
            } else {
                format!("{region_path}{image_name}")
            };
            let api_version = if image_name.to_lowercase().contains("galleries/") {
                "2023-07-03"
            } else {
                COMPUTE_API_VERSION
            };
            let url = self.url(path.trim_end_matches("/versions/latest"), api_version, &[]);
            self.api.get("getting an image", url).await?;
        } else {
            let path = format!(
                "{region_path}/publishers/{publisher}/artifacttypes/vmimage/offers/{offer}/skus/\
                 {sku}/versions"
            );
            let versions =
                self.api.get("listing images", self.url(&path, COMPUTE_API_VERSION, &[])).await?;
            if !versions
                .array_items()
                .any(|listed_version| version == "latest" || listed_version["name"] == version)
            {
                return Err(invalid_request_error(format!(
                    "no image {image_name}; list them with: az vm image list --all -p {publisher}"
                )));
            }
        }
        report.add_pass("image", image_name);
        Ok(())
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

/// Checks that a VM size is available in the VM's zone and with its capacity type, and that its
/// InfiniBand is usable.
fn check_size(vm: &NewVm, size: &Value, settings: &VmSettings, report: &mut CheckReport) {
    let shape = &vm.offering.shape;
    let zone = vm.key.zone.as_deref();
    let has_zone =
        |info: &Value| info["zones"].array_items().any(|listed_zone| listed_zone.as_str() == zone);
    let zone_or_region = zone.map_or("this region".into(), |zone| format!("zone {zone}"));
    let applies_to_vm = |restriction: &&Value| {
        restriction["type"] == "Location" || has_zone(&restriction["restrictionInfo"])
    };
    if let Some(restriction) = size["restrictions"].array_items().find(applies_to_vm) {
        report.add_failure(
            "shape",
            format!(
                "{shape} is restricted in {zone_or_region}: {}",
                restriction["reasonCode"].str_or_empty()
            ),
        );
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
