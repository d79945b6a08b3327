//! A *session*: one stream between an instance of a service and a coordinator.

use super::coordinator_list::CoordinatorList;
use super::{ActiveWork, Query, ServiceError};
use crate::format_error_chain;
use bytes::Bytes;
use std::cell::RefCell;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};
use yard_common::format_duration;
use yard_common::limits::INTERNAL_FRAME_BYTES_MAX;
use yard_proto::instance::{HEARTBEAT_INTERVAL, IDLE_TIMEOUT};
use yard_proto::internal::instance_service_client::InstanceServiceClient;
use yard_proto::internal::{
    Heartbeat, InstanceHello, MessageFromInstance, MessageToInstance, message_from_instance,
    message_to_instance,
};
use yard_runtime::identity::PrincipalKind;
use yard_runtime::tls::{self, ClientTls, ExpectedServer};

/// The capacity of the send queue. While it is full, further messages are dropped.
const SEND_QUEUE_LEN_MAX: usize = 1_024;

/// Why a stream closed.
pub(super) enum CloseReason {
    /// The coordinator is unreachable or failed.
    ConnectionLost(String),
    /// The coordinator is not the leader. The first field is the leader's address, if known. The
    /// second is the reason that the coordinator gave.
    Redirected(Option<String>, String),
    /// The coordinator does not accept the certificate.
    Denied(String),
    /// The service has to exit.
    Fatal(ServiceError),
}

/// The state that is shared by all sessions that use the same certificate.
pub(super) struct SessionContext<'a> {
    pub(super) tls: Arc<ClientTls>,
    /// The service's payload for the first message of each stream.
    pub(super) hello: Bytes,
    pub(super) coordinators: &'a RefCell<CoordinatorList>,
    pub(super) active_work_tx: &'a watch::Sender<Option<ActiveWork>>,
    pub(super) query_tx: &'a broadcast::Sender<Query>,
}

impl SessionContext<'_> {
    /// Runs a stream until it closes. Sets `was_accepted` once a leader has accepted this instance.
    pub(super) async fn run(&self, address: &str, was_accepted: &mut bool) -> CloseReason {
        let channel =
            match tls::channel(address, &self.tls, ExpectedServer::Any(PrincipalKind::Member)) {
                Ok(channel) => channel,
                Err(error) => return CloseReason::ConnectionLost(format_error_chain(&error)),
            };
        let mut client =
            InstanceServiceClient::new(channel).max_decoding_message_size(INTERNAL_FRAME_BYTES_MAX);
        let (sender, receiver) = mpsc::channel(SEND_QUEUE_LEN_MAX);
        let incarnation = self.coordinators.borrow().incarnation();
        let hello = InstanceHello { payload: self.hello.clone(), incarnation };
        send_or_drop(&sender, message_from_instance::Payload::Hello(hello));
        let inbound =
            match timeout(IDLE_TIMEOUT, client.attach(ReceiverStream::new(receiver))).await {
                Ok(Ok(response)) => response.into_inner(),
                Ok(Err(status)) => return close_reason_for(&status),
                Err(_) => return timeout_close_reason(),
            };
        tokio::select! {
            Err(reason) = self.receive(address, inbound, &sender, was_accepted) => reason,
            never = send_heartbeats(&sender) => match never {},
        }
    }

    async fn receive(
        &self,
        address: &str,
        mut inbound: Streaming<MessageToInstance>,
        sender: &mpsc::Sender<MessageFromInstance>,
        was_accepted: &mut bool,
    ) -> Result<Infallible, CloseReason> {
        use message_to_instance::Payload;
        loop {
            let message = timeout(IDLE_TIMEOUT, inbound.message())
                .await
                .map_err(|_| timeout_close_reason())?;
            let message = message.map_err(|status| close_reason_for(&status))?;
            let message = message.ok_or_else(|| {
                CloseReason::ConnectionLost("the coordinator closed the stream".into())
            })?;
            let known_incarnation = self.coordinators.borrow().incarnation();
            match message.payload {
                Some(Payload::Welcome(welcome)) if welcome.incarnation < known_incarnation => {
                    return Err(CloseReason::ConnectionLost(format!(
                        "the coordinator belongs to incarnation {} of the cluster, which has since \
                         been restored",
                        welcome.incarnation
                    )));
                }
                Some(Payload::Welcome(welcome)) => {
                    self.coordinators
                        .borrow_mut()
                        .update(welcome.incarnation, welcome.members)
                        .map_err(CloseReason::Fatal)?;
                    *was_accepted = true;
                    tracing::info!(service = welcome.service, address, "connected to the leader");
                    for problem in welcome.warnings {
                        tracing::warn!(problem, "a setting has no effect");
                    }
                }
                Some(Payload::Members(members)) if *was_accepted => {
                    self.coordinators
                        .borrow_mut()
                        .update(known_incarnation, Some(members))
                        .map_err(CloseReason::Fatal)?;
                }
                Some(Payload::Work(work)) if *was_accepted => {
                    let active_work = ActiveWork { payload: work, sender: sender.clone() };
                    if self.active_work_tx.send_replace(Some(active_work)).is_none() {
                        tracing::info!("this instance is active");
                    }
                }
                Some(Payload::Query(query)) => {
                    // Sending fails without a subscriber, which is fine: not every service answers
                    // queries.
                    let _ = self.query_tx.send(Query {
                        id: query.id,
                        payload: query.payload,
                        sender: sender.clone(),
                    });
                }
                Some(Payload::Standby(standby)) => {
                    tracing::info!(active = standby.active_host, "this instance is on standby");
                }
                Some(Payload::Redirect(redirect)) => {
                    let leader = redirect.leader.map(|leader| leader.address);
                    return Err(CloseReason::Redirected(leader, redirect.reason));
                }
                Some(Payload::Refusal(refusal)) => {
                    let message = format!("the cluster refuses this instance: {}", refusal.reason);
                    return Err(CloseReason::Fatal(ServiceError::Refused(message)));
                }
                // Ignore heartbeats, message types that this version does not know (`None`), and
                // any `Members` or `Work` that arrives before the welcome.
                Some(Payload::Heartbeat(_) | Payload::Members(_) | Payload::Work(_)) | None => {}
            }
        }
    }
}

async fn send_heartbeats(sender: &mpsc::Sender<MessageFromInstance>) -> Infallible {
    let mut ticks = interval(HEARTBEAT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        send_or_drop(sender, message_from_instance::Payload::Heartbeat(Heartbeat {}));
    }
}

pub(super) fn send_or_drop(
    sender: &mpsc::Sender<MessageFromInstance>,
    payload: message_from_instance::Payload,
) {
    // Ignore errors: if the queue is closed or stays full, the coordinator receives no heartbeats
    // and closes the stream.
    let _ = sender.try_send(MessageFromInstance { payload: Some(payload) });
}

fn timeout_close_reason() -> CloseReason {
    CloseReason::ConnectionLost(format!(
        "no message for {}",
        format_duration(IDLE_TIMEOUT.as_millis())
    ))
}

fn close_reason_for(status: &Status) -> CloseReason {
    let reason = std::error::Error::source(status)
        .map_or_else(|| status.message().into(), format_error_chain);
    match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => CloseReason::Denied(reason),
        _ => CloseReason::ConnectionLost(reason),
    }
}
