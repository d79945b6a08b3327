//! Reads the files that users write. This crate is separate from `yard-common`, which re-exports
//! it, so that the agent's static helper stays small.
//!
//! - `decode`: turns bytes into text
//! - `csv`: tables, with the detection of their separator
//! - `json`: JSON as Python writes it, split into values that keep their text
//! - `item_manifest`: the files that list the items of a batch scoring job
#![forbid(unsafe_code)]

pub mod csv;
pub mod decode;
pub mod item_manifest;
pub mod json;
