//! The description of an image whose layers are all on the node.

use crate::manifest::Config;
use minicbor::{Decode, Encode};
use yard_common::image::Digest;

/// An image that is on the node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Pulled {
    /// The digest that identifies the image.
    #[n(0)]
    pub digest: Digest,
    /// The cache keys of its layers, the lowest first.
    #[n(1)]
    pub(crate) layers: Vec<String>,
    /// The cache keys of its indexes, manifest and configuration.
    #[n(2)]
    pub(crate) documents: Vec<String>,
    /// Its runtime configuration.
    #[n(3)]
    pub config: Config,
    /// Whether it is a squashfs, whose files belong to the job's user.
    #[n(4)]
    pub(crate) is_squashed: bool,
    /// The cache key of its largest layer.
    #[n(5)]
    pub largest: String,
    /// The cache keys of the entries to mount, the lowest first: the visible layers and their patch
    /// layers. If `None`, the entries of `layer_keys` are mounted.
    #[n(6)]
    pub(crate) stack: Option<Vec<String>>,
}

impl Pulled {
    /// The keys of all its cache entries.
    pub fn keys(&self) -> Vec<String> {
        let patches = self.mounted().iter().filter(|key| !self.layers.contains(key));
        self.documents.iter().chain(&self.layers).chain(patches).cloned().collect()
    }

    /// The cache keys of the entries that form its root file system, the lowest first.
    pub(crate) fn mounted(&self) -> &[String] {
        self.stack.as_ref().unwrap_or(&self.layers)
    }
}
