//! The member's own certificate: renewed in place before it ends, and read again when asked.

use crate::data_dir::{DataDir, certify};
use crate::member::Member;
use crate::peers::Peers;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use thiserror::Error;
use tokio_util::sync::CancellationToken;
use yard_runtime::identity::{Identity, IdentityError};
use yard_runtime::tls::{ClientTls, ServerTls, TlsError};

/// How often it is looked at: a clock that was wrong may have been set meanwhile.
const LOOK: Duration = Duration::from_secs(60);

/// Why a certificate was not replaced; the old one stays.
#[derive(Debug, Error)]
pub enum ReplaceError {
    /// It cannot be made, read or written.
    #[error("cannot read or update the coordinator's identity")]
    Identity(#[from] IdentityError),
    /// It cannot be used.
    #[error("cannot use the certificate")]
    Tls(#[from] TlsError),
    /// It is of another time than that of the clock here.
    #[error(
        "the new certificate is not valid at this time, although the current one is; check \
         the system clock"
    )]
    OtherTime,
}

/// What a member shows to others.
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

    /// Whether it is time for the next one.
    fn is_due(&self, now_wall_ms: u64, random: u64) -> bool {
        let identity = self.identity.lock().unwrap_or_else(PoisonError::into_inner);
        identity.peer().is_due(now_wall_ms, random)
    }

    /// When it ends.
    pub(crate) fn ends_wall_ms(&self) -> u64 {
        let identity = self.identity.lock().unwrap_or_else(PoisonError::into_inner);
        identity.peer().not_after_wall_ms
    }

    /// Uses what lies in the folder, from the next connection on.
    pub(crate) fn reload(&self, now_wall_ms: u64) -> Result<(), ReplaceError> {
        let found = Identity::load(&self.dir.identity)?;
        let present = self.identity.lock().unwrap_or_else(PoisonError::into_inner).peer().clone();
        if found.peer().is_valid(now_wall_ms) || !present.is_valid(now_wall_ms) {
            self.replace(found)
        } else {
            Err(ReplaceError::OtherTime)
        }
    }

    fn replace(&self, identity: Identity) -> Result<(), ReplaceError> {
        self.server.replace(&identity)?;
        self.client.replace(&identity)?;
        // Connections that are kept would go on with the old one until it ends.
        self.peers.reconnect();
        *self.identity.lock().unwrap_or_else(PoisonError::into_inner) = identity;
        Ok(())
    }

    /// Makes the next certificate with the member's own authority.
    pub(crate) fn renew(&self, member: &Member) -> Result<Renewed, ReplaceError> {
        if member.raft.state().1.has_left(member.id) {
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

/// What came of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewed {
    /// There is a new certificate.
    Done,
    /// This member has no keys to sign with.
    NoAuthority,
    /// This member was removed: nobody would believe a certificate of it.
    Removed,
}

/// Renews the certificate in time, until it is stopped.
pub(crate) async fn run(member: Arc<Member>, stop: CancellationToken) {
    let certificate = &member.certificate;
    // One for all looks: else the earliest time of many would count.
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
