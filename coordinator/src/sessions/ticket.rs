//! Questions to agents: the agent dials back to the member that asks, with a ticket.

use super::Answers;
use crate::limits::{TICKET_LIFE_MS, TICKETS_MAX, TICKETS_USER_MAX};
use crate::member::Member;
use crate::peers::Asked;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use thiserror::Error;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Status, Streaming};
use yard_common::id::{NodeId, PrincipalId};
use yard_common::state::NodeState;
use yard_proto::internal::agent_data::What;
use yard_proto::internal::{AgentData, DataCall, MemberData, member_data};

/// How long an agent may take to dial back before it is told again: what it was told is lost if it
/// dies, or if its control stream had broken and that was not noticed.
const TELL_AGAIN: Duration = Duration::from_secs(3);

/// A ticket: 128 bits that nobody guesses.
type Ticket = [u8; 16];

/// Tickets that were not shown yet.
#[derive(Default)]
pub(crate) struct Tickets(Mutex<BTreeMap<Ticket, Waiting>>);

/// A question that waits for its agent.
struct Waiting {
    node: NodeId,
    /// Who wants to know, unless that is the cluster itself.
    user: Option<PrincipalId>,
    ends_ms: u64,
    question: member_data::What,
    /// What follows the question. Its end says that no more is wanted.
    more: Answers<MemberData>,
    opened: oneshot::Sender<Answer>,
}

/// What an agent answers to one question. Dropping it tells the agent that no more is wanted.
pub(crate) struct Answer {
    inbound: Streaming<AgentData>,
    _wanted: DropGuard,
}

/// Why there is no answer.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum AskError {
    /// The node's agent has no control stream at present.
    #[error("node {name} {condition}: its agent is not connected")]
    NotInTouch { name: String, condition: &'static str },
    /// The agent of the node with this name was called, and did not dial back.
    #[error("the agent of node {0} did not open a data stream; can it reach this coordinator?")]
    NoDial(String),
    /// Nobody leads.
    #[error("no leader is reachable; try again")]
    NoLeader,
    /// Too many questions.
    #[error("too many pending requests to agents; try again")]
    TooMany,
    /// Too many of one user.
    #[error("you have {0} pending requests to agents, which is the per-user limit; try again")]
    TooManyOfOne(usize),
}

impl AskError {
    /// The error for a node whose agent is not connected.
    pub(crate) fn not_in_touch(member: &Member, node: NodeId) -> AskError {
        let (name, state) = name_and_state(member, node);
        let condition = match state {
            NodeState::Up | NodeState::Suspect => "is unreachable",
            NodeState::Lost => "is lost",
            NodeState::Removed => "was removed",
        };
        AskError::NotInTouch { name, condition }
    }
}

fn name_and_state(member: &Member, id: NodeId) -> (String, NodeState) {
    let (_, state) = member.raft.state();
    let found = state.nodes.get(id).map(|node| (node.name.to_string(), node.state));
    found.unwrap_or_else(|| (format!("number {id}"), NodeState::Removed))
}

impl Tickets {
    /// Makes a ticket. What was not shown in time is dropped first.
    fn issue(
        &self,
        member: &Member,
        node: NodeId,
        user: Option<PrincipalId>,
        question: member_data::What,
        more: Answers<MemberData>,
    ) -> Result<(Ticket, oneshot::Receiver<Answer>), AskError> {
        let mut waiting = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now_ms = member.env.boot_ms();
        waiting.retain(|_, one| one.ends_ms > now_ms && !one.opened.is_closed());
        if waiting.len() >= TICKETS_MAX {
            return Err(AskError::TooMany);
        }
        // Agents that do not dial back must not use up the tickets of others.
        let own = waiting.values().filter(|one| user.is_some() && one.user == user).count();
        if own >= TICKETS_USER_MAX {
            return Err(AskError::TooManyOfOne(own));
        }
        let high = member.env.random();
        let low = member.env.random();
        let ticket = (u128::from(high) << 64 | u128::from(low)).to_be_bytes();
        let (opened, answer) = oneshot::channel();
        let ends_ms = now_ms + TICKET_LIFE_MS;
        waiting.insert(ticket, Waiting { node, user, ends_ms, question, more, opened });
        Ok((ticket, answer))
    }

    /// Takes a ticket that a node shows. It is gone then, whatever comes of it.
    fn redeem(&self, shown: &[u8], node: NodeId, now_ms: u64) -> Option<Waiting> {
        let ticket = Ticket::try_from(shown).ok()?;
        let mut waiting = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let found = waiting.remove(&ticket)?;
        (found.node == node && found.ends_ms > now_ms).then_some(found)
    }
}

/// Asks the agent of a node something, and waits until it begins to answer. `user`: who wants to
/// know, unless that is the cluster itself.
pub(crate) async fn ask(
    member: &Member,
    node: NodeId,
    user: Option<PrincipalId>,
    question: member_data::What,
) -> Result<Answer, AskError> {
    ask_on(member, node, user, question, Box::pin(stream::pending())).await
}

