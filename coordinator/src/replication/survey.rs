//! Combines the inventories of all coordinators into one table.

use super::inventory::{self, Entry, Inventory};
use super::item::{self, Item, Kind, Need};
use super::{ReplicationError, lock};
use crate::env::run_blocking;
use crate::limits::{
    ATTEMPTS_KEPT_MAX, LOG_REPLICAS_BYTES_MAX, LOG_REPLICAS_STREAMS_MAX, REPLICATION_GRACE_MS,
};
use crate::member::Member;
use futures_util::future::join_all;
use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use yard_common::id::MemberId;
use yard_core::state::State;

/// What exists, and where.
pub(crate) struct Survey {
    /// The state that says what is needed.
    pub(crate) state: Arc<State>,
    /// All required items, and all others that some coordinator has. Sorted by item.
    pub(crate) rows: Vec<Row>,
    /// The log streams that are not in `rows`, because one coordinator cannot hold them too.
    pub(crate) excess: Vec<Row>,
    pub(super) sites: Sites,
    /// The entries of this coordinator, sorted by item.
    own: Arc<Vec<Entry>>,
}

/// One item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) item: Item,
    pub(crate) need: Need,
    /// The newest version on a reachable coordinator; see [`Entry::version`].
    pub(crate) version: u64,
    pub(crate) bytes: u64,
    /// When it was last written or used.
    pub(crate) used_wall_ms: u64,
    /// The reachable coordinators that have the newest version.
    pub(crate) holders: Vec<MemberId>,
    /// Those that have an older one.
    pub(crate) outdated: Vec<MemberId>,
    /// The unreachable coordinators that had it when they were last queried.
    pub(crate) unreachable: Vec<MemberId>,
    /// The coordinators that keep a damaged copy, because parts of it are readable.
    pub(crate) damaged: Vec<MemberId>,
}

pub(super) type Sites = BTreeMap<MemberId, Site>;

/// One coordinator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Site {
    pub(super) presence: Presence,
    /// It is being removed: its copies are sources, but do not count.
    pub(super) leaves: bool,
    /// Why its last repair has failed, by the name of the kind.
    pub(super) problems: BTreeMap<String, String>,
}

/// What is known about a coordinator's items.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Presence {
    /// It has listed all of them.
    #[default]
    Listed,
    /// Its version can list only some; see [`super::legacy`].
    Legacy,
    /// It has not answered.
    Unreachable {
        why: String,
        /// For so long that others take over its copies.
        is_overdue: bool,
    },
}

impl Site {
    pub(super) fn is_reachable(&self) -> bool {
        !matches!(self.presence, Presence::Unreachable { .. })
    }
}

/// Which items are surveyed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    All,
    Required,
}

/// What earlier surveys found, for coordinators that become unreachable.
#[derive(Default)]
pub(super) struct Memory {
    entries: BTreeMap<MemberId, Arc<Vec<Entry>>>,
    unreachable_since_ms: BTreeMap<MemberId, u64>,
}

impl Survey {
    /// The coordinators that have not answered, with the cause.
    pub(crate) fn unreachable(&self) -> impl Iterator<Item = (MemberId, &str)> {
        self.sites.iter().filter_map(|(id, site)| match &site.presence {
            Presence::Unreachable { why, .. } => Some((*id, why.as_str())),
            Presence::Listed | Presence::Legacy => None,
        })
    }

    /// The coordinators whose version lists only keys, evacuated copies, attempt records and the
    /// code of unfinished jobs.
    pub(crate) fn unlisted(&self) -> impl Iterator<Item = MemberId> {
        self.sites.iter().filter(|(_, site)| site.presence == Presence::Legacy).map(|(id, _)| *id)
    }

    /// The version of this coordinator's copy; 0 if it has none.
    pub(super) fn own_version(&self, row: &Row) -> u64 {
        let found = self.own.binary_search_by(|entry| entry.item.cmp(&row.item));
        found.map_or(0, |at| self.own[at].version)
    }

