//! Settings that every cloud has.

use super::image::Images;
use super::{CLUSTER_TAG, MACHINE_TAG};
use crate::check::CheckReport;
use crate::driver::NewVm;
use crate::error::invalid_request_error;
use reqwest::Url;
use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::net::IpAddr;
use std::str::FromStr;
use yard_autoscaler::reconcile;
use yard_common::Bytes;
use yard_common::spec::closest_match;
use yard_core::provision::{CapacityType, ProviderError};
use yard_runtime::config::Section;

/// The most tags that the operator can set. Azure and EC2 allow 50, and the provider adds its own.
const TAGS_MAX: usize = 40;
/// The most pools that can have their own table in the configuration file.
const POOLS_MAX: usize = 256;

/// The URL of a cloud API. It must use HTTPS, unless its host is a loopback address or it is the
/// URL of a metadata service (`IS_METADATA`).
#[derive(Clone, Debug)]
pub(crate) struct Endpoint<const IS_METADATA: bool = false>(Url);

/// The URL of a cloud's instance metadata service, which uses plain HTTP.
pub(crate) type MetadataEndpoint = Endpoint<true>;

impl<const IS_METADATA: bool> FromStr for Endpoint<IS_METADATA> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let url = Url::parse(text).map_err(|error| error.to_string())?;
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback = host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        match url.scheme() {
            "https" => Ok(Endpoint(url)),
            "http" if IS_METADATA || is_loopback => Ok(Endpoint(url)),
            _ => Err("credentials are sent only over HTTPS, or to a loopback address".into()),
        }
    }
}

impl<const IS_METADATA: bool> Endpoint<IS_METADATA> {
    /// The URL of a path below the endpoint. No argument can change the host.
    pub(crate) fn url(&self, path: &str, query: &[(&str, &str)]) -> Url {
        let mut url = self.0.clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(path.split('/').filter(|segment| !segment.is_empty()));
        }
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        url
    }

    pub(crate) fn host(&self) -> &str {
        self.0.host_str().unwrap_or_default().trim_matches(['[', ']'])
    }

    /// Whether `url` has the endpoint's scheme, host and port.
    pub(crate) fn has_same_origin(&self, url: &Url) -> bool {
        url.origin() == self.0.origin()
    }
}

/// A setting of the form `KEY=VALUE`.
#[derive(Clone, Debug)]
pub(crate) struct KeyValue(pub(crate) String, pub(crate) String);

impl FromStr for KeyValue {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<KeyValue, &'static str> {
        let pair = text.split_once('=').filter(|(key, _)| !key.trim().is_empty());
        pair.map(|(key, value)| KeyValue(key.trim().into(), value.trim().into()))
            .ok_or("expected KEY=VALUE")
    }
}

impl Display for KeyValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.0, self.1)
    }
}

/// Replaces `value` if `section` sets `key`. An empty string clears `value`. `expected` describes
/// valid values in error messages.
pub(crate) fn override_optional<T: FromStr<Err: Display>>(
    section: &mut Section<'_>,
    key: &'static str,
    value: &mut Option<T>,
    expected: &str,
) {
    let Some(text) = section.optional::<String>(key, expected) else { return };
    match (!text.is_empty()).then(|| text.trim().parse::<T>()).transpose() {
        Ok(new_value) => *value = new_value,
        Err(error) => {
            section.report_invalid(key, &text, &error.to_string(), &format!("write {expected}"))
        }
    }
}

/// The error for a required setting that a pool lacks.
pub(crate) fn missing_setting(key: &str, pool: &str) -> ProviderError {
    invalid_request_error(format!(
        "pool {pool} has no `{key}`; set it in the provider's configuration"
    ))
}

/// The settings of a pool's VMs that all clouds have.
#[derive(Clone, Debug)]
pub(crate) struct CommonVmSettings {
    pub(crate) images: Images,
    disk_size: Bytes,
    pub(crate) disk_type: Option<String>,
    /// The managed identity, instance profile or service account of the VMs.
    pub(crate) identity: Option<String>,
    pub(crate) tags: Vec<KeyValue>,
    pub(crate) has_public_address: bool,
    reservation: Option<String>,
}

