//! `yard pool check` on Google Cloud. It makes only read calls.

use super::reservation::check_reservation;
use super::{GcpDriver, disks, request, response};
use crate::check::{CheckReport, Quota};
use crate::cloud::image::check_image;
use crate::cloud::{JsonExt, last_path_segment};
use crate::driver::NewVm;
use reqwest::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use yard_common::gpu;
use yard_core::provision::{CapacityType, PoolCheck, ProviderError};

/// The permissions that the provider needs in its project.
const REQUIRED_PERMISSIONS: &[&str] = &[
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

/// The API resources, such as subnets and images, that one check has fetched, by path.
type ResourceCache = BTreeMap<String, Result<Value, ProviderError>>;

impl GcpDriver {
    /// Reports what would prevent the creation of the pool's VMs. `sample_vms` describes one VM for
    /// each of the pool's offerings, and is never empty.
    pub(super) async fn check_pool(
        &self,
        pool_check: &PoolCheck,
        sample_vms: &[NewVm],
        report: &mut CheckReport,
    ) {
        let settings = &self.settings;
        let cache = &mut ResourceCache::new();
        let common_vm_settings = &settings.vm_settings.for_pool(&pool_check.name).common;
        settings.vm_settings.check_pool_names(&pool_check.provider_pool_names, report);
        // Compare the `reservation` setting with `--reserved`. That flag applies to the whole pool,
        // so one VM is enough.
        common_vm_settings.check_reservation_setting(&sample_vms[0], report);
        let project_path = format!("projects/{}", settings.project);
        match &settings.resource_manager_endpoint {
            Some(endpoint) => {
                let url = endpoint.url(&format!("v1/{project_path}:testIamPermissions"), &[]);
                self.check_permissions(url, &project_path, REQUIRED_PERMISSIONS, report).await;
            }
            None => report.add_warning(
                "permissions",
                "not checked on the project: set gcp.resource_manager_endpoint",
            ),
        }
        for vm in sample_vms {
            self.check_offering(pool_check, vm, cache, report).await;
        }
    }

    /// Checks one shape in one zone.
    async fn check_offering(
        &self,
        pool_check: &PoolCheck,
        vm: &NewVm,
        cache: &mut ResourceCache,
        report: &mut CheckReport,
    ) {
        let settings = &self.settings;
        let vm_settings = settings.vm_settings.for_pool(&vm.pool);
        let machine_type = self.fetch_machine_type(vm).await;
        let Some(machine_type) = report.value_or_add_failure("shape", machine_type) else { return };
        let reservation = self.fetch_reservation(vm).await;
        let reservation = report.value_or_add_failure("reservation", reservation).flatten();
        if let Some(reservation) = &reservation {
            check_reservation(pool_check, vm, reservation, report);
        }
        let mut quotas = Vec::new();
        for path in [format!("projects/{}", settings.project), settings.region_path(&vm.key)] {
            let resource = self.get_cached(&path, cache).await;
            let resource = report.value_or_add_failure("quota", resource).unwrap_or_default();
            quotas.extend(resource["quotas"].array_items().cloned());
        }
        // The reservation itself already counts against the quotas. So a VM in a reservation needs
        // further quota only for its disks, other than local SSDs.
        let is_reserved = vm_settings.common.reservation(vm).is_some();
        if !is_reserved {
            check_compute_quotas(pool_check, vm, &machine_type, &quotas, report);
        }
        let body = request::create_vm_body(vm, settings, &machine_type, reservation.as_ref());
        let Some(body) = report.value_or_add_failure("settings", body) else { return };
        let image_path = body["disks"][0]["initializeParams"]["sourceImage"].str_or_empty();
        let image = self.get_cached(image_path, cache).await;
        if let Some(image) = report.value_or_add_failure("image", image) {
            check_boot_image(vm, &machine_type, &body, &image, report);
        }
        self.check_references(vm, &body, cache, report).await;
        disks::check_disks(vm, vm_settings, &machine_type, &body, report);
        for (metric, gib) in disks::quota_usage(&body) {
            let quota = match metric {
                "LOCAL_SSD_TOTAL_GB" if is_reserved => None,
                "LOCAL_SSD_TOTAL_GB" => {
                    find_spot_quota(&quotas, vm, "LOCAL_SSD_GB").or(find_quota(&quotas, metric))
                }
                _ => find_quota(&quotas, metric),
            };
            if let Some(quota) = quota {
                check_quota(pool_check, vm, quota, gib, report);
            }
        }
    }

    async fn get_cached(
        &self,
        path: &str,
        cache: &mut ResourceCache,
    ) -> Result<Value, ProviderError> {
        if !cache.contains_key(path) {
            cache
                .insert(path.into(), self.api.get("getting a resource", self.url(path, &[])).await);
        }
        cache[path].clone()
    }

    async fn check_permissions(
        &self,
        url: reqwest::Url,
        scope: &str,
        required: &[&str],
        report: &mut CheckReport,
    ) {
        let body = json!({"permissions": required});
        let result = self.api.call("testing permissions", Method::POST, url, Some(&body)).await;
        if let Some(response) = report.value_or_add_failure("permissions", result) {
            report.check_permissions(scope, required, |permission| {
                response["permissions"].array_items().any(|granted| granted == permission)
            });
        }
    }

    /// Checks the subnets and placement policies that a create request refers to.
    async fn check_references(
        &self,
        vm: &NewVm,
        body: &Value,
        cache: &mut ResourceCache,
        report: &mut CheckReport,
    ) {
        let region_path = self.settings.region_path(&vm.key);
        for nic in body["networkInterfaces"].array_items() {
            let path = self.settings.resource_path(
                &format!("{region_path}/subnetworks"),
                nic["subnetwork"].str_or_empty(),
            );
            let is_first_use = !cache.contains_key(&path);
            let Some(subnet) =
                report.value_or_add_failure("subnet", self.get_cached(&path, cache).await)
            else {
                continue;
            };
            if last_path_segment(subnet["region"].str_or_empty()) == last_path_segment(&region_path)
            {
                report
                    .add_pass("subnet", format!("{path}: {}", subnet["ipCidrRange"].str_or_empty()))
            } else {
                report.add_failure(
                    "subnet",
                    format!("{path} is not in {}", last_path_segment(&region_path)),
                )
            }
            if is_first_use {
                let mut required = vec!["compute.subnetworks.use"];
                if nic.get("accessConfigs").is_some() {
                    required.push("compute.subnetworks.useExternalIp");
                }
                let url = self.url(&format!("{path}/testIamPermissions"), &[]);
                self.check_permissions(url, &path, &required, report).await;
            }
        }
        for path in body["resourcePolicies"].array_items().map(JsonExt::str_or_empty) {
            report.add_result("placement", self.get_cached(path, cache).await.map(|_| path.into()));
        }
    }
}

/// Checks the image of a create request.
fn check_boot_image(
    vm: &NewVm,
    machine_type: &Value,
    body: &Value,
    image: &Value,
    report: &mut CheckReport,
) {
    let disk = &body["disks"][0]["initializeParams"];
    let path = disk["sourceImage"].str_or_empty();
    let image_gib = image["diskSizeGb"].number_or_zero();
    if image_gib > disk["diskSizeGb"].number_or_zero() {
        return report
            .add_failure("image", format!("{path} needs a `disk` of at least {image_gib}GiB"));
    }
    if path.starts_with("projects/debian-cloud/") {
        return report.add_failure("image", format!("{path} has no cloud-init; use Ubuntu"));
    }
    let mut hardware = response::hardware(&vm.offering.shape, machine_type);
    // N1 machine types have no built-in GPUs. An operator adds them to the create request with the
    // setting `patch`.
    if let Some(accelerator_type) = body["guestAccelerators"][0]["acceleratorType"].as_str() {
        hardware.gpu_model = Some(gpu::model_name(last_path_segment(accelerator_type)).into());
    }
    check_image(vm, &hardware, path, image["architecture"].str_or_empty(), report);
}

fn find_quota<'a>(quotas: &'a [Value], metric: &str) -> Option<&'a Value> {
    quotas.iter().find(|quota| quota["metric"] == metric)
}

