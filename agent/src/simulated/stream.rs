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
use yard_proto::internal::agent_message::What as Out;
use yard_proto::internal::coordinator_message::What as In;
use yard_proto::internal::{self, AgentMessage, Hello, Ping, Reports};

pub(super) struct Node<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) machine: Machine,
    pub(super) held: watch::Receiver<Lease>,
    pub(super) new_leases: mpsc::Sender<LeaseId>,
    pub(super) terms: Option<Terms>,
}

struct Stream {
    out: mpsc::Sender<AgentMessage>,
    /// The number of report batches sent so far.
    sent: u64,
}

impl Stream {
    async fn send(&self, what: Out) -> Result<(), StreamError> {
        self.out.send(AgentMessage { what: Some(what) }).await.map_err(|_| StreamError::Closed)
    }
}

impl StreamHandler for Node<'_> {
    async fn serve(&mut self, route: &Route, welcomed: &mut Option<Instant>) -> StreamError {
        let Err(error) = self.run_stream(route, welcomed).await;
        error
    }
}

impl Node<'_> {
    async fn run_stream(
        &mut self,
        route: &Route,
        welcomed: &mut Option<Instant>,
    ) -> Result<Infallible, StreamError> {
        let (out, queue) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
        let mut stream = Stream { out, sent: 0 };
        let Ping { held_lease_id, fence, .. } = self.ping(0)?;
        let inventory = self.machine.inventory.to_payload()?;
        stream
            .send(Out::Hello(Hello {
                inventory,
                fence,
                held_lease_id,
                reads_packed_gang: true,
                ..Hello::default()
            }))
            .await?;
        let failed = |status| StreamError::Status(Box::new(status));
        let mut inbound =
            Box::pin(stream::open(self.cluster, route, queue)).await?.map_err(failed)?;
        let mut received = Instant::now();
        let mut facts_due = received;
        let mut heartbeats = self.cluster.connections.interval_ms.subscribe();
        loop {
            let interval = self.cluster.connections.interval();
            let timer_ms = self.machine.timer_ms().map(|ms| ms.saturating_sub(boot_ms()));
            tokio::select! {
                biased;
                Ok(()) = self.held.changed() => {
                    self.machine.step(Input::Lease(*self.held.borrow_and_update()));
                }
                message = inbound.message() => {
                    let what = message.map_err(failed)?.and_then(|message| message.what);
                    self.on_message(what.ok_or(StreamError::Closed)?, &stream).await?;
                    received = Instant::now();
                    welcomed.get_or_insert(received);
                }
                Ok(()) = heartbeats.changed() => {
                    let pinged = Instant::now();
                    if pinged > received + TIMEOUT_INTERVALS * interval {
                        return Err(StreamError::TimedOut);
                    }
                    stream.send(Out::Ping(self.ping(stream.sent)?)).await?;
                    if pinged >= facts_due {
                        facts_due = pinged + FACTS_INTERVAL;
                        let facts = Some(self.machine.facts());
                        stream.send(Out::Facts(internal::Facts { facts })).await?;
                    }
                }
                () = sleep(Duration::from_millis(timer_ms.unwrap_or(0))), if timer_ms.is_some() => {
                    self.machine.on_timer();
                }
            }
            // The automaton repeats earlier reports after the welcome.
            let unsent = std::mem::take(&mut self.machine.unsent);
            for batch in unsent.chunks(REPORTS_PER_BATCH_MAX).filter(|_| welcomed.is_some()) {
                stream.sent += 1;
                stream
                    .send(Out::Reports(Reports {
                        nth: stream.sent,
                        payload: batch.to_vec().to_payload()?,
                    }))
                    .await?;
            }
        }
    }

    fn ping(&self, sent: u64) -> Result<Ping, StreamError> {
        let held_lease_id = held_now(&self.held.borrow()).map(|lease| lease.0);
        Ok(Ping { held_lease_id, sent, fence: self.machine.agent.kept().fence.to_payload()? })
    }

    async fn on_message(&mut self, received: In, stream: &Stream) -> Result<(), StreamError> {
        match received {
            In::Welcome(welcome) => {
                self.cluster.learn_lease(welcome.lease_ms);
                self.machine.unsent.clear();
                self.machine.step(Input::Connected(Sequence(welcome.reported_sequence)));
            }
            In::Goodbye(goodbye) => return Err(StreamError::Goodbye(goodbye)),
            In::Reported(up_to) => self.machine.step(Input::Acknowledged(Sequence(up_to.sequence))),
            In::Desired(message) => {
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
            In::Terms(message) => {
                let terms = Terms::from_payload(&message.payload)?;
                let kept = terms.after(self.terms.as_ref());
                let payload = terms.receipt(self.terms.insert(kept)).to_payload()?;
                stream.send(Out::Receipt(internal::ArbiterReceipt { payload })).await?;
            }
            In::Pong(pong) => self.cluster.learn_lease(pong.lease_ms),
            In::Members(_)
            | In::DataCall(_)
            | In::Setup(_)
            | In::Preload(_)
            | In::Evacuate(_)
            | In::FileServer(_) => {}
        }
        Ok(())
    }
}
