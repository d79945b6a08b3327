//! Reads the addresses that daemons have stored. These are available even if the cluster has no
//! leader.

use rustls::pki_types::{CertificateDer, pem::PemObject};
use std::net::IpAddr;
use x509_parser::extensions::GeneralName;

/// The length of the checksum with which an agent's files begin.
const CHECKSUM_BYTES: usize = 4;

/// An agent's file `identity/members`.
#[derive(minicbor::Decode)]
struct CoordinatorsFile {
    /// The id and the `HOST:PORT` of each coordinator.
    #[n(1)]
    coordinators: Vec<(u64, String)>,
}

/// The `HOST:PORT` of the coordinators in an agent's file `identity/members`.
pub(super) fn known_coordinators(bytes: &[u8]) -> Option<Vec<String>> {
    let file: CoordinatorsFile = minicbor::decode(bytes.get(CHECKSUM_BYTES..)?).ok()?;
    Some(file.coordinators.into_iter().map(|(_id, address)| address).collect())
}

/// The host name or IP address for which a certificate was issued.
pub(super) fn certified_address(pem: &str) -> Option<String> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
    let names = certificate.subject_alternative_name().ok()??;
    names.value.general_names.iter().find_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_string()),
        GeneralName::IPAddress(bytes) => {
            let ipv4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = ipv4.or(<[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            Some(address.ok()?.to_string())
        }
        _ => None,
    })
}
