//! Reports which files are uploaded and which are left out.

use super::CodeBundle;
use super::select::Excluded;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use yard_present::json::to_value;
use yard_present::text;
use yard_runtime::archive::{Entry, EntryKind};

/// The most exclusions that the summary names.
const SUMMARY_EXCLUSIONS_MAX: usize = 5;

/// The JSON of the files that a job uploads.
#[derive(Serialize, JsonSchema)]
struct CodeListing {
    /// The local directory.
    root: String,
    /// The total size of the files.
    bytes: u64,
    /// Their paths, relative to the root.
    uploaded: Vec<String>,
    /// The files and directories that are left out.
    excluded: Vec<Excluded>,
}

impl Excluded {
    fn describe(&self) -> String {
        let partial_prefix = if self.partial { "part of " } else { "" };
        let tracked_suffix = if self.tracked { ", tracked by git" } else { "" };
        format!("{partial_prefix}{} ({}{tracked_suffix})", self.path, self.reason)
    }
}

impl CodeBundle {
    /// One line about the exclusions that are worth reporting, if there are any.
    pub fn summary(&self) -> Option<String> {
        let mut exclusions: Vec<&Excluded> = self.notable_exclusions.iter().collect();
        // The excluded files that a job is most likely to need come first.
        exclusions.sort_by_key(|exclusion| {
            let is_hidden = exclusion.path.starts_with('.');
            let is_nested = exclusion.path.trim_end_matches('/').contains('/');
            (!exclusion.tracked, is_hidden, is_nested)
        });
        let descriptions: Vec<String> = exclusions
            .iter()
            .take(SUMMARY_EXCLUSIONS_MAX)
            .map(|exclusion| exclusion.describe())
            .collect();
        let suffix = match exclusions.len() - descriptions.len() {
            0 => String::new(),
            unlisted_count => format!(" and {unlisted_count} more; --dry-run lists them"),
        };
        (!descriptions.is_empty())
            .then(|| format!("left out of the code: {}{suffix}", descriptions.join(", ")))
    }

    /// Every uploaded file and every exclusion, as YAML comments.
    pub fn listing(&self) -> String {
        let root = self.root.display();
        let bytes = text::bytes(self.code.bytes);
        let count = self.uploaded_files().count();
        let noun = if count == 1 { "file" } else { "files" };
        let mut lines = vec![format!("uploaded from {root}: {count} {noun}, {bytes}")];
        lines.extend(self.uploaded_files().map(|entry| match &entry.kind {
            EntryKind::File { content, .. } => {
                format!("  {} ({})", display_path(entry), text::bytes(content.len))
            }
            EntryKind::Link(target) => {
                format!("  {} -> {}", display_path(entry), String::from_utf8_lossy(target))
            }
            EntryKind::Directory => String::new(),
        }));
        lines.push(if self.excluded.is_empty() { "left out: nothing" } else { "left out:" }.into());
        lines.extend(self.excluded.iter().map(|exclusion| format!("  {}", exclusion.describe())));
        // A line break in a file name must not end the comment.
        let to_comment =
            |line: &String| format!("# {}\n", text::sanitize(line).replace('\n', "\\n"));
        lines.iter().map(to_comment).collect()
    }

    /// Every uploaded file and every exclusion, as JSON.
    pub fn listing_json(&self) -> Value {
        to_value(CodeListing {
            root: self.root.to_string_lossy().into_owned(),
            bytes: self.code.bytes,
            uploaded: self.uploaded_files().map(display_path).collect(),
            excluded: self.excluded.clone(),
        })
    }

    /// The uploaded files and symlinks, without directories.
    fn uploaded_files(&self) -> impl Iterator<Item = &Entry> {
        self.manifest.entries().iter().filter(|entry| entry.kind != EntryKind::Directory)
    }
}

fn display_path(entry: &Entry) -> String {
    String::from_utf8_lossy(&entry.path).into_owned()
}
