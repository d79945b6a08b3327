//! Which mount clients can switch to a new key while they run, and how. A *key* here is the value
//! of a volume's secret: an access key, a token or a private key.
//!
//! s3fs, gcsfuse, the kernel's clients, and rclone for Azure and Google read their key only once.

use super::{MountFailure, azure_blob, custom, rclone, s3, ssh};
use crate::mounts::MountRequest;
use crate::mounts::client_record::ClientRecord;
use crate::mounts::volume::VolumeDirectory;

/// How a running client gets a new key.
pub(in crate::mounts) struct ReloadMethod {
    /// Writes the request's key to the file from which the client reads it.
    pub(in crate::mounts) apply:
        fn(&ClientRecord, &MountRequest, VolumeDirectory<'_>) -> Result<(), MountFailure>,
    /// The message for the job's owner that explains when the new key takes effect.
    pub(in crate::mounts) effect_message: &'static str,
}

/// How a running client switches to `new_key`; `None` if it cannot.
pub(in crate::mounts) fn find_reload_method(
    record: &ClientRecord,
    new_key: &str,
) -> Option<ReloadMethod> {
    let old_key = record.request.credentials.as_deref()?;
    Some(match (&*record.request.spec.kind, &*record.program) {
        ("s3", rclone::PROGRAM) => ReloadMethod {
            apply: s3::update_rclone_key,
            effect_message: "the mount uses the new key within 5 seconds",
        },
        // `mount-s3` reads the file again when its cached key is 15 minutes old.
        ("s3", s3::MOUNT_S3_PROGRAM) => ReloadMethod {
            apply: |_, request, volume| s3::write_mount_s3_credentials(request, volume).map(drop),
            effect_message: "mount-s3 switches to the new key within 15 minutes",
        },
        // blobfuse2 watches its configuration file, and reloads a token but not an account key.
        (_, azure_blob::BLOBFUSE_PROGRAM)
            if azure_blob::is_sas_token(old_key) && azure_blob::is_sas_token(new_key) =>
        {
            ReloadMethod {
                apply: azure_blob::update_blobfuse_token,
                effect_message: "the mount now uses the new token",
            }
        }
        ("ssh", _) => ReloadMethod {
            apply: |_, request, volume| ssh::write_private_key(request, volume).map(drop),
            effect_message: "the mount uses the new key when it reconnects",
        },
        // A custom volume, whose record has an empty `program`.
        (_, "") => ReloadMethod {
            apply: |_, request, volume| custom::write_secret(request, volume).map(drop),
            effect_message: "the mount program's secret file has the new value; the mount uses it \
                             only if the program reads the file again",
        },
        _ => return None,
    })
}
