//! The stream of one service instance: the leader sends the instance its *work* (machine intents
//! for a provider, notifications for a portal), and receives its reports. The leader also sends
//! *queries* on behalf of API calls, for example to get a provider's list of VMs.
//!
//! **Invariants.** Work comes from the applied state, and is sent only after a majority has
//! confirmed that this coordinator still leads. The caller's certificate is checked again before
//! work or a query is sent, and whenever a message arrives.

use super::failure_reports::FailureReports;
use super::portal;
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::instances::{ActivationSignal, Attachment, CloseReason, Query};
use crate::provisioning::provider;
use crate::sessions::ResponseStream;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Streaming;
use yard_common::id::{LogIndex, PrincipalId};
use yard_core::provision::ServiceKind;
use yard_proto::instance::{IDLE_TIMEOUT as INSTANCE_TIMEOUT, QUERIES_MAX};
use yard_proto::internal::message_from_instance::Payload as InboundMessage;
use yard_proto::internal::message_to_instance::Payload as OutboundMessage;
use yard_proto::internal::{
    Heartbeat, InstanceQueryOrAnswer, InstanceRedirect, InstanceRefusal, InstanceStandby,
    InstanceWelcome, MessageFromInstance, MessageToInstance,
};

/// The pause after computing the work, as a multiple of the time that the computation took. With
/// this factor, computing takes at most a tenth of the session's time.
const RECOMPUTE_PAUSE_FACTOR: u32 = 9;
/// The minimum length of that pause.
const RECOMPUTE_PAUSE_MIN: Duration = Duration::from_millis(20);

/// The session of a connected instance. Dropping it lets a standby instance take over.
struct Session {
    api: Api,
    caller: ApiCaller,
    /// The service to which the instance belongs.
    service: PrincipalId,
    kind: ServiceKind,
    /// Identifies the instance in the leader's registry of instances.
    instance_serial: u64,
    /// Fires when the instance becomes active.
    activation_signal: ActivationSignal,
    inbound: Streaming<MessageFromInstance>,
    applied_index: watch::Receiver<LogIndex>,
    /// The last work that was sent; `None` if the instance has not been active yet.
    last_work: Option<Bytes>,
    /// The work is not recomputed before this time.
    next_recompute_at: Instant,
    /// The log index of the membership entry whose coordinator addresses were sent last.
    sent_membership_index: u64,
    queries: mpsc::Receiver<Query>,
    /// For each query that the instance has yet to answer, by query id: the channel for the answer.
    pending_queries: BTreeMap<u64, oneshot::Sender<Bytes>>,
    last_query_id: u64,
    /// Used only for a portal.
    failure_reports: FailureReports,
}

/// A session, its first outbound messages, and the receiver of the reason for closing it.
type OpenedSession = (Session, Vec<OutboundMessage>, oneshot::Receiver<CloseReason>);

impl Api {
    pub(super) async fn attach_instance(
        &self,
        caller: &ApiCaller,
        inbound: Streaming<MessageFromInstance>,
    ) -> Result<ResponseStream<MessageToInstance>, Refusal> {
        let api = self.clone();
        let caller = caller.clone();
        // A service authenticates as a user does, so `user` returns the service's id.
        let service = caller.user()?;
        // The connection polls this future, so no Tokio task outlives the connection.
        let outbound_messages = async move {
            match Session::open(api.clone(), caller, service, inbound).await {
                Ok((session, first_messages, close_rx)) => stream::iter(first_messages)
                    .chain(session.into_outbound_messages(close_rx))
                    .left_stream(),
                Err(close_reason) => {
                    stream::iter([api.closing_message(service, close_reason)]).right_stream()
                }
            }
        };
        Ok(Box::pin(
            outbound_messages
                .flatten_stream()
                .map(|outbound_message| Ok(MessageToInstance { payload: Some(outbound_message) })),
        ))
    }

    /// The last message of a stream, which gives the instance the reason for the closing.
    fn closing_message(&self, service: PrincipalId, close_reason: CloseReason) -> OutboundMessage {
        match close_reason {
            CloseReason::Reconnect(reason) => {
                tracing::debug!(%service, reason, "the stream of a service instance closed");
                let leader = self.leader().filter(|leader| *leader != self.id);
                let leader = leader.and_then(|leader| self.address_of(leader));
                OutboundMessage::Redirect(InstanceRedirect { leader, reason })
            }
            CloseReason::Refuse(reason) => {
                tracing::warn!(%service, reason, "refused a service instance");
                OutboundMessage::Refusal(InstanceRefusal { reason })
            }
        }
    }

