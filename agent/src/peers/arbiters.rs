//! Arbiters: an agent without a lease asks other ones whether they have none either, and answers
//! them. The rule is that of [`yard_core::lease::arbiter`].
//!
//! **Invariant:** terms are in force before they are written, and written before the leader hears
//! of it: it gives a node up on that word.

use super::link::at;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use yard_agent_base::lease_file::held_now;
use yard_agent_base::node_files::{NodeFiles, NodeFilesError};
use yard_agent_sys::boot_ms;
use yard_common::id::{LeaseId, NodeId};
use yard_convert::wire::Payload;
use yard_core::agent::Lease;
use yard_core::lease::{Contact, Poll, Question, Receipt, Terms};
use yard_proto::internal::VouchRequest;
use yard_proto::internal::peer_service_client::PeerServiceClient;
use yard_runtime::identity::Principal;
use yard_runtime::tls::{ClientTls, Expect, channel};

/// The file of the terms.
const FILE: &str = "arbiters";
/// How long an arbiter may take, with the connection: machines are busy with their ranks.
const ANSWER: Duration = Duration::from_secs(10);

/// This node as an arbiter of others.
#[derive(Clone, Debug)]
pub(crate) struct Arbiter {
    /// None before a leader has told any.
    terms: watch::Sender<Option<Terms>>,
    held: watch::Receiver<Lease>,
    node_files: NodeFiles,
}

impl Arbiter {
    /// Begins with what is on disk. `held`: the node's own lease.
    pub(crate) fn load(
        node_files: NodeFiles,
        held: watch::Receiver<Lease>,
    ) -> Result<Arbiter, NodeFilesError> {
        Ok(Arbiter { terms: watch::Sender::new(node_files.read(FILE)?), held, node_files })
    }

    /// The terms in force, and news of later ones.
    pub(crate) fn watch(&self) -> watch::Receiver<Option<Terms>> {
        self.terms.subscribe()
    }

    /// Takes terms that a leader has sent.
    pub(crate) async fn learn(&self, told: &Terms) -> Result<Receipt, NodeFilesError> {
        let kept = told.after(self.terms.borrow().as_ref());
        let receipt = told.receipt(&kept);
        if self.terms.borrow().as_ref() != Some(&kept) {
            self.terms.send_replace(Some(kept.clone()));
            let node_files = self.node_files.clone();
            let saved = tokio::task::spawn_blocking(move || node_files.write(FILE, &kept));
            saved.await.expect("writing a file does not panic")?;
        }
        Ok(receipt)
    }

    /// Its answer to another node.
    pub(super) fn vouches(&self, asker: NodeId, question: Question) -> bool {
        let holds_lease = held_now(&self.held.borrow()).is_some();
        let terms = self.terms.borrow();
        terms.as_ref().is_some_and(|terms| terms.vouches(asker, question, holds_lease))
    }
}

/// Asks all arbiters at once, until enough vouch or all have had their time. None: too few did.
pub(crate) fn poll(
    tls: &Arc<ClientTls>,
    terms: &Terms,
    lease: LeaseId,
) -> impl Future<Output = Option<Poll>> + use<> {
    // The time is read with the terms at hand: later ones may be in force when the poll runs.
    let mut poll = Poll::new(terms, lease, boot_ms());
    let mut answers = JoinSet::new();
    for contact in &terms.arbiters {
        answers.spawn(timeout(ANSWER, ask(Arc::clone(tls), contact.clone(), poll.question)));
    }
    async move {
        while let Some(answer) = answers.join_next().await {
            if let Ok(Ok(Some(arbiter))) = answer
                && poll.on_vouch(arbiter)
            {
                return Some(poll);
            }
        }
        None
    }
}

/// Asks one, on a connection that ends with its answer. Returns it if it vouches.
async fn ask(tls: Arc<ClientTls>, contact: Contact, question: Question) -> Option<NodeId> {
    let Contact { node, host, port } = contact;
    let channel = channel(&at(&host, port)?, &tls, Expect::Only(Principal::Node(node))).ok()?;
    let request = VouchRequest { question: question.to_payload().ok()? };
    let answer = PeerServiceClient::new(channel).vouch(request).await;
    let unheard = |status| tracing::debug!(%node, %status, "request to an arbiter failed");
    answer.map_err(unheard).ok()?.into_inner().vouches.then_some(node)
}
