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
use std::path::Path;
use yard_core::launch::InputSpec;

/// An input, as the program that looks for it is told of it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Input {
    #[n(0)]
    pub(crate) spec: InputSpec,
    /// Where the job finds it.
    #[n(1)]
    pub(crate) path: String,
    #[n(2)]
    pub(crate) lies: Lies,
    /// Another place that the same words may mean; none: they are clear.
    #[n(3)]
    pub(crate) other: Option<String>,
    /// What tells it from others that a job finds at the same path.
    #[n(4)]
    pub(crate) origin: String,
    /// Where it is on a volume that is public; none: a copy is for the account alone.
    #[n(5)]
    pub(crate) public: Option<PublicPlace>,
}

/// A place on a public volume.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct PublicPlace {
    /// The directory of the volume on this node.
    #[n(0)]
    pub(crate) volume: String,
    /// The path on it, which begins with a stroke.
    #[n(1)]
    pub(crate) path: String,
}

/// What the copy of a path is called within its entry.
pub(crate) fn name_of(path: &Path) -> &OsStr {
    path.file_name().unwrap_or(OsStr::new("all"))
}

/// Where an input lies, and so who is to blame if it is not there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub(crate) enum Lies {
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
pub(crate) struct Order {
    /// The name of the node, for people.
    #[n(0)]
    pub(crate) node: String,
    #[n(1)]
    pub(crate) inputs: Vec<Input>,
    /// The cache of the account, for copies.
    #[n(2)]
    pub(crate) cache: String,
    /// What one copy may take.
    #[n(3)]
    pub(crate) bytes_max: u64,
    /// How long all copies may take, in milliseconds; none: as long as it likes.
    #[n(4)]
    pub(crate) copy_ms: Option<u64>,
}

/// What is answered for an input that is there, and for one that the job does without.
pub(crate) const THERE: &str = "-";
pub(crate) const ABSENT: &str = "!";
/// What is answered for one that is to be copied for the account alone.
pub(crate) const PRIVATE: &str = "private";
/// What is answered for one that others may have, before its position and why.
pub(crate) const LACKS: &str = "lacks";
