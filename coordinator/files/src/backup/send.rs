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

/// The replica of a running rank grows while it is read, so reading stops after this many bytes.
const LOG_BYTES_MAX: usize = 2 * (LOG_REPLICA_HEAD_BYTES + LOG_REPLICA_TAIL_BYTES) as usize;

/// An item to include in a backup.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// Identifies the item.
    pub key: Key,
    /// The item's owner. Unused for log replicas.
    pub owner: PrincipalId,
    /// Present for an evacuated copy, which must not be evicted.
    pub pin: Option<Pin>,
    /// The jobs that are affected if the item is missing.
    pub jobs: Vec<JobId>,
    /// The coordinators that have the item, in the order in which they are tried.
    pub holders: Vec<MemberId>,
    /// False if the coordinators may evict the item at any time, so that its absence is not a
    /// failure.
    pub is_required: bool,
}

/// Why a coordinator did not deliver an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unread {
    /// The coordinator does not have the item.
    Absent,
    /// The coordinator's copy is damaged.
    Damaged,
    /// The coordinator does not respond.
    Unreachable,
    /// The backup was cancelled.
    Cancelled,
}

/// A chunk of an item.
#[derive(Clone, Debug)]
pub struct Fetched {
    /// The offset of the data, which is higher than requested after a gap in a log.
    pub offset: u64,
    /// The chunk's bytes. Empty at the end of the item.
    pub data: Bytes,
    /// Set after the last byte of a log, if the end of the stream is known.
    pub end: Option<End>,
}

/// A callback that reads a chunk of an item from a coordinator, at an offset. Code and output
/// copies are read as archive streams, and log replicas as raw logs. Blocks.
pub type Fetch<'a> = dyn FnMut(&Key, MemberId, u64) -> Result<Fetched, Unread> + 'a;

/// Writes items, and records the outcome of each.
pub(super) struct Sender<'a> {
    fetch: &'a mut Fetch<'a>,
    /// The code files that are already in the backup, by owner and hash.
    written: HashSet<(PrincipalId, Hash)>,
    /// The outcomes so far.
    pub(super) summary: Summary,
}

/// The result of copying an item from one coordinator. The inner error fails only that try, and the
/// outer error fails the backup.
type Outcome = io::Result<Result<(), Unread>>;

