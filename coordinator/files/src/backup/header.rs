//! The header of a backup, the keys in a backup, and the errors of reading one.

use super::frame::FORMAT_CURRENT;
use minicbor::{Decode, Encode};
use std::io;
use std::path::PathBuf;
use thiserror::Error;
use yard_common::ErrorCode;
use yard_common::id::{ClusterId, FeatureLevel, Incarnation, MemberId};
use yard_coordinator_storage::storage::Position;
use yard_core::state::State;
use yard_runtime::identity::IdentityError;
use yard_runtime::passphrase::{KdfParams, KdfParamsError};
use yard_runtime::seal::SealingKey;
use zeroize::Zeroizing;

/// Describes a backup.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BackupHeader {
    /// The cluster's id.
    #[n(0)]
    pub cluster: ClusterId,
    /// The cluster's incarnation when the backup was made.
    #[n(1)]
    pub incarnation: Incarnation,
    /// The last log entry that the backed-up state includes.
    #[n(2)]
    pub last_applied: Position,
    /// When the backup was made, by the clock of the coordinator that made it.
    #[n(3)]
    pub created_wall_ms: u64,
    /// The program version of that coordinator.
    #[n(4)]
    pub program_version: String,
    /// The feature level that a program must support to restore the backup.
    #[n(5)]
    pub feature_level: FeatureLevel,
    /// The coordinators and their addresses.
    #[n(6)]
    pub coordinators: Vec<(MemberId, String)>,
    /// The number of jobs in the state.
    #[n(7)]
    pub job_count: u64,
    /// The number of those jobs that had not finished.
    #[n(8)]
    pub unfinished_job_count: u64,
    /// The number of nodes in the state.
    #[n(9)]
    pub node_count: u64,
    /// Whether the backup has the sealing keys.
    #[n(10)]
    #[cbor(default)]
    pub has_sealing_keys: bool,
}

impl BackupHeader {
    /// The header for a backup of `state`. `coordinators` has each coordinator's address.
    pub fn from_state(
        cluster: ClusterId,
        state: &State,
        last_applied: Position,
        created_wall_ms: u64,
        program_version: &str,
        coordinators: Vec<(MemberId, String)>,
    ) -> BackupHeader {
        let job_count = state.jobs.len() as u64;
        BackupHeader {
            cluster,
            incarnation: state.incarnation,
            last_applied,
            created_wall_ms,
            program_version: program_version.into(),
            feature_level: state.feature_level,
            coordinators,
            job_count,
            unfinished_job_count: state.unfinished_job_count(),
            node_count: state.nodes.len() as u64,
            has_sealing_keys: false,
        }
    }
}

/// The CA certificates and their private keys.
#[derive(Encode, Decode)]
pub(super) struct CaKeys {
    /// The certificates, in PEM.
    #[n(0)]
    pub(super) certificates_pem: String,
    /// The private keys, in PEM, in the order that `Authority::keys_pem` returns.
    #[n(1)]
    #[cbor(encode_with = "zeroizing_strings::encode", decode_with = "zeroizing_strings::decode")]
    pub(super) keys_pem: Vec<Zeroizing<String>>,
}

/// The `key_derivation` of sealing keys that only the encryption of the whole backup protects.
const NO_PASSPHRASE: &str = "none";

/// The cluster's sealing keys, encrypted with a key that is derived from a passphrase, or else as a
/// part of the whole backup.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct EncryptedSealingKeys {
    /// The key derivation parameters, as the text form of [`KdfParams`].
    #[n(0)]
    key_derivation: String,
    #[cbor(n(1), with = "minicbor::bytes")]
    ciphertext: Vec<u8>,
}

impl EncryptedSealingKeys {
    /// Encrypts `keys_text`, which has one sealing key per line. `passphrase_key` must have been
    /// derived with `key_derivation`.
    pub fn encrypt(
        passphrase_key: &SealingKey,
        key_derivation: &str,
        cluster: ClusterId,
        keys_text: &str,
    ) -> Self {
        let ciphertext = passphrase_key.seal(keys_text.as_bytes(), &associated_data(cluster));
        EncryptedSealingKeys { key_derivation: key_derivation.into(), ciphertext }
    }

    /// The keys for a backup that is encrypted as a whole, and so needs no passphrase.
    #[must_use]
    pub fn without_passphrase(keys_text: &str) -> Self {
        EncryptedSealingKeys { key_derivation: NO_PASSPHRASE.into(), ciphertext: keys_text.into() }
    }

    /// Whether a restore must ask for a passphrase.
    #[must_use]
    pub fn needs_passphrase(&self) -> bool {
        self.key_derivation != NO_PASSPHRASE
    }