impl Default for CommonVmSettings {
    fn default() -> CommonVmSettings {
        CommonVmSettings {
            images: Images::default(),
            disk_size: Bytes(256 << 30),
            disk_type: None,
            identity: None,
            tags: Vec::new(),
            has_public_address: false,
            reservation: None,
        }
    }
}

impl CommonVmSettings {
    /// Overrides these settings with the keys that are set in `section`.
    pub(crate) fn override_from(&mut self, section: &mut Section<'_>) {
        self.images.override_from(section);
        section.describe_next_key("Size of the boot disk");
        self.disk_size = section.value_or("disk", self.disk_size, "an amount such as \"512GiB\"");
        if self.disk_size.0 < 1 << 30 {
            section.report_invalid(
                "disk",
                &self.disk_size.to_string(),
                "too small",
                "write at least \"10GiB\"",
            );
        }
        section.describe_next_key("Type of the boot disk");
        override_optional(
            section,
            "disk_type",
            &mut self.disk_type,
            "the cloud's name for a disk type",
        );
        section
            .describe_next_key("Managed identity, instance profile or service account of the VMs");
        override_optional(
            section,
            "identity",
            &mut self.identity,
            "the cloud's name for an identity",
        );
        section.describe_next_key("Tags or labels of the VMs");
        for tag in section.list::<KeyValue>("tags", TAGS_MAX, "\"KEY=VALUE\"") {
            let KeyValue(key, _) = &tag;
            if key.to_lowercase().starts_with("yard-") {
                section.report_invalid(
                    "tags",
                    key,
                    "the prefix yard- is reserved",
                    "rename the tag",
                );
            }
            self.tags.push(tag);
        }
        section.describe_next_key("Whether each VM gets a public IP address");
        self.has_public_address = section.flag("public_address", self.has_public_address);
        section.describe_next_key("Capacity reservation, for pools with --reserved");
        override_optional(
            section,
            "reservation",
            &mut self.reservation,
            "the cloud's name for a reservation",
        );
    }

    pub(crate) fn disk_gib(&self) -> u64 {
        self.disk_size.0.div_ceil(1 << 30)
    }

    /// The capacity reservation, if the VM is to use reserved capacity.
    pub(crate) fn reservation(&self, vm: &NewVm) -> Option<&str> {
        self.reservation.as_deref().filter(|_| vm.capacity_type == CapacityType::Reserved)
    }

    /// The operator's tags, and the tags that identify the VM's cluster, machine and pool.
    pub(crate) fn all_tags(&self, vm: &NewVm) -> BTreeMap<&str, String> {
        let identifying_tags = [
            (CLUSTER_TAG, vm.key.cluster.to_string()),
            (MACHINE_TAG, vm.key.name.to_string()),
            ("yard-pool", vm.pool.to_lowercase().replace('.', "-")),
        ];
        let operator_tags = self.tags.iter().map(|KeyValue(key, value)| (&**key, value.clone()));
        operator_tags.chain(identifying_tags).collect()
    }

    /// Warns of a reservation that the pool does not use, and of a `--reserved` pool without one.
    pub(crate) fn check_reservation_setting(&self, vm: &NewVm, report: &mut CheckReport) {
        let is_reserved = vm.capacity_type == CapacityType::Reserved;
        let problem = match (&self.reservation, is_reserved) {
            (Some(name), false) => {
                format!("{name} is not used, because the pool is not --reserved")
            }
            (None, true) => "none is set, so the VMs are requested on demand".into(),
            _ => return,
        };
        report.add_warning("reservation", problem);
    }
}

/// A driver's default settings, and the settings of individual pools. A pool overrides the defaults
/// in a table `[DRIVER.pools.NAME]` of the configuration file.
#[derive(Clone, Debug)]
pub(crate) struct PerPool<T> {
    default: T,
    pools: BTreeMap<String, T>,
}

