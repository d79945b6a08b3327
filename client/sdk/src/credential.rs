//! A credential in the environment: a user's certificate, key and coordinator addresses in one
//! line, for CI and scripts. It is used instead of the saved contexts (see [`crate::context`]).

use crate::cluster::now_wall_ms;
use crate::context::split_addresses;
use crate::error::{Error, ErrorKind, format_error_chain};
use std::ffi::OsString;
use std::path::Path;
use yard_client::{CREDENTIAL_FILE_VARIABLE, CREDENTIAL_VARIABLE, Options};
use yard_present::text;
use yard_runtime::identity::{CertificateInfo, Credential};

/// The fix for a credential that has expired or expires soon.
const EXPIRY_FIX: &str = "an admin creates a new one with `yard user credential NAME`";
/// The note about a credential's expiry appears at most this long before the expiry: 14 days.
const EXPIRY_NOTE_PERIOD_MAX_MS: u64 = 14 * 24 * 3_600_000;

/// The client options for the credential in the environment, or `None` if there is no credential.
/// `address` is a comma-separated list that replaces the credential's addresses. For `on_wait`, see
/// [`Options::on_wait`].
///
/// # Errors
/// If both variables are set, or the credential is empty, unreadable, damaged or expired.
pub fn options(address: Option<&str>, on_wait: fn(&str)) -> Result<Option<Options>, Error> {
    let Some(credential) = load_credential(
        std::env::var_os(CREDENTIAL_VARIABLE),
        std::env::var_os(CREDENTIAL_FILE_VARIABLE),
    )?
    else {
        return Ok(None);
    };
    let certificate = credential.identity.certificate_info();
    if !certificate.is_unexpired(now_wall_ms()) {
        let message =
            format!("the credential expired at {}", text::timestamp(certificate.not_after_wall_ms));
        return Err(Error::new(ErrorKind::Denied, message, EXPIRY_FIX));
    }
    let addresses = address.map_or(credential.addresses, split_addresses);
    Ok(Some(Options { on_wait, ..Options::new(addresses, credential.identity) }))
}

/// A note about the upcoming expiry, if the credential is both in the last quarter of its lifetime
/// and within its last 14 days.
pub(crate) fn expiry_note(certificate: &CertificateInfo, now_wall_ms: u64) -> Option<String> {
    let lifetime_ms = certificate.not_after_wall_ms.saturating_sub(certificate.issued_wall_ms());
    let remaining_ms = certificate.not_after_wall_ms.saturating_sub(now_wall_ms);
    (remaining_ms < EXPIRY_NOTE_PERIOD_MAX_MS.min(lifetime_ms / 4)).then(|| {
        format!("the credential expires in {}; {EXPIRY_FIX}", text::duration(remaining_ms))
    })
}

/// Loads the credential, given the values of the two environment variables.
fn load_credential(
    text: Option<OsString>,
    file: Option<OsString>,
) -> Result<Option<Credential>, Error> {
    let (variable, value) = match (text, file) {
        (None, None) => return Ok(None),
        (Some(text), None) => (CREDENTIAL_VARIABLE, text),
        (None, Some(file)) => (CREDENTIAL_FILE_VARIABLE, file),
        (Some(_), Some(_)) => {
            return Err(Error::invalid(
                format!("both {CREDENTIAL_VARIABLE} and {CREDENTIAL_FILE_VARIABLE} are set"),
                "unset one",
            ));
        }
    };
    // CI systems pass a missing secret as an empty variable. Do not fall back to a context, which
    // might belong to another user.
    if value.is_empty() {
        let fix = "check that the CI job has access to the secret, or unset the variable";
        return Err(Error::invalid(format!("{variable} is empty"), fix));
    }
    let has_credential_prefix =
        value.as_encoded_bytes().trim_ascii_start().starts_with(b"yard-credential-");
    let credential = match variable {
        CREDENTIAL_VARIABLE => Credential::parse(&value.to_string_lossy()),
        // If the value has the prefix and is too long for a file name, it is a credential, not a
        // path. Do not try to open it: the error would print its private key.
        _ if has_credential_prefix && value.len() > usize::from(u8::MAX) => {
            let message =
                format!("{CREDENTIAL_FILE_VARIABLE} contains a credential instead of a path");
            return Err(Error::invalid(message, format!("set {CREDENTIAL_VARIABLE} instead")));
        }
        _ => Credential::load(Path::new(&value)),
    };
    credential.map(Some).map_err(|error| {
        let fix = format!(
            "{CREDENTIAL_VARIABLE} takes the whole credential, and {CREDENTIAL_FILE_VARIABLE} the \
             path of its file"
        );
        Error::invalid(format!("cannot use {variable}: {}", format_error_chain(&error)), fix)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{ClusterId, PrincipalId};
    use yard_runtime::identity::Principal;

    #[test]
    fn errors_describe_a_bad_variable_without_printing_the_secret() {
        let secret = format!("yard-credential-{}", "hunter2".repeat(50));
        for (text, file, expected) in [
            (Some(""), None, "YARD_CREDENTIAL is empty"),
            (None, Some(""), "YARD_CREDENTIAL_FILE is empty"),
            (Some("a"), Some("b"), "both"),
            (Some(secret.as_str()), None, "not a complete credential"),
            (None, Some(secret.as_str()), "instead of a path"),
            (None, Some("/nonexistent/ci.credential"), "/nonexistent/ci.credential"),
        ] {
            let error = load_credential(text.map(Into::into), file.map(Into::into)).unwrap_err();
            assert!(error.message.contains(expected), "{error}");
            assert!(!error.message.contains("hunter2"), "{error}");
        }
        assert!(load_credential(None, None).unwrap().is_none());
    }

    #[test]
    fn expiry_note_appears_only_shortly_before_expiry() {
        const DAY_MS: u64 = 24 * 3_600_000;
        let has_note = |lifetime_days: u64, age_days: u64| {
            let certificate = CertificateInfo {
                principal: Principal::User(PrincipalId(1)),
                cluster: ClusterId::from_u128(1),
                serial: Vec::new(),
                not_before_wall_ms: 0,
                not_after_wall_ms: lifetime_days * DAY_MS,
            };
            expiry_note(&certificate, age_days * DAY_MS).is_some()
        };
        assert!(!has_note(90, 75) && has_note(90, 77));
        assert!(!has_note(8, 5) && has_note(8, 7));
    }
}
