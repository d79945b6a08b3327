//! Decides whether a new bundle fits, and which bundles are evicted for it (docs/adr/0066). A
//! *content* is the data of one file in a bundle.

use super::index::{Index, Pack};
use super::pack::{ENTRY_BYTES, Place, Table};
use super::{Bounds, PacksError};
use crate::env::Folder;
use crate::limits::{EVACUATED_PACKS_MAX, EVACUATED_SPARED_BYTES};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::ops::{Add, AddAssign, SubAssign};
use yard_common::id::PrincipalId;
use yard_runtime::digest::Hash;

/// The totals of a set of bundles, or the limits on such totals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) packs: usize,
    pub(super) contents: usize,
    pub(super) bytes: u64,
}

/// A limit that was reached, with its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// The maximum total size.
    Bytes(u64),
    /// The maximum number of bundles.
    Packs(usize),
    /// The maximum number of files in all bundles.
    Files(usize),
}

/// How much of the space for evacuated copies one user may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Share {
    /// The whole space.
    All,
    /// Half of the space.
    Half,
}

/// Why a bundle does not fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// The owner's quota would be exceeded.
    Owner {
        /// The quota.
        limit: Limit,
        /// Whether the quota is for code, rather than for output copies.
        is_code: bool,
    },
    /// The limit for all users together would be exceeded.
    All {
        /// The limit.
        limit: Limit,
        /// Whether the limit is for code, rather than for output copies.
        is_code: bool,
    },
    /// The disk would have less than this many bytes free.
    Disk(u64),
    /// The total size of evacuated copies would exceed its limit.
    Evacuated {
        /// Bytes in use.
        used: u64,
        /// The limit, in bytes.
        max: u64,
    },
    /// The number of evacuated copies, or of their files, would exceed its limit.
    EvacuatedFiles,
    /// The owner would exceed one user's share of the space for evacuated copies.
    EvacuatedShare(Limit),
}

/// The numbers of the bundles to remove or compact, in order to free space.
#[derive(Debug, Default)]
#[must_use]
pub(super) struct Plan {
    /// Bundles in which no content is in use.
    pub(super) remove: Vec<u64>,
    /// Bundles that are removed after their contents in use are copied to a new bundle.
    pub(super) compact: Vec<u64>,
}

/// A request for space.
#[derive(Clone, Copy)]
pub(super) struct Request {
    pub(super) owner: PrincipalId,
    pub(super) need: Usage,
    /// The free space of the disk.
    pub(super) free_bytes: u64,
    /// The disk space that must stay free.
    pub(super) spared_bytes: u64,
}

/// The number of a bundle that can be evicted, and the totals of its contents that are in use.
type Candidate = (u64, Usage);

impl Usage {
    pub(super) fn of(table: &Table) -> Usage {
        Usage { packs: 1, contents: table.contents.len(), bytes: table.bytes() }
    }

    /// The first limit in `max` that these totals exceed.
    fn exceeds(self, max: Usage) -> Option<Limit> {
        if self.bytes > max.bytes {
            Some(Limit::Bytes(max.bytes))
        } else if self.packs > max.packs {
            Some(Limit::Packs(max.packs))
        } else {
            (self.contents > max.contents).then_some(Limit::Files(max.contents))
        }
    }

    /// The total that is relevant to a shortage: bundles, files or bytes.
    fn measure(self, shortage: Shortage) -> u64 {
        match shortage {
            Shortage::All { limit: Limit::Packs(_), .. } => self.packs as u64,
            Shortage::All { limit: Limit::Files(_), .. } => self.contents as u64,
            _ => self.bytes,
        }
    }
}

impl Add for Usage {
    type Output = Usage;

