//! Writes items into a backup, each from the first coordinator whose copy is intact.

use super::frame::{FORMAT, Kind, Writer};
use super::item::{Checker, Key, LogPart, PackHead, Summary};
use crate::limits::{
    EVACUATED_LIST_BYTES_MAX, LOG_READ_BYTES_MAX, LOG_REPLICA_HEAD_BYTES, LOG_REPLICA_TAIL_BYTES,
};
use crate::log_replicas::{End, Replica};
use crate::packs::Pin;
use bytes::{Buf, Bytes};
use std::collections::HashSet;
use std::io;
use yard_common::id::{JobId, MemberId, PrincipalId};
use yard_runtime::archive::{Content, Manifest, list_range};
use yard_runtime::digest::Hash;

/// The replica of a running rank grows while it is read. Reading stops after so many bytes.
const LOG_BYTES_MAX: usize = 2 * (LOG_REPLICA_HEAD_BYTES + LOG_REPLICA_TAIL_BYTES) as usize;

/// An item that belongs into a backup.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// The item.
    pub key: Key,
    /// Its owner. Log replicas do not use it.
    pub owner: PrincipalId,
    /// Present if it is an evacuated copy.
    pub pin: Option<Pin>,
    /// The jobs that are affected if it is missing.
    pub jobs: Vec<JobId>,
    /// The coordinators that have it, in the order in which they are tried.
    pub holders: Vec<MemberId>,
    /// False: the coordinators may evict it at any time, so its absence is no failure.
    pub is_required: bool,
}

/// Why a coordinator did not deliver an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unread {
    /// It does not have the item.
    Absent,
    /// Its copy is damaged.
    Damaged,
    /// It does not respond.
    Unreachable,
    /// The backup was cancelled.
    Cancelled,
}

/// A piece of an item.
#[derive(Clone, Debug)]
pub struct Fetched {
    /// The offset of the data, which is higher than requested after a gap in a log.
    pub offset: u64,
    /// Empty: the item ends here.
    pub data: Bytes,
    /// After the last byte of a log: the end of the stream, if it is known.
    pub end: Option<End>,
}

/// Reads an item from a coordinator at an offset: the archive stream of code or of a copy, or the
/// log stream. Blocks.
pub type Fetch<'a> = dyn FnMut(&Key, MemberId, u64) -> Result<Fetched, Unread> + 'a;

/// Writes items, and records the outcome of each.
pub(super) struct Sender<'a> {
    fetch: &'a mut Fetch<'a>,
    /// The files of code that are in the backup.
    written: HashSet<(PrincipalId, Hash)>,
    /// The outcomes so far.
    pub(super) summary: Summary,
}

/// An attempt to copy from one coordinator fails with the inner error, the backup with the outer.
type Outcome = io::Result<Result<(), Unread>>;

