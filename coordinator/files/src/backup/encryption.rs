//! Encrypts a backup to a public key or a passphrase, in the format of
//! [age](https://age-encryption.org/v1).
#![expect(deprecated, reason = "the `age` of Debian 12 reads only X25519 keys")]

use super::header::BackupError;
use age::secrecy::SecretString;
use age::stream::StreamWriter;
use age::{DecryptError, Decryptor, Encryptor, IdentityFile, scrypt, x25519};
use std::fmt;
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// The first bytes of an age file.
const AGE_MAGIC: &[u8] = b"age-encryption.org/";
/// The highest cost of a passphrase that is accepted: 2^22 rounds need 4 GiB. The default would
/// refuse a backup from a much faster machine.
const SCRYPT_WORK_FACTOR_MAX: u8 = 22;

/// The passphrase of the sealing keys in a backup that a client encrypts as a whole. A coordinator
/// sends those keys only under a passphrase.
pub const INNER_PASSPHRASE: &[u8] = b"unprotected";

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

/// Encrypts one backup, and can read it back.
pub struct Encryption {
    recipients: Vec<Box<dyn age::Recipient + Send + Sync>>,
    identity: Box<dyn age::Identity + Send + Sync>,
}

impl fmt::Debug for Encryption {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Encryption")
    }
}

impl Encryption {
    /// The private key may be elsewhere, so the file gets a second one that is never stored.
    #[must_use]
    pub fn to_public_key(key: PublicKey) -> Encryption {
        let identity = x25519::Identity::generate();
        Encryption {
            recipients: vec![Box::new(key.0), Box::new(identity.to_public())],
            identity: Box::new(identity),
        }
    }

    /// Measures the speed of this machine, which takes a moment.
    #[must_use]
    pub fn with_passphrase(passphrase: &[u8]) -> Encryption {
        let recipient = scrypt::Recipient::new(to_secret(passphrase));
        let identity = Box::new(passphrase_identity(passphrase));
        Encryption { recipients: vec![Box::new(recipient)], identity }
    }

    /// As [`PublicKey::encrypt_to`].
    ///
    /// # Errors
    /// The errors of `output`.
    pub fn encrypt_to<W: Write>(&self, output: W) -> io::Result<StreamWriter<W>> {
        let recipients = self.recipients.iter().map(|it| it.as_ref() as &dyn age::Recipient);
        Encryptor::with_recipients(recipients).map_err(io::Error::other)?.wrap_output(output)
    }

    /// The plain bytes of a file that this value has encrypted.
    ///
    /// # Errors
    /// If the file's header cannot be read, or is damaged.
    pub fn decrypt<R: Read>(&self, input: R) -> io::Result<impl Read + use<R>> {
        let identity: &dyn age::Identity = self.identity.as_ref();
        let decryptor = Decryptor::new_buffered(BufReader::new(input));
        decryptor.and_then(|it| it.decrypt([identity].into_iter())).map_err(io::Error::other)
    }
}

fn to_secret(passphrase: &[u8]) -> SecretString {
    String::from_utf8_lossy(passphrase).into_owned().into()
}

fn passphrase_identity(passphrase: &[u8]) -> scrypt::Identity {
    let mut identity = scrypt::Identity::new(to_secret(passphrase));
    identity.set_max_work_factor(SCRYPT_WORK_FACTOR_MAX);
    identity
}

/// Returns the plain bytes of a backup, which may be encrypted. `path` names it in errors.
/// `read_passphrase` is called only if the backup has one. Blocks.
///
/// # Errors
/// If the backup cannot be read, or is encrypted and its private key or passphrase is not given.
pub fn decrypt_if_needed(
    (mut source, path): (BackupBytes, &Path),
    identity_files: &[PathBuf],
    read_passphrase: &mut dyn FnMut() -> Option<zeroize::Zeroizing<Vec<u8>>>,
) -> Result<BackupBytes, BackupError> {
    let read_error = |error| BackupError::Io(path.into(), "read", error);
    let mut prefix = Vec::new();
    source.by_ref().take(AGE_MAGIC.len() as u64).read_to_end(&mut prefix).map_err(read_error)?;
    let is_encrypted = prefix == AGE_MAGIC;
    let source = io::Cursor::new(prefix).chain(source);
    if !is_encrypted {
        return Ok(Box::new(source));
    }
    let header_error = |error| match error {
        DecryptError::Io(error) if !is_damage(&error) => read_error(error),
        _ => BackupError::Damaged { part: "the header of its encryption".into() },
    };
    let decryptor = Decryptor::new_buffered(BufReader::new(source)).map_err(header_error)?;
    let has_passphrase = decryptor.is_scrypt();
    let mut identities: Vec<Box<dyn age::Identity + Send + Sync>> = Vec::new();
    if has_passphrase {
        let passphrase = read_passphrase().ok_or(BackupError::WrongPassphrase)?;
        identities.push(Box::new(passphrase_identity(&passphrase)));
    }
    for file in identity_files.iter().filter(|_| !has_passphrase) {
        let key_error = |error| BackupError::Io(file.clone(), "read the private key in", error);
        let key_text = BufReader::new(File::open(file).map_err(key_error)?);
        let keys = IdentityFile::from_buffer(key_text).map_err(key_error)?.into_identities();
        identities.extend(keys.map_err(|error| key_error(io::Error::other(error)))?);
    }
    let identities = identities.iter().map(|identity| identity.as_ref() as &dyn age::Identity);
    match (decryptor.decrypt(identities), identity_files) {
        (Ok(reader), _) => Ok(Box::new(IntactPrefix(Some(reader)))),
        (Err(DecryptError::DecryptionFailed), _) if has_passphrase => {
            Err(BackupError::WrongPassphrase)
        }
        (Err(DecryptError::NoMatchingKeys), [file]) => {
            Err(BackupError::WrongPrivateKey(file.clone()))
        }
        (Err(DecryptError::NoMatchingKeys), _) => Err(BackupError::NeedsPrivateKey),
        (Err(error), _) => Err(header_error(error)),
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
