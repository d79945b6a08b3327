//! `yard pool check` on AWS. It makes only read calls and dry runs.

use super::request::{self, Form};
use super::response::{CapacityReservation, Image, InstanceType, Subnet};
use super::{AwsDriver, PostRequest, volumes};
use crate::check::{CheckReport, Quota};
use crate::cloud::JsonExt;
use crate::cloud::image::check_image;
use crate::driver::NewVm;
use crate::error::invalid_request_error;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use yard_core::provision::{CapacityType, PoolCheck, ProviderError};

/// EC2's descriptions of a shape and of its image.
struct ShapeDetails {
    instance_type: InstanceType,
    /// `None` if the image was not found.
    image: Option<Image>,
}

impl AwsDriver {
    /// Checks a pool's settings. `sample_vms` has one VM for each of the pool's offerings, and is
    /// never empty.
    pub(super) async fn check_pool(
        &self,
        pool: &PoolCheck,
        sample_vms: &[NewVm],
        report: &mut CheckReport,
    ) {
        let settings = self.settings.vm_settings.for_pool(&pool.name);
        self.settings.vm_settings.check_pool_names(&pool.provider_pool_names, report);
        // The first offering has the pool's own capacity type, rather than its fallback type.
        let first_vm = &sample_vms[0];
        settings.common.check_reservation_setting(first_vm, report);
        let reservation = self.fetch_reservation_or_report(first_vm, report).await;
        let mut shapes = BTreeMap::new();
        for vm in sample_vms {
            let shape = &vm.offering.shape;
            if !shapes.contains_key(shape) {
                let details = self.check_shape(vm, report).await;
                shapes.insert(shape.clone(), details);
            }
            let Some(ShapeDetails { instance_type, image }) = &shapes[shape] else { continue };
            let is_reserved = settings.common.reservation(vm).is_some();
            let reservation = reservation.as_ref().filter(|_| is_reserved);
            // A reservation already counts against the quota, so its VMs need no further quota.
            if !is_reserved {
                check_usage_class(vm, instance_type, report);
                self.check_quota(pool, vm, instance_type, report).await;
            }
            let subnet = self.find_subnet(vm, reservation).await;
            let Some(subnet) = report.value_or_add_failure("subnet", subnet) else { continue };
            self.check_subnet(pool, shape, &subnet, report).await;
            if let Some(reservation) = reservation {
                reservation.check(pool, vm, &subnet, report);
            }
            let Some(image) = image else { continue };
            let form = request::run_instances_form(
                vm,
                settings,
                image,
                &subnet,
                instance_type,
                reservation,
            );
            if let Some(form) = report.value_or_add_failure("settings", form) {
                let disks = volumes::describe_disks(&form, image, instance_type);
                report.add_pass("disk", format!("{shape}: {disks}"));
                report.add_result("permissions", self.dry_run_launch(form).await);
            }
        }
    }

    /// Fetches the VM's reservation, if it has one. If the reservation cannot be read, adds the
    /// reason to `report` and returns `None`.
    async fn fetch_reservation_or_report(
        &self,
        vm: &NewVm,
        report: &mut CheckReport,
    ) -> Option<CapacityReservation> {
        match self.fetch_reservation(vm).await {
            Err(error) if error.code == "UnauthorizedOperation" => {
                let fix = "grant ec2:DescribeCapacityReservations";
                report.add_warning("reservation", format!("not checked: {fix}"));
                None
            }
            result => {
                report.value_or_add_failure("reservation", result.map_err(Into::into)).flatten()
            }
        }
    }

    /// Checks the properties of the VM's shape that do not depend on the zone: its EFA support and
    /// its image. Returns `None` if the instance type cannot be fetched.
    async fn check_shape(&self, vm: &NewVm, report: &mut CheckReport) -> Option<ShapeDetails> {
        let shape = &vm.offering.shape;
        let instance_type = self.fetch_instance_type(shape).await;
        let instance_type = report.value_or_add_failure("shape", instance_type)?;
        let uses_efa = self.settings.vm_settings.for_pool(&vm.pool).uses_efa;
        if instance_type.network_info.efa_info.maximum_efa_interfaces > 0 && !uses_efa {
            let problem = format!("{shape} has EFA, which gangs use only with efa = true");
            report.add_warning("placement", problem);
        }
        let image = self.fetch_image(vm, &instance_type).await;
        let image = report.value_or_add_failure("image", image);
        if let Some(image) = &image {
            check_image(vm, &instance_type.hardware(), &image.name, &image.architecture, report);
        }
        Some(ShapeDetails { instance_type, image })
    }

    async fn check_quota(
        &self,
        pool: &PoolCheck,
        vm: &NewVm,
        instance_type: &InstanceType,
        report: &mut CheckReport,
    ) {
        match self.fetch_quota(vm).await {
            Ok(quota) => {
                let name = quota["QuotaName"].str_or_empty();
                let limit = quota["Value"].number_or_zero();
                let per_vm = instance_type.v_cpu_info.default_v_cpus as f64;
                report.check_quota(pool, vm, Quota { name, limit, used: None, per_vm });
            }
            Err(error) => report.add_warning("quota", format!("not checked: {}", error.message)),
        }
    }

