//! Errors that stop the agent.

use yard_agent_base::node_files::NodeFilesError;

/// An error in one of the agent's Tokio tasks that stops the whole agent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FatalError {
    /// The agent's event loop, the `driver` module, has stopped. `DriverHandle::shutdown` returns
    /// the cause.
    #[error("the agent's event loop has stopped")]
    DriverStopped,
    /// A file of the agent cannot be written.
    #[error(transparent)]
    NodeFiles(#[from] NodeFilesError),
}
