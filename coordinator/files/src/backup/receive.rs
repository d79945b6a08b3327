//! Verifies the items (code bundles, output copies and log replicas) of a backup or of an old data
//! directory, and stores them for a restore.

use super::database::{self, DatabasePage, DatabaseSink};
use super::frame::PartKind;
use super::item::{BackedUpLogReplica, BundleHeader, ContentVerifier, ItemKey};
use super::summary::BackupSummary;
use crate::bundles::{BundleError, BundleStore, CopyLabel, Upload};
use crate::bundles::{EvacuationQuota, NewCopy, TreeUpload};
use crate::limits::BACKUP_MANIFEST_BYTES_MAX;
use crate::log_replicas::{LogReplicas, Replica, ReplicaPiece, StreamId};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use yard_common::id::PrincipalId;
use yard_runtime::archive::{ContentId, Manifest};
use yard_runtime::digest::Hash;

/// The cause of a loss when a hash does not match.
pub(super) const HASH_MISMATCH_CAUSE: &str = "damaged (the SHA-256 of a file does not match)";

/// The stores of a restored coordinator.
pub struct Stores {
    /// The store for code bundles.
    pub code: BundleStore,
    /// The store for output copies and evacuated logs.
    pub outputs: BundleStore,
    /// The store for log replicas.
    pub logs: LogReplicas,
    /// When the restore ran. The retention period of code restarts at this time.
    pub restored_wall_ms: u64,
    /// See [`NewCopy::may_share`].
    pub may_share: bool,
}

/// The outcomes of all items that were received so far.
#[derive(Debug, Default)]
pub struct ItemOutcomes {
    /// The items that are intact. If the receiver has stores, they were also stored.
    pub intact_items: BTreeSet<ItemKey>,
    /// The items that are damaged or could not be stored, with the cause.
    pub failed_items: BTreeMap<ItemKey, String>,
    /// Describes lost data that belongs to no known item: unidentifiable files of a data directory,
    /// and pages of the history database.
    pub unidentified_losses: Vec<String>,
    /// The summary of the backup, if it has an intact one.
    pub summary: Option<BackupSummary>,
}

/// Verifies items, and optionally stores them. A failed item does not affect the next one.
#[derive(Default)]
pub struct ItemReceiver {
    /// `None` if items are only verified.
    stores: Option<Stores>,
    current_bundle: Option<IncomingBundle>,
    /// The code files that were received, by owner and hash.
    code_files: HashSet<(PrincipalId, Hash)>,
    /// The evacuated copies that were received.
    evacuated_copies: BTreeSet<CopyLabel>,
    /// Stores the pages of the history database.
    pub database_sink: Option<DatabaseSink>,
    /// The outcomes so far.
    pub outcomes: ItemOutcomes,
}

/// A code bundle or an output copy that is still being received.
struct IncomingBundle {
    key: ItemKey,
    header: BundleHeader,
    verifier: ContentVerifier,
    /// The bytes that have arrived of the bundle's file list, an encoded [`Manifest`].
    file_list: Vec<u8>,
    /// The length of the complete file list.
    file_list_len: usize,
    /// The write to the store. It starts once the file list is complete, if the receiver has
    /// stores.
    upload: Option<StoreWrite>,
}

enum StoreWrite {
    Code(Box<Upload>),
    Copy(Box<TreeUpload>),
}

impl ItemReceiver {
    /// Creates a receiver that stores the items. The default receiver only verifies them.
    #[must_use]
    pub fn with_stores(stores: Stores) -> ItemReceiver {
        ItemReceiver { stores: Some(stores), ..ItemReceiver::default() }
    }

    /// Stores a page of the history database, or records why it is missing.
    pub fn receive_database_page(&mut self, page: DatabasePage) {
        let store_result = match page {
            DatabasePage::Records(page) => {
                self.database_sink.as_mut().map_or(Ok(()), |sink| sink(&page))
            }
            DatabasePage::Skipped(cause) | DatabasePage::Unreadable(cause) => Err(cause),
        };
        self.outcomes
            .unidentified_losses
            .extend(store_result.err().map(|cause| database::describe_loss(&cause)));
    }

