//! Tests of CAs, certificates and identities, including the inputs that must be rejected.

use super::*;
use rustls::pki_types::{CertificateDer, UnixTime};
use std::time::Duration;
use yard_common::id::{ClusterId, MemberId, NodeId, PrincipalId};

const NOW_WALL_MS: u64 = 1_800_000_000_000;
const SHORT_LIFETIME_MS: u64 = 60_000;
const NODE: Principal = Principal::Node(NodeId(7));
const COORDINATOR: Principal = Principal::Member(MemberId(1));
const USER: Principal = Principal::User(PrincipalId(3));

fn cluster_id(number: u128) -> ClusterId {
    ClusterId::from_u128(number)
}

fn new_authority() -> Authority {
    Authority::create(cluster_id(1), NOW_WALL_MS).unwrap()
}

fn unix_time(wall_ms: u64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(wall_ms))
}

fn issue_certificate(authority: &Authority, principal: Principal) -> CertificateDer<'static> {
    let key_with_csr = KeyWithCsr::new().unwrap();
    let issued =
        authority.issue(key_with_csr.der(), principal, &[], NOW_WALL_MS, CERTIFICATE_LIFETIME_MS);
    CertificateDer::from(issued.unwrap().certificate)
}

#[test]
fn the_issuer_chooses_the_contents_of_a_certificate() {
    let authority = new_authority();
    let key_with_csr = KeyWithCsr::new().unwrap();
    let server_names = ["node7.example.org".to_string(), "10.0.0.7".into(), "::1".into()];
    let issued = authority
        .issue(key_with_csr.der(), NODE, &server_names, NOW_WALL_MS, SHORT_LIFETIME_MS)
        .unwrap();
    let issued_info = &issued.info;
    assert_eq!(issued_info.principal, NODE);
    assert_eq!(issued_info.cluster, cluster_id(1));
    assert_eq!(issued_info.not_after_wall_ms, NOW_WALL_MS + SHORT_LIFETIME_MS);
    assert!(issued_info.not_before_wall_ms < NOW_WALL_MS, "the certificate is backdated");
    assert_eq!(issued_info.serial.len(), 16, "the serial number has 16 bytes");
    let identity =
        key_with_csr.into_identity(&issued.certificate, authority.trust().clone()).unwrap();
    assert_eq!(identity.certificate_info(), issued_info);
}

#[test]
fn a_csr_cannot_choose_its_names() {
    // This CSR requests an admin's DNS name, a coordinator's URI and the CA flag.
    let key = rcgen::KeyPair::generate().unwrap();
    let mut csr_params = rcgen::CertificateParams::new(vec!["admin.example.org".into()]).unwrap();
    let uri = COORDINATOR.uri(cluster_id(1)).try_into().unwrap();
    csr_params.subject_alt_names.push(rcgen::SanType::URI(uri));
    csr_params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let csr = csr_params.serialize_request(&key).unwrap();
    let authority = new_authority();
    let issued = authority.issue(csr.der(), USER, &[], NOW_WALL_MS, SHORT_LIFETIME_MS).unwrap();
    let issued_info = &issued.info;
    assert_eq!(issued_info.principal, USER);
    let certificate_text = String::from_utf8_lossy(&issued.certificate).into_owned();
    assert!(
        !certificate_text.contains("admin.example.org") && !certificate_text.contains("/member/")
    );
    let leaf = CertificateDer::from(issued.certificate);
    assert!(authority.trust().verify_client(&leaf, unix_time(NOW_WALL_MS)).is_ok());
    // A user certificate is not valid for a server. `NotIssued` also stands for such a wrong use.
    assert_eq!(
        authority.trust().verify_server(&leaf, unix_time(NOW_WALL_MS)),
        Err(PeerError::NotIssued)
    );
}

