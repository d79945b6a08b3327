//! The certificate authorities (CAs) of a cluster: one for each kind of *principal* (identity),
//! that is, for coordinators, nodes and users. They are created once, with the cluster, and the
//! coordinators store them outside the replicated state.
//!
//! A certificate signing request (CSR) supplies a public key and proves possession of the private
//! key. The rest of the CSR is ignored: the principal and its host names are separate arguments.

use super::token::fill_random;
use super::trust::authority_uri;
use super::{CertificateInfo, IdentityError, Principal, PrincipalKind, Token, TokenKind, Trust};
use crate::files;
use crate::limits::{CSR_BYTES_MAX, PEM_FILE_BYTES_MAX};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
    SanType, SerialNumber,
};
use ring::hmac;
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;
use yard_common::id::{ClusterId, PrincipalId};

const DAY_MS: u64 = 24 * 3_600 * 1_000;
/// The default lifetime of a certificate, in milliseconds: 30 days.
pub const CERTIFICATE_LIFETIME_MS: u64 = 30 * DAY_MS;
/// The lifetime of the CAs, in milliseconds: 20 years.
const AUTHORITY_LIFETIME_MS: u64 = 20 * 365 * DAY_MS;
/// Certificates are backdated by an hour, for machines whose clocks are behind. A certificate's
/// issue time is computed by adding this value to its start, so the value must not change.
pub(super) const BACKDATING_MS: u64 = 3_600 * 1_000;
/// The CAs are backdated by a year, so that a cluster that was created while a clock was ahead is
/// usable once the clock is corrected.
const AUTHORITY_BACKDATING_MS: u64 = 365 * DAY_MS;
/// The last second of the year 9999, which is the latest time that X.509 can represent.
const X509_WALL_MS_MAX: u64 = 253_402_300_799_000;
/// The length of a serial number: long enough that it is never guessed or repeated.
const SERIAL_BYTES: usize = 16;
/// The length of the serial number of a [`super::Credential`]. It differs from `SERIAL_BYTES`, and
/// that difference marks the certificate as not renewable.
pub(super) const CREDENTIAL_SERIAL_BYTES: usize = 17;

/// The three CAs of a cluster, with their private keys.
pub struct Authority {
    /// The certificates of the CAs.
    trust: Trust,
    /// In the order of [`PrincipalKind::ALL`].
    issuers: [Issuer<'static, KeyPair>; 3],
    /// The key from which tokens, such as those for joins and logins, are derived. All coordinators
    /// of a cluster have the same one.
    token_key: hmac::Key,
}

/// A newly issued certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuedCertificate {
    /// The certificate in DER.
    pub certificate: Vec<u8>,
    /// The principal and validity period in the certificate.
    pub info: CertificateInfo,
}

impl Authority {
    /// Creates the CAs of a new cluster.
    ///
    /// # Errors
    /// If keys or certificates cannot be generated.
    pub fn create(cluster: ClusterId, now_wall_ms: u64) -> Result<Authority, IdentityError> {
        let mut certificates = Vec::new();
        let mut keys = Vec::new();
        for kind in PrincipalKind::ALL {
            let key = generate_key()?;
            let params = authority_params(cluster, kind, now_wall_ms);
            let certificate = params.self_signed(&key).map_err(IdentityError::Sign)?;
            certificates.push(certificate.der().clone());
            keys.push(key);
        }
        Authority::from_parts(&certificates, keys)
    }

