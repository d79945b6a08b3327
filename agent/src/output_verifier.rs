//! Seals the outputs of finished attempts, and verifies them before they leave the node.
//!
//! An output is read completely when it is sealed, and again only after the agent has restarted or
//! a file's size or change time differs.
//!
//! **Invariant:** the outputs of one attempt are not sealed and verified at the same time, so the
//! last seal describes the files of all assignments that share the attempt's directory.

use crate::limits::{NODE_GROUPS_MAX, VERIFIED_ATTEMPTS_MAX};
use crate::uncopied_outputs::AttemptKey;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::spawn_blocking;
use yard_agent_base::output_record::OutputRecord;
use yard_agent_base::output_seal::{OutputSeal, content_hash, fingerprint};
use yard_agent_base::paths::Paths;
use yard_agent_sys::wall_ms;
use yard_core::agent::AssignmentId;

/// A verdict holds for this many times as long as the listing of its files took. So a download of
/// many files, which makes many requests, spends a fixed share of its time on listings.
const LISTING_COST_FACTOR: u32 = 10;

/// The note on the files of an attempt that a restart of its node has ended.
pub(crate) const INTERRUPTED_OUTPUT_NOTE: &str = "the node restarted before the attempt finished, \
     so files that it wrote last may be empty or incomplete";

/// The verdicts on the outputs of recently used attempts.
#[derive(Debug)]
pub(crate) struct OutputVerifier {
    paths: Paths,
    attempts: parking_lot::Mutex<BTreeMap<AttemptKey, Arc<Mutex<Verdicts>>>>,
}

/// By the name of the output.
type Verdicts = BTreeMap<String, Verdict>;

#[derive(Debug)]
struct Verdict {
    fingerprint: [u8; 16],
    content_hash: [u8; 16],
    valid_until: Instant,
}

/// Exclusive access to the outputs of one attempt. Its methods perform blocking I/O.
pub(crate) struct LockedOutputs {
    paths: Paths,
    pub(crate) key: AttemptKey,
    verdicts: OwnedMutexGuard<Verdicts>,
}

impl OutputVerifier {
    pub(crate) fn new(paths: &Paths) -> OutputVerifier {
        OutputVerifier { paths: paths.clone(), attempts: parking_lot::Mutex::default() }
    }

    /// Waits until no other Tokio task seals or verifies the attempt's outputs.
    pub(crate) async fn lock(&self, key: AttemptKey) -> LockedOutputs {
        let verdicts = {
            let mut attempts = self.attempts.lock();
            if attempts.len() >= VERIFIED_ATTEMPTS_MAX {
                attempts.retain(|_, verdicts| Arc::strong_count(verdicts) > 1);
            }
            Arc::clone(attempts.entry(key).or_default())
        };
        LockedOutputs { paths: self.paths.clone(), key, verdicts: verdicts.lock_owned().await }
    }

    /// Checks that an output still matches its seal. If the caller gives up, the check continues,
    /// and a later call finds its verdict.
    ///
    /// # Errors
    /// A description of the damage, for users.
    pub(crate) async fn verify(&self, key: AttemptKey, name: &str) -> Result<(), String> {
        let mut outputs = self.lock(key).await;
        let name = name.to_string();
        let verification = spawn_blocking(move || outputs.verify(&name)).await;
        verification.unwrap_or_else(|_| Err("the agent is stopping".into()))
    }
}

impl LockedOutputs {
    /// The seal of an output's present contents.
    pub(crate) fn seal(&mut self, name: &str) -> io::Result<OutputSeal> {
        self.verdicts.remove(name);
        Ok(OutputSeal { name: name.into(), hash: self.current_hash(name)? })
    }

    fn verify(&mut self, name: &str) -> Result<(), String> {
        let attempt_dir = self.key.directory(&self.paths);
        // Check before and after the read, since the record may be written or expire meanwhile.
        let has_record = OutputRecord::exists(&attempt_dir);
        let Some(record) = OutputRecord::read(&attempt_dir) else {
            let is_damaged = has_record && OutputRecord::exists(&attempt_dir);
            return if is_damaged { Err("its record is unreadable".into()) } else { Ok(()) };
        };
        let Some(seal) = record.seals.iter().find(|seal| seal.name == name) else { return Ok(()) };
        let hash = self.current_hash(name);
        if hash.as_ref().is_ok_and(|hash| *hash == seal.hash) || self.may_change(&record, name) {
            return Ok(());
        }
        tracing::warn!(job = %self.key.job, task = self.key.task, name, "an output is damaged");
        Err(match hash {
            Ok(_) => format!(
                "the files in {} differ from those that the job wrote",
                self.directory(name).display()
            ),
            Err(error) => format!("its files cannot be read: {error}"),
        })
    }

    /// Whether Trainyard itself explains a difference: it has deleted the files at their expiry, or
    /// another role of the gang still writes to the directory.
    fn may_change(&self, record: &OutputRecord, name: &str) -> bool {
        let may_be_deleted =
            record.find_output(name).is_none() || record.expiry_wall_ms(name) < wall_ms();
        let has_expired = !OutputRecord::exists(&self.key.directory(&self.paths))
            || may_be_deleted && !self.directory(name).exists();
        let allocation = record.assignment.allocation;
        let mut roles =
            (0..NODE_GROUPS_MAX as u8).map(|group_index| AssignmentId { allocation, group_index });
        has_expired || roles.any(|id| id != record.assignment && self.paths.shim_dir(id).exists())
    }

    fn current_hash(&mut self, name: &str) -> io::Result<[u8; 16]> {
        let started_at = Instant::now();
        let known = self.verdicts.get(name);
        if let Some(verdict) = known.filter(|verdict| started_at < verdict.valid_until) {
            return Ok(verdict.content_hash);
        }
        let directory = self.directory(name);
        let fingerprint = fingerprint(&directory)?;
        let valid_until = Instant::now() + LISTING_COST_FACTOR * started_at.elapsed();
        let content_hash = match known.filter(|verdict| verdict.fingerprint == fingerprint) {
            Some(verdict) => verdict.content_hash,
            None => content_hash(&directory)?,
        };
        self.verdicts.insert(name.into(), Verdict { fingerprint, content_hash, valid_until });
        Ok(content_hash)
    }

    fn directory(&self, name: &str) -> std::path::PathBuf {
        self.paths.outputs(self.key.job, self.key.task, self.key.attempt).join(name)
    }
}
