//! The OpenID Connect client: discovery, the code flow with PKCE, and the device flow. In this
//! module, "provider" always means the identity provider.

mod claims;
mod id_token;

pub(crate) use claims::UNVERIFIED_EMAIL_MESSAGE;

use crate::config::{OidcConfig, read_secret};
use crate::device::DeviceAuthorization;
use crate::error::{Result, WebError};
use crate::input::encode_segment;
use crate::outbound;
use crate::sessions::sha256;
use crate::site::{PublicUrl, parse_secure_url};
use axum::http::StatusCode;
use data_encoding::BASE64URL_NOPAD;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::{OnceCell, Semaphore};
use yard_proto::v1;

/// The limit on concurrent requests to the provider. Even anonymous users can trigger such
/// requests.
const CONCURRENT_REQUESTS_MAX: usize = 4;

pub(crate) struct OidcClient {
    pub(crate) config: OidcConfig,
    client_secret: Option<String>,
    redirect_uri: String,
    http: reqwest::Client,
    /// Fetched at the first sign-in, so that the portal can start even if the provider is down.
    discovery_document: OnceCell<DiscoveryDocument>,
    request_permits: Semaphore,
}

/// The fields of the provider's discovery document that the portal uses.
#[derive(Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    device_authorization_endpoint: Option<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

#[derive(Deserialize)]
pub(crate) struct Tokens {
    id_token: Option<String>,
    access_token: String,
}

/// The provider's response to a request for tokens or for a device code.
#[derive(Deserialize)]
#[serde(untagged)]
pub(crate) enum ProviderResponse<T> {
    Refused { error: String, error_description: Option<String> },
    Issued(T),
}

impl<T> ProviderResponse<T> {
    pub(crate) fn into_result(self) -> Result<T> {
        match self {
            ProviderResponse::Issued(value) => Ok(value),
            ProviderResponse::Refused { error, error_description } => {
                let detail = error_description
                    .map_or(String::new(), |description| format!(" ({description})"));
                Err(sign_in_refused(format!("the identity provider answered {error}{detail}")))
            }
        }
    }
}

/// The secrets of one browser's authorization code flow, all derived from the seed in its cookie.
pub(crate) struct FlowSecrets {
    pub(crate) state: String,
    nonce: String,
    /// The PKCE code verifier.
    verifier: String,
}

impl FlowSecrets {
    pub(crate) fn new(seed: &str) -> FlowSecrets {
        let derive = |purpose| BASE64URL_NOPAD.encode(&sha256(format!("{purpose}.{seed}")));
        FlowSecrets { state: derive("state"), nonce: derive("nonce"), verifier: derive("verifier") }
    }
}

impl OidcClient {
    pub(crate) fn new(
        config: OidcConfig,
        portal_url: &PublicUrl,
        http: reqwest::Client,
    ) -> std::result::Result<OidcClient, String> {
        let client_secret = config.client_secret_file.as_deref().map(read_secret).transpose()?;
        for (setting, claim) in claims::settings_with_editable_claims(&config) {
            let risk = "users who can edit this claim choose their own Unix account or roles";
            tracing::warn!(setting, claim, risk, "check that the provider protects this claim");
        }
        let redirect_uri = format!("{portal_url}auth/callback");
        let request_permits = Semaphore::new(CONCURRENT_REQUESTS_MAX);
        Ok(OidcClient {
            config,
            client_secret,
            redirect_uri,
            http,
            discovery_document: OnceCell::new(),
            request_permits,
        })
    }

