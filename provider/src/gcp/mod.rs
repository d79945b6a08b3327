//! The `gcp` driver: Compute Engine VMs, which Google calls instances, in one project.
//!
//! - `settings`, `credentials`: the configuration, and access tokens
//! - `request`, `response`: building requests, and parsing responses
//! - `disks`: boot disks and local SSDs
//! - `reservation`: reservations
//! - `check`: `yard pool check`
//!
//! A VM's name and a request ID make its creation idempotent. A VM counts as deleted when Google
//! returns 404 for it, and the operation that created it is no longer running.

mod check;
mod credentials;
mod disks;
mod request;
mod reservation;
mod response;
mod settings;

use crate::check::CheckReport;
use crate::cloud::rest::RestClient;
use crate::cloud::{self, CLUSTER_TAG, JsonExt, PAGES_MAX, last_path_segment};
use crate::driver::{
    Architecture, Driver, DriverContext, DriverSettings, ListedVm, NewVm, VmKey, VmState,
};
use crate::error::{invalid_request_error, no_capacity_error, transient_error};
use reqwest::{Method, Url};
use serde_json::Value;
use settings::Settings;
use std::sync::Arc;
use yard_autoscaler::reconcile;
use yard_common::id::ClusterId;
use yard_core::limits::BOOT_LOG_BYTES_MAX;
use yard_core::provision::{MachineResources, PoolCheck, ProviderError};
use yard_runtime::config::Section;

/// The `action` with which `vm_url` returns the URL of the VM itself.
const NO_ACTION: &str = "";

/// Reads the table `[gcp]` of the provider's configuration.
pub(crate) fn read_settings(section: &mut Section<'_>) -> Option<Box<dyn DriverSettings>> {
    Some(Box::new(Settings::read(section)?))
}

impl DriverSettings for Settings {
    fn create_driver(&self, _: &DriverContext) -> Result<Arc<dyn Driver>, ProviderError> {
        let api = RestClient::new(Box::new(self.credentials.clone()), response::classify_error)?;
        Ok(Arc::new(GcpDriver { settings: self.clone(), api }))
    }

    fn machines_are_local_processes(&self) -> bool {
        false
    }

    fn agent_cloud_name(&self) -> Option<&'static str> {
        Some("gcp")
    }

    fn configured_pool_names(&self) -> Option<Vec<&str>> {
        Some(self.vm_settings.pool_names())
    }

    fn metadata_host(&self) -> Option<&str> {
        match &self.credentials {
            credentials::CredentialSource::AttachedServiceAccount(endpoint) => {
                Some(endpoint.host())
            }
            credentials::CredentialSource::KeyFile(_) => None,
        }
    }

    fn polling_settings(&self) -> reconcile::PollingSettings {
        self.polling
    }
}

struct GcpDriver {
    settings: Settings,
    api: RestClient,
}

impl GcpDriver {
    fn url(&self, path: &str, query: &[(&str, &str)]) -> Url {
        self.settings.endpoint.url(&format!("compute/v1/{path}"), query)
    }

    fn vm_url(&self, key: &VmKey, action: &str, query: &[(&str, &str)]) -> Url {
        self.url(
            &format!("{}/instances/{}/{action}", self.settings.zone_path(key), key.name),
            query,
        )
    }

    /// Fetches the entries of all pages of a list. An aggregated list, which groups its entries by
    /// zone, is flattened. `description` names the call in error messages.
    async fn list_all_pages(
        &self,
        description: &'static str,
        path: &str,
        filter: &str,
    ) -> Result<Vec<Value>, ProviderError> {
        let mut entries = Vec::new();
        let mut url = self.url(path, &[("filter", filter)]);
        for _ in 0..PAGES_MAX {
            let page = self.api.get(description, url).await?;
            let zones = page["items"].as_object().into_iter().flatten();
            // Each zone lists its entries under the last segment of the path, such as `instances`.
            let aggregated_entries =
                zones.flat_map(|(_, zone)| zone[last_path_segment(path)].array_items());
            entries.extend(aggregated_entries.chain(page["items"].array_items()).cloned());
            match page["nextPageToken"].str_or_empty() {
                "" => return Ok(entries),
                page_token => {
                    url = self.url(path, &[("filter", filter), ("pageToken", page_token)])
                }
            }
        }
        Err(transient_error(format!("{description}: more than {PAGES_MAX} pages")))
    }

