//! The CLI's side of the device flow (RFC 8628). The portal relays it to the identity provider.

use crate::error::WebError;
use crate::outbound;
use crate::site::PublicUrl;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};
use yard_sdk::{Error, ErrorKind};

/// The default polling interval, and its increase after `slow_down`.
const INTERVAL_S: u64 = 5;

/// Where the user confirms a login.
#[derive(Serialize, Deserialize)]
pub struct Prompt {
    device_code: String,
    /// The code to enter or to compare.
    pub user_code: String,
    /// The page to open.
    #[serde(alias = "verification_url")]
    pub verification_uri: String,
    /// The same page with the code filled in.
    pub verification_uri_complete: Option<String>,
    expires_in: u64,
    interval: Option<u64>,
}

/// A token for the user's certificate.
#[derive(Serialize, Deserialize)]
pub struct Approval {
    /// A login token.
    pub token: String,
    /// Where to redeem it.
    pub coordinators: Vec<String>,
    /// The parts of the sign-in that had no effect.
    #[serde(default)]
    pub warnings: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "status", rename_all = "snake_case")]
pub(crate) enum Poll {
    Pending,
    SlowDown,
    Approved(Approval),
}

/// Shows a prompt, and waits until the user has confirmed it.
///
/// # Errors
/// If the portal has no single sign-on, or the login is denied or expires.
pub async fn authorize(portal: &PublicUrl, show: impl FnOnce(&Prompt)) -> Result<Approval, Error> {
    let http = outbound::client().map_err(|why| Error::new(ErrorKind::Local, why, ""))?;
    let prompt: Prompt = call(portal, http.post(format!("{portal}auth/device"))).await?;
    show(&prompt);
    let began = Instant::now();
    let mut interval_s = prompt.interval.unwrap_or(INTERVAL_S).clamp(1, 60);
    while began.elapsed().as_secs() < prompt.expires_in {
        tokio::time::sleep(Duration::from_secs(interval_s)).await;
        match call(
            portal,
            http.post(format!("{portal}auth/device/token")).body(prompt.device_code.clone()),
        )
        .await?
        {
            Poll::Pending => {}
            Poll::SlowDown => interval_s += INTERVAL_S,
            Poll::Approved(approval) => return Ok(approval),
        }
    }
    Err(Error::new(ErrorKind::Denied, "the code has expired", "run `yard login` again"))
}

async fn call<T: DeserializeOwned>(
    portal: &PublicUrl,
    request: reqwest::RequestBuilder,
) -> Result<T, Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Answer<T> {
        Done(T),
        Refused(WebError),
    }
    match outbound::json(request).await {
        Ok(Answer::Done(answer)) => Ok(answer),
        Ok(Answer::Refused(error)) => Err(Error::new(ErrorKind::Denied, error.message, error.fix)),
        Err(why) => {
            let fix = "check the portal's address; for a private CA, set SSL_CERT_FILE";
            Err(Error::new(
                ErrorKind::Unreachable,
                format!("cannot log in at {portal}: {why}"),
                fix,
            ))
        }
    }
}
