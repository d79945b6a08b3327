//! Limits that only this crate enforces.

// --- Images ----------------------------------------------------------------------------------

/// Layers of an image. Docker builds at most 127.
pub(crate) const IMAGE_LAYERS_MAX: usize = 256;
/// The size of an index, a manifest or a configuration. Registries accept manifests of 4 MiB.
pub(crate) const IMAGE_DOCUMENT_BYTES_MAX: usize = 8 << 20;
/// The size of the tar headers of one file in a layer, with long names and extended attributes.
pub(crate) const IMAGE_HEADER_BYTES_MAX: u64 = 1 << 20;
/// The number of records, each for one reference and login, that a node keeps.
pub(crate) const IMAGE_RECORDS_MAX: usize = 512;

// --- Credential helpers ----------------------------------------------------------------------

/// How long a credential helper may run, in milliseconds. Then it is killed, and the pull fails.
pub(crate) const HELPER_TIMEOUT_MS: u64 = 30_000;
/// The size of a credential helper's output. Longer output counts as no credentials.
pub(crate) const HELPER_OUTPUT_BYTES_MAX: u64 = 64 << 10;
/// Words of a failed helper's message that an error quotes.
pub(crate) const HELPER_MESSAGE_WORDS_MAX: usize = 24;
/// The longest of these words, in bytes. A longer one may be a token.
pub(crate) const HELPER_WORD_BYTES_MAX: usize = 24;
