//! The prefixes of a node's lines in a job's logs, and of batch scoring warnings.

/// The prefix of the lines that a node writes to the stderr of a rank. A job can print it too, so
/// only a [`crate::node_event::NodeEvent`] shows what a node has reported.
pub const NODE_LINE_PREFIX: &str = "yard: ";
/// Marks a warning in a node's line, and in `Explanation.remarks`.
pub const WARNING_PREFIX: &str = "warning: ";
/// The beginning of each metrics warning that is about batch scoring. Stored recordings have only
/// a warning's text, so this must not change.
pub const BATCH_WARNING_PREFIX: &str = "batch";
