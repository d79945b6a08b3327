//! Facts about a job's files.
//!
//! - `plan` says where the preserved paths are, and `listing` reads them.
//! - `integrity` and `pickle_prefix` read the structure of a file, and `layout` that of a format.
//! - `writers` finds the processes that have a file open for writing, and freezes them.
//! - `names` has the guesses that a name allows.

pub(crate) mod integrity;
pub(crate) mod layout;
pub(crate) mod listing;
pub(crate) mod names;
pub(crate) mod pickle_prefix;
pub(crate) mod plan;
pub(crate) mod writers;
