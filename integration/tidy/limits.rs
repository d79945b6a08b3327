//! Rules for limits: each is enforced somewhere, and `yard-common` declares only those that several
//! crates use.

use crate::crates;
use crate::lexer::split_source;
use crate::repo::{self, File, Finding};
use std::collections::{BTreeMap, BTreeSet};

/// Whether a file declares limits.
fn declares_limits(file: &File) -> bool {
    file.path.ends_with("/src/limits.rs")
}

/// The name of the public constant that a line declares, if any.
fn declared_constant(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("pub const ").or(line.strip_prefix("pub(crate) const "))?;
    repo::words(rest).next().filter(|name| *name != "fn")
}

/// Finds limits that no code enforces, and limits of `yard-common` that only one other crate uses.
fn unenforced_or_misplaced_limits(sources: &[&File]) -> Vec<Finding> {
    let code_by_file: Vec<Vec<String>> =
        sources.iter().map(|file| split_source(&file.text).code).collect();
    // A limit counts as enforced if code outside the `limits.rs` files mentions it. A crate counts
    // as a user of the limit even if only its `limits.rs` mentions it, as in an assertion that
    // relates two limits.
    let mut enforced_constants: BTreeSet<&str> = BTreeSet::new();
    let mut crates_by_constant: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (file, lines) in sources.iter().zip(&code_by_file) {
        let crate_dir = crates::crate_directory_of(&file.path).unwrap_or_default();
        for line in lines {
            let is_constant = |word: &&str| !word.contains(char::is_lowercase);
            for word in repo::words(line).filter(is_constant) {
                if declared_constant(line) != Some(word) {
                    crates_by_constant.entry(word).or_default().insert(crate_dir);
                }
                if !declares_limits(file) {
                    enforced_constants.insert(word);
                }
            }
        }
    }
    let mut findings = Vec::new();
    for (file, lines) in sources.iter().zip(&code_by_file).filter(|(file, _)| declares_limits(file))
    {
        for (line_number, name) in (1..)
            .zip(lines)
            .filter_map(|(line_number, line)| Some((line_number, declared_constant(line)?)))
        {
            let crate_dirs: Vec<&str> =
                crates_by_constant.get(name).into_iter().flatten().copied().collect();
            let message = match crate_dirs[..] {
                _ if !enforced_constants.contains(name) => format!("{name} is enforced nowhere"),
                [crate_dir] if crate_dir != "common" && file.path.starts_with("common/src/") => {
                    format!("only {crate_dir} uses {name}: move it to {crate_dir}/src/limits.rs")
                }
                _ => continue,
            };
            findings.push(Finding::new(&file.path, line_number, message));
        }
    }
    findings
}

#[test]
fn every_limit_is_enforced_and_declared_where_it_is_used() {
    let sources: Vec<&File> = repo::rust_files().collect();
    repo::assert_no_findings(
        "Enforce, move or delete these limits:",
        &unenforced_or_misplaced_limits(&sources),
    );
}

#[test]
fn unenforced_and_misplaced_limits_are_reported() {
    let declarations = "pub const A: u8 = 1;\npub const B: u8 = 2;\npub const C: u8 = 3;\n";
    let limits_file = File::new("common/src/limits.rs", declarations);
    let core_file = File::new("core/src/a.rs", "// B\nlet a = \"B\" + A + NOT_B + C;\n");
    let findings = unenforced_or_misplaced_limits(&[
        &limits_file,
        &core_file,
        &File::new("runtime/src/a.rs", "A\n"),
    ]);
    let findings: Vec<String> = findings.iter().map(ToString::to_string).collect();
    assert_eq!(
        findings,
        [
            "common/src/limits.rs:2: B is enforced nowhere",
            "common/src/limits.rs:3: only core uses C: move it to core/src/limits.rs",
        ]
    );
}
