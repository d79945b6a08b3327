//! Limits that only this crate enforces.

// --- Images ----------------------------------------------------------------------------------

/// The maximum number of layers of an image. Docker builds at most 127.
pub(crate) const IMAGE_LAYERS_MAX: usize = 256;
/// The size limit of an image document: an index, a manifest or a configuration. Registries accept
/// manifests of up to 4 MiB.
pub(crate) const IMAGE_DOCUMENT_BYTES_MAX: usize = 8 << 20;
/// The size limit of the tar headers of one file in a layer, with long names and extended
/// attributes.
pub(crate) const LAYER_TAR_HEADER_BYTES_MAX: u64 = 1 << 20;
/// How many image records a node keeps. A record stores the image that a reference, such as
/// `ubuntu:24.04`, resolved to; see the `records` module.
pub(crate) const IMAGE_RECORDS_MAX: usize = 512;

// --- Credential helpers ----------------------------------------------------------------------

/// How long a credential helper, a program that supplies registry credentials, may run, in
/// milliseconds. Then it is killed, and the pull fails.
pub(crate) const HELPER_TIMEOUT_MS: u64 = 30_000;
/// The size limit of a credential helper's output. Longer output counts as no credentials.
pub(crate) const HELPER_OUTPUT_BYTES_MAX: u64 = 64 << 10;
/// How many words of a failed helper's own error message are quoted to the user.
pub(crate) const HELPER_MESSAGE_WORDS_MAX: usize = 24;
/// The length limit of a quoted word, in bytes. A longer word is masked, since it may be a token.
pub(crate) const HELPER_WORD_BYTES_MAX: usize = 24;
