//! Limits that only this crate enforces, and a re-export of the shared limits in `yard-common`.

pub(crate) use yard_common::limits::*;

// --- Connections and files -------------------------------------------------------------------

/// TLS handshakes in progress at one listener. Beyond this, the address with the most handshakes
/// loses its oldest.
pub(crate) const HANDSHAKES_MAX: usize = 1_024;
/// How long a TLS handshake may take, in milliseconds.
pub(crate) const HANDSHAKE_MS: u64 = 5_000;
/// Connections without a client certificate at one listener; further ones are closed.
pub(crate) const UNAUTHENTICATED_MAX: usize = 256;
/// Connections without a client certificate from one IP address.
pub(crate) const UNAUTHENTICATED_PER_ADDRESS_MAX: usize = 64;
/// The size of a file with certificates and keys.
pub(crate) const PEM_FILE_BYTES_MAX: usize = 64 * 1024;
/// Problems that are reported for one configuration file.
pub(crate) const CONFIG_PROBLEMS_MAX: usize = 100;

const _: () = assert!(HANDSHAKE_MS < UNAUTHENTICATED_MS);
const _: () = assert!(UNAUTHENTICATED_PER_ADDRESS_MAX < UNAUTHENTICATED_MAX);
