//! Limits that only this crate enforces, and a re-export of the shared limits in `yard-common`.

pub(crate) use yard_common::limits::*;

// --- Connections and files -------------------------------------------------------------------

/// The most TLS handshakes in progress at one listener. To start one more, the listener aborts the
/// oldest handshake from the IP address that has the most handshakes.
pub(crate) const HANDSHAKES_MAX: usize = 1_024;
/// How long a TLS handshake may take, in milliseconds.
pub(crate) const HANDSHAKE_TIMEOUT_MS: u64 = 5_000;
/// How long the handshake of a *deferrable* connection may take once the server has admitted it, in
/// milliseconds. A client marks its connection as deferrable if it can wait for an overloaded
/// server. This timeout is longer, because a handshake that timed out would only be repeated.
pub(crate) const DEFERRABLE_HANDSHAKE_TIMEOUT_MS: u64 = 20_000;
/// The most connections without a client certificate at one listener; further ones are closed.
pub(crate) const UNAUTHENTICATED_CONNECTIONS_MAX: usize = 256;
/// The most connections without a client certificate from one IP address.
pub(crate) const UNAUTHENTICATED_CONNECTIONS_PER_ADDRESS_MAX: usize = 64;
/// The maximum size of a file with certificates and keys.
pub(crate) const PEM_FILE_BYTES_MAX: usize = 64 * 1024;
/// The most problems that are reported for one configuration file.
pub(crate) const CONFIG_PROBLEMS_MAX: usize = 100;

const _: () = assert!(HANDSHAKE_TIMEOUT_MS < UNAUTHENTICATED_CONNECTION_TIMEOUT_MS);
const _: () =
    assert!(UNAUTHENTICATED_CONNECTIONS_PER_ADDRESS_MAX < UNAUTHENTICATED_CONNECTIONS_MAX);
