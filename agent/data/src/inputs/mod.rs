//! What jobs read: looked for before any rank starts, as the job's user and where the job sees it,
//! and copied to the disk of the node where the job asks for that.
//!
//! - `find` is the program `yard find-inputs`.
//! - `copy` is the program `yard copy-inputs`, and `tree` walks over what it copies.
//! - `public` is the program `yard copy-public-inputs`, whose copies are for all accounts.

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
use yard_agent_base::shim_dir::JOB_INPUTS;
use yard_core::launch::InputSpec;

/// An input, as the program that looks for it is told of it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Input {
    /// The input as the job specifies it.
    #[n(0)]
    pub spec: InputSpec,
    /// Where the job finds it.
    #[n(1)]
    pub path: String,
    /// Where the input is stored.
    #[n(2)]
    pub lies: Location,
    /// Another place that the same words may mean; none: they are clear.
    #[n(3)]
    pub other: Option<String>,
    /// What tells it from others that a job finds at the same path.
    #[n(4)]
    pub origin: String,
    /// Where it is on a volume that is public; none: a copy is for the account alone.
    #[n(5)]
    pub public: Option<PublicPlace>,
}

/// A place on a public volume.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PublicPlace {
    /// The directory of the volume on this node.
    #[n(0)]
    pub volume: String,
    /// The path on it, which begins with a stroke.
    #[n(1)]
    pub path: String,
}

/// What the copy of a path is called within its entry.
pub fn name_of(path: &Path) -> &OsStr {
    path.file_name().unwrap_or(OsStr::new("all"))
}

/// Where an input lies, and so who is to blame if it is not there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Location {
    /// On the node: others may have it.
    #[n(0)]
    OnNode,
    /// On a volume, which is the same everywhere.
    #[n(1)]
    OnVolume,
    /// Among the files that the node fetched for the job: its code, or another job's output.
    #[n(2)]
    InCode,
    /// In a place that the job has for itself, such as `/tmp`: nothing is there yet.
    #[n(3)]
    InTemp,
}

/// What is to be looked for, or copied.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Order {
    /// The name of the node, for people.
    #[n(0)]
    pub node: String,
    /// The inputs of the job.
    #[n(1)]
    pub inputs: Vec<Input>,
    /// The cache of the account, for copies.
    #[n(2)]
    pub cache: String,
    /// What one copy may take.
    #[n(3)]
    pub bytes_max: u64,
    /// How long all copies may take, in milliseconds; none: as long as it likes.
    #[n(4)]
    pub copy_ms: Option<u64>,
}

/// The answer for an input that exists.
pub(crate) const THERE: &str = "-";
/// The answer for an optional input that does not exist.
pub const ABSENT: &str = "!";
/// What is answered for one that is to be copied for the account alone.
pub const PRIVATE: &str = "private";
/// What is answered for one that others may have, before its position and why.
pub const LACKS: &str = "lacks";

/// Where the job finds an input. It ends with the last component of the path that the job names,
/// so that a file keeps its name.
pub fn job_input_path(home: &Path, input: &InputSpec) -> PathBuf {
    let name = Path::new(&*input.path).file_name().unwrap_or_default();
    home.join(JOB_INPUTS).join(&*input.id).join(name)
}