    async fn confirm_leadership(&self) -> Result<(), CloseReason> {
        let barrier = timeout(INSTANCE_TIMEOUT, self.raft.read_barrier()).await;
        if matches!(barrier, Ok(Ok(_))) { Ok(()) } else { Err(CloseReason::not_leader()) }
    }
}

impl Session {
    async fn open(
        api: Api,
        caller: ApiCaller,
        service: PrincipalId,
        mut inbound: Streaming<MessageFromInstance>,
    ) -> Result<OpenedSession, CloseReason> {
        let first_message = timeout(INSTANCE_TIMEOUT, inbound.message()).await;
        let Ok(Ok(Some(MessageFromInstance { payload: Some(InboundMessage::Hello(hello)) }))) =
            first_message
        else {
            return Err(CloseReason::Reconnect("the stream did not begin with a hello".into()));
        };
        if hello.incarnation > api.incarnation.0 {
            return Err(CloseReason::Reconnect(format!(
                "this coordinator belongs to incarnation {} of the cluster, which has since been \
                 restored from a backup",
                api.incarnation
            )));
        }
        api.confirm_leadership().await?;
        let (_, state) = api.raft.state();
        let kind = state.services.get(&service).ok_or_else(revoked_close_reason)?.kind;
        let (instance, warnings) = match kind {
            ServiceKind::Provider => (provider::decode_hello(&hello.payload)?, Vec::new()),
            ServiceKind::Portal => portal::parse_hello(&state, &hello.payload)?,
        };
        yard_common::version::check_peer("service", &instance.version)
            .map_err(|error| CloseReason::Refuse(error.to_string()))?;
        provider::check_cloud_account(&state, service, &instance)?;
        let Attachment { serial, activation_signal, closed: close_rx, queries } =
            api.service_instances.attach(service, instance)?;
        let members = api.member_addresses();
        let sent_membership_index = members.log_index;
        let mut first_messages = vec![OutboundMessage::Welcome(InstanceWelcome {
            service: state.principals[service].name.to_string(),
            incarnation: api.incarnation.0,
            members: Some(members),
            warnings,
        })];
        if let Some(active_instance) = api
            .service_instances
            .oldest(service)
            .filter(|active_instance| active_instance.serial != serial)
        {
            first_messages.push(OutboundMessage::Standby(InstanceStandby {
                active_host: active_instance.instance.host.into(),
            }));
        }
        let mut applied_index = api.raft.watch_applied_index();
        applied_index.mark_changed();
        let session = Session {
            api,
            caller,
            service,
            kind,
            instance_serial: serial,
            activation_signal,
            inbound,
            applied_index,
            last_work: None,
            next_recompute_at: Instant::now(),
            sent_membership_index,
            queries,
            pending_queries: BTreeMap::new(),
            last_query_id: 0,
            failure_reports: FailureReports::default(),
        };
        Ok((session, first_messages, close_rx))
    }

    fn into_outbound_messages(
        self,
        close_rx: oneshot::Receiver<CloseReason>,
    ) -> impl stream::Stream<Item = OutboundMessage> + Send {
        stream::unfold(Some((self, close_rx)), |stream_state| async move {
            let (mut session, mut close_rx) = stream_state?;
            let stop = session.api.stop.clone();
            let outcome = tokio::select! {
                biased;
                () = stop.cancelled() => {
                    Err(CloseReason::Reconnect("this coordinator is stopping".into()))
                }
                close_reason = &mut close_rx => {
                    Err(close_reason.unwrap_or_else(|_| CloseReason::not_leader()))
                }
                outcome = session.next_outbound_message() => outcome,
            };
            Some(match outcome {
                Ok(outbound_message) => (outbound_message, Some((session, close_rx))),
                Err(close_reason) => {
                    (session.api.closing_message(session.service, close_reason), None)
                }
            })
        })
    }

