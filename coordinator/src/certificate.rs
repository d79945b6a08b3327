//! The coordinator's own certificate. It is renewed without a restart before it expires, and
//! reloaded from disk on request.

use crate::data_dir::{DataDir, certify};
use crate::member::Member;
use crate::peers::Peers;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use thiserror::Error;
use tokio_util::sync::CancellationToken;
use yard_runtime::identity::{Identity, IdentityError};
use yard_runtime::tls::{ClientTls, ServerTls, TlsError};

/// How often to check whether a renewal is due. Polling notices a correction of the wall clock.
const LOOK: Duration = Duration::from_secs(60);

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
    OtherTime,
}

/// The coordinator's current identity, and the TLS configurations that present it.
pub(crate) struct Certificate {
    dir: DataDir,
    identity: Mutex<Identity>,
    server: Arc<ServerTls>,
    client: Arc<ClientTls>,
    peers: Arc<Peers>,
}

impl Certificate {
    pub(crate) fn new(
        dir: DataDir,
        identity: Identity,
        server: Arc<ServerTls>,
        client: Arc<ClientTls>,
        peers: Arc<Peers>,
    ) -> Certificate {
        Certificate { dir, identity: Mutex::new(identity), server, client, peers }
    }

    /// Whether the certificate should be renewed. `jitter` is a random number that spreads out
    /// renewals.
    fn is_due(&self, now_wall_ms: u64, jitter: u64) -> bool {
        let identity = self.identity.lock().unwrap_or_else(PoisonError::into_inner);
        identity.peer().is_due(now_wall_ms, jitter)
    }

    /// When the certificate expires.
    pub(crate) fn ends_wall_ms(&self) -> u64 {
        let identity = self.identity.lock().unwrap_or_else(PoisonError::into_inner);
        identity.peer().not_after_wall_ms
    }

    /// Loads the identity from the data directory, and uses it for new connections. A valid
    /// certificate is never replaced by an invalid one.
    pub(crate) fn reload(&self, now_wall_ms: u64) -> Result<(), ReplaceError> {
        let new_identity = Identity::load(&self.dir.identity)?;
        let current_peer =
            self.identity.lock().unwrap_or_else(PoisonError::into_inner).peer().clone();
        if new_identity.peer().is_valid(now_wall_ms) || !current_peer.is_valid(now_wall_ms) {
            self.replace(new_identity)
        } else {
            Err(ReplaceError::OtherTime)
        }
    }

    fn replace(&self, identity: Identity) -> Result<(), ReplaceError> {
        self.server.replace(&identity)?;
        self.client.replace(&identity)?;
        // Open connections would keep using the old certificate until it expires.
        self.peers.reconnect();
        *self.identity.lock().unwrap_or_else(PoisonError::into_inner) = identity;
        Ok(())
    }

    /// Issues a new certificate with this coordinator's copy of the CA keys, saves it, and starts
    /// using it.
    pub(crate) fn renew(&self, member: &Member) -> Result<Renewed, ReplaceError> {
        let (_, state) = member.raft.state();
        if state.has_left(member.id) {
            return Ok(Renewed::Removed);
        }
        let Some(authority) = &member.authority else { return Ok(Renewed::NoAuthority) };
        let principal = yard_runtime::identity::Principal::Member(member.id);
        let identity = certify(authority, principal, &member.own_address(), member.env.wall_ms())?;
        identity.save(&self.dir.identity)?;
        self.replace(identity)?;
        Ok(Renewed::Done)
    }
}

/// The outcome of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewed {
    /// The certificate was replaced.
    Done,
    /// This coordinator does not have the CA keys.
    NoAuthority,
    /// This coordinator was removed from the cluster, so no peer would accept its certificate.
    Removed,
}

/// Renews the certificate whenever that is due, until `stop` is cancelled.
pub(crate) async fn run(member: Arc<Member>, stop: CancellationToken) {
    let certificate = &member.certificate;
    // Drawn once. With a new value for each check, the earliest of many random times would win.
    let jitter = member.env.random();
    loop {
        if certificate.is_due(member.env.wall_ms(), jitter) {
            match certificate.renew(&member) {
                Ok(Renewed::Done) => tracing::info!("coordinator certificate renewed"),
                Ok(Renewed::NoAuthority) => {
                    tracing::warn!(
                        "the coordinator certificate expires soon, and cannot be renewed \
                         without the certificate authority's keys"
                    );
                }
                Ok(Renewed::Removed) => {
                    tracing::warn!("certificate not renewed: this coordinator was removed");
                }
                Err(error) => {
                    let error: &dyn std::error::Error = &error;
                    tracing::error!(error, "cannot renew the coordinator certificate");
                }
            }
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(LOOK) => (),
        }
    }
}
