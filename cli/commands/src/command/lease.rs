//! Checks the lease that a pool was just given against the settings of all coordinators.

use crate::args::PoolArgs;
use crate::output::say;
use crate::session::Session;
use yard_present::view::lease::refused;
use yard_proto::v1;

/// Warns if a coordinator refuses `--lease`. The one that took the change checked only itself.
pub(super) async fn warn_if_refused(session: &Session, args: &PoolArgs) {
    let Some(lease) = args.lease else { return };
    match session.client.status(v1::StatusRequest::default()).await {
        Ok(status) => {
            if let Some(found) = refused(&args.pool, lease.ms(), &status.members) {
                say(&format!("warning: {}\n  fix: {}", found.problem, found.fix));
            }
        }
        Err(error) => say(&format!("note: cannot check the lease on all coordinators: {error}")),
    }
}
