//! `yard pool check` on Google Cloud. It only reads.

use super::{Gcp, request};
use crate::check::{Quota, Report};
use crate::cloud::{Json, base_name};
use crate::driver::NewVm;
use crate::error::invalid;
use reqwest::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use yard_core::provision::{Capacity, PoolCheck, ProviderError};

/// What the provider does in its project.
const PERMISSIONS: &[&str] = &[
    "compute.disks.create",
    "compute.disks.setLabels",
    "compute.instances.create",
    "compute.instances.delete",
    "compute.instances.get",
    "compute.instances.getSerialPortOutput",
    "compute.instances.reset",
    "compute.instances.setLabels",
    "compute.instances.setMetadata",
    "compute.zoneOperations.list",
];

/// The resources that one check has read, by path.
type Seen = BTreeMap<String, Result<Value, ProviderError>>;

impl Gcp {
    pub(super) async fn check_pool(&self, pool: &PoolCheck, vms: &[NewVm], report: &mut Report) {
        let all = &self.settings;
        let seen = &mut Seen::new();
        let common = &all.vms.of(&pool.name).common;
        all.vms.check(&pool.pools, report);
        common.check(&vms[0], report);
        let project = format!("projects/{}", all.project);
        match &all.resource_manager {
            Some(endpoint) => {
                let url = endpoint.url(&format!("v1/{project}:testIamPermissions"), &[]);
                self.check_permissions(url, &project, PERMISSIONS, report).await;
            }
            None => report.warn(
                "permissions",
                "not checked on the project: set gcp.resource_manager_endpoint",
            ),
        }
        for vm in vms {
            let Some(machine_type) = report.require("shape", self.machine_type(vm).await) else {
                continue;
            };
            if let Some(body) = report.require("settings", request::body(vm, all, &machine_type)) {
                self.check_references(vm, &body, seen, report).await;
            }
            if let Some(name) = common.reservation(vm) {
                let owner = name.split('/').nth(1).unwrap_or(&all.project);
                let zone = all.zone_of(&vm.key);
                let name = base_name(name);
                let path =
                    format!("projects/{owner}/zones/{}/reservations/{name}", base_name(&zone));
                report.record("reservation", self.read(&path, seen).await.map(|_| path));
                continue;
            }
            let mut quotas = Vec::new();
            for path in [&project, &all.region_of(&vm.key)] {
                let found =
                    report.require("quota", self.read(path, seen).await).unwrap_or_default();
                quotas.extend(found["quotas"].items().cloned());
            }
            check_quotas(pool, vm, &machine_type, &quotas, report);
        }
    }

    async fn read(&self, path: &str, seen: &mut Seen) -> Result<Value, ProviderError> {
        if !seen.contains_key(path) {
            seen.insert(path.into(), self.api.get("getting a resource", self.url(path, &[])).await);
        }
        seen[path].clone()
    }

    async fn check_permissions(
        &self,
        url: reqwest::Url,
        scope: &str,
        needed: &[&str],
        report: &mut Report,
    ) {
        let body = json!({"permissions": needed});
        let answer = self.api.call("testing permissions", Method::POST, url, Some(&body)).await;
        if let Some(granted) = report.require("permissions", answer) {
            report.permissions(scope, needed, |one| {
                granted["permissions"].items().any(|it| it == one)
            });
        }
    }

    /// Checks the resources that a request names.
    async fn check_references(
        &self,
        vm: &NewVm,
        body: &Value,
        seen: &mut Seen,
        report: &mut Report,
    ) {
        let disk = &body["disks"][0]["initializeParams"];
        let image = self.read(disk["sourceImage"].text(), seen).await.and_then(|image| {
            let name = image["name"].text();
            let gib = image["diskSizeGb"].number();
            if gib <= disk["diskSizeGb"].number() {
                Ok(name.into())
            } else {
                Err(invalid(format!("{name} needs a `disk` of at least {gib}GiB")))
            }
        });
        report.record("image", image);
        let region = self.settings.region_of(&vm.key);
        for nic in body["networkInterfaces"].items() {
            let path =
                self.settings.resource(&format!("{region}/subnetworks"), nic["subnetwork"].text());
            let is_new = !seen.contains_key(&path);
            let Some(subnet) = report.require("subnet", self.read(&path, seen).await) else {
                continue;
            };
            if base_name(subnet["region"].text()) == base_name(&region) {
                report.pass("subnet", format!("{path}: {}", subnet["ipCidrRange"].text()))
            } else {
                report.fail("subnet", format!("{path} is not in {}", base_name(&region)))
            }
            if is_new {
                let mut needed = vec!["compute.subnetworks.use"];
                needed
                    .extend(nic.get("accessConfigs").map(|_| "compute.subnetworks.useExternalIp"));
                self.check_permissions(
                    self.url(&format!("{path}/testIamPermissions"), &[]),
                    &path,
                    &needed,
                    report,
                )
                .await;
            }
        }
        for path in body["resourcePolicies"].items().map(Json::text) {
            report.record("placement", self.read(path, seen).await.map(|_| path.into()));
        }
    }
}

fn check_quotas(
    pool: &PoolCheck,
    vm: &NewVm,
    machine_type: &Value,
    quotas: &[Value],
    report: &mut Report,
) {
    let find = |metric: &str| quotas.iter().find(|quota| quota["metric"] == metric);
    // Spot VMs use the standard quota until a project has been granted a preemptible one.
    let spot = |metric: &str| {
        find(&format!("PREEMPTIBLE_{metric}"))
            .filter(|it| vm.capacity == Capacity::Spot && it["limit"].number() > 0.0)
    };
    let accelerator = &machine_type["accelerators"][0];
    let cpus = machine_type["guestCpus"].number();
    let gpus = accelerator["guestAcceleratorCount"].number();
    // Machine types with built-in GPUs need no CPU quota.
    let (regional, global, per_vm) = if gpus > 0.0 {
        let model = accelerator["guestAcceleratorType"].text().replace("tesla-", "");
        let metric = format!("{}_GPUS", model.replace('-', "_").to_uppercase());
        (spot(&metric).or(find(&metric)), find("GPUS_ALL_REGIONS"), gpus)
    } else {
        let series = vm.offering.shape.split('-').next().unwrap_or_default().to_uppercase();
        let metric =
            if matches!(&*series, "N1" | "E2") { "CPUS".into() } else { format!("{series}_CPUS") };
        (spot("CPUS").or(find(&metric)), find("CPUS_ALL_REGIONS"), cpus)
    };
    if regional.is_none() {
        let problem = "Compute Engine does not report its regional quota; see the console";
        report.warn("quota", format!("{}: {problem}", vm.offering.shape));
    }
    // A limit of -1 means that there is none.
    for quota in regional.into_iter().chain(global).filter(|it| it["limit"].number() >= 0.0) {
        let name = quota["metric"].text();
        let limit = quota["limit"].number();
        report.quota(pool, vm, Quota { name, limit, used: Some(quota["usage"].number()), per_vm });
    }
}
