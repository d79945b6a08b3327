//! The table `[gcp]` of the provider's configuration file.

use super::credentials::CredentialSource;
use crate::cloud::disk::DiskPerformance;
use crate::cloud::patch::Patch;
use crate::cloud::settings::{
    self, CommonVmSettings, Endpoint, KeyValue, PerPool, override_optional,
};
use crate::driver::VmKey;
use yard_autoscaler::reconcile;
use yard_runtime::config::Section;

/// How long a new VM may take to appear in Google's API, unless the configuration sets another
/// time.
const DEFAULT_VISIBILITY_DELAY_MS: u64 = 60_000;
/// The most local SSDs that Google attaches to a VM on request.
const LOCAL_SSDS_MAX: u64 = 32;
/// The only notice period that Google offers for spot VMs, other than none.
const PREEMPTION_NOTICE_MS: u64 = 120_000;

/// The settings of the `gcp` driver.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) endpoint: Endpoint,
    pub(super) resource_manager_endpoint: Option<Endpoint>,
    pub(super) project: String,
    pub(super) default_zone: String,
    pub(super) credentials: CredentialSource,
    /// The timing with which the reconciler polls the API for VMs.
    pub(super) polling: reconcile::PollingSettings,
    pub(super) vm_settings: PerPool<VmSettings>,
}

/// The settings of one pool's VMs.
#[derive(Clone, Debug, Default)]
pub(super) struct VmSettings {
    pub(super) common: CommonVmSettings,
    pub(super) disk_performance: DiskPerformance,
    /// The number of local SSDs, for machine types that include none.
    pub(super) local_ssd_count: u64,
    /// The time from a spot VM's preemption notice until its shutdown begins.
    pub(super) preemption_notice_ms: u64,
    pub(super) subnet: Option<String>,
    pub(super) placement_policy: Option<String>,
    /// Whether to request gVNIC, Google's faster alternative to VirtIO networking. This matters
    /// only for older machine series: newer ones always use it.
    pub(super) uses_gvnic: bool,
    pub(super) allows_project_ssh_keys: bool,
    pub(super) uses_os_login: bool,
    /// The operator's changes to the request that creates a VM.
    pub(super) patch: Option<Patch>,
}

impl Settings {
    pub(super) fn read(section: &mut Section<'_>) -> Option<Settings> {
        section.describe_next_key("Compute Engine API");
        let endpoint = section.required("endpoint", "\"https://compute.googleapis.com\"");
        section.describe_next_key(
            "Resource Manager API, with which `yard pool check` tests permissions",
        );
        let resource_manager_endpoint = section.optional(
            "resource_manager_endpoint",
            "\"https://cloudresourcemanager.googleapis.com\"",
        );
        let project =
            section.describe_next_key("Project of the VMs").required("project", "a project ID");
        let zone = section
            .describe_next_key("Zone of pools without --zone")
            .required::<String>("zone", "\"us-central1-a\"");
        if let Some(name) = zone.as_ref().filter(|name| name.split('-').count() < 3) {
            section.report_invalid(
                "zone",
                name,
                "this is not a zone",
                "write one like us-central1-a",
            );
        }
        let credentials = CredentialSource::from_config(section);
        Some(Settings {
            polling: settings::read_polling_settings(section, DEFAULT_VISIBILITY_DELAY_MS),
            vm_settings: PerPool::read(section, VmSettings::override_from),
            endpoint: endpoint?,
            resource_manager_endpoint,
            project: project?,
            default_zone: zone?,
            credentials: credentials?,
        })
    }

    /// The path of a VM's zone.
    pub(super) fn zone_path(&self, key: &VmKey) -> String {
        format!(
            "projects/{}/zones/{}",
            self.project,
            key.zone.as_deref().unwrap_or(&self.default_zone)
        )
    }

    /// The path of a VM's region.
    pub(super) fn region_path(&self, key: &VmKey) -> String {
        let zone = key.zone.as_deref().unwrap_or(&self.default_zone);
        let region = zone.rsplit_once('-').map_or(zone, |(region, _)| region);
        format!("projects/{}/regions/{region}", self.project)
    }

    /// The full path of a resource. `name` is its URL, its path, or a bare name, which is looked up
    /// under the path `collection`.
    pub(super) fn resource_path(&self, collection: &str, name: &str) -> String {
        match name.find("projects/") {
            Some(offset) => name[offset..].into(),
            None if name.starts_with("global/") || name.starts_with("regions/") => {
                format!("projects/{}/{name}", self.project)
            }
            None => format!("{collection}/{name}"),
        }
    }
}

impl VmSettings {
    /// Overrides these settings with the keys that are set in `section`.
    fn override_from(&mut self, section: &mut Section<'_>) {
        self.common.override_from(section);
        self.disk_performance.override_from(section);
        section.describe_next_key("Local SSDs, which are billed, for shapes that include none");
        self.local_ssd_count =
            section.number("local_ssds", self.local_ssd_count, 0..=LOCAL_SSDS_MAX);
        self.read_preemption_notice(section);
        // Google Cloud calls tags *labels*, and restricts their characters.
        let is_invalid_char =
            |c: char| c.is_uppercase() || !(c.is_alphanumeric() || "-_".contains(c));
        let is_invalid_label = |tag: &mut KeyValue| {
            let KeyValue(key, value) = tag;
            key.contains(is_invalid_char) || value.contains(is_invalid_char)
        };
        for tag in self.common.tags.extract_if(.., is_invalid_label) {
            section.report_invalid(
                "tags",
                &tag.to_string(),
                "this is not a valid label",
                "use only lowercase letters, digits, - and _",
            );
        }
        override_optional(
            section.describe_next_key("Subnet of the VMs"),
            "subnet",
            &mut self.subnet,
            "a name or a path",
        );
        section.describe_next_key("Compact placement policy");
        override_optional(
            section,
            "placement_policy",
            &mut self.placement_policy,
            "a name or a path",
        );
        section.describe_next_key(
            "Whether older machine series use gVNIC too, which is faster than VirtIO",
        );
        self.uses_gvnic = section.flag("gvnic", self.uses_gvnic);
        section.describe_next_key(
            "Whether the project's SSH keys get accounts on the VMs, with root access",
        );
        self.allows_project_ssh_keys =
            section.flag("project_ssh_keys", self.allows_project_ssh_keys);
        section.describe_next_key(
            "Whether the VMs use OS Login, which an organization policy can require",
        );
        self.uses_os_login = section.flag("os_login", self.uses_os_login);
        section.describe_next_key("Changes to the request that creates a VM");
        override_optional(section, "patch", &mut self.patch, "a JSON Patch or a JSON Merge Patch");
    }

    fn read_preemption_notice(&mut self, section: &mut Section<'_>) {
        const KEY: &str = "preemption_notice";
        section.describe_next_key("Notice before the shutdown of a spot VM: 0 or \"120s\"");
        let notice_ms =
            section.duration_ms(KEY, self.preemption_notice_ms, 0..=PREEMPTION_NOTICE_MS);
        if [0, PREEMPTION_NOTICE_MS].contains(&notice_ms) {
            self.preemption_notice_ms = notice_ms;
        } else {
            let value = yard_common::format_duration(notice_ms);
            let message = "Google offers no such notice period";
            section.report_invalid(KEY, &value, message, "write \"120s\" or 0");
        }
    }
}
