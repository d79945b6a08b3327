//! Certificate verifiers for both sides of a handshake.
//!
//! These verify only the certificate chain. Whether the peer is the expected principal is checked
//! right after the handshake, before any application data is sent.

use super::crypto_provider;
use crate::identity::{Fingerprint, PeerError, Trust};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use std::sync::{Arc, OnceLock};

fn certificate_error(error: PeerError) -> Error {
    Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(error))))
}

/// The error for a TLS 1.2 signature check. TLS 1.2 is not enabled, so rustls never requests one.
fn tls12_unsupported_error() -> Error {
    Error::General("TLS 1.2 is not supported".into())
}

fn check_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let algorithms = &crypto_provider().signature_verification_algorithms;
    verify_tls13_signature(message, certificate, signature, algorithms)
}

/// Defines the methods for handshake signatures, which are the same in every verifier.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _certificate: &CertificateDer<'_>,
            _signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(tls12_unsupported_error())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            check_signature(message, certificate, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            crypto_provider().signature_verification_algorithms.supported_schemes()
        }
    };
}

/// Verifies clients: coordinators, nodes and users, each against the CA of its kind.
#[derive(Debug)]
pub(super) struct ClusterClientVerifier {
    pub(super) trust: Trust,
    /// Whether a client may connect without a certificate, to join, log in or download the `yard`
    /// program.
    pub(super) allows_unauthenticated: bool,
}

impl ClientCertVerifier for ClusterClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        !self.allows_unauthenticated
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.trust.verify_client(leaf, now).map_err(certificate_error)?;
        Ok(ClientCertVerified::assertion())
    }

    signature_methods!();
}

/// Verifies servers against the known CAs of a cluster.
#[derive(Debug)]
pub(super) struct ClusterServerVerifier {
    pub(super) trust: Trust,
}

impl ServerCertVerifier for ClusterServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.trust.verify_server(leaf, now).map_err(certificate_error)?;
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}

/// Verifies a server for a client that does not have the cluster's CAs, but only their combined
/// fingerprint. The server sends the CA certificates after its own certificate. The client trusts
/// them if they have that fingerprint.
#[derive(Debug)]
pub(super) struct PinnedServerVerifier {
    pub(super) fingerprint: Fingerprint,
    /// The CAs of the first server that passed verification.
    pub(super) pinned_trust: Arc<OnceLock<Trust>>,
}

impl ServerCertVerifier for PinnedServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let unknown_issuer_error = Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let Ok(trust) = Trust::from_certificates(intermediates) else {
            return Err(unknown_issuer_error);
        };
        if trust.fingerprint() != self.fingerprint {
            let found = trust.fingerprint();
            let expected = self.fingerprint;
            let mismatch_error = crate::identity::IdentityError::Fingerprint { found, expected };
            let mismatch_error = OtherError(Arc::new(mismatch_error));
            return Err(Error::InvalidCertificate(CertificateError::Other(mismatch_error)));
        }
        trust.verify_server(leaf, now).map_err(certificate_error)?;
        // `set` fails if an earlier handshake has pinned the CAs. They have the same fingerprint,
        // so the error can be ignored.
        let _ = self.pinned_trust.set(trust);
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}