    /// Handles events until one of them produces a message for the instance.
    async fn next_outbound_message(&mut self) -> Result<OutboundMessage, CloseReason> {
        loop {
            if self.api.raft.membership_index().0 > self.sent_membership_index {
                let members = self.api.member_addresses();
                self.sent_membership_index = members.log_index;
                return Ok(OutboundMessage::Members(members));
            }
            let activation_signal = &self.activation_signal;
            let applied_index = &mut self.applied_index;
            let next_recompute_at = self.next_recompute_at;
            let work_due = async move {
                activation_signal.fired().await;
                sleep_until(next_recompute_at).await;
                applied_index.changed().await
            };
            let outbound_message = tokio::select! {
                // Work has priority; otherwise an instance that reports continuously would get
                // none.
                biased;
                Ok(()) = work_due => self.refresh_work().await?,
                Some(()) = self.failure_reports.finish_next() => {
                    // A failure report is ready. Force a recomputation of the work, although the
                    // state has not changed.
                    self.applied_index.mark_changed();
                    None
                }
                Some(query) = self.queries.recv() => self.on_query(query)?,
                message = self.inbound.message() => match message {
                    Ok(Some(message)) => self.on_message(message).await?,
                    Ok(None) | Err(_) => {
                        return Err(CloseReason::Reconnect("the instance closed the stream".into()));
                    }
                },
            };
            if let Some(outbound_message) = outbound_message {
                return Ok(outbound_message);
            }
        }
    }

    /// Returns the message that forwards a query, or drops the query if too many are pending.
    fn on_query(
        &mut self,
        (payload, answer_tx): Query,
    ) -> Result<Option<OutboundMessage>, CloseReason> {
        self.check_caller()?;
        self.pending_queries.retain(|_, sender| !sender.is_closed());
        if self.pending_queries.len() >= QUERIES_MAX {
            return Ok(None);
        }
        self.last_query_id += 1;
        self.pending_queries.insert(self.last_query_id, answer_tx);
        Ok(Some(OutboundMessage::Query(InstanceQueryOrAnswer { id: self.last_query_id, payload })))
    }

    async fn on_message(
        &mut self,
        message: MessageFromInstance,
    ) -> Result<Option<OutboundMessage>, CloseReason> {
        self.api.service_instances.record_heartbeat(self.service, self.instance_serial);
        self.check_caller()?;
        match message.payload {
            Some(InboundMessage::Heartbeat(_)) => {
                self.api.confirm_leadership().await?;
                return Ok(Some(OutboundMessage::Heartbeat(Heartbeat {})));
            }
            // A report is accepted only from an instance that has received work.
            Some(InboundMessage::Report(report)) if self.last_work.is_some() => match self.kind {
                ServiceKind::Provider => {
                    provider::commit_observations(&self.api, self.service, &report).await?
                }
                ServiceKind::Portal => {
                    portal::commit_report(&self.api, self.service, &report).await?
                }
            },
            Some(InboundMessage::Answer(answer)) => {
                // The sender of the query may have stopped waiting.
                let _ = self
                    .pending_queries
                    .remove(&answer.id)
                    .map(|sender| sender.send(answer.payload));
            }
            // `None` is a kind of message that a later version has added.
            Some(InboundMessage::Report(_) | InboundMessage::Hello(_)) | None => {}
        }
        Ok(None)
    }

    /// Recomputes the work, and returns it as a message if it has changed.
    async fn refresh_work(&mut self) -> Result<Option<OutboundMessage>, CloseReason> {
        let started_at = Instant::now();
        let (_, state) = self.api.raft.state();
        let work = match self.kind {
            ServiceKind::Provider => provider::encode_work(&self.api, &state, self.service)?,
            ServiceKind::Portal => {
                portal::encode_work(&self.api, &state, &mut self.failure_reports)
            }
        };
        self.next_recompute_at =
            Instant::now() + RECOMPUTE_PAUSE_MIN.max(started_at.elapsed() * RECOMPUTE_PAUSE_FACTOR);
        if self.last_work.as_ref() == Some(&work) {
            return Ok(None);
        }
        self.api.confirm_leadership().await?;
        self.check_caller()?;
        self.last_work = Some(work.clone());
        Ok(Some(OutboundMessage::Work(work)))
    }

    fn check_caller(&self) -> Result<(), CloseReason> {
        if !self
            .caller
            .certificate()
            .is_ok_and(|certificate| certificate.is_unexpired(self.api.env.wall_ms()))
        {
            // Let the instance reconnect: it has probably renewed its certificate in the meantime.
            return Err(CloseReason::Reconnect(
                "the certificate of this stream has expired".into(),
            ));
        }
        self.caller.reauthorize(&self.api).map_err(|_| revoked_close_reason())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.api.service_instances.detach(
            self.service,
            self.instance_serial,
            CloseReason::not_leader(),
        );
    }
}

fn revoked_close_reason() -> CloseReason {
    let reason = "the service was removed, or this instance's certificate was revoked; `yard \
                  service token NAME` creates a new token";
    CloseReason::Refuse(reason.into())
}
