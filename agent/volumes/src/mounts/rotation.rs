//! Passes the current value of a volume's secret to its running client: the program that mounts the
//! volume, such as `rclone`.

use super::client_record::ClientRecord;
use super::kind::find_reload_method;
use super::{HelperRequest, VolumeOperation, run_helper};
use std::path::Path;
use std::time::Duration;

/// How long a client may take to verify a new secret. An unmount must wait for a running
/// verification, so this is shorter than the timeout of an unmount.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(25);

/// The outcome of passing the current value of a secret to a mount.
#[derive(Debug, PartialEq, Eq)]
pub enum RotationOutcome {
    /// The mount already has this value, or there is no record of its client.
    Unchanged,
    /// The client received the new value. The message explains when that value takes effect.
    Applied(&'static str),
    /// The mount keeps the previous value, for this reason.
    NotApplied(String),
}

/// Passes `secret` to the client of the volume in `directory`. `secret` is `None` if the secret
/// that the volume was mounted with has been removed, or if the volume's definition no longer
/// refers to it.
pub async fn rotate_secret(
    yard_executable: &Path,
    directory: &str,
    secret: Option<&[u8]>,
) -> RotationOutcome {
    let Some(record) = ClientRecord::read(Path::new(directory)) else {
        return RotationOutcome::Unchanged;
    };
    let Some(secret) = secret else {
        return RotationOutcome::NotApplied(
            "it was removed, or the job's volume no longer names it".into(),
        );
    };
    if record.request.credentials.as_deref().map(str::as_bytes) == Some(secret) {
        return RotationOutcome::Unchanged;
    }
    let Ok(secret) = std::str::from_utf8(secret) else {
        return RotationOutcome::NotApplied("the new value is not valid UTF-8".into());
    };
    let Some(reload_method) = find_reload_method(&record, secret) else {
        return RotationOutcome::NotApplied(format!("{} cannot reload it", record.program));
    };
    let operation = VolumeOperation::ReloadSecret(secret.into());
    // This operation needs no consumer, unlike `Mount` and `Release`.
    let request = HelperRequest { directory: directory.into(), consumer: String::new(), operation };
    match run_helper(yard_executable, &request, RELOAD_TIMEOUT).await {
        Some(Ok(_)) => RotationOutcome::Applied(reload_method.effect_message),
        Some(Err(failure)) => {
            RotationOutcome::NotApplied(format!("cannot use the new value: {}", failure.reason))
        }
        None => RotationOutcome::NotApplied(
            "the server did not respond when the new value was tried".into(),
        ),
    }
}
