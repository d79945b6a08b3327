//! Decides which stored items go into a backup, and reads them from any coordinator.

use super::{Plan, code_of, secrets_without};
use crate::member::Member;
use crate::member::attempts::Page;
use crate::replication::{self, Chunk, EVACUATED, Item, Pins, ReplicationError, Row, Survey};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use yard_common::id::{AllocationId, MemberId};
use yard_coordinator_files::backup::{
    Data, FORMAT, FORMAT_PLAIN, FORMAT_WITH_CODE, FORMAT_WITH_KEYS, Fetched, Key, Summary, Unread,
    Wanted,
};
use yard_core::state::State;

/// How often a call to another coordinator is tried before it counts as unreachable.
const TRIES: usize = 3;

/// The data that a client has asked for.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scope {
    /// The client reads formats 1 to 3 only, so it gets only the code of unfinished jobs.
    pub(crate) is_legacy: bool,
    pub(crate) code: bool,
    pub(crate) copies: bool,
    pub(crate) allows_incomplete: bool,
    /// The sealing keys in the backup; none: the client did not ask for them.
    pub(crate) key_ids: Option<BTreeSet<u64>>,
}

/// Queries all coordinators for the items of this state.
pub(crate) async fn plan(
    member: &Arc<Member>,
    state: &State,
    scope: &Scope,
) -> Result<Plan, ReplicationError> {
    let survey = replication::survey(member).await?;
    let unreachable: BTreeSet<MemberId> = survey.unreachable().map(|(id, _)| id).collect();
    let mut all: Vec<MemberId> = member.raft.peers().into_keys().collect();
    all.sort_by_key(|id| *id != member.id);
    let mut plan =
        Plan { allows_incomplete: scope.allows_incomplete, unreachable, ..Plan::default() };
    if scope.code {
        plan.code = code(state, &survey.rows, &all, scope.is_legacy);
    }
    plan.format = match (scope.is_legacy, scope.key_ids.is_some(), plan.code.is_empty()) {
        (false, ..) => FORMAT,
        (true, true, _) => FORMAT_WITH_KEYS,
        (true, false, false) => FORMAT_WITH_CODE,
        (true, false, true) => FORMAT_PLAIN,
    };
    if scope.is_legacy {
        return Ok(plan);
    }
    plan.summary.omits_code = !scope.code;
    if let Some(ids) = &scope.key_ids {
        let names = secrets_without(state, |id| ids.contains(&id));
        if !names.is_empty() {
            let why = format!("no coordinator has the key of {}", names.join(", "));
            plan.summary.missing.add(Data::Keys, &why, []);
        }
    }
    for id in all.iter().filter(|id| **id != member.id && !plan.unreachable.contains(id)) {
        // Every coordinator has the whole history, unless it has only just started.
        if let Err(error) = replication::merge_attempts(member, *id).await {
            tracing::debug!(%id, %error, "cannot fetch the attempt history for a backup");
        }
        if let Err(error) = crate::history::pull(member, *id).await {
            tracing::debug!(%id, error, "cannot fetch the job history for a backup");
        }
    }
    plan.history = history(member, state);
    let backlog = crate::history::flush(member).await;
    plan.database = Some(crate::history::backup::pages(&member.history));
    let health = member.history.health();
    for why in health.failures().chain(health.gap(0)).chain(backlog) {
        plan.summary.omitted.add(Data::Unknown, &why, []);
    }
    if scope.copies {
        add_copies(&mut plan, member, state, &survey).await?
    } else {
        omit_copies(&mut plan.summary, state, &survey.rows)
    }
    for mut found in replication::uncopied_outputs(member, &survey).await? {
        let why = if found.is_confirmed {
            "no coordinator has one, so only the nodes have these outputs"
        } else {
            "no coordinator has one. Unless they are empty, the outputs are lost, or only on \
                 nodes that cannot be queried"
        };
        found.outputs.retain(|job| state.jobs.contains(*job));
        if !found.outputs.is_empty() {
            plan.summary.omitted.add(Data::Outputs, why, found.outputs);
        }
    }
    Ok(plan)
}

/// `all` has every coordinator, this one first.
fn code(state: &State, rows: &[Row], all: &[MemberId], is_legacy: bool) -> Vec<Wanted> {
    let rows: BTreeMap<&Item, &Row> = rows.iter().map(|row| (&row.item, row)).collect();
    let own = all.first().copied().unwrap_or(MemberId(0));
    let mut wanted = Vec::new();
    for ((owner, tree), users) in code_of(state) {
        let row = rows.get(&Item::Code(owner, tree));
        let is_required = !users.unfinished.is_empty();
        // A finished job whose code has expired can no longer be retried.
        if !is_required && (is_legacy || row.is_none()) {
            continue;
        }
        let mut holders = row.map(|row| holders_of(row, own)).unwrap_or_default();
        if is_required {
            // The survey is newer than the state, so the job may have been removed since.
            let others: Vec<_> = all.iter().filter(|id| !holders.contains(id)).collect();
            holders.extend(others);
        }
        let key = Key::Code(owner, tree);
        let jobs = [users.unfinished, users.finished].concat();
        wanted.push(Wanted { key, owner, pin: None, jobs, holders, is_required });
    }
    wanted
}

/// The coordinators to try, `own` first. Unreachable ones are named only if there is no other.
fn holders_of(row: &Row, own: MemberId) -> Vec<MemberId> {
    let mut holders = if row.holders.is_empty() { &row.unreachable } else { &row.holders }.clone();
    holders.sort_by_key(|id| *id != own);
    holders
}