impl<'a> Sender<'a> {
    /// A sender that adds to this summary.
    pub(super) fn new(fetch: &'a mut Fetch<'a>, summary: Summary) -> Sender<'a> {
        Sender { fetch, written: HashSet::new(), summary }
    }

    /// Writes an item, or records it as missing.
    ///
    /// # Errors
    /// Those of the writer; `BrokenPipe` if the backup was cancelled.
    pub(super) fn send(&mut self, writer: &mut Writer<'_>, item: &Wanted) -> io::Result<()> {
        let failures = match &item.key {
            Key::Log(_, stream) => self.send_log(writer, item, stream)?,
            Key::Code(..) | Key::Copy(_) => self.send_pack(writer, item)?,
        };
        let Some(failures) = failures else {
            self.summary.items.insert(item.key.clone());
            return Ok(());
        };
        if failures.iter().any(|(_, why)| *why == Unread::Cancelled) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let data = item.key.data();
        let jobs = item.jobs.iter().copied();
        if !item.is_required && failures.iter().all(|(_, why)| *why == Unread::Absent) {
            self.summary.omitted.add(data, "evicted or found damaged during the backup", jobs);
        } else {
            self.summary.missing.add(data, &explain(&failures), jobs);
            self.summary.missing_items.insert(item.key.clone());
        }
        Ok(())
    }

    /// Returns the failure of each holder; none: the item was written.
    fn send_pack(
        &mut self,
        writer: &mut Writer<'_>,
        item: &Wanted,
    ) -> io::Result<Option<Vec<(MemberId, Unread)>>> {
        let mut failures = Vec::new();
        for holder in &item.holders {
            // Readers of the earlier formats do not expect an item that is abandoned.
            let is_legacy = writer.format() < FORMAT;
            if is_legacy && let Err(why) = self.copy(None, item, *holder)? {
                failures.push((*holder, why));
                continue;
            }
            match self.copy(Some(&mut *writer), item, *holder)? {
                Ok(()) => return Ok(None),
                Err(why) => failures.push((*holder, why)),
            }
            if is_legacy {
                break;
            }
        }
        Ok(Some(failures))
    }

    /// Without a writer, it only verifies. The last bytes of an item are written after its last
    /// hash was checked, so a reader never receives all of a damaged one.
    fn copy(
        &mut self,
        mut writer: Option<&mut Writer<'_>>,
        item: &Wanted,
        from: MemberId,
    ) -> Outcome {
        let mut stream =
            Stream { fetch: &mut *self.fetch, key: &item.key, from, at: 0, ahead: Bytes::new() };
        let (list, all) = match stream.list() {
            Ok(found) => found,
            Err(why) => return Ok(Err(why)),
        };
        let owner = item.owner;
        let is_code = matches!(item.key, Key::Code(..));
        let is_new = |one: &Content| !is_code || !self.written.contains(&(owner, one.sha256));
        let first = Content { sha256: Manifest::hash_of(&list), len: list.len() as u64 };
        let contents: Vec<_> =
            [first].into_iter().chain(all.iter().copied().filter(is_new)).collect();
        let label = if let Key::Copy(label) = &item.key { Some(label.clone()) } else { None };
        let head = PackHead { owner, contents, label, pin: item.pin.clone() };
        let mut checker = Checker::new(&head.contents[1..]);
        if let Some(writer) = &mut writer {
            writer.item(Kind::Pack, &head)?;
        }
        let mut put = |data: &[u8]| match &mut writer {
            Some(writer) => {
                data.chunks(LOG_READ_BYTES_MAX).try_for_each(|one| writer.part(Kind::PackData, one))
            }
            None => Ok(()),
        };
        put(&list)?;
        // Small files share a part.
        let mut batch = Vec::new();
        for content in &all {
            if !is_new(content) {
                stream.skip(content.len);
                continue;
            }
            let end = stream.at.saturating_add(content.len);
            while stream.at < end {
                match stream.take(end - stream.at) {
                    Ok(data) if checker.take(&data) => batch.extend_from_slice(&data),
                    Ok(_) => return Ok(Err(Unread::Damaged)),
                    Err(why) => return Ok(Err(why)),
                }
                if batch.len() >= LOG_READ_BYTES_MAX {
                    put(&std::mem::take(&mut batch))?;
                }
            }
        }
        put(&batch)?;
        if is_code && writer.is_some() {
            self.written.extend(all.iter().map(|content| (owner, content.sha256)));
        }
        Ok(Ok(()))
    }

    /// Replicas of one stream can differ in length, so the longest one is written.
    fn send_log(
        &mut self,
        writer: &mut Writer<'_>,
        item: &Wanted,
        stream: &str,
    ) -> io::Result<Option<Vec<(MemberId, Unread)>>> {
        let mut failures = Vec::new();
        let mut replicas = Vec::new();
        for holder in &item.holders {
            match self.read_log(&item.key, *holder) {
                Ok(replica) => replicas.push(replica),
                Err(why) => failures.push((*holder, why)),
            }
        }
        let extent = |Replica { pieces, end }: &Replica| {
            let last = pieces.last().map(|(at, data)| at.saturating_add(data.len() as u64));
            (last, pieces.iter().map(|(_, data)| data.len()).sum::<usize>(), end.is_some())
        };
        let Some(Replica { pieces, end }) = replicas.into_iter().max_by_key(extent) else {
            return Ok(Some(failures));
        };
        let pieces = pieces.into_iter().map(|(at, data)| (at, data.to_vec().into())).collect();
        writer.item(Kind::Log, &LogPart { stream: stream.into(), pieces, end })?;
        Ok(None)
    }

    fn read_log(&mut self, key: &Key, from: MemberId) -> Result<Replica, Unread> {
        let mut replica = Replica::default();
        let mut next = 0;
        let mut bytes = 0;
        while bytes < LOG_BYTES_MAX {
            let Fetched { offset: at, data, end } = (self.fetch)(key, from, next)?;
            if data.is_empty() {
                replica.end = end;
                break;
            }
            next = at.saturating_add(data.len() as u64);
            bytes += data.len();
            replica.pieces.push((at, data));
        }
        Ok(replica)
    }
}

fn explain(failures: &[(MemberId, Unread)]) -> String {
    let one = |(id, why): &(MemberId, Unread)| match why {
        Unread::Absent => None,
        Unread::Damaged => Some(format!("damaged on coordinator {id}")),
        Unread::Unreachable | Unread::Cancelled => {
            Some(format!("coordinator {id} does not respond"))
        }
    };
    let causes: Vec<String> = failures.iter().filter_map(one).collect();
    if causes.is_empty() {
        "no reachable coordinator has an intact copy".into()
    } else {
        causes.join(", ")
    }
}

/// The archive stream of an item on one coordinator.
struct Stream<'a, 'b> {
    fetch: &'a mut Fetch<'b>,
    key: &'a Key,
    from: MemberId,
    at: u64,
    /// Bytes from `at` on that were fetched already.
    ahead: Bytes,
}

impl Stream<'_, '_> {
    /// The file list, and its contents.
    fn list(&mut self) -> Result<(Vec<u8>, Vec<Content>), Unread> {
        let mut head = Vec::new();
        let range = loop {
            match list_range(&head, EVACUATED_LIST_BYTES_MAX).map_err(|_| Unread::Damaged)? {
                Some(range) if range.end <= head.len() => break range,
                Some(range) => head.extend(self.take((range.end - head.len()) as u64)?),
                None => head.extend(self.take(1)?),
            }
        };
        let list = head.split_off(range.start);
        if matches!(self.key, Key::Code(_, tree) if *tree != Manifest::hash_of(&list)) {
            return Err(Unread::Damaged);
        }
        let contents = Manifest::from_bytes(&list).map_err(|_| Unread::Damaged)?.contents();
        Ok((list, contents))
    }

    /// At least one byte, and at most `len`.
    fn take(&mut self, len: u64) -> Result<Bytes, Unread> {
        if self.ahead.is_empty() {
            self.ahead = match (self.fetch)(self.key, self.from, self.at) {
                Ok(Fetched { data, .. }) if !data.is_empty() => data,
                Ok(_) => return Err(Unread::Damaged),
                Err(why) => return Err(why),
            };
        }
        let len = usize::try_from(len).unwrap_or(usize::MAX).min(self.ahead.len());
        self.at += len as u64;
        Ok(self.ahead.split_to(len))
    }

    fn skip(&mut self, len: u64) {
        self.at = self.at.saturating_add(len);
        self.ahead.advance(usize::try_from(len).unwrap_or(usize::MAX).min(self.ahead.len()));
    }
}
