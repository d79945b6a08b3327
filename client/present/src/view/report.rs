//! A human-readable explanation, as blocks that the CLI prints as text and the portal as HTML.

/// A part of an explanation. Its text has no control characters from jobs or nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Block {
    /// A statement, which the following blocks elaborate.
    Statement(String),
    /// A fact about the preceding statement.
    Detail(String),
    /// A fact about the preceding detail.
    Subdetail(String),
    /// An item of a list; may have several lines.
    Item(String),
    /// A warning; may have several lines.
    Warning(String),
    /// A line of a job's log.
    Log(String),
}

/// The subject of a [`Section`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Topic {
    /// Why the task waits.
    PendingReason,
    /// The coordinator's notes and warnings.
    Remarks,
    /// When and where the task is expected to start.
    StartEstimate,
    /// The changes that would let the task start immediately.
    Changes,
    /// The status of the unfinished attempt.
    Attempt,
    /// A hang, or ranks that have stalled.
    Hang,
    /// The rank that slows the gang down.
    Straggler,
    /// The last checkpoint, and the managed checkpoints.
    Checkpoints,
    /// The last attempt that did not succeed.
    Failure,
}

/// The blocks of an explanation that have the same topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Section {
    /// The subject of the blocks.
    pub topic: Topic,
    /// At least one block.
    pub blocks: Vec<Block>,
}

/// The blocks as indented text.
pub fn render(blocks: &[Block]) -> String {
    let render_block = |block: &Block| match block {
        Block::Statement(text) => format!("{text}\n"),
        Block::Detail(text) => format!("  {text}\n"),
        Block::Subdetail(text) => format!("    {text}\n"),
        Block::Item(text) => bullet(text),
        Block::Warning(text) => bullet(&format!("warning: {text}")),
        Block::Log(text) => format!("    | {text}\n"),
    };
    blocks.iter().map(render_block).collect()
}

/// Formats a text as a list item, with a dash before its first line.
fn bullet(text: &str) -> String {
    let indent_line = |(index, line): (usize, &str)| {
        let mark = if index == 0 { "- " } else { "  " };
        format!("  {mark}{}\n", line.trim_end())
    };
    text.lines().enumerate().map(indent_line).collect()
}
