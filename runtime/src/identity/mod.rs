//! Identities: certificate authorities, certificates, and the tokens for obtaining a first
//! certificate.
//!
//! A principal is a party that authenticates with a certificate. A cluster has one CA for each kind
//! of principal: coordinators ("members"), nodes and users ([`PrincipalKind`]). A certificate names
//! its principal by a URI, `yard://<cluster>/member|node|user/<id>`, and is trusted only if the CA
//! of that kind issued it. So a certificate from the user CA never grants a coordinator's access,
//! whatever it contains.
//!
//! - An [`Identity`] is a private key with its certificate.
//! - A [`KeyWithCsr`] is a private key with its certificate signing request.
//! - A [`CertificateInfo`] is the information in a certificate, such as its principal.
//! - A [`Trust`] is the CA certificates of a cluster.
//!
//! Invariants: the issuer chooses the names in a certificate, and never takes them from a signing
//! request; a principal's private key is generated where it is used and stays there, except in a
//! [`Credential`]; `Debug` output shows neither keys nor secrets.

mod authority;
mod credential;
mod peer;
mod store;
mod token;
mod trust;

#[cfg(test)]
mod tests;

pub use authority::{Authority, CERTIFICATE_LIFETIME_MS, IssuedCertificate, csr_key_sha256};
pub use credential::{CREDENTIAL_LIFETIME_RANGE_MS, Credential};
pub use peer::{CertificateInfo, PeerError, Principal, PrincipalKind};
pub use store::{IDENTITY_FILE, Identity, KeyWithCsr, TRUST_FILE};
pub use token::{Token, TokenError, TokenKind, TokenSecret};
pub use trust::{Fingerprint, Trust};

use crate::files::FileError;

/// A failed operation on certificates or keys. The variant names are a released API; in them,
/// `Request` means a certificate signing request (CSR).
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file could not be read or written.
    #[error("cannot access an identity file")]
    File(#[from] FileError),
    /// Key generation failed.
    #[error("cannot generate a key")]
    MakeKey(#[source] rcgen::Error),
    /// The key cannot be read.
    #[error("cannot read the private key")]
    ReadKey(#[source] rcgen::Error),
    /// A certificate of a CA cannot be read.
    #[error("cannot read the certificate of the {0} CA")]
    ReadAuthority(PrincipalKind, #[source] rcgen::Error),
    /// The CSR could not be created.
    #[error("cannot create the certificate signing request")]
    WriteRequest(#[source] rcgen::Error),
    /// The CSR is too large. The number is its size in bytes.
    #[error("the certificate signing request has {0} bytes, and the limit is {limit}",
        limit = yard_common::limits::CSR_BYTES_MAX)]
    LargeRequest(usize),
    /// The CSR is malformed, or is not signed by its key.
    #[error("the certificate signing request is not valid")]
    ReadRequest(#[source] rcgen::Error),
    /// The key in the CSR has an unsupported type. Despite the variant's name, that type may be a
    /// strong one.
    #[error("the key in the request is neither ECDSA P-256 nor Ed25519")]
    WeakKey,
    /// A server name is not a valid DNS name.
    #[error("{0:?} is not a valid DNS name")]
    BadName(String, #[source] rcgen::Error),
    /// Signing failed.
    #[error("cannot sign the certificate")]
    Sign(#[source] rcgen::Error),
    /// The text is not a credential, or a part of it is missing.
    #[error("the text is not a complete credential from `yard user credential`")]
    BadCredential,
    /// A text is not valid PEM. The string names its expected content, such as "the private key".
    #[error("{0} is not valid PEM")]
    BadPem(&'static str),
    /// The CA bundle (the list of a cluster's CA certificates, unrelated to code bundles) is
    /// invalid. It must have exactly one CA per principal kind, all of one cluster.
    #[error("the CA bundle is not valid: {0}")]
    BadBundle(&'static str),
    /// The CA bundle does not have the expected fingerprint.
    #[error(
        "the CA has fingerprint {found}, not {expected}: this is another cluster, or the \
         connection was intercepted; ask for a new token"
    )]
    Fingerprint {
        /// The fingerprint of the received bundle.
        found: Fingerprint,
        /// The fingerprint in the token.
        expected: Fingerprint,
    },
    /// The certificate is rejected, for the reason in the [`PeerError`].
    #[error("the certificate is not valid")]
    Peer(#[from] PeerError),
    /// The directory already has CAs. The path is one of their key files.
    #[error("{} exists, and every certificate of its cluster depends on it; to replace it, \
         remove the directory manually", .0.display())]
    Exists(std::path::PathBuf),
    /// A key of a CA does not belong to its certificate.
    #[error("the key of the {0} CA does not match its certificate")]
    OtherKey(PrincipalKind),
    /// The private key does not match the certificate.
    #[error("the private key does not match the certificate")]
    KeyMismatch(#[source] rustls::Error),
}
