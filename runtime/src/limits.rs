//! Limits that only this crate enforces, and those of `yard-common`, which crates share.

pub(crate) use yard_common::limits::*;

// --- Connections and files -------------------------------------------------------------------

/// TLS handshakes in progress at one listener; a new one drops the oldest.
pub(crate) const HANDSHAKES_MAX: usize = 1_024;
/// How long a TLS handshake may take, in milliseconds.
pub(crate) const HANDSHAKE_MS: u64 = 5_000;
/// Connections of one listener whose peers have shown no certificate; further ones are closed.
pub(crate) const UNAUTHENTICATED_MAX: usize = 256;
/// Those of one address.
pub(crate) const UNAUTHENTICATED_EACH_MAX: usize = 64;
/// A file of certificates and keys.
pub(crate) const PEM_FILE_BYTES_MAX: usize = 64 * 1024;
/// Problems that are reported for one configuration file.
pub(crate) const CONFIG_PROBLEMS_MAX: usize = 100;

const _: () = assert!(HANDSHAKE_MS < UNAUTHENTICATED_MS);
const _: () = assert!(UNAUTHENTICATED_EACH_MAX < UNAUTHENTICATED_MAX);
