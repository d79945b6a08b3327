//! The error type of the SDK.

pub use yard_common::diagnostic::{Diagnostic as Error, ErrorKind, format_error_chain};
