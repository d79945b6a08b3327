//! The archives of a checkpoint's part.
//!
//! - `part` writes them with `writer`, as `grouping` divides the files. Large files are `borrowed`.
//! - `metadata` is the file with everything that an archive cannot express.
//! - `unpack` moves the downloaded files of all parts into one directory.

pub mod borrowed;
mod grouping;
pub(crate) mod metadata;
pub(crate) mod part;
pub(crate) mod unpack;
pub(crate) mod writer;
