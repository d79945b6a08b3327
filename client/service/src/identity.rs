//! Obtains the certificate of a service in exchange for a token, and renews it before it expires.

use super::coordinator_list::CoordinatorList;
use super::{Options, ServiceError, TOKEN_FILE, has_identity};
use crate::format_error_chain;
use std::cell::RefCell;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::{sleep, timeout};
use yard_client::{Client, ClientError};
use yard_proto::v1;
use yard_runtime::backoff::Backoff;
use yard_runtime::files;
use yard_runtime::identity::{Identity, KeyWithCsr, Token, TokenKind};
use zeroize::Zeroizing;

/// The fix for a missing, expired or revoked certificate.
pub(super) const NEW_TOKEN_FIX: &str = "create a token with `yard service token NAME --token-file \
    FILE`, and start the service with --token-file FILE";
/// The name of the file that holds the id of the last redeemed token.
const REDEEMED_TOKEN_ID_FILE: &str = "token-id";
const TOKEN_BYTES_MAX: usize = 1_024;
const LOGIN_TIMEOUT: Duration = Duration::from_secs(35);
/// While a renewal is not due yet, the wall clock is checked at this interval, because the clock
/// may be adjusted during a long sleep.
const CLOCK_CHECK_INTERVAL_MS: u64 = 600_000;

/// Redeems the token for a new identity if there is an unused token, and otherwise returns the
/// stored identity. The default token file, [`TOKEN_FILE`] in the data directory, takes precedence
/// over `options.token_file`. Only the default file is deleted after use.
pub(super) async fn load_or_redeem(
    options: &Options,
    identity_directory: &Path,
    coordinators: &RefCell<CoordinatorList>,
) -> Result<Identity, ServiceError> {
    let to_refusal = ServiceError::Refused;
    let stored_identity =
        has_identity(&options.directory).then(|| Identity::load(identity_directory));
    let stored_identity =
        stored_identity.transpose().map_err(|error| to_refusal(format_error_chain(&error)))?;
    let default_token_file = options.directory.join(TOKEN_FILE);
    let configured_token_file =
        options.token_file.as_ref().filter(|_| !default_token_file.exists());
    let token_file = configured_token_file.unwrap_or(&default_token_file);
    if !token_file.exists() {
        let message =
            format!("the service has no certificate, and {} is missing", token_file.display());
        return stored_identity.ok_or_else(|| to_refusal(format!("{message}; {NEW_TOKEN_FIX}")));
    }
    let unusable_token_error =
        |reason| to_refusal(format!("cannot use the token in {}: {reason}", token_file.display()));
    let token_text = files::read_private(token_file, TOKEN_BYTES_MAX)
        .map_err(|error| unusable_token_error(format_error_chain(&error)))?;
    let token_text = Zeroizing::new(token_text);
    let token = Token::parse_for(TokenKind::Login, token_text.trim());
    let token = token.map_err(|error| unusable_token_error(format_error_chain(&error)))?;
    let token_id = token.id.to_string();
    let token_id_file = identity_directory.join(REDEEMED_TOKEN_ID_FILE);
    let is_redeemed =
        files::read_text(&token_id_file, TOKEN_BYTES_MAX).is_ok_and(|last_id| last_id == token_id);
    let identity = match stored_identity {
        Some(stored_identity) if stored_identity.trust().fingerprint() != token.fingerprint => {
            let directory = options.directory.display();
            let cluster = stored_identity.trust().cluster();
            return Err(unusable_token_error(format!(
                "it is for another cluster than {directory}, which belongs to cluster {cluster}; \
                 set another `directory`"
            )));
        }
        Some(stored_identity) if is_redeemed => stored_identity,
        stored_identity => match (log_in(token_text.trim(), coordinators).await, stored_identity) {
            (Ok(identity), _) => {
                save_identity(&identity, identity_directory)?;
                coordinators.borrow_mut().save()?;
                files::write_durably(&token_id_file, token_id.as_bytes(), files::PRIVATE_MODE)?;
                identity
            }
            (Err(reason), Some(stored_identity)) => {
                tracing::warn!(why = reason, "token rejected; using the stored certificate");
                stored_identity
            }
            (Err(reason), None) => {
                remove_token_file(&default_token_file);
                return Err(unusable_token_error(format!("{reason}; {NEW_TOKEN_FIX}")));
            }
        },
    };
    remove_token_file(&default_token_file);
    Ok(identity)
}