#[test]
fn an_invalid_csr_is_refused() {
    let authority = new_authority();
    let issue_error =
        |csr: &[u8]| authority.issue(csr, USER, &[], NOW_WALL_MS, SHORT_LIFETIME_MS).unwrap_err();
    // `ReadRequest` means that the CSR is malformed, or is not signed by its key.
    assert!(matches!(issue_error(b"not a CSR"), IdentityError::ReadRequest(_)));
    // One byte more than the limit of 8 KiB.
    assert!(matches!(issue_error(&[0x30; 8 * 1024 + 1]), IdentityError::LargeRequest(8_193)));
    let mut damaged_csr = KeyWithCsr::new().unwrap().der().to_vec();
    *damaged_csr.last_mut().unwrap() ^= 1;
    assert!(
        matches!(issue_error(&damaged_csr), IdentityError::ReadRequest(_)),
        "not signed by its key"
    );
    // `WeakKey` stands for any unsupported type of key, even a strong one such as P-384.
    let p384_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    let p384_csr = rcgen::CertificateParams::default().serialize_request(&p384_key).unwrap();
    assert!(matches!(issue_error(p384_csr.der()), IdentityError::WeakKey));
    let valid_key_with_csr = KeyWithCsr::new().unwrap();
    let non_ascii_names = ["näme".to_string()];
    let error = authority
        .issue(valid_key_with_csr.der(), NODE, &non_ascii_names, NOW_WALL_MS, SHORT_LIFETIME_MS)
        .unwrap_err();
    assert!(matches!(error, IdentityError::BadName(..)), "{error}");
}

#[test]
fn a_certificate_is_trusted_only_from_its_ca_and_until_it_expires() {
    let authority = new_authority();
    let trust = authority.trust();
    for principal in [COORDINATOR, NODE] {
        let leaf = issue_certificate(&authority, principal);
        assert_eq!(
            trust.verify_client(&leaf, unix_time(NOW_WALL_MS)).unwrap().principal,
            principal
        );
        assert_eq!(
            trust.verify_server(&leaf, unix_time(NOW_WALL_MS)).unwrap().principal,
            principal
        );
        // `NotIssued` is also the error for an expired certificate.
        let after_expiry = unix_time(NOW_WALL_MS + CERTIFICATE_LIFETIME_MS + 1_000);
        assert_eq!(trust.verify_client(&leaf, after_expiry), Err(PeerError::NotIssued));
        assert_eq!(trust.verify_server(&leaf, after_expiry), Err(PeerError::NotIssued));
    }
    let other_cluster_ca = Authority::create(cluster_id(2), NOW_WALL_MS).unwrap();
    let foreign_leaf = issue_certificate(&other_cluster_ca, COORDINATOR);
    assert_eq!(
        trust.verify_client(&foreign_leaf, unix_time(NOW_WALL_MS)),
        Err(PeerError::OtherCluster)
    );
    // A forged CA: the same cluster id, but another key.
    let forged_ca = Authority::create(cluster_id(1), NOW_WALL_MS).unwrap();
    let forged_leaf = issue_certificate(&forged_ca, COORDINATOR);
    assert_eq!(
        trust.verify_client(&forged_leaf, unix_time(NOW_WALL_MS)),
        Err(PeerError::NotIssued)
    );
    assert_eq!(
        trust.verify_server(&forged_leaf, unix_time(NOW_WALL_MS)),
        Err(PeerError::NotIssued)
    );
}

#[test]
fn a_ca_cannot_issue_for_another_principal_kind() {
    // A stolen key of the user CA cannot create coordinator certificates: a certificate names its
    // principal in a URI, and the principal's kind selects the CA that must have signed it.
    let directory = tempfile::tempdir().unwrap();
    let authority = new_authority();
    authority.save(directory.path().join("ca").as_path()).unwrap();
    let key = std::fs::read_to_string(directory.path().join("ca/user-ca.key")).unwrap();
    let key = rcgen::KeyPair::from_pem(&key).unwrap();
    let user_ca = &authority.trust().certificates()[PrincipalKind::User as usize];
    let issuer = rcgen::Issuer::from_ca_cert_der(user_ca, key).unwrap();
    let mut params = rcgen::CertificateParams::default();
    let uri = COORDINATOR.uri(cluster_id(1)).try_into().unwrap();
    params.subject_alt_names.push(rcgen::SanType::URI(uri));
    params.extended_key_usages.push(rcgen::ExtendedKeyUsagePurpose::ClientAuth);
    let thief_key = rcgen::KeyPair::generate().unwrap();
    let leaf = params.signed_by(&thief_key, &issuer).unwrap();
    let result = authority.trust().verify_client(leaf.der(), unix_time(NOW_WALL_MS));
    assert_eq!(result, Err(PeerError::NotIssued));
}

