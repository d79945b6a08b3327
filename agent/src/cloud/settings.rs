//! The settings `cloud` and `cloud_*` of an agent.

use std::fmt;
use std::net::SocketAddr;
use yard_runtime::config::Section;

/// Where all three providers have their metadata service.
const ENDPOINT: ([u8; 4], u16) = ([169, 254, 169, 254], 80);
/// Azure's notice of a restart: at that and all shorter ones, jobs leave at once.
const LEAD_MS: u64 = 15 * 60_000;
/// With less, no job has the time to end; more is a drain.
const LEAD_MS_RANGE: std::ops::RangeInclusive<u64> = 10_000..=24 * 60 * 60_000;

/// Whose machine it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provider {
    /// Microsoft Azure.
    Azure,
    /// Amazon EC2.
    Ec2,
    /// Google Compute Engine.
    Gcp,
}

/// How notices are followed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Whose they are.
    pub provider: Provider,
    /// Where its metadata service listens.
    pub endpoint: SocketAddr,
    /// How long before an event the node is emptied, in milliseconds.
    pub lead_ms: u64,
    /// Whether an event may begin early once the node is empty.
    pub approves: bool,
}

impl Settings {
    /// Reads them; none: the machine is in no cloud, or nobody is to ask.
    pub(crate) fn read(root: &mut Section<'_>) -> Option<Settings> {
        root.about(
            "Cloud provider to watch for maintenance notices: azure, ec2 or gcp; default: \
             none",
        );
        let provider = root.optional("cloud", "\"azure\", \"ec2\" or \"gcp\"");
        root.about("Address of the cloud's metadata service");
        let what = "an address and port such as \"[fd00:ec2::254]:80\"";
        let endpoint = root.value("cloud_endpoint", SocketAddr::from(ENDPOINT), what);
        root.about("How long before an announced event jobs are stopped, in milliseconds");
        let lead_ms = root.number("cloud_lead_ms", LEAD_MS, LEAD_MS_RANGE);
        root.about("Whether Azure may begin an event early once the node is empty");
        let approves = root.flag("cloud_approve", true);
        provider.map(|provider| Settings { provider, endpoint, lead_ms, approves })
    }
}

impl std::str::FromStr for Provider {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Provider, &'static str> {
        let all = [Provider::Azure, Provider::Ec2, Provider::Gcp];
        all.into_iter().find(|one| one.to_string() == text).ok_or("unknown cloud provider")
    }
}

impl fmt::Display for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Provider::Azure => "azure",
            Provider::Ec2 => "ec2",
            Provider::Gcp => "gcp",
        })
    }
}
