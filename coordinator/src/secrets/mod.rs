//! The sealing keys, which encrypt (*seal*) and decrypt (*unseal*) secrets (docs/adr/0037).
//!
//! The Raft log and the state hold only ciphertexts, each with the id of its key. The keys are
//! files on each coordinator, in a separate directory, and never enter the log.
//!
//! **Invariant.** A secret is committed only once a majority of the voters has its key on disk.
//! `replication` copies the key to all other coordinators.

use crate::env::run_blocking;
use crate::member::Member;
use crate::replication::replicate_key;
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
use yard_runtime::seal::{SealError, SealingKey, sealing_key_id_of};
use zeroize::Zeroizing;

/// The file name suffix of key files.
const KEY_FILE_SUFFIX: &str = ".key";
/// The length of a key as text, including the newline.
const KEY_LINE_BYTES: usize = 65;
/// In a lookup, this id selects any available key.
const ANY_KEY_ID: u64 = 0;

/// Why a secret cannot be encrypted or decrypted.
#[derive(Debug, Error)]
pub(crate) enum SecretError {
    /// The key directory of this coordinator cannot be written.
    #[error(
        "cannot store the keys of secrets on coordinator {0}: {1}; run `yard coordinator \
         install` there again, or set `keys` in coordinator.toml to a directory that its \
         account owns"
    )]
    Store(MemberId, io::Error),
    /// The key could not be stored on a majority of the voters.
    #[error("cannot store the key of the secret on a majority of the coordinators: {0}")]
    NoQuorum(String),
    /// No coordinator has the key.
    #[error(
        "no coordinator has the key that the secret was encrypted with: copy the key file into a \
         coordinator's `keys` directory, with mode 0600 and the coordinator's account as its \
         owner (docs/secrets.md), or set the secret again"
    )]
    NoKey,
    /// This coordinator lacks the key, and other coordinators that may have it are unreachable. The
    /// value is their number.
    #[error(
        "this coordinator lacks the key of a secret, and {0} coordinators that may have it \
         do not answer: `yard cluster status` shows which are unreachable"
    )]
    PeersUnreachable(usize),
    /// The key or the ciphertext is invalid.
    #[error(transparent)]
    Seal(#[from] SealError),
}

/// The default key directory: next to the data directory, with the suffix `-keys`.
pub(crate) fn default_keys_dir(data_dir: &Path) -> PathBuf {
    let mut name = data_dir.file_name().unwrap_or_default().to_os_string();
    name.push("-keys");
    data_dir.with_file_name(name)
}

/// Deletes the key files in a directory. A missing directory is not an error.
///
/// # Errors
/// If the directory cannot be read, or a key file cannot be deleted.
pub(crate) fn remove_keys(keys_dir: &Path) -> io::Result<()> {
    let entries = match std::fs::read_dir(keys_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let path = entry?.path();
        if path.to_string_lossy().ends_with(KEY_FILE_SUFFIX) {
            std::fs::remove_file(path)?;
        }
    }
    // This fails, harmlessly, if the directory contains other files.
    let _ = std::fs::remove_dir(keys_dir);
    Ok(())
}

/// The sealing keys of this coordinator.
pub(crate) struct SealingKeys {
    directory: PathBuf,
    /// The keys in memory, by id.
    loaded_keys: Mutex<BTreeMap<u64, Arc<SealingKey>>>,
}

impl SealingKeys {
    /// Loads the keys from `directory`.
    pub(crate) fn new(directory: PathBuf) -> SealingKeys {
        let loaded_keys = Mutex::new(read_all_keys(&directory));
        SealingKeys { directory, loaded_keys }
    }

    /// The loaded key with this id. For [`ANY_KEY_ID`], the one with the lowest id.
    pub(crate) fn get(&self, id: u64) -> Option<Arc<SealingKey>> {
        let loaded_keys = self.loaded_keys.lock().unwrap_or_else(PoisonError::into_inner);
        if id == ANY_KEY_ID {
            loaded_keys.values().next().cloned()
        } else {
            loaded_keys.get(&id).cloned()
        }
    }
}

