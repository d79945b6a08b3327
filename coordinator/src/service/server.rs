//! Each coordinator runs two gRPC servers. In a large fleet, the *agent server* handles the
//! persistent connections of agents. It runs on the *agent runtime*, a separate Tokio runtime (see
//! `crate::overload`). The main server handles all remaining connections.

use super::ServeError;
use crate::api::{self, AuthLayer};
use crate::env::{Listener, Socket};
use crate::limits::{HEADER_BYTES_MAX, HTTP2_FRAME_BYTES_MAX, STREAMS_PER_CONNECTION_MAX};
use crate::member::LocalCoordinator;
use futures_util::{Stream, StreamExt};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Server;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tower::layer::util::{Identity, Stack};
use yard_proto::PUBLIC_DESCRIPTORS;
use yard_runtime::identity::Principal;
use yard_runtime::shutdown::TokioTasks;
use yard_runtime::tls::{AcceptedConnection, Incoming};

/// Both the interval and the timeout of HTTP/2 pings on idle connections.
const KEEPALIVE_PERIOD: Duration = Duration::from_secs(10);
/// Replaces `KEEPALIVE_PERIOD` on the agent runtime. It is longer because the answer to a ping may
/// wait in that runtime's queue, and because the agents' heartbeats make pings unnecessary.
const AGENT_KEEPALIVE_PERIOD: Duration = Duration::from_secs(60);
/// The most connections that wait for the agents' server to take them. Further ones are closed, and
/// their agents try again.
const QUEUED_AGENT_CONNECTIONS_MAX: usize = 4_096;

type Router = tonic::transport::server::Router<Stack<AuthLayer, Identity>>;
type Connection = AcceptedConnection<Socket>;

/// Spawns the Tokio tasks that serve the connections of `incoming`.
pub(super) fn spawn(
    coordinator: &Arc<LocalCoordinator>,
    incoming: Incoming<Box<dyn Listener>, Socket>,
    agent_runtime: Option<&Handle>,
    tasks: &mut TokioTasks,
) -> Result<(), ServeError> {
    let stop = || coordinator.stop.clone();
    let (reporter, health) = tonic_health::server::health_reporter();
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(PUBLIC_DESCRIPTORS)
        .build_v1()
        .map_err(ServeError::Reflection)?;
    tasks.spawn("health", report_health(Arc::clone(coordinator), reporter, stop()));

    let (agent_connection_tx, agent_connection_rx) = mpsc::channel(QUEUED_AGENT_CONNECTIONS_MAX);
    if let Some(runtime) = agent_runtime {
        let router = build_router(coordinator, AGENT_KEEPALIVE_PERIOD);
        let connections = ReceiverStream::new(agent_connection_rx).map(Ok);
        let server = AbortOnDropHandle::new(runtime.spawn(serve(router, connections, stop())));
        tasks.spawn("agent server", async move {
            if let Err(error) = server.await {
                tracing::error!(%error, "the gRPC server for agents failed");
            }
        });
    }

    let router = build_router(coordinator, KEEPALIVE_PERIOD);
    let router = router.add_service(health).add_service(reflection);
    let connections = divert_agent_connections(coordinator, incoming, agent_connection_tx);
    tasks.spawn("server", serve(router, connections, stop()));
    Ok(())
}

/// Limits the rate of the agents' persistent connections, and sends those that belong on the agent
/// runtime to `agent_connection_tx`. Returns the remaining connections.
fn divert_agent_connections(
    coordinator: &Arc<LocalCoordinator>,
    incoming: Incoming<Box<dyn Listener>, Socket>,
    agent_connection_tx: mpsc::Sender<Connection>,
) -> impl Stream<Item = io::Result<Connection>> + use<> {
    // Agents declare their persistent connections *deferrable*: able to wait during an overload.
    // For each of them, the policy returns the runtime for the TLS handshake, or `None` to refuse
    // the connection.
    let policy_coordinator = Arc::clone(coordinator);
    let incoming = incoming.with_deferral_policy(Arc::new(move || {
        let is_admitted = policy_coordinator.overload.admission.connections.try_admit();
        is_admitted.then(|| agent_runtime(&policy_coordinator).unwrap_or_else(Handle::current))
    }));
    let coordinator = Arc::clone(coordinator);
    incoming.filter_map(move |result| {
        std::future::ready(match result {
            Ok(connection)
                if is_persistent_agent_connection(&connection)
                    && agent_runtime(&coordinator).is_some() =>
            {
                let _ = agent_connection_tx.try_send(connection);
                None
            }
            result => Some(result),
        })
    })
}

/// The agent runtime, if the fleet is large enough to use it.
fn agent_runtime(coordinator: &LocalCoordinator) -> Option<Handle> {
    let (_, state) = coordinator.raft.state();
    coordinator.overload.agent_runtime_for(state.nodes.len()).cloned()
}

/// Whether a connection is an agent's persistent one, which the agent declares as deferrable.
fn is_persistent_agent_connection(connection: &Connection) -> bool {
    let info = connection.info();
    let principal = info.authenticated_peer.as_ref().map(|peer| peer.principal);
    info.is_deferrable() && matches!(principal, Some(Principal::Node(_)))
}

/// Builds the gRPC services of a coordinator, behind authentication.
fn build_router(coordinator: &Arc<LocalCoordinator>, keepalive_period: Duration) -> Router {
    Server::builder()
        .layer(AuthLayer::new(Arc::clone(coordinator)))
        // `AuthLayer` allows HTTP/1 only for downloads of the executable.
        .accept_http1(true)
        .http2_keepalive_interval(Some(keepalive_period))
        .http2_keepalive_timeout(Some(keepalive_period))
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .max_frame_size(HTTP2_FRAME_BYTES_MAX)
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .add_routes(api::routes(coordinator))
}

async fn serve(
    router: Router,
    connections: impl Stream<Item = io::Result<Connection>>,
    stop: CancellationToken,
) {
    let result = router.serve_with_incoming_shutdown(connections, stop.cancelled_owned()).await;
    if let Err(error) = result {
        let error: &(dyn std::error::Error + 'static) = &error;
        tracing::error!(error, "the gRPC server failed");
    }
}

/// Keeps the gRPC health status in sync with the coordinator's readiness.
async fn report_health(
    coordinator: Arc<LocalCoordinator>,
    reporter: HealthReporter,
    stop: CancellationToken,
) {
    let mut leadership = coordinator.raft.watch_leadership();
    let mut caught_up_rx = coordinator.catch_up.subscribe();
    loop {
        leadership.borrow_and_update();
        caught_up_rx.borrow_and_update();
        let status =
            if coordinator.is_ready() { ServingStatus::Serving } else { ServingStatus::NotServing };
        let whole_server = "";
        reporter.set_service_status(whole_server, status).await;
        tokio::select! {
            () = stop.cancelled() => return,
            change_result = leadership.changed() => {
                if change_result.is_err() {
                    return;
                }
            }
            // This cannot fail, because `coordinator` owns the sender.
            Ok(()) = caught_up_rx.changed() => (),
        }
    }
}
