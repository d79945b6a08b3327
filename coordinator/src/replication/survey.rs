//! Combines the inventories of all coordinators into one table, with a row for each stored *item*:
//! a sealing key, a job's code, an output copy, a log replica or an attempt record.

use super::ReplicationError;
use super::inventory::{self, Inventory, InventoryEntry};
use super::item::{self, Item, ItemKind, ItemUsage};
use crate::env::run_blocking;
use crate::limits::{
    ATTEMPT_RECORDS_MAX, LOG_REPLICAS_BYTES_MAX, LOG_REPLICAS_STREAMS_MAX, REPLICATION_GRACE_MS,
};
use crate::member::LocalCoordinator;
use futures_util::future::join_all;
use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use yard_common::id::MemberId;
use yard_core::state::State;

/// The stored items of the cluster, and the coordinators that have each.
pub(crate) struct Survey {
    /// The state that determined what each item is needed for (its [`ItemUsage`]).
    pub(crate) state: Arc<State>,
    /// One row for each required item (one without which jobs cannot start), and for each other
    /// item that is still of use and has an unexpired copy. Sorted by item.
    pub(crate) rows: Vec<SurveyedItem>,
    /// The log streams that are omitted from `rows`, because they exceed the limits of one
    /// coordinator's store.
    pub(crate) excess_logs: Vec<SurveyedItem>,
    /// The status of each coordinator.
    pub(super) status_by_coordinator: StatusByCoordinator,
    /// The inventory of this coordinator, sorted by item.
    local_entries: Arc<Vec<InventoryEntry>>,
}

/// One item, and the coordinators that have copies of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SurveyedItem {
    pub(crate) item: Item,
    pub(crate) usage: ItemUsage,
    /// The newest version on a reachable coordinator; see [`InventoryEntry::version`].
    pub(crate) version: u64,
    pub(crate) size_bytes: u64,
    /// When the item was last written or used.
    pub(crate) last_used_wall_ms: u64,
    /// The reachable coordinators that have the newest version.
    pub(crate) holders: Vec<MemberId>,
    /// The reachable coordinators that have an older version.
    pub(crate) outdated_holders: Vec<MemberId>,
    /// The unreachable coordinators that had the item when they last responded.
    pub(crate) unreachable_holders: Vec<MemberId>,
    /// The coordinators that keep a damaged copy, because parts of it are readable.
    pub(crate) damaged_holders: Vec<MemberId>,
}

pub(super) type StatusByCoordinator = BTreeMap<MemberId, CoordinatorStatus>;

/// The status of a coordinator as a store of copies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CoordinatorStatus {
    pub(super) inventory_status: InventoryStatus,
    /// Whether the coordinator is being removed. Its copies can then be pulled, but do not count
    /// toward an item's target number of copies.
    pub(super) is_leaving: bool,
    /// See [`Inventory::problems`].
    pub(super) problems: BTreeMap<String, String>,
}

/// How completely a coordinator has listed its items.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum InventoryStatus {
    /// The coordinator has listed all its items.
    #[default]
    Listed,
    /// The coordinator has not responded.
    Unreachable {
        reason: String,
        /// Whether it has been unreachable for so long that others must replace its copies.
        is_overdue: bool,
    },
}

impl CoordinatorStatus {
    pub(super) fn is_reachable(&self) -> bool {
        !matches!(self.inventory_status, InventoryStatus::Unreachable { .. })
    }
}

/// Which items are surveyed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// Every item.
    All,
    /// Only the items without which jobs cannot start; see [`ItemUsage::is_required`].
    Required,
}

/// The results of earlier surveys. They are used for coordinators that have become unreachable.
#[derive(Default)]
pub(super) struct SurveyCache {
    last_known_entries: BTreeMap<MemberId, Arc<Vec<InventoryEntry>>>,
    unreachable_since_ms: BTreeMap<MemberId, u64>,
}

