//! The table `[aws]`.

use super::credentials::Credentials;
use crate::cloud::settings::{self, Common, Endpoint, Pair, PerPool, update};
use yard_autoscaler::reconcile;
use yard_runtime::config::Section;

/// Prefixes of the `RunInstances` parameters that the operator must not set, because the provider
/// relies on them to manage an instance.
const PROTECTED: &[&str] = &[
    "Action",
    "Version",
    "DryRun",
    "ClientToken",
    "MinCount",
    "MaxCount",
    "InstanceType",
    "UserData",
    "TagSpecification",
    "DisableApiTermination",
    "InstanceMarketOptions.MarketType",
    "InstanceMarketOptions.SpotOptions.SpotInstanceType",
];
/// How long EC2 may take to list a new instance, unless the configuration sets another time.
const DEFAULT_VISIBILITY_MS: u64 = 120_000;

/// The settings of the `aws` driver.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) endpoint: Endpoint,
    pub(super) quotas: Option<Endpoint>,
    pub(super) region: String,
    pub(super) account: String,
    pub(super) credentials: Credentials,
    pub(super) polling: reconcile::Settings,
    pub(super) vms: PerPool<VmSettings>,
}

/// The settings of one pool's VMs.
#[derive(Clone, Debug, Default)]
pub(super) struct VmSettings {
    pub(super) common: Common,
    pub(super) subnets: Vec<String>,
    pub(super) security_groups: Vec<String>,
    pub(super) placement_group: Option<String>,
    pub(super) efa: bool,
    pub(super) capacity_block: bool,
    pub(super) launch_template: Option<String>,
    pub(super) parameters: Vec<Pair>,
}

impl Settings {
    pub(super) fn read(section: &mut Section<'_>) -> Option<Settings> {
        section.about("EC2 API of the region");
        let endpoint = section.required("endpoint", "\"https://ec2.REGION.amazonaws.com\"");
        section.about("Service Quotas API, with which `yard pool check` reads quotas");
        let quotas =
            section.optional("quotas_endpoint", "\"https://servicequotas.REGION.amazonaws.com\"");
        let region =
            section.about("Region of the VMs").required::<String>("region", "\"us-east-1\"");
        if let Some(name) = region.as_ref().filter(|name| !name.ends_with(char::is_numeric)) {
            section.refuse("region", name, "this is not a region", "write one like us-east-1");
        }
        let account =
            section.about("Account of the VMs").required::<String>("account", "\"123456789012\"");
        let credentials = Credentials::read(section);
        Some(Settings {
            polling: settings::polling(section, DEFAULT_VISIBILITY_MS),
            vms: PerPool::read(section, VmSettings::update),
            endpoint: endpoint?,
            quotas: quotas_endpoint,
            region: region?,
            // The AWS console shows an account as 1234-5678-9012.
            account: account?.replace('-', ""),
            credentials: credentials?,
        })
    }
}

impl VmSettings {
    /// Overrides these settings with the keys that the table has.
    fn update(&mut self, section: &mut Section<'_>) {
        self.common.update(section);
        section.about("Subnets of the VMs, one per zone; pools without --zone use the first");
        self.subnets = section.list_or("subnets", self.subnets.clone(), 16, "\"subnet-...\"");
        section.about("Security groups of the VMs; default: that of the VPC");
        self.security_groups =
            section.list_or("security_groups", self.security_groups.clone(), 16, "\"sg-...\"");
        for group in self.security_groups.extract_if(.., |group| !group.starts_with("sg-")) {
            section.refuse("security_groups", &group, "this is not an ID", "write sg-...");
        }
        update(
            section.about("Cluster placement group"),
            "placement_group",
            &mut self.placement_group,
            "a name",
        );
        self.efa = section
            .about("Whether each network card gets an Elastic Fabric Adapter")
            .flag("efa", self.efa);
        section.about("Whether `reservation` is a Capacity Block");
        self.capacity_block = section.flag("capacity_block", self.capacity_block);
        section.about("Launch template, for settings that have no key here");
        update(
            section,
            "launch_template",
            &mut self.launch_template,
            "an ID or a name, with an optional :VERSION",
        );
        section.about("Further parameters of RunInstances");
        for parameter in section.list::<Pair>("parameters", 256, "\"KeyName=mine\"") {
            let Pair(key, _) = &parameter;
            if PROTECTED.iter().any(|prefix| key.starts_with(prefix)) {
                section.refuse("parameters", key, "the provider sets this parameter", "remove it");
            }
            self.parameters.push(parameter);
        }
    }
}
