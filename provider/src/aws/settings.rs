//! The table `[aws]` of the provider's configuration file.

use super::credentials::CredentialSource;
use crate::cloud::disk::DiskPerformance;
use crate::cloud::settings::{
    self, CommonVmSettings, Endpoint, KeyValue, PerPool, override_optional,
};
use yard_autoscaler::reconcile;
use yard_runtime::config::Section;

/// Prefixes of the `RunInstances` parameters that the operator must not set, because the provider
/// relies on them to manage an instance.
const PROTECTED_PARAMETERS: &[&str] = &[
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
/// How long a new instance may take to appear in EC2's lists, unless the configuration sets another
/// time.
const DEFAULT_VISIBILITY_DELAY_MS: u64 = 120_000;
const SUBNETS_MAX: usize = 16;
const SECURITY_GROUPS_MAX: usize = 16;
const EXTRA_PARAMETERS_MAX: usize = 256;

/// The settings of the `aws` driver.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) endpoint: Endpoint,
    pub(super) quotas_endpoint: Option<Endpoint>,
    pub(super) region: String,
    pub(super) account: String,
    pub(super) credentials: CredentialSource,
    /// How often the reconciler lists instances, and how long a new one may be missing from EC2's
    /// responses.
    pub(super) polling: reconcile::PollingSettings,
    pub(super) vm_settings: PerPool<VmSettings>,
}

/// The settings of one pool's VMs.
#[derive(Clone, Debug, Default)]
pub(super) struct VmSettings {
    pub(super) common: CommonVmSettings,
    pub(super) disk_performance: DiskPerformance,
    pub(super) subnets: Vec<String>,
    pub(super) security_groups: Vec<String>,
    pub(super) placement_group: Option<String>,
    /// Whether each network card gets an Elastic Fabric Adapter, AWS's RDMA interface.
    pub(super) uses_efa: bool,
    /// Whether the operator has declared the capacity reservation an EC2 Capacity Block. If not,
    /// the driver detects a Capacity Block, provided that it can read the reservation from EC2.
    pub(super) is_capacity_block: bool,
    pub(super) launch_template: Option<String>,
    /// The operator's additional parameters for `RunInstances`.
    pub(super) extra_parameters: Vec<KeyValue>,
}

impl Settings {
    /// Reads the table `[aws]`.
    pub(super) fn read(section: &mut Section<'_>) -> Option<Settings> {
        section.describe_next_key("EC2 API of the region");
        let endpoint = section.required("endpoint", "\"https://ec2.REGION.amazonaws.com\"");
        section.describe_next_key("Service Quotas API, with which `yard pool check` reads quotas");
        let quotas_endpoint =
            section.optional("quotas_endpoint", "\"https://servicequotas.REGION.amazonaws.com\"");
        let region = section
            .describe_next_key("Region of the VMs")
            .required::<String>("region", "\"us-east-1\"");
        if let Some(name) = region.as_ref().filter(|name| !name.ends_with(char::is_numeric)) {
            section.report_invalid(
                "region",
                name,
                "this is not a region",
                "write one like us-east-1",
            );
        }
        let account = section
            .describe_next_key("Account of the VMs")
            .required::<String>("account", "\"123456789012\"");
        let credentials = CredentialSource::from_config(section);
        Some(Settings {
            polling: settings::read_polling_settings(section, DEFAULT_VISIBILITY_DELAY_MS),
            vm_settings: PerPool::read(section, VmSettings::override_from),
            endpoint: endpoint?,
            quotas_endpoint,
            region: region?,
            // The AWS console shows an account as 1234-5678-9012.
            account: account?.replace('-', ""),
            credentials: credentials?,
        })
    }
}

impl VmSettings {
    /// Overrides these settings with the keys that are set in `section`.
    fn override_from(&mut self, section: &mut Section<'_>) {
        self.common.override_from(section);
        self.disk_performance.override_from(section);
        section.describe_next_key(
            "Subnets of the VMs, one per zone; pools without --zone use the first",
        );
        self.subnets =
            section.list_or("subnets", self.subnets.clone(), SUBNETS_MAX, "\"subnet-...\"");
        section.describe_next_key("Security groups of the VMs; default: that of the VPC");
        self.security_groups = section.list_or(
            "security_groups",
            self.security_groups.clone(),
            SECURITY_GROUPS_MAX,
            "\"sg-...\"",
        );
        for group in self.security_groups.extract_if(.., |group| !group.starts_with("sg-")) {
            section.report_invalid("security_groups", &group, "this is not an ID", "write sg-...");
        }
        override_optional(
            section.describe_next_key("Cluster placement group"),
            "placement_group",
            &mut self.placement_group,
            "a name",
        );
        self.uses_efa = section
            .describe_next_key("Whether each network card gets an Elastic Fabric Adapter")
            .flag("efa", self.uses_efa);
        section.describe_next_key("Whether `reservation` is a Capacity Block; default: detected");
        self.is_capacity_block = section.flag("capacity_block", self.is_capacity_block);
        section.describe_next_key("Launch template, for settings that have no key here");
        override_optional(
            section,
            "launch_template",
            &mut self.launch_template,
            "an ID or a name, with an optional :VERSION",
        );
        section.describe_next_key("Further parameters of RunInstances");
        for parameter in
            section.list::<KeyValue>("parameters", EXTRA_PARAMETERS_MAX, "\"KeyName=mine\"")
        {
            let KeyValue(key, _) = &parameter;
            if PROTECTED_PARAMETERS.iter().any(|prefix| key.starts_with(prefix)) {
                section.report_invalid(
                    "parameters",
                    key,
                    "the provider sets this parameter",
                    "remove it",
                );
            }
            self.extra_parameters.push(parameter);
        }
    }
}