#[test]
fn saved_authorities_load_and_are_never_overwritten() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("ca");
    let created_authority = new_authority();
    created_authority.save(&path).unwrap();
    let loaded_authority = Authority::load(&path).unwrap();
    assert_eq!(loaded_authority.trust().fingerprint(), created_authority.trust().fingerprint());
    let leaf = issue_certificate(&loaded_authority, NODE);
    assert!(created_authority.trust().verify_client(&leaf, unix_time(NOW_WALL_MS)).is_ok());
    assert!(matches!(new_authority().save(&path), Err(IdentityError::Exists(_))));
    // Replace one key with the key of a different CA, so that it no longer matches its certificate.
    let other_path = directory.path().join("other");
    new_authority().save(&other_path).unwrap();
    std::fs::copy(other_path.join("node-ca.key"), path.join("node-ca.key")).unwrap();
    assert!(matches!(Authority::load(&path), Err(IdentityError::OtherKey(PrincipalKind::Node))));
}

#[test]
fn a_ca_bundle_must_have_three_cas_of_one_cluster() {
    let own_authority = new_authority();
    let foreign_authority = Authority::create(cluster_id(2), NOW_WALL_MS).unwrap();
    let trust = own_authority.trust();
    let [coordinator_ca, node_ca, user_ca] = trust.certificates() else { panic!("three CAs") };
    let reordered_trust =
        Trust::from_certificates(&[user_ca.clone(), coordinator_ca.clone(), node_ca.clone()])
            .unwrap();
    assert_eq!(reordered_trust.fingerprint(), trust.fingerprint());
    assert_eq!(Trust::from_pem(&trust.to_pem()).unwrap().fingerprint(), trust.fingerprint());
    let foreign_ca = foreign_authority.trust().certificates()[PrincipalKind::User as usize].clone();
    let leaf = issue_certificate(&own_authority, NODE);
    for invalid_bundle in [
        vec![],
        vec![coordinator_ca.clone(), node_ca.clone()],
        vec![coordinator_ca.clone(), node_ca.clone(), user_ca.clone(), user_ca.clone()],
        vec![coordinator_ca.clone(), coordinator_ca.clone(), node_ca.clone()],
        vec![coordinator_ca.clone(), node_ca.clone(), foreign_ca],
        vec![coordinator_ca.clone(), node_ca.clone(), leaf],
        vec![coordinator_ca.clone(), node_ca.clone(), CertificateDer::from(vec![1, 2, 3])],
    ] {
        assert!(matches!(
            Trust::from_certificates(&invalid_bundle),
            Err(IdentityError::BadBundle(_))
        ));
    }
    assert!(Trust::from_pem("no PEM").is_err());
}

#[test]
fn an_identity_round_trips_and_rejects_mismatched_parts() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("me");
    let authority = new_authority();
    let issue_for_new_key = || {
        let key_with_csr = KeyWithCsr::new().unwrap();
        let issued =
            authority.issue(key_with_csr.der(), NODE, &[], NOW_WALL_MS, SHORT_LIFETIME_MS).unwrap();
        (key_with_csr, issued)
    };
    let (key_with_csr, issued) = issue_for_new_key();
    let identity =
        key_with_csr.into_identity(&issued.certificate, authority.trust().clone()).unwrap();
    identity.save(&path).unwrap();
    assert_eq!(Identity::load(&path).unwrap().certificate_info(), identity.certificate_info());
    // The certificate belongs to another key.
    let (key_with_csr, _) = issue_for_new_key();
    let mismatch_result =
        key_with_csr.into_identity(&issued.certificate, authority.trust().clone());
    assert!(matches!(mismatch_result, Err(IdentityError::KeyMismatch(_))));
    // The trusted CAs did not issue the certificate.
    let (key_with_csr, issued) = issue_for_new_key();
    let forged_ca = Authority::create(cluster_id(1), NOW_WALL_MS).unwrap();
    let untrusted_result =
        key_with_csr.into_identity(&issued.certificate, forged_ca.trust().clone());
    assert!(matches!(untrusted_result, Err(IdentityError::Peer(PeerError::NotIssued))));
}

