//! Leaving on purpose: the coordinator is asked not to give the node up for a while.
//!
//! What is granted is handed to the shims if ranks run, which then count on it until it ends, for
//! its end never moves back. So it can be given back early only if no rank ran. Otherwise the
//! agent says that it is back: then work comes again, and the time is kept.

use crate::cluster::Cluster;
use std::time::Duration;
use thiserror::Error;
use tokio::time::{sleep, timeout};
use tonic::Code;
use yard_agent_sys::wall_ms;
use yard_common::id::RequestId;
use yard_common::limits::MEMBERS_MAX;
use yard_convert::ToProto;
use yard_core::notice::NoticePlan;
use yard_proto::convert::request_id_bytes;
use yard_proto::v1::node_service_client::NodeServiceClient;
use yard_proto::v1::{MaintenanceRequest, SetNoticeRequest};
use yard_runtime::identity::PrincipalKind;
use yard_runtime::tls::{ConnectError, Expect, channel};

/// The name by which log filters select this module.
const LOG_TARGET: &str = "yard_agent::session::maintenance";

/// How long one member may take.
const ANSWER: Duration = Duration::from_secs(1);
/// The wait before all of them are asked again.
const AGAIN: Duration = Duration::from_millis(100);

/// Why nothing was granted.
#[derive(Debug, Error)]
pub(crate) enum MaintenanceError {
    /// Nobody to ask.
    #[error("no coordinator is known")]
    Nobody,
    /// The address cannot be any.
    #[error("invalid coordinator address: {0}")]
    Address(#[from] ConnectError),
    /// It is late.
    #[error("the coordinator does not respond")]
    Late,
    /// It is refused.
    #[error("{}", super::link::describe_status(.0))]
    Status(Box<tonic::Status>),
}

impl MaintenanceError {
    /// Whether the cluster is too old for what was asked: its program, or its feature level.
    pub(crate) fn is_unknown_call(&self) -> bool {
        let codes = [Code::Unimplemented, Code::PermissionDenied, Code::FailedPrecondition];
        matches!(self, MaintenanceError::Status(status) if codes.contains(&status.code()))
    }
}

/// What is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ask<'a> {
    /// To be left alone.
    Leave {
        /// For how long, in milliseconds.
        for_ms: u64,
    },
    /// The same, as the machine goes down: what runs here is to end, and to run elsewhere.
    GoDown {
        /// How long that may take, in milliseconds.
        for_ms: u64,
    },
    /// Work, while the time that was granted is kept.
    Back,
    /// The end of it.
    End,
    /// That the cluster knows what the machine's provider announces; none: nothing.
    Notice(Option<&'a NoticePlan>),
}

/// Asks until a member commits it or the patience is over.
pub(crate) async fn ask(
    cluster: &Cluster,
    what: Ask<'_>,
    patience: Duration,
) -> Result<(), MaintenanceError> {
    // One request, however often it is asked.
    let request = RequestId::from_u128(rand::random());
    let mut last = MaintenanceError::Nobody;
    let asked = async {
        loop {
            for address in cluster.rosters.addresses().iter().take(MEMBERS_MAX) {
                match ask_one(cluster, address, request, what).await {
                    Ok(()) => return,
                    // That the cluster is too old says more than that a member is down.
                    Err(_) if last.is_unknown_call() => {}
                    Err(error) => last = error,
                }
            }
            sleep(AGAIN).await;
        }
    };
    let granted = timeout(patience, asked).await.is_ok();
    if granted { Ok(()) } else { Err(last) }
}

async fn ask_one(
    cluster: &Cluster,
    address: &str,
    request: RequestId,
    what: Ask<'_>,
) -> Result<(), MaintenanceError> {
    let channel = channel(address, &cluster.tls, Expect::Any(PrincipalKind::Member))?;
    let mut client = NodeServiceClient::new(channel);
    let (request_id, node) = (request_id_bytes(request), cluster.node.clone());
    let asked = async {
        let (for_ms, back, goes_down) = match what {
            Ask::Leave { for_ms } => (for_ms, false, false),
            Ask::GoDown { for_ms } => (for_ms, false, true),
            Ask::Back => (0, true, false),
            Ask::End => (0, false, false),
            Ask::Notice(plan) => {
                return client
                    .set_notice(SetNoticeRequest { request_id, node, ..notice_request(plan) })
                    .await;
            }
        };
        client.maintenance(MaintenanceRequest { request_id, node, for_ms, back, goes_down }).await
    };
    let answered = timeout(ANSWER, asked).await.map_err(|_| MaintenanceError::Late)?;
    answered.map_err(|status| MaintenanceError::Status(Box::new(status)))?;
    tracing::info!(
        target: LOG_TARGET,
        ?what,
        at_wall_ms = wall_ms(),
        "maintenance request committed"
    );
    Ok(())
}

fn notice_request(plan: Option<&NoticePlan>) -> SetNoticeRequest {
    let Some(NoticePlan { kind, name, in_ms, lead_ms }) = plan.cloned() else {
        return SetNoticeRequest::default();
    };
    let kind = kind.to_proto().into();
    SetNoticeRequest { kind, name, in_ms, lead_ms, ..SetNoticeRequest::default() }
}