    pub(super) fn row(&self, item: &Item) -> Option<&Row> {
        self.rows.get(self.rows.binary_search_by(|row| row.item.cmp(item)).ok()?)
    }
}

impl Row {
    pub(super) fn new(item: Item, need: Need) -> Row {
        let (holders, outdated, unreachable, damaged) = Default::default();
        let bytes = need.bytes;
        Row {
            item,
            need,
            version: 0,
            bytes,
            used_wall_ms: 0,
            holders,
            outdated,
            unreachable,
            damaged,
        }
    }

    fn add(&mut self, id: MemberId, is_reachable: bool, entry: &Entry) {
        self.bytes = self.bytes.max(entry.bytes);
        self.used_wall_ms = self.used_wall_ms.max(entry.used_wall_ms);
        if entry.is_damaged {
            return self.damaged.push(id);
        }
        if !is_reachable {
            return self.unreachable.push(id);
        }
        match entry.version.cmp(&self.version) {
            Ordering::Less => self.outdated.push(id),
            Ordering::Equal => self.holders.push(id),
            Ordering::Greater => {
                self.outdated.append(&mut self.holders);
                self.holders.push(id);
                self.version = entry.version;
            }
        }
    }
}

/// Surveys all items on all coordinators.
pub(crate) async fn survey(member: &Arc<Member>) -> Result<Survey, ReplicationError> {
    survey_within(member, Scope::All, member.timeouts.search()).await
}

/// A coordinator that does not begin to answer within `wait` counts as unreachable.
pub(super) async fn survey_within(
    member: &Arc<Member>,
    scope: Scope,
    wait: Duration,
) -> Result<Survey, ReplicationError> {
    let (index, state) = member.raft.state();
    let named = item::scan(member, state.clone(), scope).await?;
    let ids: Vec<MemberId> = member.raft.peers().into_keys().collect();
    let query = inventory::Query { index, scope, wait, named: &named };
    let answers = join_all(ids.iter().map(|id| inventory::of(member, *id, &query))).await;
    let answers = ids.into_iter().zip(answers).collect();
    let (mut sites, entries) =
        lock(&member.replication.memory).update(answers, scope, member.env.boot_ms());
    for (id, site) in &mut sites {
        site.leaves = state.members.get(id).is_some_and(|record| record.leaves);
    }
    let wall_ms = member.env.wall_ms();
    let own = entries.get(&member.id).cloned();
    let combine = move || {
        let mut rows = rows(named, |item| item::derived(&state, item), &sites, &entries, wall_ms);
        keep_newest(&mut rows, Kind::Attempt, ATTEMPTS_KEPT_MAX / 2, u64::MAX);
        let excess =
            keep_newest(&mut rows, Kind::Log, LOG_REPLICAS_STREAMS_MAX, LOG_REPLICAS_BYTES_MAX);
        let own = own.unwrap_or_default();
        Ok::<_, ReplicationError>(Survey { state, rows, excess, sites, own })
    };
    run_blocking(&*member.env, combine).await
}

type Entries = BTreeMap<MemberId, Arc<Vec<Entry>>>;

impl Memory {
    /// Records the answers. Returns the entries of each coordinator: its last known ones if it is
    /// unreachable.
    fn update(
        &mut self,
        answers: BTreeMap<MemberId, Result<Inventory, ReplicationError>>,
        scope: Scope,
        now_ms: u64,
    ) -> (Sites, Entries) {
        self.entries.retain(|id, _| answers.contains_key(id));
        self.unreachable_since_ms.retain(|id, _| answers.get(id).is_some_and(Result::is_err));
        let mut sites = Sites::new();
        let mut entries = Entries::new();
        for (id, answer) in answers {
            let mut site = Site::default();
            match answer {
                Ok(inventory) => {
                    site.problems = inventory.problems;
                    if inventory.is_legacy {
                        site.presence = Presence::Legacy;
                    }
                    entries.insert(id, Arc::new(inventory.entries));
                }
                Err(error) => {
                    let since_ms = *self.unreachable_since_ms.entry(id).or_insert(now_ms);
                    let is_overdue = now_ms.saturating_sub(since_ms) >= REPLICATION_GRACE_MS;
                    site.presence = Presence::Unreachable { why: error.to_string(), is_overdue };
                    let known = self.entries.get(&id).filter(|_| scope == Scope::All);
                    entries.extend(known.map(|known| (id, Arc::clone(known))));
                }
            }
            sites.insert(id, site);
        }
        if scope == Scope::All {
            self.entries.clone_from(&entries);
        }
        (sites, entries)
    }
}

