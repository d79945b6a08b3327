//! The copy-on-write containers of the state. Cloning them takes constant time.
//!
//! The scheduler and snapshots read clones of the state while commands are applied to the original.
//! The containers are trees of reference-counted *pages*: B+ tree nodes in [`OrderedMap`], and
//! blocks of records in [`Table`]. A clone shares every page with its original; the first change to
//! a shared page copies only that page and its ancestors. Comparing two versions skips the pages
//! that they still share.

#![forbid(unsafe_code)]

mod btree_node;
mod ordered;
mod paged;
mod run_length;
mod shared;

pub use ordered::OrderedMap;
pub use paged::{NamedTable, Table};
pub use run_length::RunLengthMap;
pub use shared::Shared;