    /// Handles one of the parts that a backup has after the replicated state. Any part other than
    /// bundle data abandons an unfinished bundle.
    pub(super) async fn receive_part(&mut self, kind: PartKind, body: Vec<u8>) {
        if kind == PartKind::BundleData {
            return self.receive_bundle_data(body.into()).await;
        }
        self.abandon_bundle();
        if kind == PartKind::Summary {
            self.outcomes.summary = minicbor::decode(&body).ok();
        } else if kind == PartKind::BundleHeader
            && let Ok(header) = minicbor::decode(&body)
        {
            self.begin_bundle(header);
        } else if kind == PartKind::Log
            && let Ok(BackedUpLogReplica { stream, pieces, end }) = minicbor::decode(&body)
            && let Ok(stream) = stream.parse::<StreamId>()
        {
            let pieces =
                pieces.into_iter().map(|(offset, data)| (offset, Bytes::from(Vec::from(data))));
            self.receive_log(stream, Replica { pieces: pieces.collect(), end }).await;
        }
    }

    /// Drops an unfinished bundle.
    pub(super) fn abandon_bundle(&mut self) {
        self.current_bundle = None;
    }

    pub(super) fn is_receiving_bundle(&self) -> bool {
        self.current_bundle.is_some()
    }

    pub(super) fn has_evacuated_copy(&self, label: &CopyLabel) -> bool {
        self.evacuated_copies.contains(label)
    }

    pub(super) fn has_code_file(&self, owner: PrincipalId, content: &ContentId) -> bool {
        self.code_files.contains(&(owner, content.sha256))
    }

    pub(super) fn begin_bundle(&mut self, header: BundleHeader) {
        self.abandon_bundle();
        let Some(file_list_id) = header.contents.first().copied() else { return };
        // Only an output copy has a label.
        let key = header
            .label
            .clone()
            .map_or(ItemKey::Code(header.owner, file_list_id.sha256), ItemKey::Copy);
        let file_list_len = usize::try_from(file_list_id.len).unwrap_or(usize::MAX);
        if file_list_len > BACKUP_MANIFEST_BYTES_MAX {
            self.outcomes.failed_items.insert(key, "the file list is too long".into());
            return;
        }
        let verifier = ContentVerifier::new(&header.contents);
        self.current_bundle = Some(IncomingBundle {
            key,
            header,
            verifier,
            file_list: Vec::new(),
            file_list_len,
            upload: None,
        });
    }

    pub(super) async fn receive_bundle_data(&mut self, data: Bytes) {
        let Some(mut bundle) = self.current_bundle.take() else { return };
        let outcome = if bundle.verifier.verify_next(&data) {
            bundle
                .write(data, self.stores.as_ref())
                .await
                .map_err(|error| describe_store_error(&error))
        } else {
            Err(HASH_MISMATCH_CAUSE.into())
        };
        match outcome {
            Err(cause) => drop(self.outcomes.failed_items.insert(bundle.key, cause)),
            Ok(()) if bundle.verifier.has_verified_all() => self.finish_bundle(bundle),
            Ok(()) => self.current_bundle = Some(bundle),
        }
    }

    fn finish_bundle(&mut self, IncomingBundle { key, header, file_list, .. }: IncomingBundle) {
        // A code bundle omits the files that earlier bundles had. So it is intact only if those
        // files have arrived too.
        let is_code = header.label.is_none();
        if is_code {
            self.code_files
                .extend(header.contents.iter().map(|content| (header.owner, content.sha256)));
            let has_all_files = |manifest: Manifest| {
                manifest.files().all(|(_, content)| self.has_code_file(header.owner, &content))
            };
            if !Manifest::from_bytes(&file_list).is_ok_and(has_all_files) {
                self.outcomes
                    .failed_items
                    .insert(key, "it shares a file with code that is lost".into());
                return;
            }
        }
        let is_evacuated = header.retention.is_some();
        self.evacuated_copies.extend(header.label.filter(|_| is_evacuated));
        self.outcomes.intact_items.insert(key);
    }