#[test]
fn debug_output_shows_no_keys() {
    let authority = new_authority();
    let key_with_csr = KeyWithCsr::new().unwrap();
    // The output keeps the type's former name, `KeyRequest`.
    assert_eq!(format!("{key_with_csr:?}"), "KeyRequest(...)");
    let issued =
        authority.issue(key_with_csr.der(), NODE, &[], NOW_WALL_MS, SHORT_LIFETIME_MS).unwrap();
    let identity =
        key_with_csr.into_identity(&issued.certificate, authority.trust().clone()).unwrap();
    let debug_text = format!("{identity:?} {authority:?}");
    assert!(debug_text.starts_with("Identity(node/7 of Trust("), "{debug_text}");
    assert!(debug_text.len() < 300, "{debug_text}");
}

#[test]
fn extreme_clock_values_do_not_break_issuing() {
    let authority = new_authority();
    let key_with_csr = KeyWithCsr::new().unwrap();
    for now_wall_ms in [0, u64::MAX] {
        let issued = authority.issue(key_with_csr.der(), NODE, &[], now_wall_ms, u64::MAX).unwrap();
        let issued_info = issued.info;
        assert!(issued_info.not_after_wall_ms >= issued_info.not_before_wall_ms);
    }
}

#[test]
fn derived_token_depends_only_on_the_ca_the_token_kind_and_the_request() {
    let original_authority = new_authority();
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path().join("authority");
    original_authority.save(&directory).unwrap();
    let loaded_authority = Authority::load(&directory).unwrap();
    // The last argument identifies the caller and the request.
    let token = original_authority.derive_token(TokenKind::Join, b"ada.1");
    assert_eq!(
        token,
        loaded_authority.derive_token(TokenKind::Join, b"ada.1"),
        "the token survives a restart"
    );
    let other_tokens = [
        original_authority.derive_token(TokenKind::Join, b"ada.2"),
        original_authority.derive_token(TokenKind::Login, b"ada.1"),
        new_authority().derive_token(TokenKind::Join, b"ada.1"),
    ];
    for other_token in other_tokens {
        assert!(other_token.id != token.id && other_token.secret != token.secret);
    }
    let text = token.reveal();
    assert_eq!(text.parse::<Token>().unwrap(), token);
}

/// Writes the private directories of a coordinator and a node as the first release stored them.
/// That release used a different cryptography library (aws-lc).
fn write_first_release_files(directory: &std::path::Path) {
    let files = [
        ("authority/ca.pem", include_str!("released/authority/ca.pem")),
        ("authority/member-ca.key", include_str!("released/authority/member-ca.key")),
        ("authority/node-ca.key", include_str!("released/authority/node-ca.key")),
        ("authority/user-ca.key", include_str!("released/authority/user-ca.key")),
        ("ca.pem", include_str!("released/ca.pem")),
        ("identity.pem", include_str!("released/identity.pem")),
    ];
    crate::files::ensure_private_directory(directory).unwrap();
    crate::files::ensure_private_directory(&directory.join("authority")).unwrap();
    for (name, text) in files {
        let path = directory.join(name);
        crate::files::write_durably(&path, text.as_bytes(), crate::files::PRIVATE_MODE).unwrap();
    }
}

#[test]
fn clusters_of_the_first_release_keep_their_identities() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path().join("released");
    write_first_release_files(&directory);
    let released_authority = Authority::load(&directory.join("authority")).unwrap();
    let node_identity = Identity::load(&directory).unwrap();
    assert_eq!(node_identity.certificate_info().principal, NODE);
    let trust = released_authority.trust();
    let node_info =
        trust.verify_server(node_identity.certificate(), unix_time(NOW_WALL_MS)).unwrap();
    assert_eq!(node_info.principal, NODE);
    // The token that is derived for a request is the same as in the first release.
    let token = released_authority.derive_token(TokenKind::Join, b"ada.1");
    assert_eq!(token.reveal().as_str(), include_str!("released/token").trim_end());
    // A key in the old format loads as a `KeyWithCsr`, and the old CA issues a certificate for it.
    let key_with_csr = KeyWithCsr::load(&directory.join("authority/user-ca.key")).unwrap();
    let issued = released_authority
        .issue(key_with_csr.der(), USER, &[], NOW_WALL_MS, CERTIFICATE_LIFETIME_MS)
        .unwrap();
    assert!(key_with_csr.into_identity(&issued.certificate, node_identity.trust().clone()).is_ok());
}
