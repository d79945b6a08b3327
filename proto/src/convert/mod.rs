//! Conversions between messages and the types of `yard-common`. Those that need `yard-core` are in
//! the crate `yard-convert`.
//!
//! A conversion to a message cannot fail. A conversion from a message returns a [`ConvertError`],
//! which names the field and the valid values.

mod amount;
mod cause;
mod enums;
mod id;

pub mod error;
pub mod page;
pub mod problem;

pub use amount::{range, wall_ms};
pub use enums::{known, known_all};
pub use id::{
    boot_id_bytes, cluster_id, cluster_id_bytes, request_id, request_id_bytes, token_id,
    token_id_bytes,
};

use yard_common::ErrorCode;

/// Why a message is no value of the domain.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConvertError {
    /// An id of the wrong length.
    #[error("{field}: {found} bytes; give {wanted}")]
    Length {
        /// The field.
        field: &'static str,
        /// How many bytes it has.
        found: usize,
        /// How many it must have.
        wanted: usize,
    },
    /// A part that must be there.
    #[error("{field} is missing")]
    Missing {
        /// The field.
        field: &'static str,
    },
    /// A number of an enum that this version does not know, or zero.
    #[error("{field}: {found} is not a known value")]
    Unknown {
        /// The field.
        field: &'static str,
        /// The number.
        found: i32,
    },
    /// A number outside its range.
    #[error("{field}: {found} is out of range; give {wanted}")]
    OutOfRange {
        /// The field.
        field: &'static str,
        /// The number.
        found: i128,
        /// What would be right.
        wanted: &'static str,
    },
    /// A key that no page has given.
    #[error("page.after_key: use the next_key of the previous page")]
    BadKey,
    /// A name of nothing.
    #[error("there is no {what} {name:?}")]
    NoSuch {
        /// What it would be.
        what: &'static str,
        /// The name, as it was given.
        name: String,
    },
}

impl ConvertError {
    /// The stable code, for the page that says what to do.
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
