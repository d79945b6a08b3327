//! The identity in a certificate: principal, cluster, serial number and validity period.

use super::authority::{BACKDATING_MS, CREDENTIAL_SERIAL_BYTES};
use std::fmt;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};
use yard_common::id::{ClusterId, MemberId, NodeId, PrincipalId};
use yard_common::limits::CERTIFICATE_SERIAL_BYTES_MAX;

/// The prefix of the URIs that name principals.
pub(super) const URI_PREFIX: &str = "yard://";

/// A kind of principal, with a CA of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PrincipalKind {
    /// Coordinators.
    Member,
    /// The agents of nodes.
    Node,
    /// Users.
    User,
}

impl PrincipalKind {
    /// Every kind, in the order in which a cluster's CA certificates are listed.
    pub const ALL: [PrincipalKind; 3] =
        [PrincipalKind::Member, PrincipalKind::Node, PrincipalKind::User];

    /// The name of the kind in URIs and file names.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            PrincipalKind::Member => "member",
            PrincipalKind::Node => "node",
            PrincipalKind::User => "user",
        }
    }

    /// Parses the name that [`PrincipalKind::name`] returns.
    #[must_use]
    pub fn from_name(name: &str) -> Option<PrincipalKind> {
        PrincipalKind::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

impl fmt::Display for PrincipalKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A party that authenticates with a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Principal {
    /// A coordinator.
    Member(MemberId),
    /// The agent of a node.
    Node(NodeId),
    /// A user.
    User(PrincipalId),
}

impl Principal {
    /// The kind of the principal.
    #[must_use]
    pub fn kind(self) -> PrincipalKind {
        match self {
            Principal::Member(_) => PrincipalKind::Member,
            Principal::Node(_) => PrincipalKind::Node,
            Principal::User(_) => PrincipalKind::User,
        }
    }

    /// The numeric id, which is unique within the kind.
    #[must_use]
    pub fn numeric_id(self) -> u64 {
        match self {
            Principal::Member(id) => id.0,
            Principal::Node(id) => u64::from(id.0),
            Principal::User(id) => u64::from(id.0),
        }
    }

    /// The URI that names the principal in a certificate.
    #[must_use]
    pub fn uri(self, cluster: ClusterId) -> String {
        format!("{URI_PREFIX}{cluster}/{self}")
    }

    /// Parses a URI. Accepts only the canonical form that [`Principal::uri`] writes.
    #[must_use]
    pub fn from_uri(uri: &str) -> Option<(ClusterId, Principal)> {
        let mut parts = uri.strip_prefix(URI_PREFIX)?.split('/');
        let cluster: ClusterId = parts.next()?.parse().ok()?;
        let kind = PrincipalKind::from_name(parts.next()?)?;
        let id_text = parts.next()?;
        let id: u64 = id_text.parse().ok()?;
        let id_u32 = u32::try_from(id);
        let principal = match kind {
            PrincipalKind::Member => Principal::Member(MemberId(id)),
            PrincipalKind::Node => Principal::Node(NodeId(id_u32.ok()?)),
            PrincipalKind::User => Principal::User(PrincipalId(id_u32.ok()?)),
        };
        // Reject non-canonical numbers such as `007` and `+7`.
        (principal.uri(cluster) == uri).then_some((cluster, principal))
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind(), self.numeric_id())
    }
}

/// The identity in a certificate, which may be a peer's or this process's own. The identity can be
/// trusted only if the certificate was verified. `crate::tls` verifies the certificates of all its
/// connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The subject of the certificate.
    pub principal: Principal,
    /// The cluster that the principal belongs to.
    pub cluster: ClusterId,
    /// Serial number of the certificate, for revocation.
    pub serial: Vec<u8>,
    /// The start of the validity period, as Unix time in milliseconds.
    pub not_before_wall_ms: u64,
    /// The expiry, as Unix time in milliseconds.
    pub not_after_wall_ms: u64,
}

