//! TLS settings of servers and clients, replaced in place when a certificate is renewed.

use super::deferral::ALPN_DEFERRABLE;
use super::verify::{ClusterClientVerifier, ClusterServerVerifier, PinnedServerVerifier};
use super::{ALPN_HTTP1, ALPN_HTTP2, crypto_provider};
use crate::identity::{Fingerprint, Identity, Trust};
use crate::limits::{DEFERRABLE_HANDSHAKE_TIMEOUT_MS, HANDSHAKE_TIMEOUT_MS};
use arc_swap::ArcSwap;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{ClientConfig, Resumption};
use rustls::pki_types::UnixTime;
use rustls::server::{NoServerSessionStorage, ServerConfig};
use rustls::version::TLS13;
use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use yard_common::id::{Incarnation, MemberId};

/// Why an identity cannot be used for connections.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The certificate fails verification, usually because it has expired. The string names its
    /// principal.
    ///
    /// A certificate that is not valid yet is accepted, since that only shows that the issuer's
    /// clock or the local clock is wrong.
    #[error("the certificate of {0} has expired or is invalid; check the system clock")]
    NotCurrent(String),
    /// rustls rejects the certificate or key.
    #[error("cannot use the certificate")]
    Unusable(#[source] rustls::Error),
}

/// Which clients a server accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientPolicy {
    /// Only clients that present a certificate.
    AuthenticatedOnly,
    /// Also clients without a certificate. They get a short-lived connection to join, to log in, or
    /// to download the `yard` program. Only these clients may use HTTP/1.1.
    AllowUnauthenticated,
}

/// The TLS configuration of a server.
pub struct ServerTls {
    config: ArcSwap<ServerConfig>,
    client_policy: ClientPolicy,
}

impl ServerTls {
    /// Creates the configuration of a server that authenticates as `identity`.
    ///
    /// # Errors
    /// If the identity cannot be used now.
    pub fn new(
        identity: &Identity,
        client_policy: ClientPolicy,
    ) -> Result<Arc<ServerTls>, TlsError> {
        let config = ArcSwap::from(server_config(identity, client_policy)?);
        Ok(Arc::new(ServerTls { config, client_policy }))
    }

    /// Uses another certificate for future handshakes. Open connections are not affected.
    ///
    /// # Errors
    /// If the identity cannot be used now. The old identity then stays in use.
    pub fn replace(&self, identity: &Identity) -> Result<(), TlsError> {
        self.config.store(server_config(identity, self.client_policy)?);
        Ok(())
    }

    pub(super) fn config(&self) -> Arc<ServerConfig> {
        self.config.load_full()
    }
}

impl fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ServerTls({:?})", self.client_policy)
    }
}

/// The TLS configuration of a client.
pub struct ClientTls {
    config: Arc<ArcSwap<ClientConfig>>,
    /// Whether the client offers [`ALPN_DEFERRABLE`].
    is_deferrable: bool,
    /// The CAs that the server presented. Set only for a client from [`ClientTls::pinned`].
    pinned_trust: Arc<OnceLock<Trust>>,
    /// The latest known incarnation of the cluster, or 0.
    incarnation: Arc<AtomicU32>,
}

impl ClientTls {
    /// Creates the configuration of a client that authenticates as `identity` to its cluster.
    ///
    /// # Errors
    /// If the identity cannot be used now.
    pub fn new(identity: &Identity) -> Result<Arc<ClientTls>, TlsError> {
        Ok(Arc::new(ClientTls {
            config: Arc::new(ArcSwap::from(client_config(identity)?)),
            is_deferrable: false,
            pinned_trust: Arc::default(),
            incarnation: Arc::default(),
        }))
    }

    /// The same client, for connections that an overloaded server may refuse before it has spent
    /// time on their handshake. Use it only for connections that are retried until they succeed.
    /// [`ClientTls::replace`] affects both clients.
    #[must_use]
    pub fn deferrable(&self) -> Arc<ClientTls> {
        Arc::new(ClientTls {
            config: Arc::clone(&self.config),
            is_deferrable: true,
            pinned_trust: Arc::clone(&self.pinned_trust),
            incarnation: Arc::clone(&self.incarnation),
        })
    }

    /// Creates the configuration of a client that has only a token. The server must present the CAs
    /// with this fingerprint, and a certificate that they issued.
    ///
    /// # Panics
    /// Never: the settings that are passed to rustls are constant.
    #[must_use]
    pub fn pinned(fingerprint: Fingerprint) -> Arc<ClientTls> {
        let pinned_trust = Arc::new(OnceLock::new());
        let verifier = PinnedServerVerifier { fingerprint, pinned_trust: pinned_trust.clone() };
        let config = client_config_builder(Arc::new(verifier)).with_no_client_auth();
        let config = Arc::new(ArcSwap::from(apply_common_client_settings(config)));
        Arc::new(ClientTls {
            config,
            is_deferrable: false,
            pinned_trust,
            incarnation: Arc::default(),
        })
    }

