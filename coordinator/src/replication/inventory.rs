//! Lists the stored items of one coordinator (its *inventory*), and exchanges inventories between
//! coordinators. The items are sealing keys, code, attempt records, output copies and log replicas.
//! A *survey* merges the inventories of all coordinators.

use super::ReplicationError;
use super::item::{self, EVACUATED_COPY_VERSION, Item, ItemUsage};
use super::keys;
use super::source::coordinator_address;
use super::survey::Scope;
use crate::attempts::AllocationRecord;
use crate::env::run_blocking;
use crate::limits::{
    BUNDLE_RETENTION_MS, INVENTORY_ITEMS_MAX, INVENTORY_PAGE_ITEMS, LOG_REPLICA_HEAD_BYTES,
    LOG_REPLICAS_RETENTION_MS,
};
use crate::member::LocalCoordinator;
use crate::peers::PeerError;
use crate::sessions::ResponseStream;
use futures_util::{StreamExt, stream};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Status, Streaming};
use yard_common::id::{AllocationId, LogIndex, MemberId};
use yard_proto::internal::{InventoryPage, InventoryRequest, RepairProblem};

/// How long a coordinator may take to list and send all of its items.
const LIST_TIMEOUT: Duration = Duration::from_secs(20);

/// One coordinator's copy of an item.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct InventoryEntry {
    #[n(0)]
    pub(super) item: Item,
    /// A copy with a higher version has more data, and replaces the others. After a coordinator has
    /// pulled a copy, its own version is at least that of the source. Keys and code never change,
    /// and have version 0. For attempt records, outputs and logs, the version encodes how complete
    /// the copy is.
    #[n(1)]
    pub(super) version: u64,
    #[n(2)]
    pub(super) size_bytes: u64,
    #[n(3)]
    pub(super) last_used_wall_ms: u64,
    #[n(4)]
    pub(super) expires_wall_ms: u64,
    /// A damaged copy cannot be pulled; it only shows that the item should exist.
    #[n(5)]
    pub(super) is_damaged: bool,
}

/// Prefixes the keys of [`Inventory::problems`] that concern the history database.
pub(super) const HISTORY_PROBLEM_PREFIX: &str = "history";
/// The key of a coordinator's problem with the cluster's bucket.
pub(super) const BUCKET_PROBLEM_KEY: &str = "bucket";
/// The key of the leader's notes on unused checkpoints, with one on each line.
pub(super) const UNUSED_CHECKPOINTS_KEY: &str = "unused-checkpoints";

/// All copies that one coordinator stores.
#[derive(Default)]
pub(super) struct Inventory {
    pub(super) entries: Vec<InventoryEntry>,
    /// The errors of the coordinator's last repair pass, keyed by the name of the item kind that
    /// failed. Also has the problems of its history database ([`HISTORY_PROBLEM_PREFIX`]) and its
    /// problem with the bucket ([`BUCKET_PROBLEM_KEY`]), and [`UNUSED_CHECKPOINTS_KEY`].
    pub(super) problems: BTreeMap<String, String>,
}

/// The parameters with which a survey requests each coordinator's inventory.
pub(super) struct InventoryQuery<'a> {
    /// The log index of the survey's state.
    pub(super) applied_index: LogIndex,
    /// `Scope::Required` lists only the keys and code without which jobs cannot start.
    pub(super) scope: Scope,
    /// How long the coordinator may take to begin its answer.
    pub(super) response_timeout: Duration,
    /// The keys and code that the survey's state references.
    pub(super) referenced_items: &'a BTreeMap<Item, ItemUsage>,
}

impl InventoryEntry {
    /// An entry with version 0 that never expires.
    pub(super) fn new(item: Item) -> InventoryEntry {
        InventoryEntry {
            item,
            version: 0,
            size_bytes: 0,
            last_used_wall_ms: 0,
            expires_wall_ms: u64::MAX,
            is_damaged: false,
        }
    }

