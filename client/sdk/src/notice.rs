//! Status messages, notes and warnings for the user, which the SDK passes to a callback instead of
//! printing them. They are unrelated to a cloud's notices about machines.

use std::fmt;
use std::path::{Path, PathBuf};
use yard_common::Diagnostic;
use yard_present::text;
use yard_runtime::download::DownloadReport;

/// The maximum length of a list in a notice about a download: of the report's notes, its missing
/// files, or the incomplete tasks. The rest are only counted.
const LISTED_ITEMS_MAX: usize = 100;

/// An informational message for the user. Its `Display` form is the text that `yard` prints. That
/// text may come from a job: pass it through [`text::sanitize`] before it reaches a terminal.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notice {
    /// Information that needs no action.
    Note(String),
    /// A likely mistake in a job that was accepted.
    Warning(String),
    /// A note about a job that is submitted again, with the option that changes the behavior.
    RetryNote(Box<Diagnostic>),
    /// A coordinator's warning about a job that is submitted again.
    RetryWarning(Box<Diagnostic>),
    /// An upload of code begins.
    Uploading {
        /// The total size of the files that the cluster does not have yet.
        bytes: u64,
        /// The directory that is uploaded.
        root: PathBuf,
    },
    /// A single file was downloaded.
    FileDownloaded {
        /// The local path of the file.
        path: PathBuf,
        /// The size of the file.
        bytes: u64,
    },
    /// A directory was downloaded, perhaps in part.
    DirectoryDownloaded {
        /// The local path of the directory.
        path: PathBuf,
        /// The totals of the download, and the missing files.
        report: DownloadReport,
    },
    /// The download of one task's files failed as a whole. The text has their destination and the
    /// cause.
    Missing(String),
    /// A download from several tasks has finished, and the files of some tasks are missing.
    TasksIncomplete {
        /// The local path of the download.
        path: PathBuf,
        /// The indices of the tasks with missing files.
        incomplete: Vec<u32>,
        /// The number of tasks in the download.
        tasks: usize,
    },
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Notice::Note(text) => write!(f, "note: {text}"),
            Notice::Warning(text) => write!(f, "warning: {text}"),
            Notice::RetryNote(note) => write!(f, "note: {}; {}", note.message, note.cli_fix()),
            Notice::RetryWarning(warning) => write!(f, "warning: {warning}"),
            Notice::Uploading { bytes, root } => {
                write!(f, "note: uploading {} from {}", text::bytes(*bytes), root.display())
            }
            Notice::FileDownloaded { path, bytes } => {
                write!(f, "{}: {}", path.display(), text::bytes(*bytes))
            }
            Notice::DirectoryDownloaded { path, report } => {
                f.write_str(&report_lines(path, report).join("\n"))
            }
            Notice::Missing(destination_and_cause) => write!(f, "missing: {destination_and_cause}"),
            Notice::TasksIncomplete { path, incomplete: incomplete_indices, tasks: task_count } => {
                let listed_indices: Vec<_> =
                    incomplete_indices.iter().take(LISTED_ITEMS_MAX).map(u32::to_string).collect();
                write!(
                    f,
                    "error: {} is incomplete for {} of {task_count} tasks: {}",
                    path.display(),
                    incomplete_indices.len(),
                    listed_indices.join(", ")
                )
            }
        }
    }
}

fn report_lines(destination: &Path, report: &DownloadReport) -> Vec<String> {
    let destination = destination.display();
    let file_count = report.files;
    let noun = if file_count == 1 { "file" } else { "files" };
    let mut summary = format!("{destination}: {file_count} {noun}, {}", text::bytes(report.bytes));
    let file_counts_by_node = report.by_node.iter().filter(|(_, count)| *count > 0);
    let file_counts_by_node: Vec<String> =
        file_counts_by_node.map(|(node, count)| format!("{count} on {node}")).collect();
    if file_counts_by_node.len() > 1 {
        summary.push_str(&format!(", merged from {}", file_counts_by_node.join(", ")));
    }
    let mut lines = vec![summary];
    for (label, entries) in [("note", &report.notes), ("missing", &report.missing)] {
        lines.extend(entries.iter().take(LISTED_ITEMS_MAX).map(|line| format!("{label}: {line}")));
        if entries.len() > LISTED_ITEMS_MAX {
            lines.push(format!("{label}: and {} more", entries.len() - LISTED_ITEMS_MAX));
        }
    }
    if !report.missing.is_empty() {
        lines.push(format!("error: {destination} is incomplete"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_download_lists_missing_files_and_tasks() {
        let missing = vec!["b: n2 is down".into()];
        let report = DownloadReport { files: 1, bytes: 3, missing, ..DownloadReport::default() };
        assert_eq!(
            Notice::DirectoryDownloaded { path: "out".into(), report }.to_string(),
            "out: 1 file, 3B\nmissing: b: n2 is down\nerror: out is incomplete"
        );
        let notice =
            Notice::TasksIncomplete { path: "out".into(), incomplete: vec![1, 4], tasks: 5 };
        assert_eq!(notice.to_string(), "error: out is incomplete for 2 of 5 tasks: 1, 4");
    }
}
