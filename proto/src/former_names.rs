//! The former names of this crate's methods.
//!
//! They forward to the present names, so that code written for earlier releases of the Rust SDK
//! still compiles. New code uses the present names. `client/sdk/tests/released_names` checks that
//! no released name disappears.
//!
//! The former names of other items are part of a module's path, so they stay in their modules.

use crate::convert::error::ErrorStatus;
use tonic::{Code, Status};

#[doc(hidden)]
impl ErrorStatus {
    #[must_use]
    pub fn with(self, key: &str, value: impl ToString) -> ErrorStatus {
        self.with_metadata(key, value)
    }

    #[must_use]
    pub fn plain(code: Code, message: impl Into<String>) -> ErrorStatus {
        Self::without_error_code(code, message)
    }

    #[must_use]
    pub fn read(status: &Status) -> ErrorStatus {
        Self::from_status(status)
    }
}
