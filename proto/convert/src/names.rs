//! Resolves the names in requests to ids.

use yard_common::id::{JobId, NodeId, PoolId, PrincipalId, QueueId, WorkspaceId};
use yard_common::limits::NAME_BYTES_MAX;
use yard_core::state::State;
use yard_proto::convert::ConvertError;

/// Declares functions that resolve a name in one table of the state.
macro_rules! name_resolvers {
    ($($(#[$doc:meta])* $name:ident -> $id:ty, $table:ident, $kind:literal;)+) => {
        $(
            $(#[$doc])*
            ///
            /// # Errors
            /// If no object has that name.
            pub fn $name(state: &State, name: &str) -> Result<$id, ConvertError> {
                state.$table.find(name).ok_or_else(|| not_found($kind, name))
            }
        )+
    };
}

name_resolvers! {
    /// Returns the id of the queue with this name.
    queue_id -> QueueId, queues, "queue";
    /// Returns the id of the pool with this name.
    pool_id -> PoolId, pools, "pool";
    /// Returns the id of the workspace with this name.
    workspace_id -> WorkspaceId, workspaces, "workspace";
    /// Returns the id of the user with this name.
    user_id -> PrincipalId, principals, "user";
    /// Returns the id of the node with this name.
    node_id -> NodeId, nodes, "node";
}

/// Converts the job id of a request, a plain number, to a [`JobId`].
///
/// # Errors
/// If the state has no such job. That includes every number that does not fit into a `usize`.
pub fn job_id(state: &State, number: u64) -> Result<JobId, ConvertError> {
    let id = JobId(number);
    let exists = usize::try_from(number).is_ok() && state.jobs.contains(id);
    if exists { Ok(id) } else { Err(not_found("job", &number.to_string())) }
}

fn not_found(kind: &'static str, name: &str) -> ConvertError {
    // Truncate the name, so that the error does not echo an arbitrarily long input.
    let name = name.chars().take(NAME_BYTES_MAX).collect();
    ConvertError::NoSuch { what: kind, name }
}
