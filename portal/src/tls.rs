//! The portal's server certificate, which is read again when its files change.

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use tokio_rustls::TlsAcceptor;
use yard_runtime::files;
use yard_sdk::error::chain;

pub(crate) struct Tls {
    /// The certificate chain and the key.
    paths: [PathBuf; 2],
    modified: [Option<SystemTime>; 2],
    acceptor: TlsAcceptor,
}

impl Tls {
    pub(crate) fn load(paths: [PathBuf; 2]) -> Result<Tls, String> {
        Ok(Tls { modified: modified(&paths), acceptor: read(&paths)?, paths })
    }

    /// Loads the self-signed certificate for a host, and creates it at the first start.
    pub(crate) fn self_signed(directory: &Path, host: &str) -> Result<Tls, String> {
        let host = host.trim_matches(['[', ']']);
        let [certificate, key] = ["crt", "key"].map(|end| directory.join(format!("{host}.{end}")));
        if !certificate.exists() {
            let new =
                rcgen::generate_simple_self_signed([host.to_string()]).map_err(|it| chain(&it))?;
            let write = |path, text: String, mode| {
                files::write_durably(path, text.as_bytes(), mode).map_err(|it| chain(&it))
            };
            write(&key, new.signing_key.serialize_pem(), files::PRIVATE)?;
            write(&certificate, new.cert.pem(), files::PUBLIC)?;
        }
        let file = certificate.display().to_string();
        tracing::warn!(file, "browsers will not trust the self-signed certificate; set cert_file");
        Tls::load([certificate, key])
    }

    pub(crate) fn acceptor(&mut self) -> TlsAcceptor {
        let now = modified(&self.paths);
        if std::mem::replace(&mut self.modified, now) != now {
            match read(&self.paths) {
                Ok(acceptor) => self.acceptor = acceptor,
                Err(why) => tracing::warn!(why, "keeping the previous TLS certificate"),
            }
        }
        self.acceptor.clone()
    }
}

fn modified(paths: &[PathBuf; 2]) -> [Option<SystemTime>; 2] {
    paths.each_ref().map(|path| path.metadata().and_then(|it| it.modified()).ok())
}

fn read([certificate, key]: &[PathBuf; 2]) -> Result<TlsAcceptor, String> {
    let chain = CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect);
    let chain = chain
        .map_err(|error| format!("cannot read cert_file {}: {error}", certificate.display()))?;
    let key = PrivateKeyDer::from_pem_file(key)
        .map_err(|error| format!("cannot read key_file {}: {error}", key.display()))?;
    let mut config =
        ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
            .map_err(|error| format!("cannot use cert_file with key_file: {error}"))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config).into())
}
