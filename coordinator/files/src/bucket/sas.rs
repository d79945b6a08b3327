//! Presigns Azure URLs with shared access signatures (SAS), as described in Microsoft's "Create a
//! service SAS" and "Create a user delegation SAS".
//!
//! The `object_store` library makes a URL valid from the current second. Azure allows no tolerance
//! for that time, so it refuses every URL of a coordinator whose clock is ahead. These URLs have no
//! start time.

use super::expiring::{Expiring, Fetched};
use super::identity::Identity;
use super::reply::Reply;
use data_encoding::BASE64;
use http::Method;
use jiff::Timestamp;
use object_store::path::Path;
use reqwest::Url;
use ring::hmac;
use std::sync::Arc;
use std::time::Duration;

/// The version of the API, which determines the fields of a signature.
const VERSION: &str = "2023-11-03";
/// How long before the local time a delegation key becomes valid. Azure refuses all requests from a
/// clock that is wrong by more than 15 minutes.
const KEY_BACKDATE: Duration = Duration::from_secs(20 * 60);
/// How long a delegation key is valid. Azure throttles the requests for keys, so one key signs all
/// URLs until it is renewed.
const KEY_LIFETIME: Duration = Duration::from_secs(4 * 3_600);
/// The query parameters that describe a delegation key, with the elements of Azure's response that
/// have their values, in the order in which they are signed.
const KEY_FIELDS: [(&str, &str); 6] = [
    ("skoid", "SignedOid"),
    ("sktid", "SignedTid"),
    ("skt", "SignedStart"),
    ("ske", "SignedExpiry"),
    ("sks", "SignedService"),
    ("skv", "SignedVersion"),
];

/// Signs the URLs of one container.
pub(super) struct SasSigner {
    /// The URL of the storage account, without a trailing slash.
    pub(super) endpoint: String,
    pub(super) account: String,
    pub(super) container: String,
    pub(super) keys: KeySource,
}

pub(super) enum KeySource {
    Account(Arc<SigningKey>),
    Delegation { identity: Arc<Identity>, http: reqwest::Client, key: Expiring<SigningKey> },
}

pub(super) struct SigningKey {
    key: hmac::Key,
    /// The values of [`KEY_FIELDS`]. Empty for an account key.
    delegation: Vec<String>,
}

impl SigningKey {
    /// `None` if the key is not in Base64.
    pub(super) fn new(base64: &str, delegation: Vec<String>) -> Option<SigningKey> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &BASE64.decode(base64.as_bytes()).ok()?);
        Some(SigningKey { key, delegation })
    }
}

impl SasSigner {
    /// A URL that permits `PUT` or `GET` of one blob until `expiry`.
    pub(super) async fn sign(
        &self,
        method: &Method,
        path: &Path,
        expiry: Timestamp,
    ) -> Result<Url, String> {
        let key = match &self.keys {
            KeySource::Account(key) => Arc::clone(key),
            KeySource::Delegation { identity, http, key } => {
                key.get(self.fetch_delegation_key(identity, http)).await?
            }
        };
        let permission = if method == Method::PUT { "w" } else { "r" };
        let expiry = format!("{expiry:.0}");
        let resource = format!("/blob/{}/{}/{path}", self.account, self.container);
        let mut lines = vec![permission, /* start */ "", &expiry, &resource];
        lines.extend(key.delegation.iter().map(String::as_str));
        // A service SAS has the ID of a policy here, and a user delegation SAS three other IDs.
        lines.extend(std::iter::repeat_n("", if key.delegation.is_empty() { 1 } else { 3 }));
        lines.extend([
            /* addresses */ "", /* protocol */ "", VERSION, /* a blob */ "b",
        ]);
        // The snapshot, the encryption scope, and five response headers.
        lines.extend([""; 7]);
        let signature = BASE64.encode(hmac::sign(&key.key, lines.join("\n").as_bytes()).as_ref());
        let key_fields = KEY_FIELDS.iter().zip(&key.delegation);
        let query = [("se", &*expiry), ("sp", permission), ("sv", VERSION), ("sr", "b")]
            .into_iter()
            .chain(key_fields.map(|((name, _), value)| (*name, value.as_str())))
            .chain([("sig", &*signature)]);
        let url = format!("{}/{}/{path}", self.endpoint, self.container);
        Url::parse_with_params(&url, query).map_err(|error| error.to_string())
    }

    async fn fetch_delegation_key(
        &self,
        identity: &Identity,
        http: &reqwest::Client,
    ) -> Fetched<SigningKey> {
        let token = identity.token().await?;
        let now = Timestamp::now();
        let (start, expiry) = (now - KEY_BACKDATE, now + KEY_LIFETIME);
        let body = format!(
            "<?xml version=\"1.0\" encoding=\"utf-8\"?>\
             <KeyInfo><Start>{start:.0}</Start><Expiry>{expiry:.0}</Expiry></KeyInfo>"
        );
        let url = format!("{}/?restype=service&comp=userdelegationkey", self.endpoint);
        let request = http.post(url).bearer_auth(&*token.token).header("x-ms-version", VERSION);
        let date = now.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string();
        let request = request.header("x-ms-date", date).header("content-type", "application/xml");
        let reply = Reply::fetch("Azure's delegation key service", request.body(body)).await?;
        let fields: Result<_, _> = KEY_FIELDS.iter().map(|(_, name)| reply.xml(name)).collect();
        let key = SigningKey::new(&reply.xml("Value")?, fields?);
        let key = key.ok_or_else(|| reply.invalid("Value"))?;
        Ok((key, reply.time_until(&reply.xml("SignedExpiry")?)?))
    }
}