impl Survey {
    /// The coordinators that have not responded, each with the reason.
    pub(crate) fn unreachable_coordinators(&self) -> impl Iterator<Item = (MemberId, &str)> {
        self.status_by_coordinator.iter().filter_map(|(id, status)| {
            match &status.inventory_status {
                InventoryStatus::Unreachable { reason, .. } => Some((*id, reason.as_str())),
                InventoryStatus::Listed => None,
            }
        })
    }

    /// The version of this coordinator's copy; 0 if it has none.
    pub(super) fn local_version(&self, row: &SurveyedItem) -> u64 {
        let search_result = self.local_entries.binary_search_by(|entry| entry.item.cmp(&row.item));
        search_result.map_or(0, |position| self.local_entries[position].version)
    }

    pub(super) fn row(&self, item: &Item) -> Option<&SurveyedItem> {
        self.rows.get(self.rows.binary_search_by(|row| row.item.cmp(item)).ok()?)
    }
}

impl SurveyedItem {
    pub(super) fn new(item: Item, usage: ItemUsage) -> SurveyedItem {
        let size_bytes = usage.size_bytes;
        SurveyedItem {
            item,
            usage,
            version: 0,
            size_bytes,
            last_used_wall_ms: 0,
            holders: Vec::new(),
            outdated_holders: Vec::new(),
            unreachable_holders: Vec::new(),
            damaged_holders: Vec::new(),
        }
    }

    fn add_copy(&mut self, id: MemberId, is_reachable: bool, entry: &InventoryEntry) {
        self.size_bytes = self.size_bytes.max(entry.size_bytes);
        self.last_used_wall_ms = self.last_used_wall_ms.max(entry.last_used_wall_ms);
        if entry.is_damaged {
            return self.damaged_holders.push(id);
        }
        if !is_reachable {
            return self.unreachable_holders.push(id);
        }
        match entry.version.cmp(&self.version) {
            Ordering::Less => self.outdated_holders.push(id),
            Ordering::Equal => self.holders.push(id),
            Ordering::Greater => {
                self.outdated_holders.append(&mut self.holders);
                self.holders.push(id);
                self.version = entry.version;
            }
        }
    }
}

/// Surveys all items on all coordinators.
pub(crate) async fn survey(
    coordinator: &Arc<LocalCoordinator>,
) -> Result<Survey, ReplicationError> {
    // The timeout of requests to the leader also applies to other slow calls between coordinators.
    let response_timeout = coordinator.timeouts.leader_request();
    survey_with_timeout(coordinator, Scope::All, response_timeout).await
}

/// Surveys the items in `scope`. A coordinator that does not begin to respond within
/// `response_timeout` counts as unreachable.
pub(super) async fn survey_with_timeout(
    coordinator: &Arc<LocalCoordinator>,
    scope: Scope,
    response_timeout: Duration,
) -> Result<Survey, ReplicationError> {
    let (applied_index, state) = coordinator.raft.state();
    let referenced_items = item::scan_referenced_items(coordinator, state.clone(), scope).await?;
    let ids: Vec<MemberId> = coordinator.raft.peers().into_keys().collect();
    let query = inventory::InventoryQuery {
        applied_index,
        scope,
        response_timeout,
        referenced_items: &referenced_items,
    };
    let inventories =
        join_all(ids.iter().map(|id| inventory::fetch_inventory(coordinator, *id, &query))).await;
    let inventories = ids.into_iter().zip(inventories).collect();
    let monotonic_now_ms = coordinator.env.monotonic_ms();
    let (mut statuses, entries) =
        coordinator.replication.survey_cache.lock().update(inventories, scope, monotonic_now_ms);
    for (id, status) in &mut statuses {
        status.is_leaving = state.members.get(id).is_some_and(|record| record.is_leaving);
    }
    let now_wall_ms = coordinator.env.wall_ms();
    let local_entries = entries.get(&coordinator.id).cloned();
    let combine = move || {
        let mut rows = build_rows(
            referenced_items,
            |item| item::derive_usage(&state, item),
            &statuses,
            &entries,
            now_wall_ms,
        );
        // Stores evict old attempt records and logs. Replicating more than a store can hold would
        // never finish, so leave out the excess. Use only half of the limit for attempt records,
        // because any of them may belong to a job that saves no files. A full attempt history
        // evicts such records first, until only `ATTEMPT_RECORDS_MAX / 2` of them remain.
        let no_byte_limit = u64::MAX;
        remove_excess_rows(&mut rows, ItemKind::Attempt, ATTEMPT_RECORDS_MAX / 2, no_byte_limit);
        let excess_logs = remove_excess_rows(
            &mut rows,
            ItemKind::Log,
            LOG_REPLICAS_STREAMS_MAX,
            LOG_REPLICAS_BYTES_MAX,
        );
        let local_entries = local_entries.unwrap_or_default();
        Ok::<_, ReplicationError>(Survey {
            state,
            rows,
            excess_logs,
            status_by_coordinator: statuses,
            local_entries,
        })
    };
    run_blocking(&*coordinator.env, combine).await
}