    /// Fetches the description of a machine type from any zone that offers it.
    async fn fetch_machine_type_in_any_zone(&self, shape: &str) -> Result<Value, ProviderError> {
        let Settings { project, default_zone, .. } = &self.settings;
        // Try the default zone first, because lists omit custom machine types.
        let path = format!("projects/{project}/zones/{default_zone}/machineTypes/{shape}");
        let url = self.url(&path, &[]);
        let mut machine_type = self.api.get_optional("getting a machine type", url).await?;
        if machine_type.is_none() {
            let path = format!("projects/{project}/aggregated/machineTypes");
            machine_type = self
                .list_all_pages("listing machine types", &path, &format!("name = {shape:?}"))
                .await?
                .pop();
        }
        machine_type.ok_or_else(|| {
            invalid_request_error(format!(
                "no machine type {shape}; list them with: gcloud compute machine-types list"
            ))
        })
    }

    /// The description of the VM's machine type in its zone.
    async fn fetch_machine_type(&self, vm: &NewVm) -> Result<Value, ProviderError> {
        let zone_path = self.settings.zone_path(&vm.key);
        let shape = &vm.offering.shape;
        let url = self.url(&format!("{zone_path}/machineTypes/{shape}"), &[]);
        let machine_type = self.api.get_optional("getting a machine type", url).await?;
        machine_type.ok_or_else(|| {
            no_capacity_error(format!(
                "{shape} is not offered in {}",
                last_path_segment(&zone_path)
            ))
        })
    }

    /// The VM with this name, even if it does not belong to the cluster.
    async fn find_vm_by_name(&self, key: &VmKey) -> Result<Option<Value>, ProviderError> {
        match self.api.get_optional("getting an instance", self.vm_url(key, NO_ACTION, &[])).await {
            Err(error) if is_unknown_zone(&error) => Ok(None),
            result => result,
        }
    }

    /// The VM with this name, if it has the cluster's label.
    async fn find_cluster_vm(&self, key: &VmKey) -> Result<Option<Value>, ProviderError> {
        Ok(self.find_vm_by_name(key).await?.filter(|vm| belongs_to_cluster(vm, key.cluster)))
    }
}

/// Whether Google rejected the zone. Callers treat this as "not found": otherwise the deletion of a
/// machine that was ordered in a misspelled zone would never finish.
fn is_unknown_zone(error: &ProviderError) -> bool {
    error.message.contains("Invalid value for field 'zone'")
}

fn belongs_to_cluster(vm: &Value, cluster: ClusterId) -> bool {
    vm["labels"][CLUSTER_TAG].str_or_empty() == cluster.to_string()
}

#[tonic::async_trait]
impl Driver for GcpDriver {
    fn account_name(&self) -> String {
        // Include the default zone, because a provider with another default zone would not find the
        // same VMs.
        format!("gcp:{}/{}", self.settings.project, self.settings.default_zone)
    }

    async fn describe_shape(&self, shape: &str) -> Result<MachineResources, ProviderError> {
        let machine_type = self.fetch_machine_type_in_any_zone(shape).await?;
        let local_bytes = disks::bundled_ssd_bytes(shape, &machine_type);
        let pool_settings = self.settings.vm_settings.all().map(|settings| &settings.common);
        let resources = response::resources(&machine_type);
        Ok(cloud::disk::with_local_disks(resources, local_bytes, pool_settings))
    }

    async fn shape_architecture(&self, shape: &str) -> Option<Architecture> {
        let machine_type = self.fetch_machine_type_in_any_zone(shape).await.ok()?;
        Some(response::hardware(shape, &machine_type).architecture)
    }

