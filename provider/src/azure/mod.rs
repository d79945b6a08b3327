//! The `azure` driver: standalone VMs in one resource group.
//!
//! - `settings`: the configuration and the credentials
//! - `request`, `response`: building requests, and parsing responses
//! - `subscription`: the limits of trial and restricted subscriptions
//! - `check`, `image`: `yard pool check`
//!
//! A VM's name makes its creation idempotent. A VM counts as deleted when Azure returns 404 for it,
//! and none of its *parts* (disks, NICs and public addresses) remains in the resource group.

mod check;
mod image;
mod request;
mod response;
mod settings;
mod subscription;

use crate::check::CheckReport;
use crate::cloud::cache::Cache;
use crate::cloud::rest::RestClient;
use crate::cloud::{self, CLUSTER_TAG, JsonExt, PAGES_MAX};
use crate::driver::{
    Architecture, Driver, DriverContext, DriverSettings, ListedVm, NewVm, VmKey, VmState,
};
use crate::error::{invalid_request_error, transient_error};
use reqwest::{Method, Url};
use serde_json::Value;
use settings::Settings;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use yard_autoscaler::reconcile;
use yard_common::id::ClusterId;
use yard_core::provision::{MachineResources, PoolCheck, ProviderError};
use yard_runtime::config::Section;

const COMPUTE_API_VERSION: &str = "2024-11-01";
const NETWORK_API_VERSION: &str = "2024-05-01";
/// The resource type and API version of each part of a VM, in the order in which the parts can be
/// deleted.
const VM_PART_TYPES: [(&str, &str); 3] = [
    ("Microsoft.Compute/disks", "2023-10-02"),
    ("Microsoft.Network/networkInterfaces", NETWORK_API_VERSION),
    ("Microsoft.Network/publicIPAddresses", NETWORK_API_VERSION),
];
/// How long the list of the region's VM sizes is cached.
const SIZE_CACHE_LIFETIME: Duration = Duration::from_secs(600);

/// Reads the table `[azure]`.
pub(crate) fn read_settings(section: &mut Section<'_>) -> Option<Box<dyn DriverSettings>> {
    Some(Box::new(Settings::read(section)?))
}

impl DriverSettings for Settings {
    fn create_driver(&self, _: &DriverContext) -> Result<Arc<dyn Driver>, ProviderError> {
        let subscription_path = format!("/subscriptions/{}", self.subscription);
        Ok(Arc::new(AzureDriver {
            api: RestClient::new(Box::new(self.clone()), response::classify_error)?,
            resource_group_id: format!(
                "{subscription_path}/resourceGroups/{}",
                self.resource_group
            ),
            compute_path: format!("{subscription_path}/providers/Microsoft.Compute"),
            settings: self.clone(),
            size_cache: Cache::default(),
            leftover_part_prefixes: Mutex::default(),
        }))
    }

    fn machines_are_local_processes(&self) -> bool {
        false
    }

    fn agent_cloud_name(&self) -> Option<&'static str> {
        Some("azure")
    }

    fn configured_pool_names(&self) -> Option<Vec<&str>> {
        Some(self.vm_settings.pool_names())
    }

    fn metadata_host(&self) -> Option<&str> {
        match &self.credentials {
            settings::CredentialSource::ManagedIdentity { metadata_endpoint, .. } => {
                Some(metadata_endpoint.host())
            }
            settings::CredentialSource::ServicePrincipal { .. } => None,
        }
    }

    fn polling_settings(&self) -> reconcile::PollingSettings {
        self.polling
    }
}

struct AzureDriver {
    settings: Settings,
    api: RestClient,
    /// The ID of the resource group.
    resource_group_id: String,
    /// The path of the subscription's Compute API, below which are VM sizes, images and quotas.
    compute_path: String,
    size_cache: Cache<Arc<Vec<Value>>>,
    /// The name prefixes of the parts (disks, NICs and addresses) that deleted VMs may have left
    /// behind. This set need not survive a crash: after a restart the delete call is repeated,
    /// which adds the prefix again.
    leftover_part_prefixes: Mutex<BTreeSet<String>>,
}

impl AzureDriver {
    fn url(&self, path: &str, api_version: &str, query: &[(&str, &str)]) -> Url {
        self.settings.endpoint.url(path, &[&[("api-version", api_version)], query].concat())
    }

    /// The URL of `path` below the resource group's VMs: empty for the list of VMs, `NAME` for one
    /// VM, or `NAME/ACTION`.
    fn vm_url(&self, path: &str, query: &[(&str, &str)]) -> Url {
        let path = format!(
            "{}/providers/Microsoft.Compute/virtualMachines/{path}",
            self.resource_group_id
        );
        self.url(&path, COMPUTE_API_VERSION, query)
    }

