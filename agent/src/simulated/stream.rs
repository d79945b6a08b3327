//! The control stream of a simulated agent, with the messages and intervals of a real one.

use super::machine::Machine;
use crate::cluster::{Cluster, link::Route};
use crate::limits::{REPORTS_PER_BATCH_MAX, STREAM_QUEUE_LEN_MAX};
use crate::session::control::StreamHandler;
use crate::session::stream::{self, FACTS_INTERVAL, StreamError, TIMEOUT_INTERVALS};
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use yard_agent_base::lease_file::held_now;
use yard_agent_sys::boot_ms;
use yard_common::id::{LeaseId, Sequence};
use yard_convert::wire::Payload;
use yard_core::agent::{Desired, Input, Lease};
use yard_core::lease::Terms;
use yard_proto::internal::agent_message::What as Outbound;
use yard_proto::internal::coordinator_message::What as Inbound;
use yard_proto::internal::{self, AgentMessage, Hello, Ping, Reports};

/// Serves the control streams of one simulated node.
pub(super) struct Node<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) machine: Machine,
    pub(super) held: watch::Receiver<Lease>,
    pub(super) new_leases: mpsc::Sender<LeaseId>,
    /// The node's terms as an arbiter, which a real agent stores on disk.
    pub(super) terms: Option<Terms>,
}

struct Stream {
    out: mpsc::Sender<AgentMessage>,
    sent: u64,
}

impl Stream {
    async fn send(&self, content: Outbound) -> Result<(), StreamError> {
        self.out.send(AgentMessage { what: Some(content) }).await.map_err(|_| StreamError::Closed)
    }
}

impl StreamHandler for Node<'_> {
    async fn serve(&mut self, route: &Route, welcomed_at: &mut Option<Instant>) -> StreamError {
        let Err(error) = self.run_stream(route, welcomed_at).await;
        error
    }
}

impl Node<'_> {
    async fn run_stream(
        &mut self,
        route: &Route,
        welcomed_at: &mut Option<Instant>,
    ) -> Result<Infallible, StreamError> {
        let (outbound_tx, outbound_rx) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
        let mut stream = Stream { out: outbound_tx, sent: 0 };
        let Ping { held_lease_id, fence, .. } = self.ping(stream.sent)?;
        let inventory = self.machine.inventory.to_payload()?;
        let hello =
            Hello { inventory, fence, held_lease_id, reads_packed_gang: true, ..Hello::default() };
        stream.send(Outbound::Hello(hello)).await?;
        let to_stream_error = |status| StreamError::Status(Box::new(status));
        let mut inbound = Box::pin(stream::open(self.cluster, route, outbound_rx))
            .await?
            .map_err(to_stream_error)?;
        let mut last_received_at = Instant::now();
        let mut details_due_at = last_received_at;
        let mut heartbeats = self.cluster.connections.interval_ms.subscribe();
        loop {
            let interval = self.cluster.connections.interval();
            let timer_delay_ms =
                self.machine.timer_ms().map(|timer_at_ms| timer_at_ms.saturating_sub(boot_ms()));
            tokio::select! {
                biased;
                Ok(()) = self.held.changed() => {
                    self.machine.step(Input::Lease(*self.held.borrow_and_update()));
                }
                message = inbound.message() => {
                    let message = message.map_err(to_stream_error)?;
                    let content = message.and_then(|message| message.what);
                    self.on_message(content.ok_or(StreamError::Closed)?, &stream).await?;
                    last_received_at = Instant::now();
                    welcomed_at.get_or_insert(last_received_at);
                }
                Ok(()) = heartbeats.changed() => {
                    let now = Instant::now();
                    if now > last_received_at + TIMEOUT_INTERVALS * interval {
                        return Err(StreamError::TimedOut);
                    }
                    stream.send(Outbound::Ping(self.ping(stream.sent)?)).await?;
                    if now >= details_due_at {
                        details_due_at = now + FACTS_INTERVAL;
                        let node_details = Some(self.machine.facts());
                        let message = internal::Facts { facts: node_details };
                        stream.send(Outbound::Facts(message)).await?;
                    }
                }
                () = sleep(Duration::from_millis(timer_delay_ms.unwrap_or(0))),
                    if timer_delay_ms.is_some() =>
                {
                    self.machine.on_timer();
                }
            }
            // Reports from before the welcome are dropped: the automaton repeats them afterwards.
            let unsent_reports = std::mem::take(&mut self.machine.unsent);
            for batch in
                unsent_reports.chunks(REPORTS_PER_BATCH_MAX).filter(|_| welcomed_at.is_some())
            {
                stream.sent += 1;
                let reports = Reports { nth: stream.sent, payload: batch.to_vec().to_payload()? };
                stream.send(Outbound::Reports(reports)).await?;
            }
        }
    }

    fn ping(&self, sent_batch_count: u64) -> Result<Ping, StreamError> {
        let held_lease_id = held_now(&self.held.borrow()).map(|lease| lease.0);
        Ok(Ping {
            held_lease_id,
            sent: sent_batch_count,
            fence: self.machine.agent.kept().fence.to_payload()?,
        })
    }

    async fn on_message(&mut self, content: Inbound, stream: &Stream) -> Result<(), StreamError> {
        match content {
            Inbound::Welcome(welcome) => {
                self.cluster.learn_lease(welcome.lease_ms);
                self.machine.unsent.clear();
                self.machine.step(Input::Connected(Sequence(welcome.reported_sequence)));
            }
            Inbound::Goodbye(goodbye) => return Err(StreamError::Goodbye(goodbye)),
            Inbound::Reported(ack) => {
                self.machine.step(Input::Acknowledged(Sequence(ack.sequence)))
            }
            Inbound::Desired(message) => {
                let desired = Desired::from_payload(&message.payload)?;
                for detail in &message.details {
                    let assignment = desired
                        .assignments
                        .iter()
                        .find(|assignment| assignment.id.allocation.0 == detail.allocation_id);
                    if let Some(assignment) = assignment {
                        self.machine.add(assignment, detail);
                    }
                }
                if desired.lease > self.held.borrow().id {
                    self.new_leases.send(desired.lease).await.map_err(|_| StreamError::Closed)?;
                }
                self.machine.step(Input::Desired(desired));
            }
            Inbound::Terms(message) => {
                let terms = Terms::from_payload(&message.payload)?;
                let merged_terms = terms.after(self.terms.as_ref());
                let payload = terms.receipt(self.terms.insert(merged_terms)).to_payload()?;
                stream.send(Outbound::Receipt(internal::ArbiterReceipt { payload })).await?;
            }
            Inbound::Pong(pong) => self.cluster.learn_lease(pong.lease_ms),
            Inbound::Members(_)
            | Inbound::DataCall(_)
            | Inbound::Setup(_)
            | Inbound::Preload(_)
            | Inbound::Evacuate(_)
            | Inbound::FileServer(_) => {}
        }
        Ok(())
    }
}
