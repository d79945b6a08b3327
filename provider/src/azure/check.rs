//! `yard pool check` on Azure. It only reads.

use super::response::capability;
use super::settings::VmSettings;
use super::{Azure, COMPUTE, NETWORK, request};
use crate::check::{Quota, Report};
use crate::cloud::{Json, base_name};
use crate::driver::NewVm;
use crate::error::invalid;
use serde_json::Value;
use yard_core::provision::{Capacity, PoolCheck, ProviderError};

/// What the provider does in its resource group.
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
        let checked = self.check_image(settings, &vms[0], report).await;
        report.require("image", checked);
        if let Some(subnet) = &settings.subnet {
            report.record("subnet", self.check_subnet(&subnet.id).await);
        }
        let groups =
            [&settings.availability_set, &settings.scale_set, &settings.proximity_placement_group];
        let groups = groups.into_iter().flatten().map(|group| &*group.id);
        for id in groups.chain(settings.common.reservation(&vms[0])) {
            report.record(
                "placement",
                self.in_region(id, COMPUTE).await.map(|_| base_name(id).into()),
            );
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
            let names: &[&str] = match vm.capacity {
                Capacity::Spot => &["lowPriorityCores"],
                // The reservation itself counts against the quota.
                Capacity::Reserved if settings.common.reservation(vm).is_some() => &[],
                Capacity::Reserved | Capacity::Dedicated => &["cores", size["family"].text()],
            };
            for usage in &usages {
                let name = usage["name"]["value"].text();
                if names.iter().any(|one| one.eq_ignore_ascii_case(name)) {
                    let limit = usage["limit"].number();
                    let used = Some(usage["currentValue"].number());
                    report.quota(
                        pool,
                        vm,
                        Quota { name, limit, used, per_vm: capability(&size, "vCPUs").number() },
                    );
                }
            }
        }
    }

    async fn check_permissions(&self, settings: &VmSettings, vm: &NewVm, report: &mut Report) {
        let common = &settings.common;
        let own = [ACTIONS, if common.public_address { PUBLIC_ACTIONS } else { &[] }].concat();
        let scopes: [(Option<&str>, &[&str]); 4] = [
            (Some(&self.group), &own),
            (
                settings.subnet.as_ref().map(|it| &*it.id),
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
        for (scope, needed) in scopes {
            let Some(scope) = scope else { continue };
            let url = self.url(
                &format!("{scope}/providers/Microsoft.Authorization/permissions"),
                "2022-04-01",
                &[],
            );
            if let Some(roles) =
                report.require("permissions", self.pages("listing permissions", url).await)
            {
                report.permissions(base_name(scope), needed, |action| {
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
        let name = settings.common.image(vm)?;
        let image = request::image(name)?;
        let region = format!("{}/locations/{}", self.compute, self.settings.location);
        let [publisher, offer, sku, version] =
            ["publisher", "offer", "sku", "version"].map(|key| image[key].text());
        if publisher.is_empty() {
            let path =
                if image["id"].is_string() { name.into() } else { format!("{region}{name}") };
            let version =
                if name.to_lowercase().contains("galleries/") { "2023-07-03" } else { COMPUTE };
            self.api
                .get(
                    "getting an image",
                    self.url(path.trim_end_matches("/versions/latest"), version, &[]),
                )
                .await?;
        } else {
            let path = format!(
                "{region}/publishers/{publisher}/artifacttypes/vmimage/offers/{offer}/skus/{sku}/\
                 versions"
            );
            let versions = self.api.get("listing images", self.url(&path, COMPUTE, &[])).await?;
            if !versions.items().any(|it| version == "latest" || it["name"] == version) {
                return Err(invalid(format!(
                    "no image {name}; list them with: az vm image list --all -p {publisher}"
                )));
            }
        }
        report.pass("image", name);
        Ok(())
    }

    async fn check_subnet(&self, id: &str) -> Result<String, ProviderError> {
        let unknown = || invalid(format!("there is no subnet {id}"));
        let (network, name) = id.rsplit_once("/subnets/").ok_or_else(unknown)?;
        let network = self.in_region(network, NETWORK).await?;
        let mut subnets = network["properties"]["subnets"].items();
        let subnet = &subnets
            .find(|it| it["name"].text().eq_ignore_ascii_case(name))
            .ok_or_else(unknown)?["properties"];
        let range = subnet["addressPrefix"].as_str().unwrap_or(subnet["addressPrefixes"][0].text());
        let nat = if subnet["natGateway"].is_object() { "with" } else { "without" };
        Ok(format!("{name}: {range}, {nat} a NAT gateway"))
    }

    async fn in_region(&self, id: &str, version: &str) -> Result<Value, ProviderError> {
        let found = self.api.get("getting a resource", self.url(id, version, &[])).await?;
        let there = found["location"].text();
        let here = &self.settings.location;
        if there.eq_ignore_ascii_case(here) {
            Ok(found)
        } else {
            Err(invalid(format!("{} is in {there}, but `location` is {here}", base_name(id))))
        }
    }
}

fn check_size(vm: &NewVm, size: &Value, settings: &VmSettings, report: &mut Report) {
    let shape = &vm.offering.shape;
    let zone = vm.key.zone.as_deref();
    let has_zone = |place: &Value| place["zones"].items().any(|it| it.as_str() == zone);
    let place = zone.map_or("this region".into(), |zone| format!("zone {zone}"));
    let applies = |it: &&Value| it["type"] == "Location" || has_zone(&it["restrictionInfo"]);
    if let Some(restriction) = size["restrictions"].items().find(applies) {
        report.fail(
            "shape",
            format!("{shape} is restricted in {place}: {}", restriction["reasonCode"].text()),
        );
    } else if zone.is_some() && !size["locationInfo"].items().any(has_zone) {
        let zones = &size["locationInfo"][0]["zones"];
        report.fail("shape", format!("{shape} is not offered in {place}; its zones are {zones}"));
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
        Some((head, tail)) => action.strip_prefix(head).is_some_and(|rest| rest.ends_with(tail)),
        None => pattern.text().eq_ignore_ascii_case(&action),
    };
    role["actions"].items().any(matches) && !role["notActions"].items().any(matches)
}

#[cfg(test)]
mod tests {
    #[test]
    fn roles_have_wildcards_and_exceptions() {
        let role = serde_json::json!({"actions": ["*/read", "A/*"], "notActions": ["a/*/delete"]});
        let allowed =
            ["b/x/read", "a/x/write", "a/x/Delete", "b/x/write"].map(|it| super::allows(&role, it));
        assert_eq!(allowed, [true, true, false, false]);
    }
}
