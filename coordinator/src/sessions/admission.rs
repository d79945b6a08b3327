//! Limits the rate at which the leader starts to serve new control streams, because after an
//! election, all agents open their streams within seconds.

use super::ResponseStream;
use super::control::{granted_lease_ms, pong_message};
use crate::member::LocalCoordinator;
use futures_util::{StreamExt, future, stream};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use yard_common::heartbeat;
use yard_common::id::NodeId;
use yard_proto::internal::CoordinatorMessage;

/// Calls `serve` once the rate limit admits the control stream, and continues with the messages of
/// the stream that `serve` returns. Until then, the agent receives one `Pong` per heartbeat
/// interval, so that it does not time out and lose its place in the queue.
pub(crate) fn serve_when_admitted(
    coordinator: Arc<LocalCoordinator>,
    node: NodeId,
    serve: impl FnOnce() -> ResponseStream<CoordinatorMessage> + Send + 'static,
) -> ResponseStream<CoordinatorMessage> {
    // A follower needs no rate limit, because it only replies with the leader's address.
    if !coordinator.is_leader() || coordinator.overload.admission.control_streams.try_admit() {
        return serve();
    }
    let admitted = {
        let coordinator = Arc::clone(&coordinator);
        async move { coordinator.overload.admission.control_streams.admit().await }
    };
    let pongs = stream::unfold(coordinator, move |coordinator| async move {
        sleep(heartbeat_interval(&coordinator, node)).await;
        if !coordinator.is_leader() || coordinator.stop.is_cancelled() {
            return None;
        }
        let (_, state) = coordinator.raft.state();
        Some((Ok(pong_message(&coordinator, &state, node)), coordinator))
    });
    let served = stream::once(future::lazy(|_| serve())).flatten();
    Box::pin(pongs.take_until(admitted).chain(served))
}

fn heartbeat_interval(coordinator: &LocalCoordinator, node: NodeId) -> Duration {
    let (_, state) = coordinator.raft.state();
    let lease_ms = granted_lease_ms(coordinator, &state, node);
    let proposed_ms = heartbeat::proposed_interval_ms(state.nodes.len());
    Duration::from_millis(heartbeat::clamp_interval_ms(proposed_ms, lease_ms))
}
