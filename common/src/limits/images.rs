//! Limits of container images.

/// A reference to an image, or the path of one.
pub const IMAGE_REFERENCE_BYTES_MAX: usize = 512;
/// Layers of an image. Docker builds at most 127.
pub const IMAGE_LAYERS_MAX: usize = 256;
/// An index, a manifest or a configuration of an image; registries take 4 MiB of a manifest.
pub const IMAGE_DOCUMENT_BYTES_MAX: usize = 8 << 20;
/// What a layer says of one file before its content: long names, and extended attributes.
pub const IMAGE_HEADER_BYTES_MAX: u64 = 1 << 20;
/// Layers of one registry, or of one account's files, that a node fetches and unpacks at a time.
pub const IMAGE_LAYERS_AT_ONCE_MAX: usize = 4;
/// References of which a node remembers what they named, and for whom.
pub const IMAGE_RECORDS_MAX: usize = 512;
/// Images that a pool has its nodes keep.
pub const IMAGES_PRELOADED_MAX: usize = 16;
/// Digests that a job remembers: one for each time that its tag has moved between attempts.
pub const IMAGE_PINS_MAX: usize = 16;
