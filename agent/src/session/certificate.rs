//! Renews the node's certificate after two thirds of its lifetime, without a restart.

use super::SessionState;
use crate::cluster::link;
use crate::fatal::FatalError;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use yard_agent_base::node_files::{NodeFiles, NodeFilesError};
use yard_agent_sys::wall_ms;
use yard_common::limits::MEMBERS_MAX;
use yard_proto::internal::{AgentCertificate, RenewAgentCertificateRequest};
use yard_runtime::backoff::Backoff;
use yard_runtime::identity::{
    Identity, IdentityError, KeyWithCsr, Principal, PrincipalKind, Trust,
};
use yard_runtime::shutdown::CancellationToken;
use yard_runtime::tls::{ClientTls, ConnectError, ExpectedServer, TlsError};

/// How long a coordinator may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY_MS_MIN: u64 = 1_000;
const RETRY_DELAY_MS_MAX: u64 = 300_000;
/// How often the wall clock is checked, since it may be changed while the renewer sleeps.
const CLOCK_CHECK_INTERVAL_MS: u64 = 600_000;

/// Why a certificate could not be obtained or installed.
#[derive(Debug, Error)]
pub(crate) enum CertificateError {
    /// The node knows no coordinator address.
    #[error("no coordinator is known")]
    NoCoordinator,
    /// The address is malformed.
    #[error("invalid coordinator address: {0}")]
    InvalidAddress(#[from] ConnectError),
    /// The call timed out.
    #[error("the coordinator does not respond")]
    TimedOut,
    /// The call failed with a gRPC status.
    #[error("{}", link::describe_status(.0))]
    Status(Box<tonic::Status>),
    /// The response holds no valid certificate for this node's key.
    #[error("the new certificate is invalid: {0}")]
    InvalidIdentity(#[from] IdentityError),
    /// The response lacks a required field.
    #[error("the response has no {0}")]
    MissingField(&'static str),
    /// The certificate names another principal.
    #[error("the new certificate is for {actual}, not for {expected}")]
    WrongPrincipal {
        /// The principal in the new certificate.
        actual: Principal,
        /// This node.
        expected: Principal,
    },
    /// The new certificate cannot replace the current one. Either it expires earlier, or only the
    /// current one is valid by this node's clock.
    #[error(
        "the new certificate is not valid at this time, but the current one is: check the \
         clocks of this node and the coordinator"
    )]
    ClockMismatch,
    /// The TLS configuration rejected the certificate.
    #[error("cannot use the new certificate: {0}")]
    Tls(#[from] TlsError),
}

/// Combines a private key and the certificate that was issued for it into an identity. If the
/// message has CA certificates, they replace `current_trust`, and must belong to the same cluster.
pub(crate) fn build_identity(
    key_and_csr: KeyWithCsr,
    message: &AgentCertificate,
    current_trust: &Trust,
) -> Result<Identity, CertificateError> {
    let leaf_der =
        message.chain_der.first().ok_or(CertificateError::MissingField("certificate"))?;
    let new_trust = if message.trust_der.is_empty() {
        current_trust.clone()
    } else {
        let trusted_certificates: Vec<_> =
            message.trust_der.iter().map(|der| der.to_vec().into()).collect();
        Trust::from_certificates(&trusted_certificates)?
    };
    if new_trust.cluster() != current_trust.cluster() {
        return Err(IdentityError::BadBundle("it belongs to another cluster").into());
    }
    Ok(key_and_csr.into_identity(leaf_der, new_trust)?)
}

/// The Tokio task that renews the node's certificate.
#[derive(Debug)]
pub(crate) struct CertificateRenewer {
    pub(crate) session: Arc<SessionState>,
    pub(crate) identity: Identity,
    /// Incremented with each new certificate, so that open connections are re-established with it.
    pub(crate) certificate_generation: watch::Sender<u64>,
}

impl CertificateRenewer {
    /// Renews the certificate whenever it is due, until `stop` is cancelled.
    ///
    /// # Errors
    /// If a new certificate cannot be saved.
    pub(crate) async fn run(mut self, stop: CancellationToken) -> Result<(), FatalError> {
        tokio::select! {
            () = stop.cancelled() => Ok(()),
            fatal = self.renew_forever() => Err(fatal),
        }
    }

    async fn renew_forever(&mut self) -> FatalError {
        let mut backoff = Backoff::new(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX);
        let mut renewal_jitter = rand::random();
        loop {
            let now_wall_ms = wall_ms();
            if !self.identity.certificate_info().should_request_renewal(now_wall_ms, renewal_jitter)
            {
                let renew_at_wall_ms =
                    self.identity.certificate_info().renew_at_wall_ms(renewal_jitter);
                let due_in_ms = renew_at_wall_ms.saturating_sub(now_wall_ms);
                sleep(Duration::from_millis(due_in_ms.min(CLOCK_CHECK_INTERVAL_MS))).await;
                continue;
            }
            match self.request_from_any_coordinator().await {
                Ok(identity) => {
                    if let Err(fatal) = self.install_identity(identity).await {
                        return fatal;
                    }
                    renewal_jitter = rand::random();
                    if !self
                        .identity
                        .certificate_info()
                        .should_request_renewal(wall_ms(), renewal_jitter)
                    {
                        backoff.reset();
                    } else {
                        // The new certificate is already due for renewal, so a clock is wrong. Back
                        // off, since the next one would be due immediately too.
                        sleep(backoff.next_delay(rand::random())).await;
                    }
                }
                Err(error) => {
                    let expires_in_ms = self
                        .identity
                        .certificate_info()
                        .not_after_wall_ms
                        .saturating_sub(now_wall_ms);
                    tracing::warn!(%error, left_ms = expires_in_ms, "cannot renew the certificate");
                    sleep(backoff.next_delay(rand::random())).await;
                }
            }
        }
    }

    /// Requests a certificate from each coordinator in turn, until one issues it.
    async fn request_from_any_coordinator(&self) -> Result<Identity, CertificateError> {
        let mut last_error = CertificateError::NoCoordinator;
        for address in self.session.cluster.roster_store.addresses().iter().take(MEMBERS_MAX) {
            match self.request_certificate(address).await {
                Ok(identity) => return Ok(identity),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    async fn request_certificate(&self, address: &str) -> Result<Identity, CertificateError> {
        let key_and_csr = KeyWithCsr::new()?;
        let mut client = link::direct_client(
            address,
            &self.session.cluster.tls,
            ExpectedServer::Any(PrincipalKind::Member),
        )?;
        let request = RenewAgentCertificateRequest { csr_der: key_and_csr.der().to_vec().into() };
        let response = timeout(RESPONSE_TIMEOUT, client.renew_certificate(request)).await;
        let response = response.map_err(|_| CertificateError::TimedOut)?;
        let certificate_response =
            response.map_err(|status| CertificateError::Status(Box::new(status)))?;
        let identity =
            build_identity(key_and_csr, certificate_response.get_ref(), self.identity.trust())?;
        let actual = identity.certificate_info().principal;
        let expected = self.identity.certificate_info().principal;
        if actual != expected {
            return Err(CertificateError::WrongPrincipal { actual, expected });
        }
        if !identity.certificate_info().may_replace(self.identity.certificate_info(), wall_ms()) {
            return Err(CertificateError::ClockMismatch);
        }
        Ok(identity)
    }

    /// Saves the identity before using it, so that a crash cannot leave an older certificate on
    /// disk than the coordinators have seen.
    async fn install_identity(&mut self, identity: Identity) -> Result<(), FatalError> {
        save_identity(&self.session.node_files, &identity).await?;
        if let Err(error) =
            activate_identity(&self.session.cluster.tls, &self.certificate_generation, &identity)
        {
            tracing::warn!(%error, "cannot use the new certificate yet");
        }
        self.identity = identity;
        Ok(())
    }
}

/// Uses an identity for all new connections, and signals that open connections should be
/// re-established with it.
pub(crate) fn activate_identity(
    tls: &ClientTls,
    certificate_generation: &watch::Sender<u64>,
    identity: &Identity,
) -> Result<(), CertificateError> {
    tls.replace(identity)?;
    certificate_generation.send_modify(|generation| *generation += 1);
    let expires_at_wall_ms = identity.certificate_info().not_after_wall_ms;
    tracing::info!(until_wall_ms = expires_at_wall_ms, "certificate replaced");
    Ok(())
}

async fn save_identity(node_files: &NodeFiles, identity: &Identity) -> Result<(), FatalError> {
    let directory = node_files.directory().to_path_buf();
    let identity = identity.clone();
    let save_result = tokio::task::spawn_blocking(move || identity.save(&directory)).await;
    Ok(save_result.expect("writing a file does not panic").map_err(NodeFilesError::from)?)
}