    /// Fetches the entries of all pages of a list.
    async fn list_all_pages(
        &self,
        operation: &'static str,
        mut url: Url,
    ) -> Result<Vec<Value>, ProviderError> {
        let mut entries = Vec::new();
        for _ in 0..PAGES_MAX {
            let page = self.api.get(operation, url).await?;
            entries.extend(page["value"].array_items().cloned());
            if page["nextLink"].str_or_empty().is_empty() {
                return Ok(entries);
            }
            let next_url = Url::parse(page["nextLink"].str_or_empty()).ok();
            url = next_url.filter(|url| self.settings.endpoint.has_same_origin(url)).ok_or_else(
                || {
                    invalid_request_error(format!(
                        "{operation}: the next page is not at the configured endpoint"
                    ))
                },
            )?;
        }
        Err(transient_error(format!("{operation}: more than {PAGES_MAX} pages")))
    }

    /// Fetches the description of one of the region's VM sizes. A *size* is Azure's word for a
    /// shape.
    async fn fetch_vm_size(&self, name: &str) -> Result<Value, ProviderError> {
        let location = &self.settings.location;
        let fetch = async {
            let filter = format!("location eq '{location}'");
            let url = self.url(
                &format!("{}/skus", self.compute_path),
                "2021-07-01",
                &[("$filter", &filter)],
            );
            let mut sizes = self.list_all_pages("listing VM sizes", url).await?;
            sizes.retain(|size| size["resourceType"] == "virtualMachines");
            Ok((Arc::new(sizes), SIZE_CACHE_LIFETIME))
        };
        let sizes = self.size_cache.get_or_fetch(fetch).await?;
        let size = sizes.iter().find(|size| size["name"].str_or_empty().eq_ignore_ascii_case(name));
        size.cloned().ok_or_else(|| {
            invalid_request_error(format!(
                "{location} has no VM size {name}; see `az vm list-skus`"
            ))
        })
    }

    /// The VM that has the name in `key`, even if it does not belong to the cluster.
    async fn find_vm_by_name(&self, key: &VmKey) -> Result<Option<Value>, ProviderError> {
        self.api
            .get_optional("getting a VM", self.vm_url(&key.name, &[("$expand", "instanceView")]))
            .await
    }

    /// The VM that has the name in `key`, if it has the cluster's tag.
    async fn find_cluster_vm(&self, key: &VmKey) -> Result<Option<Value>, ProviderError> {
        Ok(self.find_vm_by_name(key).await?.filter(|vm| belongs_to_cluster(vm, key.cluster)))
    }

    /// Invokes an action, such as `restart`, on a VM of the cluster.
    async fn post_vm_action(
        &self,
        key: &VmKey,
        action: &'static str,
    ) -> Result<Value, ProviderError> {
        let vm = self.find_cluster_vm(key).await?.ok_or_else(|| cloud::no_such_vm_error(key))?;
        if action == "restart" && vm["properties"]["provisioningState"] == "Creating" {
            return Err(transient_error("the VM is still being created"));
        }
        self.api
            .call(action, Method::POST, self.vm_url(&format!("{}/{action}", key.name), &[]), None)
            .await
    }

