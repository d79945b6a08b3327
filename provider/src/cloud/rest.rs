//! A client for JSON APIs with OAuth bearer tokens, such as those of Azure and Google Cloud.

use super::JsonExt;
use super::cache::Cache;
use super::http::{HttpClient, Response};
use crate::error::CloudError;
use reqwest::{Method, RequestBuilder, StatusCode, Url};
use serde_json::Value;
use std::time::Duration;
use yard_core::provision::{ProviderError, ProviderFailureKind};
use zeroize::Zeroizing;

/// The longest time for which a token is cached. A short-lived token is cached for only half of its
/// lifetime.
const TOKEN_CACHE_SECONDS_MAX: u64 = 3_600;

/// A way to get access tokens.
pub(crate) trait TokenSource: Send + Sync {
    /// Builds the request for a token. Secrets are read each time, so they can be rotated without a
    /// restart.
    fn token_request(&self, http: &HttpClient) -> Result<RequestBuilder, ProviderError>;
}

/// Converts the JSON `error` object of a response into a [`ProviderError`]. The second argument is
/// the kind that the HTTP status implies.
pub(crate) type ClassifyError = fn(&Value, ProviderFailureKind) -> ProviderError;

/// Sends authenticated requests to one cloud's API, and caches the access token. The `operation`
/// argument of its methods names the call in error messages, and is the unit of throttling in
/// [`HttpClient`].
pub(crate) struct RestClient {
    pub(crate) http: HttpClient,
    token_source: Box<dyn TokenSource>,
    token_cache: Cache<Zeroizing<String>>,
    classify_error: ClassifyError,
}

impl RestClient {
    /// Creates a client without sending a request. Fails if a credentials file cannot be read.
    pub(crate) fn new(
        token_source: Box<dyn TokenSource>,
        classify_error: ClassifyError,
    ) -> Result<RestClient, ProviderError> {
        let http = HttpClient::new()?;
        // Building a token request reads the credentials.
        drop(token_source.token_request(&http)?);
        Ok(RestClient { http, token_source, token_cache: Cache::default(), classify_error })
    }

    /// Sends a request, and returns the response even if its status is an error. After a 401,
    /// retries once with a new token.
    async fn send(
        &self,
        operation: &'static str,
        method: Method,
        url: Url,
        body: Option<&Value>,
    ) -> Result<Response, ProviderError> {
        let mut is_retry = false;
        loop {
            let token = self.token_cache.get_or_fetch(self.fetch_token()).await?;
            let mut request = self.http.request(method.clone(), url.clone()).bearer_auth(&*token);
            if method == Method::PUT {
                // Make the request conditional, so that it only creates, and never updates an
                // existing resource.
                request = request.header("if-none-match", "*");
            }
            request = match body {
                Some(body) => {
                    request.header("content-type", "application/json").body(body.to_string())
                }
                // Without `Content-Length`, Azure and Google Cloud return 411 (Length Required).
                None if method == Method::POST => request.header("content-length", 0),
                None => request,
            };
            let response = self.http.send(operation, request).await?;
            if response.status != StatusCode::UNAUTHORIZED || is_retry {
                return Ok(response);
            }
            self.token_cache.clear().await;
            is_retry = true;
        }
    }

    /// Sends a request, and returns its JSON response or the classified error.
    pub(crate) async fn call(
        &self,
        operation: &'static str,
        method: Method,
        url: Url,
        body: Option<&Value>,
    ) -> Result<Value, ProviderError> {
        let requires_response_body = method == Method::GET;
        let response = self.send(operation, method, url, body).await?;
        self.parse_response(operation, &response, requires_response_body)
    }

    /// Creates a resource with a `PUT`, which never updates an existing one.
    pub(crate) async fn create(
        &self,
        operation: &'static str,
        url: Url,
        body: &Value,
    ) -> Result<(), CloudError> {
        let response = self.send(operation, Method::PUT, url, Some(body)).await?;
        let requires_response_body = false;
        let result = self.parse_response(operation, &response, requires_response_body);
        result.map(drop).map_err(|error| CloudError {
            code: response.json()["error"]["code"].str_or_empty().into(),
            error,
        })
    }

    pub(crate) async fn get(
        &self,
        operation: &'static str,
        url: Url,
    ) -> Result<Value, ProviderError> {
        self.call(operation, Method::GET, url, None).await
    }

    /// Gets a resource that may not exist.
    pub(crate) async fn get_optional(
        &self,
        operation: &'static str,
        url: Url,
    ) -> Result<Option<Value>, ProviderError> {
        let response = self.send(operation, Method::GET, url, None).await?;
        if is_not_found(&response) {
            return Ok(None);
        }
        let requires_response_body = true;
        self.parse_response(operation, &response, requires_response_body).map(Some)
    }

    /// Starts to delete a resource. Returns whether it existed.
    pub(crate) async fn delete(
        &self,
        operation: &'static str,
        url: Url,
    ) -> Result<bool, ProviderError> {
        let response = self.send(operation, Method::DELETE, url, None).await?;
        // Azure responds with 204 (No Content) if there is nothing to delete.
        if is_not_found(&response) || response.status == StatusCode::NO_CONTENT {
            return Ok(false);
        }
        let requires_response_body = false;
        self.parse_response(operation, &response, requires_response_body).map(|_| true)
    }

    /// The JSON body of a successful response, or the error that the response reports. An empty
    /// body is an error if `requires_response_body`, and is otherwise returned as null.
    fn parse_response(
        &self,
        operation: &str,
        response: &Response,
        requires_response_body: bool,
    ) -> Result<Value, ProviderError> {
        let body = response.json();
        let is_success = response.status.is_success();
        let is_valid_body =
            !body.is_null() || (!requires_response_body && response.body.is_empty());
        if is_success && is_valid_body {
            Ok(body)
        } else if !is_success && body["error"].is_object() {
            Err((self.classify_error)(&body["error"], response.error_kind()))
        } else {
            Err(response.unexpected_error(operation))
        }
    }

    async fn fetch_token(&self) -> Result<(Zeroizing<String>, Duration), ProviderError> {
        const OPERATION: &str = "the request for an access token";
        let response =
            self.http.send(OPERATION, self.token_source.token_request(&self.http)?).await?;
        let body = response.json();
        if let Some(token) = body["access_token"].as_str() {
            let cache_seconds =
                (body["expires_in"].number_or_zero() as u64 / 2).min(TOKEN_CACHE_SECONDS_MAX);
            return Ok((Zeroizing::new(token.into()), Duration::from_secs(cache_seconds)));
        }
        let Some(code) = body["error"].as_str() else {
            return Err(response.unexpected_error(OPERATION));
        };
        let detail = body["error_description"].str_or_empty().lines().next().unwrap_or_default();
        let message = format!("{OPERATION} was refused: {code}: {detail}");
        Err(ProviderError { kind: response.error_kind(), message: message.into() })
    }
}

/// Whether the cloud itself reports that the resource does not exist. A 404 from a proxy does not
/// prove that, nor does a 404 for a subscription that the credentials cannot access.
fn is_not_found(response: &Response) -> bool {
    response.status == StatusCode::NOT_FOUND && {
        let error = &response.json()["error"];
        error.is_object() && error["code"] != "SubscriptionNotFound"
    }
}
