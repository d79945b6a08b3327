//! Redaction of secrets in debug output.

use crate::v1::{Secret, SecretValue};
use std::fmt;

impl fmt::Debug for Secret {
    /// Hides the text.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(hidden)")
    }
}

impl fmt::Debug for SecretValue {
    /// Hides the value and its length.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretValue(hidden)")
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Secret {
        Secret { text }
    }
}
