//! The portal's server certificate, which is read again when its files change.

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use tokio_rustls::TlsAcceptor;
use yard_runtime::files;
use yard_sdk::error::format_error_chain;

/// A TLS acceptor, and the files that it was built from.
pub(crate) struct ReloadingTls {
    /// The paths of the certificate chain and of the key.
    paths: [PathBuf; 2],
    /// The modification times of `paths` when they were last read.
    modified_times: [Option<SystemTime>; 2],
    acceptor: TlsAcceptor,
}

impl ReloadingTls {
    pub(crate) fn load(paths: [PathBuf; 2]) -> Result<ReloadingTls, String> {
        Ok(ReloadingTls {
            modified_times: read_modified_times(&paths),
            acceptor: build_acceptor(&paths)?,
            paths,
        })
    }

    /// Loads the self-signed certificate for a host from `directory`. Creates it first if it does
    /// not exist.
    pub(crate) fn load_or_create_self_signed(
        directory: &Path,
        host: &str,
    ) -> Result<ReloadingTls, String> {
        let host = host.trim_matches(['[', ']']);
        let [certificate_path, key_path] = self_signed_paths(directory, host);
        if !certificate_path.exists() {
            let generated = rcgen::generate_simple_self_signed([host.to_string()])
                .map_err(|error| format_error_chain(&error))?;
            let write_file = |path, text: String, mode| {
                files::write_durably(path, text.as_bytes(), mode)
                    .map_err(|error| format_error_chain(&error))
            };
            write_file(&key_path, generated.signing_key.serialize_pem(), files::PRIVATE_MODE)?;
            write_file(&certificate_path, generated.cert.pem(), files::PUBLIC_MODE)?;
        }
        let file = certificate_path.display().to_string();
        tracing::warn!(file, "browsers will not trust the self-signed certificate; set cert_file");
        ReloadingTls::load([certificate_path, key_path])
    }

    /// The acceptor for a new connection. Reloads the certificate first if its files have changed.
    pub(crate) fn reload_and_get_acceptor(&mut self) -> TlsAcceptor {
        let current_times = read_modified_times(&self.paths);
        if std::mem::replace(&mut self.modified_times, current_times) != current_times {
            match build_acceptor(&self.paths) {
                Ok(acceptor) => self.acceptor = acceptor,
                Err(reason) => tracing::warn!(why = reason, "keeping the previous TLS certificate"),
            }
        }
        self.acceptor.clone()
    }
}

/// The paths of the self-signed certificate for a host, and of its key.
pub(crate) fn self_signed_paths(directory: &Path, host: &str) -> [PathBuf; 2] {
    let host = host.trim_matches(['[', ']']);
    ["crt", "key"].map(|extension| directory.join(format!("{host}.{extension}")))
}

fn read_modified_times(paths: &[PathBuf; 2]) -> [Option<SystemTime>; 2] {
    paths.each_ref().map(|path| path.metadata().and_then(|metadata| metadata.modified()).ok())
}

fn build_acceptor([certificate_path, key_path]: &[PathBuf; 2]) -> Result<TlsAcceptor, String> {
    let certificates = CertificateDer::pem_file_iter(certificate_path).and_then(Iterator::collect);
    let certificates = certificates.map_err(|error| {
        format!("cannot read cert_file {}: {error}", certificate_path.display())
    })?;
    let key = PrivateKeyDer::from_pem_file(key_path)
        .map_err(|error| format!("cannot read key_file {}: {error}", key_path.display()))?;
    let mut config =
        ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(certificates, key))
            .map_err(|error| format!("cannot use cert_file with key_file: {error}"))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config).into())
}
