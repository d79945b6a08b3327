//! Obtains short-lived credentials for the bucket from the VM's metadata service.
//!
//! | Cloud | The result is limited to the bucket by |
//! |---|---|
//! | AWS | assuming the role `identity` |
//! | Azure | requesting a token whose audience is Azure Storage |
//! | Google | impersonating the service account `identity` |

use super::credentials::IdentitySettings;
use super::endpoint::Service;
use super::expiring::Fetched;
use super::reply::Reply;
use super::settings::BucketSettings;
use super::transport::{GOOGLE_IAM_URL, Transport};
use http::header::CONTENT_TYPE;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use reqwest::Url;
use serde_json::json;
use std::io;
use std::time::Duration;
use zeroize::Zeroizing;

const METADATA: &str = "the metadata service";
const AZURE_STORAGE_AUDIENCE: &str = "https://storage.azure.com/";
/// `signBlob` needs this scope. The account's roles limit what the token permits.
const GOOGLE_SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";

/// Short-lived credentials of any of the clouds. The fields that a cloud lacks are empty.
#[derive(Default)]
pub(super) struct Token {
    /// The ID of an AWS access key, or the email address of a Google service account.
    pub(super) name: String,
    /// The secret of an AWS access key.
    pub(super) secret: Zeroizing<String>,
    /// An AWS session token, or an OAuth access token.
    pub(super) token: Zeroizing<String>,
}

/// A client of the metadata service, and of the service that exchanges its credentials.
pub(super) struct Issuer {
    service: Service,
    region: String,
    settings: IdentitySettings,
    metadata: reqwest::Client,
    iam: reqwest::Client,
}

impl Token {
    pub(super) fn to_aws(&self) -> AwsCredential {
        AwsCredential {
            key_id: self.name.clone(),
            secret_key: self.secret.to_string(),
            token: Some(self.token.to_string()),
        }
    }
}

impl Issuer {
    /// Blocks, because it reads the system's certificates.
    pub(super) fn new(bucket: &BucketSettings, settings: &IdentitySettings) -> io::Result<Issuer> {
        Ok(Issuer {
            service: bucket.url.service,
            region: bucket.region.clone(),
            settings: settings.clone(),
            metadata: Transport::new(Some(&settings.metadata_endpoint))?.http,
            iam: Transport::new(settings.iam_endpoint.as_ref())?.http,
        })
    }

    pub(super) async fn fetch(&self) -> Fetched<Token> {
        match (self.service, self.settings.identity.as_deref()) {
            (Service::S3, None) => self.instance_role().await,
            (Service::S3, Some(role)) => self.assume_role(role).await,
            (Service::Azure, client_id) => self.managed_identity(client_id).await,
            (Service::Google, None) => self.attached_service_account().await,
            (Service::Google, Some(email)) => self.impersonate(email).await,
        }
    }

    fn metadata_url(&self, path: &str) -> String {
        format!("{}/{path}", self.settings.metadata_endpoint.0)
    }

    fn iam_url<'a>(&'a self, public_url: &'a str) -> &'a str {
        self.settings.iam_endpoint.as_ref().map_or(public_url, |endpoint| &endpoint.0)
    }

    /// Uses IMDSv2.
    async fn instance_role(&self) -> Fetched<Token> {
        let request = self.metadata.put(self.metadata_url("latest/api/token"));
        let request = request.header("x-aws-ec2-metadata-token-ttl-seconds", 60);
        let session = Reply::fetch(METADATA, request).await?;
        let get = |role: &str| {
            let path = format!("latest/meta-data/iam/security-credentials/{role}");
            let request = self.metadata.get(self.metadata_url(&path));
            Reply::fetch(METADATA, request.header("x-aws-ec2-metadata-token", &*session.body))
        };
        // Without a role's name, the response is the name of the instance's role.
        let reply = get(&get("").await?.body).await?;
        let token = Token {
            name: reply.json("AccessKeyId")?,
            secret: reply.json("SecretAccessKey")?.into(),
            token: reply.json("Token")?.into(),
        };
        Ok((token, reply.time_until(&reply.json("Expiration")?)?))
    }

