//! Progress, notes and warnings, which the SDK passes to a callback instead of printing them.

use std::fmt;
use std::path::{Path, PathBuf};
use yard_present::text;
use yard_runtime::download::Report;

/// Notes, missing files and tasks that the text of one notice lists. The rest is counted.
const LINES_MAX: usize = 100;

/// Something that the user may want to know. It displays as the lines that `yard` prints. The text
/// may come from a job: pass it through [`text::harmless`] before it reaches a terminal.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notice {
    /// Information that needs no action.
    Note(String),
    /// A likely mistake in a job that was accepted.
    Warning(String),
    /// An upload of code begins.
    Uploading {
        /// The size of the files that the cluster lacks.
        bytes: u64,
        /// The directory that is uploaded.
        root: PathBuf,
    },
    /// A single file was downloaded.
    FileDownloaded {
        /// Where it was written.
        path: PathBuf,
        /// Its size.
        bytes: u64,
    },
    /// A directory was downloaded, perhaps in part.
    DirectoryDownloaded {
        /// Where it was written.
        path: PathBuf,
        /// What arrived, and what is missing.
        report: Report,
    },
    /// The files of a task could not be downloaded: their destination, and the cause.
    Missing(String),
    /// A download from several tasks has ended, and lacks files of some.
    TasksIncomplete {
        /// Where it was written.
        path: PathBuf,
        /// The indices of those tasks.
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
            Notice::Uploading { bytes, root } => {
                write!(f, "note: uploading {} from {}", text::bytes(*bytes), root.display())
            }
            Notice::FileDownloaded { path, bytes } => {
                write!(f, "{}: {}", path.display(), text::bytes(*bytes))
            }
            Notice::DirectoryDownloaded { path, report } => {
                f.write_str(&lines(path, report).join("\n"))
            }
            Notice::Missing(text) => write!(f, "missing: {text}"),
            Notice::TasksIncomplete { path, incomplete, tasks } => {
                let listed: Vec<_> =
                    incomplete.iter().take(LINES_MAX).map(u32::to_string).collect();
                write!(
                    f,
                    "error: {} is incomplete for {} of {tasks} tasks: {}",
                    path.display(),
                    incomplete.len(),
                    listed.join(", ")
                )
            }
        }
    }
}

fn lines(to: &Path, report: &Report) -> Vec<String> {
    let to = to.display();
    let files = report.files;
    let noun = if files == 1 { "file" } else { "files" };
    let mut summary = format!("{to}: {files} {noun}, {}", text::bytes(report.bytes));
    let nodes = report.by_node.iter().filter(|(_, count)| *count > 0);
    let nodes: Vec<String> = nodes.map(|(node, count)| format!("{count} on {node}")).collect();
    if nodes.len() > 1 {
        summary.push_str(&format!(", merged from {}", nodes.join(", ")));
    }
    let mut lines = vec![summary];
    for (label, all) in [("note", &report.notes), ("missing", &report.missing)] {
        lines.extend(all.iter().take(LINES_MAX).map(|line| format!("{label}: {line}")));
        if all.len() > LINES_MAX {
            lines.push(format!("{label}: and {} more", all.len() - LINES_MAX));
        }
    }
    if !report.missing.is_empty() {
        lines.push(format!("error: {to} is incomplete"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incomplete_download_names_what_is_missing() {
        let missing = vec!["b: n2 is down".into()];
        let report = Report { files: 1, bytes: 3, missing, ..Report::default() };
        assert_eq!(
            Notice::DirectoryDownloaded { path: "out".into(), report }.to_string(),
            "out: 1 file, 3B\nmissing: b: n2 is down\nerror: out is incomplete"
        );
        let tasks =
            Notice::TasksIncomplete { path: "out".into(), incomplete: vec![1, 4], tasks: 5 };
        assert_eq!(tasks.to_string(), "error: out is incomplete for 2 of 5 tasks: 1, 4");
    }
}
