//! Credentials: a user's identity and the cluster's addresses in one line of text, for programs
//! that cannot log in or store a renewed certificate (docs/adr/portal.md).

use super::{Identity, IdentityError, Trust};
use crate::files;
use crate::limits::PEM_FILE_BYTES_MAX;
use data_encoding::BASE64URL_NOPAD;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::ops::RangeInclusive;
use std::path::Path;
use zeroize::Zeroizing;

/// The lifetimes that a credential may have, in milliseconds: from one minute to 365 days.
pub const CREDENTIAL_LIFETIME_RANGE_MS: RangeInclusive<u64> = 60_000..=365 * 24 * 3_600_000;
/// The prefix of every credential, by which secret scanners can recognize one.
const CREDENTIAL_PREFIX: &str = "yard-credential-";

/// Everything that a client needs to call a cluster as one user.
#[derive(Clone, Debug)]
pub struct Credential {
    /// `HOST:PORT` of the coordinators.
    pub addresses: Vec<String>,
    /// The user's key and certificate, and the cluster's CAs.
    pub identity: Identity,
}

impl Credential {
    /// Returns the credential as text, including its private key. The text is `yard-credential-`,
    /// followed by the addresses, the CAs, the certificate and the key. Each part is in URL-safe
    /// Base64, and dots separate the parts.
    #[must_use]
    pub fn reveal(&self) -> Zeroizing<String> {
        let addresses = self.addresses.join(",");
        let key = self.identity.key();
        let ca_certificates = self.identity.trust().certificates().iter().map(|der| &der[..]);
        let certificate_and_key = [&self.identity.certificate()[..], key.secret_der()];
        let mut text = Zeroizing::new(CREDENTIAL_PREFIX.to_string());
        BASE64URL_NOPAD.encode_append(addresses.as_bytes(), &mut text);
        for part in ca_certificates.chain(certificate_and_key) {
            text.push('.');
            BASE64URL_NOPAD.encode_append(part, &mut text);
        }
        text
    }

    /// Parses the text of [`Credential::reveal`], ignoring white space around it.
    ///
    /// # Errors
    /// If the text is damaged or incomplete. The error never quotes it.
    pub fn parse(text: &str) -> Result<Credential, IdentityError> {
        let text = text.trim();
        let text =
            text.strip_prefix(CREDENTIAL_PREFIX).filter(|text| text.len() <= PEM_FILE_BYTES_MAX);
        let parts = text.ok_or(IdentityError::BadCredential)?.split('.');
        let parts: Result<Vec<Vec<u8>>, _> =
            parts.map(|part| BASE64URL_NOPAD.decode(part.as_bytes())).collect();
        let parts = Zeroizing::new(parts.map_err(|_| IdentityError::BadCredential)?);
        let [addresses, ca_certificates @ .., certificate, key] = parts.as_slice() else {
            return Err(IdentityError::BadCredential);
        };
        let addresses = std::str::from_utf8(addresses).map_err(|_| IdentityError::BadCredential)?;
        let ca_certificates: Vec<CertificateDer<'_>> =
            ca_certificates.iter().map(|der| CertificateDer::from(der.as_slice())).collect();
        let trust = Trust::from_certificates(&ca_certificates);
        let trust = trust.map_err(|_| IdentityError::BadCredential)?;
        let key = PrivateKeyDer::try_from(key.clone()).map_err(|_| IdentityError::BadCredential)?;
        let identity = Identity::from_parts(trust, CertificateDer::from(certificate.clone()), key);
        Ok(Credential {
            addresses: addresses.split(',').map(String::from).collect(),
            identity: identity.map_err(|_| IdentityError::BadCredential)?,
        })
    }

    /// Reads a credential from a file.
    ///
    /// # Errors
    /// If the file cannot be read, other accounts can access it, or it holds no credential.
    pub fn load(path: &Path) -> Result<Credential, IdentityError> {
        Credential::parse(&Zeroizing::new(files::read_private(path, PEM_FILE_BYTES_MAX)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::{Authority, KeyWithCsr, Principal};
    use yard_common::id::{ClusterId, PrincipalId};

    const NOW_WALL_MS: u64 = 1_800_000_000_000;

    fn new_credential() -> Credential {
        let authority = Authority::create(ClusterId::from_u128(1), NOW_WALL_MS).unwrap();
        let key_with_csr = KeyWithCsr::new().unwrap();
        let issued_certificate = authority
            .issue_non_renewable(key_with_csr.der(), PrincipalId(3), NOW_WALL_MS, 60_000)
            .unwrap();
        let identity = key_with_csr
            .into_identity(&issued_certificate.certificate, authority.trust().clone())
            .unwrap();
        Credential { addresses: vec!["head.example:7100".into(), "[::1]:7100".into()], identity }
    }

    #[test]
    fn a_credential_round_trips_as_one_line() {
        let original = new_credential();
        let text = original.reveal();
        assert!(text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)));
        let parsed = Credential::parse(&format!(" {}\r\n", *text)).unwrap();
        assert_eq!(parsed.addresses, original.addresses);
        let certificate_info = parsed.identity.certificate_info();
        assert_eq!(certificate_info.principal, Principal::User(PrincipalId(3)));
        assert_eq!(certificate_info.not_after_wall_ms, NOW_WALL_MS + 60_000);
        assert!(!certificate_info.is_renewable());
    }

    #[test]
    fn a_damaged_credential_is_rejected() {
        let text = new_credential().reveal();
        let other_text = new_credential().reveal();
        let (text_without_key, _) = text.rsplit_once('.').unwrap();
        let (_, other_key) = other_text.rsplit_once('.').unwrap();
        let text_with_other_key = format!("{text_without_key}.{other_key}");
        for damaged_text in [
            "",
            CREDENTIAL_PREFIX,
            &text[1..],
            &text[..text.len() - 4],
            text_without_key,
            &text_with_other_key,
        ] {
            assert!(matches!(Credential::parse(damaged_text), Err(IdentityError::BadCredential)));
        }
    }
}
