//! Checks a pool's new lease duration against the settings of all coordinators.

use crate::args::PoolArgs;
use crate::output::print_message;
use crate::session::Session;
use yard_present::view::lease::excessive_lease_finding;
use yard_proto::v1;

/// Warns if any coordinator's settings do not allow the duration of `--lease`. The coordinator that
/// accepted the change checked only its own settings.
pub(super) async fn warn_if_lease_not_allowed(session: &Session, args: &PoolArgs) {
    let Some(lease) = args.lease else { return };
    match session.client.status(v1::StatusRequest::default()).await {
        Ok(status) => {
            if let Some(finding) = excessive_lease_finding(&args.pool, lease.ms(), &status.members)
            {
                print_message(&format!("warning: {}\n  fix: {}", finding.problem, finding.fix));
            }
        }
        Err(error) => {
            print_message(&format!("note: cannot check the lease on all coordinators: {error}"))
        }
    }
}
