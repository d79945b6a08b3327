//! Finds and reads copies of outputs. Each copy is one pack, which shares nothing with others.

use super::index::{Index, OutputPack, Pack};
use super::pack::{DATA_AT, Place};
use super::pack_file::PackFile;
use super::reader::{Layout, Reader};
use super::space::{Share, Usage};
use super::{Evacuated, Label, Packs, PacksError, Pin};
use crate::limits::{EVACUATED_PAGE_BYTES, OUTPUT_ROWS_MAX, PACK_LIFE_MS};
use bytes::Bytes;
use minicbor::{Decode, Encode};
use prost::Message;
use std::collections::BTreeSet;
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use yard_common::id::{AttemptNumber, JobId, NodeId, PrincipalId};
use yard_proto::internal::{OutputCopy, OutputSizes};
use yard_runtime::archive::{Content, Kind, Manifest};
use yard_runtime::digest::Hash;

/// Copies that a scan visits, or removes, before it releases the lock.
const BATCH: usize = 256;

/// An intact copy.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Stored {
    /// What it is a copy of.
    #[n(0)]
    pub label: Label,
    /// The owner of the job.
    #[n(1)]
    pub owner: PrincipalId,
    /// The hash of its file list.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub tree: Hash,
    /// Its size on the disk.
    #[n(3)]
    pub bytes: u64,
    /// When it was first stored, in milliseconds since 1970.
    #[n(4)]
    pub used_wall_ms: u64,
    /// Whether it is an evacuated copy.
    #[n(5)]
    pub is_pinned: bool,
    /// When it expires, in milliseconds since 1970.
    #[n(6)]
    pub expires_wall_ms: u64,
}

impl Index {
    fn copy(&self, label: &Label) -> Option<(&Pack, &OutputPack)> {
        let pack = self.packs.get(self.labels.get(label)?)?;
        Some((pack, pack.copy.as_ref()?))
    }

    fn intact_copy(&self, label: &Label) -> Option<(&Pack, &OutputPack)> {
        self.copy(label).filter(|(_, copy)| !copy.is_damaged)
    }

    /// The copies from a label on, in order.
    pub(super) fn copies_from(
        &self,
        start: Bound<Label>,
    ) -> impl Iterator<Item = (&Pack, &OutputPack)> {
        let numbers = self.labels.range((start, Bound::Unbounded)).map(|(_, number)| number);
        let packs = numbers.filter_map(|number| self.packs.get(number));
        packs.filter_map(|pack| Some((pack, pack.copy.as_ref()?)))
    }

    /// The copies of the outputs that an attempt wrote on a node.
    fn outputs_of(&self, of: &Label) -> impl Iterator<Item = (&Pack, &OutputPack)> {
        let key = |label: &Label| (label.job, label.task, label.attempt, label.node);
        let own = key(of);
        let all = self.copies_from(Bound::Included(of.clone()));
        let all = all.take_while(move |(_, copy)| key(&copy.label) == own);
        all.filter(|(_, copy)| copy.label.name != yard_proto::EVACUATED_LOGS)
    }
}

impl Packs {
    /// The hash of the file list of an output's copy, and its reader. None: there is no copy.
    pub async fn labelled(&self, label: Label) -> Result<Option<(Hash, Arc<Reader>)>, PacksError> {
        self.blocking(move |packs| {
            let found = packs.locked(|index, _| {
                let (pack, copy) = index.copy(&label)?;
                let tree = (pack.owner, copy.list.sha256);
                let cached = index.cached(tree, Some(pack.file.number));
                Some((Arc::clone(&pack.file), tree, copy.list, cached))
            })?;
            let Some((pack, tree, list, cached)) = found else { return Ok(None) };
            let layout = match cached {
                Some(layout) => layout,
                None => {
                    let Some(bytes) = packs.read_list(&pack, list)? else { return Ok(None) };
                    let mut layout = Layout::new(Manifest::head_of(&bytes));
                    let at = DATA_AT + list.len;
                    layout.push(&pack, Place { at, len: pack.data_end - at });
                    let layout = Arc::new(layout);
                    packs.locked(|index, _| index.cache(tree, [pack.number].into(), &layout))?;
                    layout
                }
            };
            Ok(Some((tree.1, Arc::new(Reader { packs: packs.clone(), layout }))))
        })
        .await
    }

