//! `yard pool check` on Azure. It makes only read calls.

use super::response::capability;
use super::settings::VmSettings;
use super::{Azure, COMPUTE, NETWORK, request};
use crate::check::{Quota, Report};
use crate::cloud::{Json, base_name};
use crate::driver::NewVm;
use crate::error::invalid;
use serde_json::Value;
use yard_core::provision::{Capacity, PoolCheck, ProviderError};

/// The actions that the provider must be permitted in its resource group.
const ACTIONS: &[&str] = &[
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
/// The further actions that it needs if VMs get public IP addresses.
const PUBLIC_ACTIONS: &[&str] = &[
    "Microsoft.Network/publicIPAddresses/read",
    "Microsoft.Network/publicIPAddresses/write",
    "Microsoft.Network/publicIPAddresses/join/action",
    "Microsoft.Network/publicIPAddresses/delete",
];

impl Azure {
    pub(super) async fn check_pool(&self, pool: &PoolCheck, vms: &[NewVm], report: &mut Report) {
        let settings = self.settings.vms.of(&pool.name);
        let location = &self.settings.location;
        self.settings.vms.check(&pool.pools, report);
        settings.common.check(&vms[0], report);
        self.check_permissions(settings, &vms[0], report).await;
        let image_result = self.check_image(settings, &vms[0], report).await;
        report.require("image", image_result);
        if let Some(subnet) = &settings.subnet {
            report.record("subnet", self.check_subnet(&subnet.id).await);
        }
        let placement_groups =
            [&settings.availability_set, &settings.scale_set, &settings.proximity_placement_group];
        let placement_groups = placement_groups.into_iter().flatten().map(|group| &*group.id);
        for id in placement_groups.chain(settings.common.reservation(&vms[0])) {
            let result = self.in_region(id, COMPUTE).await;
            report.record("placement", result.map(|_| base_name(id).into()));
        }
        let url = self.url(&format!("{}/locations/{location}/usages", self.compute), COMPUTE, &[]);
        let usages =
            report.require("quota", self.pages("listing quotas", url).await).unwrap_or_default();
        for vm in vms {
            let Some(size) = report.require("shape", self.size(&vm.offering.shape).await) else {
                continue;
            };
            report.require("settings", request::body(vm, settings, location, &size));
            check_size(vm, &size, settings, report);
            let quota_names: &[&str] = match vm.capacity {
                Capacity::Spot => &["lowPriorityCores"],
                // The reservation itself counts against the quota.
                Capacity::Reserved if settings.common.reservation(vm).is_some() => &[],
                Capacity::Reserved | Capacity::Dedicated => &["cores", size["family"].text()],
            };
            for usage in &usages {
                let name = usage["name"]["value"].text();
                if quota_names.iter().any(|quota_name| quota_name.eq_ignore_ascii_case(name)) {
                    let limit = usage["limit"].number();
                    let used = Some(usage["currentValue"].number());
                    let per_vm = capability(&size, "vCPUs").number();
                    report.quota(pool, vm, Quota { name, limit, used, per_vm });
                }
            }
        }
    }

    async fn check_permissions(&self, settings: &VmSettings, vm: &NewVm, report: &mut Report) {
        let common = &settings.common;
        let group_actions =
            [ACTIONS, if common.public_address { PUBLIC_ACTIONS } else { &[] }].concat();
        let scopes: [(Option<&str>, &[&str]); 4] = [
            (Some(&self.group), &group_actions),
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
            if let Some(roles) =
                report.require("permissions", self.pages("listing permissions", url).await)
            {
                report.permissions(base_name(scope), required_actions, |action| {
                    roles.iter().any(|role| allows(role, action))
                });
            }
        }
    }

    async fn check_image(
        &self,
        settings: &VmSettings,
        vm: &NewVm,
        report: &mut Report,
    ) -> Result<(), ProviderError> {
        let image_name = settings.common.image(vm)?;
        let image = request::image(image_name)?;
        let region_path = format!("{}/locations/{}", self.compute, self.settings.location);
        let [publisher, offer, sku, version] =
            ["publisher", "offer", "sku", "version"].map(|key| image[key].text());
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
                COMPUTE
            };
            let url = self.url(path.trim_end_matches("/versions/latest"), api_version, &[]);
            self.api.get("getting an image", url).await?;
        } else {
            let path = format!(
                "{region_path}/publishers/{publisher}/artifacttypes/vmimage/offers/{offer}/skus/\
                 {sku}/versions"
            );
            let versions = self.api.get("listing images", self.url(&path, COMPUTE, &[])).await?;
            if !versions
                .items()
                .any(|listed_version| version == "latest" || listed_version["name"] == version)
            {
                return Err(invalid(format!(
                    "no image {image_name}; list them with: az vm image list --all -p {publisher}"
                )));
            }
        }
        report.pass("image", image_name);
        Ok(())
    }

    /// Checks that the subnet exists in the configured region, and returns its description.
    async fn check_subnet(&self, id: &str) -> Result<String, ProviderError> {
        let no_such_subnet = || invalid(format!("there is no subnet {id}"));
        let (network_id, name) = id.rsplit_once("/subnets/").ok_or_else(no_such_subnet)?;
        let network = self.in_region(network_id, NETWORK).await?;
        let mut subnets = network["properties"]["subnets"].items();
        let subnet = subnets.find(|subnet| subnet["name"].text().eq_ignore_ascii_case(name));
        let subnet = &subnet.ok_or_else(no_such_subnet)?["properties"];
        let address_range =
            subnet["addressPrefix"].as_str().unwrap_or(subnet["addressPrefixes"][0].text());
        let with_or_without = if subnet["natGateway"].is_object() { "with" } else { "without" };
        Ok(format!("{name}: {address_range}, {with_or_without} a NAT gateway"))
    }

    /// Gets a resource, and fails unless it is in the configured region.
    async fn in_region(&self, id: &str, api_version: &str) -> Result<Value, ProviderError> {
        let resource = self.api.get("getting a resource", self.url(id, api_version, &[])).await?;
        let resource_region = resource["location"].text();
        let configured_region = &self.settings.location;
        if resource_region.eq_ignore_ascii_case(configured_region) {
            Ok(resource)
        } else {
            Err(invalid(format!(
                "{} is in {resource_region}, but `location` is {configured_region}",
                base_name(id)
            )))
        }
    }
}

