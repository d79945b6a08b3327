//! Verifies the items of a backup or of an old data directory, and stores them for a restore.

use super::database::{self, DatabasePage, DatabaseSink};
use super::frame::Kind;
use super::item::{Checker, Key, LogPart, PackHead, Summary};
use crate::limits::EVACUATED_LIST_BYTES_MAX;
use crate::log_replicas::{LogReplicas, Piece, Replica, StreamId};
use crate::packs::{Label, Packs, PacksError, Upload};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use yard_common::id::PrincipalId;
use yard_runtime::archive::{Content, Manifest};
use yard_runtime::digest::Hash;

/// The cause of a loss when a hash does not match.
pub(super) const DAMAGED: &str = "damaged (the SHA-256 of a file does not match)";

/// The stores of a restored coordinator.
pub struct Stores {
    /// For code.
    pub code: Packs,
    /// For output copies and evacuated logs.
    pub outputs: Packs,
    /// For log replicas.
    pub logs: LogReplicas,
    /// The time from which the retention periods of code and ordinary copies count again.
    pub wall_ms: u64,
}

/// The outcome of all items so far.
#[derive(Debug, Default)]
pub struct Found {
    /// The items that are intact, and stored if there are stores.
    pub items: BTreeSet<Key>,
    /// The items that are damaged or could not be stored, with the cause.
    pub failed: BTreeMap<Key, String>,
    /// Files of a data directory that are too damaged to be identified.
    pub unreadable: Vec<String>,
    /// The summary of the backup, if it has an intact one.
    pub summary: Option<Summary>,
}

/// Receives items. One that fails does not affect the next.
#[derive(Default)]
pub struct Receiver {
    /// None: items are only verified.
    stores: Option<Stores>,
    current: Option<Incoming>,
    /// The files of code that were received.
    contents: HashSet<(PrincipalId, Hash)>,
    /// The evacuated copies that were received.
    evacuated: BTreeSet<Label>,
    /// Stores the pages of the history database.
    pub database: Option<DatabaseSink>,
    /// The outcomes.
    pub found: Found,
}

/// Code or a copy of which some bytes are still to come.
struct Incoming {
    key: Key,
    head: PackHead,
    checker: Checker,
    list: Vec<u8>,
    list_len: usize,
    upload: Option<Upload>,
}

impl Receiver {
    /// One that stores what it receives.
    #[must_use]
    pub fn storing(stores: Stores) -> Receiver {
        Receiver { stores: Some(stores), ..Receiver::default() }
    }

    /// Takes a page of the history database, or the reason why one is missing.
    pub fn database_page(&mut self, page: DatabasePage) {
        let stored = match page {
            DatabasePage::Records(page) => {
                self.database.as_mut().map_or(Ok(()), |store| store(&page))
            }
            DatabasePage::Skipped(why) | DatabasePage::Unreadable(why) => Err(why),
        };
        self.found.unreadable.extend(stored.err().map(|why| database::loss(&why)));
    }

    /// Takes a part that follows the state. Any other part than data ends an unfinished item.
    pub(super) async fn part(&mut self, kind: Kind, body: Vec<u8>) {
        if kind == Kind::PackData {
            return self.data(body.into()).await;
        }
        self.abandon();
        if kind == Kind::Summary {
            self.found.summary = minicbor::decode(&body).ok();
        } else if kind == Kind::Pack
            && let Ok(head) = minicbor::decode(&body)
        {
            self.begin(head);
        } else if kind == Kind::Log
            && let Ok(LogPart { stream, pieces, end }) = minicbor::decode(&body)
            && let Ok(stream) = stream.parse::<StreamId>()
        {
            let pieces = pieces.into_iter().map(|(at, data)| (at, Bytes::from(Vec::from(data))));
            self.log(stream, Replica { pieces: pieces.collect(), end }).await;
        }
    }

    /// Drops an unfinished item.
    pub(super) fn abandon(&mut self) {
        self.current = None;
    }

    pub(super) fn is_receiving(&self) -> bool {
        self.current.is_some()
    }

    pub(super) fn has_evacuated(&self, label: &Label) -> bool {
        self.evacuated.contains(label)
    }