    /// Whether this version of an evacuated copy is stored. Fails if it is not, and does not fit.
    pub async fn probe(
        &self,
        owner: PrincipalId,
        (label, version): (Label, Hash),
        bytes: u64,
        share: Share,
    ) -> Result<bool, PacksError> {
        self.blocking(move |packs| {
            packs.locked(|index, folder| {
                let pin = index.intact_copy(&label).and_then(|(pack, _)| pack.pin());
                if pin.is_some_and(|pin| pin.version == version) {
                    return Ok(true);
                }
                index.expire(packs.env.wall_ms());
                let need = Usage { packs: 1, contents: 1, bytes };
                index.admit_pinned(&**folder, owner, need, share).map(|()| false)
            })?
        })
        .await
    }

    /// All intact copies, in the order of their labels.
    pub async fn inventory(&self) -> Result<Vec<Stored>, PacksError> {
        self.blocking(|packs| {
            let mut all: Vec<Stored> = Vec::new();
            loop {
                let after = all.last().map(|last| last.label.clone());
                let page: Vec<Stored> = packs.locked(|index, _| {
                    let copies = index.copies_from(after.map_or(Bound::Unbounded, Bound::Excluded));
                    let intact = copies.filter(|(_, copy)| !copy.is_damaged);
                    intact.take(BATCH).map(|(pack, copy)| stored(pack, copy)).collect()
                })?;
                if page.is_empty() {
                    return Ok(all);
                }
                all.extend(page);
            }
        })
        .await
    }

    /// The owner of an intact copy, its pin, and when it was first stored.
    pub async fn describe(
        &self,
        label: Label,
    ) -> Result<Option<(PrincipalId, Option<Pin>, u64)>, PacksError> {
        self.blocking(move |packs| {
            Ok(packs.locked(|index, _| {
                let (pack, copy) = index.intact_copy(&label)?;
                Some((pack.owner, copy.pin.clone(), pack.used_ms))
            })?)
        })
        .await
    }

    /// Reads a copy from the disk, marks it if it is damaged, and returns whether it is intact.
    pub async fn verify_copy(&self, label: Label) -> Result<bool, PacksError> {
        self.blocking(move |packs| {
            let found =
                packs.locked(|index, _| Some(Arc::clone(&index.intact_copy(&label)?.0.file)))?;
            let Some(pack) = found else { return Ok(false) };
            Ok(packs.unless_damaged(&pack, super::scrub::verify(&pack))?.is_some())
        })
        .await
    }

    /// One page of the intact evacuated copies, in order; empty: there are no more.
    pub async fn evacuated(&self, after: Option<Label>) -> Result<Vec<Evacuated>, PacksError> {
        let page = move |index: &Index| {
            let mut page = Vec::new();
            let mut bytes = 0;
            for (pack, copy) in index.copies_from(after.map_or(Bound::Unbounded, Bound::Excluded)) {
                let Some(pin) = copy.pin.clone().filter(|_| !copy.is_damaged) else { continue };
                // The other fields take less than this.
                bytes += 256 + pin.listing.len();
                page.push(Evacuated { label: copy.label.clone(), owner: pack.owner, pin });
                if bytes >= EVACUATED_PAGE_BYTES {
                    break;
                }
            }
            page
        };
        self.blocking(move |packs| Ok(packs.locked(|index, _| page(index))?)).await
    }

    /// The outputs that a node had of an evacuated attempt. For attempt 0, those of all attempts of
    /// the job that need a warning. None: the node evacuated nothing of it to this coordinator.
    pub async fn listing(&self, of: Label) -> Result<Option<OutputSizes>, PacksError> {
        let listing = move |index: &Index| {
            let is_job = of.attempt == AttemptNumber(0);
            let first = Label { name: String::new(), ..of.clone() };
            let copies = index.copies_from(Bound::Included(first)).map(|(_, copy)| copy);
            let copies = copies.take_while(|OutputPack { label, .. }| {
                label.job == of.job
                    && (is_job || (label.task, label.attempt) == (of.task, of.attempt))
            });
            let own = copies.filter(|copy| copy.label.node == of.node);
            let pins =
                own.filter_map(|copy| copy.pin.as_ref().filter(|pin| !pin.listing.is_empty()));
            let mut all = pins.filter_map(|pin| OutputSizes::decode(&pin.listing[..]).ok());
            if is_job { warnings_of(all) } else { all.next() }
        };
        self.blocking(move |packs| Ok(packs.locked(|index, _| listing(index))?)).await
    }

