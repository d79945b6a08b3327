//! Connections through the system's `ssh`, for a client that reaches only the SSH port of a
//! cluster's host. Each connection starts `ssh -W ADDRESS`, and runs TLS over its stdin and stdout.
//! So the SSH host only forwards encrypted data, and no tunnel has to be kept running.
//!
//! - `command` builds the command line, which lets connections share one SSH login.
//! - `connection` runs one `ssh`, and `failure` explains why it has failed.

mod command;
mod connection;
mod failure;

use super::connect::{check_server, handshake_error};
use super::{ClientTls, ConnectError, ExpectedServer, endpoint};
use connection::{ConnectRequest, SshStream};
use failure::{Failure, FailureKind};
use http::Uri;
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use rustls::pki_types::ServerName;
use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Instant;
use tonic::transport::Channel;

/// An SSH host through which a cluster is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SshRoute {
    /// `[USER@]HOST`, or `ssh://[USER@]HOST[:PORT]`.
    pub destination: String,
    /// Further arguments of `ssh`. They override the tunnel's own options.
    pub arguments: Vec<String>,
}

/// The SSH hosts through which a cluster is reached, as fallbacks for each other. Clones share
/// what they have learned about failed hosts.
#[derive(Clone, Debug)]
pub struct SshTunnel {
    routes: Arc<[SshRoute]>,
    /// Whether the connections of a route reuse one SSH login (OpenSSH's `ControlMaster`).
    shares_logins: bool,
    /// The last failure of `ssh` on each route, by the route's index.
    failures: Arc<Mutex<BTreeMap<usize, RouteFailure>>>,
}

#[derive(Clone, Debug)]
struct RouteFailure {
    failure: Failure,
    retry_at: Instant,
}

impl SshTunnel {
    /// Creates a tunnel, which starts no process until it is used.
    #[must_use]
    pub fn new(routes: Vec<SshRoute>) -> SshTunnel {
        SshTunnel { routes: routes.into(), shares_logins: true, failures: Arc::default() }
    }

    /// Makes each connection log in again. That is slower, but yields exact errors: a shared login
    /// discards the messages of jump hosts, and the reason why a forwarding was refused.
    #[must_use]
    pub fn without_shared_logins(self) -> SshTunnel {
        SshTunnel { shares_logins: false, ..self }
    }

    /// The routes, in order of preference.
    #[must_use]
    pub fn routes(&self) -> &[SshRoute] {
        &self.routes
    }

    /// The longest time that opening a connection can take.
    #[must_use]
    pub fn connect_timeout(&self) -> Duration {
        // Each route may be tried a second time, after its shared login has broken.
        self.routes.iter().map(|_| 2 * connection::CONNECT_DURATION_MAX).sum()
    }

    /// Like [`super::channel`], through this tunnel. The SSH host resolves `address`.
    ///
    /// # Errors
    /// If the address is not `host:port`.
    pub fn channel(
        &self,
        address: &str,
        tls: &Arc<ClientTls>,
        expected_server: ExpectedServer,
    ) -> Result<Channel, ConnectError> {
        let connector = SshConnector { tunnel: self.clone(), tls: tls.clone(), expected_server };
        let endpoint = endpoint(address)?.connect_timeout(self.connect_timeout());
        Ok(endpoint.connect_with_connector_lazy(connector))
    }

    /// Closes the shared logins, as soon as their connections have finished.
    pub async fn close_shared_logins(&self) {
        for route in self.routes.iter() {
            command::close_shared_login(route).await;
        }
    }

    /// The indices of the routes, in the order in which to try them: routes with an open shared
    /// login first, and failed routes last. If the configured order were used instead, each run of
    /// `yard` might first wait for an SSH host that is down.
    fn route_order(&self) -> Vec<usize> {
        let failures = self.lock_failures();
        let mut indices: Vec<usize> = (0..self.routes.len()).collect();
        indices.sort_by_cached_key(|index| {
            let is_logged_in = self.shares_logins && command::is_logged_in(&self.routes[*index]);
            (failures.contains_key(index), !is_logged_in)
        });
        indices
    }

    /// Tries one route. If the retry delay of its last failure has not passed, returns that failure
    /// without running `ssh`.
    async fn try_route(
        &self,
        index: usize,
        request: &ConnectRequest,
    ) -> Result<SshStream, Failure> {
        let last_failure = self.lock_failures().get(&index).cloned();
        if let Some(last_failure) = last_failure.filter(|last| Instant::now() < last.retry_at) {
            return Err(last_failure.failure);
        }
        let route = &self.routes[index];
        let was_logged_in = self.shares_logins && command::is_logged_in(route);
        let mut result = request.run(route, self.shares_logins).await;
        // A shared login breaks when a laptop sleeps or changes its network. A new one may work.
        if was_logged_in && result.as_ref().is_err_and(Failure::is_disconnection) {
            result = request.run(route, self.shares_logins).await;
        }
        let route_failure = result.as_ref().err().and_then(|failure| {
            let retry_at = Instant::now() + failure.retry_delay()?;
            Some(RouteFailure { failure: failure.clone(), retry_at })
        });
        match route_failure {
            Some(route_failure) => self.lock_failures().insert(index, route_failure),
            None => self.lock_failures().remove(&index),
        };
        result
    }

    fn lock_failures(&self) -> MutexGuard<'_, BTreeMap<usize, RouteFailure>> {
        self.failures.lock()
    }
}

/// Opens verified connections for tonic.
#[derive(Clone)]
struct SshConnector {
    tunnel: SshTunnel,
    tls: Arc<ClientTls>,
    expected_server: ExpectedServer,
}

impl SshConnector {
    async fn connect(self, uri: Uri) -> Result<TokioIo<SshStream>, ConnectError> {
        let (Some(host), Some(port)) = (uri.host(), uri.port_u16()) else {
            return Err(ConnectError::Address(uri.to_string()));
        };
        let address = format!("{host}:{port}");
        let Ok(server_name) = ServerName::try_from(host.trim_matches(['[', ']']).to_string())
        else {
            return Err(ConnectError::Address(address));
        };
        let request =
            ConnectRequest { address: address.clone(), server_name, tls: self.tls.clone() };
        let mut messages = Vec::new();
        for index in self.tunnel.route_order() {
            let failure = match self.tunnel.try_route(index, &request).await {
                Ok(stream) => {
                    check_server(&stream, address, &self.tls, self.expected_server)?;
                    return Ok(TokioIo::new(stream));
                }
                Err(failure) => failure,
            };
            if let FailureKind::Tls(error) = failure.kind {
                let error = io::Error::new(io::ErrorKind::InvalidData, error);
                return Err(handshake_error(address, error));
            }
            let destination = &self.tunnel.routes[index].destination;
            messages.push(format!("ssh {destination}: {}", failure.message));
            // The server behind the SSH host is probably down, so the other routes would time out
            // too.
            if failure.kind == FailureKind::NoAnswer {
                break;
            }
        }
        Err(ConnectError::Dial(address, io::Error::other(messages.join("; "))))
    }
}

impl tower::Service<Uri> for SshConnector {
    type Response = TokioIo<SshStream>;
    type Error = ConnectError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, ConnectError>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}