    /// The entry for the record of an allocation's attempts. A record's lists only grow, so their
    /// total length serves as the version. The store evicts the records with the lowest ids first,
    /// so the id stands in for the time of last use.
    pub(super) fn for_allocation_record(
        id: AllocationId,
        record: &AllocationRecord,
    ) -> InventoryEntry {
        let list_lens = [
            // A link is a range of tasks that was granted on the allocation.
            record.links.len(),
            record.attempt_starts.len(),
            record.attempt_ends.len(),
            record.failures.len(),
        ];
        let version = list_lens.iter().sum::<usize>() as u64;
        InventoryEntry {
            version,
            last_used_wall_ms: id.0,
            ..InventoryEntry::new(Item::Attempt(record.job, id))
        }
    }
}

/// How much of a log stream a replica has. A replica keeps the stream's head and its tail. The
/// extent is encoded as a version number, which sorts by `end_offset` and then by `head_len`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogExtent {
    pub(super) head_len: u64,
    pub(super) end_offset: u64,
}

impl LogExtent {
    /// The number of values that `head_len` can have.
    const HEAD_LEN_RADIX: u64 = LOG_REPLICA_HEAD_BYTES + 1;

    fn version(self) -> u64 {
        self.end_offset.min(u64::MAX / Self::HEAD_LEN_RADIX - 1) * Self::HEAD_LEN_RADIX
            + self.head_len
    }

    pub(super) fn from_version(version: u64) -> LogExtent {
        LogExtent {
            head_len: version % Self::HEAD_LEN_RADIX,
            end_offset: version / Self::HEAD_LEN_RADIX,
        }
    }
}

/// Fetches the inventory of coordinator `id`, which may be this one.
pub(super) async fn fetch_inventory(
    coordinator: &Arc<LocalCoordinator>,
    id: MemberId,
    query: &InventoryQuery<'_>,
) -> Result<Inventory, ReplicationError> {
    if id == coordinator.id {
        return list_local(
            coordinator,
            query.referenced_items.keys().cloned().collect(),
            query.scope,
        )
        .await;
    }
    let required_only = query.scope == Scope::Required;
    let request = InventoryRequest { applied_index: query.applied_index.0, required_only };
    let inventory = match coordinator
        .peers
        .open_inventory(id, &coordinator_address(coordinator, id)?, request, query.response_timeout)
        .await
    {
        Ok(pages) => timeout(LIST_TIMEOUT, receive_pages(coordinator, pages))
            .await
            .unwrap_or(Err(PeerError::Timeout)),
        Err(error) => Err(error),
    };
    inventory.map_err(|error| ReplicationError::Peer(id, error))
}

async fn receive_pages(
    coordinator: &LocalCoordinator,
    mut pages: Streaming<InventoryPage>,
) -> Result<Inventory, PeerError> {
    let mut inventory = Inventory::default();
    while let Some(page) = pages.message().await.map_err(|status| PeerError::Call(status.into()))? {
        inventory
            .problems
            .extend(page.problems.into_iter().map(|problem| (problem.kind, problem.message)));
        let entries = run_blocking(&*coordinator.env, move || decode_entries(&page.entries)).await;
        inventory.entries.extend(entries.map_err(|_| PeerError::UnknownResponse)?);
        if inventory.entries.len() > INVENTORY_ITEMS_MAX {
            return Err(PeerError::UnknownResponse);
        }
    }
    Ok(inventory)
}

/// Serves another coordinator's inventory request. The response starts before the items are listed.
pub(crate) fn serve_inventory(
    coordinator: &Arc<LocalCoordinator>,
    request: InventoryRequest,
) -> ResponseStream<InventoryPage> {
    let coordinator = Arc::clone(coordinator);
    let page_stream = async move {
        let results: Vec<Result<InventoryPage, Status>> =
            match build_pages(&coordinator, request).await {
                Ok(pages) => pages.into_iter().map(Ok).collect(),
                Err(error) => vec![Err(Status::unavailable(error.to_string()))],
            };
        stream::iter(results)
    };
    Box::pin(stream::once(page_stream).flatten())
}