    fn from_parts(
        certificates: &[CertificateDer<'static>],
        keys: Vec<KeyPair>,
    ) -> Result<Authority, IdentityError> {
        let trust = Trust::from_certificates(certificates)?;
        let mut issuers = Vec::new();
        for ((kind, der), key) in PrincipalKind::ALL.into_iter().zip(trust.certificates()).zip(keys)
        {
            let read_error = |error| IdentityError::ReadAuthority(kind, error);
            issuers.push(Issuer::from_ca_cert_der(der, key).map_err(read_error)?);
        }
        let Ok(issuers) = issuers.try_into() else { unreachable!("one issuer for each kind") };
        let issuers: [Issuer<'static, KeyPair>; 3] = issuers;
        // Tokens are derived from the key of the CA for coordinators (Raft members).
        let token_key = derive_token_key(issuers[PrincipalKind::Member as usize].key());
        Ok(Authority { trust, issuers, token_key })
    }

    /// Writes the CAs into a private directory of their own.
    ///
    /// # Errors
    /// If a write fails, or the directory already has CAs: replacing them would invalidate every
    /// certificate of the cluster.
    pub fn save(&self, directory: &Path) -> Result<(), IdentityError> {
        files::ensure_private_directory(directory)?;
        for kind in PrincipalKind::ALL {
            let path = directory.join(key_file_name(kind));
            if path.exists() {
                return Err(IdentityError::Exists(path));
            }
        }
        for kind in PrincipalKind::ALL {
            let key = self.issuers[kind as usize].key().serialize_pem();
            let key = zeroize::Zeroizing::new(key);
            let path = directory.join(key_file_name(kind));
            files::write_durably(&path, key.as_bytes(), files::PRIVATE_MODE)?;
        }
        // The file with the CA certificates is written last: its presence means that the CAs are
        // complete.
        let ca_bundle = self.trust.to_pem();
        files::write_durably(
            &directory.join(CA_BUNDLE_FILE),
            ca_bundle.as_bytes(),
            files::PUBLIC_MODE,
        )?;
        Ok(())
    }

    /// The private keys in PEM, in the order of [`PrincipalKind::ALL`]. Send them only to another
    /// coordinator, over a verified connection.
    #[must_use]
    pub fn keys_pem(&self) -> [zeroize::Zeroizing<String>; 3] {
        PrincipalKind::ALL.map(|kind| {
            let key = self.issuers[kind as usize].key();
            zeroize::Zeroizing::new(key.serialize_pem())
        })
    }

    /// Builds the CAs from keys that another coordinator sent. `trust` must have been verified
    /// independently of the keys.
    ///
    /// # Errors
    /// If a key cannot be read, or does not belong to its certificate.
    pub fn from_keys(trust: &Trust, keys_pem: &[&str]) -> Result<Authority, IdentityError> {
        if keys_pem.len() != PrincipalKind::ALL.len() {
            return Err(IdentityError::BadBundle("expected three CA keys"));
        }
        let mut keys = Vec::new();
        for ((kind, der), pem) in
            PrincipalKind::ALL.into_iter().zip(trust.certificates()).zip(keys_pem)
        {
            let key = KeyPair::from_pem(pem).map_err(IdentityError::ReadKey)?;
            check_key_matches(kind, der, &key)?;
            keys.push(key);
        }
        Authority::from_parts(trust.certificates(), keys)
    }

    /// Loads the CAs from a directory.
    ///
    /// # Errors
    /// If a file is missing, corrupt, accessible to others, or does not match the other files.
    pub fn load(directory: &Path) -> Result<Authority, IdentityError> {
        match files::ensure_private_directory(directory) {
            // For `yard coordinator login`, root reads the keys of the coordinator's account.
            Err(files::FileError::NotOurs(_, _, /* process_uid */ 0)) => {}
            result => result?,
        }
        let ca_bundle = files::read_text(&directory.join(CA_BUNDLE_FILE), PEM_FILE_BYTES_MAX)?;
        let trust = Trust::from_pem(&ca_bundle)?;
        let mut keys = Vec::new();
        for (kind, der) in PrincipalKind::ALL.into_iter().zip(trust.certificates()) {
            let pem =
                files::read_private(&directory.join(key_file_name(kind)), PEM_FILE_BYTES_MAX)?;
            let key = KeyPair::from_pem(&zeroize::Zeroizing::new(pem));
            let key = key.map_err(IdentityError::ReadKey)?;
            check_key_matches(kind, der, &key)?;
            keys.push(key);
        }
        Authority::from_parts(trust.certificates(), keys)
    }

    /// The certificates of the CAs.
    #[must_use]
    pub fn trust(&self) -> &Trust {
        &self.trust
    }

    /// Derives the token for a request deterministically, so that a retry gets the same token
    /// although no secret is stored. `request_identity` must identify the caller, the request and
    /// its purpose; it need not be secret.
    #[must_use]
    pub fn derive_token(&self, kind: TokenKind, request_identity: &[u8]) -> Token {
        Token::derive(kind, self.trust.fingerprint(), &self.token_key, request_identity)
    }

    /// Issues a certificate for the key in `csr`. `server_names` are the DNS names and IP addresses
    /// of the principal's server; users have none. The certificate is valid for `lifetime_ms`,
    /// capped at the lifetime of a CA.
    ///
    /// # Errors
    /// If the CSR is too large, is not signed by its key, or has an unsupported key type.
    pub fn issue(
        &self,
        csr: &[u8],
        principal: Principal,
        server_names: &[String],
        now_wall_ms: u64,
        lifetime_ms: u64,
    ) -> Result<IssuedCertificate, IdentityError> {
        let mut params = leaf_params(principal, self.trust.cluster(), server_names)?;
        set_validity(&mut params, now_wall_ms, lifetime_ms.min(AUTHORITY_LIFETIME_MS));
        self.sign(csr, principal.kind(), &params)
    }

    /// Issues a user certificate that is not [renewable](CertificateInfo::is_renewable).
    ///
    /// # Errors
    /// As [`Authority::issue`].
    pub fn issue_non_renewable(
        &self,
        csr: &[u8],
        user: PrincipalId,
        now_wall_ms: u64,
        lifetime_ms: u64,
    ) -> Result<IssuedCertificate, IdentityError> {
        let mut params = leaf_params(Principal::User(user), self.trust.cluster(), &[])?;
        params.serial_number = Some(random_serial::<CREDENTIAL_SERIAL_BYTES>());
        set_validity(&mut params, now_wall_ms, lifetime_ms.min(AUTHORITY_LIFETIME_MS));
        self.sign(csr, PrincipalKind::User, &params)
    }

    fn sign(
        &self,
        csr: &[u8],
        kind: PrincipalKind,
        params: &CertificateParams,
    ) -> Result<IssuedCertificate, IdentityError> {
        if csr.len() > CSR_BYTES_MAX {
            return Err(IdentityError::LargeRequest(csr.len()));
        }
        let csr = CertificateSigningRequestDer::from(csr);
        let csr =
            CertificateSigningRequestParams::from_der(&csr).map_err(IdentityError::ReadRequest)?;
        let algorithm = csr.public_key.algorithm();
        if *algorithm != rcgen::PKCS_ECDSA_P256_SHA256 && *algorithm != rcgen::PKCS_ED25519 {
            // `WeakKey` stands for any unsupported type of key, even a strong one.
            return Err(IdentityError::WeakKey);
        }
        let issuer = &self.issuers[kind as usize];
        let certificate = params.signed_by(&csr.public_key, issuer).map_err(IdentityError::Sign)?;
        let info = CertificateInfo::from_der(certificate.der())?;
        Ok(IssuedCertificate { certificate: certificate.der().to_vec(), info })
    }
}

/// Returns the SHA-256 of the public key in a CSR, which is the same for all CSRs of one key.
///
/// # Errors
/// If the CSR is too large or malformed, or is not signed by its key.
pub fn csr_key_sha256(csr: &[u8]) -> Result<[u8; 32], IdentityError> {
    if csr.len() > CSR_BYTES_MAX {
        return Err(IdentityError::LargeRequest(csr.len()));
    }
    let csr = CertificateSigningRequestDer::from(csr);
    let csr = CertificateSigningRequestParams::from_der(&csr);
    let csr = csr.map_err(IdentityError::ReadRequest)?;
    Ok(super::trust::sha256(csr.public_key.der_bytes()))
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Authority({:?})", self.trust)
    }
}

/// Derives the token key from a CA's private key. Tokens reveal nothing about the CA's key.
fn derive_token_key(ca_key: &KeyPair) -> hmac::Key {
    let ca_key_der = zeroize::Zeroizing::new(ca_key.serialize_der());
    let derivation_key = hmac::Key::new(hmac::HMAC_SHA256, &ca_key_der);
    let token_key_bytes = hmac::sign(&derivation_key, b"trainyard tokens 1");
    hmac::Key::new(hmac::HMAC_SHA256, token_key_bytes.as_ref())
}

/// The name of the file with the certificates of all CAs.
const CA_BUNDLE_FILE: &str = "ca.pem";

fn key_file_name(kind: PrincipalKind) -> String {
    format!("{kind}-ca.key")
}

/// Generates an ECDSA P-256 key, the type that the whole cluster uses.
pub(super) fn generate_key() -> Result<KeyPair, IdentityError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(IdentityError::MakeKey)
}

