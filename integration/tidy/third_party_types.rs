//! Rule for third-party types: only one module may use the Raft library, so that replacing the
//! library affects only that module.

use crate::lexer::split_source;
use crate::repo::{self, File, Finding};

/// Third-party packages, each with the only directory whose code may use it.
const CONFINED_PACKAGES: [(&str, &str); 1] = [("openraft", "coordinator/consensus/src/raft/")];

/// Finds code that names a confined package outside of its directory.
fn find_uses_outside_directory(file: &File) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (line_index, line) in split_source(&file.text).code.iter().enumerate() {
        for (package, directory) in CONFINED_PACKAGES {
            let words = line.split(|c: char| !c.is_alphanumeric() && c != '_');
            if !file.path.starts_with(directory) && words.into_iter().any(|word| word == package) {
                let message = format!("{package} outside {directory}");
                findings.push(Finding::new(&file.path, line_index + 1, message));
            }
        }
    }
    findings
}

#[test]
fn confined_packages_are_used_only_in_their_directory() {
    let remedy = "Use the module that wraps the package (ARCHITECTURE.md, invariant 6):";
    let findings: Vec<Finding> = repo::rust_files().flat_map(find_uses_outside_directory).collect();
    repo::assert_no_findings(remedy, &findings);
}

#[test]
fn use_outside_the_directory_is_reported() {
    let finding_count =
        |path: &str, text: &str| find_uses_outside_directory(&File::new(path, text)).len();
    let two_uses = "use openraft::Raft;\nlet a: openraft::LogId = b();\n";
    assert_eq!(finding_count("coordinator/consensus/src/proposer/mod.rs", two_uses), 2);
    assert_eq!(finding_count("coordinator/consensus/src/raft/mod.rs", two_uses), 0);
    assert_eq!(finding_count("coordinator/src/lib.rs", "// openraft\nlet a = \"openraft\";\n"), 0);
    assert_eq!(finding_count("coordinator/src/lib.rs", "let openraft_like = 1;\n"), 0);
}
