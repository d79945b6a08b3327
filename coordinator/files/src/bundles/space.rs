//! Decides whether a new bundle fits, and which code is evicted for it (docs/adr/storage.md). A
//! *content* is the data of one file in a bundle. It is *live*, or in use, if it was used at or
//! after the cutoff time for eviction.

use super::format::{ByteRange, TABLE_ENTRY_BYTES, TableOfContents};
use super::index::{Bundle, Index};
use super::{BundleError, StoreSettings};
use crate::env::DirectoryHandle;
use crate::limits::{EVACUATED_COPIES_MAX, EVACUATED_FREE_BYTES_MIN};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::ops::{Add, AddAssign, SubAssign};
use yard_common::id::PrincipalId;
use yard_runtime::digest::Hash;

/// The totals of a set of bundles, or the limits on such totals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SpaceUsage {
    pub(super) bundle_count: usize,
    pub(super) content_count: usize,
    pub(super) bytes: u64,
}

/// A limit that was reached, with its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// The maximum total size.
    Bytes(u64),
    /// The maximum number of bundles.
    Bundles(usize),
    /// The maximum number of files in all bundles.
    Files(usize),
}

/// How much of the space for evacuated copies one user may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvacuationQuota {
    /// The whole space.
    All,
    /// Half of the space.
    Half,
}

impl EvacuationQuota {
    /// How much of `total_bytes` one user may take.
    #[must_use]
    pub fn share_of(self, total_bytes: u64) -> u64 {
        match self {
            EvacuationQuota::All => total_bytes,
            EvacuationQuota::Half => total_bytes / 2,
        }
    }
}

/// Why a bundle does not fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// The owner's code would exceed this quota.
    Owner(Limit),
    /// The code of all users would exceed this limit.
    Total(Limit),
    /// The disk would have less than this many bytes free.
    Disk(u64),
    /// The total size of evacuated copies would exceed its limit.
    EvacuatedBytes {
        /// Bytes in use.
        used_bytes: u64,
        /// The limit, in bytes.
        bytes_max: u64,
    },
    /// The number of copies and segments would exceed its limit.
    EvacuatedFiles,
    /// The owner's evacuated copies would exceed one user's quota.
    EvacuatedOwnerQuota(Limit),
    /// The objects in the cluster's bucket would exceed a limit.
    Bucket {
        /// Bytes in use.
        used_bytes: u64,
        /// The limit, in bytes.
        bytes_max: u64,
        /// Whether the limit is one user's quota, rather than that of all users together.
        is_owner_quota: bool,
    },
}

/// The bundles to remove or compact in order to free space, by bundle number.
#[derive(Debug, Default)]
#[must_use]
pub(super) struct EvictionPlan {
    /// Bundles in which no content is in use.
    pub(super) to_remove: Vec<u64>,
    /// Bundles that are partly in use. Each is removed after its used contents are copied to a new
    /// bundle.
    pub(super) to_compact: Vec<u64>,
}

/// A request for space.
#[derive(Clone, Copy)]
pub(super) struct SpaceRequest {
    pub(super) owner: PrincipalId,
    pub(super) required_usage: SpaceUsage,
    /// The free space of the disk.
    pub(super) free_bytes: u64,
    /// The disk space that must stay free.
    pub(super) free_bytes_min: u64,
}

/// A bundle that can be evicted: its bundle number, and the totals of its live contents.
type EvictionCandidate = (u64, SpaceUsage);

impl SpaceUsage {
    pub(super) fn from_table(table: &TableOfContents) -> SpaceUsage {
        SpaceUsage {
            bundle_count: 1,
            content_count: table.contents.len(),
            bytes: table.charged_bytes(),
        }
    }

    /// The first limit in `limits` that these totals exceed.
    fn exceeded_limit(self, limits: SpaceUsage) -> Option<Limit> {
        if self.bytes > limits.bytes {
            Some(Limit::Bytes(limits.bytes))
        } else if self.bundle_count > limits.bundle_count {
            Some(Limit::Bundles(limits.bundle_count))
        } else {
            (self.content_count > limits.content_count)
                .then_some(Limit::Files(limits.content_count))
        }
    }

    /// The total that is relevant to a shortage: bundles, files or bytes.
    fn relevant_total(self, shortage: Shortage) -> u64 {
        match shortage {
            Shortage::Total(Limit::Bundles(_)) => self.bundle_count as u64,
            Shortage::Total(Limit::Files(_)) => self.content_count as u64,
            _ => self.bytes,
        }
    }
}

impl Add for SpaceUsage {
    type Output = SpaceUsage;

