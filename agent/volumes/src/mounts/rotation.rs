//! Passes the current value of a volume's secret to its running client.

use super::kind::reload_of;
use super::running::Running;
use super::{HelperRequest, Operation, run_helper};
use std::path::Path;
use std::time::Duration;

/// How long a client may take to verify a new secret. An unmount waits for the verification, so
/// this is shorter than the timeout of an unmount.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(25);

/// The outcome of passing the current value of a secret to a mount.
#[derive(Debug, PartialEq, Eq)]
pub enum Rotation {
    /// The mount already has this value.
    Unchanged,
    /// The client received the new value. The message explains when that value takes effect.
    Switched(&'static str),
    /// The mount keeps the previous value, for this reason.
    Kept(String),
}

/// Passes `secret` to the client of the volume in `directory`. `secret` is `None` if the volume's
/// definition no longer refers to the secret that the volume was mounted with.
pub async fn rotate(yard_executable: &Path, directory: &str, secret: Option<&[u8]>) -> Rotation {
    let Some(record) = Running::read(Path::new(directory)) else { return Rotation::Unchanged };
    let Some(secret) = secret else {
        return Rotation::Kept("it was removed, or the job's volume no longer names it".into());
    };
    if record.request.credentials.as_deref().map(str::as_bytes) == Some(secret) {
        return Rotation::Unchanged;
    }
    let Ok(secret) = std::str::from_utf8(secret) else {
        return Rotation::Kept("the new value is not valid UTF-8".into());
    };
    let Some(reload_method) = reload_of(&record, secret) else {
        return Rotation::Kept(format!("{} cannot reload it", record.client));
    };
    let operation = Operation::Reload(secret.into());
    let request =
        HelperRequest { directory: directory.into(), user: String::new(), task: operation };
    match run_helper(yard_executable, &request, RELOAD_TIMEOUT).await {
        Some(Ok(_)) => Rotation::Switched(reload_method.effect),
        Some(Err(failure)) => Rotation::Kept(format!("cannot use the new value: {}", failure.why)),
        None => Rotation::Kept("the server did not respond when the new value was tried".into()),
    }
}
