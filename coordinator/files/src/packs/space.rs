//! Decides whether a pack fits, and which packs are evicted for it (docs/adr/0066).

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

/// The totals of some packs, or limits on them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) packs: usize,
    pub(super) contents: usize,
    pub(super) bytes: u64,
}

/// A limit that was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// On the total size.
    Bytes(u64),
    /// On the number of packs.
    Packs(usize),
    /// On the number of files in them.
    Files(usize),
}

/// How much of the space for evacuated copies one user may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Share {
    /// All of it.
    All,
    /// Half of it.
    Half,
}

/// Why a pack does not fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// The owner's quota.
    Owner {
        /// The quota.
        limit: Limit,
        /// Whether it is that of code, rather than of output copies.
        is_code: bool,
    },
    /// The limit of all users together.
    All {
        /// The limit.
        limit: Limit,
        /// Whether it is that of code, rather than of output copies.
        is_code: bool,
    },
    /// The bytes that must stay free on the disk.
    Disk(u64),
    /// The bytes of evacuated copies.
    Evacuated {
        /// Bytes in use.
        used: u64,
        /// The limit.
        max: u64,
    },
    /// The number of evacuated copies, or of their files.
    EvacuatedFiles,
    /// The owner's share of the space for evacuated copies.
    EvacuatedShare(Limit),
}

/// The packs that make space for a new one.
#[derive(Debug, Default)]
#[must_use]
pub(super) struct Plan {
    /// Those with nothing in use.
    pub(super) remove: Vec<u64>,
    /// Those whose contents in use are first copied to a new pack.
    pub(super) compact: Vec<u64>,
}

/// A request for space.
#[derive(Clone, Copy)]
pub(super) struct Request {
    pub(super) owner: PrincipalId,
    pub(super) need: Usage,
    /// The free bytes of the disk, and how many of them must stay free.
    pub(super) free_bytes: u64,
    pub(super) spared_bytes: u64,
}

/// A pack that can be evicted, and its contents that are in use.
type Candidate = (u64, Usage);

impl Usage {
    pub(super) fn of(table: &Table) -> Usage {
        Usage { packs: 1, contents: table.contents.len(), bytes: table.bytes() }
    }

    /// The first of these limits that is exceeded.
    fn exceeds(self, max: Usage) -> Option<Limit> {
        if self.bytes > max.bytes {
            Some(Limit::Bytes(max.bytes))
        } else if self.packs > max.packs {
            Some(Limit::Packs(max.packs))
        } else {
            (self.contents > max.contents).then_some(Limit::Files(max.contents))
        }
    }

    /// The total that a shortage is about.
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
    /// The free bytes of the disk, without those that running uploads will take.
    pub(super) fn free_bytes(&self, folder: &dyn Folder) -> io::Result<u64> {
        let begun = self.writing.values().fold(Usage::default(), |sum, one| sum + one.usage);
        Ok(folder.free_bytes()?.saturating_sub(begun.bytes))
    }

    pub(super) fn request(
        &self,
        folder: &dyn Folder,
        owner: PrincipalId,
        need: Usage,
    ) -> io::Result<Request> {
        let free_bytes = self.free_bytes(folder)?;
        let spared_bytes = self.bounds.spared_bytes;
        Ok(Request { owner, need, free_bytes, spared_bytes })
    }

    /// Checks that a pack fits without eviction.
    pub(super) fn admit(
        &self,
        folder: &dyn Folder,
        owner: PrincipalId,
        need: Usage,
    ) -> Result<(), PacksError> {
        let request = self.request(folder, owner, need)?;
        let shortage = shortage(&self.bounds, &self.usage_with(&request), &request);
        shortage.map_or(Ok(()), |shortage| Err(PacksError::Full(shortage)))
    }

