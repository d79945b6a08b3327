//! Errors that end the agent.

use yard_agent_base::node_files::NodeFilesError;

/// Why a part of the agent ends all of it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Fatal {
    /// The driver has ended; why, it says itself.
    #[error("the agent's event loop has stopped")]
    Driver,
    /// A file of the agent cannot be written.
    #[error(transparent)]
    NodeFiles(#[from] NodeFilesError),
}
