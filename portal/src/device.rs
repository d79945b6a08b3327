//! The CLI's side of the OAuth device flow (RFC 8628), which `yard login` uses. The portal relays
//! the CLI's requests to the identity provider.

use crate::error::WebError;
use crate::outbound;
use crate::site::PublicUrl;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};
use yard_sdk::{Error, ErrorKind};

/// The default polling interval. RFC 8628 also uses this value as the increase of the interval
/// after each `slow_down` response.
const POLL_INTERVAL_S: u64 = 5;

/// The device authorization response: the code and the page with which the user confirms a login.
#[derive(Serialize, Deserialize)]
pub struct DeviceAuthorization {
    device_code: String,
    /// The code that the user enters in the browser, or compares with the one that the page shows.
    pub user_code: String,
    /// The page to open.
    #[serde(alias = "verification_url")]
    pub verification_uri: String,
    /// The same page with the code filled in.
    pub verification_uri_complete: Option<String>,
    /// The lifetime of the codes, in seconds.
    expires_in: u64,
    /// The polling interval, in seconds.
    interval: Option<u64>,
}

/// A successful sign-in: a token that can be redeemed for the user's certificate.
#[derive(Serialize, Deserialize)]
pub struct Approval {
    /// A login token.
    pub token: String,
    /// The addresses of the coordinators that redeem the token.
    pub coordinators: Vec<String>,
    /// Warnings from the cluster about parts of the sign-in request that had no effect.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// The portal's response when the CLI polls for the result of a login.
#[derive(Serialize, Deserialize)]
#[serde(tag = "status", rename_all = "snake_case")]
pub(crate) enum PollResponse {
    Pending,
    SlowDown,
    Approved(Approval),
}

/// Starts a login, passes its code and page to `show_prompt`, and waits until the user has
/// confirmed it in a browser.
///
/// # Errors
/// If the portal has no single sign-on, or the login is denied or expires.
pub async fn authorize(
    portal: &PublicUrl,
    show_prompt: impl FnOnce(&DeviceAuthorization),
) -> Result<Approval, Error> {
    let http = outbound::new_client().map_err(|reason| Error::new(ErrorKind::Local, reason, ""))?;
    let authorization: DeviceAuthorization =
        call_portal(portal, http.post(format!("{portal}auth/device"))).await?;
    show_prompt(&authorization);
    let started_at = Instant::now();
    let mut interval_s = authorization.interval.unwrap_or(POLL_INTERVAL_S).clamp(1, 60);
    while started_at.elapsed().as_secs() < authorization.expires_in {
        tokio::time::sleep(Duration::from_secs(interval_s)).await;
        let poll_request =
            http.post(format!("{portal}auth/device/token")).body(authorization.device_code.clone());
        match call_portal(portal, poll_request).await? {
            PollResponse::Pending => {}
            PollResponse::SlowDown => interval_s += POLL_INTERVAL_S,
            PollResponse::Approved(approval) => return Ok(approval),
        }
    }
    Err(Error::new(ErrorKind::Denied, "the code has expired", "run `yard login` again"))
}

async fn call_portal<T: DeserializeOwned>(
    portal: &PublicUrl,
    request: reqwest::RequestBuilder,
) -> Result<T, Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum PortalResponse<T> {
        Success(T),
        Refused(WebError),
    }
    match outbound::fetch_json(request).await {
        Ok(PortalResponse::Success(response)) => Ok(response),
        Ok(PortalResponse::Refused(error)) => {
            Err(Error::new(ErrorKind::Denied, error.message, error.fix))
        }
        Err(reason) => {
            let fix = "check the portal's address; for a private CA, set SSL_CERT_FILE";
            Err(Error::new(
                ErrorKind::Unreachable,
                format!("cannot log in at {portal}: {reason}"),
                fix,
            ))
        }
    }
}