    pub(crate) async fn authorization_url(&self, flow: &FlowSecrets) -> Result<String> {
        let mut url = parse_endpoint_url(&self.discover().await?.authorization_endpoint)?;
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", &self.config.client_id),
            ("redirect_uri", &self.redirect_uri),
            ("scope", &self.config.scopes.join(" ")),
            ("state", &flow.state),
            ("nonce", &flow.nonce),
            ("code_challenge", &BASE64URL_NOPAD.encode(&sha256(&flow.verifier))),
            ("code_challenge_method", "S256"),
        ]);
        Ok(url.into())
    }

    /// Exchanges an authorization code for tokens, and returns the sign-in request for the user
    /// that they identify.
    pub(crate) async fn redeem_code(
        &self,
        flow: &FlowSecrets,
        code: &str,
    ) -> Result<v1::SignInRequest> {
        let form = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", &self.redirect_uri),
            ("code_verifier", &flow.verifier),
        ];
        let tokens =
            self.post_form(&self.discover().await?.token_endpoint, &form).await?.into_result()?;
        self.identify_user(tokens, Some(&flow.nonce)).await
    }

    pub(crate) async fn start_device_flow(&self) -> Result<DeviceAuthorization> {
        let url = self.discover().await?.device_authorization_endpoint.as_ref();
        let url = url.ok_or_else(|| WebError {
            fix: "an operator must enable it for this client".into(),
            ..provider_error("the device flow is not enabled".into())
        })?;
        self.post_form(url, &[("scope", &self.config.scopes.join(" "))]).await?.into_result()
    }

    pub(crate) async fn poll_device_flow(
        &self,
        device_code: &str,
    ) -> Result<ProviderResponse<Tokens>> {
        let form = [
            ("grant_type", "urn:ietf:params:oauth:grant-type:device_code"),
            ("device_code", device_code),
        ];
        self.post_form(&self.discover().await?.token_endpoint, &form).await
    }

    /// Verifies the tokens, and returns the sign-in request for the user that their claims
    /// describe.
    pub(crate) async fn identify_user(
        &self,
        tokens: Tokens,
        nonce: Option<&str>,
    ) -> Result<v1::SignInRequest> {
        let discovery = self.discover().await?;
        let encoded_id_token = tokens
            .id_token
            .ok_or_else(|| provider_error("no ID token; add openid to oidc.scopes".into()))?;
        // The keys are fetched every time: sign-ins are rare, and a rotated or withdrawn key then
        // needs no cache invalidation.
        let keys = self.fetch_json(self.http.get(parse_endpoint_url(&discovery.jwks_uri)?)).await?;
        let expected = id_token::ExpectedClaims {
            issuer: &discovery.issuer,
            client_id: &self.config.client_id,
            nonce,
            now_wall_s: yard_sdk::now_wall_ms() / 1_000,
        };
        let claims = id_token::verify(&encoded_id_token, &keys, &expected)
            .map_err(|reason| sign_in_refused(format!("the ID token {reason}")))?;
        let mut claim_sources = vec![claims];
        if let Some(url) = discovery
            .userinfo_endpoint
            .as_ref()
            .filter(|_| !claims::has_all_required_claims(&self.config, &claim_sources))
        {
            let user_info: Value = self
                .fetch_json(
                    self.http.get(parse_endpoint_url(url)?).bearer_auth(&tokens.access_token),
                )
                .await?;
            if user_info["sub"] != claim_sources[0]["sub"] {
                return Err(provider_error(
                    "the UserInfo endpoint did not describe this user".into(),
                ));
            }
            claim_sources.push(user_info);
        }
        claims::to_sign_in_request(&self.config, &claim_sources).map_err(sign_in_refused)
    }

    /// The provider's discovery document, which is fetched on first use.
    async fn discover(&self) -> Result<&DiscoveryDocument> {
        let fetch_document = || async {
            let issuer = self.config.issuer.trim_end_matches('/');
            let url = format!("{issuer}/.well-known/openid-configuration");
            let document: DiscoveryDocument = self.fetch_json(self.http.get(url)).await?;
            if document.issuer.trim_end_matches('/') == issuer {
                Ok(document)
            } else {
                Err(provider_error(format!("its issuer is {}, not {issuer}", document.issuer)))
            }
        };
        self.discovery_document.get_or_try_init(fetch_document).await
    }

    /// Posts a form with the portal's client credentials.
    async fn post_form<T: DeserializeOwned>(
        &self,
        url: &str,
        form: &[(&str, &str)],
    ) -> Result<ProviderResponse<T>> {
        let auth_methods = self.discover().await?.token_endpoint_auth_methods_supported.as_ref();
        let supports_basic_auth = auth_methods
            .is_none_or(|methods| methods.iter().any(|method| method == "client_secret_basic"));
        let mut request = self.http.post(parse_endpoint_url(url)?);
        let mut form = form.to_vec();
        let client_id = &self.config.client_id;
        match &self.client_secret {
            Some(secret) if supports_basic_auth => {
                request =
                    request.basic_auth(encode_segment(client_id), Some(encode_segment(secret)))
            }
            Some(secret) => form.extend([("client_id", &**client_id), ("client_secret", secret)]),
            None => form.push(("client_id", client_id)),
        }
        self.fetch_json(request.form(&form)).await
    }

    async fn fetch_json<T: DeserializeOwned>(&self, request: reqwest::RequestBuilder) -> Result<T> {
        let _permit = self.request_permits.acquire().await;
        outbound::fetch_json(request).await.map_err(provider_error)
    }
}

fn parse_endpoint_url(url: &str) -> Result<url::Url> {
    parse_secure_url(url).map_err(|reason| provider_error(format!("{url}: {reason}")))
}

/// Logs a failure of the identity provider, and returns the error for the user.
fn provider_error(reason: String) -> WebError {
    tracing::warn!(reason, "cannot use the identity provider");
    let fix = "try again, or ask an operator to check [oidc] in the portal's configuration";
    WebError::new(
        StatusCode::BAD_GATEWAY,
        format!("cannot use the identity provider: {reason}"),
        fix,
    )
}

/// Logs a refused sign-in, and returns the error for the user.
pub(crate) fn sign_in_refused(reason: String) -> WebError {
    tracing::warn!(reason, "sign-in refused");
    WebError::unauthenticated(format!("cannot sign you in: {reason}"), "")
}