    fn add(self, other: Usage) -> Usage {
        Usage {
            packs: self.packs + other.packs,
            contents: self.contents + other.contents,
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Usage) {
        *self = *self + other;
    }
}

impl SubAssign for Usage {
    fn sub_assign(&mut self, other: Usage) {
        self.packs = self.packs.saturating_sub(other.packs);
        self.contents = self.contents.saturating_sub(other.contents);
        self.bytes = self.bytes.saturating_sub(other.bytes);
    }
}

impl Index {
    /// The free space of the disk, minus the space reserved by uploads in progress.
    pub(super) fn free_bytes(&self, directory: &dyn Folder) -> io::Result<u64> {
        let reserved = self
            .writing
            .values()
            .fold(Usage::default(), |sum, reservation| sum + reservation.usage);
        Ok(directory.free_bytes()?.saturating_sub(reserved.bytes))
    }

    pub(super) fn request(
        &self,
        directory: &dyn Folder,
        owner: PrincipalId,
        required: Usage,
    ) -> io::Result<Request> {
        let free_bytes = self.free_bytes(directory)?;
        let free_bytes_min = self.bounds.spared_bytes;
        Ok(Request { owner, need: required, free_bytes, spared_bytes: free_bytes_min })
    }

    /// Checks that a bundle fits without eviction.
    pub(super) fn admit(
        &self,
        directory: &dyn Folder,
        owner: PrincipalId,
        required: Usage,
    ) -> Result<(), PacksError> {
        let request = self.request(directory, owner, required)?;
        let shortage = shortage(&self.bounds, &self.usage_with(&request), &request);
        shortage.map_or(Ok(()), |shortage| Err(PacksError::Full(shortage)))
    }

    /// Checks that an evacuated copy fits. Nothing is evicted for such a copy.
    pub(super) fn admit_pinned(
        &self,
        directory: &dyn Folder,
        owner: PrincipalId,
        required: Usage,
        share: Share,
    ) -> Result<(), PacksError> {
        let used =
            self.accounts.values().fold(Usage::default(), |sum, account| sum + account.pinned);
        let owner_used =
            self.accounts.get(&owner).map(|account| account.pinned).unwrap_or_default();
        let contents = self.bounds.all.contents;
        let bytes = self.bounds.evacuated_bytes;
        let max = Usage { packs: EVACUATED_PACKS_MAX, contents, bytes };
        let half_max = Usage { packs: max.packs / 2, contents: contents / 2, bytes: bytes / 2 };
        let exceeded_share =
            (owner_used + required).exceeds(half_max).filter(|_| share == Share::Half);
        let shortage = match ((used + required).exceeds(max), exceeded_share) {
            (Some(Limit::Bytes(bytes_max)), _) => {
                Shortage::Evacuated { used: used.bytes, max: bytes_max }
            }
            (Some(Limit::Packs(_) | Limit::Files(_)), _) => Shortage::EvacuatedFiles,
            (None, Some(limit)) => Shortage::EvacuatedShare(limit),
            (None, None) => {
                if self.free_bytes(directory)?.saturating_sub(required.bytes)
                    >= EVACUATED_SPARED_BYTES
                {
                    return Ok(());
                }
                Shortage::Disk(EVACUATED_SPARED_BYTES)
            }
        };
        Err(PacksError::Full(shortage))
    }

    /// Returns the cutoff for eviction: contents used at or after this time are protected.
    ///
    /// The code of unfinished jobs is marked as used periodically, so the cutoff is never after the
    /// last such refresh. Otherwise it is not before the directory was scanned: a bundle's file
    /// records only one time of use, which would protect all of its contents after a restart.
    pub(super) fn protected_since(&self, now_wall_ms: u64) -> u64 {
        let since_wall_ms =
            now_wall_ms.saturating_sub(self.bounds.kept_ms).max(self.opened_ms).min(now_wall_ms);
        if self.bounds.is_code { since_wall_ms.min(self.refreshed_ms) } else { since_wall_ms }
    }