impl<'a> Sender<'a> {
    /// Creates a writer that adds its outcomes to `summary`.
    pub(super) fn new(fetch: &'a mut Fetch<'a>, summary: Summary) -> Sender<'a> {
        Sender { fetch, written: HashSet::new(), summary }
    }

    /// Writes an item, or records it as missing.
    ///
    /// # Errors
    /// The errors of `writer`, and `BrokenPipe` if the backup was cancelled.
    pub(super) fn send(&mut self, writer: &mut Writer<'_>, item: &Wanted) -> io::Result<()> {
        let failures = match &item.key {
            Key::Log(_, stream) => self.send_log(writer, item, stream)?,
            Key::Code(..) | Key::Copy(_) => self.send_pack(writer, item)?,
        };
        let Some(failures) = failures else {
            self.summary.items.insert(item.key.clone());
            return Ok(());
        };
        if failures.iter().any(|(_, error)| *error == Unread::Cancelled) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let kind = item.key.data();
        let jobs = item.jobs.iter().copied();
        if !item.is_required && failures.iter().all(|(_, error)| *error == Unread::Absent) {
            self.summary.omitted.add(kind, "evicted or found damaged during the backup", jobs);
        } else {
            self.summary.missing.add(kind, &explain(&failures), jobs);
            self.summary.missing_items.insert(item.key.clone());
        }
        Ok(())
    }

    /// Writes a code bundle or an output copy. Returns `None` on success, and otherwise the error
    /// of each coordinator that was tried.
    fn send_pack(
        &mut self,
        writer: &mut Writer<'_>,
        item: &Wanted,
    ) -> io::Result<Option<Vec<(MemberId, Unread)>>> {
        let mut failures = Vec::new();
        for source in &item.holders {
            // Readers of the earlier formats cannot skip a partly written item, so the copy is
            // verified first, and no other coordinator is tried once writing has begun.
            let is_legacy_format = writer.format() < FORMAT;
            if is_legacy_format && let Err(error) = self.copy(None, item, *source)? {
                failures.push((*source, error));
                continue;
            }
            match self.copy(Some(&mut *writer), item, *source)? {
                Ok(()) => return Ok(None),
                Err(error) => failures.push((*source, error)),
            }
            if is_legacy_format {
                break;
            }
        }
        Ok(Some(failures))
    }

    /// Copies a bundle from one coordinator. Without a writer, it only verifies the bundle. The
    /// last bytes are written after the last hash was checked, so a reader never receives all of a
    /// damaged bundle.
    fn copy(
        &mut self,
        mut writer: Option<&mut Writer<'_>>,
        item: &Wanted,
        source: MemberId,
    ) -> Outcome {
        let mut stream = Stream {
            fetch: &mut *self.fetch,
            key: &item.key,
            from: source,
            at: 0,
            ahead: Bytes::new(),
        };
        let (file_list, all_contents) = match stream.list() {
            Ok(list_and_contents) => list_and_contents,
            Err(error) => return Ok(Err(error)),
        };
        let owner = item.owner;
        let is_code = matches!(item.key, Key::Code(..));
        let is_new =
            |content: &Content| !is_code || !self.written.contains(&(owner, content.sha256));
        let list_content =
            Content { sha256: Manifest::hash_of(&file_list), len: file_list.len() as u64 };
        let contents: Vec<_> =
            [list_content].into_iter().chain(all_contents.iter().copied().filter(is_new)).collect();
        let label = if let Key::Copy(label) = &item.key { Some(label.clone()) } else { None };
        let header = PackHead { owner, contents, label, pin: item.pin.clone() };
        // The first content is the file list, which needs no further check.
        let mut verifier = Checker::new(&header.contents[1..]);
        if let Some(writer) = &mut writer {
            writer.item(Kind::Pack, &header)?;
        }
        let mut write_data = |data: &[u8]| match &mut writer {
            Some(writer) => data
                .chunks(LOG_READ_BYTES_MAX)
                .try_for_each(|chunk| writer.part(Kind::PackData, chunk)),
            None => Ok(()),
        };
        write_data(&file_list)?;
        // Small files share a part.
        let mut batch = Vec::new();
        for content in &all_contents {
            if !is_new(content) {
                stream.skip(content.len);
                continue;
            }
            let end_offset = stream.at.saturating_add(content.len);
            while stream.at < end_offset {
                match stream.take(end_offset - stream.at) {
                    Ok(data) if verifier.take(&data) => batch.extend_from_slice(&data),
                    Ok(_) => return Ok(Err(Unread::Damaged)),
                    Err(error) => return Ok(Err(error)),
                }
                if batch.len() >= LOG_READ_BYTES_MAX {
                    write_data(&std::mem::take(&mut batch))?;
                }
            }
        }
        write_data(&batch)?;
        if is_code && writer.is_some() {
            self.written.extend(all_contents.iter().map(|content| (owner, content.sha256)));
        }
        Ok(Ok(()))
    }

    /// Writes a log replica, and returns the same as `write_bundle`. Replicas of one stream can
    /// differ in length, so the longest one is written.
    fn send_log(
        &mut self,
        writer: &mut Writer<'_>,
        item: &Wanted,
        stream: &str,
    ) -> io::Result<Option<Vec<(MemberId, Unread)>>> {
        let mut failures = Vec::new();
        let mut replicas = Vec::new();
        for source in &item.holders {
            match self.read_log(&item.key, *source) {
                Ok(replica) => replicas.push(replica),
                Err(error) => failures.push((*source, error)),
            }
        }
        let completeness = |Replica { pieces, end }: &Replica| {
            let end_offset =
                pieces.last().map(|(offset, data)| offset.saturating_add(data.len() as u64));
            let stored_bytes: usize = pieces.iter().map(|(_, data)| data.len()).sum();
            (end_offset, stored_bytes, end.is_some())
        };
        let Some(Replica { pieces, end }) = replicas.into_iter().max_by_key(completeness) else {
            return Ok(Some(failures));
        };
        let pieces =
            pieces.into_iter().map(|(offset, data)| (offset, data.to_vec().into())).collect();
        writer.item(Kind::Log, &LogPart { stream: stream.into(), pieces, end })?;
        Ok(None)
    }

    fn read_log(&mut self, key: &Key, source: MemberId) -> Result<Replica, Unread> {
        let mut replica = Replica::default();
        let mut next_offset = 0;
        let mut total_bytes = 0;
        while total_bytes < LOG_BYTES_MAX {
            let Fetched { offset, data, end } = (self.fetch)(key, source, next_offset)?;
            if data.is_empty() {
                replica.end = end;
                break;
            }
            next_offset = offset.saturating_add(data.len() as u64);
            total_bytes += data.len();
            replica.pieces.push((offset, data));
        }
        Ok(replica)
    }
}