    pub(super) fn has_content(&self, owner: PrincipalId, content: &Content) -> bool {
        self.contents.contains(&(owner, content.sha256))
    }

    pub(super) fn begin(&mut self, head: PackHead) {
        self.abandon();
        let Some(first) = head.contents.first().copied() else { return };
        let key = head.label.clone().map_or(Key::Code(head.owner, first.sha256), Key::Copy);
        let list_len = usize::try_from(first.len).unwrap_or(usize::MAX);
        if list_len > EVACUATED_LIST_BYTES_MAX {
            self.found.failed.insert(key, "the file list is too long".into());
            return;
        }
        let checker = Checker::new(&head.contents);
        self.current =
            Some(Incoming { key, head, checker, list: Vec::new(), list_len, upload: None });
    }

    pub(super) async fn data(&mut self, data: Bytes) {
        let Some(mut item) = self.current.take() else { return };
        let outcome = if item.checker.take(&data) {
            item.write(data, self.stores.as_ref()).await.map_err(|error| refusal(&error))
        } else {
            Err(DAMAGED.into())
        };
        match outcome {
            Err(why) => drop(self.found.failed.insert(item.key, why)),
            Ok(()) if item.checker.is_done() => self.finish(item),
            Ok(()) => self.current = Some(item),
        }
    }

    fn finish(&mut self, Incoming { key, head, list, .. }: Incoming) {
        if head.label.is_none() {
            self.contents.extend(head.contents.iter().map(|one| (head.owner, one.sha256)));
            let has_all = |list: Manifest| {
                list.files().all(|(_, content)| self.has_content(head.owner, &content))
            };
            if !Manifest::from_bytes(&list).is_ok_and(has_all) {
                self.found.failed.insert(key, "it shares a file with code that is lost".into());
                return;
            }
        }
        self.evacuated.extend(head.label.filter(|_| head.pin.is_some()));
        self.found.items.insert(key);
    }

    pub(super) async fn log(&mut self, stream: StreamId, Replica { pieces, end }: Replica) {
        let key = Key::Log(stream.job, stream.to_string());
        if let Some(stores) = &self.stores {
            // No stream is that long, and offsets beyond it could overflow.
            let valid = pieces.into_iter().filter(|(offset, _)| *offset <= u64::MAX / 2);
            let pieces = valid.map(|(offset, data)| Piece { stream, offset, data }).collect();
            if stores.logs.take(pieces).await.contains(&false) {
                let why = "cannot write to the data directory; its disk may be nearly full";
                self.found.failed.insert(key, why.into());
                return;
            }
            if let Some(end) = end {
                stores.logs.finish(vec![(stream, end)]).await;
            }
        }
        self.found.items.insert(key);
    }
}

impl Incoming {
    /// Takes bytes that the checker has accepted.
    async fn write(&mut self, mut data: Bytes, stores: Option<&Stores>) -> Result<(), PacksError> {
        let of_list = data.split_to((self.list_len - self.list.len()).min(data.len()));
        self.list.extend_from_slice(&of_list);
        let Some(stores) = stores.filter(|_| self.list.len() == self.list_len) else {
            return Ok(());
        };
        let mut upload = match self.upload.take() {
            Some(upload) => upload,
            None => {
                let PackHead { owner, mut contents, label, pin } = self.head.clone();
                let packs = if label.is_some() { &stores.outputs } else { &stores.code };
                let list = Bytes::copy_from_slice(&self.list);
                // A replica evicts nothing, so an item that was stored stays.
                let contents = contents.split_off(1);
                packs.begin_replica(owner, list, contents, label, pin, stores.wall_ms).await?
            }
        };
        upload.write(data).await?;
        if self.checker.is_done() {
            return upload.finish().await;
        }
        self.upload = Some(upload);
        Ok(())
    }
}

/// The messages of [`PacksError`] address a user who uploads code.
fn refusal(error: &PacksError) -> String {
    match error {
        PacksError::Disk(error) => format!("cannot write to the data directory: {error}"),
        PacksError::Full(crate::packs::Shortage::Disk(spared)) => {
            format!("less than {} MiB of the disk would be free", spared >> 20)
        }
        PacksError::Full(_) => "beyond the storage limits of one coordinator".into(),
        _ => DAMAGED.into(),
    }
}
