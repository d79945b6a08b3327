//! Reads a backup in one pass: first its head, keys and state, then its items.

use super::frame::{FORMAT, Kind, Next, OpenError, Reader};
use super::head::{BackupError, BackupHead, Keys, SealedKeys};
use super::receive::Receiver;
use super::report::{Evidence, Report};
use crate::attempts::{Noted, Page};
use minicbor::bytes::ByteVec;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use yard_common::id::{FeatureLevel, JobId};
use yard_common::state::JobState;
use yard_core::state::{Job, State};
use yard_runtime::identity::{Authority, Trust};
use yard_runtime::seal::{SealingKey, sealing_key_of};
use zeroize::Zeroizing;

/// A cluster that is about to be restored. Its head, keys and state are verified.
pub struct Contents {
    /// Describes the backup.
    pub head: BackupHead,
    /// The CAs.
    pub authority: Authority,
    /// The decoded state.
    pub state: State,
    /// The state as it is encoded in the file.
    pub state_bytes: Vec<u8>,
    /// The encrypted sealing keys, if the backup has them.
    pub sealed: Option<SealedKeys>,
    /// The source of the cluster's code, output copies and log replicas.
    pub source: Source,
}

/// The source of a restore.
pub enum Source {
    /// The unread rest of a backup.
    File(Box<Items<File>>),
    /// The data directory of a stopped coordinator.
    Directory(PathBuf),
}

/// Reads the parts of a backup that follow its state.
pub struct Items<R> {
    path: PathBuf,
    reader: Reader<R>,
    /// The first result after the state, which had to be read to detect the state's end.
    first: Next,
}

/// The parts that precede the items.
struct Front {
    head: BackupHead,
    keys: Keys,
    sealed: Option<SealedKeys>,
    state_bytes: Vec<u8>,
    state_parts: usize,
}

impl Contents {
    /// Decrypts the backup's sealing keys, if it has any. Deriving the key from the passphrase
    /// takes about a second.
    ///
    /// # Errors
    /// If the backup was made with another passphrase.
    pub fn secret_keys(&self, passphrase: &[u8]) -> Result<Vec<SealingKey>, BackupError> {
        let sealed_keys = self.sealed.as_ref();
        sealed_keys
            .map_or(Ok(Vec::new()), |sealed_keys| sealed_keys.open(self.head.cluster, passphrase))
    }

    /// The number of secrets in the state.
    #[must_use]
    pub fn secrets(&self) -> u64 {
        self.state.secrets.iter().count() as u64
    }

    /// The jobs that had running tasks, with their names.
    pub fn running(&self) -> impl Iterator<Item = (JobId, &str)> {
        let is_running = |job: &Job| match job.state {
            JobState::Preparing | JobState::Running | JobState::Stopping => true,
            JobState::Queued | JobState::Succeeded | JobState::Failed | JobState::Cancelled => {
                false
            }
        };
        let jobs = self.state.jobs.iter().filter(move |(_, job)| is_running(job));
        jobs.map(|(id, job)| (id, &*job.plan.name))
    }
}

/// The secrets that no available key decrypts, as `WORKSPACE/NAME`.
pub fn secrets_without(state: &State, has_key: impl Fn(u64) -> bool) -> Vec<String> {
    let secrets = state.secrets.iter();
    let undecryptable =
        secrets.filter(|(_, secret)| !sealing_key_of(&secret.ciphertext).is_ok_and(&has_key));
    let names = undecryptable.map(|(id, _)| {
        let workspace_name =
            state.workspaces.get(id.workspace).map(|workspace| workspace.name.to_string());
        format!("{}/{}", workspace_name.unwrap_or_else(|| id.workspace.to_string()), id.name)
    });
    names.collect::<BTreeSet<String>>().into_iter().collect()
}

/// Opens a backup for a restore, and reads it up to its items. Blocks.
///
/// # Errors
/// If the file is not a backup, its state is damaged, or its feature level is above `level_max`.
pub fn open(path: &Path, level_max: FeatureLevel) -> Result<Contents, BackupError> {
    let file = File::open(path).map_err(|error| BackupError::Io(path.into(), "open", error))?;
    let (preamble, item_reader) = Items::open(file, path)?;
    let backup_level = preamble.head.feature_level;
    if backup_level > level_max {
        return Err(BackupError::Level { found: backup_level, known: level_max });
    }
    let (authority, state) = preamble.decode(&item_reader.first)?;
    let Front { head, sealed: sealed_keys, state_bytes, .. } = preamble;
    let source = Source::File(Box::new(item_reader));
    Ok(Contents { head, authority, state, state_bytes, sealed: sealed_keys, source })
}

/// Reads a whole backup, and verifies every hash in it. `on_progress` receives the number of bytes
/// read so far.
///
/// # Errors
/// If the file is not a backup, is truncated, or its state is damaged. Damaged items are listed in
/// the report instead.
pub async fn verify(
    (source, path): (impl Read, &Path),
    level_max: FeatureLevel,
    on_progress: &mut dyn FnMut(u64),
) -> Result<(BackupHead, Report), BackupError> {
    let (preamble, item_reader) = Items::open(source, path)?;
    // The state of a newer version cannot be decoded, but its checksums can be verified.
    let is_supported = preamble.head.feature_level <= level_max;
    let state = is_supported
        .then(|| preamble.decode(&item_reader.first))
        .transpose()?
        .map(|(_, state)| state);
    let mut receiver = Receiver::default();
    let allows_truncated = false;
    let findings = item_reader.read(&mut receiver, allows_truncated, on_progress).await?;
    Ok((preamble.head, Report::of(state.as_ref(), &findings, &receiver.found)))
}