    /// The result is valid for an hour, which is the limit for a role that another role assumes.
    async fn assume_role(&self, role: &str) -> Fetched<Token> {
        let credential = self.instance_role().await?.0.to_aws();
        let public_url = format!("https://sts.{}.amazonaws.com", self.region);
        let url = format!("{}/", self.iam_url(&public_url));
        let parameters = [
            ("Action", "AssumeRole"),
            ("Version", "2011-06-15"),
            ("RoleArn", role),
            ("RoleSessionName", "yard-coordinator"),
        ];
        let invalid = |error: &dyn std::error::Error| format!("cannot call AWS STS: {error}");
        let form = Url::parse_with_params(&url, parameters).map_err(|error| invalid(&error))?;
        let form = form.query().unwrap_or_default().to_string();
        let request =
            http::Request::post(&url).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        let mut request = request.body(form.clone().into()).map_err(|error| invalid(&error))?;
        let authorizer = AwsAuthorizer::new(&credential, "sts", &self.region);
        authorizer.try_authorize(&mut request, None).map_err(|error| invalid(&error))?;
        let request = self.iam.post(url).headers(request.into_parts().0.headers).body(form);
        let reply = Reply::fetch("AWS STS", request).await?;
        let token = Token {
            name: reply.xml("AccessKeyId")?,
            secret: reply.xml("SecretAccessKey")?.into(),
            token: reply.xml("SessionToken")?.into(),
        };
        Ok((token, reply.time_until(&reply.xml("Expiration")?)?))
    }

    async fn managed_identity(&self, client_id: Option<&str>) -> Fetched<Token> {
        let query = [("api-version", "2018-02-01"), ("resource", AZURE_STORAGE_AUDIENCE)];
        let query = query.into_iter().chain(client_id.map(|id| ("client_id", id)));
        let url = self.metadata_url("metadata/identity/oauth2/token");
        let url = Url::parse_with_params(&url, query).map_err(|error| error.to_string())?;
        let request = self.metadata.get(url).header("metadata", "true");
        let reply = Reply::fetch(METADATA, request).await?;
        let token = Token { token: reply.json("access_token")?.into(), ..Token::default() };
        // `expires_in` counts from the token's creation, and the service caches tokens.
        Ok((token, reply.time_until(&reply.json("expires_on")?)?))
    }

    async fn get_from_google(&self, name: &str) -> Result<Reply, String> {
        let path = format!("computeMetadata/v1/instance/service-accounts/default/{name}");
        let request = self.metadata.get(self.metadata_url(&path));
        Reply::fetch(METADATA, request.header("metadata-flavor", "Google")).await
    }

    async fn attached_service_account(&self) -> Fetched<Token> {
        let name = self.get_from_google("email").await?.body.to_string();
        let reply = self.get_from_google("token").await?;
        let seconds = reply.json("expires_in")?.parse().map_err(|_| reply.invalid("expires_in"))?;
        let token = Token { name, token: reply.json("access_token")?.into(), ..Token::default() };
        Ok((token, Duration::from_secs(seconds)))
    }

    /// The result is valid for an hour.
    async fn impersonate(&self, email: &str) -> Fetched<Token> {
        let own_token = Zeroizing::new(self.get_from_google("token").await?.json("access_token")?);
        let endpoint = self.iam_url(GOOGLE_IAM_URL);
        let url = format!("{endpoint}/v1/projects/-/serviceAccounts/{email}:generateAccessToken");
        let request = self.iam.post(url).bearer_auth(&*own_token);
        let request = request.header(CONTENT_TYPE, "application/json");
        let request = request.body(json!({"scope": [GOOGLE_SCOPE]}).to_string());
        let reply = Reply::fetch("Google's IAM Credentials", request).await?;
        let token = reply.json("accessToken")?.into();
        let token = Token { name: email.into(), token, ..Token::default() };
        Ok((token, reply.time_until(&reply.json("expireTime")?)?))
    }
}
