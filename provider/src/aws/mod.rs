//! The `aws` driver: EC2 instances in one region.
//!
//! - `settings`, `credentials`: the configuration, keys and signatures
//! - `request`, `response`: building requests, and parsing responses
//! - `volumes`, `reservation`: EBS volumes; capacity reservations and Capacity Blocks
//! - `check`: `yard pool check`
//!
//! EC2 chooses the ID of an instance, so the driver finds an instance by its tags. EC2's *client
//! token*, an idempotency key, makes the creation of an instance safe to repeat. A new instance may
//! take up to the configured `visibility_ms` to appear in listings. So an instance counts as
//! deleted when it is `terminated`, or when it is still not listed after that time.
//!
//! In EC2's XML responses, the field `item` holds all elements of a list.

mod check;
mod credentials;
mod request;
mod reservation;
mod response;
mod settings;
mod volumes;

use crate::check::CheckReport;
use crate::cloud::cache::Cache;
use crate::cloud::http::{HttpClient, Response};
use crate::cloud::settings::{Endpoint, missing_setting};
use crate::cloud::{self, CLUSTER_TAG, MACHINE_TAG, PAGES_MAX};
use crate::driver::{
    Architecture, Driver, DriverContext, DriverSettings, ListedVm, NewVm, VmKey, VmState,
};
use crate::error::{CloudError, invalid_request_error, transient_error};
use credentials::CredentialSource;
use reqsign_aws_v4::{Credential, RequestSigner};
use request::Form;
use response::{CapacityReservation, Image, Instance, InstanceType, ResponseBody, Subnet};
use settings::Settings;
use std::sync::Arc;
use yard_autoscaler::reconcile;
use yard_common::id::ClusterId;
use yard_core::provision::{MachineResources, PoolCheck, ProviderError};
use yard_runtime::config::Section;

/// Reads the table `[aws]`.
pub(crate) fn read_settings(section: &mut Section<'_>) -> Option<Box<dyn DriverSettings>> {
    Some(Box::new(Settings::read(section)?))
}

impl DriverSettings for Settings {
    fn create_driver(&self, _: &DriverContext) -> Result<Arc<dyn Driver>, ProviderError> {
        // Fail at startup if the key file is unusable.
        if let CredentialSource::KeyFile { file, profile } = &self.credentials {
            credentials::read_key_file(file, profile)?;
        }
        Ok(Arc::new(AwsDriver {
            settings: self.clone(),
            http: HttpClient::new()?,
            credential_cache: Cache::default(),
        }))
    }

    fn machines_are_local_processes(&self) -> bool {
        false
    }

    fn agent_cloud_name(&self) -> Option<&'static str> {
        Some("ec2")
    }

    fn configured_pool_names(&self) -> Option<Vec<&str>> {
        Some(self.vm_settings.pool_names())
    }

    fn metadata_host(&self) -> Option<&str> {
        match &self.credentials {
            CredentialSource::InstanceRole(endpoint) => Some(endpoint.host()),
            CredentialSource::KeyFile { .. } => None,
        }
    }

    fn polling_settings(&self) -> reconcile::PollingSettings {
        self.polling
    }
}

struct AwsDriver {
    settings: Settings,
    http: HttpClient,
    credential_cache: Cache<Credential>,
}

/// A `POST` request to an AWS service, before it is signed.
struct PostRequest<'a> {
    endpoint: &'a Endpoint,
    service: &'a str,
    action: &'static str,
    headers: &'a [(&'a str, &'a str)],
    body: String,
}

impl AwsDriver {
    /// Returns the cached credentials, or fetches new ones. New ones must belong to the configured
    /// account: with those of another account, every VM would appear to be deleted.
    async fn credentials(&self) -> Result<Credential, ProviderError> {
        let fetch = async {
            let (credential, lifetime) = self.settings.credentials.fetch(&self.http).await?;
            let form = Form::from_pairs(&[
                ("Filter.1.Name", "owner-id"),
                ("Filter.1.Value.1", &self.settings.account),
            ]);
            // Verify the account by listing its security groups: every VPC has a default group,
            // which names its owner.
            let response =
                self.call_with_credential(&credential, "DescribeSecurityGroups", form).await?;
            let groups = &response.security_group_info.item;
            if groups.iter().any(|group| group.owner_id == self.settings.account) {
                Ok((credential, lifetime))
            } else {
                Err(invalid_request_error(format!(
                    "the credentials do not belong to account {}, or it has no VPC in {}",
                    self.settings.account, self.settings.region
                )))
            }
        };
        self.credential_cache.get_or_fetch(fetch).await
    }

    async fn sign_and_send(
        &self,
        credential: &Credential,
        post: PostRequest<'_>,
    ) -> Result<Response, ProviderError> {
        let url = post.endpoint.url("", &[]);
        let signer = RequestSigner::new(post.service, &self.settings.region);
        let headers =
            credentials::signed_headers(&signer, credential, &url, post.headers, &post.body)
                .await?;
        let request =
            self.http.request(reqwest::Method::POST, url).headers(headers).body(post.body);
        self.http.send(post.action, request).await
    }

