//! The certificate of a service: redeemed for a token, and renewed before it expires.

use super::roster::Roster;
use super::{Options, ServiceError, TOKEN_FILE, has_identity};
use crate::chain;
use std::cell::RefCell;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::{sleep, timeout};
use yard_client::{Client, ClientError};
use yard_proto::v1;
use yard_runtime::backoff::Backoff;
use yard_runtime::files;
use yard_runtime::identity::{Identity, KeyRequest, Token, TokenKind};
use zeroize::Zeroizing;

/// The fix for a missing, expired or revoked certificate.
pub(super) const NEW_TOKEN: &str = "create a token with `yard service token NAME --token-file \
    FILE`, and start the service with --token-file FILE";
/// Holds the id of the last token that was redeemed.
const REDEEMED: &str = "token-id";
const TOKEN_BYTES_MAX: usize = 1_024;
const LOGIN_TIMEOUT: Duration = Duration::from_secs(35);
/// The wall clock is checked this often, since it may be set while the task sleeps.
const CLOCK_CHECK_MS: u64 = 600_000;

/// The stored identity, or a new one if there is a token that has not been redeemed yet.
pub(super) async fn obtain(
    options: &Options,
    directory: &Path,
    roster: &RefCell<Roster>,
) -> Result<Identity, ServiceError> {
    let refused = ServiceError::Refused;
    let stored = has_identity(&options.directory).then(|| Identity::load(directory));
    let stored = stored.transpose().map_err(|error| refused(chain(&error)))?;
    let own_file = options.directory.join(TOKEN_FILE);
    let named = options.token_file.as_ref().filter(|_| !own_file.exists());
    let file = named.unwrap_or(&own_file);
    if !file.exists() {
        let missing = format!("the service has no certificate, and {} is missing", file.display());
        return stored.ok_or_else(|| refused(format!("{missing}; {NEW_TOKEN}")));
    }
    let unusable = |why| refused(format!("cannot use the token in {}: {why}", file.display()));
    let text =
        files::read_private(file, TOKEN_BYTES_MAX).map_err(|error| unusable(chain(&error)))?;
    let text = Zeroizing::new(text);
    let token = Token::parse_for(TokenKind::Login, text.trim());
    let token = token.map_err(|error| unusable(chain(&error)))?;
    let id = token.id.to_string();
    let marker = directory.join(REDEEMED);
    let is_redeemed = files::read_text(&marker, TOKEN_BYTES_MAX).is_ok_and(|last| last == id);
    let identity = match stored {
        Some(stored) if stored.trust().fingerprint() != token.fingerprint => {
            let directory = options.directory.display();
            let cluster = stored.trust().cluster();
            return Err(unusable(format!(
                "it is for another cluster than {directory}, which belongs to cluster {cluster}; \
                 set another `directory`"
            )));
        }
        Some(stored) if is_redeemed => stored,
        stored => match (log_in(text.trim(), roster).await, stored) {
            (Ok(identity), _) => {
                save(&identity, directory)?;
                roster.borrow_mut().save()?;
                files::write_durably(&marker, id.as_bytes(), files::PRIVATE)?;
                identity
            }
            (Err(why), Some(stored)) => {
                tracing::warn!(why, "token rejected; using the stored certificate");
                stored
            }
            (Err(why), None) => {
                remove_spent(&own_file);
                return Err(unusable(format!("{why}; {NEW_TOKEN}")));
            }
        },
    };
    remove_spent(&own_file);
    Ok(identity)
}

fn remove_spent(token_file: &Path) {
    // The file need not exist, and a spent token opens nothing.
    let _ = std::fs::remove_file(token_file);
}

/// Redeems a token. It retries until a coordinator accepts or rejects the token.
async fn log_in(token: &str, roster: &RefCell<Roster>) -> Result<Identity, String> {
    let addresses = roster.borrow().addresses();
    let mut backoff = Backoff::new(100, 10_000);
    loop {
        for address in &addresses {
            let why = match timeout(LOGIN_TIMEOUT, yard_client::login(address, token)).await {
                Ok(Ok(login)) => {
                    tracing::info!(service = login.name, "token redeemed");
                    return Ok(login.identity);
                }
                Ok(Err(error)) if is_temporary(&error) => chain(&error),
                Ok(Err(error)) => return Err(chain(&error)),
                Err(_) => "no response".into(),
            };
            tracing::warn!(address, why, "cannot redeem the token; retrying");
        }
        sleep(backoff.next(rand::random())).await;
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

/// Waits until the certificate is due, and returns its stored successor.
pub(super) async fn renew_when_due(
    identity: &Identity,
    directory: &Path,
    roster: &RefCell<Roster>,
) -> Result<Identity, ServiceError> {
    let due_ms = identity.peer().renew_at_wall_ms(rand::random());
    while wall_ms() < due_ms {
        sleep(Duration::from_millis(due_ms.saturating_sub(wall_ms()).min(CLOCK_CHECK_MS))).await;
    }
    let mut backoff = Backoff::new(1_000, 300_000);
    loop {
        let options = roster.borrow().client(identity.clone());
        let why = match renew(&options).await {
            Ok(renewed) if is_successor(&renewed, identity) => {
                save(&renewed, directory)?;
                let until_wall_ms = renewed.peer().not_after_wall_ms;
                tracing::info!(until_wall_ms, "certificate renewed");
                return Ok(renewed);
            }
            Ok(_) => "the clock of this host or of the coordinator is wrong".into(),
            Err(error) => chain(&error),
        };
        if !identity.peer().is_current(wall_ms()) {
            let message = format!("the certificate has expired: {why}; {NEW_TOKEN}");
            return Err(ServiceError::Refused(message));
        }
        tracing::warn!(why, "cannot renew the certificate; retrying");
        sleep(backoff.next(rand::random())).await;
    }
}

async fn renew(options: &yard_client::Options) -> Result<Identity, ClientError> {
    let key = KeyRequest::new()?;
    let request = v1::RenewCertificateRequest { csr_der: key.der().to_vec().into() };
    let response = Client::connect(options)?.renew_certificate(request).await?;
    let leaf = response.chain_der.first().ok_or(ClientError::Incomplete("certificate"))?;
    Ok(key.complete(leaf, options.identity.trust().clone())?)
}

/// One that is due again would be renewed in a tight loop.
fn is_successor(new: &Identity, old: &Identity) -> bool {
    let now_ms = wall_ms();
    new.peer().may_follow(old.peer(), now_ms) && !new.peer().asks(now_ms, 0)
}

fn save(identity: &Identity, directory: &Path) -> Result<(), ServiceError> {
    identity.save(directory).map_err(|error| ServiceError::Failed(chain(&error)))
}

fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
