//! Decrypts exported variables with a key in the user's configuration directory. Only stored jobs
//! from before personal secrets have such variables.

use data_encoding::BASE64;
use serde::Deserialize;
use std::path::{Path, PathBuf};
use yard_runtime::files;
use yard_runtime::seal::SealingKey;
use yard_steps::protocol::Variables;

const KEY_FILE_BYTES_MAX: usize = 1_024;
const SEALING_CONTEXT: &[u8] = b"slurm environment";

/// The variables that look like secrets.
#[derive(Debug, Deserialize)]
pub(crate) struct EncryptedVariables {
    pub(crate) names: Vec<String>,
    pub(crate) key_file: PathBuf,
    /// The variables as JSON, encrypted with the key in `key_file` and encoded in Base64.
    sealed: String,
}

type AnyError = Box<dyn std::error::Error>;

pub(super) fn decrypt(encrypted: &EncryptedVariables) -> Result<Variables, AnyError> {
    let sealed = BASE64.decode(encrypted.sealed.as_bytes())?;
    Ok(serde_json::from_slice(&read_key(&encrypted.key_file)?.unseal(&sealed, SEALING_CONTEXT)?)?)
}

fn read_key(path: &Path) -> Result<SealingKey, AnyError> {
    Ok(SealingKey::from_text(&files::read_private(path, KEY_FILE_BYTES_MAX)?)?)
}