fn remove_token_file(token_file: &Path) {
    // Ignore errors: the file may not exist, and a redeemed or rejected token grants no access.
    let _ = std::fs::remove_file(token_file);
}

/// Redeems a token, retrying until a coordinator accepts or rejects it.
async fn log_in(token: &str, coordinators: &RefCell<CoordinatorList>) -> Result<Identity, String> {
    let addresses = coordinators.borrow().addresses();
    let mut backoff = Backoff::new(/* first_step_ms */ 100, /* step_ms_max */ 10_000);
    loop {
        for address in &addresses {
            let reason = match timeout(LOGIN_TIMEOUT, yard_client::login(address, token)).await {
                Ok(Ok(login)) => {
                    tracing::info!(service = login.name, "token redeemed");
                    return Ok(login.identity);
                }
                Ok(Err(error)) if is_temporary(&error) => format_error_chain(&error),
                Ok(Err(error)) => return Err(format_error_chain(&error)),
                Err(_) => "no response".into(),
            };
            tracing::warn!(address, why = reason, "cannot redeem the token; retrying");
        }
        sleep(backoff.next_delay(rand::random())).await;
    }
}

fn is_temporary(error: &ClientError) -> bool {
    use tonic::Code::{Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable};
    match error {
        ClientError::Unreachable(_) | ClientError::TimedOut(_) => true,
        ClientError::Refused(refusal) => {
            matches!(refusal.status, Unavailable | DeadlineExceeded | Cancelled | ResourceExhausted)
        }
        _ => false,
    }
}

/// Waits until the certificate is due for renewal, renews it, and stores and returns the new one.
pub(super) async fn renew_when_due(
    identity: &Identity,
    identity_directory: &Path,
    coordinators: &RefCell<CoordinatorList>,
) -> Result<Identity, ServiceError> {
    let renew_at_wall_ms = identity.certificate_info().renew_at_wall_ms(rand::random());
    while current_wall_ms() < renew_at_wall_ms {
        let remaining_ms = renew_at_wall_ms.saturating_sub(current_wall_ms());
        sleep(Duration::from_millis(remaining_ms.min(CLOCK_CHECK_INTERVAL_MS))).await;
    }
    let mut backoff = Backoff::new(/* first_step_ms */ 1_000, /* step_ms_max */ 300_000);
    loop {
        let options = coordinators.borrow().client_options(identity.clone());
        let reason = match renew(&options).await {
            Ok(renewed) if is_valid_successor(&renewed, identity) => {
                save_identity(&renewed, identity_directory)?;
                let expires_wall_ms = renewed.certificate_info().not_after_wall_ms;
                tracing::info!(until_wall_ms = expires_wall_ms, "certificate renewed");
                return Ok(renewed);
            }
            Ok(_) => "the clock of this host or of the coordinator is wrong".into(),
            Err(error) => format_error_chain(&error),
        };
        if !identity.certificate_info().is_unexpired(current_wall_ms()) {
            let message = format!("the certificate has expired: {reason}; {NEW_TOKEN_FIX}");
            return Err(ServiceError::Refused(message));
        }
        tracing::warn!(why = reason, "cannot renew the certificate; retrying");
        sleep(backoff.next_delay(rand::random())).await;
    }
}

async fn renew(options: &yard_client::Options) -> Result<Identity, ClientError> {
    let key = KeyWithCsr::new()?;
    let request = v1::RenewCertificateRequest { csr_der: key.der().to_vec().into() };
    let response = Client::connect(options)?.renew_certificate(request).await?;
    let leaf = response.chain_der.first().ok_or(ClientError::Incomplete("certificate"))?;
    Ok(key.into_identity(leaf, options.identity.trust().clone())?)
}

/// Whether `renewed` may replace `current`. A new certificate that is already due for renewal is
/// rejected, since the service would otherwise renew it in a tight loop.
fn is_valid_successor(renewed: &Identity, current: &Identity) -> bool {
    let now_wall_ms = current_wall_ms();
    // Without jitter, the renewal time is the earliest possible one.
    let no_jitter = 0;
    renewed.certificate_info().may_replace(current.certificate_info(), now_wall_ms)
        && !renewed.certificate_info().should_request_renewal(now_wall_ms, no_jitter)
}

fn save_identity(identity: &Identity, directory: &Path) -> Result<(), ServiceError> {
    identity.save(directory).map_err(|error| ServiceError::Failed(format_error_chain(&error)))
}

fn current_wall_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}
