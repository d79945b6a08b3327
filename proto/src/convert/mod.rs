//! Conversions between messages and the types of `yard-common`. Those that need `yard-core` are in
//! the crate `yard-convert`.
//!
//! A conversion to a message cannot fail. A conversion from a message may fail with a
//! [`ConvertError`], which says what is wrong.

mod amount;
mod cause;
mod enums;
mod id;

pub mod error;
pub mod page;
pub mod problem;

pub use amount::{estimate_wall_ms, task_range_from_proto};
pub use enums::{decode_enum, decode_enums};
pub use id::{
    boot_id_to_bytes, cluster_id_from_bytes, cluster_id_to_bytes, request_id_from_bytes,
    request_id_to_bytes, token_id_from_bytes, token_id_to_bytes,
};

use yard_common::ErrorCode;

/// Why a message cannot be converted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConvertError {
    /// An id has the wrong length.
    #[error("{field}: {found} bytes; give {wanted}")]
    Length {
        /// The name of the field.
        field: &'static str,
        /// The actual length in bytes.
        found: usize,
        /// The required length in bytes.
        wanted: usize,
    },
    /// A required field is absent.
    #[error("{field} is missing")]
    Missing {
        /// The name of the field.
        field: &'static str,
    },
    /// An enum field is zero (unspecified), or has a number that this version does not know.
    #[error("{field}: {found} is not a known value")]
    Unknown {
        /// The name of the field.
        field: &'static str,
        /// The number in the message.
        found: i32,
    },
    /// A number is outside its valid range.
    #[error("{field}: {found} is out of range; give {wanted}")]
    OutOfRange {
        /// The name of the field.
        field: &'static str,
        /// The number in the message.
        found: i128,
        /// A description of the valid values.
        wanted: &'static str,
    },
    /// The page key is not in the format of a `next_key`.
    #[error("page.after_key: use the next_key of the previous page")]
    BadKey,
    /// No object has the given name.
    #[error("there is no {what} {name:?}")]
    NoSuch {
        /// The kind of object, such as `queue`.
        what: &'static str,
        /// The name in the request.
        name: String,
    },
}

impl ConvertError {
    /// The stable error code, whose page in the manual describes the fix.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            ConvertError::Length { .. }
            | ConvertError::Missing { .. }
            | ConvertError::Unknown { .. }
            | ConvertError::OutOfRange { .. }
            | ConvertError::BadKey => ErrorCode::InvalidArgument,
            ConvertError::NoSuch { .. } => ErrorCode::NotFound,
        }
    }
}
