//! The description of an image whose layers are all on the node.

use crate::manifest::ImageConfig;
use minicbor::{Decode, Encode};
use yard_common::image::Digest;

/// An image that is on the node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PulledImage {
    /// The digest that identifies the image.
    #[n(0)]
    pub digest: Digest,
    /// The cache keys of its layers, the lowest first.
    #[n(1)]
    pub(crate) layer_keys: Vec<String>,
    /// The cache keys of the JSON documents that describe it: its OCI indexes, manifest and
    /// configuration.
    #[n(2)]
    pub(crate) document_keys: Vec<String>,
    /// Its runtime configuration.
    #[n(3)]
    pub config: ImageConfig,
    /// Whether it is a squashfs, whose files belong to the job's user.
    #[n(4)]
    pub(crate) is_squashfs: bool,
    /// The cache key of its largest layer.
    #[n(5)]
    pub largest_layer_key: String,
    /// The cache keys of the entries to mount, the lowest first: the layers and their patch layers,
    /// except those below a layer with an opaque root. If `None`, the entries of `layer_keys` are
    /// mounted.
    #[n(6)]
    pub(crate) patched_mount_keys: Option<Vec<String>>,
}

impl PulledImage {
    /// The keys of all its cache entries.
    pub fn cache_keys(&self) -> Vec<String> {
        let patches = self.keys_to_mount().iter().filter(|key| !self.layer_keys.contains(key));
        self.document_keys.iter().chain(&self.layer_keys).chain(patches).cloned().collect()
    }

    /// The cache keys of the entries that form its root file system, the lowest first.
    pub(crate) fn keys_to_mount(&self) -> &[String] {
        self.patched_mount_keys.as_ref().unwrap_or(&self.layer_keys)
    }
}
