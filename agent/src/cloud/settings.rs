//! The settings `cloud` and `cloud_*` of an agent. They control how it reacts to the cloud's
//! notices. Each notice announces a planned *event*, such as a reboot or a preemption of the VM.

use std::fmt;
use std::net::SocketAddr;
use yard_runtime::config::Section;

/// All three clouds use this address for their metadata service.
const DEFAULT_ENDPOINT: ([u8; 4], u16) = ([169, 254, 169, 254], 80);
/// The default for `cloud_lead_ms`: how long before an event the node is drained. Azure sends the
/// notice of a reboot exactly this long in advance. So by default, that notice stops the jobs
/// immediately, as does any notice with less advance warning.
const DEFAULT_DRAIN_LEAD_MS: u64 = 15 * 60_000;
/// The valid values of `cloud_lead_ms`. Jobs cannot stop in less time than the minimum. For jobs
/// that need more time than the maximum, an operator should drain the node.
const DRAIN_LEAD_MS_RANGE: std::ops::RangeInclusive<u64> = 10_000..=24 * 60 * 60_000;

/// The cloud that hosts the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloudProvider {
    /// Microsoft Azure.
    Azure,
    /// Amazon EC2.
    Ec2,
    /// Google Compute Engine.
    Gcp,
}

/// Settings for watching the cloud's notices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloudSettings {
    /// The cloud that publishes the notices.
    pub provider: CloudProvider,
    /// The address of the metadata service.
    pub endpoint: SocketAddr,
    /// How long before an event the node is drained, in milliseconds.
    pub drain_lead_ms: u64,
    /// Whether the agent lets an event begin early once the node is empty.
    pub approves_early_start: bool,
}

impl CloudSettings {
    /// Reads the settings. Returns `None` if `cloud` is not set.
    pub(crate) fn read(section: &mut Section<'_>) -> Option<CloudSettings> {
        section.describe_next_key(
            "Cloud provider to watch for maintenance notices: azure, ec2 or gcp; default: \
             none",
        );
        let provider = section.optional("cloud", "\"azure\", \"ec2\" or \"gcp\"");
        section.describe_next_key("Address of the cloud's metadata service");
        let expected = "an address and port such as \"[fd00:ec2::254]:80\"";
        let endpoint =
            section.value_or("cloud_endpoint", SocketAddr::from(DEFAULT_ENDPOINT), expected);
        section.describe_next_key("How long before an announced event jobs are stopped");
        let drain_lead_ms =
            section.duration_ms("cloud_lead_ms", DEFAULT_DRAIN_LEAD_MS, DRAIN_LEAD_MS_RANGE);
        section.describe_next_key("Whether Azure may begin an event early once the node is empty");
        let approves_early_start = section.flag("cloud_approve", true);
        provider.map(|provider| CloudSettings {
            provider,
            endpoint,
            drain_lead_ms,
            approves_early_start,
        })
    }
}

impl std::str::FromStr for CloudProvider {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<CloudProvider, &'static str> {
        let providers = [CloudProvider::Azure, CloudProvider::Ec2, CloudProvider::Gcp];
        providers
            .into_iter()
            .find(|provider| provider.to_string() == text)
            .ok_or("unknown cloud provider")
    }
}

impl fmt::Display for CloudProvider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CloudProvider::Azure => "azure",
            CloudProvider::Ec2 => "ec2",
            CloudProvider::Gcp => "gcp",
        })
    }
}