    /// Chooses bundles to evict until the request fits. Fails, so that nothing is evicted, if the
    /// request cannot fit.
    pub(super) fn plan(&self, mut request: Request, since_wall_ms: u64) -> Result<Plan, Shortage> {
        let mut usage = self.usage_with(&request);
        let mut plan = Plan::default();
        let mut candidates_by_owner = BTreeMap::new();
        let mut compacting_owners = BTreeSet::new();
        while let Some(shortage) = shortage(&self.bounds, &usage, &request) {
            let should_merge = matches!(
                shortage,
                Shortage::Owner { limit: Limit::Packs(_), .. }
                    | Shortage::All { limit: Limit::Packs(_), .. }
            );
            let next_candidate = |owner: PrincipalId| {
                let candidates = candidates_by_owner
                    .entry(owner)
                    .or_insert_with(|| self.candidates(owner, since_wall_ms, should_merge));
                Some((owner, candidates.next()?))
            };
            let victim_owners = victims(&self.bounds, &usage, request.owner, shortage);
            let (owner, (number, live_usage)) =
                victim_owners.into_iter().find_map(next_candidate).ok_or(shortage)?;
            let mut freed = self.packs.get(&number).map(|bundle| bundle.usage).unwrap_or_default();
            freed -= live_usage;
            if live_usage.contents == 0 {
                plan.remove.push(number);
            } else {
                plan.compact.push(number);
                // All of an owner's compacted contents are counted as one new bundle.
                freed.packs -= usize::from(compacting_owners.insert(owner));
            }
            *usage.entry(owner).or_default() -= freed;
            request.free_bytes = request.free_bytes.saturating_add(freed.bytes);
        }
        Ok(plan)
    }

    /// The usage of each owner after the request is granted.
    fn usage_with(&self, request: &Request) -> BTreeMap<PrincipalId, Usage> {
        let current = self.accounts.iter().map(|(owner, account)| (*owner, account.usage));
        let mut usage: BTreeMap<PrincipalId, Usage> = current.collect();
        *usage.entry(request.owner).or_default() += request.need;
        usage
    }

    /// An owner's bundles in eviction order: first the unused ones, oldest first; then the partly
    /// used ones, least used first. With `should_merge`, also includes bundles that are entirely in
    /// use, because merging them lowers the number of bundles.
    fn candidates(
        &self,
        owner: PrincipalId,
        since_wall_ms: u64,
        should_merge: bool,
    ) -> impl Iterator<Item = Candidate> {
        let owner_bundles = move || {
            let eviction_order =
                self.accounts.get(&owner).into_iter().flat_map(|account| &account.by_age);
            eviction_order.filter_map(move |(_, Reverse(number))| self.packs.get(number))
        };
        let is_unused = move |bundle: &&Pack| match &bundle.copy {
            Some(copy) => bundle.used_ms < since_wall_ms && self.serving.contains(&copy.label.node),
            None => self.in_use(bundle, since_wall_ms).next().is_none(),
        };
        let unused =
            owner_bundles().filter(is_unused).map(|bundle| (bundle.file.number, Usage::default()));
        let partly_used = move || {
            let mut candidates = Vec::new();
            for bundle in owner_bundles() {
                let live_usage =
                    self.in_use(bundle, since_wall_ms).fold(Usage::default(), |sum, (_, range)| {
                        sum + Usage { packs: 0, contents: 1, bytes: range.len + ENTRY_BYTES }
                    });
                if live_usage.contents > 0
                    && (should_merge || live_usage.contents < bundle.usage.contents)
                {
                    let live_per_mille =
                        live_usage.bytes.saturating_mul(1_000) / bundle.usage.bytes;
                    candidates.push((live_per_mille, bundle.file.number, live_usage));
                }
            }
            candidates.sort_by_key(|(live_per_mille, ..)| *live_per_mille);
            candidates.into_iter().map(|(_, number, live_usage)| (number, live_usage))
        };
        unused.chain(std::iter::once_with(partly_used).flatten())
    }

