//! The `[bucket]` table of a coordinator's configuration file.

use std::fmt;
use std::path::PathBuf;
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
    /// The file with the access key.
    pub credentials_file: PathBuf,
    /// Replaces the cloud's public endpoint.
    pub endpoint: Option<BucketEndpoint>,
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

/// The URL of a storage server, without a trailing slash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketEndpoint(pub(super) String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    S3,
    Azure,
    Google,
}

impl BucketSettings {
    /// Reads the table, and reports its problems to `section`. Returns `None` if `url` or
    /// `credentials_file` is missing or invalid. Other problems do not prevent a result.
    pub fn from_section(section: &mut Section<'_>) -> Option<BucketSettings> {
        section.describe_next_key(
            "Bucket for checkpoints and large outputs; the same on all coordinators",
        );
        let url: Option<BucketUrl> = section.optional(
            "url",
            "\"s3://BUCKET/PREFIX\", \"az://CONTAINER/PREFIX\" or \"gs://BUCKET/PREFIX\"",
        );
        section.describe_next_key("File with the bucket's access key, with mode 0600");
        let credentials_file: Option<PathBuf> = match url {
            Some(_) => section.required("credentials_file", "a path"),
            None => section.optional("credentials_file", "a path"),
        };
        section.describe_next_key("Storage server, if it is not the cloud's public one");
        let endpoint: Option<BucketEndpoint> =
            section.optional("endpoint", "a URL such as \"https://storage.example:9000\"");
        section.describe_next_key("Whether the endpoint may use HTTP without TLS");
        let allows_http = section.flag("allow_http", false);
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
        Some(BucketSettings {
            url: url?,
            credentials_file: credentials_file?,
            endpoint,
            region,
            bytes_max: size_mib << 20,
            delete_after_ms,
            backup_days,
        })
    }
}

impl Service {
    fn scheme(self) -> &'static str {
        match self {
            Service::S3 => "s3",
            Service::Azure => "az",
            Service::Google => "gs",
        }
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

impl BucketEndpoint {
    pub(super) fn is_plain_http(&self) -> bool {
        self.0.starts_with("http://")
    }
}

impl FromStr for BucketEndpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<BucketEndpoint, String> {
        let url = reqwest::Url::parse(text).map_err(|error| error.to_string())?;
        if !matches!(url.scheme(), "http" | "https") {
            return Err("the URL must begin with https:// or http://".into());
        }
        let has_login = !url.username().is_empty() || url.password().is_some();
        if has_login || url.query().is_some() || url.fragment().is_some() {
            return Err("the URL must have no user, password, query or fragment".into());
        }
        Ok(BucketEndpoint(url.as_str().trim_end_matches('/').into()))
    }
}
