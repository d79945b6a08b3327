//! The control stream of a simulated agent, with the messages and intervals of a real one.

use super::data;
use super::machine::SimulatedMachine;
use crate::cluster::{Cluster, link::Route};
use crate::limits::{REPORTS_PER_BATCH_MAX, STREAM_QUEUE_LEN_MAX};
use crate::session::control::StreamHandler;
use crate::session::leader_timeout::LeaderTimeout;
use crate::session::stream::{self, StreamError};
use parking_lot::{Mutex, MutexGuard};
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use yard_agent_base::lease_file::lease_id_if_unexpired;
use yard_agent_sys::boot_clock_ms;
use yard_common::id::{LeaseId, Sequence};
use yard_convert::wire::Payload;
use yard_core::agent::{DesiredSet, Input, LeaseDeadlines};
use yard_core::lease::ArbiterTerms;
use yard_proto::internal::agent_message::Payload as Outbound;
use yard_proto::internal::coordinator_message::Payload as Inbound;
use yard_proto::internal::{self, AgentMessage, Hello, Ping, ReportBatch};

/// Serves the control streams of one simulated node.
pub(super) struct SimulatedStreamHandler<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) machine: &'a Mutex<SimulatedMachine>,
    pub(super) lease_rx: watch::Receiver<LeaseDeadlines>,
    pub(super) new_lease_tx: mpsc::Sender<LeaseId>,
    /// The arbiter and fencing settings from the leader, which a real agent stores on disk.
    pub(super) arbiter_terms: Option<ArbiterTerms>,
    /// Passes a copy of `arbiter_terms` to the lease renewer, which needs the fence times.
    pub(super) renewer_terms_tx: watch::Sender<Option<ArbiterTerms>>,
}

struct OutboundStream {
    outbound_tx: mpsc::Sender<AgentMessage>,
    sent_batch_count: u64,
}

impl OutboundStream {
    async fn send(&self, payload: Outbound) -> Result<(), StreamError> {
        self.outbound_tx
            .send(AgentMessage { payload: Some(payload) })
            .await
            .map_err(|_| StreamError::Closed)
    }
}

impl StreamHandler for SimulatedStreamHandler<'_> {
    async fn serve(&mut self, route: &Route, welcomed_at: &mut Option<Instant>) -> StreamError {
        let Err(error) = self.run_stream(route, welcomed_at).await;
        error
    }
}

