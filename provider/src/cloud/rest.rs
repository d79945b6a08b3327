//! A JSON API with OAuth bearer tokens, as Azure and Google have.

use super::Json;
use super::cache::Cache;
use super::http::{Http, Response};
use reqwest::{Method, RequestBuilder, StatusCode, Url};
use serde_json::Value;
use std::time::Duration;
use yard_core::provision::{ErrorKind, ProviderError};
use zeroize::Zeroizing;

/// A token is replaced after half of its lifetime, and after this many seconds at the latest.
const TOKEN_SECONDS_MAX: u64 = 3_600;

/// A way to get access tokens.
pub(crate) trait TokenSource: Send + Sync {
    /// The request for a token. It reads secrets anew, so they can be rotated without a restart.
    fn request(&self, http: &Http) -> Result<RequestBuilder, ProviderError>;
}

/// Turns the `error` object of a response into an error, given the class that its status suggests.
pub(crate) type Classify = fn(&Value, ErrorKind) -> ProviderError;

pub(crate) struct Rest {
    pub(crate) http: Http,
    source: Box<dyn TokenSource>,
    token: Cache<Zeroizing<String>>,
    classify: Classify,
}

impl Rest {
    /// Fails if a file with credentials cannot be read. Sends nothing.
    pub(crate) fn new(
        source: Box<dyn TokenSource>,
        classify: Classify,
    ) -> Result<Rest, ProviderError> {
        let http = Http::new()?;
        drop(source.request(&http)?);
        Ok(Rest { http, source, token: Cache::default(), classify })
    }

    /// Sends a request, and returns the response whatever its status. A `PUT` never updates.
    async fn send(
        &self,
        operation: &'static str,
        method: Method,
        url: Url,
        body: Option<&Value>,
    ) -> Result<Response, ProviderError> {
        let mut is_retry = false;
        loop {
            let token = self.token.get(self.fetch_token()).await?;
            let mut request = self.http.request(method.clone(), url.clone()).bearer_auth(&*token);
            if method == Method::PUT {
                request = request.header("if-none-match", "*");
            }
            request = match body {
                Some(body) => {
                    request.header("content-type", "application/json").body(body.to_string())
                }
                // Both clouds answer 411 otherwise.
                None if method == Method::POST => request.header("content-length", 0),
                None => request,
            };
            let response = self.http.send(operation, request).await?;
            if response.status != StatusCode::UNAUTHORIZED || is_retry {
                return Ok(response);
            }
            self.token.clear().await;
            is_retry = true;
        }
    }

    pub(crate) async fn call(
        &self,
        operation: &'static str,
        method: Method,
        url: Url,
        body: Option<&Value>,
    ) -> Result<Value, ProviderError> {
        let is_read = method == Method::GET;
        self.result(operation, &self.send(operation, method, url, body).await?, is_read)
    }

    pub(crate) async fn get(
        &self,
        operation: &'static str,
        url: Url,
    ) -> Result<Value, ProviderError> {
        self.call(operation, Method::GET, url, None).await
    }

    /// Gets a resource that may not exist.
    pub(crate) async fn find(
        &self,
        operation: &'static str,
        url: Url,
    ) -> Result<Option<Value>, ProviderError> {
        let response = self.send(operation, Method::GET, url, None).await?;
        (!is_not_found(&response)).then(|| self.result(operation, &response, true)).transpose()
    }

    /// Starts to delete a resource. Returns whether it existed.
    pub(crate) async fn delete(
        &self,
        operation: &'static str,
        url: Url,
    ) -> Result<bool, ProviderError> {
        let response = self.send(operation, Method::DELETE, url, None).await?;
        if is_not_found(&response) || response.status == StatusCode::NO_CONTENT {
            return Ok(false);
        }
        self.result(operation, &response, false).map(|_| true)
    }

    fn result(
        &self,
        operation: &str,
        response: &Response,
        is_read: bool,
    ) -> Result<Value, ProviderError> {
        let body = response.json();
        match response.status.is_success() {
            true if !body.is_null() || !is_read && response.body.is_empty() => Ok(body),
            false if body["error"].is_object() => {
                Err((self.classify)(&body["error"], response.kind()))
            }
            _ => Err(response.unexpected(operation)),
        }
    }

    async fn fetch_token(&self) -> Result<(Zeroizing<String>, Duration), ProviderError> {
        const OPERATION: &str = "the request for an access token";
        let response = self.http.send(OPERATION, self.source.request(&self.http)?).await?;
        let body = response.json();
        if let Some(token) = body["access_token"].as_str() {
            let seconds = (body["expires_in"].number() as u64 / 2).min(TOKEN_SECONDS_MAX);
            return Ok((Zeroizing::new(token.into()), Duration::from_secs(seconds)));
        }
        let Some(code) = body["error"].as_str() else { return Err(response.unexpected(OPERATION)) };
        let detail = body["error_description"].text().lines().next().unwrap_or_default();
        let message = format!("{OPERATION} was refused: {code}: {detail}");
        Err(ProviderError { kind: response.kind(), message: message.into() })
    }
}

/// Whether the cloud says that the resource does not exist. The 404 of a proxy proves nothing, and
/// neither does that of a subscription which the credentials cannot see.
fn is_not_found(response: &Response) -> bool {
    response.status == StatusCode::NOT_FOUND && {
        let error = &response.json()["error"];
        error.is_object() && error["code"] != "SubscriptionNotFound"
    }
}
