//! The table `[gcp]`.

use super::credentials::Credentials;
use crate::cloud::patch::Patch;
use crate::cloud::settings::{self, Common, Endpoint, PerPool, update};
use crate::driver::VmKey;
use yard_autoscaler::reconcile;
use yard_runtime::config::Section;

#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) endpoint: Endpoint,
    pub(super) resource_manager: Option<Endpoint>,
    pub(super) project: String,
    pub(super) zone: String,
    pub(super) credentials: Credentials,
    pub(super) polling: reconcile::Settings,
    pub(super) vms: PerPool<VmSettings>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct VmSettings {
    pub(super) common: Common,
    pub(super) subnet: Option<String>,
    pub(super) placement_policy: Option<String>,
    pub(super) gvnic: bool,
    pub(super) project_ssh_keys: bool,
    pub(super) os_login: bool,
    pub(super) patch: Option<Patch>,
}

impl Settings {
    pub(super) fn read(section: &mut Section<'_>) -> Option<Settings> {
        section.about("Compute Engine API");
        let endpoint = section.required("endpoint", "\"https://compute.googleapis.com\"");
        section.about("Resource Manager API, with which `yard pool check` tests permissions");
        let resource_manager = section.optional(
            "resource_manager_endpoint",
            "\"https://cloudresourcemanager.googleapis.com\"",
        );
        let project = section.about("Project of the VMs").required("project", "a project ID");
        let zone = section
            .about("Zone of pools without --zone")
            .required::<String>("zone", "\"us-central1-a\"");
        if let Some(name) = zone.as_ref().filter(|it| it.split('-').count() < 3) {
            section.refuse("zone", name, "this is not a zone", "write one like us-central1-a");
        }
        let credentials = Credentials::read(section);
        Some(Settings {
            polling: settings::polling(section, 60_000),
            vms: PerPool::read(section, VmSettings::update),
            endpoint: endpoint?,
            resource_manager,
            project: project?,
            zone: zone?,
            credentials: credentials?,
        })
    }

    /// The path of a VM's zone.
    pub(super) fn zone_of(&self, key: &VmKey) -> String {
        format!("projects/{}/zones/{}", self.project, key.zone.as_deref().unwrap_or(&self.zone))
    }

    /// The path of a VM's region.
    pub(super) fn region_of(&self, key: &VmKey) -> String {
        let zone = key.zone.as_deref().unwrap_or(&self.zone);
        format!(
            "projects/{}/regions/{}",
            self.project,
            zone.rsplit_once('-').map_or(zone, |it| it.0)
        )
    }

    /// The path of a resource, from its URL, its path, or its name in a collection.
    pub(super) fn resource(&self, collection: &str, name: &str) -> String {
        match name.find("projects/") {
            Some(at) => name[at..].into(),
            None if name.starts_with("global/") || name.starts_with("regions/") => {
                format!("projects/{}/{name}", self.project)
            }
            None => format!("{collection}/{name}"),
        }
    }
}

impl VmSettings {
    fn update(&mut self, section: &mut Section<'_>) {
        self.common.update(section);
        let is_invalid = |c: char| c.is_uppercase() || !(c.is_alphanumeric() || "-_".contains(c));
        for tag in self
            .common
            .tags
            .extract_if(.., |it| it.0.contains(is_invalid) || it.1.contains(is_invalid))
        {
            section.refuse(
                "tags",
                &tag.to_string(),
                "this is not a valid label",
                "use only lowercase letters, digits, - and _",
            );
        }
        update(section.about("Subnet of the VMs"), "subnet", &mut self.subnet, "a name or a path");
        section.about("Compact placement policy");
        update(section, "placement_policy", &mut self.placement_policy, "a name or a path");
        section.about("Whether older machine series use gVNIC too, which is faster than VirtIO");
        self.gvnic = section.flag("gvnic", self.gvnic);
        section.about("Whether the project's SSH keys get accounts on the VMs, with root access");
        self.project_ssh_keys = section.flag("project_ssh_keys", self.project_ssh_keys);
        section.about("Whether the VMs use OS Login, which an organization policy can require");
        self.os_login = section.flag("os_login", self.os_login);
        section.about("Changes to the request that creates a VM");
        update(section, "patch", &mut self.patch, "a JSON Patch or a JSON Merge Patch");
    }
}