impl<'a> SimulatedStreamHandler<'a> {
    fn machine(&self) -> MutexGuard<'a, SimulatedMachine> {
        self.machine.lock()
    }

    fn hello(&mut self) -> Result<Hello, StreamError> {
        let Ping { held_lease_id, fence, .. } = self.ping_message(/* sent_batch_count */ 0)?;
        let machine = self.machine();
        Ok(Hello {
            agent_version: machine.inventory.version.clone(),
            inventory: machine.inventory.to_payload()?,
            fence,
            held_lease_id,
            reads_packed_gang: true,
            ..Hello::default()
        })
    }

    async fn run_stream(
        &mut self,
        route: &Route,
        welcomed_at: &mut Option<Instant>,
    ) -> Result<Infallible, StreamError> {
        let (outbound_tx, outbound_rx) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
        let mut outbound = OutboundStream { outbound_tx, sent_batch_count: 0 };
        outbound.send(Outbound::Hello(self.hello()?)).await?;
        let to_stream_error = |status| StreamError::Status(Box::new(status));
        let mut inbound = Box::pin(stream::open(self.cluster, route, outbound_rx))
            .await?
            .map_err(to_stream_error)?;
        let mut leader_timeout = LeaderTimeout::start();
        let mut details_due_at = Instant::now();
        // Each lease renewal sets the interval again, so this channel changes once per heartbeat.
        let mut heartbeat_ticks = self.cluster.connections.heartbeat_interval_ms.subscribe();
        loop {
            let leader_deadline = leader_timeout.deadline(&self.cluster.connections, route);
            let timer_delay_ms = self
                .machine()
                .next_timer_at_ms()
                .map(|timer_at_ms| timer_at_ms.saturating_sub(boot_clock_ms()));
            tokio::select! {
                biased;
                Ok(()) = self.lease_rx.changed() => {
                    self.machine().step(Input::Lease(*self.lease_rx.borrow_and_update()));
                }
                message = inbound.message() => {
                    let message = message.map_err(to_stream_error)?;
                    let payload = message.and_then(|message| message.payload);
                    if let Some(Inbound::Welcome(_)) = payload {
                        welcomed_at.get_or_insert_with(Instant::now);
                    }
                    self.on_message(payload.ok_or(StreamError::Closed)?, &outbound).await?;
                    leader_timeout = LeaderTimeout::start();
                }
                Ok(()) = heartbeat_ticks.changed() => {
                    let now = Instant::now();
                    if now > leader_deadline {
                        return Err(StreamError::TimedOut);
                    }
                    let ping = self.ping_message(outbound.sent_batch_count)?;
                    outbound.send(Outbound::Ping(ping)).await?;
                    if now >= details_due_at {
                        details_due_at = now + stream::node_details_interval(self.cluster);
                        let node_details = Some(self.machine().node_details());
                        let message = internal::NodeDetailsReport { details: node_details };
                        outbound.send(Outbound::NodeDetails(message)).await?;
                    }
                }
                () = sleep(Duration::from_millis(timer_delay_ms.unwrap_or(0))),
                    if timer_delay_ms.is_some() =>
                {
                    self.machine().on_timer();
                }
            }
            // Reports from before the `Welcome` are dropped: the automaton repeats them afterwards.
            let unsent_reports = std::mem::take(&mut self.machine().unsent_reports);
            for batch in
                unsent_reports.chunks(REPORTS_PER_BATCH_MAX).filter(|_| welcomed_at.is_some())
            {
                outbound.sent_batch_count += 1;
                let reports = ReportBatch {
                    batch_number: outbound.sent_batch_count,
                    payload: batch.to_vec().to_payload()?,
                };
                outbound.send(Outbound::Reports(reports)).await?;
            }
        }
    }

    fn ping_message(&self, sent_batch_count: u64) -> Result<Ping, StreamError> {
        let held_lease_id = lease_id_if_unexpired(&self.lease_rx.borrow()).map(|lease| lease.0);
        Ok(Ping {
            held_lease_id,
            sent_batch_count,
            fence: self.machine().automaton.persistent_state().fence.to_payload()?,
        })
    }

    async fn on_message(
        &mut self,
        inbound: Inbound,
        outbound: &OutboundStream,
    ) -> Result<(), StreamError> {
        match inbound {
            Inbound::Welcome(welcome) => {
                self.cluster.record_lease_duration(welcome.lease_ms);
                self.machine().unsent_reports.clear();
                self.machine().step(Input::Connected(Sequence(welcome.last_report_sequence)));
            }
            Inbound::Goodbye(goodbye) => return Err(StreamError::Goodbye(goodbye)),
            Inbound::ReportAck(ack) => {
                self.machine().step(Input::Acknowledged(Sequence(ack.sequence)))
            }
            Inbound::Desired(message) => {
                let desired_set = DesiredSet::from_payload(&message.payload)?;
                for detail in &message.details {
                    let assignment = desired_set
                        .assignments
                        .iter()
                        .find(|assignment| assignment.id.allocation.0 == detail.allocation_id);
                    if let Some(assignment) = assignment {
                        self.machine().add_shim(assignment, detail);
                    }
                }
                if desired_set.lease > self.lease_rx.borrow().id {
                    self.new_lease_tx
                        .send(desired_set.lease)
                        .await
                        .map_err(|_| StreamError::Closed)?;
                }
                self.machine().step(Input::Desired(desired_set));
            }
            Inbound::ArbiterTerms(message) => {
                let terms = ArbiterTerms::from_payload(&message.payload)?;
                let merged_terms = terms.merged_with(self.arbiter_terms.as_ref());
                // Simulated nodes accept no connections, so there is no arbiter to poll.
                let renewer_terms = ArbiterTerms { arbiters: Vec::new(), ..merged_terms.clone() };
                self.renewer_terms_tx.send_replace(Some(renewer_terms));
                let payload =
                    terms.acknowledgment(self.arbiter_terms.insert(merged_terms)).to_payload()?;
                outbound
                    .send(Outbound::ArbiterTermsAck(internal::ArbiterTermsAck { payload }))
                    .await?;
            }
            Inbound::Pong(pong) => self.cluster.record_lease_duration(pong.lease_ms),
            Inbound::DataCall(call) => {
                // After a failure, the request times out on the coordinator.
                if let Ok(client) = self.cluster.client_for_call(&call) {
                    tokio::spawn(data::answer(client, call));
                }
            }
            Inbound::Members(_)
            | Inbound::Setup(_)
            | Inbound::PreloadImages(_)
            | Inbound::Evacuate(_)
            | Inbound::CheckpointWork(_)
            | Inbound::SpareAssignments(_)
            | Inbound::FileServer(_) => {}
        }
        Ok(())
    }
}
