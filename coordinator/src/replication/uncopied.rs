//! Finds the outputs and logs that only nodes have. The attempt history shows what may lack a copy,
//! and each node reports which of that has files.

use super::ReplicationError;
use super::item::Item;
use super::survey::{Survey, survey};
use crate::env::run_blocking;
use crate::limits::{SAMPLE_NODES_MAX, UNCOPIED_REQUEST_ITEMS_MAX};
use crate::member::Member;
use crate::member::attempts::{Copies, Search, Uncopied};
use crate::sessions::ask;
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use yard_common::id::{JobId, NodeId};
use yard_common::state::NodeState;
use yard_proto::internal::{UncopiedItem, UncopiedWant, agent_data, member_data};

/// How long a node may take to answer one request.
const ANSWER: Duration = Duration::from_secs(3);

/// The jobs with files on one node of which no coordinator has a copy.
#[derive(Default)]
pub(crate) struct NodeOnly {
    pub(crate) outputs: BTreeSet<JobId>,
    pub(crate) logs: BTreeSet<JobId>,
    /// False: the node has not answered, so the files may not exist.
    pub(crate) is_confirmed: bool,
}

/// What would be lost with a node.
pub(crate) async fn uncopied_on(
    member: &Arc<Member>,
    node: NodeId,
) -> Result<NodeOnly, ReplicationError> {
    let survey = survey(member).await?;
    let search = Search { node: Some(node), with_logs: true };
    let items = find(member, &survey, search).await?.remove(&node).unwrap_or_default();
    Ok(confirm(member, node, items, Uncopied::is_possible).await)
}

/// The outputs that a backup cannot have, for each node. Damaged copies are reported separately.
pub(crate) async fn uncopied_outputs(
    member: &Arc<Member>,
    survey: &Survey,
) -> Result<Vec<NodeOnly>, ReplicationError> {
    let mut calls = Vec::new();
    for (node, mut items) in find(member, survey, Search::default()).await? {
        items.retain(|item| !item.is_damaged);
        // A node that is only unreachable may have its own part of an output, such as a shard.
        let is_present =
            survey.state.nodes.get(node).is_some_and(|it| it.state != NodeState::Removed);
        let guess = if is_present { Uncopied::is_possible } else { Uncopied::is_likely };
        calls.push(confirm(member, node, items, guess));
    }
    Ok(stream::iter(calls).buffer_unordered(SAMPLE_NODES_MAX).collect().await)
}

/// The jobs that probably have such outputs. This queries no node.
pub(super) async fn suspected(
    member: &Arc<Member>,
    survey: &Survey,
) -> Result<BTreeSet<JobId>, ReplicationError> {
    let all = find(member, survey, Search::default()).await?.into_values().flatten();
    Ok(all.filter(|item| item.is_likely() && !item.is_damaged).map(|item| item.label.job).collect())
}

/// Compares the attempt history with a survey.
pub(super) async fn find(
    member: &Arc<Member>,
    survey: &Survey,
    search: Search,
) -> Result<BTreeMap<NodeId, Vec<Uncopied>>, ReplicationError> {
    let mut copies = Copies::default();
    for row in survey.rows.iter().chain(&survey.excess) {
        let is_damaged = row.holders.is_empty() && row.unreachable.is_empty();
        match &row.item {
            Item::Output(label) if is_damaged => copies.damaged.insert(label.clone()),
            Item::Output(label) => copies.outputs.insert(label.clone()),
            Item::Log(of) => copies.logs.insert((of.job, of.task, of.attempt)),
            Item::Key(_) | Item::Attempt(..) | Item::Code(..) => continue,
        };
    }
    let own = Arc::clone(member);
    let state = survey.state.clone();
    let wall_ms = member.env.wall_ms();
    let find =
        move || Ok::<_, ReplicationError>(own.attempts.uncopied(&state, &copies, search, wall_ms));
    run_blocking(&*member.env, find).await
}

/// Keeps the items that the node has; if it does not answer, those that `guess` selects.
async fn confirm(
    member: &Member,
    node: NodeId,
    items: Vec<Uncopied>,
    guess: fn(&Uncopied) -> bool,
) -> NodeOnly {
    let present = query(member, node, &items, false).await;
    let mut found = NodeOnly { is_confirmed: present.is_some(), ..NodeOnly::default() };
    for (at, item) in items.iter().enumerate() {
        if present.as_ref().map_or_else(|| guess(item), |present| present.contains(&at)) {
            let jobs = if item.is_logs() { &mut found.logs } else { &mut found.outputs };
            jobs.insert(item.label.job);
        }
    }
    found
}

/// The positions of the items that have files on a node. With `copy_again`, the node also sends
/// them to the coordinators. None: it is down, does not answer, or its agent is too old.
pub(super) async fn query(
    member: &Member,
    node: NodeId,
    items: &[Uncopied],
    copy_again: bool,
) -> Option<BTreeSet<usize>> {
    let is_up = member.raft.state().1.nodes.get(node).is_some_and(|it| it.state == NodeState::Up);
    if !is_up {
        return None;
    }
    let mut present = BTreeSet::new();
    for first in (0..items.len()).step_by(UNCOPIED_REQUEST_ITEMS_MAX) {
        let batch = items[first..].iter().take(UNCOPIED_REQUEST_ITEMS_MAX);
        let want = UncopiedWant { items: batch.map(to_wire).collect(), copy_again };
        let call = async {
            let asked = ask(member, node, None, member_data::What::Uncopied(want)).await;
            let mut answer = asked.ok()?;
            answer.next().await.ok()?
        };
        let Ok(Some(agent_data::What::Uncopied(answer))) = timeout(ANSWER, call).await else {
            return None;
        };
        present.extend(answer.positions.into_iter().map(|at| first + at as usize));
    }
    Some(present)
}

fn to_wire(Uncopied { label, .. }: &Uncopied) -> UncopiedItem {
    let job_id = label.job.0;
    let task_index = label.task;
    let attempt = label.attempt.0;
    UncopiedItem { job_id, task_index, attempt, name: label.name.clone() }
}