impl Front {
    /// Decodes the CAs and the state, and checks that they match the head. If `after_state` is
    /// damage or truncation, a decoding error is attributed to that: part of the state may be
    /// missing.
    fn decode(&self, after_state: &Next) -> Result<(Authority, State), BackupError> {
        let Front { head, keys: ca_keys, .. } = self;
        let state = State::from_bytes(&self.state_bytes).map_err(|error| match after_state {
            Next::Part(..) | Next::End => BackupError::State(error),
            _ => broken(after_state, &format!("part {} of the state", self.state_parts + 1)),
        })?;
        let trust = Trust::from_pem(&ca_keys.trust_pem).map_err(BackupError::Keys)?;
        let key_pems: Vec<&str> = ca_keys.keys_pem.iter().map(|key| key.as_str()).collect();
        let authority = Authority::from_keys(&trust, &key_pems).map_err(BackupError::Keys)?;
        let is_consistent = state.cluster == Some(head.cluster)
            && trust.cluster() == head.cluster
            && state.incarnation == head.incarnation
            && state.feature_level == head.feature_level;
        if is_consistent { Ok((authority, state)) } else { Err(BackupError::Mixed) }
    }
}

impl<R: Read> Items<R> {
    fn open(source: R, path: &Path) -> Result<(Front, Items<R>), BackupError> {
        let read_error = |error| BackupError::Io(path.into(), "read", error);
        let mut reader = Reader::open(source).map_err(|error| match error {
            OpenError::Io(error) => read_error(error),
            OpenError::Foreign => BackupError::Foreign,
            OpenError::Truncated => BackupError::CutOff { part: "the first bytes".into() },
            OpenError::Format(found) => BackupError::Format { found },
        })?;
        let mut next_part = || reader.next_part().map_err(read_error);
        let head = decode(next_part()?, Kind::Head, "the head")?;
        let ca_keys = decode(next_part()?, Kind::Keys, "the keys")?;
        let mut preamble =
            Front { head, keys: ca_keys, sealed: None, state_bytes: Vec::new(), state_parts: 0 };
        let mut part = next_part()?;
        if matches!(part, Next::Part(Kind::SealedKeys, _)) {
            preamble.sealed = Some(decode(part, Kind::SealedKeys, "the keys")?);
            part = next_part()?;
        }
        while let Next::Part(Kind::State, body) = &part {
            preamble.state_bytes.extend_from_slice(body);
            preamble.state_parts += 1;
            part = next_part()?;
        }
        Ok((preamble, Items { path: path.into(), reader, first: part }))
    }

    /// Passes all items to a receiver, and continues after damage.
    ///
    /// # Errors
    /// If the file cannot be read, or its SHA-256 does not match. Unless `allows_truncated` is set,
    /// also if the end of the file is not intact.
    pub async fn read(
        self,
        receiver: &mut Receiver,
        allows_truncated: bool,
        on_progress: &mut dyn FnMut(u64),
    ) -> Result<Evidence, BackupError> {
        let Items { path, mut reader, first: mut outcome } = self;
        let mut findings = Evidence { format: Some(reader.format()), ..Evidence::default() };
        let is_complete = loop {
            match outcome {
                Next::Part(Kind::History, body) => {
                    if let Ok(page) = minicbor::decode::<Page>(&body) {
                        findings.add_page(page.noted);
                    } else if let Ok(page) = minicbor::decode::<ByteVec>(&body) {
                        findings.database_pages += 1;
                        receiver.database_page(super::DatabasePage::Records(page.into()));
                    }
                }
                Next::Part(kind, body) => receiver.part(kind, body).await,
                Next::Damaged(offset) => {
                    findings.damage.get_or_insert(offset);
                    receiver.abandon();
                }
                Next::End => break reader.format() < FORMAT || receiver.found.summary.is_some(),
                Next::Truncated => break false,
                Next::Trailing if allows_truncated => break true,
                Next::Trailing => return Err(broken(&outcome, "the data after the end marker")),
                Next::WrongHash => return Err(broken(&outcome, "its SHA-256 does not match")),
            }
            on_progress(reader.offset());
            // Yield, so that the caller can handle signals.
            tokio::task::yield_now().await;
            let read_result = reader.next_part();
            outcome = read_result.map_err(|error| BackupError::Io(path.clone(), "read", error))?;
        };
        receiver.abandon();
        findings.is_truncated = !is_complete;
        match findings.damage {
            _ if is_complete || allows_truncated => Ok(findings),
            Some(_) => Err(BackupError::Damaged { part: AFTER_STATE.into() }),
            None => Err(BackupError::CutOff { part: AFTER_STATE.into() }),
        }
    }
}

/// Describes, in errors, the parts after the state. A restore is possible without them.
pub(super) const AFTER_STATE: &str = "the data that follows the state";

impl Evidence {
    fn add_page(&mut self, entries: Vec<Noted>) {
        self.history.told(entries);
        self.history_pages += 1;
    }
}

/// Decodes a part that must be of this kind. `part_name` describes it in errors.
fn decode<T>(outcome: Next, kind: Kind, part_name: &str) -> Result<T, BackupError>
where
    T: for<'b> minicbor::Decode<'b, ()>,
{
    match outcome {
        Next::Part(actual_kind, body) if actual_kind == kind => {
            let body = Zeroizing::new(body);
            minicbor::decode(&body).map_err(|_| BackupError::Damaged { part: part_name.into() })
        }
        other => Err(broken(&other, part_name)),
    }
}

fn broken(outcome: &Next, part_name: &str) -> BackupError {
    match outcome {
        Next::Truncated => BackupError::CutOff { part: part_name.into() },
        _ => BackupError::Damaged { part: part_name.into() },
    }
}