/// Why a certificate is rejected.
// Do not rename the variants: their names are part of the released SDK.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// The data is not an X.509 certificate.
    #[error("the certificate cannot be parsed")]
    Unreadable,
    /// The certificate names no principal, or more than one.
    #[error("the certificate does not name exactly one principal of a cluster")]
    NoPrincipal,
    /// The serial number is too long.
    #[error("the certificate's serial number is too long")]
    LongSerial,
    /// The certificate belongs to another cluster.
    #[error("the certificate belongs to another cluster")]
    OtherCluster,
    /// The CA of the principal's kind did not issue the certificate for this use, or the
    /// certificate has expired.
    #[error(
        "the certificate has expired, is not valid yet, or was not issued for this use by \
         the cluster's CA"
    )]
    NotIssued,
}

impl CertificateInfo {
    /// Parses a certificate without verifying it. The TLS handshake does the verification.
    ///
    /// # Errors
    /// If the certificate is malformed, does not name exactly one principal, or has a serial number
    /// that is too long.
    pub fn from_der(der: &[u8]) -> Result<CertificateInfo, PeerError> {
        let (trailing_bytes, certificate) =
            X509Certificate::from_der(der).map_err(|_| PeerError::Unreadable)?;
        if !trailing_bytes.is_empty() {
            return Err(PeerError::Unreadable);
        }
        let uri = subject_uri(&certificate).ok_or(PeerError::NoPrincipal)?;
        let (cluster, principal) = Principal::from_uri(uri).ok_or(PeerError::NoPrincipal)?;
        let serial = certificate.tbs_certificate.serial.to_bytes_be();
        if serial.len() > CERTIFICATE_SERIAL_BYTES_MAX {
            return Err(PeerError::LongSerial);
        }
        let validity = certificate.validity();
        let to_wall_ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000);
        Ok(CertificateInfo {
            principal,
            cluster,
            serial,
            not_before_wall_ms: to_wall_ms(validity.not_before.timestamp()),
            not_after_wall_ms: to_wall_ms(validity.not_after.timestamp()),
        })
    }

    /// When the certificate was issued, as Unix time in milliseconds, rounded down to a second.
    #[must_use]
    pub fn issued_wall_ms(&self) -> u64 {
        // The validity period starts before the time of issue, for machines whose clocks are
        // behind.
        self.not_before_wall_ms.saturating_add(BACKDATING_MS)
    }

    /// Whether the owner of this certificate may use it to get a new one. The owner of a
    /// [`super::Credential`] may not: a renewal would evade both its expiry and its revocation.
    #[must_use]
    pub fn is_renewable(&self) -> bool {
        // The CA marks a non-renewable certificate by the length of its serial number.
        self.serial.len() != CREDENTIAL_SERIAL_BYTES
    }

    /// Whether the certificate has not expired. Connections outlive certificates, so servers check
    /// this on every request.
    #[must_use]
    pub fn is_unexpired(&self, now_wall_ms: u64) -> bool {
        now_wall_ms < self.not_after_wall_ms
    }

    /// Whether `now_wall_ms` is within the validity period. The signature is not checked.
    #[must_use]
    pub fn is_valid(&self, now_wall_ms: u64) -> bool {
        self.not_before_wall_ms <= now_wall_ms && self.is_unexpired(now_wall_ms)
    }

    /// Whether this certificate may replace `old`. It may not in either of two cases:
    /// - It is not valid now, while `old` is. The issuer's clock was probably ahead.
    /// - It expires before `old`. The issuer's clock was behind, so the certificate may turn out to
    ///   have expired once all clocks are correct.
    #[must_use]
    pub fn may_replace(&self, old: &CertificateInfo, now_wall_ms: u64) -> bool {
        self.not_after_wall_ms >= old.not_after_wall_ms
            && (self.is_valid(now_wall_ms) || !old.is_valid(now_wall_ms))
    }

    /// Whether the certificate's owner should request a renewal now. `random` is the jitter input
    /// of [`CertificateInfo::renew_at_wall_ms`]. A certificate that is not valid yet needs no
    /// renewal: peers accept it, and the local clock may be wrong.
    #[must_use]
    pub fn should_request_renewal(&self, now_wall_ms: u64, random: u64) -> bool {
        self.renew_at_wall_ms(random) <= now_wall_ms
    }

    /// Whether a coordinator, which has the CA keys, should reissue its own certificate now. Unlike
    /// [`CertificateInfo::should_request_renewal`], this is also true whenever the certificate is
    /// not valid by the local clock.
    #[must_use]
    pub fn should_reissue(&self, now_wall_ms: u64, random: u64) -> bool {
        self.should_request_renewal(now_wall_ms, random) || !self.is_valid(now_wall_ms)
    }

    /// When to renew: after two thirds of the validity period, counted from its backdated start.
    /// `random` adds up to a tenth of the period as jitter, so that nodes that joined together do
    /// not renew together.
    #[must_use]
    pub fn renew_at_wall_ms(&self, random: u64) -> u64 {
        let lifetime_ms = self.not_after_wall_ms.saturating_sub(self.not_before_wall_ms);
        // The upper 64 bits of the product scale `random` to the range of the jitter.
        let jitter_ms = (u128::from(lifetime_ms / 10) * u128::from(random)) >> 64;
        self.not_before_wall_ms + lifetime_ms / 3 * 2 + u64::try_from(jitter_ms).unwrap_or(0)
    }
}

