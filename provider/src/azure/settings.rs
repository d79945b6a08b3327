//! The table `[azure]` of the provider's configuration file.

use crate::cloud::http::HttpClient;
use crate::cloud::patch::Patch;
use crate::cloud::read_secret;
use crate::cloud::rest::TokenSource;
use crate::cloud::settings::{
    self, CommonVmSettings, Endpoint, MetadataEndpoint, PerPool, override_optional,
};
use reqwest::{Method, RequestBuilder};
use std::path::PathBuf;
use std::str::FromStr;
use yard_autoscaler::reconcile;
use yard_core::provision::ProviderError;
use yard_runtime::config::Section;

/// How long a new VM may take to appear in Azure's API, unless the configuration sets another time.
const DEFAULT_VISIBILITY_DELAY_MS: u64 = 60_000;
/// The maximum number of entries in `boot_log_domains`.
const BOOT_LOG_DOMAINS_MAX: usize = 8;

/// The settings of the `azure` driver.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) endpoint: Endpoint,
    pub(super) subscription: String,
    pub(super) resource_group: String,
    pub(super) location: String,
    pub(super) credentials: CredentialSource,
    pub(super) boot_log_domains: Vec<String>,
    /// How often the reconciler lists the VMs, and how long a new one may take to appear.
    pub(super) polling: reconcile::PollingSettings,
    pub(super) vm_settings: PerPool<VmSettings>,
}

/// Where the provider gets its Azure access tokens.
#[derive(Clone, Debug)]
pub(super) enum CredentialSource {
    ManagedIdentity {
        metadata_endpoint: MetadataEndpoint,
        client_id: Option<String>,
    },
    ServicePrincipal {
        /// The Microsoft Entra ID server that issues the tokens.
        authority: Endpoint,
        tenant: String,
        client_id: String,
        secret_file: PathBuf,
    },
}

/// The settings of one pool's VMs.
#[derive(Clone, Debug, Default)]
pub(super) struct VmSettings {
    pub(super) common: CommonVmSettings,
    pub(super) subnet: Option<ResourceId>,
    pub(super) ssh_public_key: Option<String>,
    pub(super) availability_set: Option<ResourceId>,
    pub(super) scale_set: Option<ResourceId>,
    pub(super) proximity_placement_group: Option<ResourceId>,
    /// The operator's changes to the request that creates a VM.
    pub(super) patch: Option<Patch>,
}

/// An Azure resource ID. It serializes as a reference to the resource: `{"id": "..."}`.
#[derive(Clone, Debug, serde::Serialize)]
pub(super) struct ResourceId {
    pub(super) id: String,
}

impl FromStr for ResourceId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ResourceId, &'static str> {
        let is_id = text.to_lowercase().starts_with("/subscriptions/");
        is_id.then(|| ResourceId { id: text.into() }).ok_or("this is not a resource ID")
    }
}

impl Settings {
    pub(super) fn read(section: &mut Section<'_>) -> Option<Settings> {
        section.describe_next_key("Azure Resource Manager");
        let endpoint = section.required("endpoint", "\"https://management.azure.com\"");
        section.describe_next_key("Subscription of the VMs");
        let subscription =
            section.required("subscription", "the output of `az account show --query id`");
        section.describe_next_key("Resource group of the VMs");
        let resource_group = section.required("resource_group", "\"yard-vms\"");
        section.describe_next_key("Region of the VMs");
        let location = section.required::<String>("location", "\"eastus\"");
        let credentials = settings::read_credentials(
            section,
            [
                ("managed-identity", read_managed_identity),
                ("service-principal", read_service_principal),
            ],
        );
        section.describe_next_key("Domains from which boot logs may be downloaded");
        let boot_log_domains =
            section.list("boot_log_domains", BOOT_LOG_DOMAINS_MAX, "\"blob.storage.azure.net\"");
        Some(Settings {
            polling: settings::read_polling_settings(section, DEFAULT_VISIBILITY_DELAY_MS),
            vm_settings: PerPool::read(section, VmSettings::override_from),
            endpoint: endpoint?,
            subscription: subscription?,
            resource_group: resource_group?,
            // Also accept the spelling in the Azure portal: `East US` becomes `eastus`.
            location: location?.to_lowercase().replace(' ', ""),
            credentials: credentials?,
            boot_log_domains,
        })
    }
}