/// Asks as [`ask`] does, and lets more follow. When that ends, no answer is wanted any more.
pub(crate) async fn ask_on(
    member: &Member,
    node: NodeId,
    user: Option<PrincipalId>,
    question: member_data::What,
    more: Answers<MemberData>,
) -> Result<Answer, AskError> {
    request(member, node, user, question, more, false).await
}

/// Asks for a short response, which the caller reads at once. This saves the agent a TLS handshake.
pub(crate) async fn ask_small(
    member: &Member,
    node: NodeId,
    user: Option<PrincipalId>,
    question: member_data::What,
) -> Result<Answer, AskError> {
    request(member, node, user, question, Box::pin(stream::pending()), true).await
}

async fn request(
    member: &Member,
    node: NodeId,
    user: Option<PrincipalId>,
    question: member_data::What,
    more: Answers<MemberData>,
    is_small: bool,
) -> Result<Answer, AskError> {
    let (ticket, mut answer) = member.tickets.issue(member, node, user, question, more)?;
    let call = DataCall {
        ticket: Bytes::copy_from_slice(&ticket),
        address: member.own_address(),
        member_id: member.id.0,
        user_id: user.map(|user| user.0),
        is_small,
    };
    let until = Instant::now() + Duration::from_millis(TICKET_LIFE_MS);
    while Instant::now() < until {
        if !tell(member, node, call.clone()).await? {
            return Err(AskError::not_in_touch(member, node));
        }
        // An agent that was only slow dials twice: the ticket is good once.
        if let Ok(dialled) = timeout(TELL_AGAIN, &mut answer).await {
            return dialled.map_err(|_| AskError::NoDial(name_and_state(member, node).0));
        }
        // The control stream of a node that has lost power seems to be open for long.
        if name_and_state(member, node).1 != NodeState::Up {
            return Err(AskError::not_in_touch(member, node));
        }
    }
    Err(AskError::NoDial(name_and_state(member, node).0))
}

/// Hands the call to the agent's control stream, which is on the leader.
async fn tell(member: &Member, node: NodeId, call: DataCall) -> Result<bool, AskError> {
    if member.leads() {
        return Ok(member.sessions.call(node, call));
    }
    let leader = member.leader().and_then(|leader| member.address_of(leader));
    let leader = leader.ok_or(AskError::NoLeader)?;
    let to = yard_common::id::MemberId(leader.member_id);
    match member.peers.call_agent(to, &leader.address, node, call).await {
        Ok(Asked::Answer(told)) => Ok(told),
        Ok(Asked::NotLeader) => Err(AskError::NoLeader),
        Err(error) => {
            tracing::debug!(%to, %error, "cannot call an agent through the leader");
            Err(AskError::NoLeader)
        }
    }
}

/// Serves a data stream that an agent opened.
///
/// # Errors
/// If it shows no good ticket.
pub(crate) async fn dial_back(
    member: &Member,
    node: NodeId,
    mut inbound: Streaming<AgentData>,
) -> Result<Answers<MemberData>, Status> {
    let refused = || Status::permission_denied("the ticket is unknown, already used, or expired");
    let first = timeout(Duration::from_millis(TICKET_LIFE_MS), inbound.message()).await;
    let first =
        first.map_err(|_| Status::deadline_exceeded("timed out waiting for the ticket"))??;
    let Some(What::Ticket(shown)) = first.and_then(|data| data.what) else {
        return Err(Status::invalid_argument("the ticket must be the first message"));
    };
    let now_ms = member.env.boot_ms();
    let waiting = member.tickets.redeem(&shown, node, now_ms).ok_or_else(refused)?;
    let wanted = CancellationToken::new();
    let answer = Answer { inbound, _wanted: wanted.clone().drop_guard() };
    // Whoever asked is gone: nothing is wanted any more.
    waiting.opened.send(answer).map_err(|_| Status::cancelled("the request was cancelled"))?;
    let question = MemberData { what: Some(waiting.question) };
    let stop = member.stop.clone();
    let over = async move {
        tokio::select! {
            () = wanted.cancelled() => (),
            () = stop.cancelled() => (),
        }
    };
    // The end of this stream says that no more is wanted.
    let rest = waiting.more.take_until(Box::pin(over));
    Ok(Box::pin(stream::iter([Ok(question)]).chain(rest)))
}

impl Answer {
    /// The next part of the answer; none: that was all.
    ///
    /// # Errors
    /// If the stream broke.
    pub(crate) async fn next(&mut self) -> Result<Option<What>, Status> {
        loop {
            match self.inbound.message().await? {
                Some(AgentData { what: Some(What::End(_)) }) => return Ok(None),
                // An agent that dies ends the stream as well, without a last word.
                None => {
                    return Err(Status::unavailable(
                        "the agent closed the stream before the response was complete",
                    ));
                }
                Some(AgentData { what: Some(what) }) => return Ok(Some(what)),
                // Something of a newer version.
                Some(AgentData { what: None }) => {}
            }
        }
    }
}