    fn add(self, other: SpaceUsage) -> SpaceUsage {
        SpaceUsage {
            bundle_count: self.bundle_count + other.bundle_count,
            content_count: self.content_count + other.content_count,
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }
}

impl AddAssign for SpaceUsage {
    fn add_assign(&mut self, other: SpaceUsage) {
        *self = *self + other;
    }
}

impl SubAssign for SpaceUsage {
    fn sub_assign(&mut self, other: SpaceUsage) {
        self.bundle_count = self.bundle_count.saturating_sub(other.bundle_count);
        self.content_count = self.content_count.saturating_sub(other.content_count);
        self.bytes = self.bytes.saturating_sub(other.bytes);
    }
}

impl Index {
    /// The free space of the disk, minus the space reserved by uploads in progress.
    pub(super) fn free_bytes(&self, directory: &dyn DirectoryHandle) -> io::Result<u64> {
        let reserved_usage = self
            .reservations
            .values()
            .fold(SpaceUsage::default(), |sum, reservation| sum + reservation.usage);
        Ok(directory.free_bytes()?.saturating_sub(reserved_usage.bytes))
    }

    pub(super) fn space_request(
        &self,
        directory: &dyn DirectoryHandle,
        owner: PrincipalId,
        required_usage: SpaceUsage,
    ) -> io::Result<SpaceRequest> {
        let free_bytes = self.free_bytes(directory)?;
        let free_bytes_min = self.settings.free_bytes_min;
        Ok(SpaceRequest { owner, required_usage, free_bytes, free_bytes_min })
    }

    /// Checks that a bundle fits without eviction.
    pub(super) fn check_fits(
        &self,
        directory: &dyn DirectoryHandle,
        owner: PrincipalId,
        required_usage: SpaceUsage,
    ) -> Result<(), BundleError> {
        let request = self.space_request(directory, owner, required_usage)?;
        let shortage = find_shortage(&self.settings, &self.usage_after(&request), &request);
        shortage.map_or(Ok(()), |shortage| Err(BundleError::Full(shortage)))
    }

    /// Checks that an evacuated copy fits. Nothing is evicted for such a copy.
    pub(super) fn check_evacuated_fits(
        &self,
        directory: &dyn DirectoryHandle,
        owner: PrincipalId,
        required_usage: SpaceUsage,
        quota: EvacuationQuota,
    ) -> Result<(), BundleError> {
        let total_usage =
            self.accounts.values().fold(SpaceUsage::default(), |sum, account| sum + account.usage);
        let owner_usage =
            self.accounts.get(&owner).map(|account| account.usage).unwrap_or_default();
        // The files of copies are not indexed.
        let contents_max = usize::MAX;
        let total_bytes_max = self.settings.evacuated_bytes_max;
        let usage_max = SpaceUsage {
            bundle_count: EVACUATED_COPIES_MAX,
            content_count: contents_max,
            bytes: total_bytes_max,
        };
        let half_usage_max = SpaceUsage {
            bundle_count: usage_max.bundle_count / 2,
            content_count: contents_max / 2,
            bytes: total_bytes_max / 2,
        };
        let exceeded_owner_limit = (owner_usage + required_usage)
            .exceeded_limit(half_usage_max)
            .filter(|_| quota == EvacuationQuota::Half);
        let shortage = match (
            (total_usage + required_usage).exceeded_limit(usage_max),
            exceeded_owner_limit,
        ) {
            (Some(Limit::Bytes(bytes_max)), _) => {
                Shortage::EvacuatedBytes { used_bytes: total_usage.bytes, bytes_max }
            }
            (Some(Limit::Bundles(_) | Limit::Files(_)), _) => Shortage::EvacuatedFiles,
            (None, Some(limit)) => Shortage::EvacuatedOwnerQuota(limit),
            (None, None) => {
                if self.free_bytes(directory)?.saturating_sub(required_usage.bytes)
                    >= EVACUATED_FREE_BYTES_MIN
                {
                    return Ok(());
                }
                Shortage::Disk(EVACUATED_FREE_BYTES_MIN)
            }
        };
        Err(BundleError::Full(shortage))
    }

    /// Returns the cutoff for eviction: contents used at or after this time are protected.
    ///
    /// The cutoff is normally `eviction_grace_ms` before now. Two rules adjust it:
    ///
    /// - The cutoff is not before `opened_wall_ms`, when the store was opened. In memory, each
    ///   content has its own time of last use, but a bundle's file records only one. After a
    ///   restart, that one time would otherwise protect all of the bundle's contents.
    /// - The cutoff is at most `needed_trees_touched_wall_ms`, when the code trees of
    ///   unfinished jobs were last marked as used. This always protects that code. The rule
    ///   overrides the first.
    pub(super) fn eviction_cutoff_wall_ms(&self, now_wall_ms: u64) -> u64 {
        let cutoff_wall_ms = now_wall_ms
            .saturating_sub(self.settings.eviction_grace_ms)
            .max(self.opened_wall_ms)
            .min(now_wall_ms);
        cutoff_wall_ms.min(self.needed_trees_touched_wall_ms)
    }