type EntriesByCoordinator = BTreeMap<MemberId, Arc<Vec<InventoryEntry>>>;

impl SurveyCache {
    /// Records the results of a survey. Returns the status and the entries of each coordinator. For
    /// an unreachable coordinator, the entries are the last known ones if `scope` is
    /// [`Scope::All`], and are absent otherwise.
    fn update(
        &mut self,
        inventories: BTreeMap<MemberId, Result<Inventory, ReplicationError>>,
        scope: Scope,
        now_ms: u64,
    ) -> (StatusByCoordinator, EntriesByCoordinator) {
        self.last_known_entries.retain(|id, _| inventories.contains_key(id));
        self.unreachable_since_ms.retain(|id, _| inventories.get(id).is_some_and(Result::is_err));
        let mut statuses = StatusByCoordinator::new();
        let mut entries = EntriesByCoordinator::new();
        for (id, result) in inventories {
            let mut status = CoordinatorStatus::default();
            match result {
                Ok(inventory) => {
                    status.problems = inventory.problems;
                    entries.insert(id, Arc::new(inventory.entries));
                }
                Err(error) => {
                    let since_ms = *self.unreachable_since_ms.entry(id).or_insert(now_ms);
                    let is_overdue = now_ms.saturating_sub(since_ms) >= REPLICATION_GRACE_MS;
                    status.inventory_status =
                        InventoryStatus::Unreachable { reason: error.to_string(), is_overdue };
                    let last_known =
                        self.last_known_entries.get(&id).filter(|_| scope == Scope::All);
                    entries.extend(last_known.map(|last_known| (id, Arc::clone(last_known))));
                }
            }
            statuses.insert(id, status);
        }
        if scope == Scope::All {
            self.last_known_entries.clone_from(&entries);
        }
        (statuses, entries)
    }
}

/// Builds the survey's rows. A required item always gets one. Any other item gets one only if the
/// state has a use for it and it has an unexpired copy.
fn build_rows(
    referenced_items: BTreeMap<Item, ItemUsage>,
    derive_usage: impl Fn(&Item) -> Option<ItemUsage>,
    statuses: &StatusByCoordinator,
    entries: &EntriesByCoordinator,
    now_wall_ms: u64,
) -> Vec<SurveyedItem> {
    let keyed_row =
        |(item, usage): (Item, ItemUsage)| (item.clone(), SurveyedItem::new(item, usage));
    let mut rows: BTreeMap<Item, SurveyedItem> =
        referenced_items.into_iter().map(keyed_row).collect();
    for (id, entries) in entries {
        let is_reachable = statuses.get(id).is_some_and(CoordinatorStatus::is_reachable);
        for entry in entries.iter() {
            if !rows.contains_key(&entry.item) {
                rows.extend(
                    derive_usage(&entry.item).map(|usage| keyed_row((entry.item.clone(), usage))),
                );
            }
            if let Some(row) = rows.get_mut(&entry.item)
                && (row.usage.is_required || entry.expires_wall_ms >= now_wall_ms)
            {
                row.add_copy(*id, is_reachable, entry);
            }
        }
    }
    let has_any_copy = |row: &SurveyedItem| {
        row.holders.len() + row.unreachable_holders.len() + row.damaged_holders.len() > 0
    };
    rows.into_values().filter(|row| row.usage.is_required || has_any_copy(row)).collect()
}

