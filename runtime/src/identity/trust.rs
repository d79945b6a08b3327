//! The trust anchors of a cluster: the certificates of its three CAs, and their fingerprint. There
//! is one CA for each kind of principal: coordinators, nodes and users. The three certificates
//! together are the "CA bundle", which is unrelated to code bundles.

use super::IdentityError;
use super::peer::{self, CertificateInfo, PeerError, PrincipalKind, URI_PREFIX};
use super::token::decode_hex;
use crate::tls;
use data_encoding::HEXLOWER;
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use x509_parser::prelude::{FromDer, X509Certificate};
use yard_common::id::ClusterId;

pub(super) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// SHA-256 of the certificates of a cluster's CAs. Displays as 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fingerprint([u8; 32]);

impl Fingerprint {
    pub(super) fn of_bytes(bytes: &[u8]) -> Fingerprint {
        Fingerprint(sha256(bytes))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({self})")
    }
}

impl FromStr for Fingerprint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Fingerprint, &'static str> {
        decode_hex(text).map(Fingerprint).ok_or("not 64 lowercase hexadecimal digits")
    }
}

/// The certificates of the CAs of one cluster, against which all other certificates are verified.
#[derive(Clone)]
pub struct Trust {
    cluster: ClusterId,
    /// This array and the next two are in the order of [`PrincipalKind::ALL`].
    certificates: [CertificateDer<'static>; 3],
    root_stores: [Arc<RootCertStore>; 3],
    client_verifiers: [Arc<dyn ClientCertVerifier>; 3],
}

impl Trust {
    /// Builds the trust anchors from one CA certificate per principal kind, in any order.
    ///
    /// # Errors
    /// If there is not exactly one CA certificate per kind, or they belong to different clusters.
    pub fn from_certificates(
        ca_certificates: &[CertificateDer<'_>],
    ) -> Result<Trust, IdentityError> {
        if ca_certificates.len() != PrincipalKind::ALL.len() {
            return Err(IdentityError::BadBundle("expected three certificates"));
        }
        let mut certificates_by_kind: [Option<CertificateDer<'static>>; 3] = [None, None, None];
        let mut clusters = Vec::new();
        for der in ca_certificates {
            let (cluster, kind) = parse_authority_certificate(der)?;
            clusters.push(cluster);
            certificates_by_kind[kind as usize] = Some(der.clone().into_owned());
        }
        if clusters.iter().any(|cluster| *cluster != clusters[0]) {
            return Err(IdentityError::BadBundle("the certificates belong to different clusters"));
        }
        let [Some(coordinator_ca), Some(node_ca), Some(user_ca)] = certificates_by_kind else {
            return Err(IdentityError::BadBundle("the user, node or coordinator CA is missing"));
        };
        let certificates = [coordinator_ca, node_ca, user_ca];
        let root_stores = [
            root_store(&certificates[0])?,
            root_store(&certificates[1])?,
            root_store(&certificates[2])?,
        ];
        let client_verifiers = [
            client_verifier(&root_stores[0])?,
            client_verifier(&root_stores[1])?,
            client_verifier(&root_stores[2])?,
        ];
        Ok(Trust { cluster: clusters[0], certificates, root_stores, client_verifiers })
    }

    /// Reads a CA bundle: three certificates in PEM.
    ///
    /// # Errors
    /// If the text is not valid PEM, or not a valid CA bundle.
    pub fn from_pem(text: &str) -> Result<Trust, IdentityError> {
        let pem_error = |_| IdentityError::BadPem("the CA bundle");
        // Read up to one certificate more than expected, so that a longer bundle is rejected.
        let certificates: Result<Vec<CertificateDer<'_>>, _> =
            CertificateDer::pem_slice_iter(text.as_bytes())
                .take(PrincipalKind::ALL.len() + 1)
                .collect();
        Trust::from_certificates(&certificates.map_err(pem_error)?)
    }

    /// The CA bundle in PEM.
    #[must_use]
    pub fn to_pem(&self) -> String {
        self.certificates.iter().map(|der| to_pem("CERTIFICATE", der)).collect()
    }

    /// The cluster that the CAs belong to.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The fingerprint by which tokens identify these CAs.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        // DER encodes its own length, so different bundles never concatenate to the same bytes.
        let mut bundle_der = Vec::new();
        for der in &self.certificates {
            bundle_der.extend_from_slice(der);
        }
        Fingerprint::of_bytes(&bundle_der)
    }

    /// The certificates of the CAs, in the order of [`PrincipalKind::ALL`].
    #[must_use]
    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
    }

