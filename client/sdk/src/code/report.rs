//! Reports which files are uploaded and which are left out.

use super::CodeBundle;
use super::select::{ALWAYS, Excluded};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use yard_present::json::to_value;
use yard_present::text;
use yard_runtime::archive::{Entry, Kind};

/// Exclusions that the summary names.
const SUMMARIZED_MAX: usize = 5;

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
    /// Whether the user's own rules exclude it, or its type does.
    pub(super) fn is_notable(&self) -> bool {
        self.reason != ALWAYS
    }

    fn line(&self) -> String {
        let part = if self.partial { "part of " } else { "" };
        let tracked = if self.tracked { ", tracked by git" } else { "" };
        format!("{part}{} ({}{tracked})", self.path, self.reason)
    }
}

impl CodeBundle {
    /// One line about the exclusions, if there are any.
    pub fn summary(&self) -> Option<String> {
        let mut notable: Vec<&Excluded> =
            self.excluded.iter().filter(|it| it.is_notable()).collect();
        // The likeliest to be missed come first.
        notable.sort_by_key(|one| {
            (!one.tracked, one.path.starts_with('.'), one.path.trim_end_matches('/').contains('/'))
        });
        let lines: Vec<String> = notable.iter().take(SUMMARIZED_MAX).map(|it| it.line()).collect();
        let more = match notable.len() - lines.len() {
            0 => String::new(),
            more => format!(" and {more} more; --dry-run lists them"),
        };
        (!lines.is_empty()).then(|| format!("left out of the code: {}{more}", lines.join(", ")))
    }

    /// Every uploaded file and every exclusion, as YAML comments.
    pub fn listing(&self) -> String {
        let root = self.root.display();
        let bytes = text::bytes(self.code.bytes);
        let count = self.uploaded().count();
        let noun = if count == 1 { "file" } else { "files" };
        let mut lines = vec![format!("uploaded from {root}: {count} {noun}, {bytes}")];
        lines.extend(self.uploaded().map(|entry| match &entry.kind {
            Kind::File { content, .. } => {
                format!("  {} ({})", name(entry), text::bytes(content.len))
            }
            Kind::Link(to) => format!("  {} -> {}", name(entry), String::from_utf8_lossy(to)),
            Kind::Directory => String::new(),
        }));
        lines.push(if self.excluded.is_empty() { "left out: nothing" } else { "left out:" }.into());
        lines.extend(self.excluded.iter().map(|one| format!("  {}", one.line())));
        // A line break in a file name must not end the comment.
        let comment = |line: &String| format!("# {}\n", text::harmless(line).replace('\n', "\\n"));
        lines.iter().map(comment).collect()
    }

    /// The listing for programs.
    pub fn value(&self) -> Value {
        to_value(CodeListing {
            root: self.root.to_string_lossy().into_owned(),
            bytes: self.code.bytes,
            uploaded: self.uploaded().map(name).collect(),
            excluded: self.excluded.clone(),
        })
    }

    fn uploaded(&self) -> impl Iterator<Item = &Entry> {
        self.manifest.entries().iter().filter(|entry| entry.kind != Kind::Directory)
    }
}

fn name(entry: &Entry) -> String {
    String::from_utf8_lossy(&entry.path).into_owned()
}