/// Checks that a VM size is available in the VM's zone and with its capacity type, and that its
/// InfiniBand is usable.
fn check_size(vm: &NewVm, size: &Value, settings: &VmSettings, report: &mut Report) {
    let shape = &vm.offering.shape;
    let zone = vm.key.zone.as_deref();
    let has_zone =
        |info: &Value| info["zones"].items().any(|listed_zone| listed_zone.as_str() == zone);
    let location = zone.map_or("this region".into(), |zone| format!("zone {zone}"));
    let applies_to_vm = |restriction: &&Value| {
        restriction["type"] == "Location" || has_zone(&restriction["restrictionInfo"])
    };
    if let Some(restriction) = size["restrictions"].items().find(applies_to_vm) {
        report.fail(
            "shape",
            format!("{shape} is restricted in {location}: {}", restriction["reasonCode"].text()),
        );
    } else if zone.is_some() && !size["locationInfo"].items().any(has_zone) {
        let zones = &size["locationInfo"][0]["zones"];
        report
            .fail("shape", format!("{shape} is not offered in {location}; its zones are {zones}"));
    }
    if vm.capacity == Capacity::Spot && capability(size, "LowPriorityCapable") == "False" {
        report.fail("shape", format!("{shape} is not available as a spot VM"));
    }
    if capability(size, "RdmaEnabled") == "True"
        && settings.availability_set.is_none()
        && settings.scale_set.is_none()
    {
        let problem = "InfiniBand connects only the VMs of one `availability_set` or `scale_set`";
        report.warn("placement", format!("{shape}: {problem}; set one"));
    }
}

fn allows(role: &Value, action: &str) -> bool {
    let action = action.to_lowercase();
    // A pattern has at most one wildcard.
    let matches = |pattern: &Value| match pattern.text().to_lowercase().split_once('*') {
        Some((prefix, suffix)) => {
            action.strip_prefix(prefix).is_some_and(|rest| rest.ends_with(suffix))
        }
        None => pattern.text().eq_ignore_ascii_case(&action),
    };
    role["actions"].items().any(matches) && !role["notActions"].items().any(matches)
}

#[cfg(test)]
mod tests {
    #[test]
    fn roles_have_wildcards_and_exceptions() {
        let role = serde_json::json!({"actions": ["*/read", "A/*"], "notActions": ["a/*/delete"]});
        let allowed = ["b/x/read", "a/x/write", "a/x/Delete", "b/x/write"]
            .map(|action| super::allows(&role, action));
        assert_eq!(allowed, [true, true, false, false]);
    }
}
