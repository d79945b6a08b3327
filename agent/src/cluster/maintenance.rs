//! Maintenance requests: before a planned stop of the agent or its node, the agent asks the cluster
//! for a *window* in which the node is not marked `Lost`. A cloud's notice is reported in the same
//! way.
//!
//! The restarted agent ends the maintenance in one of two ways. If no rank was running at the stop,
//! it requests `CancelWindow`. If ranks were running, their shims have received the granted window
//! and rely on its deadline, so the window must stay in effect. The agent then requests
//! `AnnounceReturnAndKeepWindow`, which only lets the node get new jobs again.

use crate::cluster::Cluster;
use std::time::Duration;
use thiserror::Error;
use tokio::time::{sleep, timeout};
use yard_agent_sys::wall_ms;
use yard_common::id::RequestId;
use yard_common::limits::MEMBERS_MAX;
use yard_convert::ToProto;
use yard_core::notice::NoticeReport;
use yard_proto::convert::request_id_to_bytes;
use yard_proto::v1::node_service_client::NodeServiceClient;
use yard_proto::v1::{MaintenanceRequest, SetNoticeRequest};
use yard_runtime::identity::PrincipalKind;
use yard_runtime::tls::{ConnectError, ExpectedServer, channel};

/// The `tracing` target. It differs from the module path so that existing log filters keep
/// matching.
const LOG_TARGET: &str = "yard_agent::session::maintenance";

/// How long one coordinator may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before all coordinators are tried again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why a maintenance request failed.
#[derive(Debug, Error)]
pub(crate) enum MaintenanceError {
    /// The node knows no coordinator address.
    #[error("no coordinator is known")]
    NoCoordinator,
    /// The address is malformed.
    #[error("invalid coordinator address: {0}")]
    InvalidAddress(#[from] ConnectError),
    /// The call timed out.
    #[error("the coordinator does not respond")]
    TimedOut,
    /// The call failed with a gRPC status.
    #[error("{}", super::link::describe_status(.0))]
    Status(Box<tonic::Status>),
}

/// A maintenance request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MaintenanceAction<'a> {
    /// Opens a window in which the node is not marked `Lost`, and gets no new jobs.
    OpenWindow {
        /// The length of the window, in milliseconds.
        window_ms: u64,
    },
    /// Like `OpenWindow`, for a node that shuts down: its jobs are stopped and rescheduled.
    AnnounceShutdown {
        /// The length of the window, in milliseconds.
        window_ms: u64,
    },
    /// Lets the node get new jobs again, and keeps the granted window.
    AnnounceReturnAndKeepWindow,
    /// Cancels the window.
    CancelWindow,
    /// Reports a notice of the cloud provider; `None` clears it.
    SetNotice(Option<&'a NoticeReport>),
}

/// Retries a request until a coordinator commits it or `time_limit` expires.
pub(crate) async fn request_maintenance(
    cluster: &Cluster,
    action: MaintenanceAction<'_>,
    time_limit: Duration,
) -> Result<(), MaintenanceError> {
    // All retries share one request id, so that the request is applied once.
    let request_id = RequestId::from_u128(rand::random());
    let mut last_error = MaintenanceError::NoCoordinator;
    let retry_loop = async {
        loop {
            for address in cluster.roster_store.addresses().iter().take(MEMBERS_MAX) {
                match send_to_coordinator(cluster, address, request_id, action).await {
                    Ok(()) => return,
                    Err(error) => last_error = error,
                }
            }
            sleep(RETRY_DELAY).await;
        }
    };
    let is_committed = timeout(time_limit, retry_loop).await.is_ok();
    if is_committed { Ok(()) } else { Err(last_error) }
}

async fn send_to_coordinator(
    cluster: &Cluster,
    address: &str,
    request_id: RequestId,
    action: MaintenanceAction<'_>,
) -> Result<(), MaintenanceError> {
    let channel = channel(address, &cluster.tls, ExpectedServer::Any(PrincipalKind::Member))?;
    let mut client = NodeServiceClient::new(channel);
    let request_id = request_id_to_bytes(request_id);
    let node = cluster.node_name.clone();
    let call = async {
        let defaults = MaintenanceRequest::default();
        let request = match action {
            MaintenanceAction::OpenWindow { window_ms } => {
                MaintenanceRequest { for_ms: window_ms, ..defaults }
            }
            MaintenanceAction::AnnounceShutdown { window_ms } => {
                MaintenanceRequest { for_ms: window_ms, goes_down: true, ..defaults }
            }
            // `back` means that the agent has restarted, and the node accepts jobs again.
            MaintenanceAction::AnnounceReturnAndKeepWindow => {
                MaintenanceRequest { back: true, ..defaults }
            }
            // A window of length 0 cancels the current one.
            MaintenanceAction::CancelWindow => MaintenanceRequest { for_ms: 0, ..defaults },
            MaintenanceAction::SetNotice(notice) => {
                let request = SetNoticeRequest { request_id, node, ..notice_request(notice) };
                return client.set_notice(request).await;
            }
        };
        client.maintenance(MaintenanceRequest { request_id, node, ..request }).await
    };
    let response = timeout(RESPONSE_TIMEOUT, call).await.map_err(|_| MaintenanceError::TimedOut)?;
    response.map_err(|status| MaintenanceError::Status(Box::new(status)))?;
    tracing::info!(
        target: LOG_TARGET,
        what = ?action,
        at_wall_ms = wall_ms(),
        "maintenance request committed"
    );
    Ok(())
}

fn notice_request(notice: Option<&NoticeReport>) -> SetNoticeRequest {
    let Some(NoticeReport { kind, name, starts_in_ms, drain_lead_ms }) = notice.cloned() else {
        return SetNoticeRequest::default();
    };
    SetNoticeRequest {
        kind: kind.to_proto().into(),
        name,
        in_ms: starts_in_ms,
        lead_ms: drain_lead_ms,
        ..SetNoticeRequest::default()
    }
}
