//! Arbiters: an agent without a lease asks other agents whether they have none either, and answers
//! the same question for them. An arbiter *vouches* for the asking node if the arbiter has no lease
//! itself, and has not promised the leader to refuse that node. [`yard_core::lease::arbiter`]
//! defines the protocol.
//!
//! The leader sends each agent its own *terms*, which are unrelated to Raft's terms. They cover
//! both of the agent's roles: the arbiters that it asks and its fence time, and the promises that
//! it keeps as an arbiter of others.
//!
//! **Invariant:** new terms take effect before they are written to disk, and are on disk before the
//! leader gets their acknowledgment. The leader relies on that acknowledgment when it marks a node
//! `Lost`.

use super::link::host_and_port;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use yard_agent_base::lease_file::lease_id_if_unexpired;
use yard_agent_base::node_files::{NodeFiles, NodeFilesError};
use yard_agent_sys::boot_clock_ms;
use yard_common::id::{LeaseId, NodeId};
use yard_convert::wire::Payload;
use yard_core::agent::LeaseDeadlines;
use yard_core::lease::{ArbiterAddress, ArbiterPoll, ArbiterTerms, ArbiterTermsAck, VouchQuery};
use yard_proto::internal::VouchRequest;
use yard_proto::internal::peer_service_client::PeerServiceClient;
use yard_runtime::identity::Principal;
use yard_runtime::tls::{ClientTls, ExpectedServer, channel};

/// The name of the file, in the agent's `identity` directory, that stores the terms.
const TERMS_FILE: &str = "arbiters";
/// The timeout of a request, including the connection. It is long because an arbiter's CPUs may be
/// saturated by its ranks.
const VOUCH_TIMEOUT: Duration = Duration::from_secs(10);

/// This node as an arbiter of others.
#[derive(Clone, Debug)]
pub(crate) struct Arbiter {
    /// `None` until a leader has sent terms.
    terms_tx: watch::Sender<Option<ArbiterTerms>>,
    own_lease_rx: watch::Receiver<LeaseDeadlines>,
    node_files: NodeFiles,
}

impl Arbiter {
    /// Loads the stored terms.
    pub(crate) fn load(
        node_files: NodeFiles,
        own_lease_rx: watch::Receiver<LeaseDeadlines>,
    ) -> Result<Arbiter, NodeFilesError> {
        Ok(Arbiter {
            terms_tx: watch::Sender::new(node_files.read(TERMS_FILE)?),
            own_lease_rx,
            node_files,
        })
    }

    /// Subscribes to the terms in effect.
    pub(crate) fn subscribe_to_terms(&self) -> watch::Receiver<Option<ArbiterTerms>> {
        self.terms_tx.subscribe()
    }

    /// Applies and stores terms that a leader has sent, and returns the acknowledgment for them.
    pub(crate) async fn accept_terms(
        &self,
        received_terms: &ArbiterTerms,
    ) -> Result<ArbiterTermsAck, NodeFilesError> {
        let merged_terms = received_terms.merged_with(self.terms_tx.borrow().as_ref());
        let ack = received_terms.acknowledgment(&merged_terms);
        if self.terms_tx.borrow().as_ref() != Some(&merged_terms) {
            self.terms_tx.send_replace(Some(merged_terms.clone()));
            let node_files = self.node_files.clone();
            let write_task =
                tokio::task::spawn_blocking(move || node_files.write(TERMS_FILE, &merged_terms));
            write_task.await.expect("writing a file does not panic")?;
        }
        Ok(ack)
    }

    /// Whether this node vouches for `asking_node`.
    pub(super) fn vouches_for(&self, asking_node: NodeId, query: VouchQuery) -> bool {
        let holds_lease = lease_id_if_unexpired(&self.own_lease_rx.borrow()).is_some();
        let terms = self.terms_tx.borrow();
        terms.as_ref().is_some_and(|terms| terms.vouches_for(asking_node, query, holds_lease))
    }
}

/// Asks all arbiters concurrently, and returns the poll as soon as it is won, which is when enough
/// of them have vouched. Returns `None` if too few arbiters vouch in time.
pub(crate) fn poll_arbiters(
    tls: &Arc<ClientTls>,
    terms: &ArbiterTerms,
    lease_id: LeaseId,
) -> impl Future<Output = Option<ArbiterPoll>> + use<> {
    // Take the poll's start time now, while `terms` are still in effect. By the time the returned
    // future runs, newer terms may have replaced them.
    let mut poll = ArbiterPoll::new(terms, lease_id, boot_clock_ms());
    let mut vouch_requests = JoinSet::new();
    for arbiter_address in &terms.arbiters {
        vouch_requests.spawn(timeout(
            VOUCH_TIMEOUT,
            request_vouch(Arc::clone(tls), arbiter_address.clone(), poll.query),
        ));
    }
    async move {
        while let Some(join_result) = vouch_requests.join_next().await {
            if let Ok(Ok(Some(arbiter_id))) = join_result
                && poll.on_vouch(arbiter_id)
            {
                return Some(poll);
            }
        }
        None
    }
}

/// Asks one arbiter, on a new connection. Returns its id if it vouches.
async fn request_vouch(
    tls: Arc<ClientTls>,
    arbiter_address: ArbiterAddress,
    query: VouchQuery,
) -> Option<NodeId> {
    let ArbiterAddress { node, host, port } = arbiter_address;
    let channel =
        channel(&host_and_port(&host, port)?, &tls, ExpectedServer::Only(Principal::Node(node)))
            .ok()?;
    let request = VouchRequest { query: query.to_payload().ok()? };
    let response = PeerServiceClient::new(channel).vouch(request).await;
    let log_failure = |status| tracing::debug!(%node, %status, "request to an arbiter failed");
    response.map_err(log_failure).ok()?.into_inner().vouches.then_some(node)
}