async fn build_pages(
    coordinator: &Arc<LocalCoordinator>,
    request: InventoryRequest,
) -> Result<Vec<InventoryPage>, ReplicationError> {
    wait_for_applied_index(coordinator, LogIndex(request.applied_index)).await?;
    let scope = if request.required_only { Scope::Required } else { Scope::All };
    let (_, state) = coordinator.raft.state();
    let referenced_items = item::scan_referenced_items(coordinator, state, scope).await?;
    let Inventory { entries, problems, .. } =
        list_local(coordinator, referenced_items.into_keys().collect(), scope).await?;
    let problems = problems.into_iter().map(|(kind, message)| RepairProblem { kind, message });
    let first_page =
        InventoryPage { entries: encode_entries(&[])?.into(), problems: problems.collect() };
    let paginate = move || {
        let mut pages = vec![first_page];
        for entries in entries.chunks(INVENTORY_PAGE_ITEMS) {
            pages.push(InventoryPage {
                entries: encode_entries(entries)?.into(),
                problems: Vec::new(),
            });
        }
        Ok::<_, io::Error>(pages)
    };
    Ok(run_blocking(&*coordinator.env, paginate).await?)
}

/// Waits briefly until this coordinator has applied `index`, the log index of the requesting
/// coordinator's state.
pub(super) async fn wait_for_applied_index(
    coordinator: &LocalCoordinator,
    index: LogIndex,
) -> Result<(), ReplicationError> {
    match timeout(coordinator.timeouts.leader_request(), coordinator.wait_until_applied(index))
        .await
    {
        Ok(true) => Ok(()),
        Ok(false) | Err(_) => Err(ReplicationError::NotCaughtUp(coordinator.id)),
    }
}

/// The problems of this coordinator's stores, each as a key and a message.
async fn list_problems(
    coordinator: &Arc<LocalCoordinator>,
) -> impl Iterator<Item = (String, String)> + use<> {
    let problems = coordinator.replication.repair_errors.lock().clone();
    let problems = problems.into_iter().map(|(kind, message)| (kind.name().to_string(), message));
    let history_problems =
        coordinator.history.health().problems(coordinator.raft.local_cluster_ms()).into_iter();
    let history_problems = history_problems
        .enumerate()
        .map(|(position, message)| (format!("{HISTORY_PROBLEM_PREFIX}.{position}"), message));
    let bucket_problem = crate::bucket::problem(coordinator).await;
    let bucket_problem = bucket_problem.map(|message| (BUCKET_PROBLEM_KEY.to_string(), message));
    let notes = crate::survivors::cluster_notes(coordinator);
    let notes = (!notes.is_empty()).then(|| (UNUSED_CHECKPOINTS_KEY.to_string(), notes.join("\n")));
    problems.chain(history_problems).chain(bucket_problem).chain(notes)
}