    /// Finds one disk, NIC or address that Azure did not delete with its VM, by the `prefix` of its
    /// name, and starts to delete it. Returns whether there was one.
    async fn delete_leftover_part(&self, prefix: &str) -> Result<bool, ProviderError> {
        let filter = format!("substringof('{prefix}', name)");
        let url = self.url(
            &format!("{}/resources", self.resource_group_id),
            "2021-04-01",
            &[("$filter", &filter)],
        );
        let resources = self.list_all_pages("listing the parts of a VM", url).await?;
        for (part_type, api_version) in VM_PART_TYPES {
            for part in resources
                .iter()
                .filter(|part| part["type"].str_or_empty().eq_ignore_ascii_case(part_type))
            {
                let url = self.url(part["id"].str_or_empty(), api_version, &[]);
                if part["name"].str_or_empty().starts_with(prefix)
                    && self.api.delete(part_type, url).await?
                {
                    tracing::info!(
                        id = part["id"].str_or_empty(),
                        "deleting a part of a deleted VM"
                    );
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

fn belongs_to_cluster(vm: &Value, cluster: ClusterId) -> bool {
    vm["tags"][CLUSTER_TAG].str_or_empty() == cluster.to_string()
}

#[tonic::async_trait]
impl Driver for AzureDriver {
    fn account_name(&self) -> String {
        format!("azure:{}/{}", self.settings.subscription, self.settings.resource_group)
            .to_lowercase()
    }

    async fn describe_shape(&self, shape: &str) -> Result<MachineResources, ProviderError> {
        let size = self.fetch_vm_size(shape).await?;
        let nvme_mib =
            response::size_capability(&size, "NvmeDiskSizeInMiB").number_or_zero() as u64;
        let pool_settings = self.settings.vm_settings.all().map(|settings| &settings.common);
        Ok(cloud::disk::with_local_disks(response::resources(&size), nvme_mib << 20, pool_settings))
    }

    async fn shape_architecture(&self, shape: &str) -> Option<Architecture> {
        Some(response::hardware(&self.fetch_vm_size(shape).await.ok()?).architecture)
    }

    async fn create(&self, vm: &NewVm) -> Result<(), ProviderError> {
        if let Some(existing_vm) = self.find_vm_by_name(&vm.key).await? {
            return belongs_to_cluster(&existing_vm, vm.key.cluster)
                .then_some(())
                .ok_or_else(|| cloud::name_in_use_error(&vm.key));
        }
        let size = self.fetch_vm_size(&vm.offering.shape).await?;
        let body = request::create_vm_body(
            vm,
            self.settings.vm_settings.for_pool(&vm.pool),
            &self.settings.location,
            &size,
        )?;
        let url = self.vm_url(&vm.key.name, &[]);
        match self.api.create("creating a VM", url, &body).await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.explain_create_error(error, vm, &size).await),
        }
    }

    async fn get_state(&self, key: &VmKey) -> Result<VmState, ProviderError> {
        if let Some(vm) = self.find_cluster_vm(key).await? {
            return Ok(response::vm_state(&vm));
        }
        // The VM is gone. Each call deletes one leftover part, and reports `Deleting` until none
        // remains.
        let prefix = request::part_name_prefix(key);
        let may_have_leftover_parts = self.leftover_part_prefixes.lock().await.contains(&prefix);
        if may_have_leftover_parts && self.delete_leftover_part(&prefix).await? {
            return Ok(VmState::Deleting);
        }
        self.leftover_part_prefixes.lock().await.remove(&prefix);
        Ok(VmState::NotFound)
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<ListedVm>, ProviderError> {
        let all_vms = self.list_all_pages("listing VMs", self.vm_url("", &[])).await?;
        let listed_vms =
            all_vms.iter().filter(|vm| belongs_to_cluster(vm, cluster)).map(|vm| ListedVm {
                name: vm["name"].str_or_empty().into(),
                zone: vm["zones"][0].as_str().map(Into::into),
                state: response::vm_state(vm),
            });
        Ok(listed_vms.collect())
    }

    async fn delete(&self, key: &VmKey) -> Result<(), ProviderError> {
        self.leftover_part_prefixes.lock().await.insert(request::part_name_prefix(key));
        if self.find_cluster_vm(key).await?.is_some() {
            self.api
                .delete("deleting a VM", self.vm_url(&key.name, &[("forceDeletion", "true")]))
                .await?;
        }
        Ok(())
    }

    async fn reboot(&self, key: &VmKey) -> Result<(), ProviderError> {
        self.post_vm_action(key, "restart").await.map(drop)
    }

    async fn boot_log(&self, key: &VmKey) -> Result<String, ProviderError> {
        const OPERATION: &str = "downloading a boot log";
        let links = self.post_vm_action(key, "retrieveBootDiagnosticsData").await?;
        let Ok(url) = Url::parse(links["serialConsoleLogBlobUri"].str_or_empty()) else {
            return Ok(String::new());
        };
        let host = url.host_str().unwrap_or_default();
        let is_in_domain = |domain: &String| format!(".{host}").ends_with(&format!(".{domain}"));
        if !self.settings.boot_log_domains.iter().any(is_in_domain) {
            return Ok(format!(
                "(the boot log is at {host}, which is not in azure.boot_log_domains)"
            ));
        }
        let http = &self.api.http;
        let response = http.send(OPERATION, http.request(Method::GET, url)).await?;
        if response.status.is_success() {
            // The log is a page blob, which is padded with zeros.
            Ok(response.body.replace('\0', ""))
        } else {
            Err(transient_error(response.unexpected_error(OPERATION).message))
        }
    }

    async fn check(&self, pool: &PoolCheck, vms: &[NewVm], report: &mut CheckReport) {
        self.check_pool(pool, vms, report).await;
    }
}