    /// Chooses the bundles to evict so that the request fits. If the request cannot fit even with
    /// eviction, fails without choosing any.
    pub(super) fn plan_eviction(
        &self,
        mut request: SpaceRequest,
        cutoff_wall_ms: u64,
    ) -> Result<EvictionPlan, Shortage> {
        let mut usage_by_owner = self.usage_after(&request);
        let mut eviction_plan = EvictionPlan::default();
        // If there are too many bundles, those that are entirely in use are candidates too. So an
        // owner may have two lists, which overlap.
        let mut candidate_lists = BTreeMap::new();
        let mut chosen_numbers = BTreeSet::new();
        let mut compacting_owners = BTreeSet::new();
        while let Some(shortage) = find_shortage(&self.settings, &usage_by_owner, &request) {
            let has_too_many_bundles = matches!(
                shortage,
                Shortage::Owner(Limit::Bundles(_)) | Shortage::Total(Limit::Bundles(_))
            );
            let next_candidate = |owner: PrincipalId| {
                let list_key = (owner, has_too_many_bundles);
                let candidates = candidate_lists.entry(list_key).or_insert_with(|| {
                    self.eviction_candidates(owner, cutoff_wall_ms, has_too_many_bundles)
                });
                Some((owner, candidates.find(|(number, _)| chosen_numbers.insert(*number))?))
            };
            let victim_owners = owners_to_evict_from(&usage_by_owner, request.owner, shortage);
            let (owner, (number, live_usage)) =
                victim_owners.into_iter().find_map(next_candidate).ok_or(shortage)?;
            let mut freed_usage =
                self.bundles.get(&number).map(|bundle| bundle.usage).unwrap_or_default();
            freed_usage -= live_usage;
            if live_usage.content_count == 0 {
                eviction_plan.to_remove.push(number);
            } else {
                eviction_plan.to_compact.push(number);
                // An owner's compacted contents all go into one new bundle, so the owner's first
                // compaction frees no bundle.
                freed_usage.bundle_count -= usize::from(compacting_owners.insert(owner));
            }
            *usage_by_owner.entry(owner).or_default() -= freed_usage;
            request.free_bytes = request.free_bytes.saturating_add(freed_usage.bytes);
        }
        Ok(eviction_plan)
    }

    /// The usage of each owner after the request is granted.
    fn usage_after(&self, request: &SpaceRequest) -> BTreeMap<PrincipalId, SpaceUsage> {
        let current_usages = self.accounts.iter().map(|(owner, account)| (*owner, account.usage));
        let mut usage_by_owner: BTreeMap<PrincipalId, SpaceUsage> = current_usages.collect();
        *usage_by_owner.entry(request.owner).or_default() += request.required_usage;
        usage_by_owner
    }

    /// An owner's bundles in eviction order: first the unused ones, least recently used first; then
    /// the partly used ones, starting with the smallest used fraction. With `should_merge`, also
    /// includes bundles that are entirely in use, because merging them lowers the number of
    /// bundles.
    fn eviction_candidates(
        &self,
        owner: PrincipalId,
        cutoff_wall_ms: u64,
        should_merge: bool,
    ) -> impl Iterator<Item = EvictionCandidate> {
        let owner_bundles = move || {
            let eviction_order =
                self.accounts.get(&owner).into_iter().flat_map(|account| &account.eviction_order);
            eviction_order.filter_map(move |(_, Reverse(number))| self.bundles.get(number))
        };
        let is_unused =
            move |bundle: &&Bundle| self.live_contents(bundle, cutoff_wall_ms).next().is_none();
        let unused_candidates = owner_bundles()
            .filter(is_unused)
            .map(|bundle| (bundle.file.number, SpaceUsage::default()));
        let partly_used_candidates = move || {
            let mut candidates = Vec::new();
            for bundle in owner_bundles() {
                let live_usage = self.live_contents(bundle, cutoff_wall_ms).fold(
                    SpaceUsage::default(),
                    |sum, (_, range)| {
                        sum + SpaceUsage {
                            bundle_count: 0,
                            content_count: 1,
                            bytes: range.len + TABLE_ENTRY_BYTES,
                        }
                    },
                );
                if live_usage.content_count > 0
                    && (should_merge || live_usage.content_count < bundle.usage.content_count)
                {
                    let live_per_mille =
                        live_usage.bytes.saturating_mul(1_000) / bundle.usage.bytes;
                    candidates.push((live_per_mille, bundle.file.number, live_usage));
                }
            }
            candidates.sort_by_key(|(live_per_mille, ..)| *live_per_mille);
            candidates.into_iter().map(|(_, number, live_usage)| (number, live_usage))
        };
        unused_candidates.chain(std::iter::once_with(partly_used_candidates).flatten())
    }

