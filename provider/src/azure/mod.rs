//! The `azure` driver: standalone VMs in one resource group.
//!
//! - `settings`: the configuration and the credentials
//! - `request`, `response`: building requests, and parsing responses
//! - `check`: `yard pool check`
//!
//! A VM's name makes its creation idempotent. A VM counts as deleted when Azure returns 404 for it,
//! and none of its *parts* (disks, NICs and public addresses) remains in the resource group.

mod check;
mod request;
mod response;
mod settings;

use crate::check::Report;
use crate::cloud::cache::Cache;
use crate::cloud::rest::Rest;
use crate::cloud::{self, CLUSTER_TAG, Json, PAGES_MAX};
use crate::driver::{Context, Driver, DriverSettings, ListedVm, NewVm, VmKey, VmState};
use crate::error::{invalid, transient};
use reqwest::{Method, Url};
use serde_json::Value;
use settings::Settings;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use yard_autoscaler::reconcile;
use yard_common::id::ClusterId;
use yard_core::provision::{PoolCheck, ProviderError, Resources};
use yard_runtime::config::Section;

const COMPUTE: &str = "2024-11-01";
const NETWORK: &str = "2024-05-01";
/// The resource type and API version of each part of a VM, in the order in which the parts can be
/// deleted.
const PARTS: [(&str, &str); 3] = [
    ("Microsoft.Compute/disks", "2023-10-02"),
    ("Microsoft.Network/networkInterfaces", NETWORK),
    ("Microsoft.Network/publicIPAddresses", NETWORK),
];
/// How long the list of the region's VM sizes is cached.
const CATALOGUE_LIFETIME: Duration = Duration::from_secs(600);

/// Reads the table `[azure]`.
pub(crate) fn read(section: &mut Section<'_>) -> Option<Box<dyn DriverSettings>> {
    Some(Box::new(Settings::read(section)?))
}

impl DriverSettings for Settings {
    fn open(&self, _: &Context) -> Result<Arc<dyn Driver>, ProviderError> {
        let subscription_path = format!("/subscriptions/{}", self.subscription);
        Ok(Arc::new(Azure {
            api: Rest::new(Box::new(self.clone()), response::error)?,
            group: format!("{subscription_path}/resourceGroups/{}", self.resource_group),
            compute: format!("{subscription_path}/providers/Microsoft.Compute"),
            settings: self.clone(),
            sizes: Cache::default(),
            deleting: Mutex::default(),
        }))
    }

    fn runs_machines_here(&self) -> bool {
        false
    }

    fn notices(&self) -> Option<&'static str> {
        Some("azure")
    }

    fn pool_tables(&self) -> Option<Vec<&str>> {
        Some(self.vms.names())
    }

    fn metadata_host(&self) -> Option<&str> {
        match &self.credentials {
            settings::Credentials::ManagedIdentity { metadata, .. } => Some(metadata.host()),
            settings::Credentials::ServicePrincipal { .. } => None,
        }
    }

    fn polling(&self) -> reconcile::Settings {
        self.polling
    }
}

struct Azure {
    settings: Settings,
    api: Rest,
    /// The ID of the resource group.
    group: String,
    /// The path of the subscription's Compute API, below which are VM sizes, images and quotas.
    compute: String,
    sizes: Cache<Arc<Vec<Value>>>,
    /// The part name prefixes of deleted VMs whose parts may remain. A new instance of the service
    /// repeats the delete call, so this set need not survive a crash.
    deleting: Mutex<BTreeSet<String>>,
}

impl Azure {
    fn url(&self, path: &str, api_version: &str, query: &[(&str, &str)]) -> Url {
        self.settings.endpoint.url(path, &[&[("api-version", api_version)], query].concat())
    }

    fn vm_url(&self, path: &str, query: &[(&str, &str)]) -> Url {
        let path = format!("{}/providers/Microsoft.Compute/virtualMachines/{path}", self.group);
        self.url(&path, COMPUTE, query)
    }

    /// Fetches the entries of all pages of a list.
    async fn pages(
        &self,
        operation: &'static str,
        mut url: Url,
    ) -> Result<Vec<Value>, ProviderError> {
        let mut entries = Vec::new();
        for _ in 0..PAGES_MAX {
            let page = self.api.get(operation, url).await?;
            entries.extend(page["value"].items().cloned());
            if page["nextLink"].text().is_empty() {
                return Ok(entries);
            }
            let next_url = Url::parse(page["nextLink"].text()).ok();
            url = next_url.filter(|url| self.settings.endpoint.contains(url)).ok_or_else(|| {
                invalid(format!("{operation}: the next page is not at the configured endpoint"))
            })?;
        }
        Err(transient(format!("{operation}: more than {PAGES_MAX} pages")))
    }

    /// The catalog entry of a VM size.
    async fn size(&self, name: &str) -> Result<Value, ProviderError> {
        let location = &self.settings.location;
        let fetch = async {
            let filter = format!("location eq '{location}'");
            let url =
                self.url(&format!("{}/skus", self.compute), "2021-07-01", &[("$filter", &filter)]);
            let mut sizes = self.pages("listing VM sizes", url).await?;
            sizes.retain(|size| size["resourceType"] == "virtualMachines");
            Ok((Arc::new(sizes), CATALOGUE_LIFETIME))
        };
        let sizes = self.sizes.get(fetch).await?;
        let size = sizes.iter().find(|size| size["name"].text().eq_ignore_ascii_case(name));
        size.cloned().ok_or_else(|| {
            invalid(format!("{location} has no VM size {name}; see `az vm list-skus`"))
        })
    }

