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
    /// Describes it.
    pub head: BackupHead,
    /// The CAs.
    pub authority: Authority,
    /// The state.
    pub state: State,
    /// The state as it is encoded in the file.
    pub state_bytes: Vec<u8>,
    /// The keys of secrets.
    pub sealed: Option<SealedKeys>,
    /// Where its stored files are.
    pub source: Source,
}

/// The source of a restore.
pub enum Source {
    /// The unread rest of a backup.
    File(Box<Items<File>>),
    /// The data directory of a stopped coordinator.
    Directory(PathBuf),
}

/// The parts of a backup that follow its state.
pub struct Items<R> {
    path: PathBuf,
    reader: Reader<R>,
    /// The first of them, which showed that the state had ended.
    first: Next,
}

/// The parts before the items.
struct Front {
    head: BackupHead,
    keys: Keys,
    sealed: Option<SealedKeys>,
    state_bytes: Vec<u8>,
    state_parts: usize,
}

impl Contents {
    /// The keys of secrets in the backup, if it has any. Deriving the key takes a second.
    ///
    /// # Errors
    /// If the backup was made with another passphrase.
    pub fn secret_keys(&self, passphrase: &[u8]) -> Result<Vec<SealingKey>, BackupError> {
        let sealed = self.sealed.as_ref();
        sealed.map_or(Ok(Vec::new()), |sealed| sealed.open(self.head.cluster, passphrase))
    }

    /// The number of secrets.
    #[must_use]
    pub fn secrets(&self) -> u64 {
        self.state.secrets.iter().count() as u64
    }

    /// The jobs that had running tasks, with their names.
    pub fn running(&self) -> impl Iterator<Item = (JobId, &str)> {
        let runs = |job: &Job| match job.state {
            JobState::Preparing | JobState::Running | JobState::Stopping => true,
            JobState::Queued | JobState::Succeeded | JobState::Failed | JobState::Cancelled => {
                false
            }
        };
        let jobs = self.state.jobs.iter().filter(move |(_, job)| runs(job));
        jobs.map(|(id, job)| (id, &*job.plan.name))
    }
}

/// The secrets that no available key decrypts, as `WORKSPACE/NAME`.
pub fn secrets_without(state: &State, has_key: impl Fn(u64) -> bool) -> Vec<String> {
    let all = state.secrets.iter();
    let lost = all.filter(|(_, one)| !sealing_key_of(&one.ciphertext).is_ok_and(&has_key));
    let names = lost.map(|(of, _)| {
        let workspace = state.workspaces.get(of.workspace).map(|one| one.name.to_string());
        format!("{}/{}", workspace.unwrap_or_else(|| of.workspace.to_string()), of.name)
    });
    names.collect::<BTreeSet<String>>().into_iter().collect()
}

/// Opens a backup for a restore, and reads it up to its items. Blocks.
///
/// # Errors
/// If it is no backup, its state is damaged, or its feature level is above `known`.
pub fn open(path: &Path, known: FeatureLevel) -> Result<Contents, BackupError> {
    let file = File::open(path).map_err(|error| BackupError::Io(path.into(), "open", error))?;
    let (front, items) = Items::open(file, path)?;
    let found = front.head.feature_level;
    if found > known {
        return Err(BackupError::Level { found, known });
    }
    let (authority, state) = front.decode(&items.first)?;
    let Front { head, sealed, state_bytes, .. } = front;
    let source = Source::File(Box::new(items));
    Ok(Contents { head, authority, state, state_bytes, sealed, source })
}

/// Reads a whole backup, and checks every hash in it. `progress` gets the bytes read so far.
///
/// # Errors
/// If it is no backup, is truncated, or its state is damaged. Damaged items are in the report.
pub async fn verify(
    (from, path): (impl Read, &Path),
    known: FeatureLevel,
    progress: &mut dyn FnMut(u64),
) -> Result<(BackupHead, Report), BackupError> {
    let (front, items) = Items::open(from, path)?;
    // The state of a newer version cannot be decoded, but its checksums can be verified.
    let is_known = front.head.feature_level <= known;
    let state = is_known.then(|| front.decode(&items.first)).transpose()?.map(|(_, state)| state);
    let mut receiver = Receiver::default();
    let evidence = items.read(&mut receiver, false, progress).await?;
    Ok((front.head, Report::of(state.as_ref(), &evidence, &receiver.found)))
}