fn read_all_keys(directory: &Path) -> BTreeMap<u64, Arc<SealingKey>> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    let key_paths = paths.filter(|path| path.to_string_lossy().ends_with(KEY_FILE_SUFFIX));
    let keys = key_paths.filter_map(|path| {
        read_key_file(&path)
            .inspect_err(
                |error| tracing::error!(path = %path.display(), error, "cannot read a sealing key"),
            )
            .ok()
    });
    keys.map(|key| (key.id(), Arc::new(key))).collect()
}

fn read_key_file(path: &Path) -> Result<SealingKey, String> {
    let text = files::read_private(path, CONFIG_FILE_BYTES_MAX).map(Zeroizing::new);
    let text = text.map_err(|error| error.to_string())?;
    SealingKey::from_text(&text).map_err(|error| error.to_string())
}

/// The local key with this id, as [`SealingKeys::get`] selects it. If it is not loaded, the
/// directory is read again: an operator may have copied the file there since the coordinator
/// started.
pub(crate) async fn find_local_key(member: &Member, id: u64) -> Option<Arc<SealingKey>> {
    let keys = &member.sealing_keys;
    if let Some(key) = keys.get(id) {
        return Some(key);
    }
    let directory = keys.directory.clone();
    let read_directory = move || Ok::<_, io::Error>(read_all_keys(&directory));
    let keys_on_disk = run_blocking(&*member.env, read_directory).await.ok()?;
    keys.loaded_keys.lock().unwrap_or_else(PoisonError::into_inner).extend(keys_on_disk);
    keys.get(id)
}

/// The associated data that binds a ciphertext to its cluster, name and version, so that one
/// secret's value cannot be substituted for another's.
fn associated_data(cluster: ClusterId, secret_name: &SecretName, version: u32) -> Vec<u8> {
    format!("{cluster}/{}/{}/{version}", secret_name.workspace, secret_name.name).into_bytes()
}

/// Stores a key on this coordinator's disk, unless its file is there and intact.
pub(crate) async fn store_key(member: &Member, text: &str) -> Result<Arc<SealingKey>, SecretError> {
    let key = Arc::new(SealingKey::from_text(text)?);
    let directory = member.sealing_keys.directory.clone();
    let key_to_write = SealingKey::from_text(text)?;
    let write_unless_intact = move || {
        let stored_text =
            files::read_private(&key_file_path(&directory, &key_to_write), CONFIG_FILE_BYTES_MAX);
        let stored_text = stored_text.map(Zeroizing::new);
        if stored_text
            .is_ok_and(|stored_text| stored_text.trim() == key_to_write.to_text().as_str())
        {
            Ok(())
        } else {
            write_keys(&directory, &[key_to_write])
        }
    };
    let write_result = run_blocking(&*member.env, write_unless_intact).await;
    write_result.map_err(|error| SecretError::Store(member.id, error))?;
    let mut loaded_keys =
        member.sealing_keys.loaded_keys.lock().unwrap_or_else(PoisonError::into_inner);
    loaded_keys.insert(key.id(), Arc::clone(&key));
    Ok(key)
}

/// Ensures that this coordinator has a key on disk: rewrites a missing or damaged file from memory.
/// Returns false if it does not have the key, or cannot write the file.
pub(crate) async fn ensure_stored(member: &Member, id: u64) -> bool {
    let Some(key) = find_local_key(member, id).await else { return false };
    let store_result = store_key(member, &key.to_text()).await;
    store_result
        .inspect_err(|error| tracing::warn!(%error, "cannot restore a sealing key file"))
        .is_ok()
}

/// Encrypts a secret's value, after ensuring that a majority of the voters has the key.
pub(crate) async fn seal(
    member: &Arc<Member>,
    secret_name: &SecretName,
    version: u32,
    value: &[u8],
) -> Result<Vec<u8>, SecretError> {
    let key = match find_local_key(member, ANY_KEY_ID).await {
        Some(key) => key,
        None => match fetch_and_store_key(member, ANY_KEY_ID).await {
            Ok(key) => key,
            // Generate a key, even if an unreachable coordinator may have one. A second key in the
            // cluster is harmless, and that coordinator may never return.
            Err(SecretError::NoKey | SecretError::PeersUnreachable(_)) => {
                store_key(member, &SealingKey::generate().to_text()).await?
            }
            Err(error) => return Err(error),
        },
    };
    replicate_key(member, key.id()).await?;
    Ok(key.seal(value, &associated_data(member.cluster, secret_name, version)))
}