    /// Checks that an evacuated copy fits. Nothing is evicted for one.
    pub(super) fn admit_pinned(
        &self,
        folder: &dyn Folder,
        owner: PrincipalId,
        need: Usage,
        share: Share,
    ) -> Result<(), PacksError> {
        let used = self.accounts.values().fold(Usage::default(), |sum, one| sum + one.pinned);
        let own = self.accounts.get(&owner).map(|account| account.pinned).unwrap_or_default();
        let contents = self.bounds.all.contents;
        let bytes = self.bounds.evacuated_bytes;
        let max = Usage { packs: EVACUATED_PACKS_MAX, contents, bytes };
        let half = Usage { packs: max.packs / 2, contents: contents / 2, bytes: bytes / 2 };
        let beyond_share = (own + need).exceeds(half).filter(|_| share == Share::Half);
        let shortage = match ((used + need).exceeds(max), beyond_share) {
            (Some(Limit::Bytes(max)), _) => Shortage::Evacuated { used: used.bytes, max },
            (Some(Limit::Packs(_) | Limit::Files(_)), _) => Shortage::EvacuatedFiles,
            (None, Some(limit)) => Shortage::EvacuatedShare(limit),
            (None, None) => {
                if self.free_bytes(folder)?.saturating_sub(need.bytes) >= EVACUATED_SPARED_BYTES {
                    return Ok(());
                }
                Shortage::Disk(EVACUATED_SPARED_BYTES)
            }
        };
        Err(PacksError::Full(shortage))
    }

    /// Contents that were used since this time are not evicted.
    ///
    /// The code of unfinished jobs is marked as used regularly, so the time is never after the last
    /// such refresh. It is not before the start of the process, either: a pack's file has only one
    /// time of use, which would protect all of its contents.
    pub(super) fn protected_since(&self, wall_ms: u64) -> u64 {
        let since_ms = wall_ms.saturating_sub(self.bounds.kept_ms).max(self.opened_ms).min(wall_ms);
        if self.bounds.is_code { since_ms.min(self.refreshed_ms) } else { since_ms }
    }

    /// Chooses packs until the request fits. Fails, and so evicts nothing, if it cannot fit.
    pub(super) fn plan(&self, mut request: Request, since_ms: u64) -> Result<Plan, Shortage> {
        let mut usage = self.usage_with(&request);
        let mut plan = Plan::default();
        let mut queues = BTreeMap::new();
        let mut compacting = BTreeSet::new();
        while let Some(shortage) = shortage(&self.bounds, &usage, &request) {
            let merges = matches!(
                shortage,
                Shortage::Owner { limit: Limit::Packs(_), .. }
                    | Shortage::All { limit: Limit::Packs(_), .. }
            );
            let next = |owner: PrincipalId| {
                let queue =
                    queues.entry(owner).or_insert_with(|| self.candidates(owner, since_ms, merges));
                Some((owner, queue.next()?))
            };
            let victim = victims(&self.bounds, &usage, request.owner, shortage);
            let (owner, (number, live)) = victim.into_iter().find_map(next).ok_or(shortage)?;
            let mut freed = self.packs.get(&number).map(|pack| pack.usage).unwrap_or_default();
            freed -= live;
            if live.contents == 0 {
                plan.remove.push(number);
            } else {
                plan.compact.push(number);
                // The contents that stay need one new pack.
                freed.packs -= usize::from(compacting.insert(owner));
            }
            *usage.entry(owner).or_default() -= freed;
            request.free_bytes = request.free_bytes.saturating_add(freed.bytes);
        }
        Ok(plan)
    }

    /// The usage of each owner, once the request is granted.
    fn usage_with(&self, request: &Request) -> BTreeMap<PrincipalId, Usage> {
        let all = self.accounts.iter().map(|(owner, account)| (*owner, account.usage));
        let mut usage: BTreeMap<PrincipalId, Usage> = all.collect();
        *usage.entry(request.owner).or_default() += request.need;
        usage
    }

