//! The storage services, and the URLs of the servers in the `[bucket]` table.

use std::net::IpAddr;
use std::str::FromStr;

/// The URL of a server, without a trailing slash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketEndpoint(pub(super) String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    S3,
    Azure,
    Google,
}

impl Service {
    pub(super) fn scheme(self) -> &'static str {
        match self {
            Service::S3 => "s3",
            Service::Azure => "az",
            Service::Google => "gs",
        }
    }
}

impl BucketEndpoint {
    pub(super) fn is_plain_http(&self) -> bool {
        self.0.starts_with("http://")
    }

    /// The host, if it is an IP address.
    pub(super) fn ip_address(&self) -> Option<IpAddr> {
        reqwest::Url::parse(&self.0).ok()?.host_str()?.trim_matches(['[', ']']).parse().ok()
    }

    /// The URL with the bucket's name in front of its host name.
    pub(super) fn virtual_host(&self, bucket: &str) -> String {
        self.0.replacen("://", &format!("://{bucket}."), 1)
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
