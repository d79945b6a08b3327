//! Containers of the state: cloned in constant time, changed by copying only what is shared.
//!
//! The leader plans over a clone and a snapshot is built from one, while apply goes on. A clone
//! shares every page with its original; the first change of a page after a clone copies that
//! page alone. Two versions are compared by the pages that they still share.

#![forbid(unsafe_code)]

mod node;
mod ordered;
mod paged;
mod run_length;
mod shared;

pub use ordered::Ordered;
pub use paged::{Named, Table};
pub use run_length::Runs;
pub use shared::Shared;