    /// Checks, with a dry run, that this `RunInstances` call would be permitted. On success,
    /// returns the message to show in the report.
    async fn dry_run_launch(&self, mut form: Form) -> Result<String, ProviderError> {
        form.set("DryRun", true);
        form.0.remove("ClientToken");
        match self.call("RunInstances", form).await {
            // EC2 reports a successful dry run as the error `DryRunOperation`.
            Err(error) if error.code != "DryRunOperation" => Err(error.into()),
            _ => {
                Ok("may launch instances; only `yard provider test` can verify termination".into())
            }
        }
    }

    /// Checks that the subnet has enough free addresses for the pool, and that its zone offers the
    /// shape.
    async fn check_subnet(
        &self,
        pool: &PoolCheck,
        shape: &str,
        subnet: &Subnet,
        report: &mut CheckReport,
    ) {
        let zone = &subnet.availability_zone;
        let free_address_count = subnet.available_ip_address_count;
        let summary = format!(
            "{}: {} in {zone}, {free_address_count} free addresses",
            subnet.subnet_id, subnet.cidr_block
        );
        if free_address_count.saturating_add(pool.joined_machine_count) < pool.settings.machines_max
        {
            report.add_warning(
                "subnet",
                format!("{summary}; the pool's maximum is {}", pool.settings.machines_max),
            )
        } else {
            report.add_pass("subnet", summary)
        }
        let form = Form::from_pairs(&[
            ("LocationType", "availability-zone"),
            ("Filter.1.Name", "instance-type"),
            ("Filter.1.Value.1", shape),
        ]);
        let result = self.call("DescribeInstanceTypeOfferings", form).await.map_err(Into::into);
        let Some(offerings) = report.value_or_add_failure("shape", result) else { return };
        let offerings = &offerings.instance_type_offering_set.item;
        if offerings.iter().all(|offering| offering.location != *zone) {
            report.add_failure("shape", format!("{shape} is not offered in {zone}"));
        }
    }

    /// Fetches the vCPU quota that applies to the VM's instance family and capacity type.
    async fn fetch_quota(&self, vm: &NewVm) -> Result<Value, ProviderError> {
        let endpoint = self
            .settings
            .quotas_endpoint
            .as_ref()
            .ok_or_else(|| invalid_request_error("set aws.quotas_endpoint"))?;
        let shape = &vm.offering.shape;
        let family = shape.split(|c: char| !c.is_alphabetic()).next();
        // The Service Quotas codes of each instance family's vCPU limits.
        let (on_demand_code, spot_code) = match family {
            Some("p") => ("L-417A185B", "L-7212CCBC"),
            Some("g" | "gr" | "vt") => ("L-DB2E81BA", "L-3819A6DF"),
            Some("a" | "c" | "d" | "h" | "i" | "m" | "r" | "t" | "z") => {
                ("L-1216C47A", "L-34B43A08")
            }
            _ => {
                return Err(invalid_request_error(format!(
                    "see Service Quotas for the family of {shape}"
                )));
            }
        };
        let quota_code =
            if vm.capacity_type == CapacityType::Spot { spot_code } else { on_demand_code };
        let request = PostRequest {
            endpoint,
            service: "servicequotas",
            action: "GetServiceQuota",
            headers: &[
                ("content-type", "application/x-amz-json-1.1"),
                ("x-amz-target", "ServiceQuotasV20190624.GetServiceQuota"),
            ],
            body: json!({"ServiceCode": "ec2", "QuotaCode": quota_code}).to_string(),
        };
        let response = self.sign_and_send(&self.credentials().await?, request).await?;
        let body = response.json();
        match (body.get("Quota"), body["__type"].as_str()) {
            (Some(quota), _) => Ok(quota.clone()),
            (None, Some(error_code)) => Err(invalid_request_error(format!(
                "{error_code}: {}",
                body["Message"].str_or_empty()
            ))),
            (None, None) => Err(response.unexpected_error("GetServiceQuota")),
        }
    }
}

/// Checks that EC2 sells the instance type in the VM's usage class: spot or on-demand. This applies
/// only to VMs without a reservation.
fn check_usage_class(vm: &NewVm, instance_type: &InstanceType, report: &mut CheckReport) {
    let class = if vm.capacity_type == CapacityType::Spot { "spot" } else { "on-demand" };
    let supported_classes = &instance_type.supported_usage_classes.item;
    if !supported_classes.is_empty() && supported_classes.iter().all(|name| name != class) {
        let shape = &vm.offering.shape;
        let classes = supported_classes.join(" or ");
        report.add_failure("shape", format!("{shape} is not sold as {class}, only as {classes}"));
    }
}