    /// An owner's packs in the order of eviction: the unused ones from the oldest, and then those
    /// of which the least is in use. With `merges`, even packs that are entirely in use: to combine
    /// them lowers the number of packs.
    fn candidates(
        &self,
        owner: PrincipalId,
        since_ms: u64,
        merges: bool,
    ) -> impl Iterator<Item = Candidate> {
        let packs = move || {
            let ages = self.accounts.get(&owner).into_iter().flat_map(|account| &account.by_age);
            ages.filter_map(move |(_, Reverse(number))| self.packs.get(number))
        };
        let is_unused = move |pack: &&Pack| match &pack.copy {
            Some(copy) => pack.used_ms < since_ms && self.serving.contains(&copy.label.node),
            None => self.in_use(pack, since_ms).next().is_none(),
        };
        let unused = packs().filter(is_unused).map(|pack| (pack.file.number, Usage::default()));
        let partly_used = move || {
            let mut found = Vec::new();
            for pack in packs() {
                let live = self.in_use(pack, since_ms).fold(Usage::default(), |sum, (_, place)| {
                    sum + Usage { packs: 0, contents: 1, bytes: place.len + ENTRY_BYTES }
                });
                if live.contents > 0 && (merges || live.contents < pack.usage.contents) {
                    let per_mille = live.bytes.saturating_mul(1_000) / pack.usage.bytes;
                    found.push((per_mille, pack.file.number, live));
                }
            }
            found.sort_by_key(|(per_mille, ..)| *per_mille);
            found.into_iter().map(|(_, number, live)| (number, live))
        };
        unused.chain(std::iter::once_with(partly_used).flatten())
    }

    /// The contents that are read from this pack, and were used since a time. A content that is
    /// stored twice is read from only one pack.
    pub(super) fn in_use<'a>(
        &'a self,
        pack: &'a Pack,
        since_ms: u64,
    ) -> impl Iterator<Item = (Hash, Place)> {
        pack.hashes.iter().filter_map(move |hash| {
            let mut entries = self.entries(pack.owner, *hash);
            let (_, first) = entries.next().filter(|(number, _)| *number == pack.file.number)?;
            let is_used =
                first.used_ms >= since_ms || entries.any(|(_, other)| other.used_ms >= since_ms);
            is_used.then_some((*hash, first.place))
        })
    }
}

/// The first limit that this usage exceeds.
fn shortage(
    bounds: &Bounds,
    usage: &BTreeMap<PrincipalId, Usage>,
    request: &Request,
) -> Option<Shortage> {
    let is_code = bounds.is_code;
    if let Some(limit) = usage.get(&request.owner).and_then(|own| own.exceeds(bounds.owner)) {
        return Some(Shortage::Owner { limit, is_code });
    }
    let all = usage.values().fold(Usage::default(), |sum, one| sum + *one);
    if let Some(limit) = all.exceeds(bounds.all) {
        return Some(Shortage::All { limit, is_code });
    }
    let is_short = request.free_bytes < request.spared_bytes.saturating_add(request.need.bytes);
    is_short.then_some(Shortage::Disk(request.spared_bytes))
}

/// The owners whose packs may be evicted, from the one who stores the most.
fn victims(
    bounds: &Bounds,
    usage: &BTreeMap<PrincipalId, Usage>,
    requester: PrincipalId,
    shortage: Shortage,
) -> Vec<PrincipalId> {
    if matches!(shortage, Shortage::Owner { .. }) {
        return vec![requester];
    }
    let stored = |owner: &PrincipalId| usage.get(owner).map_or(0, |own| own.measure(shortage));
    let mut owners: Vec<PrincipalId> = usage.keys().copied().collect();
    // Unused code can be uploaded again. A copy is not given up for a user who stores more.
    owners.retain(|owner| {
        bounds.is_code || *owner == requester || stored(owner) > stored(&requester)
    });
    owners.sort_by_key(|owner| (Reverse(stored(owner)), *owner != requester));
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
            Shortage::Disk(max) => {
                write!(f, "less than {} MiB of a coordinator's disk would be free", max >> 20)
            }
            Shortage::Evacuated { used, max } => write!(
                f,
                "it would exceed evacuated_mib = {} in coordinator.toml ({} MiB are in use)",
                max >> 20,
                used >> 20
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