/// Decrypts a secret's value. Fetches the key from another coordinator if necessary.
pub(crate) async fn unseal(
    member: &Member,
    secret_name: &SecretName,
    secret: &Secret,
) -> Result<Zeroizing<Vec<u8>>, SecretError> {
    let id = sealing_key_id_of(&secret.ciphertext)?;
    let key = match find_local_key(member, id).await {
        Some(key) => key,
        None => match request_key_from_peers(member, id).await {
            Ok(text) => store_key(member, &text).await.or_else(|error| {
                // Use the key anyway, so that jobs do not fail because it cannot be stored. The
                // next call fetches it again.
                tracing::warn!(%error, "cannot store a sealing key; using it from memory");
                SealingKey::from_text(&text).map(Arc::new)
            })?,
            Err(error) => return Err(error),
        },
    };
    Ok(key.unseal(
        &secret.ciphertext,
        &associated_data(member.cluster, secret_name, secret.version),
    )?)
}

/// Exports the keys for a backup, one per line: all that the state's secrets need, and any others
/// that this coordinator has. Keys that no coordinator has are omitted.
pub(crate) async fn export_keys(
    member: &Member,
    state: &State,
) -> Result<Zeroizing<String>, SecretError> {
    let needed_ids =
        state.secrets.iter().filter_map(|(_, secret)| sealing_key_id_of(&secret.ciphertext).ok());
    for id in needed_ids.collect::<BTreeSet<u64>>() {
        if find_local_key(member, id).await.is_none() {
            match fetch_and_store_key(member, id).await {
                Ok(_) => {}
                Err(SecretError::NoKey) => tracing::warn!(
                    "the backup lacks the key of some secrets, because no coordinator has \
                     it: restore the key, or set the secrets again"
                ),
                Err(error) => return Err(error),
            }
        }
    }
    let loaded_keys =
        member.sealing_keys.loaded_keys.lock().unwrap_or_else(PoisonError::into_inner);
    let mut lines = Zeroizing::new(String::with_capacity(loaded_keys.len() * KEY_LINE_BYTES));
    for key in loaded_keys.values() {
        lines.push_str(&key.to_text());
        lines.push('\n');
    }
    Ok(lines)
}

/// Writes keys to a key directory, from which a coordinator loads them.
///
/// # Errors
/// If the directory or a file cannot be written.
pub fn write_keys(keys_dir: &Path, keys: &[SealingKey]) -> io::Result<()> {
    files::ensure_private_directory(keys_dir).map_err(io::Error::other)?;
    keys.iter().try_for_each(|key| {
        let path = key_file_path(keys_dir, key);
        let text = key.to_text();
        files::write_durably(&path, text.as_bytes(), files::PRIVATE_MODE).map_err(io::Error::other)
    })
}

fn key_file_path(keys_dir: &Path, key: &SealingKey) -> PathBuf {
    keys_dir.join(format!("{:016x}{KEY_FILE_SUFFIX}", key.id()))
}

/// Fetches a key from another coordinator, and stores it locally.
pub(crate) async fn fetch_and_store_key(
    member: &Member,
    id: u64,
) -> Result<Arc<SealingKey>, SecretError> {
    store_key(member, &request_key_from_peers(member, id).await?).await
}

/// Requests a key from each other coordinator in turn, and returns its text.
async fn request_key_from_peers(
    member: &Member,
    id: u64,
) -> Result<Zeroizing<String>, SecretError> {
    let mut unreachable_count = 0;
    for (peer_id, peer) in member.raft.peers().iter().filter(|(peer_id, _)| **peer_id != member.id)
    {
        let request = SealingKeyRequest { id, key: None };
        match member.peers.fetch_or_send_sealing_key(*peer_id, &peer.address, request).await {
            Ok(SealingKeyResponse { key: Some(key) }) => return Ok(Zeroizing::new(key.text)),
            Ok(SealingKeyResponse { key: None }) => {}
            Err(error) => {
                tracing::debug!(
                    other = %peer_id,
                    %error,
                    "cannot query a coordinator for a sealing key"
                );
                unreachable_count += 1;
            }
        }
    }
    Err(if unreachable_count > 0 {
        SecretError::PeersUnreachable(unreachable_count)
    } else {
        SecretError::NoKey
    })
}
