//! Rule for wording: the manual, help and messages use the standard terms of `STYLE.md`.

use crate::crates::{is_product, without_tests};
use crate::lexer::layers;
use crate::repo::{self, File, Finding};

/// Words that are never right in text for users, and what to write instead.
const NEVER: [(&[&str], &str); 15] = [
    (&["anew"], "again"),
    (&["mend", "mends", "mended", "mending"], "fix, repair or recover"),
    (&["come home", "comes home", "came home"], "download"),
    (&["whoever", "somebody", "everybody"], "the user, the client or the node"),
    (&["folder", "folders"], "directory"),
    (&["control group", "control groups"], "cgroup"),
    (&["also if", "also when"], "even if, even when"),
    (&["unwell", "not well"], "unhealthy"),
    (&["given up"], "marked Lost, or abandoned"),
    (&["patience"], "timeout"),
    (&["litter"], "leftover files"),
    (&["stand-in", "made-up"], "fake"),
    (&["hear", "hears", "heard"], "receive, heartbeat or last seen"),
    (&["told"], "reported or sent"),
    (&["verb", "verbs"], "command"),
];
/// Text that must keep its words: the table of terms itself, decisions as they were recorded, and
/// the frozen keys of the replicated hash.
const EXEMPT: [&str; 4] =
    ["STYLE.md", "docs/adr/0", "core/src/detail/", "common/src/image/defect.rs"];
/// Crates that no user runs.
const TEST_CRATES: [&str; 3] = ["sim/", "integration/", "fake-nvml/"];

/// Banned words in one line of text. Back quotes mark names, and braces mark format arguments.
fn banned_words(path: &str, line: usize, text: &str) -> Vec<Finding> {
    let prose: Vec<&str> = text.split(['`', '{', '}']).step_by(2).collect();
    let prose = prose.join(" # ").to_lowercase();
    // A single word is a key or a file name, which programs depend on.
    if !prose.trim().contains(' ') {
        return Vec::new();
    }
    let is_part = |c: char| c.is_alphanumeric() || "_-/=".contains(c);
    let occurs = |word: &&&str| {
        let whole = |(at, _)| {
            !prose[..at].ends_with(is_part) && !prose[at + word.len()..].starts_with(is_part)
        };
        prose.match_indices(**word).any(whole)
    };
    let finding = |(words, better): &(&[&str], &str)| {
        let word = words.iter().find(occurs)?;
        Some(Finding::new(path, line, format!("{word:?}: write {better}")))
    };
    NEVER.iter().filter_map(finding).collect()
}

/// Banned words in the text that users read: pages, string literals, and the help in doc comments.
fn in_file(file: &File) -> Vec<Finding> {
    let mut texts: Vec<(usize, String)> = Vec::new();
    if file.has_extension("md") {
        texts.extend(crate::documents::prose(file).into_iter().map(|(at, text)| (at, text.into())));
    } else if is_product(file) && !TEST_CRATES.iter().any(|name| file.path.starts_with(name)) {
        let layers = layers(without_tests(file));
        texts.extend(layers.strings);
        if file.path.contains("/args/") {
            texts.extend((1..).zip(layers.comments).filter(|(_, text)| text.starts_with("///")));
        }
    }
    texts.iter().flat_map(|(line, text)| banned_words(&file.path, *line, text)).collect()
}

#[test]
fn the_manual_help_and_messages_use_standard_terms() {
    let checked = |file: &&File| !EXEMPT.iter().any(|path| file.path.starts_with(path));
    let findings: Vec<Finding> = repo::files().iter().filter(checked).flat_map(in_file).collect();
    repo::assert_none("Use the standard term (STYLE.md):", &findings);
}

#[test]
fn the_rule_can_fail() {
    let count = |path: &str, text: &str| in_file(&File::new(path, text)).len();
    assert_eq!(count("docs/a.md", "Mend the folder.\nWe recommend the `folder` key.\n"), 2);
    let source = "// a folder\nlet folder = f(\"folder\", \"in {folder} only\", \"a folder\");\n";
    assert_eq!(count("cli/src/a.rs", source), 1);
    assert_eq!(count("cli/tests/a.rs", source), 0);
    assert_eq!(count("cli/src/args/a.rs", "/// Start anew\n"), 1);
}
