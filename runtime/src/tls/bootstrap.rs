//! The first connection to a cluster, by a client that has only a token.
//!
//! **Invariant.** A token's secret is sent only to a server that has presented the CAs that the
//! token names. The connection is established and the server verified before any message is sent.

use super::{ClientTls, ConnectError, Connector, ExpectedServer, dial_tcp, endpoint};
use crate::identity::{Fingerprint, PrincipalKind};
use std::error::Error;
use std::io;
use std::sync::Arc;
use tonic::transport::Channel;

/// Why the first connection failed.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The server does not belong to the token's cluster.
    #[error("{address} does not belong to the token's cluster")]
    WrongCluster {
        /// The address that was dialed.
        address: String,
        /// Why the server was rejected.
        #[source]
        source: Box<ConnectError>,
    },
    /// The server is unreachable. A retry may succeed.
    #[error("{address}: {reason}")]
    Unreachable {
        /// The address that was dialed.
        address: String,
        /// The error and its causes.
        reason: String,
    },
}

/// Connects to a coordinator, which must present the CAs with this fingerprint (the CAs are
/// "pinned"). Afterwards, [`ClientTls::pinned_trust`] returns those CAs.
///
/// # Errors
/// If the connection fails, or the server belongs to another cluster.
pub async fn connect_pinned(
    address: &str,
    fingerprint: Fingerprint,
) -> Result<(Channel, Arc<ClientTls>), BootstrapError> {
    let tls = ClientTls::pinned(fingerprint);
    // Connect eagerly, so that the handshake verifies the server before any message is sent.
    let connector =
        Connector::new(tls.clone(), ExpectedServer::Any(PrincipalKind::Member), dial_tcp);
    let endpoint = endpoint(address).map_err(|error| BootstrapError::Unreachable {
        address: address.to_string(),
        reason: error.to_string(),
    })?;
    match endpoint.connect_with_connector(connector).await {
        Ok(channel) => Ok((channel, tls)),
        Err(error) => Err(classify_error(address, &error)),
    }
}

/// Converts a transport error into a [`BootstrapError`].
fn classify_error(address: &str, error: &tonic::transport::Error) -> BootstrapError {
    let mut next_cause: Option<&(dyn Error + 'static)> = error.source();
    let mut reason = error.to_string();
    while let Some(cause) = next_cause {
        if let Some(connect_error) = cause.downcast_ref::<ConnectError>() {
            // Distinguish an untrusted server from one that disconnected.
            let is_untrusted = match connect_error {
                ConnectError::Handshake(_, error) => error.kind() == io::ErrorKind::InvalidData,
                ConnectError::Distrusted(..) | ConnectError::OtherPeer { .. } => true,
                _ => false,
            };
            if is_untrusted {
                let address = address.to_string();
                let source = Box::new(clone_untrusted_server_error(connect_error));
                return BootstrapError::WrongCluster { address, source };
            }
        }
        reason.push_str(": ");
        reason.push_str(&cause.to_string());
        next_cause = cause.source();
    }
    BootstrapError::Unreachable { address: address.to_string(), reason }
}

/// Copies an error, since tonic exposes its cause only by reference and `ConnectError` is not
/// `Clone`. Only the variants for an untrusted server are copied faithfully; any other becomes an
/// `Address` with the original message.
fn clone_untrusted_server_error(error: &ConnectError) -> ConnectError {
    match error {
        ConnectError::OtherPeer { address, found, expected } => {
            ConnectError::OtherPeer { address: address.clone(), found: *found, expected: *expected }
        }
        ConnectError::Distrusted(address, reason) => {
            ConnectError::Distrusted(address.clone(), reason.clone())
        }
        ConnectError::Handshake(address, io_error) => {
            let message =
                io_error.get_ref().map_or_else(|| io_error.to_string(), ToString::to_string);
            ConnectError::Handshake(address.clone(), io::Error::new(io_error.kind(), message))
        }
        other_error => ConnectError::Address(other_error.to_string()),
    }
}
