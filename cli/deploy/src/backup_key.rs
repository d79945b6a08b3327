//! The private key of backups: an age identity file on the administrator's machine.
//!
//! **Invariant.** The file is never overwritten.

use crate::{Deployment, Error};
use age::secrecy::ExposeSecret;
use age::x25519::Identity;
use std::fs::DirBuilder;
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use yard_runtime::atomic_file::AtomicFile;
use yard_runtime::files::PRIVATE_MODE;
use zeroize::Zeroizing;

/// The path of the private key: that of `--identity-file`, or else the cluster file's default.
/// The file need not exist.
pub(crate) fn path(deployment: &Deployment<'_>) -> Result<PathBuf, Error> {
    let Deployment { file, options, .. } = deployment;
    if let Some(path) = options.restore.as_ref().and_then(|restore| restore.identity_file.clone()) {
        return Ok(path);
    }
    Ok(directory()?.join(format!("{}.key", file.name)))
}

/// The directory of this user's private keys. It need not exist.
///
/// # Errors
/// If the user has no home directory.
pub fn directory() -> Result<PathBuf, Error> {
    let config_home = std::env::var_os("XDG_CONFIG_HOME").filter(|path| !path.is_empty());
    let config_home = config_home.map(PathBuf::from);
    let config_home = config_home.or_else(|| Some(std::env::home_dir()?.join(".config")));
    let config_home = config_home.ok_or_else(|| {
        Error::failed("cannot determine the home directory", "set HOME, or XDG_CONFIG_HOME")
    })?;
    Ok(config_home.join("yard/backup-keys"))
}

/// The public key of the first identity in a file; `None` if the file does not exist.
///
/// # Errors
/// If the file cannot be read, or has no key.
pub fn read_public_key(path: &Path) -> Result<Option<String>, Error> {
    let failed = |cause: &str| {
        let message = format!("cannot read the backup key {}: {cause}", path.display());
        Error::failed(message, "restore the file from your copy, or move it aside")
    };
    let text = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => Zeroizing::new(result.map_err(|error| failed(&error.to_string()))?),
    };
    let identity = text.lines().find_map(|line| line.trim().parse::<Identity>().ok());
    let identity =
        identity.ok_or_else(|| failed("it has no line that begins with AGE-SECRET-KEY-1"))?;
    Ok(Some(identity.to_public().to_string()))
}

/// Creates a private key in a new file, and returns its public key.
///
/// # Errors
/// If the file exists, or cannot be written.
pub fn create(path: &Path) -> Result<String, Error> {
    #[expect(deprecated, reason = "the `age` of Debian 12 reads only X25519 keys")]
    let identity = Identity::generate();
    let public_key = identity.to_public().to_string();
    let text = Zeroizing::new(format!(
        "# Decrypts the backups of a Trainyard cluster.\n# public key: {public_key}\n{}\n",
        identity.to_string().expose_secret()
    ));
    let write = || -> io::Result<()> {
        let directory = path.parent().unwrap_or(path);
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let mut file = AtomicFile::create(directory, PRIVATE_MODE).map_err(io::Error::other)?;
        file.file().write_all(text.as_bytes())?;
        file.commit(path).map_err(io::Error::other)
    };
    write().map(|()| public_key).map_err(|error| {
        let message = format!("cannot create the backup key {}: {error}", path.display());
        Error::failed(message, crate::error::RERUN_FIX)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_created_once_and_never_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("backup-keys/lab.key");
        assert_eq!(read_public_key(&path).unwrap(), None);
        let public_key = create(&path).unwrap();
        assert!(create(&path).is_err());
        assert_eq!(read_public_key(&path).unwrap(), Some(public_key));
    }
}
