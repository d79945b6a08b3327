//! Encrypts a backup to a public key, in the format of [age](https://age-encryption.org/v1).
#![expect(deprecated, reason = "the `age` of Debian 12 reads only X25519 keys")]

use super::header::BackupError;
use age::stream::StreamWriter;
use age::{DecryptError, Decryptor, Encryptor, IdentityFile, x25519};
use std::fmt;
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::Path;
use std::str::FromStr;

/// The first bytes of an age file.
const AGE_MAGIC: &[u8] = b"age-encryption.org/";

/// The bytes of a backup.
pub type BackupBytes = Box<dyn Read + Send>;

/// An age recipient: `age1...`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicKey(x25519::Recipient);

impl PublicKey {
    /// Returns a writer that encrypts to `output`. The file is valid only after its `finish`.
    ///
    /// # Errors
    /// The errors of `output`.
    pub fn encrypt_to<W: Write>(&self, output: W) -> io::Result<StreamWriter<W>> {
        let recipient: &dyn age::Recipient = &self.0;
        let encryptor = Encryptor::with_recipients([recipient].into_iter());
        encryptor.map_err(io::Error::other)?.wrap_output(output)
    }
}

impl FromStr for PublicKey {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<PublicKey, &'static str> {
        text.parse().map(PublicKey).map_err(|_| "this is not an X25519 public key of age")
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// Returns the plain bytes of a backup, which may be encrypted. `path` names it in errors. Blocks.
///
/// # Errors
/// If the backup cannot be read, or is encrypted and `identity_file` lacks its private key.
pub fn decrypt_if_needed(
    (mut source, path): (BackupBytes, &Path),
    identity_file: Option<&Path>,
) -> Result<BackupBytes, BackupError> {
    let read_error = |error| BackupError::Io(path.into(), "read", error);
    let mut prefix = Vec::new();
    source.by_ref().take(AGE_MAGIC.len() as u64).read_to_end(&mut prefix).map_err(read_error)?;
    let is_encrypted = prefix == AGE_MAGIC;
    let source = io::Cursor::new(prefix).chain(source);
    if !is_encrypted {
        return Ok(Box::new(source));
    }
    let identity_file = identity_file.ok_or(BackupError::NeedsPrivateKey)?;
    let key_error = |error| BackupError::Io(identity_file.into(), "read the private key in", error);
    let key_text = BufReader::new(File::open(identity_file).map_err(key_error)?);
    let identities = IdentityFile::from_buffer(key_text).map_err(key_error)?.into_identities();
    let identities = identities.map_err(|error| key_error(io::Error::other(error)))?;
    let identities = identities.iter().map(|identity| identity.as_ref() as &dyn age::Identity);
    let decryptor = Decryptor::new_buffered(BufReader::new(source));
    match decryptor.and_then(|decryptor| decryptor.decrypt(identities)) {
        Ok(reader) => Ok(Box::new(IntactPrefix(Some(reader)))),
        Err(DecryptError::NoMatchingKeys) => {
            Err(BackupError::WrongPrivateKey(identity_file.into()))
        }
        Err(DecryptError::Io(error)) if !is_damage(&error) => Err(read_error(error)),
        Err(_) => Err(BackupError::Damaged { part: "the header of its encryption".into() }),
    }
}

/// Ends at the first block that cannot be decrypted. The backup then counts as truncated there, so
/// the data before the damage can still be restored.
struct IntactPrefix<R>(Option<R>);

impl<R: Read> Read for IntactPrefix<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.as_mut().map_or(Ok(0), |reader| reader.read(buffer)) {
            Err(error) if is_damage(&error) => {
                self.0 = None;
                Ok(0)
            }
            result => result,
        }
    }
}

fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}