/// The URI among the subject alternative names, if there is exactly one.
pub(super) fn subject_uri<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a str> {
    let names = certificate.subject_alternative_name().ok()??;
    let mut uris = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => Some(*uri),
        _ => None,
    });
    let uri = uris.next()?;
    uris.next().is_none().then_some(uri)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "0123456789abcdef0011223344556677";

    #[test]
    fn a_principal_has_one_uri() {
        let cluster: ClusterId = CLUSTER.parse().unwrap();
        for principal in [
            Principal::Member(MemberId(u64::MAX)),
            Principal::Node(NodeId(0)),
            Principal::User(PrincipalId(7)),
        ] {
            let uri = principal.uri(cluster);
            assert_eq!(Principal::from_uri(&uri), Some((cluster, principal)), "{uri}");
        }
    }

    #[test]
    fn malformed_uris_are_rejected() {
        for malformed_uri in [
            "",
            "yard://",
            "yard://x/member/1",
            &format!("yard://{CLUSTER}/member/01"),
            &format!("yard://{CLUSTER}/member/+1"),
            &format!("yard://{CLUSTER}/member/1/"),
            &format!("yard://{CLUSTER}/root/1"),
            &format!("yard://{CLUSTER}/node/4294967296"),
            &format!("YARD://{CLUSTER}/node/1"),
            &format!("spiffe://{CLUSTER}/node/1"),
        ] {
            assert_eq!(Principal::from_uri(malformed_uri), None, "{malformed_uri}");
        }
    }

    #[test]
    fn renewal_and_replacement_depend_on_the_validity_period() {
        let current_certificate = CertificateInfo {
            principal: Principal::User(PrincipalId(1)),
            cluster: CLUSTER.parse().unwrap(),
            serial: vec![1],
            not_before_wall_ms: 3_000,
            not_after_wall_ms: 33_000,
        };
        assert_eq!(current_certificate.renew_at_wall_ms(0), 23_000);
        assert_eq!(current_certificate.renew_at_wall_ms(u64::MAX), 25_999);
        assert!(
            current_certificate.is_unexpired(32_999) && !current_certificate.is_unexpired(33_000)
        );
        let future_certificate = CertificateInfo {
            not_before_wall_ms: 40_000,
            not_after_wall_ms: 90_000,
            ..current_certificate.clone()
        };
        assert!(
            !future_certificate.may_replace(&current_certificate, 32_000),
            "a valid certificate is kept"
        );
        assert!(
            future_certificate.may_replace(&current_certificate, 33_000)
                && future_certificate.may_replace(&current_certificate, 40_000)
        );
        assert!(
            !current_certificate.may_replace(&future_certificate, 32_000),
            "the local clock may be behind"
        );
        assert!(
            !future_certificate.should_request_renewal(32_000, 0)
                && future_certificate.should_reissue(32_000, 0)
        );
        assert!(
            !current_certificate.should_reissue(22_999, 0)
                && current_certificate.should_request_renewal(23_000, 0)
        );
    }

    #[test]
    fn garbage_is_not_a_certificate() {
        for garbage in [&b""[..], b"\x30", b"\x30\x82\xff\xff", &[0xff; 300]] {
            assert_eq!(CertificateInfo::from_der(garbage), Err(PeerError::Unreadable));
        }
    }
}
