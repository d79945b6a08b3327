//! Which mount clients can switch to a new key while they run, and how.
//!
//! s3fs, gcsfuse, the kernel's clients, and rclone for Azure and Google read their key only once.

use super::{Failure, azure_blob, custom, rclone, s3, ssh};
use crate::mounts::MountRequest;
use crate::mounts::running::Running;
use crate::mounts::volume::Volume;

/// How a running client gets a new key.
pub(in crate::mounts) struct Reload {
    /// Writes the request's key to the file from which the client reads it.
    pub(in crate::mounts) apply: fn(&Running, &MountRequest, Volume<'_>) -> Result<(), Failure>,
    /// The message for the job's owner that explains when the new key takes effect.
    pub(in crate::mounts) effect: &'static str,
}

/// How a running client switches to `new_key`; `None` if it cannot.
pub(in crate::mounts) fn reload_of(record: &Running, new_key: &str) -> Option<Reload> {
    let old_key = record.request.credentials.as_deref()?;
    Some(match (&*record.request.spec.kind, &*record.client) {
        ("s3", rclone::PROGRAM) => Reload {
            apply: s3::reload_rclone,
            effect: "the mount uses the new key within 5 seconds",
        },
        // The AWS Common Runtime reads the file again when its cached key is 15 minutes old.
        ("s3", s3::MOUNTPOINT) => Reload {
            apply: |_, request, volume| s3::write_profile(request, volume).map(drop),
            effect: "mount-s3 switches to the new key within 15 minutes",
        },
        // blobfuse2 watches its configuration file, and reloads a token but not an account key.
        (_, azure_blob::BLOBFUSE)
            if azure_blob::is_token(old_key) && azure_blob::is_token(new_key) =>
        {
            Reload {
                apply: azure_blob::reload_blobfuse,
                effect: "the mount now uses the new token",
            }
        }
        ("ssh", _) => Reload {
            apply: |_, request, volume| ssh::write_identity(request, volume).map(drop),
            effect: "the mount uses the new key when it reconnects",
        },
        // A custom volume, whose record has no client name.
        (_, "") => Reload {
            apply: |_, request, volume| custom::write_secret(request, volume).map(drop),
            effect: "the mount program's secret file has the new value; the mount uses it only if \
                     the program reads the file again",
        },
        _ => return None,
    })
}
