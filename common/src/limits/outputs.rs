//! Limits of the outputs and undeclared files that nodes keep.

/// How long a node keeps undeclared files from a working directory, in milliseconds: 3 days, or
/// `logs.keep` if that is shorter.
pub const UNDECLARED_KEPT_MS: u64 = 3 * 24 * 3_600 * 1_000;
/// Top-level entries of undeclared files that are named in a message; the largest come first.
pub const UNDECLARED_NAMES_MAX: usize = 4;
/// Bytes of a note about an output; the rest is cut off.
pub const OUTPUT_NOTE_BYTES_MAX: usize = 500;
/// Rows after which a listing of all attempts of a job stops, on a node and in the answer.
pub const OUTPUT_ROWS_MAX: usize = 256;
