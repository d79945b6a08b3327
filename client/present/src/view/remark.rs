//! Separates the remarks in a job's explanation (`yard why`) into notes and warnings.

use yard_proto::v1;

/// The prefix that marks a remark as a warning; see `Explanation.remarks` in the API.
const WARNING_PREFIX: &str = "warning: ";

/// A remark of a coordinator about a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remark<'a> {
    /// Information that needs no action.
    Note(&'a str),
    /// A problem of the task's last attempt.
    Warning(&'a str),
}

impl<'a> Remark<'a> {
    /// Classifies a remark from the API by its prefix, and removes that prefix.
    pub fn decode(remark: &'a str) -> Self {
        remark.strip_prefix(WARNING_PREFIX).map_or(Remark::Note(remark), Remark::Warning)
    }
}

/// The texts of an explanation's warnings.
pub fn warnings(explanation: &v1::Explanation) -> impl Iterator<Item = &str> {
    explanation.remarks.iter().filter_map(|remark| match Remark::decode(remark) {
        Remark::Warning(text) => Some(text),
        Remark::Note(_) => None,
    })
}
