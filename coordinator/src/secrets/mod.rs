//! The keys that seal secrets (docs/adr/0037).
//!
//! The log and the state hold ciphertexts alone, each with the id of its key. The keys are files on
//! the members, in a folder of their own; nothing replicated names them.
//!
//! **Invariant.** A secret is committed only once a majority of the voters has its key on disk.
//! `replication` copies the key to all other coordinators.

use crate::env::run_blocking;
use crate::member::Member;
use crate::replication::spread_key;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use thiserror::Error;
use yard_common::id::{ClusterId, MemberId};
use yard_common::limits::CONFIG_FILE_BYTES_MAX;
use yard_core::state::{Secret, SecretName, State};
use yard_proto::internal::{SealingKeyRequest, SealingKeyResponse};
use yard_runtime::files;
use yard_runtime::seal::{SealError, SealingKey, sealing_key_of};
use zeroize::Zeroizing;

/// How the names of files end that hold a key.
const SUFFIX: &str = ".key";
/// A key as text, with the end of its line.
const LINE_BYTES: usize = 65;

/// Why a secret cannot be sealed or opened.
#[derive(Debug, Error)]
pub(crate) enum SecretError {
    /// The folder of the keys.
    #[error(
        "cannot store the keys of secrets on coordinator {0}: {1}; run `yard coordinator \
         install` there again, or set `keys` in coordinator.toml to a directory that its \
         account owns"
    )]
    Keep(MemberId, io::Error),
    /// Too few members have the key.
    #[error("cannot store the key of the secret on a majority of the coordinators: {0}")]
    Spread(String),
    /// Nobody has the key.
    #[error(
        "no coordinator has the key that the secret was encrypted with: copy the key file into a \
         coordinator's `keys` directory, with mode 0600 and the coordinator's account as its \
         owner (docs/secrets.md), or set the secret again"
    )]
    NoKey,
    /// This member has no key, and others that may have it do not answer.
    #[error(
        "this coordinator lacks the key of a secret, and {0} coordinators that may have it \
         do not answer: `yard cluster status` shows which are unreachable"
    )]
    Away(usize),
    /// What is there does not open.
    #[error(transparent)]
    Seal(#[from] SealError),
}

/// Where the keys are unless a setting says otherwise.
pub(crate) fn keys_beside(folder: &Path) -> PathBuf {
    let mut name = folder.file_name().unwrap_or_default().to_os_string();
    name.push("-keys");
    folder.with_file_name(name)
}

/// Removes the keys of a folder; one that is not there has none.
///
/// # Errors
/// If one stays.
pub(crate) fn remove_keys(folder: &Path) -> io::Result<()> {
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let path = entry?.path();
        if path.to_string_lossy().ends_with(SUFFIX) {
            std::fs::remove_file(path)?;
        }
    }
    // Unless somebody keeps something else there.
    let _ = std::fs::remove_dir(folder);
    Ok(())
}

/// The keys that a member has.
pub(crate) struct SealingKeys {
    folder: PathBuf,
    known: Mutex<BTreeMap<u64, Arc<SealingKey>>>,
}

impl SealingKeys {
    /// Reads those that are there.
    pub(crate) fn new(folder: PathBuf) -> SealingKeys {
        let known = Mutex::new(read_all(&folder));
        SealingKeys { folder, known }
    }

    /// The key of this id; of 0 the first that there is.
    pub(crate) fn get(&self, id: u64) -> Option<Arc<SealingKey>> {
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if id == 0 { known.values().next().cloned() } else { known.get(&id).cloned() }
    }
}

fn read_all(folder: &Path) -> BTreeMap<u64, Arc<SealingKey>> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let keys = entries.map(|entry| entry.path());
    let keys = keys.filter(|path| path.to_string_lossy().ends_with(SUFFIX)).filter_map(|path| {
        let text = files::read_private(&path, CONFIG_FILE_BYTES_MAX).map(Zeroizing::new);
        let key = text.map_err(|error| error.to_string());
        let key = key.and_then(|text| SealingKey::from_text(&text).map_err(|e| e.to_string()));
        key.inspect_err(
            |error| tracing::error!(path = %path.display(), error, "cannot read a sealing key"),
        )
        .ok()
    });
    keys.map(|key| (key.id(), Arc::new(key))).collect()
}

/// The key of this id, as [`SealingKeys::get`] selects it. If it is unknown, the directory is read
/// again: an operator may have copied the file there since the coordinator started.
pub(crate) async fn find(member: &Member, id: u64) -> Option<Arc<SealingKey>> {
    let keys = &member.sealing_keys;
    if let Some(key) = keys.get(id) {
        return Some(key);
    }
    let folder = keys.folder.clone();
    let read = move || Ok::<_, io::Error>(read_all(&folder));
    let found = run_blocking(&*member.env, read).await.ok()?;
    keys.known.lock().unwrap_or_else(PoisonError::into_inner).extend(found);
    keys.get(id)
}

/// What a secret belongs to: sealed with it, so that no value can take the place of another.
fn label(cluster: ClusterId, of: &SecretName, version: u32) -> Vec<u8> {
    format!("{cluster}/{}/{}/{version}", of.workspace, of.name).into_bytes()
}