fn read_managed_identity(section: &mut Section<'_>) -> Option<CredentialSource> {
    let metadata_endpoint = settings::read_metadata_endpoint(section);
    section.describe_next_key(
        "User-assigned identity of the provider; default: the system-assigned one",
    );
    Some(CredentialSource::ManagedIdentity {
        client_id: section.optional("client_id", "a client ID"),
        metadata_endpoint: metadata_endpoint?,
    })
}

fn read_service_principal(section: &mut Section<'_>) -> Option<CredentialSource> {
    let authority = section.required("authority", "\"https://login.microsoftonline.com\"");
    let tenant = section.required("tenant", "the ID of the tenant");
    let client_id = section.required("client_id", "the appId of the service principal");
    let secret_file =
        section.required("client_secret_file", "the path of a file with its password")?;
    Some(CredentialSource::ServicePrincipal {
        authority: authority?,
        tenant: tenant?,
        client_id: client_id?,
        secret_file,
    })
}

impl VmSettings {
    /// Overrides these settings with the keys that are set in `section`.
    fn override_from(&mut self, section: &mut Section<'_>) {
        const ID_HINT: &str = "a resource ID, which begins with /subscriptions/";
        self.common.override_from(section);
        override_optional(
            section.describe_next_key("Subnet of the VMs"),
            "subnet",
            &mut self.subnet,
            ID_HINT,
        );
        section.describe_next_key("Public key of the account azureuser, which Azure requires");
        override_optional(
            section,
            "ssh_public_key",
            &mut self.ssh_public_key,
            "\"ssh-rsa AAAA...\"",
        );
        if self.ssh_public_key.take_if(|key| !key.starts_with("ssh-")).is_some() {
            // The error omits the value, because the value may be a private key.
            let omitted_value = "";
            section.report_invalid(
                "ssh_public_key",
                omitted_value,
                "this is not a public key",
                "paste the content of the .pub file",
            );
        }
        section.describe_next_key("Availability set, whose VMs share an InfiniBand fabric");
        override_optional(section, "availability_set", &mut self.availability_set, ID_HINT);
        section.describe_next_key("Flexible scale set, for InfiniBand between spot or zonal VMs");
        override_optional(section, "scale_set", &mut self.scale_set, ID_HINT);
        section.describe_next_key("Proximity placement group");
        override_optional(
            section,
            "proximity_placement_group",
            &mut self.proximity_placement_group,
            ID_HINT,
        );
        section.describe_next_key("Changes to the request that creates a VM");
        override_optional(section, "patch", &mut self.patch, "a JSON Patch or a JSON Merge Patch");
    }
}

impl TokenSource for Settings {
    fn token_request(&self, http: &HttpClient) -> Result<RequestBuilder, ProviderError> {
        Ok(match &self.credentials {
            CredentialSource::ManagedIdentity { metadata_endpoint, client_id } => {
                let resource = self.endpoint.url("", &[]);
                let mut query =
                    vec![("api-version", "2018-02-01"), ("resource", resource.as_str())];
                query.extend(client_id.as_deref().map(|id| ("client_id", id)));
                let url = metadata_endpoint.url("metadata/identity/oauth2/token", &query);
                http.request(Method::GET, url).header("metadata", "true")
            }
            CredentialSource::ServicePrincipal { authority, tenant, client_id, secret_file } => {
                let url = authority.url(&format!("{tenant}/oauth2/v2.0/token"), &[]);
                http.request(Method::POST, url).form(&[
                    ("grant_type", "client_credentials"),
                    ("client_id", client_id),
                    ("client_secret", &read_secret(secret_file)?),
                    ("scope", self.endpoint.url(".default", &[]).as_str()),
                ])
            }
        })
    }
}
