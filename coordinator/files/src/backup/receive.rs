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
    /// The store for code bundles.
    pub code: Packs,
    /// The store for output copies and evacuated logs.
    pub outputs: Packs,
    /// The store for log replicas.
    pub logs: LogReplicas,
    /// The time at which the retention periods of code and of non-evacuated copies restart.
    pub wall_ms: u64,
}

/// The outcomes of all items that were received so far.
#[derive(Debug, Default)]
pub struct Found {
    /// The items that are intact. If the receiver has stores, they were also stored.
    pub items: BTreeSet<Key>,
    /// The items that are damaged or could not be stored, with the cause.
    pub failed: BTreeMap<Key, String>,
    /// Describes lost data that belongs to no known item: unidentifiable files of a data directory,
    /// and pages of the history database.
    pub unreadable: Vec<String>,
    /// The summary of the backup, if it has an intact one.
    pub summary: Option<Summary>,
}

/// Verifies items, and optionally stores them. A failed item does not affect the next one.
#[derive(Default)]
pub struct Receiver {
    /// `None` if items are only verified.
    stores: Option<Stores>,
    current: Option<Incoming>,
    /// The code files that were received, by owner and hash.
    contents: HashSet<(PrincipalId, Hash)>,
    /// The evacuated copies that were received.
    evacuated: BTreeSet<Label>,
    /// Stores the pages of the history database.
    pub database: Option<DatabaseSink>,
    /// The outcomes so far.
    pub found: Found,
}

/// A code bundle or an output copy of which some bytes have yet to arrive.
struct Incoming {
    key: Key,
    head: PackHead,
    checker: Checker,
    /// The bytes of the file list that have arrived.
    list: Vec<u8>,
    /// The length of the complete file list.
    list_len: usize,
    /// Starts once the file list is complete, if the receiver has stores.
    upload: Option<Upload>,
}

impl Receiver {
    /// Creates a receiver that stores the items. The default receiver only verifies them.
    #[must_use]
    pub fn storing(stores: Stores) -> Receiver {
        Receiver { stores: Some(stores), ..Receiver::default() }
    }

    /// Stores a page of the history database, or records why it is missing.
    pub fn database_page(&mut self, page: DatabasePage) {
        let store_result = match page {
            DatabasePage::Records(page) => {
                self.database.as_mut().map_or(Ok(()), |sink| sink(&page))
            }
            DatabasePage::Skipped(cause) | DatabasePage::Unreadable(cause) => Err(cause),
        };
        self.found.unreadable.extend(store_result.err().map(|cause| database::loss(&cause)));
    }

    /// Handles a part that follows the state. Any part other than bundle data abandons an
    /// unfinished bundle.
    pub(super) async fn part(&mut self, kind: Kind, body: Vec<u8>) {
        if kind == Kind::PackData {
            return self.data(body.into()).await;
        }
        self.abandon();
        if kind == Kind::Summary {
            self.found.summary = minicbor::decode(&body).ok();
        } else if kind == Kind::Pack
            && let Ok(header) = minicbor::decode(&body)
        {
            self.begin(header);
        } else if kind == Kind::Log
            && let Ok(LogPart { stream, pieces, end }) = minicbor::decode(&body)
            && let Ok(stream) = stream.parse::<StreamId>()
        {
            let pieces =
                pieces.into_iter().map(|(offset, data)| (offset, Bytes::from(Vec::from(data))));
            self.log(stream, Replica { pieces: pieces.collect(), end }).await;
        }
    }

    /// Drops an unfinished bundle.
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

    pub(super) fn begin(&mut self, header: PackHead) {
        self.abandon();
        let Some(list_content) = header.contents.first().copied() else { return };
        let key =
            header.label.clone().map_or(Key::Code(header.owner, list_content.sha256), Key::Copy);
        let file_list_len = usize::try_from(list_content.len).unwrap_or(usize::MAX);
        if file_list_len > EVACUATED_LIST_BYTES_MAX {
            self.found.failed.insert(key, "the file list is too long".into());
            return;
        }
        let verifier = Checker::new(&header.contents);
        self.current = Some(Incoming {
            key,
            head: header,
            checker: verifier,
            list: Vec::new(),
            list_len: file_list_len,
            upload: None,
        });
    }