    /// The contents of this bundle that were used since `cutoff_wall_ms`. A content that is stored
    /// in several bundles counts only for the one from which it is read.
    pub(super) fn live_contents<'a>(
        &'a self,
        bundle: &'a Bundle,
        cutoff_wall_ms: u64,
    ) -> impl Iterator<Item = (Hash, ByteRange)> {
        bundle.content_hashes.iter().filter_map(move |hash| {
            let mut entries = self.content_entries(bundle.owner, *hash);
            let (_, first_entry) =
                entries.next().filter(|(number, _)| *number == bundle.file.number)?;
            let is_used = first_entry.used_wall_ms >= cutoff_wall_ms
                || entries.any(|(_, other_entry)| other_entry.used_wall_ms >= cutoff_wall_ms);
            is_used.then_some((*hash, first_entry.range))
        })
    }
}

/// The first limit that this usage exceeds.
fn find_shortage(
    settings: &StoreSettings,
    usage_by_owner: &BTreeMap<PrincipalId, SpaceUsage>,
    request: &SpaceRequest,
) -> Option<Shortage> {
    if let Some(limit) = usage_by_owner
        .get(&request.owner)
        .and_then(|owner_usage| owner_usage.exceeded_limit(settings.per_owner_max))
    {
        return Some(Shortage::Owner(limit));
    }
    let total =
        usage_by_owner.values().fold(SpaceUsage::default(), |sum, owner_usage| sum + *owner_usage);
    if let Some(limit) = total.exceeded_limit(settings.total_max) {
        return Some(Shortage::Total(limit));
    }
    let is_disk_short =
        request.free_bytes < request.free_bytes_min.saturating_add(request.required_usage.bytes);
    is_disk_short.then_some(Shortage::Disk(request.free_bytes_min))
}

/// The owners whose bundles may be evicted, starting with the one who stores the most.
fn owners_to_evict_from(
    usage_by_owner: &BTreeMap<PrincipalId, SpaceUsage>,
    requester: PrincipalId,
    shortage: Shortage,
) -> Vec<PrincipalId> {
    if matches!(shortage, Shortage::Owner(_)) {
        return vec![requester];
    }
    let stored_amount = |owner: &PrincipalId| {
        usage_by_owner.get(owner).map_or(0, |owner_usage| owner_usage.relevant_total(shortage))
    };
    let mut owners: Vec<PrincipalId> = usage_by_owner.keys().copied().collect();
    // Any owner's unused code may be evicted, since it can be uploaded again.
    owners.sort_by_key(|owner| (Reverse(stored_amount(owner)), *owner != requester));
    owners
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Limit::Bytes(max) => write!(f, "{} MiB", max >> 20),
            Limit::Bundles(max) => write!(f, "{max} uploads"),
            Limit::Files(max) => write!(f, "{max} files"),
        }
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Shortage::Owner(limit) => write!(
                f,
                "the code of your unfinished jobs and of the last hour's uploads fills your \
                 quota of {limit}"
            ),
            Shortage::Total(limit) => write!(
                f,
                "the code of unfinished jobs and of the last hour's uploads fills the limit of \
                 {limit}"
            ),
            Shortage::Disk(free_bytes_min) => {
                write!(
                    f,
                    "less than {} MiB of a coordinator's disk would be free",
                    free_bytes_min >> 20
                )
            }
            Shortage::EvacuatedBytes { used_bytes, bytes_max } => write!(
                f,
                "it would exceed evacuated_mib = {} in coordinator.toml ({} MiB are in use)",
                bytes_max >> 20,
                used_bytes >> 20
            ),
            Shortage::EvacuatedFiles => f.write_str("it holds the maximum number of files"),
            Shortage::EvacuatedOwnerQuota(limit @ Limit::Bytes(_)) => write!(
                f,
                "the owner would exceed {limit}, which is one user's half of evacuated_mib \
                 in coordinator.toml"
            ),
            Shortage::EvacuatedOwnerQuota(limit @ (Limit::Bundles(_) | Limit::Files(_))) => {
                write!(f, "the owner would exceed one user's share of {limit}")
            }
            Shortage::Bucket { used_bytes, bytes_max, is_owner_quota } => write!(
                f,
                "the copy would exceed {}bucket.size_mib in coordinator.toml ({} of {} MiB are in \
                 use)",
                if is_owner_quota { "one user's half of " } else { "" },
                used_bytes >> 20,
                bytes_max >> 20
            ),
        }
    }
}
