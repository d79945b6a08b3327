//! Chooses the key that a new backup is encrypted to, and finds the keys of an existing one.

use std::path::{Path, PathBuf};
use yard_cli::args::SnapshotSaveArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::input::read_new_passphrase;
use yard_cli::session::Session;
use yard_coordinator::backup::Encryption;
use yard_deploy::backup_key;
use yard_proto::v1;

/// The encryption of a new backup, and what its restore will need, for a message.
pub(super) async fn choose(
    session: &Session,
    args: &SnapshotSaveArgs,
) -> Result<(Encryption, String), Failure> {
    if args.keys || args.passphrase_file.is_some() {
        let passphrase = read_new_passphrase(args.passphrase_file.as_deref())?;
        return Ok((Encryption::with_passphrase(&passphrase), "its passphrase".into()));
    }
    let status = session.client.status(v1::StatusRequest::default()).await?;
    let scheduled_key = status.backups.map(|it| it.public_key).filter(|key| !key.is_empty());
    let (key, description) = match args.public_key.clone().or(scheduled_key) {
        Some(key) => (key.clone(), format!("the private key for {key}")),
        None => {
            let path = backup_key::directory().map_err(to_failure)?.join("manual.key");
            let stored_key = backup_key::read_public_key(&path).map_err(to_failure)?;
            let key = stored_key.map_or_else(|| backup_key::create(&path), Ok);
            (key.map_err(to_failure)?, path.display().to_string())
        }
    };
    let key = key.parse().map_err(|cause| {
        Failure::usage(format!("cannot encrypt to {key}: {cause}"), "give a key such as age1...")
    })?;
    Ok((Encryption::to_public_key(key), description))
}

fn to_failure(error: yard_deploy::Error) -> Failure {
    Failure::new(exit::FAILED, error.message, error.fix)
}

/// The files with the private keys to try: the one that the user has named, or else all of theirs.
pub(super) fn identity_files(named_file: Option<&Path>) -> Vec<PathBuf> {
    if let Some(file) = named_file {
        return vec![file.into()];
    }
    let entries = backup_key::directory().into_iter().flat_map(std::fs::read_dir).flatten();
    let paths = entries.flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "key")).collect()
}
