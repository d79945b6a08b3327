//! Passes the current value of a volume's secret to its running client.

use super::kind::reload_of;
use super::running::Running;
use super::{HelperRequest, Operation, run_helper};
use std::path::Path;
use std::time::Duration;

/// How long a client may take to verify a new key. An unmount waits for it, so this is shorter than
/// the timeout of an unmount.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(25);

/// What a mount did with the current value of its secret.
#[derive(Debug, PartialEq, Eq)]
pub enum Rotation {
    /// The mount has this value already.
    Unchanged,
    /// The client received the new value, with this effect.
    Switched(&'static str),
    /// The mount keeps its previous key, for this reason.
    Kept(String),
}

/// Updates the key of the volume in `directory`. `secret` is none if the volume's definition no
/// longer refers to the secret that it was mounted with.
pub async fn rotate(program: &Path, directory: &str, secret: Option<&[u8]>) -> Rotation {
    let Some(running) = Running::read(Path::new(directory)) else { return Rotation::Unchanged };
    let Some(secret) = secret else {
        return Rotation::Kept("it was removed, or the job's volume no longer names it".into());
    };
    if running.request.credentials.as_deref().map(str::as_bytes) == Some(secret) {
        return Rotation::Unchanged;
    }
    let Ok(secret) = std::str::from_utf8(secret) else {
        return Rotation::Kept("the new value is not valid UTF-8".into());
    };
    let Some(reload) = reload_of(&running, secret) else {
        return Rotation::Kept(format!("{} cannot reload it", running.client));
    };
    let task = Operation::Reload(secret.into());
    let order = HelperRequest { directory: directory.into(), user: String::new(), task };
    match run_helper(program, &order, RELOAD_TIMEOUT).await {
        Some(Ok(_)) => Rotation::Switched(reload.effect),
        Some(Err(failure)) => Rotation::Kept(format!("cannot use the new value: {}", failure.why)),
        None => Rotation::Kept("the server did not respond when the new value was tried".into()),
    }
}
