//! The container image in a launch spec.

use minicbor::{Decode, Encode};
use yard_common::image::Digest;
use yard_common::spec::run::{self, Image};

/// The container image that is the root file system of the ranks.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ImageSpec {
    /// The reference from the job file; see [`yard_common::image::Reference`].
    #[n(0)]
    pub reference: Box<str>,
    /// The digest that is pinned for this attempt; `None` until a node has resolved the reference.
    #[n(1)]
    pub digest: Option<Digest>,
    /// The source of the registry credentials; `None` for anonymous access.
    #[n(2)]
    pub credential_source: Option<RegistryCredentialSource>,
    /// Whether the node contacts the registry to resolve the reference.
    #[n(3)]
    pub pull_policy: PullPolicy,
    /// The size of `/dev/shm`; `None` means the size of the job's memory.
    #[n(4)]
    pub shm_bytes: Option<u64>,
    /// Whether the image's `ENTRYPOINT` is prepended to the command.
    #[n(5)]
    pub uses_entrypoint: bool,
    /// Whether the user's home directory is mounted.
    #[n(6)]
    pub mounts_home: bool,
    /// Whether the user is root inside the container.
    #[n(7)]
    pub runs_as_root: bool,
    /// Whether ranks start in the `WORKDIR` of the image, if it has one.
    #[n(8)]
    pub uses_image_workdir: bool,
    /// The digest that was pinned for an earlier attempt; `None` if there was none. It shows that
    /// the job has already been granted access to that image.
    #[n(9)]
    pub previous_digest: Option<Digest>,
}

/// Where a node gets the registry credentials.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RegistryCredentialSource {
    /// From this secret of the job's workspace.
    #[n(0)]
    Secret(#[n(0)] Box<str>),
    /// From `~/.docker/config.json` of the job's user.
    #[n(1)]
    DockerConfig,
    /// From the credentials that an operator has set for the registry.
    #[n(2)]
    Cluster,
}

/// Whether a reference is resolved at the registry: `image.pull` in a job file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum PullPolicy {
    /// Query the registry for the digest, even if the node has the image. If the registry is
    /// unreachable, use the digest that it returned last. A job file calls this `missing`; only the
    /// layers that the node lacks are downloaded.
    #[n(0)]
    PreferRegistry,
    /// Query the registry, and fail if it is unreachable.
    #[n(1)]
    Always,
    /// Never query the registry: use only an image that the node already has.
    #[n(2)]
    Never,
}

impl From<&Image> for ImageSpec {
    fn from(image: &Image) -> ImageSpec {
        let secret_name = image.login.as_ref();
        let secret_source =
            secret_name.map(|name| RegistryCredentialSource::Secret(name.as_str().into()));
        ImageSpec {
            reference: image.reference.as_str().into(),
            digest: None,
            previous_digest: None,
            credential_source: secret_source
                .or(image.docker_config.then_some(RegistryCredentialSource::DockerConfig)),
            pull_policy: match image.pull {
                run::Pull::Missing => PullPolicy::PreferRegistry,
                run::Pull::Always => PullPolicy::Always,
                run::Pull::Never => PullPolicy::Never,
            },
            shm_bytes: image.shm_size.map(|size| size.0),
            uses_entrypoint: image.entrypoint,
            mounts_home: image.home,
            runs_as_root: image.root,
            uses_image_workdir: image.use_workdir == Some(true),
        }
    }
}