    /// The VM with this name, even if it does not belong to the cluster.
    async fn find(&self, key: &VmKey) -> Result<Option<Value>, ProviderError> {
        self.api.find("getting a VM", self.vm_url(&key.name, &[("$expand", "instanceView")])).await
    }

    /// The VM with this name, if it has the cluster's tag.
    async fn own(&self, key: &VmKey) -> Result<Option<Value>, ProviderError> {
        Ok(self.find(key).await?.filter(|vm| belongs(vm, key.cluster)))
    }

    /// Invokes an action, such as `restart`, on a VM of the cluster.
    async fn post(&self, key: &VmKey, action: &'static str) -> Result<Value, ProviderError> {
        let vm = self.own(key).await?.ok_or_else(|| cloud::no_such_vm(key))?;
        if action == "restart" && vm["properties"]["provisioningState"] == "Creating" {
            return Err(transient("the VM is still being created"));
        }
        self.api
            .call(action, Method::POST, self.vm_url(&format!("{}/{action}", key.name), &[]), None)
            .await
    }

    /// Starts to delete one part that Azure did not delete with its VM. Returns whether there was
    /// such a part.
    async fn delete_leftover(&self, prefix: &str) -> Result<bool, ProviderError> {
        let filter = format!("substringof('{prefix}', name)");
        let url =
            self.url(&format!("{}/resources", self.group), "2021-04-01", &[("$filter", &filter)]);
        let resources = self.pages("listing the parts of a VM", url).await?;
        for (part_type, api_version) in PARTS {
            for part in
                resources.iter().filter(|part| part["type"].text().eq_ignore_ascii_case(part_type))
            {
                let url = self.url(part["id"].text(), api_version, &[]);
                if part["name"].text().starts_with(prefix)
                    && self.api.delete(part_type, url).await?
                {
                    tracing::info!(id = part["id"].text(), "deleting a part of a deleted VM");
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

fn belongs(vm: &Value, cluster: ClusterId) -> bool {
    vm["tags"][CLUSTER_TAG].text() == cluster.to_string()
}

#[tonic::async_trait]
impl Driver for Azure {
    fn account(&self) -> String {
        format!("azure:{}/{}", self.settings.subscription, self.settings.resource_group)
            .to_lowercase()
    }

    async fn describe(&self, shape: &str) -> Result<Resources, ProviderError> {
        Ok(response::resources(&self.size(shape).await?))
    }

    async fn create(&self, vm: &NewVm) -> Result<(), ProviderError> {
        if let Some(existing_vm) = self.find(&vm.key).await? {
            return belongs(&existing_vm, vm.key.cluster)
                .then_some(())
                .ok_or_else(|| cloud::name_in_use(&vm.key));
        }
        let size = self.size(&vm.offering.shape).await?;
        let body =
            request::body(vm, self.settings.vms.of(&vm.pool), &self.settings.location, &size)?;
        self.api
            .call("creating a VM", Method::PUT, self.vm_url(&vm.key.name, &[]), Some(&body))
            .await
            .map(drop)
    }

    async fn get(&self, key: &VmKey) -> Result<VmState, ProviderError> {
        if let Some(vm) = self.own(key).await? {
            return Ok(response::state(&vm));
        }
        let prefix = request::prefix(key);
        let is_deleting = self.deleting.lock().await.contains(&prefix);
        if is_deleting && self.delete_leftover(&prefix).await? {
            return Ok(VmState::Deleting);
        }
        self.deleting.lock().await.remove(&prefix);
        Ok(VmState::NotFound)
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<ListedVm>, ProviderError> {
        let all_vms = self.pages("listing VMs", self.vm_url("", &[])).await?;
        let listed_vms = all_vms.iter().filter(|vm| belongs(vm, cluster)).map(|vm| ListedVm {
            name: vm["name"].text().into(),
            zone: vm["zones"][0].as_str().map(Into::into),
            state: response::state(vm),
        });
        Ok(listed_vms.collect())
    }

    async fn delete(&self, key: &VmKey) -> Result<(), ProviderError> {
        self.deleting.lock().await.insert(request::prefix(key));
        if self.own(key).await?.is_some() {
            self.api
                .delete("deleting a VM", self.vm_url(&key.name, &[("forceDeletion", "true")]))
                .await?;
        }
        Ok(())
    }

    async fn reboot(&self, key: &VmKey) -> Result<(), ProviderError> {
        self.post(key, "restart").await.map(drop)
    }

    async fn boot_log(&self, key: &VmKey) -> Result<String, ProviderError> {
        const OPERATION: &str = "downloading a boot log";
        let links = self.post(key, "retrieveBootDiagnosticsData").await?;
        let Ok(url) = Url::parse(links["serialConsoleLogBlobUri"].text()) else {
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
            Err(transient(response.unexpected(OPERATION).message))
        }
    }

    async fn check(&self, pool: &PoolCheck, vms: &[NewVm], report: &mut Report) {
        self.check_pool(pool, vms, report).await;
    }
}
