//! `yard coordinator join`: adds this machine to a cluster as a coordinator.
//!
//! The token contains the fingerprint of the cluster's CAs. No request, and in particular not the
//! token's secret, is sent to a server that does not present those CAs. The new coordinator's
//! private key is written to disk before the first request. So a retry, even after a crash, uses
//! the same key and gets the same coordinator id.

use crate::atomic_dir::{AtomicDir, AtomicDirError};
use crate::data_dir::{DataDir, write_incarnation};
use crate::version::BuildInfo;
use futures_util::future::BoxFuture;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};
use yard_common::id::{ClusterId, Incarnation, MemberId, RequestId, TokenId};
use yard_common::limits::{CONFIG_FILE_BYTES_MAX, LABEL_BYTES_MAX, MEMBERS_MAX};
use yard_proto::INCARNATION_HEADER;
use yard_proto::convert::error::ErrorStatus;
use yard_proto::convert::{self, ConvertError};
use yard_proto::internal::member_service_client::MemberServiceClient;
use yard_proto::internal::{JoinMemberRequest, JoinMemberResponse};
use yard_proto::v1;
use yard_runtime::backoff::Backoff;
use yard_runtime::files::{self, FileError};
use yard_runtime::identity::{
    Authority, Identity, IdentityError, KeyWithCsr, Principal, Token, TokenKind,
};
use yard_runtime::tls::{self, BootstrapError, ClientTls, ConnectError, connect_pinned};

/// How long a coordinator may take to answer a join request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// The initial delay between two rounds of tries.
const RETRY_DELAY_MS_MIN: u64 = 100;
/// The longest delay between two rounds of tries.
const RETRY_DELAY_MS_MAX: u64 = 2_000;
/// The file that holds the private key until the join is complete.
const KEY_FILE: &str = "request.key";
/// The file with the token id and the request id of the join.
const JOIN_IDS_FILE: &str = "joined-with";

/// The settings for joining a cluster.
#[derive(Clone, Debug)]
pub struct JoinOptions {
    /// The data directory of the new coordinator. It must not exist, or be empty.
    pub data_dir: PathBuf,
    /// The join token for coordinators.
    pub token: Token,
    /// The addresses of existing coordinators, as `host:port`.
    pub coordinator_addresses: Vec<String>,
    /// The host and port at which clients, agents and other coordinators reach the new coordinator.
    pub address: String,
    /// How long to retry while no coordinator answers.
    pub timeout: Duration,
    /// The version of this program, and the feature levels that it supports.
    pub build: BuildInfo,
}

/// The ids of a coordinator that has joined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinOutcome {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The new coordinator's id.
    pub member: MemberId,
}