/// Removes and returns the rows of `kind` that do not fit into a store with these limits. It
/// chooses the rows that the store would evict: the oldest ones of the owners who store the most.
fn remove_excess_rows(
    rows: &mut Vec<SurveyedItem>,
    kind: ItemKind,
    count_max: usize,
    bytes_max: u64,
) -> Vec<SurveyedItem> {
    let mut newest_first: Vec<usize> =
        (0..rows.len()).filter(|index| rows[*index].item.kind() == kind).collect();
    newest_first.sort_unstable_by_key(|index| Reverse((rows[*index].last_used_wall_ms, *index)));
    let mut totals_by_owner = BTreeMap::<_, (u128, u128)>::new();
    let mut indices_by_load = Vec::new();
    for index in newest_first {
        let (count, bytes) = totals_by_owner.entry(rows[index].usage.owner).or_default();
        *count += 1;
        *bytes += u128::from(rows[index].size_bytes);
        // The *load* is the part of the store that this row and its owner's newer rows fill: the
        // larger of `count / count_max` and `bytes / bytes_max`. It is multiplied by both limits to
        // avoid division.
        let load = (*count * u128::from(bytes_max)).max(*bytes * count_max as u128);
        indices_by_load.push((load, index));
    }
    indices_by_load.sort_unstable();
    let mut total_bytes = 0u64;
    let mut excess_indices = BTreeSet::new();
    for (position, (_, index)) in indices_by_load.into_iter().enumerate() {
        total_bytes = total_bytes.saturating_add(rows[index].size_bytes);
        if position >= count_max || total_bytes > bytes_max {
            excess_indices.insert(index);
        }
    }
    let mut row_indices = 0..;
    rows.extract_if(.., |_| row_indices.next().is_some_and(|index| excess_indices.contains(&index)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{AllocationId, JobId, PrincipalId};

    fn attempt(id: u64) -> Item {
        Item::Attempt(JobId(id), AllocationId(id))
    }

    fn entry(item: Item, version: u64) -> InventoryEntry {
        InventoryEntry { version, ..InventoryEntry::new(item) }
    }

    /// The inventories of coordinators 1, 2, and so on. `None` stands for an unreachable one.
    fn inventories(
        entry_lists: Vec<Option<Vec<InventoryEntry>>>,
    ) -> BTreeMap<MemberId, Result<Inventory, ReplicationError>> {
        let to_result = |entries: Option<Vec<InventoryEntry>>| {
            let inventory = entries.map(|entries| Inventory { entries, ..Inventory::default() });
            inventory.ok_or(ReplicationError::NoQuorum)
        };
        (1..).map(MemberId).zip(entry_lists.into_iter().map(to_result)).collect()
    }

    #[test]
    fn rows_cover_required_items_and_unexpired_needed_copies() {
        let required_usage = ItemUsage { is_required: true, ..ItemUsage::default() };
        let referenced_items =
            [(Item::Key(1), required_usage), (Item::Key(2), ItemUsage::default())].into();
        let expired = InventoryEntry { expires_wall_ms: 99, ..InventoryEntry::new(attempt(2)) };
        let (statuses, entries) = SurveyCache::default().update(
            inventories(vec![
                Some(vec![entry(attempt(1), 3), expired]),
                Some(vec![entry(attempt(1), 5), entry(attempt(9), 1)]),
                Some(vec![entry(attempt(1), 4)]),
            ]),
            Scope::All,
            /* now_ms */ 0,
        );
        let derive_usage = |item: &Item| (*item != attempt(9)).then(ItemUsage::default);
        let now_wall_ms = 100;
        let rows = build_rows(referenced_items, derive_usage, &statuses, &entries, now_wall_ms);
        let items: Vec<Item> = rows.iter().map(|row| row.item.clone()).collect();
        assert_eq!(items, [Item::Key(1), attempt(1)]);
        assert!(rows[0].holders.is_empty());
        assert_eq!((rows[1].version, &rows[1].holders), (5, &vec![MemberId(2)]));
        assert_eq!(rows[1].outdated_holders, [MemberId(1), MemberId(3)]);
    }

    #[test]
    fn the_items_of_an_unreachable_coordinator_are_remembered() {
        let mut cache = SurveyCache::default();
        cache.update(inventories(vec![Some(vec![entry(attempt(1), 1)])]), Scope::All, 0);
        cache.update(inventories(vec![Some(Vec::new())]), Scope::Required, 0);
        for (now_ms, is_overdue) in [(5, false), (5 + REPLICATION_GRACE_MS, true)] {
            let (statuses, entries) = cache.update(inventories(vec![None]), Scope::All, now_ms);
            let reason = ReplicationError::NoQuorum.to_string();
            let expected_status = InventoryStatus::Unreachable { reason, is_overdue };
            assert_eq!(statuses[&MemberId(1)].inventory_status, expected_status);
            let rows =
                build_rows(BTreeMap::new(), |_| Some(ItemUsage::default()), &statuses, &entries, 0);
            assert_eq!(
                (rows[0].holders.len(), &rows[0].unreachable_holders),
                (0, &vec![MemberId(1)])
            );
        }
    }

    #[test]
    fn items_beyond_the_limits_of_a_store_are_not_replicated() {
        let row = |(id, last_used_wall_ms)| SurveyedItem {
            last_used_wall_ms,
            size_bytes: 10,
            ..SurveyedItem::new(attempt(id), ItemUsage::default())
        };
        let key_row = SurveyedItem::new(Item::Key(1), ItemUsage::default());
        let all_rows = [vec![key_row], [(1, 30), (2, 10), (3, 20)].map(row).into()].concat();
        for (count_max, bytes_max) in [(2, u64::MAX), (9, 29)] {
            let mut rows = all_rows.clone();
            remove_excess_rows(&mut rows, ItemKind::Attempt, count_max, bytes_max);
            let items: Vec<Item> = rows.into_iter().map(|row| row.item).collect();
            assert_eq!(items, [Item::Key(1), attempt(1), attempt(3)]);
        }
    }

    #[test]
    fn many_new_items_of_one_user_do_not_displace_older_items_of_another() {
        let row = |id: u64| {
            let usage =
                ItemUsage { owner: Some(PrincipalId(u32::from(id > 1))), ..ItemUsage::default() };
            SurveyedItem {
                last_used_wall_ms: id,
                size_bytes: 10,
                ..SurveyedItem::new(attempt(id), usage)
            }
        };
        for (count_max, bytes_max) in [(3, u64::MAX), (9, 30)] {
            let mut rows: Vec<SurveyedItem> = (1..=5).map(row).collect();
            let excess = remove_excess_rows(&mut rows, ItemKind::Attempt, count_max, bytes_max);
            assert_eq!(rows, [1, 4, 5].map(row));
            assert_eq!(excess, [2, 3].map(row));
        }
    }

    #[test]
    fn an_item_whose_only_copy_is_damaged_is_listed_without_holders() {
        let damaged = InventoryEntry { is_damaged: true, ..entry(attempt(1), 1) };
        let results = inventories(vec![Some(Vec::new()), Some(vec![damaged])]);
        let (statuses, entries) = SurveyCache::default().update(results, Scope::All, 0);
        let rows =
            build_rows(BTreeMap::new(), |_| Some(ItemUsage::default()), &statuses, &entries, 0);
        assert_eq!((rows[0].holders.len(), &rows[0].damaged_holders), (0, &vec![MemberId(2)]));
    }
}
