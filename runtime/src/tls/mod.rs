//! Connections between principals (coordinators, nodes and users), over TLS 1.3. Each side
//! authenticates with a certificate from the CA for its kind of principal.
//!
//! - [`ServerTls`] and [`ClientTls`] hold the TLS configuration, which can be replaced at run time:
//!   open connections continue, and new ones use the new certificate. Session resumption is
//!   disabled, so every connection is verified against current certificates.
//! - [`Incoming`] accepts connections within limits. A client that stalls or does not speak TLS
//!   occupies a handshake slot for a few seconds, and does not affect other clients. No peer can
//!   take all connections, and users cannot take those reserved for agents and coordinators.
//! - A [`DeferralPolicy`] limits the rate of the connections that their clients mark as deferrable.
//! - [`Connector`] opens connections for tonic, and rejects any peer but the expected one before
//!   application data is sent.
//! - [`Tunnel`] carries a connection inside a streaming call, for peers that cannot reach each
//!   other directly.
//! - [`SshTunnel`] carries a client's connections through the system's `ssh`.

mod accept;
mod bootstrap;
mod config;
mod connect;
mod connection_limits;
mod deferral;
mod read_ahead;
mod ssh;
mod stream;
#[cfg(test)]
mod tests;
mod tunnel;
mod verify;

pub use accept::{Incoming, IncomingTcp, ListenerLimits};
pub use bootstrap::{BootstrapError, connect_pinned};
pub use config::{ClientPolicy, ClientTls, ServerTls, TlsError};
#[doc(hidden)]
pub use connect::is_former_coordinator;
pub use connect::{
    ConnectError, Connector, ExpectedServer, channel, channel_over, dial_tcp, endpoint,
};
pub use deferral::{DeferralPolicy, is_refused_for_overload};
pub use read_ahead::ReadAhead;
pub use ssh::{SshRoute, SshTunnel};
pub use stream::{AcceptedConnection, ConnectionInfo};
pub use tunnel::Tunnel;

use rustls::crypto::CryptoProvider;
use std::sync::{Arc, OnceLock};

/// The ALPN identifier of HTTP/2, the protocol of all gRPC connections.
const ALPN_HTTP2: &[u8] = b"h2";
/// The ALPN identifier of HTTP/1.1. A new machine downloads the `yard` program over this protocol,
/// because it has only the tools of a stock VM image.
const ALPN_HTTP1: &[u8] = b"http/1.1";

/// The cryptography provider for this crate's TLS. It is passed explicitly, so this crate does not
/// need the process-wide default provider of rustls.
pub(crate) fn crypto_provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    PROVIDER.get_or_init(|| Arc::new(rustls::crypto::ring::default_provider())).clone()
}
