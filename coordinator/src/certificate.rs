//! The coordinator's own certificate, which can be replaced or reloaded without a restart.

use crate::data_dir::DataDir;
use crate::peers::Peers;
use parking_lot::Mutex;
use std::sync::Arc;
use thiserror::Error;
use yard_runtime::identity::{Identity, IdentityError};
use yard_runtime::tls::{ClientTls, ServerTls, TlsError};

/// Why a certificate was not replaced. The old one remains in use.
#[derive(Debug, Error)]
pub enum ReplaceError {
    /// The identity cannot be created, read or written.
    #[error("cannot read or update the coordinator's identity")]
    Identity(#[from] IdentityError),
    /// TLS cannot be configured with the new certificate.
    #[error("cannot use the certificate")]
    Tls(#[from] TlsError),
    /// By the local clock, the new certificate is expired or not yet valid.
    #[error(
        "the new certificate is not valid at this time, although the current one is; check \
         the system clock"
    )]
    NotValidNow,
}

/// The coordinator's current identity, and the TLS configurations that present it.
pub(crate) struct CertificateManager {
    data_dir: DataDir,
    identity: Mutex<Identity>,
    server_tls: Arc<ServerTls>,
    client_tls: Arc<ClientTls>,
    peers: Arc<Peers>,
}

impl CertificateManager {
    pub(crate) fn new(
        data_dir: DataDir,
        identity: Identity,
        server_tls: Arc<ServerTls>,
        client_tls: Arc<ClientTls>,
        peers: Arc<Peers>,
    ) -> CertificateManager {
        CertificateManager {
            data_dir,
            identity: Mutex::new(identity),
            server_tls,
            client_tls,
            peers,
        }
    }

    /// Whether the certificate should be renewed. `jitter` is a random number that spreads out
    /// renewals.
    pub(crate) fn is_renewal_due(&self, now_wall_ms: u64, jitter: u64) -> bool {
        let identity = self.identity.lock();
        identity.certificate_info().should_reissue(now_wall_ms, jitter)
    }

    /// When the certificate expires.
    pub(crate) fn expires_wall_ms(&self) -> u64 {
        let identity = self.identity.lock();
        identity.certificate_info().not_after_wall_ms
    }

    /// Loads the identity from the data directory, and uses it for new connections. Fails if that
    /// would replace a certificate that is valid now with one that is expired or not yet valid.
    pub(crate) fn reload(&self, now_wall_ms: u64) -> Result<(), ReplaceError> {
        let new_identity = Identity::load(&self.data_dir.identity_dir)?;
        let current_certificate = self.identity.lock().certificate_info().clone();
        if new_identity.certificate_info().is_valid(now_wall_ms)
            || !current_certificate.is_valid(now_wall_ms)
        {
            self.replace(new_identity)
        } else {
            Err(ReplaceError::NotValidNow)
        }
    }

    /// Saves a new identity in the data directory, and uses it for new connections.
    pub(crate) fn save_and_replace(&self, identity: Identity) -> Result<(), ReplaceError> {
        identity.save(&self.data_dir.identity_dir)?;
        self.replace(identity)
    }

    fn replace(&self, identity: Identity) -> Result<(), ReplaceError> {
        self.server_tls.replace(&identity)?;
        self.client_tls.replace(&identity)?;
        // Open connections would keep using the old certificate until it expires.
        self.peers.reconnect();
        *self.identity.lock() = identity;
        Ok(())
    }
}