/// The `PREEMPTIBLE_` quota of `metric`, if `vm` is a spot VM and that quota is nonzero. In all
/// other cases, the VM counts against the standard quota.
fn find_spot_quota<'a>(quotas: &'a [Value], vm: &NewVm, metric: &str) -> Option<&'a Value> {
    find_quota(quotas, &format!("PREEMPTIBLE_{metric}")).filter(|quota| {
        vm.capacity_type == CapacityType::Spot && quota["limit"].number_or_zero() > 0.0
    })
}

fn check_quota(
    pool_check: &PoolCheck,
    vm: &NewVm,
    quota: &Value,
    per_vm: f64,
    report: &mut CheckReport,
) {
    let name = quota["metric"].str_or_empty();
    let limit = quota["limit"].number_or_zero();
    let used = Some(quota["usage"].number_or_zero());
    // A limit of -1 means unlimited.
    if limit >= 0.0 {
        report.check_quota(pool_check, vm, Quota { name, limit, used, per_vm });
    }
}

/// Checks the quotas of GPUs or CPUs.
fn check_compute_quotas(
    pool_check: &PoolCheck,
    vm: &NewVm,
    machine_type: &Value,
    quotas: &[Value],
    report: &mut CheckReport,
) {
    let find_quota = |metric: &str| find_quota(quotas, metric);
    let find_spot_quota = |metric: &str| find_spot_quota(quotas, vm, metric);
    let accelerator = &machine_type["accelerators"][0];
    let cpu_count = machine_type["guestCpus"].number_or_zero();
    let gpu_count = accelerator["guestAcceleratorCount"].number_or_zero();
    // A machine type with built-in GPUs counts against the GPU quotas only, and any other against
    // the CPU quotas.
    let (regional_quota, global_quota, usage_per_vm) = if gpu_count > 0.0 {
        let model = accelerator["guestAcceleratorType"].str_or_empty().replace("tesla-", "");
        let metric = format!("{}_GPUS", model.replace('-', "_").to_uppercase());
        (
            find_spot_quota(&metric).or(find_quota(&metric)),
            find_quota("GPUS_ALL_REGIONS"),
            gpu_count,
        )
    } else {
        let series = disks::series(&vm.offering.shape).to_uppercase();
        let metric =
            if matches!(&*series, "N1" | "E2") { "CPUS".into() } else { format!("{series}_CPUS") };
        (find_spot_quota("CPUS").or(find_quota(&metric)), find_quota("CPUS_ALL_REGIONS"), cpu_count)
    };
    if regional_quota.is_none() {
        let problem = "Compute Engine does not report its regional quota; see the console";
        report.add_warning("quota", format!("{}: {problem}", vm.offering.shape));
    }
    for quota in regional_quota.into_iter().chain(global_quota) {
        check_quota(pool_check, vm, quota, usage_per_vm, report);
    }
}