/// Why a join failed.
#[derive(Debug, Error)]
pub enum JoinError {
    /// The token is not a join token for coordinators.
    #[error("this is not a join token for coordinators; create one with `yard cluster token`")]
    WrongTokenKind,
    /// Too many coordinator addresses were given, or none.
    #[error("{0} coordinator addresses were given; give at least one, and at most {MEMBERS_MAX}")]
    InvalidAddressCount(usize),
    /// The new coordinator's address is not `host:port`, or is too long.
    #[error("the address of the new coordinator is invalid")]
    Address(#[source] ConnectError),
    /// The data directory or its staging directory cannot be used.
    #[error(transparent)]
    UnusableDataDir(#[from] AtomicDirError),
    /// A file cannot be read or written.
    #[error("cannot access a file in the data directory")]
    File(#[from] FileError),
    /// The local key cannot be created or saved, or a key or certificate from the cluster is
    /// invalid or cannot be saved.
    #[error("cannot set up the new coordinator's key and certificate")]
    Identity(#[from] IdentityError),
    /// The server belongs to another cluster than the token does, so the token's secret was
    /// withheld.
    #[error("the secret was not sent")]
    WrongCluster(#[source] BootstrapError),
    /// No coordinator accepted or refused the request before the timeout.
    #[error("cannot join through any coordinator: {last_error}")]
    TimedOut {
        /// The error of the last try.
        last_error: String,
    },
    /// The cluster refused the request.
    #[error("the cluster refuses: {}{}", .0.message, error_code_suffix(&.0.reason))]
    Refused(Box<ErrorStatus>),
    /// The response lacks a required field.
    #[error("the join response has no {0}")]
    MissingField(&'static str),
    /// The response cannot be decoded.
    #[error("cannot decode the join response")]
    Convert(#[from] ConvertError),
    /// The response and its certificate name different principals.
    #[error("the join response is for {in_response}, but the certificate is for {in_certificate}")]
    PrincipalMismatch {
        /// The principal in the response.
        in_response: Principal,
        /// The principal in the certificate.
        in_certificate: Principal,
    },
}

/// Formats a stable error code, such as `Y2001`, for the end of a message.
fn error_code_suffix(code: &str) -> String {
    if code.is_empty() { String::new() } else { format!(" ({code})") }
}

/// Joins the cluster. If this machine has already joined with the same token, returns that result.
///
/// # Errors
/// If the join did not complete. Another call with the same token then retries it with the same
/// key. The key is deleted only if the failed call created it and all coordinators refused the
/// request. If just one server refuses, the key is kept, because another coordinator may have
/// accepted the request. The key is kept even if the refusing server belongs to another cluster or
/// to an earlier incarnation.
pub fn join(options: JoinOptions) -> BoxFuture<'static, Result<JoinOutcome, JoinError>> {
    Box::pin(async move {
        validate_options(&options)?;
        let atomic_dir = AtomicDir::new(&options.data_dir, /* suffix */ "join")?;
        if let Some(outcome) = previous_join(&options) {
            return Ok(outcome);
        }
        atomic_dir.check_target()?;
        let _lock = atomic_dir.lock_staging_dir()?;
        let pending_join = load_or_create_request(atomic_dir.staging_dir(), options.token.id)?;
        let verified_response = match try_all_coordinators(&options, &pending_join).await {
            Ok(verified_response) => verified_response,
            Err(AllCoordinatorsFailed { error, is_refused_by_all }) => {
                // Delete the key only if it is certain that no coordinator has accepted it. An
                // earlier run, or a try without a response, may have succeeded.
                if is_refused_by_all && pending_join.is_new {
                    atomic_dir.remove_staging_dir()?;
                }
                return Err(error);
            }
        };
        let outcome = save_credentials(
            atomic_dir.staging_dir(),
            pending_join.key_with_csr,
            verified_response,
        )?;
        atomic_dir.commit()?;
        // Remove the key file only now, since a retry needs it if this process crashes before the
        // commit. From now on, the saved identity contains the key.
        let key_file = options.data_dir.join(KEY_FILE);
        let remove_error =
            |source| AtomicDirError::Io { path: key_file.clone(), operation: "remove", source };
        std::fs::remove_file(&key_file).map_err(remove_error)?;
        Ok(outcome)
    })
}

fn validate_options(options: &JoinOptions) -> Result<(), JoinError> {
    if options.token.kind != TokenKind::Member {
        return Err(JoinError::WrongTokenKind);
    }
    let count = options.coordinator_addresses.len();
    if count == 0 || count > MEMBERS_MAX {
        return Err(JoinError::InvalidAddressCount(count));
    }
    tls::endpoint(&options.address).map_err(JoinError::Address)?;
    if options.address.len() > LABEL_BYTES_MAX {
        let address = options.address.clone();
        return Err(JoinError::Address(ConnectError::Address(address)));
    }
    Ok(())
}

/// The outcome of an earlier join, if the data directory is complete and was created with this
/// token.
fn previous_join(options: &JoinOptions) -> Option<JoinOutcome> {
    let (token_id, _) = read_join_ids(&options.data_dir)?;
    let identity = Identity::load(&DataDir::new(&options.data_dir).identity_dir).ok()?;
    let certificate_info = identity.certificate_info();
    match certificate_info.principal {
        Principal::Member(member) if token_id == options.token.id => {
            Some(JoinOutcome { cluster: certificate_info.cluster, member })
        }
        Principal::Member(_) | Principal::Node(_) | Principal::User(_) => None,
    }
}

fn read_join_ids(directory: &Path) -> Option<(TokenId, RequestId)> {
    let text = files::read_text(&directory.join(JOIN_IDS_FILE), CONFIG_FILE_BYTES_MAX).ok()?;
    let (token_id, request_id) = text.trim().split_once(' ')?;
    Some((token_id.parse().ok()?, request_id.parse().ok()?))
}

/// The id and the private key of a join request, which stay the same across retries.
struct PendingJoin {
    id: RequestId,
    key_with_csr: KeyWithCsr,
    /// Whether the key was just created, so that no coordinator has seen it before this run.
    is_new: bool,
}

/// Loads the request of an earlier run with this token, or creates one and writes it to disk.
fn load_or_create_request(directory: &Path, token_id: TokenId) -> Result<PendingJoin, JoinError> {
    let key_file = directory.join(KEY_FILE);
    let saved_ids =
        read_join_ids(directory).filter(|(saved_token_id, _)| *saved_token_id == token_id);
    if let Some((_, id)) = saved_ids
        && let Ok(key) = KeyWithCsr::load(&key_file)
    {
        return Ok(PendingJoin { id, key_with_csr: key, is_new: false });
    }
    let id = RequestId::from_u128(rand::random());
    let key = KeyWithCsr::new()?;
    key.save(&key_file)?;
    let text = format!("{token_id} {id}\n");
    // Written last, since this file marks the request as complete.
    files::write_durably(&directory.join(JOIN_IDS_FILE), text.as_bytes(), files::PRIVATE_MODE)?;
    Ok(PendingJoin { id, key_with_csr: key, is_new: true })
}

/// A coordinator's response, and the TLS configuration that verified its connection.
struct VerifiedResponse {
    response: JoinMemberResponse,
    tls: Arc<ClientTls>,
}

/// Why the request to one coordinator failed.
enum ContactError {
    /// No retry can succeed.
    Permanent(JoinError),
    /// The coordinator refused the request, and reported this incarnation of the cluster.
    Refused(Incarnation, Box<ErrorStatus>),
    /// Another coordinator, or a later try, may succeed.
    Transient(String),
}

/// Why the request failed on all coordinators that were tried.
struct AllCoordinatorsFailed {
    error: JoinError,
    /// Whether every listed coordinator refused the request.
    is_refused_by_all: bool,
}

impl From<JoinError> for AllCoordinatorsFailed {
    fn from(error: JoinError) -> AllCoordinatorsFailed {
        AllCoordinatorsFailed { error, is_refused_by_all: false }
    }
}

/// Tries all coordinators in rounds. Stops when one accepts, at a permanent error, after a round in
/// which any refused, or when the timeout expires.
async fn try_all_coordinators(
    options: &JoinOptions,
    pending_join: &PendingJoin,
) -> Result<VerifiedResponse, AllCoordinatorsFailed> {
    let mut backoff = Backoff::new(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX);
    let started_at = Instant::now();
    loop {
        let mut refusals = Vec::new();
        let mut last_error = String::new();
        for address in &options.coordinator_addresses {
            match try_coordinator(options, pending_join, address).await {
                Ok(verified_response) => return Ok(verified_response),
                Err(ContactError::Permanent(error)) => return Err(error.into()),
                Err(ContactError::Refused(incarnation, refusal)) => {
                    refusals.push((incarnation, refusal))
                }
                Err(ContactError::Transient(message)) => last_error = message,
            }
        }
        let is_refused_by_all = refusals.len() == options.coordinator_addresses.len();
        // Report the refusal from the latest incarnation: a coordinator of an earlier incarnation
        // does not know the tokens that were created since.
        if let Some((_, refusal)) = refusals.into_iter().max_by_key(|(incarnation, _)| *incarnation)
        {
            return Err(AllCoordinatorsFailed {
                error: JoinError::Refused(refusal),
                is_refused_by_all,
            });
        }
        let delay = backoff.next_delay(rand::random());
        if started_at.elapsed() + delay > options.timeout {
            return Err(JoinError::TimedOut { last_error }.into());
        }
        sleep(delay).await;
    }
}

async fn try_coordinator(
    options: &JoinOptions,
    pending_join: &PendingJoin,
    address: &str,
) -> Result<VerifiedResponse, ContactError> {
    let connection = connect_pinned(address, options.token.fingerprint).await;
    let (channel, tls): (Channel, _) = connection.map_err(|error| match error {
        BootstrapError::WrongCluster { .. } => {
            ContactError::Permanent(JoinError::WrongCluster(error))
        }
        BootstrapError::Unreachable { .. } => ContactError::Transient(error.to_string()),
    })?;
    let message = JoinMemberRequest {
        request_id: convert::request_id_to_bytes(pending_join.id),
        token_id: convert::token_id_to_bytes(options.token.id),
        token_secret: Some(v1::Secret::from(options.token.secret.reveal().to_string())),
        csr_der: pending_join.key_with_csr.der().to_vec().into(),
        address: options.address.clone(),
        version: options.build.version.into(),
        feature_level_max: options.build.feature_level_max.0,
    };
    let mut client = MemberServiceClient::new(channel);
    match timeout(RESPONSE_TIMEOUT, client.join(message)).await {
        Err(_) => Err(ContactError::Transient(format!("{address} does not answer"))),
        Ok(Ok(response)) => Ok(VerifiedResponse { response: response.into_inner(), tls }),
        Ok(Err(status)) => Err(classify_status(address, &status)),
    }
}

/// Classifies a gRPC error as transient or as a refusal.
fn classify_status(address: &str, status: &Status) -> ContactError {
    match status.code() {
        Code::Unavailable
        | Code::DeadlineExceeded
        | Code::Cancelled
        | Code::Aborted
        | Code::ResourceExhausted
        | Code::Unknown
        | Code::Internal => {
            ContactError::Transient(format!("{address}: {}: {}", status.code(), status.message()))
        }
        _ => {
            let header = status.metadata().get(INCARNATION_HEADER);
            let incarnation = header.and_then(|header| header.to_str().ok()?.parse().ok());
            let unknown_incarnation = 0;
            ContactError::Refused(
                Incarnation(incarnation.unwrap_or(unknown_incarnation)),
                Box::new(ErrorStatus::from_status(status)),
            )
        }
    }
}

/// Validates the response, and saves the coordinator's identity, the CA keys and the incarnation.
fn save_credentials(
    directory: &Path,
    key_with_csr: KeyWithCsr,
    verified_response: VerifiedResponse,
) -> Result<JoinOutcome, JoinError> {
    let VerifiedResponse { response, tls } = verified_response;
    let trust = tls.pinned_trust().ok_or(JoinError::MissingField("authority"))?;
    let certificate =
        response.certificate.as_ref().ok_or(JoinError::MissingField("certificate"))?;
    let leaf = certificate.chain_der.first().ok_or(JoinError::MissingField("certificate"))?;
    let identity = key_with_csr.into_identity(leaf, trust.clone())?;
    let member = MemberId(response.member_id);
    let in_response = Principal::Member(member);
    let in_certificate = identity.certificate_info().principal;
    if in_response != in_certificate {
        return Err(JoinError::PrincipalMismatch { in_response, in_certificate });
    }
    let cluster = convert::cluster_id_from_bytes(&response.cluster_id)?;
    if cluster != trust.cluster() {
        return Err(IdentityError::BadBundle("it belongs to another cluster").into());
    }
    let incarnation = Incarnation(response.incarnation);
    let keys: Vec<&str> = response.authority_key_pem.iter().map(|key| &*key.text).collect();
    let authority = Authority::from_keys(&trust, &keys)?;
    let dir = DataDir::new(directory);
    // Remove the leftovers of an earlier run that was interrupted here.
    for leftover in [&dir.authority, &dir.identity_dir] {
        if leftover.exists() {
            let remove_error =
                |source| AtomicDirError::Io { path: leftover.clone(), operation: "remove", source };
            std::fs::remove_dir_all(leftover).map_err(remove_error)?;
        }
    }
    authority.save(&dir.authority)?;
    identity.save(&dir.identity_dir)?;
    write_incarnation(&dir, incarnation)?;
    Ok(JoinOutcome { cluster, member })
}
