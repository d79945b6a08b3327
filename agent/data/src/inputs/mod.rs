//! A job's inputs. Before any rank starts, they are checked as the job's user and in the job's view
//! of the file system, and copied to the node's disk if the job asks for caching.
//!
//! - `find` is the program `yard find-inputs`.
//! - `copy` is the program `yard copy-inputs`, and `tree` is its parallel directory walk.
//! - `public` is the program `yard copy-public-inputs`, whose copies all Unix accounts share.

mod copy;
mod find;
mod public;
mod tree;

pub use copy::main as copy_main;
pub use find::main as find_main;
pub use public::main as copy_public_main;

use minicbor::{Decode, Encode};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use yard_agent_base::shim_dir::JOB_INPUTS_DIR;
use yard_core::launch::InputSpec;

/// An input, as it is passed to the helper programs.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Input {
    /// The input as the job specifies it.
    #[n(0)]
    pub spec: InputSpec,
    /// The path of the input, as the job sees it.
    #[n(1)]
    pub path: String,
    /// Where the input is stored.
    #[n(2)]
    pub location: Location,
    /// Set if the path in the job file has two interpretations: `path`, and this one. If both
    /// exist, the input is rejected as ambiguous.
    #[n(3)]
    pub alternative_path: Option<String>,
    /// Identifies the input's source in the cache key, since different sources may appear at the
    /// same path.
    #[n(4)]
    pub source_id: String,
    /// The input's volume and its path there, if the volume's definition sets `public`. That
    /// setting lets all Unix accounts share the cached copies of world-readable files. If `None`, a
    /// copy is private to the job's account.
    #[n(5)]
    pub public_volume_location: Option<PublicVolumePath>,
}

/// A path on a public volume.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PublicVolumePath {
    /// The agent's directory for the volume on this node. The mount point is a subdirectory of it.
    #[n(0)]
    pub volume_directory: String,
    /// The path within the volume, with a leading slash.
    #[n(1)]
    pub path: String,
}

/// The file name of the copy of `path` within its cache entry; `all` if `path` is a root directory.
pub fn cached_file_name(path: &Path) -> &OsStr {
    path.file_name().unwrap_or(OsStr::new("all"))
}

/// Where an input is stored. If the input is missing, this determines whether the job or the node
/// is at fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Location {
    /// On the node's own file system. Other nodes may have it.
    #[n(0)]
    OnNode,
    /// On a volume, which is the same on all nodes.
    #[n(1)]
    OnVolume,
    /// Among the files that the node fetched for the job: its code, or another job's output.
    #[n(2)]
    InStagedFiles,
    /// In one of the job's private directories, such as `/tmp`, which start empty.
    #[n(3)]
    InTempDirectory,
}

/// A request to a helper program: the inputs to check or copy.
#[derive(Clone, Debug, Encode, Decode)]
pub struct InputsRequest {
    /// The name of the node, for messages.
    #[n(0)]
    pub node: String,
    /// The inputs of the job.
    #[n(1)]
    pub inputs: Vec<Input>,
    /// The cache directory that holds the copies.
    #[n(2)]
    pub cache_directory: String,
    /// The size limit of one copy.
    #[n(3)]
    pub copy_bytes_max: u64,
    /// The timeout for all copies together, in milliseconds, if there is one.
    #[n(4)]
    pub copy_timeout_ms: Option<u64>,
}

// A helper program answers an `InputsRequest` with one response line for each input: the cache key
// of its copy, or one of the following.

/// The response line for an input that exists, and that the job reads at its source.
pub(crate) const RESPONSE_READ_AT_SOURCE: &str = "-";
/// The response line for an optional input that does not exist.
pub const RESPONSE_ABSENT: &str = "!";
/// The response line for an input that gets no public copy, and may be copied only for the job's
/// account.
pub const RESPONSE_PRIVATE: &str = "private";
/// The start of the response line for an input that this node lacks but others may have. The
/// input's index and the reason follow it.
pub const RESPONSE_MISSING_ON_NODE: &str = "lacks";

/// The path at which a job finds an input that is another job's output. It ends with the last
/// component of the path that the job names, so that a file keeps its name.
pub fn job_input_path(shim_dir: &Path, input: &InputSpec) -> PathBuf {
    let name = Path::new(&*input.path).file_name().unwrap_or_default();
    shim_dir.join(JOB_INPUTS_DIR).join(&*input.id).join(name)
}