impl Front {
    /// `next` follows the state. If it is damage, it may have been the rest of the state.
    fn decode(&self, next: &Next) -> Result<(Authority, State), BackupError> {
        let Front { head, keys, .. } = self;
        let state = State::from_bytes(&self.state_bytes).map_err(|error| match next {
            Next::Part(..) | Next::End => BackupError::State(error),
            _ => broken(next, &format!("part {} of the state", self.state_parts + 1)),
        })?;
        let trust = Trust::from_pem(&keys.trust_pem).map_err(BackupError::Keys)?;
        let texts: Vec<&str> = keys.keys_pem.iter().map(|key| key.as_str()).collect();
        let authority = Authority::from_keys(&trust, &texts).map_err(BackupError::Keys)?;
        let is_same = state.cluster == Some(head.cluster)
            && trust.cluster() == head.cluster
            && state.incarnation == head.incarnation
            && state.feature_level == head.feature_level;
        if is_same { Ok((authority, state)) } else { Err(BackupError::Mixed) }
    }
}

impl<R: Read> Items<R> {
    fn open(from: R, path: &Path) -> Result<(Front, Items<R>), BackupError> {
        let failed = |error| BackupError::Io(path.into(), "read", error);
        let mut reader = Reader::open(from).map_err(|error| match error {
            OpenError::Io(error) => failed(error),
            OpenError::Foreign => BackupError::Foreign,
            OpenError::Truncated => BackupError::CutOff { part: "the first bytes".into() },
            OpenError::Format(found) => BackupError::Format { found },
        })?;
        let mut next = || reader.next_part().map_err(failed);
        let head = decode(next()?, Kind::Head, "the head")?;
        let keys = decode(next()?, Kind::Keys, "the keys")?;
        let mut front = Front { head, keys, sealed: None, state_bytes: Vec::new(), state_parts: 0 };
        let mut part = next()?;
        if matches!(part, Next::Part(Kind::SealedKeys, _)) {
            front.sealed = Some(decode(part, Kind::SealedKeys, "the keys")?);
            part = next()?;
        }
        while let Next::Part(Kind::State, body) = &part {
            front.state_bytes.extend_from_slice(body);
            front.state_parts += 1;
            part = next()?;
        }
        Ok((front, Items { path: path.into(), reader, first: part }))
    }

    /// Passes all items to a receiver, and continues after damage.
    ///
    /// # Errors
    /// If the file cannot be read; unless `allows_truncated`, also if its end is not intact.
    pub async fn read(
        self,
        receiver: &mut Receiver,
        allows_truncated: bool,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Evidence, BackupError> {
        let Items { path, mut reader, first: mut next } = self;
        let mut evidence = Evidence { format: Some(reader.format()), ..Evidence::default() };
        let is_whole = loop {
            match next {
                Next::Part(Kind::History, body) => {
                    if let Ok(page) = minicbor::decode::<Page>(&body) {
                        evidence.add_page(page.noted);
                    } else if let Ok(page) = minicbor::decode::<ByteVec>(&body) {
                        evidence.database_pages += 1;
                        receiver.database_page(super::DatabasePage::Records(page.into()));
                    }
                }
                Next::Part(kind, body) => receiver.part(kind, body).await,
                Next::Damaged(offset) => {
                    evidence.damage.get_or_insert(offset);
                    receiver.abandon();
                }
                Next::End => break reader.format() < FORMAT || receiver.found.summary.is_some(),
                Next::Truncated => break false,
                Next::Trailing if allows_truncated => break true,
                Next::Trailing => return Err(broken(&next, "the data after the end marker")),
                Next::WrongHash => return Err(broken(&next, "its SHA-256 does not match")),
            }
            progress(reader.offset());
            // So that the caller can handle signals.
            tokio::task::yield_now().await;
            let read = reader.next_part();
            next = read.map_err(|error| BackupError::Io(path.clone(), "read", error))?;
        };
        receiver.abandon();
        evidence.is_truncated = !is_whole;
        match evidence.damage {
            _ if is_whole || allows_truncated => Ok(evidence),
            Some(_) => Err(BackupError::Damaged { part: AFTER_STATE.into() }),
            None => Err(BackupError::CutOff { part: AFTER_STATE.into() }),
        }
    }
}

/// Names the parts without which a restore is possible.
pub(super) const AFTER_STATE: &str = "the data that follows the state";

impl Evidence {
    fn add_page(&mut self, noted: Vec<Noted>) {
        self.history.told(noted);
        self.history_pages += 1;
    }
}

fn decode<T>(next: Next, kind: Kind, name: &str) -> Result<T, BackupError>
where
    T: for<'b> minicbor::Decode<'b, ()>,
{
    match next {
        Next::Part(found, body) if found == kind => {
            let body = Zeroizing::new(body);
            minicbor::decode(&body).map_err(|_| BackupError::Damaged { part: name.into() })
        }
        other => Err(broken(&other, name)),
    }
}

fn broken(next: &Next, part: &str) -> BackupError {
    match next {
        Next::Truncated => BackupError::CutOff { part: part.into() },
        _ => BackupError::Damaged { part: part.into() },
    }
}