fn explain(failures: &[(MemberId, Unread)]) -> String {
    let describe = |(id, error): &(MemberId, Unread)| match error {
        Unread::Absent => None,
        Unread::Damaged => Some(format!("damaged on coordinator {id}")),
        Unread::Unreachable | Unread::Cancelled => {
            Some(format!("coordinator {id} does not respond"))
        }
    };
    let causes: Vec<String> = failures.iter().filter_map(describe).collect();
    if causes.is_empty() {
        "no reachable coordinator has an intact copy".into()
    } else {
        causes.join(", ")
    }
}

/// Reads the archive stream of an item from one coordinator.
struct Stream<'a, 'b> {
    fetch: &'a mut Fetch<'b>,
    key: &'a Key,
    from: MemberId,
    at: u64,
    /// Bytes that were already fetched, starting at `offset`.
    ahead: Bytes,
}

impl Stream<'_, '_> {
    /// Reads the encoded file list, and returns it with the hash and the length of each file.
    fn list(&mut self) -> Result<(Vec<u8>, Vec<Content>), Unread> {
        let mut prefix = Vec::new();
        let range = loop {
            match list_range(&prefix, EVACUATED_LIST_BYTES_MAX).map_err(|_| Unread::Damaged)? {
                Some(range) if range.end <= prefix.len() => break range,
                Some(range) => prefix.extend(self.take((range.end - prefix.len()) as u64)?),
                None => prefix.extend(self.take(1)?),
            }
        };
        let file_list = prefix.split_off(range.start);
        if matches!(self.key, Key::Code(_, tree) if *tree != Manifest::hash_of(&file_list)) {
            return Err(Unread::Damaged);
        }
        let contents = Manifest::from_bytes(&file_list).map_err(|_| Unread::Damaged)?.contents();
        Ok((file_list, contents))
    }

    /// Reads at least one byte, and at most `len_max`.
    fn take(&mut self, len_max: u64) -> Result<Bytes, Unread> {
        if self.ahead.is_empty() {
            self.ahead = match (self.fetch)(self.key, self.from, self.at) {
                Ok(Fetched { data, .. }) if !data.is_empty() => data,
                Ok(_) => return Err(Unread::Damaged),
                Err(error) => return Err(error),
            };
        }
        let len = usize::try_from(len_max).unwrap_or(usize::MAX).min(self.ahead.len());
        self.at += len as u64;
        Ok(self.ahead.split_to(len))
    }

    fn skip(&mut self, len: u64) {
        self.at = self.at.saturating_add(len);
        self.ahead.advance(usize::try_from(len).unwrap_or(usize::MAX).min(self.ahead.len()));
    }
}
