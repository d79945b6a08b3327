//! The identity of this process: private key, certificate, and the CAs that it trusts.
//!
//! On disk it is two files, `ca.pem` and `identity.pem`; the latter holds certificate and key
//! together, so that a renewal replaces both in one rename.

use super::authority::generate_key;
use super::trust::to_pem;
use super::{CertificateInfo, IdentityError, Trust};
use crate::files;
use crate::limits::PEM_FILE_BYTES_MAX;
use crate::tls::{self, SshTunnel};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use zeroize::Zeroizing;

/// The name of the file with the CA certificates, in an identity directory.
pub const TRUST_FILE: &str = "ca.pem";
/// The name of the file with the certificate and key, in an identity directory.
pub const IDENTITY_FILE: &str = "identity.pem";

/// A private key and its certificate signing request (CSR), before the certificate is issued.
pub struct KeyWithCsr {
    key: KeyPair,
    /// The CSR in DER.
    csr_der: Vec<u8>,
}

impl KeyWithCsr {
    /// Generates a key and its CSR.
    ///
    /// # Errors
    /// If the key or the CSR cannot be generated.
    pub fn new() -> Result<KeyWithCsr, IdentityError> {
        KeyWithCsr::from_key(generate_key()?)
    }

    /// Loads a key that [`Self::save`] has written, and creates a new CSR for it.
    ///
    /// # Errors
    /// If the file cannot be read, or others may read it.
    pub fn load(path: &Path) -> Result<KeyWithCsr, IdentityError> {
        let pem = Zeroizing::new(files::read_private(path, PEM_FILE_BYTES_MAX)?);
        KeyWithCsr::from_key(KeyPair::from_pem(&pem).map_err(IdentityError::ReadKey)?)
    }

    /// Saves the key, so that a request whose response was lost can be retried with the same key.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, path: &Path) -> Result<(), IdentityError> {
        let pem = Zeroizing::new(self.key.serialize_pem());
        Ok(files::write_durably(path, pem.as_bytes(), files::PRIVATE_MODE)?)
    }

    fn from_key(key: KeyPair) -> Result<KeyWithCsr, IdentityError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        let csr = params.serialize_request(&key).map_err(IdentityError::WriteRequest)?;
        Ok(KeyWithCsr { csr_der: csr.der().to_vec(), key })
    }

    /// The CSR in DER. It has no subject or host names, since the issuer chooses them.
    #[must_use]
    pub fn der(&self) -> &[u8] {
        &self.csr_der
    }

    /// Builds the identity from this key and `certificate`, which is in DER and was issued for this
    /// key.
    ///
    /// # Errors
    /// If the certificate does not match this key, or the CAs did not issue it.
    pub fn into_identity(
        self,
        certificate: &[u8],
        trust: Trust,
    ) -> Result<Identity, IdentityError> {
        let key = PrivateKeyDer::try_from(self.key.serialize_der());
        let key = key.map_err(|_| IdentityError::BadPem("the private key"))?;
        Identity::from_parts(trust, CertificateDer::from(certificate.to_vec()), key)
    }
}

impl fmt::Debug for KeyWithCsr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The type's former name is kept here, since released programs print it.
        f.write_str("KeyRequest(...)")
    }
}

/// The key and certificate with which a principal authenticates. The key always matches the
/// certificate, which one of the trusted CAs issued. The certificate may have expired: see
/// [`CertificateInfo::is_unexpired`].
#[derive(Clone)]
pub struct Identity {
    trust: Trust,
    certificate_info: CertificateInfo,
    certificate: CertificateDer<'static>,
    key: Arc<PrivateKeyDer<'static>>,
    /// The tunnel through which clients reach the cluster. It is not saved in the identity's files.
    /// It is stored here because every client has an identity. The struct of client options cannot
    /// hold it, since a new field would break that struct's public API.
    ssh_tunnel: Option<SshTunnel>,
}

