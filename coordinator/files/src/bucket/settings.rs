//! The `[bucket]` table of a coordinator's configuration file.

use super::credentials::BucketCredentials;
use super::endpoint::{BucketEndpoint, Service};
use std::fmt;
use std::path::Path;
use std::str::FromStr;
use yard_runtime::config::Section;

const HOUR_MS: u64 = 3_600 * 1_000;
/// The default value of `size_mib`: 16 TiB.
const SIZE_MIB_DEFAULT: u64 = 1 << 24;
/// The largest value of `size_mib`: 1 EiB.
const SIZE_MIB_MAX: u64 = 1 << 40;

/// Where the bucket is, and how the cluster uses it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketSettings {
    /// The bucket, and the prefix of all keys.
    pub url: BucketUrl,
    /// Where the credentials come from.
    pub credentials: BucketCredentials,
    /// Replaces the cloud's public endpoint.
    pub endpoint: Option<BucketEndpoint>,
    /// Whether the name of an S3 bucket is in the host name of its URLs, rather than in the path.
    pub is_virtual_hosted: bool,
    /// The region of an S3 bucket.
    pub region: String,
    /// The limit on the total size of the objects for which one coordinator stores stubs.
    pub bytes_max: u64,
    /// The age below which an object is not deleted, because its upload may be in progress.
    pub delete_after_ms: u64,
    /// For how many days the objects that a backup refers to are kept.
    pub backup_days: u64,
}

/// A URL such as `s3://bucket/prefix`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketUrl {
    pub(super) service: Service,
    pub(super) bucket: String,
    pub(super) prefix: String,
}

impl BucketSettings {
    /// Reads the table, and reports its problems to `section`. Returns `None` if `url` or a
    /// required setting is missing or invalid. Other problems do not prevent a result.
    pub fn from_section(section: &mut Section<'_>) -> Option<BucketSettings> {
        section.describe_next_key(
            "Bucket for checkpoints and large outputs; the same on all coordinators",
        );
        let url: Option<BucketUrl> = section.optional(
            "url",
            "\"s3://BUCKET/PREFIX\", \"az://CONTAINER/PREFIX\" or \"gs://BUCKET/PREFIX\"",
        );
        let service = url.as_ref().map(|url| url.service);
        let credentials = BucketCredentials::from_section(section, service);
        section.describe_next_key("Storage server, if it is not the cloud's public one");
        let endpoint: Option<BucketEndpoint> =
            section.optional("endpoint", "a URL such as \"https://storage.example:9000\"");
        section.describe_next_key("Whether the endpoint may use HTTP without TLS");
        let allows_http = section.flag("allow_http", false);
        section.describe_next_key("Whether an S3 bucket's name goes in front of the host name");
        let is_virtual_hosted = section.flag("virtual_hosted", false);
        section.describe_next_key("Region of an S3 bucket");
        let region = section.value_or("region", "us-east-1".to_string(), "the name of a region");
        section.describe_next_key(
            "Space, in MiB, that this coordinator's copies may use in the bucket",
        );
        let size_mib = section.number("size_mib", SIZE_MIB_DEFAULT, 0..=SIZE_MIB_MAX);
        section.describe_next_key("Age at which objects that are no longer needed are deleted");
        let delete_after_ms = section.duration_ms("delete_after", HOUR_MS, 10_000..=720 * HOUR_MS);
        section.describe_next_key("Days for which the objects of each day's last backup are kept");
        let backup_days = section.number("backup_days", 7, 0..=366);
        if let Some(endpoint) = endpoint.as_ref().filter(|endpoint| endpoint.is_plain_http())
            && !allows_http
        {
            let message = "checkpoints and outputs would be sent without encryption";
            let fix = "use https://, or add allow_http = true";
            section.report_invalid("endpoint", &endpoint.0, message, fix);
        }
        if is_virtual_hosted && service.is_some_and(|service| service != Service::S3) {
            let message = "only S3 buckets have virtual-hosted addresses";
            section.report_invalid("virtual_hosted", "true", message, "remove it");
        } else if is_virtual_hosted && endpoint.as_ref().is_some_and(|e| e.ip_address().is_some()) {
            let message = "the bucket's name cannot go in front of an IP address";
            let fix = "remove it, or write a host name in `endpoint`";
            section.report_invalid("virtual_hosted", "true", message, fix);
        }
        Some(BucketSettings {
            url: url?,
            credentials: credentials?,
            endpoint,
            is_virtual_hosted,
            region,
            bytes_max: size_mib << 20,
            delete_after_ms,
            backup_days,
        })
    }

    /// The socket from which the coordinator receives its credentials, if it has one.
    #[must_use]
    pub fn credentials_socket(&self) -> Option<&Path> {
        match &self.credentials {
            BucketCredentials::File(_) => None,
            BucketCredentials::Identity(identity) => identity.socket.as_deref(),
        }
    }

    /// The settings for a command that root runs. Root can reach the metadata service, and the
    /// socket may not be installed yet, as during a restore on a new VM.
    #[must_use]
    pub fn without_credentials_socket(mut self) -> BucketSettings {
        if let BucketCredentials::Identity(identity) = &mut self.credentials {
            identity.socket = None;
        }
        self
    }
}

impl FromStr for BucketUrl {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<BucketUrl, &'static str> {
        let (scheme, path) = text.split_once("://").unwrap_or_default();
        let mut services = [Service::S3, Service::Azure, Service::Google].into_iter();
        let service = services.find(|service| service.scheme() == scheme);
        let service = service.ok_or("the URL must begin with s3://, az:// or gs://")?;
        let path = path.trim_end_matches('/');
        let is_valid_segment = |segment: &str| {
            !matches!(segment, "" | "." | "..")
                && segment
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        if !path.split('/').all(is_valid_segment) {
            return Err(
                "the bucket and each part of the prefix must be a name of letters, digits, \
                        '-', '_' and '.'",
            );
        }
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        Ok(BucketUrl { service, bucket: bucket.into(), prefix: prefix.into() })
    }
}

impl fmt::Display for BucketUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.prefix.is_empty() { "" } else { "/" };
        write!(formatter, "{}://{}{separator}{}", self.service.scheme(), self.bucket, self.prefix)
    }
}