/// Sets the validity period, with a backdated start. `issued_wall_ms` is Unix time in milliseconds.
fn set_validity(params: &mut CertificateParams, issued_wall_ms: u64, lifetime_ms: u64) {
    let to_date_time = |wall_ms: u64| {
        // X.509 cannot represent a year after 9999, whatever the clock reports.
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(wall_ms.min(X509_WALL_MS_MAX))
    };
    params.not_before = to_date_time(issued_wall_ms.saturating_sub(BACKDATING_MS));
    params.not_after = to_date_time(issued_wall_ms.saturating_add(lifetime_ms));
}

/// Returns a random serial number whose two highest bits are `01`. So it is positive and has no
/// leading zeros, and DER encodes its bytes unchanged.
fn random_serial<const BYTES: usize>() -> SerialNumber {
    let mut bytes = [0; BYTES];
    fill_random(&mut bytes);
    bytes[0] = bytes[0] & 0x7f | 0x40;
    SerialNumber::from_slice(&bytes)
}

fn authority_params(
    cluster: ClusterId,
    kind: PrincipalKind,
    now_wall_ms: u64,
) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("Trainyard {kind} CA"));
    params.distinguished_name.push(DnType::OrganizationName, cluster.to_string());
    let uri = authority_uri(cluster, kind);
    params.subject_alt_names = vec![SanType::URI(uri.try_into().expect("the URI is ASCII"))];
    let intermediate_cas_max = 0;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(intermediate_cas_max));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.serial_number = Some(random_serial::<SERIAL_BYTES>());
    set_validity(
        &mut params,
        now_wall_ms.saturating_sub(AUTHORITY_BACKDATING_MS),
        AUTHORITY_LIFETIME_MS,
    );
    params
}