/// Stores a key on this coordinator's disk, unless its file is there and intact.
pub(crate) async fn keep(member: &Member, text: &str) -> Result<Arc<SealingKey>, SecretError> {
    let key = Arc::new(SealingKey::from_text(text)?);
    let folder = member.sealing_keys.folder.clone();
    let same = SealingKey::from_text(text)?;
    let write = move || {
        let stored = files::read_private(&file_of(&folder, &same), CONFIG_FILE_BYTES_MAX);
        let stored = stored.map(Zeroizing::new);
        if stored.is_ok_and(|stored| stored.trim() == same.to_text().as_str()) {
            Ok(())
        } else {
            put_keys(&folder, &[same])
        }
    };
    let written = run_blocking(&*member.env, write).await;
    written.map_err(|error| SecretError::Keep(member.id, error))?;
    let mut known = member.sealing_keys.known.lock().unwrap_or_else(PoisonError::into_inner);
    known.insert(key.id(), Arc::clone(&key));
    Ok(key)
}

/// Whether a key is on this coordinator's disk. A damaged file is written again from memory.
pub(crate) async fn is_stored(member: &Member, id: u64) -> bool {
    let Some(key) = find(member, id).await else { return false };
    let kept = keep(member, &key.to_text()).await;
    kept.inspect_err(|error| tracing::warn!(%error, "cannot restore a sealing key file")).is_ok()
}

/// Seals a value, with a key that a majority has.
pub(crate) async fn seal(
    member: &Arc<Member>,
    of: &SecretName,
    version: u32,
    value: &[u8],
) -> Result<Vec<u8>, SecretError> {
    let key = match find(member, 0).await {
        Some(key) => key,
        None => match fetch(member, 0).await {
            Ok(key) => key,
            // Two keys harm nothing, and one that is away may be so for good.
            Err(SecretError::NoKey | SecretError::Away(_)) => {
                keep(member, &SealingKey::generate().to_text()).await?
            }
            Err(error) => return Err(error),
        },
    };
    spread_key(member, key.id()).await?;
    Ok(key.seal(value, &label(member.cluster, of, version)))
}

/// The value of a secret.
pub(crate) async fn open(
    member: &Member,
    of: &SecretName,
    secret: &Secret,
) -> Result<Zeroizing<Vec<u8>>, SecretError> {
    let id = sealing_key_of(&secret.ciphertext)?;
    let key = match find(member, id).await {
        Some(key) => key,
        None => match ask(member, id).await {
            Ok(text) => keep(member, &text).await.or_else(|error| {
                // Jobs need not fail for a disk that takes no key: the next one is asked for again.
                tracing::warn!(%error, "cannot store a sealing key; using it from memory");
                SealingKey::from_text(&text).map(Arc::new)
            })?,
            Err(error) => return Err(error),
        },
    };
    Ok(key.open(&secret.ciphertext, &label(member.cluster, of, secret.version))?)
}

/// The texts of all keys that open a secret of this state, and of those that this member has beside
/// them; a line for each. Those that nobody has any more are left out.
pub(crate) async fn all_keys(
    member: &Member,
    state: &State,
) -> Result<Zeroizing<String>, SecretError> {
    let ids = state.secrets.iter().filter_map(|(_, one)| sealing_key_of(&one.ciphertext).ok());
    for id in ids.collect::<BTreeSet<u64>>() {
        if find(member, id).await.is_none() {
            match fetch(member, id).await {
                Ok(_) => {}
                Err(SecretError::NoKey) => tracing::warn!(
                    "the backup lacks the key of some secrets, because no coordinator has \
                     it: restore the key, or set the secrets again"
                ),
                Err(error) => return Err(error),
            }
        }
    }
    let known = member.sealing_keys.known.lock().unwrap_or_else(PoisonError::into_inner);
    let mut lines = Zeroizing::new(String::with_capacity(known.len() * LINE_BYTES));
    for key in known.values() {
        lines.push_str(&key.to_text());
        lines.push('\n');
    }
    Ok(lines)
}

/// Puts keys where a member finds them that is started later.
///
/// # Errors
/// Those of the file system.
pub fn put_keys(folder: &Path, keys: &[SealingKey]) -> io::Result<()> {
    files::private_folder(folder).map_err(io::Error::other)?;
    keys.iter().try_for_each(|key| {
        let path = file_of(folder, key);
        let text = key.to_text();
        files::write_durably(&path, text.as_bytes(), files::PRIVATE).map_err(io::Error::other)
    })
}

fn file_of(folder: &Path, key: &SealingKey) -> PathBuf {
    folder.join(format!("{:016x}{SUFFIX}", key.id()))
}

/// Asks the others for a key, and keeps it.
pub(crate) async fn fetch(member: &Member, id: u64) -> Result<Arc<SealingKey>, SecretError> {
    keep(member, &ask(member, id).await?).await
}

/// Asks the others for a key.
async fn ask(member: &Member, id: u64) -> Result<Zeroizing<String>, SecretError> {
    let mut away = 0;
    for (other, peer) in member.raft.peers().iter().filter(|(other, _)| **other != member.id) {
        let request = SealingKeyRequest { id, key: None };
        match member.peers.sealing_key(*other, &peer.address, request).await {
            Ok(SealingKeyResponse { key: Some(key) }) => return Ok(Zeroizing::new(key.text)),
            Ok(SealingKeyResponse { key: None }) => {}
            Err(error) => {
                tracing::debug!(%other, %error, "cannot query a coordinator for a sealing key");
                away += 1;
            }
        }
    }
    Err(if away > 0 { SecretError::Away(away) } else { SecretError::NoKey })
}