    /// Verifies a client certificate, and returns its identity. The CA of its kind must have issued
    /// it for client authentication, and it must not have expired at `now`.
    ///
    /// # Errors
    /// If the certificate is malformed, belongs to another cluster, or fails these checks.
    pub fn verify_client(
        &self,
        leaf: &CertificateDer<'_>,
        now: UnixTime,
    ) -> Result<CertificateInfo, PeerError> {
        let peer = self.parse_and_check_cluster(leaf)?;
        let verifier = &self.client_verifiers[peer.principal.kind() as usize];
        let effective_now = verification_time(&peer, now);
        // There are no intermediate certificates: the CAs issue directly.
        verifier.verify_client_cert(leaf, &[], effective_now).map_err(|_| PeerError::NotIssued)?;
        Ok(peer)
    }

    /// Verifies a server certificate, and returns its identity. The CA of its kind must have issued
    /// it for server authentication, and it must not have expired at `now`. The host name is not
    /// checked: the URI names the principal, and addresses change.
    ///
    /// # Errors
    /// If the certificate is malformed, belongs to another cluster, or fails these checks.
    pub fn verify_server(
        &self,
        leaf: &CertificateDer<'_>,
        now: UnixTime,
    ) -> Result<CertificateInfo, PeerError> {
        let peer = self.parse_and_check_cluster(leaf)?;
        let parsed_leaf = ParsedCertificate::try_from(leaf).map_err(|_| PeerError::Unreadable)?;
        let roots = &self.root_stores[peer.principal.kind() as usize];
        let algorithms = tls::crypto_provider().signature_verification_algorithms.all;
        let effective_now = verification_time(&peer, now);
        verify_server_cert_signed_by_trust_anchor(
            &parsed_leaf,
            roots,
            &[],
            effective_now,
            algorithms,
        )
        .map_err(|_| PeerError::NotIssued)?;
        Ok(peer)
    }

    /// Parses a certificate, and checks that it names this cluster.
    fn parse_and_check_cluster(
        &self,
        leaf: &CertificateDer<'_>,
    ) -> Result<CertificateInfo, PeerError> {
        let peer = CertificateInfo::from_der(leaf)?;
        if peer.cluster != self.cluster {
            return Err(PeerError::OtherCluster);
        }
        Ok(peer)
    }
}

/// The time at which to verify a certificate: `now`, but no earlier than the start of its validity.
/// A certificate that is not valid yet means that the issuer's clock was ahead or the local clock
/// is behind. It is still authentic, so only its expiry is enforced. Otherwise a time server that
/// was wrong for an hour would lock out every principal that renewed during that hour.
fn verification_time(peer: &CertificateInfo, now: UnixTime) -> UnixTime {
    now.max(UnixTime::since_unix_epoch(Duration::from_millis(peer.not_before_wall_ms)))
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Trust({}, {})", self.cluster, self.fingerprint())
    }
}

/// The URI that names a CA in its certificate. It never parses as the URI of a principal.
pub(super) fn authority_uri(cluster: ClusterId, kind: PrincipalKind) -> String {
    format!("{URI_PREFIX}{cluster}/ca/{kind}")
}

/// Returns the cluster and the principal kind that a CA certificate names.
fn parse_authority_certificate(der: &[u8]) -> Result<(ClusterId, PrincipalKind), IdentityError> {
    let parse_error = IdentityError::BadBundle("cannot parse a certificate");
    let Ok((trailing_bytes, certificate)) = X509Certificate::from_der(der) else {
        return Err(parse_error);
    };
    if !trailing_bytes.is_empty() || !certificate.is_ca() {
        return Err(IdentityError::BadBundle("a certificate is not a CA certificate"));
    }
    let cluster_and_kind = peer::subject_uri(&certificate).and_then(|uri| {
        let (cluster, kind) = uri.strip_prefix(URI_PREFIX)?.split_once("/ca/")?;
        Some((cluster.parse().ok()?, PrincipalKind::from_name(kind)?))
    });
    cluster_and_kind
        .ok_or(IdentityError::BadBundle("a certificate does not name its cluster and kind"))
}

fn root_store(der: &CertificateDer<'static>) -> Result<Arc<RootCertStore>, IdentityError> {
    let mut roots = RootCertStore::empty();
    let root_error = |_| IdentityError::BadBundle("a certificate cannot be used as a root");
    roots.add(der.clone()).map_err(root_error)?;
    Ok(Arc::new(roots))
}

fn client_verifier(
    roots: &Arc<RootCertStore>,
) -> Result<Arc<dyn ClientCertVerifier>, IdentityError> {
    let builder =
        WebPkiClientVerifier::builder_with_provider(roots.clone(), tls::crypto_provider());
    builder.build().map_err(|_| IdentityError::BadBundle("a certificate cannot be used as a root"))
}

/// Encodes `der` as PEM (RFC 7468).
pub(super) fn to_pem(label: &str, der: &[u8]) -> String {
    let base64 = data_encoding::BASE64.encode(der);
    let mut text = format!("-----BEGIN {label}-----\n");
    for line in base64.as_bytes().chunks(64) {
        text.push_str(std::str::from_utf8(line).expect("base64 is ASCII"));
        text.push('\n');
    }
    text + &format!("-----END {label}-----\n")
}