/// Lists the local copies, sorted by item. Keys and code are listed only if they are in
/// `referenced_items`.
async fn list_local(
    coordinator: &Arc<LocalCoordinator>,
    referenced_items: Vec<Item>,
    scope: Scope,
) -> Result<Inventory, ReplicationError> {
    let mut entries = Vec::new();
    let mut code_trees = BTreeSet::new();
    for item in referenced_items {
        match item {
            Item::Key(id) => {
                let is_stored = keys::ensure_key_stored(coordinator, id).await;
                entries.extend(is_stored.then(|| InventoryEntry::new(Item::Key(id))));
            }
            Item::Code(owner, manifest_hash) => drop(code_trees.insert((owner, manifest_hash))),
            Item::Attempt(..) | Item::Output(_) | Item::Log(_) => {}
        }
    }
    let complete_code_trees = coordinator.code_bundles.find_complete_trees(code_trees).await?;
    let LocalCoordinator { output_copies, log_replicas, .. } = &**coordinator;
    let (outputs, logs) = match scope {
        Scope::All => (output_copies.inventory().await?, log_replicas.inventory().await?),
        Scope::Required => (Vec::new(), Vec::new()),
    };
    let damaged_copies =
        if scope == Scope::All { output_copies.damaged_copies().await? } else { Vec::new() };
    let shared_coordinator = Arc::clone(coordinator);
    let build_entries = move || {
        if scope == Scope::All {
            entries.extend(
                shared_coordinator.attempts.map_records(InventoryEntry::for_allocation_record),
            );
        }
        entries.extend(complete_code_trees.into_iter().map(
            |((owner, manifest_hash), last_used_wall_ms)| InventoryEntry {
                last_used_wall_ms,
                expires_wall_ms: last_used_wall_ms.saturating_add(BUNDLE_RETENTION_MS),
                ..InventoryEntry::new(Item::Code(owner, manifest_hash))
            },
        ));
        entries.extend(outputs.into_iter().map(|copy| InventoryEntry {
            version: if copy.is_evacuated { EVACUATED_COPY_VERSION } else { 0 },
            size_bytes: copy.disk_bytes,
            last_used_wall_ms: copy.stored_wall_ms,
            expires_wall_ms: copy.expires_wall_ms,
            ..InventoryEntry::new(Item::Output(copy.label))
        }));
        let damaged_copies =
            damaged_copies.into_iter().map(|label| InventoryEntry::new(Item::Output(label)));
        entries.extend(damaged_copies.map(|entry| InventoryEntry { is_damaged: true, ..entry }));
        entries.extend(logs.into_iter().filter(|log| log.end_offset > 0).map(|log| {
            InventoryEntry {
                version: LogExtent { head_len: log.head_len, end_offset: log.end_offset }.version(),
                size_bytes: log.disk_bytes,
                last_used_wall_ms: log.written_wall_ms,
                expires_wall_ms: log.written_wall_ms.saturating_add(LOG_REPLICAS_RETENTION_MS),
                ..InventoryEntry::new(Item::Log(log.stream))
            }
        }));
        entries.sort_by(|a, b| a.item.cmp(&b.item));
        Ok::<_, io::Error>(entries)
    };
    let entries = run_blocking(&*coordinator.env, build_entries).await?;
    Ok(Inventory { entries, problems: list_problems(coordinator).await.collect() })
}

/// Encodes each entry separately, so that an older version can skip entries of unknown kinds.
fn encode_entries(entries: &[InventoryEntry]) -> io::Result<Vec<u8>> {
    let encoded_entries = entries.iter().map(|entry| minicbor::to_vec(entry).map(ByteVec::from));
    let encoded_entries: Vec<ByteVec> =
        encoded_entries.collect::<Result<_, _>>().map_err(io::Error::other)?;
    minicbor::to_vec(encoded_entries).map_err(io::Error::other)
}

fn decode_entries(bytes: &[u8]) -> io::Result<Vec<InventoryEntry>> {
    let encoded_entries: Vec<ByteVec> = minicbor::decode(bytes).map_err(io::Error::other)?;
    Ok(encoded_entries
        .iter()
        .filter_map(|entry| minicbor::decode::<InventoryEntry>(entry).ok())
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_an_unknown_kind_are_skipped() {
        let entries = [InventoryEntry::new(Item::Key(1)), InventoryEntry::new(Item::Key(2))];
        let mut encoded_entries: Vec<ByteVec> =
            minicbor::decode(&encode_entries(&entries).unwrap()).unwrap();
        // The item's variant number, 99, does not exist.
        let unknown_entry = minicbor::to_vec(((99, [7]), 0, 0, 0, 0, false)).unwrap();
        encoded_entries.insert(1, unknown_entry.into());
        assert_eq!(decode_entries(&minicbor::to_vec(encoded_entries).unwrap()).unwrap(), entries);
    }

    #[test]
    fn a_longer_log_has_a_higher_version() {
        let full_head = LOG_REPLICA_HEAD_BYTES;
        let extents = [
            (5, 5),
            (full_head, full_head),
            (0, full_head + 1),
            (full_head, full_head + 1),
            (0, 1 << 40),
        ];
        let extents = extents.map(|(head_len, end_offset)| LogExtent { head_len, end_offset });
        assert!(extents.windows(2).all(|pair| pair[0].version() < pair[1].version()));
        assert_eq!(extents.map(|extent| LogExtent::from_version(extent.version())), extents);
        assert!(
            LogExtent { head_len: full_head, end_offset: u64::MAX }.version()
                > extents[extents.len() - 1].version()
        );
    }
}