/// The table. It omits items that have expired, and those that the state has no use for.
fn rows(
    named: BTreeMap<Item, Need>,
    derived: impl Fn(&Item) -> Option<Need>,
    sites: &Sites,
    entries: &Entries,
    wall_ms: u64,
) -> Vec<Row> {
    let row = |(item, need): (Item, Need)| (item.clone(), Row::new(item, need));
    let mut rows: BTreeMap<Item, Row> = named.into_iter().map(row).collect();
    for (id, entries) in entries {
        let is_reachable = sites.get(id).is_some_and(Site::is_reachable);
        for entry in entries.iter() {
            if !rows.contains_key(&entry.item) {
                rows.extend(derived(&entry.item).map(|need| row((entry.item.clone(), need))));
            }
            if let Some(row) = rows.get_mut(&entry.item)
                && (row.need.is_required || entry.expires_wall_ms >= wall_ms)
            {
                row.add(*id, is_reachable, entry);
            }
        }
    }
    let exists = |row: &Row| row.holders.len() + row.unreachable.len() + row.damaged.len() > 0;
    rows.into_values().filter(|row| row.need.is_required || exists(row)).collect()
}

/// Removes and returns the rows of a kind that a store with these limits would evict as soon as it
/// had them: the oldest ones of the owners who store the most.
fn keep_newest(rows: &mut Vec<Row>, kind: Kind, count_max: usize, bytes_max: u64) -> Vec<Row> {
    let mut by_age: Vec<usize> =
        (0..rows.len()).filter(|at| rows[*at].item.kind() == kind).collect();
    by_age.sort_unstable_by_key(|at| Reverse((rows[*at].used_wall_ms, *at)));
    let mut stored = BTreeMap::<_, (u128, u128)>::new();
    let mut by_load = Vec::new();
    for at in by_age {
        let (count, bytes) = stored.entry(rows[at].need.owner).or_default();
        (*count, *bytes) = (*count + 1, *bytes + u128::from(rows[at].bytes));
        // The larger of the owner's two fractions of the limits, times both limits.
        let load = (*count * u128::from(bytes_max)).max(*bytes * count_max as u128);
        by_load.push((load, at));
    }
    by_load.sort_unstable();
    let mut bytes = 0u64;
    let mut dropped = BTreeSet::new();
    for (count, (_, at)) in by_load.into_iter().enumerate() {
        bytes = bytes.saturating_add(rows[at].bytes);
        if count >= count_max || bytes > bytes_max {
            dropped.insert(at);
        }
    }
    let mut positions = 0..;
    rows.extract_if(.., |_| positions.next().is_some_and(|at| dropped.contains(&at))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{AllocationId, JobId, PrincipalId};

    fn attempt(id: u64) -> Item {
        Item::Attempt(JobId(id), AllocationId(id))
    }

    fn entry(item: Item, version: u64) -> Entry {
        Entry { version, ..Entry::new(item) }
    }

    fn answers(
        all: Vec<Option<Vec<Entry>>>,
    ) -> BTreeMap<MemberId, Result<Inventory, ReplicationError>> {
        let answer = |entries: Option<Vec<Entry>>| {
            let inventory = entries.map(|entries| Inventory { entries, ..Inventory::default() });
            inventory.ok_or(ReplicationError::NoQuorum)
        };
        (1..).map(MemberId).zip(all.into_iter().map(answer)).collect()
    }

    #[test]
    fn the_table_has_what_is_required_and_what_exists_and_is_still_needed() {
        let required = Need { is_required: true, ..Need::default() };
        let named = [(Item::Key(1), required), (Item::Key(2), Need::default())].into();
        let expired = Entry { expires_wall_ms: 99, ..Entry::new(attempt(2)) };
        let (sites, entries) = Memory::default().update(
            answers(vec![
                Some(vec![entry(attempt(1), 3), expired]),
                Some(vec![entry(attempt(1), 5), entry(attempt(9), 1)]),
                Some(vec![entry(attempt(1), 4)]),
            ]),
            Scope::All,
            0,
        );
        let derived = |item: &Item| (*item != attempt(9)).then(Need::default);
        let rows = rows(named, derived, &sites, &entries, 100);
        let items: Vec<Item> = rows.iter().map(|row| row.item.clone()).collect();
        assert_eq!(items, [Item::Key(1), attempt(1)]);
        assert!(rows[0].holders.is_empty());
        assert_eq!((rows[1].version, &rows[1].holders), (5, &vec![MemberId(2)]));
        assert_eq!(rows[1].outdated, [MemberId(1), MemberId(3)]);
    }

    #[test]
    fn the_items_of_an_unreachable_coordinator_are_remembered() {
        let mut memory = Memory::default();
        memory.update(answers(vec![Some(vec![entry(attempt(1), 1)])]), Scope::All, 0);
        memory.update(answers(vec![Some(Vec::new())]), Scope::Required, 0);
        for (now_ms, expected) in [(5, false), (5 + REPLICATION_GRACE_MS, true)] {
            let (sites, entries) = memory.update(answers(vec![None]), Scope::All, now_ms);
            let why = ReplicationError::NoQuorum.to_string();
            let presence = Presence::Unreachable { why, is_overdue: expected };
            assert_eq!(sites[&MemberId(1)].presence, presence);
            let rows = rows(BTreeMap::new(), |_| Some(Need::default()), &sites, &entries, 0);
            assert_eq!((rows[0].holders.len(), &rows[0].unreachable), (0, &vec![MemberId(1)]));
        }
    }

    #[test]
    fn items_beyond_the_limits_of_a_store_are_not_replicated() {
        let row = |(id, used_wall_ms)| Row {
            used_wall_ms,
            bytes: 10,
            ..Row::new(attempt(id), Need::default())
        };
        let key = Row::new(Item::Key(1), Need::default());
        let all = [vec![key], [(1, 30), (2, 10), (3, 20)].map(row).into()].concat();
        for (count_max, bytes_max) in [(2, u64::MAX), (9, 29)] {
            let mut rows = all.clone();
            keep_newest(&mut rows, Kind::Attempt, count_max, bytes_max);
            let items: Vec<Item> = rows.into_iter().map(|row| row.item).collect();
            assert_eq!(items, [Item::Key(1), attempt(1), attempt(3)]);
        }
    }

    #[test]
    fn one_users_array_does_not_displace_the_older_items_of_another() {
        let row = |id: u64| {
            let need = Need { owner: Some(PrincipalId(u32::from(id > 1))), ..Need::default() };
            Row { used_wall_ms: id, bytes: 10, ..Row::new(attempt(id), need) }
        };
        for (count_max, bytes_max) in [(3, u64::MAX), (9, 30)] {
            let mut rows: Vec<Row> = (1..=5).map(row).collect();
            let excess = keep_newest(&mut rows, Kind::Attempt, count_max, bytes_max);
            assert_eq!(rows, [1, 4, 5].map(row));
            assert_eq!(excess, [2, 3].map(row));
        }
    }

    #[test]
    fn an_item_whose_only_copy_is_damaged_is_listed_without_holders() {
        let damaged = Entry { is_damaged: true, ..entry(attempt(1), 1) };
        let all = answers(vec![Some(Vec::new()), Some(vec![damaged])]);
        let (sites, entries) = Memory::default().update(all, Scope::All, 0);
        let rows = rows(BTreeMap::new(), |_| Some(Need::default()), &sites, &entries, 0);
        assert_eq!((rows[0].holders.len(), &rows[0].damaged), (0, &vec![MemberId(2)]));
    }
}