    pub(super) async fn data(&mut self, data: Bytes) {
        let Some(mut bundle) = self.current.take() else { return };
        let outcome = if bundle.checker.take(&data) {
            bundle.write(data, self.stores.as_ref()).await.map_err(|error| refusal(&error))
        } else {
            Err(DAMAGED.into())
        };
        match outcome {
            Err(cause) => drop(self.found.failed.insert(bundle.key, cause)),
            Ok(()) if bundle.checker.is_done() => self.finish(bundle),
            Ok(()) => self.current = Some(bundle),
        }
    }

    fn finish(&mut self, Incoming { key, head: header, list: file_list, .. }: Incoming) {
        // A code bundle omits files that earlier bundles had, so it is intact only if those
        // arrived.
        if header.label.is_none() {
            self.contents
                .extend(header.contents.iter().map(|content| (header.owner, content.sha256)));
            let has_all_files = |manifest: Manifest| {
                manifest.files().all(|(_, content)| self.has_content(header.owner, &content))
            };
            if !Manifest::from_bytes(&file_list).is_ok_and(has_all_files) {
                self.found.failed.insert(key, "it shares a file with code that is lost".into());
                return;
            }
        }
        self.evacuated.extend(header.label.filter(|_| header.pin.is_some()));
        self.found.items.insert(key);
    }

    pub(super) async fn log(&mut self, stream: StreamId, Replica { pieces, end }: Replica) {
        let key = Key::Log(stream.job, stream.to_string());
        if let Some(stores) = &self.stores {
            // No real stream is this long, and larger offsets could overflow.
            let valid_pieces = pieces.into_iter().filter(|(offset, _)| *offset <= u64::MAX / 2);
            let pieces =
                valid_pieces.map(|(offset, data)| Piece { stream, offset, data }).collect();
            let was_stored = stores.logs.take(pieces).await;
            if was_stored.contains(&false) {
                let cause = "cannot write to the data directory; its disk may be nearly full";
                self.found.failed.insert(key, cause.into());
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
    /// Handles bytes that the verifier has accepted: first collects the file list, and then uploads
    /// the files to the store.
    async fn write(&mut self, mut data: Bytes, stores: Option<&Stores>) -> Result<(), PacksError> {
        let list_bytes = data.split_to((self.list_len - self.list.len()).min(data.len()));
        self.list.extend_from_slice(&list_bytes);
        let Some(stores) = stores.filter(|_| self.list.len() == self.list_len) else {
            return Ok(());
        };
        let mut upload = match self.upload.take() {
            Some(upload) => upload,
            None => {
                let PackHead { owner, mut contents, label, pin } = self.head.clone();
                let store = if label.is_some() { &stores.outputs } else { &stores.code };
                let file_list = Bytes::copy_from_slice(&self.list);
                // The first content is the file list itself.
                let contents = contents.split_off(1);
                // Storing a replica evicts nothing, so items that were restored earlier stay.
                store.begin_replica(owner, file_list, contents, label, pin, stores.wall_ms).await?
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

/// Describes a store error for a restore. The messages of [`PacksError`] do not fit, since they
/// address a user who uploads code.
fn refusal(error: &PacksError) -> String {
    match error {
        PacksError::Disk(error) => format!("cannot write to the data directory: {error}"),
        PacksError::Full(crate::packs::Shortage::Disk(reserved_bytes)) => {
            format!("less than {} MiB of the disk would be free", reserved_bytes >> 20)
        }
        PacksError::Full(_) => "beyond the storage limits of one coordinator".into(),
        _ => DAMAGED.into(),
    }
}