    pub(super) async fn receive_log(&mut self, stream: StreamId, Replica { pieces, end }: Replica) {
        let key = ItemKey::Log(stream.job, stream.to_string());
        if let Some(stores) = &self.stores {
            // No real stream is this long, and larger offsets could overflow.
            let valid_pieces = pieces.into_iter().filter(|(offset, _)| *offset <= u64::MAX / 2);
            let pieces =
                valid_pieces.map(|(offset, data)| ReplicaPiece { stream, offset, data }).collect();
            let stored_flags = stores.logs.store_without_owner_lookup(pieces).await;
            if stored_flags.contains(&false) {
                let cause = "cannot write to the data directory; its disk may be nearly full";
                self.outcomes.failed_items.insert(key, cause.into());
                return;
            }
            if let Some(end) = end {
                stores.logs.record_ends(vec![(stream, end)]).await;
            }
        }
        self.outcomes.intact_items.insert(key);
    }
}

impl IncomingBundle {
    /// Handles bytes that the verifier has accepted: first collects the file list, and then uploads
    /// the files to the store.
    async fn write(&mut self, mut data: Bytes, stores: Option<&Stores>) -> Result<(), BundleError> {
        let list_bytes = data.split_to((self.file_list_len - self.file_list.len()).min(data.len()));
        self.file_list.extend_from_slice(&list_bytes);
        let Some(stores) = stores.filter(|_| self.file_list.len() == self.file_list_len) else {
            return Ok(());
        };
        let mut upload = match self.upload.take() {
            Some(upload) => upload,
            None => self.begin_write(stores).await?,
        };
        match &mut upload {
            StoreWrite::Code(upload) => upload.write(data).await?,
            StoreWrite::Copy(upload) => upload.write_unfiltered(&data).await?,
        }
        match upload {
            _ if !self.verifier.has_verified_all() => self.upload = Some(upload),
            StoreWrite::Code(upload) => upload.finish().await?,
            StoreWrite::Copy(upload) => upload.finish().await?,
        }
        Ok(())
    }

    /// Stores the bundle as if it were copied from another coordinator, because that evicts
    /// nothing: the items that were restored earlier must stay.
    async fn begin_write(&self, stores: &Stores) -> Result<StoreWrite, BundleError> {
        let BundleHeader { owner, mut contents, label, retention } = self.header.clone();
        let file_list = Bytes::copy_from_slice(&self.file_list);
        let Some(label) = label else {
            // The first entry is the file list itself.
            let (contents, wall_ms) = (contents.split_off(1), stores.restored_wall_ms);
            let upload = stores.code.begin_replica(owner, file_list, contents, wall_ms).await?;
            return Ok(StoreWrite::Code(Box::new(upload)));
        };
        let manifest = Manifest::from_bytes(&file_list).map_err(|_| BundleError::LengthMismatch)?;
        let copy = NewCopy {
            owner,
            label,
            retention,
            quota: EvacuationQuota::All,
            stored_wall_ms: Some(stores.restored_wall_ms),
            may_share: stores.may_share,
        };
        Ok(StoreWrite::Copy(Box::new(stores.outputs.begin_tree(copy, file_list, manifest).await?)))
    }
}

/// Describes a store error for a restore. The messages of [`BundleError`] are unsuitable, since
/// they address a user who uploads code.
fn describe_store_error(error: &BundleError) -> String {
    match error {
        BundleError::Disk(error) => format!("cannot write to the data directory: {error}"),
        BundleError::Full(crate::bundles::Shortage::Disk(reserved_bytes)) => {
            format!("less than {} MiB of the disk would be free", reserved_bytes >> 20)
        }
        BundleError::Full(_) => "beyond the storage limits of one coordinator".into(),
        _ => HASH_MISMATCH_CAUSE.into(),
    }
}