    /// Decrypts the sealing keys.
    pub(super) fn decrypt(
        &self,
        cluster: ClusterId,
        passphrase: &[u8],
    ) -> Result<Vec<SealingKey>, BackupError> {
        let keys_text = if self.needs_passphrase() {
            let key_derivation: KdfParams =
                self.key_derivation.parse().map_err(BackupError::KeyDerivation)?;
            let passphrase_key =
                key_derivation.derive_key(passphrase).map_err(BackupError::KeyDerivation)?;
            passphrase_key
                .unseal(&self.ciphertext, &associated_data(cluster))
                .map_err(|_| BackupError::WrongPassphrase)?
        } else {
            Zeroizing::new(self.ciphertext.clone())
        };
        let lines =
            std::str::from_utf8(&keys_text).map_err(|_| BackupError::WrongPassphrase)?.lines();
        lines
            .map(|line| SealingKey::from_text(line).map_err(|_| BackupError::WrongPassphrase))
            .collect()
    }
}

/// The associated data of the authenticated encryption, which binds the ciphertext to its cluster.
fn associated_data(cluster: ClusterId) -> Vec<u8> {
    format!("{cluster}/keys of secrets").into_bytes()
}

/// The CBOR encoding of strings that are zeroed on drop.
mod zeroizing_strings {
    use minicbor::decode::{Decoder, Error as DecodeError};
    use minicbor::encode::{Encoder, Error as EncodeError, Write};
    use zeroize::Zeroizing;

    pub(super) fn encode<C, W: Write>(
        keys: &[Zeroizing<String>],
        encoder: &mut Encoder<W>,
        _: &mut C,
    ) -> Result<(), EncodeError<W::Error>> {
        encoder.array(keys.len() as u64)?;
        for key in keys {
            encoder.str(key)?;
        }
        Ok(())
    }

    pub(super) fn decode<C>(
        decoder: &mut Decoder<'_>,
        _: &mut C,
    ) -> Result<Vec<Zeroizing<String>>, DecodeError> {
        decoder.array_iter::<String>()?.map(|key| Ok(Zeroizing::new(key?))).collect()
    }
}

/// Why a backup cannot be used.
#[derive(Debug, Error)]
pub enum BackupError {
    /// An I/O error, with the path and the operation that failed.
    #[error("cannot {1} {path}", path = .0.display())]
    Io(PathBuf, &'static str, #[source] io::Error),
    /// The file is not a backup.
    #[error("the file is not a cluster backup")]
    NotABackup,
    /// The backup has a newer format version than this program supports.
    #[error(
        "the backup has format {format}, and this version supports formats up to \
         {FORMAT_CURRENT}; use a newer version"
    )]
    UnsupportedFormat {
        /// The backup's format version.
        format: u8,
    },
    /// A part of the backup is damaged.
    #[error("the backup is damaged: {part}")]
    Damaged {
        /// Describes the damaged part.
        part: String,
    },
    /// The file ends too early.
    #[error("the backup is truncated: it ends within {part}")]
    Truncated {
        /// Describes the part within which the file ends.
        part: String,
    },
    /// The backed-up cluster has a higher feature level than this program supports.
    #[error(
        "the backup has feature level {level}, and this version supports levels up to \
         {level_max}; use a newer version"
    )]
    UnsupportedLevel {
        /// The backup's level.
        level: FeatureLevel,
        /// The highest level that this program supports.
        level_max: FeatureLevel,
    },
    /// The CA certificates or their keys are invalid.
    #[error("the keys in the backup are invalid")]
    InvalidCaKeys(#[source] IdentityError),
    /// The state cannot be decoded.
    #[error("cannot decode the state in the backup")]
    InvalidState(#[source] minicbor::decode::Error),
    /// The key that protects the sealing keys cannot be derived with the backup's parameters.
    #[error("cannot decrypt the sealing keys in the backup: {0}")]
    KeyDerivation(#[source] KdfParamsError),
    /// The passphrase does not decrypt the sealing keys.
    #[error("this is not the passphrase that the backup was made with")]
    WrongPassphrase,
    /// The backup is encrypted, and no private key was given.
    #[error("the backup is encrypted, and needs its private key")]
    NeedsPrivateKey,
    /// The identity file at this path does not decrypt the backup.
    #[error("{} is not the private key that the backup was encrypted for", .0.display())]
    WrongPrivateKey(PathBuf),
    /// The header, the CAs and the state do not describe the same cluster.
    #[error("the parts of the backup belong to different clusters")]
    ClusterMismatch,
}

impl BackupError {
    /// Whether only the data after the state is damaged or truncated, so that a restore of the
    /// state is still possible.
    #[must_use]
    pub fn is_state_intact(&self) -> bool {
        matches!(self, BackupError::Damaged { part } | BackupError::Truncated { part }
            if part == super::read::AFTER_STATE_PART_NAME)
    }

    /// The error code, which names a page of the manual.
    #[must_use]
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            BackupError::Io(..)
            | BackupError::WrongPassphrase
            | BackupError::NeedsPrivateKey
            | BackupError::WrongPrivateKey(_) => None,
            BackupError::NotABackup
            | BackupError::UnsupportedFormat { .. }
            | BackupError::Damaged { .. }
            | BackupError::Truncated { .. }
            | BackupError::UnsupportedLevel { .. }
            | BackupError::InvalidCaKeys(_)
            | BackupError::InvalidState(_)
            | BackupError::KeyDerivation(_)
            | BackupError::ClusterMismatch => Some(ErrorCode::BadBackup),
        }
    }
}