fn leaf_params(
    principal: Principal,
    cluster: ClusterId,
    server_names: &[String],
) -> Result<CertificateParams, IdentityError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, principal.to_string());
    let uri = principal.uri(cluster);
    params.subject_alt_names.push(SanType::URI(uri.try_into().expect("the URI is ASCII")));
    for name in server_names {
        let name_error = |error| IdentityError::BadName(name.clone(), error);
        params.subject_alt_names.push(match name.parse::<IpAddr>() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => SanType::DnsName(name.clone().try_into().map_err(name_error)?),
        });
    }
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if principal.kind() != PrincipalKind::User {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.serial_number = Some(random_serial::<SERIAL_BYTES>());
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// Checks that `key` matches the certificate of a CA.
fn check_key_matches(
    kind: PrincipalKind,
    der: &CertificateDer<'_>,
    key: &KeyPair,
) -> Result<(), IdentityError> {
    use x509_parser::prelude::{FromDer, X509Certificate};
    let parse_error = IdentityError::BadBundle("cannot parse a certificate");
    let Ok((_, certificate)) = X509Certificate::from_der(der) else { return Err(parse_error) };
    let is_other_key =
        certificate.public_key().subject_public_key.data.as_ref() != key.public_key_raw();
    if is_other_key {
        return Err(IdentityError::OtherKey(kind));
    }
    Ok(())
}
