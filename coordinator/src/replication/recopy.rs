//! Has nodes send outputs and logs again when the coordinators have lost them: to damage, or in a
//! restore.
//!
//! **Invariant.** A copy that was evicted is not requested again, except once after a restore.
//! Otherwise copies would evict each other forever.

use super::ReplicationError;
use super::item::serving;
use super::repair::{PERIOD_MS, RETRY};
use super::survey::survey;
use super::uncopied::{find, query};
use crate::limits::ENDED_LIFE_MS;
use crate::member::Member;
use crate::member::attempts::Search;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use yard_common::id::NodeId;
use yard_common::state::NodeState;
use yard_core::state::State;

/// Requests copies after a start, after damage, and periodically. Never returns.
pub(super) async fn run(member: &Arc<Member>) {
    let mut waiting = restored_nodes(member);
    let mut retry = RETRY;
    loop {
        let is_complete = request_copies(member, &mut waiting).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot determine the copies that nodes must send again");
            false
        });
        let pause = if is_complete {
            Duration::from_millis(PERIOD_MS)
        } else {
            retry.next(member.env.random())
        };
        if timeout(pause, member.replication.damage.notified()).await.is_ok() || is_complete {
            retry = RETRY;
        }
    }
}

/// All nodes, if jobs that ran before a restore can still exist.
fn restored_nodes(member: &Member) -> BTreeSet<NodeId> {
    let (_, state) = member.raft.state();
    // A later incarnation is the time of its restore, in seconds.
    let restored_ms = u64::from(state.incarnation.0) * 1_000;
    let is_recent = state.incarnation.0 > 1 && member.env.wall_ms() < restored_ms + ENDED_LIFE_MS;
    state.nodes.iter().filter(|_| is_recent).map(|(id, _)| id).collect()
}

fn exists(state: &State, node: NodeId) -> bool {
    state.nodes.get(node).is_some_and(|node| node.state != NodeState::Removed)
}

/// `waiting` has the nodes that were not asked since the restore. Returns false if this should soon
/// be repeated.
async fn request_copies(
    member: &Arc<Member>,
    waiting: &mut BTreeSet<NodeId>,
) -> Result<bool, ReplicationError> {
    let (_, state) = member.raft.state();
    waiting.retain(|node| exists(&state, *node));
    let damaged = member.outputs.damaged().await?.into_iter().map(|label| label.node);
    let mut nodes: BTreeSet<NodeId> = damaged.filter(|node| exists(&state, *node)).collect();
    nodes.extend(waiting.iter().copied());
    let up: Vec<NodeId> = nodes.intersection(&serving(&state)).copied().collect();
    drop(state);
    let mut is_complete = up.len() == nodes.len();
    if up.is_empty() {
        return Ok(is_complete);
    }
    let survey = survey(member).await?;
    // Otherwise a coordinator may have the copies that seem to be missing.
    let is_listed = survey.unreachable().next().is_none() && survey.unlisted().next().is_none();
    let search = Search { node: None, with_logs: !waiting.is_empty() };
    let mut found = find(member, &survey, search).await?;
    drop(survey);
    for node in up {
        let is_due = is_listed && waiting.contains(&node);
        let mut items = found.remove(&node).unwrap_or_default();
        items.retain(|item| item.is_damaged || (is_due && item.is_restored));
        let Some(present) = query(member, node, &items, true).await else {
            is_complete = false;
            continue;
        };
        if !present.is_empty() {
            tracing::info!(%node, items = present.len(), "requested lost copies from a node");
        }
        if is_due {
            waiting.remove(&node);
        }
    }
    Ok(is_complete && waiting.is_empty())
}