impl<T: Clone + Default> PerPool<T> {
    pub(crate) fn read(
        section: &mut Section<'_>,
        override_from: fn(&mut T, &mut Section<'_>),
    ) -> Self {
        let mut default = T::default();
        override_from(&mut default, section);
        let pools = section.named_sections("pools", POOLS_MAX, |name, table| {
            let mut pool_settings = default.clone();
            override_from(&mut pool_settings, table);
            (name.to_string(), pool_settings)
        });
        PerPool { default, pools: pools.into_iter().collect() }
    }

    pub(crate) fn for_pool(&self, pool: &str) -> &T {
        self.pools.get(pool).unwrap_or(&self.default)
    }

    /// The default settings, and those of each pool that has its own.
    pub(crate) fn all(&self) -> impl Iterator<Item = &T> {
        self.pools.values().chain([&self.default])
    }

    pub(crate) fn pool_names(&self) -> Vec<&str> {
        self.pools.keys().map(String::as_str).collect()
    }

    /// Warns of tables `pools.NAME` whose name is not among `pools`, the pools of this provider.
    pub(crate) fn check_pool_names(&self, pools: &[String], report: &mut CheckReport) {
        for name in self.pools.keys().filter(|name| !pools.contains(name)) {
            let problem =
                format!("the table pools.{name} has no effect: the provider has no such pool");
            report.add_warning("settings", problem);
        }
    }
}

/// Reads the reconciler's polling settings.
pub(crate) fn read_polling_settings(
    section: &mut Section<'_>,
    default_visibility_delay_ms: u64,
) -> reconcile::PollingSettings {
    section.describe_next_key("How long the cloud may take to show a new VM");
    let visibility_delay_ms =
        section.duration_ms("visibility_ms", default_visibility_delay_ms, 0..=3_600_000);
    section.describe_next_key("Time between two lists of the cluster's VMs");
    let list_interval_ms = section.duration_ms("list_interval_ms", 60_000, 100..=3_600_000);
    reconcile::PollingSettings { visibility_delay_ms, list_interval_ms }
}

/// Reads the settings of one kind of credentials.
pub(crate) type ReadCredentials<T> = fn(&mut Section<'_>) -> Option<T>;

/// Reads the required key `credentials`, and then the settings of the kind that it names. `kinds`
/// has the name of each kind, and the function that reads its settings.
pub(crate) fn read_credentials<T>(
    section: &mut Section<'_>,
    kinds: [(&str, ReadCredentials<T>); 2],
) -> Option<T> {
    let [(first_name, read_first), (second_name, _)] = kinds;
    let expected = format!("\"{first_name}\" or \"{second_name}\"");
    section.describe_next_key(
        "How the provider authenticates; each value has its own further settings",
    );
    let Some(name) = section.required::<String>("credentials", &expected) else {
        // The key is missing. Read the first kind's settings anyway, so that a generated
        // configuration template lists them.
        return read_first(section).and(None);
    };
    let nearest_name = closest_match(&name, kinds.iter().map(|(kind_name, _)| *kind_name));
    if nearest_name != Some(&name) {
        let suggestion = nearest_name.map_or(expected, |kind_name| format!("\"{kind_name}\""));
        let fix = format!("write {suggestion}");
        section.report_invalid("credentials", &name, "unknown kind of credentials", &fix);
    }
    // For a misspelled kind, read the settings of the nearest one, because they would otherwise be
    // reported as unknown keys.
    let (_, read_kind) = kinds.iter().find(|(kind_name, _)| Some(*kind_name) == nearest_name)?;
    read_kind(section)
}

pub(crate) fn read_metadata_endpoint(section: &mut Section<'_>) -> Option<MetadataEndpoint> {
    section.describe_next_key("Metadata service of the VM on which the provider runs");
    section.required("metadata_endpoint", "\"http://169.254.169.254\"")
}
