//! Rules for limits: each is enforced somewhere, and `yard-common` has only the shared ones.

use crate::crates;
use crate::lexer::layers;
use crate::repo::{self, File, Finding};
use std::collections::{BTreeMap, BTreeSet};

/// Whether a file declares limits.
fn declares_limits(file: &File) -> bool {
    file.path.ends_with("/src/limits.rs")
}

/// The name of the constant that a line declares for other modules.
fn constant(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("pub const ").or(line.strip_prefix("pub(crate) const "))?;
    repo::words(rest).next().filter(|name| *name != "fn")
}

/// Limits that nothing enforces, and limits of `yard-common` that only one other crate needs.
fn misplaced_limits(sources: &[&File]) -> Vec<Finding> {
    let code: Vec<Vec<String>> = sources.iter().map(|file| layers(&file.text).code).collect();
    // A relation between two limits enforces neither, but both must be visible where it is.
    let mut enforced: BTreeSet<&str> = BTreeSet::new();
    let mut users: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (file, lines) in sources.iter().zip(&code) {
        let owner = crates::owner(&file.path).unwrap_or_default();
        for line in lines {
            let is_constant = |word: &&str| !word.contains(char::is_lowercase);
            for word in repo::words(line).filter(is_constant) {
                if constant(line) != Some(word) {
                    users.entry(word).or_default().insert(owner);
                }
                if !declares_limits(file) {
                    enforced.insert(word);
                }
            }
        }
    }
    let mut findings = Vec::new();
    for (file, lines) in sources.iter().zip(&code).filter(|(file, _)| declares_limits(file)) {
        for (at, name) in (1..).zip(lines).filter_map(|(at, line)| Some((at, constant(line)?))) {
            let users: Vec<&str> = users.get(name).into_iter().flatten().copied().collect();
            let what = match users[..] {
                _ if !enforced.contains(name) => format!("{name} is enforced nowhere"),
                [user] if user != "common" && file.path.starts_with("common/src/") => {
                    format!("only {user} uses {name}: move it to {user}/src/limits.rs")
                }
                _ => continue,
            };
            findings.push(Finding::new(&file.path, at, what));
        }
    }
    findings
}

#[test]
fn every_limit_is_enforced_and_declared_where_it_is_used() {
    let sources: Vec<&File> = repo::rust_files().collect();
    repo::assert_none("Enforce, move or delete these limits:", &misplaced_limits(&sources));
}

#[test]
fn the_rule_can_fail() {
    let declared = "pub const A: u8 = 1;\npub const B: u8 = 2;\npub const C: u8 = 3;\n";
    let limits = File::new("common/src/limits.rs", declared);
    let core = File::new("core/src/a.rs", "// B\nlet a = \"B\" + A + NOT_B + C;\n");
    let found = misplaced_limits(&[&limits, &core, &File::new("runtime/src/a.rs", "A\n")]);
    let found: Vec<String> = found.iter().map(ToString::to_string).collect();
    assert_eq!(
        found,
        [
            "common/src/limits.rs:2: B is enforced nowhere",
            "common/src/limits.rs:3: only core uses C: move it to core/src/limits.rs",
        ]
    );
}