impl Identity {
    pub(super) fn from_parts(
        trust: Trust,
        certificate: CertificateDer<'static>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Identity, IdentityError> {
        let chain = vec![certificate.clone()];
        CertifiedKey::from_der(chain, key.clone_key(), &tls::crypto_provider())
            .map_err(IdentityError::KeyMismatch)?;
        // Verify at the start of the validity period, so that an expired identity still loads.
        let not_before_wall_ms = CertificateInfo::from_der(&certificate)?.not_before_wall_ms;
        let not_before = UnixTime::since_unix_epoch(Duration::from_millis(not_before_wall_ms));
        let certificate_info = trust.verify_client(&certificate, not_before)?;
        Ok(Identity { trust, certificate_info, certificate, key: Arc::new(key), ssh_tunnel: None })
    }

    /// Loads an identity from a directory.
    ///
    /// # Errors
    /// If a file is missing or corrupt, others can access the file with the key, or the files do
    /// not match.
    pub fn load(directory: &Path) -> Result<Identity, IdentityError> {
        Identity::load_files(&directory.join(TRUST_FILE), &directory.join(IDENTITY_FILE))
    }

    /// Loads an identity from its two files.
    ///
    /// # Errors
    /// As [`Identity::load`].
    pub fn load_files(trust_path: &Path, identity_path: &Path) -> Result<Identity, IdentityError> {
        let trust = Trust::from_pem(&files::read_text(trust_path, PEM_FILE_BYTES_MAX)?)?;
        let identity_pem = Zeroizing::new(files::read_private(identity_path, PEM_FILE_BYTES_MAX)?);
        let certificate = CertificateDer::from_pem_slice(identity_pem.as_bytes())
            .map_err(|_| IdentityError::BadPem("the certificate"))?;
        let key = PrivateKeyDer::from_pem_slice(identity_pem.as_bytes())
            .map_err(|_| IdentityError::BadPem("the private key"))?;
        Identity::from_parts(trust, certificate, key)
    }

    /// Writes the identity into a private directory.
    ///
    /// # Errors
    /// If the directory is accessible to others, or a write fails.
    pub fn save(&self, directory: &Path) -> Result<(), IdentityError> {
        files::ensure_private_directory(directory)?;
        let trust_pem = self.trust.to_pem();
        files::write_durably(
            &directory.join(TRUST_FILE),
            trust_pem.as_bytes(),
            files::PUBLIC_MODE,
        )?;
        let mut identity_pem = Zeroizing::new(to_pem("CERTIFICATE", &self.certificate));
        let key_pem = Zeroizing::new(to_pem("PRIVATE KEY", self.key.secret_der()));
        identity_pem.push_str(&key_pem);
        files::write_durably(
            &directory.join(IDENTITY_FILE),
            identity_pem.as_bytes(),
            files::PRIVATE_MODE,
        )?;
        Ok(())
    }

    /// The principal and validity period in this identity's certificate.
    #[must_use]
    pub fn certificate_info(&self) -> &CertificateInfo {
        &self.certificate_info
    }

    /// The trusted CAs.
    #[must_use]
    pub fn trust(&self) -> &Trust {
        &self.trust
    }

    /// Makes clients with this identity reach their cluster through a tunnel, or directly.
    #[must_use]
    pub fn with_ssh_tunnel(self, ssh_tunnel: Option<SshTunnel>) -> Identity {
        Identity { ssh_tunnel, ..self }
    }

    /// The tunnel through which clients with this identity reach their cluster, if they need one.
    #[must_use]
    pub fn ssh_tunnel(&self) -> Option<&SshTunnel> {
        self.ssh_tunnel.as_ref()
    }

    pub(crate) fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    pub(crate) fn key(&self) -> PrivateKeyDer<'static> {
        self.key.clone_key()
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({} of {:?})", self.certificate_info.principal, self.trust)
    }
}