    /// The intact copies of the outputs that an attempt wrote on a node.
    pub async fn copies(&self, label: Label) -> Result<Vec<OutputCopy>, PacksError> {
        self.blocking(move |packs| {
            let found: Vec<_> = packs.locked(|index, _| {
                let intact = index.outputs_of(&label).filter(|(_, copy)| !copy.is_damaged);
                let found =
                    intact.map(|(pack, copy)| (pack.file.clone(), copy.list, stored(pack, copy)));
                found.collect()
            })?;
            let mut copies = Vec::new();
            for (pack, list, stored) in found {
                let list = packs.read_list(&pack, list)?;
                let Some(Ok(list)) = list.map(|list| Manifest::from_bytes(&list)) else { continue };
                let files = list.entries().iter().filter(|entry| entry.kind != Kind::Directory);
                copies.push(OutputCopy {
                    name: stored.label.name,
                    size_bytes: list.bytes(),
                    files: u32::try_from(files.count()).unwrap_or(u32::MAX),
                    until_wall_ms: stored.expires_wall_ms,
                });
            }
            Ok(copies)
        })
        .await
    }

    /// The names of the same outputs, including damaged ones, which are partly readable.
    pub async fn names(&self, label: Label) -> Result<Vec<String>, PacksError> {
        self.blocking(move |packs| {
            Ok(packs.locked(|index, _| {
                index.outputs_of(&label).map(|(_, copy)| copy.label.name.clone()).collect()
            })?)
        })
        .await
    }

    /// Sets the nodes that still serve their outputs: only their copies are evicted.
    pub async fn set_serving(&self, nodes: BTreeSet<NodeId>) -> Result<(), PacksError> {
        self.blocking(move |packs| Ok(packs.locked(|index, _| index.serving = nodes)?)).await
    }

    /// Removes the copies of forgotten jobs. Other calls are served in between.
    pub async fn forget(
        &self,
        is_forgotten: impl Fn(JobId) -> bool + Send + 'static,
    ) -> Result<(), PacksError> {
        self.blocking(move |packs| {
            let mut start: Bound<Label> = Bound::Unbounded;
            loop {
                let last = packs.locked(|index, _| {
                    let batch: Vec<_> =
                        index.labels.range((start, Bound::Unbounded)).take(BATCH).collect();
                    let last = batch.last().map(|(label, _)| (*label).clone());
                    let gone = batch.into_iter().filter(|(label, _)| is_forgotten(label.job));
                    let gone: Vec<u64> = gone.map(|(_, number)| *number).collect();
                    gone.into_iter().for_each(|number| index.detach(number));
                    last
                })?;
                let Some(last) = last else { return Ok(()) };
                start = Bound::Excluded(last);
            }
        })
        .await
    }

    fn read_list(&self, pack: &PackFile, list: Content) -> io::Result<Option<Bytes>> {
        self.unless_damaged(pack, pack.read_list(list.sha256, Place { at: DATA_AT, len: list.len }))
    }
}

fn stored(pack: &Pack, copy: &OutputPack) -> Stored {
    let pinned = copy.pin.as_ref().map(|pin| pin.until_wall_ms);
    Stored {
        label: copy.label.clone(),
        owner: pack.owner,
        tree: copy.list.sha256,
        bytes: pack.usage.bytes,
        used_wall_ms: pack.used_ms,
        is_pinned: pinned.is_some(),
        expires_wall_ms: pinned.unwrap_or(pack.used_ms.saturating_add(PACK_LIFE_MS)),
    }
}

/// The undeclared files, and the outputs that are empty or have a note. None: there is no listing.
fn warnings_of(listings: impl Iterator<Item = OutputSizes>) -> Option<OutputSizes> {
    let mut all: Option<OutputSizes> = None;
    for OutputSizes { outputs, undeclared, .. } in listings {
        let all = all.get_or_insert_default();
        let noted = outputs.into_iter().filter(|row| row.files == 0 || !row.note.is_empty());
        all.outputs.extend(noted);
        all.undeclared.extend(undeclared);
        if all.outputs.len() + all.undeclared.len() >= OUTPUT_ROWS_MAX {
            break;
        }
    }
    all
}