/// The attempt history as of the state.
fn history(member: &Member, state: &State) -> Vec<Page> {
    let mut pages = Vec::new();
    let mut from = AllocationId(0);
    loop {
        let Page { mut noted, has_more } = member.attempts.page(from);
        let last = noted.last().map(|(id, _)| *id).filter(|_| has_more);
        noted.retain(|(id, kept)| {
            *id < state.allocations.next_id() && state.jobs.contains(kept.job)
        });
        for (_, kept) in &mut noted {
            kept.ends.retain(|end| end.at.cluster_ms <= state.clock.cluster_ms);
        }
        if !noted.is_empty() {
            pages.push(Page { noted, has_more });
        }
        let Some(last) = last else { return pages };
        from = AllocationId(last.0 + 1);
    }
}

fn key_of(item: &Item) -> Option<Key> {
    match item {
        Item::Output(label) => Some(Key::Copy(label.clone())),
        Item::Log(stream) => Some(Key::Log(stream.job, stream.to_string())),
        Item::Key(_) | Item::Attempt(..) | Item::Code(..) => None,
    }
}

/// Whether a copy is evacuated, or its node is not up.
fn is_only_copy(row: &Row, state: &State) -> bool {
    let Item::Output(label) = &row.item else { return false };
    let node = state.nodes.get(label.node);
    row.version == EVACUATED || node.is_none_or(|it| it.state != yard_common::state::NodeState::Up)
}

async fn add_copies(
    plan: &mut Plan,
    member: &Member,
    state: &State,
    survey: &Survey,
) -> Result<(), ReplicationError> {
    let mut pins = Pins::default();
    for row in &survey.rows {
        let Some(key) = key_of(&row.item) else { continue };
        let Some((id, job)) = key.job().and_then(|id| Some((id, state.jobs.get(id)?))) else {
            continue;
        };
        let holders = holders_of(row, member.id);
        let mut pin = None;
        if let Some(on) = row.damaged.first().filter(|_| holders.is_empty()) {
            plan.summary.missing.add(key.data(), &format!("damaged on coordinator {on}"), [id]);
            plan.summary.missing_items.insert(key);
            continue;
        }
        if let Key::Copy(label) = &key
            && row.version == EVACUATED
        {
            for holder in holders.iter().filter(|id| row.holders.contains(id)) {
                if pin.is_none() {
                    pin = pins.get(member, *holder, label).await?;
                }
            }
        }
        let owner = job.owner;
        let is_required = is_only_copy(row, state);
        plan.copies.push(Wanted { key, owner, pin, jobs: vec![id], holders, is_required });
    }
    for row in &survey.excess {
        let why = "the oldest ones exceed the limits of one coordinator";
        plan.summary.omitted.add(Data::Logs, why, row.need.jobs.iter().copied());
    }
    // If a restore runs out of space, the only copies and the latest jobs come first.
    plan.copies.sort_by_key(|item| (!item.is_required, std::cmp::Reverse(item.key.job())));
    let names: Vec<String> = plan.unreachable.iter().map(MemberId::to_string).collect();
    match &names[..] {
        [] => {}
        // Every copy is meant to be on two coordinators.
        [one] if !plan.unreachable.contains(&member.id) => {
            let why = format!("those that only the unreachable coordinator {one} has, if any");
            plan.summary.omitted.add(Data::Unknown, &why, []);
        }
        _ => {
            let causes = survey.unreachable().map(|(id, why)| format!("{id} ({why})"));
            let causes = causes.collect::<Vec<String>>().join(", ");
            let why = format!("those of the coordinators that cannot list them: {causes}");
            plan.summary.missing.add(Data::Unknown, &why, []);
        }
    }
    for id in survey.unlisted() {
        let why = format!("coordinator {id} is too old to list its ordinary copies; upgrade it");
        plan.summary.omitted.add(Data::Unknown, &why, []);
        plan.summary.is_partly_listed = true;
    }
    Ok(())
}

/// Records the cost of `--no-copies`.
fn omit_copies(summary: &mut Summary, state: &State, rows: &[Row]) {
    let why = "--no-copies leaves out outputs and logs. After a restore, only the nodes have them";
    summary.omitted.add(Data::Unknown, why, []);
    let why = "left out with --no-copies. Their nodes are gone, so a restore LOSES these files";
    for key in
        rows.iter().filter(|row| is_only_copy(row, state)).filter_map(|row| key_of(&row.item))
    {
        summary.omitted.add(key.data(), why, key.job());
    }
}

/// Reads a piece of an item. A coordinator that fails repeatedly is added to `unreachable`.
pub(crate) async fn fetch(
    member: &Member,
    key: &Key,
    from: MemberId,
    offset: u64,
    unreachable: &mut BTreeSet<MemberId>,
) -> Result<Fetched, Unread> {
    let item = match key {
        Key::Code(owner, tree) => Item::Code(*owner, *tree),
        Key::Copy(label) => Item::Output(label.clone()),
        Key::Log(_, stream) => Item::Log(stream.parse().map_err(|_| Unread::Absent)?),
    };
    for _ in 0..if unreachable.contains(&from) { 0 } else { TRIES } {
        match replication::read(member, from, &item, offset).await {
            Ok(chunk) if !chunk.is_found => return Err(Unread::Absent),
            Ok(Chunk { offset, data, end, .. }) => return Ok(Fetched { offset, data, end }),
            Err(ReplicationError::Disk(error)) if error.kind() == io::ErrorKind::NotFound => {
                return Err(Unread::Absent);
            }
            Err(error) => {
                tracing::warn!(%from, %error, "cannot read a stored item for a backup");
                if from == member.id {
                    return Err(Unread::Damaged);
                }
            }
        }
    }
    unreachable.insert(from);
    Err(Unread::Unreachable)
}
