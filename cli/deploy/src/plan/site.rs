//! The files that give a daemon the site's proxy and CA. They are separate from the daemon's
//! configuration, so an older program keeps working with them. `host/site.sh` installs them.

use crate::file::Proxy;
use crate::host::Daemon;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use yard_runtime::digest::sha256_hex;

/// The destinations that a proxy could not reach: the host itself, and its metadata service.
const ALWAYS_BYPASSED: &str = "localhost,127.0.0.1,::1,169.254.169.254,metadata.google.internal";

/// The change of a daemon's proxy and CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SiteChange {
    /// Installs an environment file, and the CA certificates unless they are empty.
    Install {
        environment: String,
        ca: Vec<u8>,
    },
    Remove,
}

/// The change that gives `daemon` this proxy and these CA certificates, if it needs one.
pub(super) fn plan(
    proxy: Option<&Proxy>,
    ca: Option<&[u8]>,
    daemon: &Daemon,
) -> Option<SiteChange> {
    let mut lines = String::new();
    if let Some(ca) = ca {
        lines += &format!("# The SHA-256 of ca_file is {}.\n", sha256_hex(ca));
    }
    if let Some(Proxy::Through { url, no_proxy }) = proxy {
        let bypassed = [&[ALWAYS_BYPASSED.to_string()], &no_proxy[..]].concat().join(",");
        for (name, value) in [("http_proxy", url), ("https_proxy", url), ("no_proxy", &bypassed)] {
            lines += &format!("{name}={value}\n{}={value}\n", name.to_uppercase());
        }
    }
    if lines.is_empty() {
        return daemon.site_sha256.is_some().then_some(SiteChange::Remove);
    }
    let environment = format!("# Written by yard deploy, from the cluster file.\n{lines}");
    let is_installed = daemon.site_sha256 == Some(sha256_hex(environment.as_bytes()));
    (!is_installed).then(|| SiteChange::Install { environment, ca: ca.unwrap_or_default().into() })
}

/// Checks the contents of `ca_file`, which all users of the hosts can read. The error is the cause.
pub(crate) fn check_ca(contents: &[u8]) -> Result<(), &'static str> {
    if String::from_utf8_lossy(contents).contains("PRIVATE KEY") {
        return Err("it contains a private key");
    }
    match CertificateDer::pem_slice_iter(contents).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(()),
        _ => Err("it is not a list of certificates in PEM format"),
    }
}