    async fn create(&self, vm: &NewVm) -> Result<(), ProviderError> {
        if let Some(existing_vm) = self.find_vm_by_name(&vm.key).await? {
            return belongs_to_cluster(&existing_vm, vm.key.cluster)
                .then_some(())
                .ok_or_else(|| cloud::name_in_use_error(&vm.key));
        }
        let machine_type = self.fetch_machine_type(vm).await?;
        let reservation = cloud::reservation_if_readable(self.fetch_reservation(vm).await)?;
        let body =
            request::create_vm_body(vm, &self.settings, &machine_type, reservation.as_ref())?;
        let path = format!("{}/instances", self.settings.zone_path(&vm.key));
        let url = self.url(&path, &[("requestId", &request::request_id(&vm.key))]);
        self.api.call("creating an instance", Method::POST, url, Some(&body)).await.map(drop)
    }

    async fn get_state(&self, key: &VmKey) -> Result<VmState, ProviderError> {
        let fetch_state = async || {
            self.find_cluster_vm(key)
                .await
                .map(|vm| vm.as_ref().map_or(VmState::NotFound, response::vm_state))
        };
        let state = fetch_state().await?;
        if state == VmState::Running {
            return Ok(state);
        }
        // The VM is not running. Fetch the operation that created it, because only that reports
        // whether the creation is still in progress, or why it failed.
        let path = format!("{}/operations", self.settings.zone_path(key));
        let filter = format!("clientOperationId = {:?}", request::request_id(key));
        match self.list_all_pages("listing operations", &path, &filter).await.as_deref() {
            // The state is fetched again, because the operation may have finished in the meantime.
            Ok([operation, ..]) => {
                Ok(response::refine_with_operation(fetch_state().await?, operation))
            }
            Err(error) if !is_unknown_zone(error) => Err(error.clone()),
            Ok([]) | Err(_) => Ok(state),
        }
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<ListedVm>, ProviderError> {
        let path = format!("projects/{}/aggregated/instances", self.settings.project);
        let instances = self
            .list_all_pages(
                "listing instances",
                &path,
                &format!("labels.{CLUSTER_TAG} = \"{cluster}\""),
            )
            .await?;
        let listed_vms =
            instances.iter().filter(|vm| belongs_to_cluster(vm, cluster)).map(|vm| ListedVm {
                name: vm["name"].str_or_empty().into(),
                zone: Some(last_path_segment(vm["zone"].str_or_empty()).into()),
                state: response::vm_state(vm),
            });
        Ok(listed_vms.collect())
    }

    async fn delete(&self, key: &VmKey) -> Result<(), ProviderError> {
        // Send no request ID: Google would treat a retry with the same ID as a duplicate, so a
        // failed deletion could not be repeated.
        if self.find_cluster_vm(key).await?.is_some() {
            self.api.delete("deleting an instance", self.vm_url(key, NO_ACTION, &[])).await?;
        }
        Ok(())
    }

    async fn reboot(&self, key: &VmKey) -> Result<(), ProviderError> {
        self.find_cluster_vm(key).await?.ok_or_else(|| cloud::no_such_vm_error(key))?;
        self.api
            .call("resetting an instance", Method::POST, self.vm_url(key, "reset", &[]), None)
            .await
            .map(drop)
    }

    async fn boot_log(&self, key: &VmKey) -> Result<String, ProviderError> {
        self.find_cluster_vm(key).await?.ok_or_else(|| cloud::no_such_vm_error(key))?;
        // A negative `start` counts from the end of the output. Fetch twice as much as the caller
        // keeps, so that a join token that begins before the kept part is complete, and can be
        // redacted.
        let url =
            self.vm_url(key, "serialPort", &[("start", &format!("-{}", 2 * BOOT_LOG_BYTES_MAX))]);
        Ok(self.api.get("reading a serial port", url).await?["contents"].str_or_empty().into())
    }

    async fn check(&self, pool: &PoolCheck, vms: &[NewVm], report: &mut CheckReport) {
        self.check_pool(pool, vms, report).await;
    }
}