    /// Calls an EC2 action with the given credentials.
    async fn call_with_credential(
        &self,
        credential: &Credential,
        action: &'static str,
        form: Form,
    ) -> Result<ResponseBody, CloudError> {
        let fixed_parameters = format!("Action={action}&Version=2016-11-15");
        let form_start_index = 0;
        let body = url::form_urlencoded::Serializer::for_suffix(fixed_parameters, form_start_index)
            .extend_pairs(form.0)
            .finish();
        let headers = &[("content-type", "application/x-www-form-urlencoded; charset=utf-8")];
        let post = PostRequest {
            endpoint: &self.settings.endpoint,
            service: "ec2",
            action,
            headers,
            body,
        };
        response::parse(action, &self.sign_and_send(credential, post).await?)
    }

    /// Calls an EC2 action. After an authentication error, retries once with new credentials.
    async fn call(&self, action: &'static str, form: Form) -> Result<ResponseBody, CloudError> {
        match self.call_with_credential(&self.credentials().await?, action, form.clone()).await {
            // The keys may have been rotated.
            Err(error) if matches!(&*error.code, "AuthFailure" | "RequestExpired") => {
                self.credential_cache.clear().await;
                self.call_with_credential(&self.credentials().await?, action, form).await
            }
            result => result,
        }
    }

    /// The instances that have all of these tags.
    async fn instances_with_tags(
        &self,
        tags: &[(&str, &str)],
    ) -> Result<Vec<Instance>, ProviderError> {
        let mut form = Form::from_pairs(&[("MaxResults", "1000")]);
        let mut instances = Vec::new();
        for (filter_number, (key, value)) in (1..).zip(tags) {
            form.set(format!("Filter.{filter_number}.Name"), format!("tag:{key}"));
            form.set(format!("Filter.{filter_number}.Value.1"), value);
        }
        for _ in 0..PAGES_MAX {
            let page = self.call("DescribeInstances", form.clone()).await?;
            // In this response, a "reservation" is the group of instances from one launch.
            let reservations = page.reservation_set.item.into_iter();
            let page_instances =
                reservations.flat_map(|reservation| reservation.instances_set.item);
            instances.extend(page_instances.filter(|instance| {
                tags.iter().all(|(key, value)| instance.tag(key) == Some(value))
            }));
            if page.next_token.is_empty() {
                return Ok(instances);
            }
            form.set("NextToken", page.next_token);
        }
        Err(transient_error(format!("DescribeInstances: more than {PAGES_MAX} pages")))
    }

    /// The instances of a machine, terminated ones last. EC2 deduplicates create calls only within
    /// one zone, so a machine can have two instances if the setting `subnets` changed before a
    /// create call was repeated.
    async fn find_instances(&self, key: &VmKey) -> Result<Vec<Instance>, ProviderError> {
        let mut instances = self
            .instances_with_tags(&[
                (CLUSTER_TAG, &key.cluster.to_string()),
                (MACHINE_TAG, &key.name),
            ])
            .await?;
        instances.sort_by_key(Instance::is_terminated);
        Ok(instances)
    }

    async fn find_instance_id(&self, key: &VmKey) -> Result<String, ProviderError> {
        let first_instance = self.find_instances(key).await?.into_iter().next();
        first_instance
            .map(|instance| instance.instance_id)
            .ok_or_else(|| cloud::no_such_vm_error(key))
    }

    async fn fetch_instance_type(&self, name: &str) -> Result<InstanceType, ProviderError> {
        let mut response = self
            .call("DescribeInstanceTypes", Form::from_pairs(&[("InstanceType.1", name)]))
            .await?;
        response
            .instance_type_set
            .item
            .pop()
            .ok_or_else(|| invalid_request_error(format!("no instance type {name}")))
    }

    async fn fetch_image(
        &self,
        vm: &NewVm,
        instance_type: &InstanceType,
    ) -> Result<Image, ProviderError> {
        let images = &self.settings.vm_settings.for_pool(&vm.pool).common.images;
        let id = images.select(vm, &instance_type.hardware())?;
        let mut response =
            self.call("DescribeImages", Form::from_pairs(&[("ImageId.1", id)])).await?;
        response.images_set.item.pop().ok_or_else(|| {
            invalid_request_error(format!("{} has no image {id}", self.settings.region))
        })
    }