    /// The contents that are read from this bundle and were used since the given time. A content
    /// that is stored twice is read from only one bundle.
    pub(super) fn in_use<'a>(
        &'a self,
        bundle: &'a Pack,
        since_wall_ms: u64,
    ) -> impl Iterator<Item = (Hash, Place)> {
        bundle.hashes.iter().filter_map(move |hash| {
            let mut entries = self.entries(bundle.owner, *hash);
            let (_, first) = entries.next().filter(|(number, _)| *number == bundle.file.number)?;
            let is_used = first.used_ms >= since_wall_ms
                || entries.any(|(_, other)| other.used_ms >= since_wall_ms);
            is_used.then_some((*hash, first.place))
        })
    }
}

/// The first limit that this usage exceeds.
fn shortage(
    limits: &Bounds,
    usage: &BTreeMap<PrincipalId, Usage>,
    request: &Request,
) -> Option<Shortage> {
    let is_code = limits.is_code;
    if let Some(limit) =
        usage.get(&request.owner).and_then(|owner_usage| owner_usage.exceeds(limits.owner))
    {
        return Some(Shortage::Owner { limit, is_code });
    }
    let total = usage.values().fold(Usage::default(), |sum, owner_usage| sum + *owner_usage);
    if let Some(limit) = total.exceeds(limits.all) {
        return Some(Shortage::All { limit, is_code });
    }
    let is_disk_short =
        request.free_bytes < request.spared_bytes.saturating_add(request.need.bytes);
    is_disk_short.then_some(Shortage::Disk(request.spared_bytes))
}

/// The owners whose bundles may be evicted, starting with the one who stores the most.
fn victims(
    limits: &Bounds,
    usage: &BTreeMap<PrincipalId, Usage>,
    requester: PrincipalId,
    shortage: Shortage,
) -> Vec<PrincipalId> {
    if matches!(shortage, Shortage::Owner { .. }) {
        return vec![requester];
    }
    let stored_amount = |owner: &PrincipalId| {
        usage.get(owner).map_or(0, |owner_usage| owner_usage.measure(shortage))
    };
    let mut owners: Vec<PrincipalId> = usage.keys().copied().collect();
    // Any owner's unused code may be evicted, since it can be uploaded again. Another user's output
    // copies are evicted only if that user stores more than the requester.
    owners.retain(|owner| {
        limits.is_code || *owner == requester || stored_amount(owner) > stored_amount(&requester)
    });
    owners.sort_by_key(|owner| (Reverse(stored_amount(owner)), *owner != requester));
    owners
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Limit::Bytes(max) => write!(f, "{} MiB", max >> 20),
            Limit::Packs(max) => write!(f, "{max} uploads"),
            Limit::Files(max) => write!(f, "{max} files"),
        }
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Shortage::Owner { limit, is_code: true } => write!(
                f,
                "the code of your unfinished jobs and of the last hour's uploads fills your \
                 quota of {limit}"
            ),
            Shortage::All { limit, is_code: true } => write!(
                f,
                "the code of unfinished jobs and of the last hour's uploads fills the limit of \
                 {limit}"
            ),
            Shortage::Owner { limit, is_code: false } => {
                write!(f, "your output copies fill your quota of {limit}")
            }
            Shortage::All { limit, is_code: false } => {
                write!(f, "output copies fill the coordinator's limit of {limit}")
            }
            Shortage::Disk(free_bytes_min) => {
                write!(
                    f,
                    "less than {} MiB of a coordinator's disk would be free",
                    free_bytes_min >> 20
                )
            }
            Shortage::Evacuated { used: used_bytes, max: bytes_max } => write!(
                f,
                "it would exceed evacuated_mib = {} in coordinator.toml ({} MiB are in use)",
                bytes_max >> 20,
                used_bytes >> 20
            ),
            Shortage::EvacuatedFiles => f.write_str("it holds the maximum number of files"),
            Shortage::EvacuatedShare(limit @ Limit::Bytes(_)) => write!(
                f,
                "the job's owner would exceed {limit}, which is one user's half of evacuated_mib \
                 in coordinator.toml"
            ),
            Shortage::EvacuatedShare(limit @ (Limit::Packs(_) | Limit::Files(_))) => {
                write!(f, "the job's owner would exceed one user's share of {limit}")
            }
        }
    }
}
