//! Writes a backup as a stream of checksummed parts.

use super::database::{self, DatabasePage, DatabasePages};
use super::frame::{PartKind, Writer};
use super::header::{BackupHeader, CaKeys, EncryptedSealingKeys};
use super::losses::{DataKind, Losses};
use super::send::{FetchFn, ItemWriter, PlannedItem};
use super::summary::BackupSummary;
use crate::attempts::AttemptPage;
use minicbor::bytes::ByteVec;
use std::collections::BTreeSet;
use std::io;
use yard_common::id::MemberId;
use yard_core::state::State;
use yard_runtime::identity::Authority;
use zeroize::Zeroizing;

/// A backup's options, and the data to write after the state. Each list is written in order.
#[derive(Default)]
pub struct BackupPlan {
    /// Whether items that cannot be read are recorded as missing, instead of failing the backup.
    pub allows_incomplete: bool,
    /// The pages of the attempt history: where attempts ran and how they ended.
    pub attempt_pages: Vec<AttemptPage>,
    /// The pages of the history database: finished jobs, metrics, usage and audit records.
    pub history_database_pages: Option<DatabasePages>,
    /// The code bundles.
    pub code: Vec<PlannedItem>,
    /// The output copies and logs.
    pub outputs_and_logs: Vec<PlannedItem>,
    /// The data that is already known to be missing or left out.
    pub summary: BackupSummary,
    /// The coordinators that are unreachable, and so are not queried.
    pub unreachable_coordinators: BTreeSet<MemberId>,
}

/// The contents of a backup that is about to be written.
pub struct Backup<'a> {
    /// Describes the backup as a whole.
    pub header: &'a BackupHeader,
    /// The CAs.
    pub authority: &'a Authority,
    /// The encrypted sealing keys, if they were requested.
    pub encrypted_sealing_keys: Option<&'a EncryptedSealingKeys>,
    /// The replicated state.
    pub state: &'a State,
    /// The options, and the data outside the state.
    pub plan: BackupPlan,
}

impl Backup<'_> {
    /// Writes the backup to `sink`. Reads each *item* (a code bundle, an output copy or a log
    /// replica) with `fetch`, and calls `on_item_done` after it. Blocks.
    ///
    /// The inner result lists the missing data. It is an error if data is missing and
    /// `allows_incomplete` is not set; the file then has no end marker.
    ///
    /// # Errors
    /// The errors of `sink`, and `BrokenPipe` if the backup was cancelled.
    pub fn write<'f>(
        self,
        fetch: &'f mut FetchFn<'f>,
        sink: &mut dyn FnMut(Vec<u8>) -> io::Result<()>,
        on_item_done: &dyn Fn(),
    ) -> io::Result<Result<Losses, Losses>> {
        let Backup { header, authority, encrypted_sealing_keys, state, plan } = self;
        let mut writer = Writer::new(sink)?;
        writer.write_part(PartKind::BackupHeader, &to_bytes(header))?;
        let trust_pem = authority.trust().to_pem();
        let ca_keys = CaKeys { certificates_pem: trust_pem, keys_pem: authority.keys_pem().into() };
        writer.write_part(PartKind::CaKeys, &Zeroizing::new(to_bytes(&ca_keys)))?;
        if let Some(encrypted_sealing_keys) = encrypted_sealing_keys {
            writer.write_part(PartKind::EncryptedSealingKeys, &to_bytes(encrypted_sealing_keys))?;
        }
        if let Err(error) = minicbor::encode(state, &mut writer) {
            return Err(error.into_write().expect("encoding fails only on write errors"));
        }
        let mut item_writer = ItemWriter::new(fetch, plan.summary);
        // The attempt history and the history database both use `PartKind::History`. Each page
        // follows a *mark*, at which a reader can resume after damage.
        for page in &plan.attempt_pages {
            writer.write_marked_part(PartKind::History, page)?;
            item_writer.summary.attempt_page_count += 1;
        }
        // A lost page of the history database belongs to no particular job.
        let no_affected_jobs = [];
        for page in plan.history_database_pages.into_iter().flatten() {
            match page {
                DatabasePage::Records(page) => {
                    writer.write_marked_part(PartKind::History, &ByteVec::from(page))?;
                    item_writer.summary.database_page_count += 1;
                }
                DatabasePage::Skipped(cause) => {
                    item_writer.summary.omitted.add(
                        DataKind::Other,
                        &database::describe_loss(&cause),
                        no_affected_jobs,
                    );
                }
                DatabasePage::Unreadable(cause) => {
                    item_writer.summary.unreadable.add(
                        DataKind::Other,
                        &database::describe_loss(&cause),
                        no_affected_jobs,
                    );
                }
            }
        }
        // The code is written and checked before the outputs and logs, which can take hours, so
        // that missing code fails the backup early.
        for items in [&plan.code, &plan.outputs_and_logs] {
            for item in items {
                item_writer.write_item(&mut writer, item)?;
                on_item_done();
            }
            if !plan.allows_incomplete && !item_writer.summary.unreadable.is_empty() {
                return Ok(Err(item_writer.summary.unreadable));
            }
        }
        writer.write_marked_part(PartKind::Summary, &item_writer.summary)?;
        writer.finish().map(|()| Ok(item_writer.summary.unreadable))
    }
}

fn to_bytes<T: minicbor::Encode<()>>(value: &T) -> Vec<u8> {
    minicbor::to_vec(value).expect("writing to memory does not fail")
}