    /// The CAs that the server presented to a [`ClientTls::pinned`] client, once a handshake has
    /// succeeded.
    #[must_use]
    pub fn pinned_trust(&self) -> Option<Trust> {
        self.pinned_trust.get().cloned()
    }

    /// Uses another certificate for future handshakes. Open connections are not affected.
    ///
    /// # Errors
    /// If the identity cannot be used now. The old identity then stays in use.
    pub fn replace(&self, identity: &Identity) -> Result<(), TlsError> {
        self.config.store(client_config(identity)?);
        Ok(())
    }

    /// Makes future connections reject the coordinators of earlier incarnations. They still have
    /// valid certificates, but must neither execute a request nor be believed.
    #[doc(hidden)]
    pub fn follow_incarnation(&self, incarnation: Incarnation) {
        self.incarnation.fetch_max(incarnation.0, Ordering::Relaxed);
    }

    /// A restore numbers its coordinators from the new incarnation, which is the time in seconds.
    pub(super) fn predates_restore(&self, coordinator: MemberId) -> bool {
        let incarnation = self.incarnation.load(Ordering::Relaxed);
        incarnation > 1 && coordinator.0 < u64::from(incarnation)
    }

    pub(super) fn config(&self) -> Arc<ClientConfig> {
        self.config.load_full()
    }

    pub(super) fn is_deferrable(&self) -> bool {
        self.is_deferrable
    }

    pub(super) fn handshake_timeout(&self) -> Duration {
        Duration::from_millis(if self.is_deferrable {
            DEFERRABLE_HANDSHAKE_TIMEOUT_MS
        } else {
            HANDSHAKE_TIMEOUT_MS
        })
    }

    /// The protocols that the client offers in a handshake.
    pub(super) fn alpn_protocols(&self) -> Vec<Vec<u8>> {
        let mut protocols = vec![ALPN_HTTP2.to_vec()];
        if self.is_deferrable {
            protocols.push(ALPN_DEFERRABLE.to_vec());
        }
        protocols
    }
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClientTls(...)")
    }
}

/// Verifies the identity's certificate as a peer would. Any failure is reported as `NotCurrent`,
/// since expiry is the usual cause.
fn verify_own_certificate(identity: &Identity) -> Result<(), TlsError> {
    // `verify_client` works for a server's certificate too, since that is also valid for client
    // authentication.
    let verification = identity.trust().verify_client(identity.certificate(), UnixTime::now());
    verification
        .map(drop)
        .map_err(|_| TlsError::NotCurrent(identity.certificate_info().principal.to_string()))
}

fn server_config(
    identity: &Identity,
    client_policy: ClientPolicy,
) -> Result<Arc<ServerConfig>, TlsError> {
    verify_own_certificate(identity)?;
    let trust = identity.trust().clone();
    // Include the CAs, for clients that know only their fingerprint (`ClientTls::pinned`).
    let mut chain = vec![identity.certificate().clone()];
    chain.extend_from_slice(trust.certificates());
    let verifier = ClusterClientVerifier {
        trust,
        allows_unauthenticated: client_policy == ClientPolicy::AllowUnauthenticated,
    };
    let mut config = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(TlsError::Unusable)?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_single_cert(chain, identity.key())
        .map_err(TlsError::Unusable)?;
    config.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
    if client_policy == ClientPolicy::AllowUnauthenticated {
        config.alpn_protocols.push(ALPN_HTTP1.to_vec());
    }
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(Arc::new(config))
}

fn client_config(identity: &Identity) -> Result<Arc<ClientConfig>, TlsError> {
    verify_own_certificate(identity)?;
    let verifier = ClusterServerVerifier { trust: identity.trust().clone() };
    let chain = vec![identity.certificate().clone()];
    let config =
        client_config_builder(Arc::new(verifier)).with_client_auth_cert(chain, identity.key());
    Ok(apply_common_client_settings(config.map_err(TlsError::Unusable)?))
}

fn client_config_builder(
    verifier: Arc<dyn ServerCertVerifier>,
) -> rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert> {
    ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&TLS13])
        .expect("the crypto provider supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(verifier)
}

fn apply_common_client_settings(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
    config.resumption = Resumption::disabled();
    // SNI would reveal the target coordinator to an observer, and no server uses it.
    config.enable_sni = false;
    Arc::new(config)
}