    /// The first of the pool's subnets that is in the VM's zone. A VM without a zone uses the zone
    /// of its reservation, if it has one.
    async fn find_subnet(
        &self,
        vm: &NewVm,
        reservation: Option<&CapacityReservation>,
    ) -> Result<Subnet, ProviderError> {
        let subnet_ids = &self.settings.vm_settings.for_pool(&vm.pool).subnets;
        let mut form = Form::default();
        if subnet_ids.is_empty() {
            return Err(missing_setting("subnets", &vm.pool));
        }
        form.set_list("SubnetId", subnet_ids);
        let mut subnets = self.call("DescribeSubnets", form).await?.subnet_set.item;
        subnets.sort_by_key(|subnet| subnet_ids.iter().position(|id| *id == subnet.subnet_id));
        let zones: Vec<&str> = subnets.iter().map(|subnet| &*subnet.availability_zone).collect();
        let zones = zones.join(", ");
        let reserved_zone = reservation.map(|reservation| &*reservation.availability_zone);
        let zone = vm.key.zone.as_deref().or(reserved_zone).unwrap_or_default();
        // An empty `zone` matches any subnet. A zone can be given by its name or by its ID.
        let is_in_zone = |subnet: &Subnet| {
            ["", &subnet.availability_zone, &subnet.availability_zone_id].contains(&zone)
        };
        let subnet = subnets.into_iter().find(is_in_zone);
        subnet.ok_or_else(|| {
            invalid_request_error(format!("`subnets` has none in zone {zone}, only in {zones}"))
        })
    }
}

#[tonic::async_trait]
impl Driver for AwsDriver {
    fn account_name(&self) -> String {
        format!("aws:{}/{}", self.settings.account, self.settings.region)
    }

    async fn describe_shape(&self, shape: &str) -> Result<MachineResources, ProviderError> {
        let instance_type = self.fetch_instance_type(shape).await?;
        let pools = self.settings.vm_settings.all().map(|settings| &settings.common);
        Ok(cloud::disk::with_local_disks(
            instance_type.resources(),
            instance_type.nvme_bytes(),
            pools,
        ))
    }

    async fn shape_architecture(&self, shape: &str) -> Option<Architecture> {
        Some(self.fetch_instance_type(shape).await.ok()?.hardware().architecture)
    }

    async fn create(&self, vm: &NewVm) -> Result<(), ProviderError> {
        if !self.find_instances(&vm.key).await?.is_empty() {
            return Ok(());
        }
        let reservation = self.fetch_reservation(vm).await.map_err(ProviderError::from);
        let reservation = cloud::reservation_if_readable(reservation)?;
        let reservation = reservation.as_ref();
        reservation.map_or(Ok(()), CapacityReservation::require_active)?;
        let (subnet, instance_type) = tokio::try_join!(
            self.find_subnet(vm, reservation),
            self.fetch_instance_type(&vm.offering.shape)
        )?;
        let image = self.fetch_image(vm, &instance_type).await?;
        let form = request::run_instances_form(
            vm,
            self.settings.vm_settings.for_pool(&vm.pool),
            &image,
            &subnet,
            &instance_type,
            reservation,
        )?;
        match self.call("RunInstances", form).await {
            // An earlier call with the same client token, but other settings, created the VM.
            Err(error) if error.code.starts_with("Idempotent") => Ok(()),
            result => result.map(drop).map_err(ProviderError::from),
        }
    }

    async fn get_state(&self, key: &VmKey) -> Result<VmState, ProviderError> {
        Ok(self.find_instances(key).await?.first().map_or(VmState::NotFound, Instance::state))
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<ListedVm>, ProviderError> {
        let instances = self.instances_with_tags(&[(CLUSTER_TAG, &cluster.to_string())]).await?;
        let listed_vms = instances.iter().filter_map(|instance| {
            let zone = Some(instance.placement.availability_zone.as_str().into());
            Some(ListedVm {
                name: instance.tag(MACHINE_TAG)?.into(),
                zone,
                state: instance.state(),
            })
        });
        Ok(listed_vms.collect())
    }

    async fn delete(&self, key: &VmKey) -> Result<(), ProviderError> {
        for instance in
            self.find_instances(key).await?.iter().filter(|instance| !instance.is_terminated())
        {
            self.call(
                "TerminateInstances",
                Form::from_pairs(&[("InstanceId.1", &instance.instance_id)]),
            )
            .await?;
        }
        Ok(())
    }

    async fn reboot(&self, key: &VmKey) -> Result<(), ProviderError> {
        self.call(
            "RebootInstances",
            Form::from_pairs(&[("InstanceId.1", &self.find_instance_id(key).await?)]),
        )
        .await?;
        Ok(())
    }

    async fn boot_log(&self, key: &VmKey) -> Result<String, ProviderError> {
        let instance_id = self.find_instance_id(key).await?;
        let get_console_output = |latest_parameter| {
            self.call(
                "GetConsoleOutput",
                Form::from_pairs(&[("InstanceId", &instance_id), ("Latest", latest_parameter)]),
            )
        };
        let mut base64_output = match get_console_output("true").await {
            // Only Nitro instances support `Latest=true`.
            Err(error) if error.code == "UnsupportedOperation" => {
                get_console_output("false").await?.output
            }
            result => result?.output,
        };
        base64_output.retain(|c| !c.is_whitespace());
        let bytes = data_encoding::BASE64.decode(base64_output.as_bytes());
        let bytes = bytes.map_err(|error| {
            invalid_request_error(format!("the console output is not base64: {error}"))
        })?;
        Ok(String::from_utf8_lossy(&bytes).into())
    }

    async fn check(&self, pool: &PoolCheck, vms: &[NewVm], report: &mut CheckReport) {
        self.check_pool(pool, vms, report).await;
    }
}
