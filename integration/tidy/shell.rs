//! Rules for shell scripts: they stop at the first error, state their purpose, and are executable.

use crate::repo::{self, File, Finding};

const SHEBANG: &str = "#!/usr/bin/env bash";
const STRICT_MODE: &str = "set -euo pipefail";

/// Whether a file is a shell script to which these rules apply.
fn is_script(file: &File) -> bool {
    // Scripts that cannot rely on bash are exempt: `sshd.sh` runs in job images, and `yard deploy`
    // embeds its scripts and sends them to the `sh` of a host.
    if file.name() == "sshd.sh" || file.path.starts_with("cli/deploy/src/") {
        return false;
    }
    let first_line = file.text.lines().next().unwrap_or_default();
    file.has_extension("sh") || first_line.starts_with("#!") && first_line.contains("sh")
}

/// Whether a script is a library that other scripts source.
fn is_sourced(file: &File) -> bool {
    file.name() == "lib.sh" || file.path == "scripts/steps.sh"
}

/// Finds scripts that lack the shebang, strict mode, or a comment that states their purpose.
fn check_script_header(file: &File) -> Vec<Finding> {
    if !is_script(file) {
        return Vec::new();
    }
    let lines: Vec<&str> = file.text.lines().collect();
    let mut findings = Vec::new();
    let is_library = is_sourced(file);
    if !is_library && lines[0] != SHEBANG {
        findings.push(Finding::new(&file.path, 1, format!("the first line must be {SHEBANG}")));
    }
    let is_command = |line: &&&str| !line.is_empty() && !line.starts_with('#');
    if lines.iter().find(is_command) != Some(&STRICT_MODE) {
        let message = format!("the first command must be {STRICT_MODE}");
        findings.push(Finding::new(&file.path, 1, message));
    }
    let has_purpose_comment = lines.get(1).is_some_and(|line| line.starts_with("# "));
    if !has_purpose_comment {
        findings.push(Finding::new(&file.path, 2, "a comment must say what the script is for"));
    }
    findings
}

#[test]
fn scripts_have_a_shebang_strict_mode_and_a_purpose() {
    let findings: Vec<Finding> = repo::files().iter().flat_map(check_script_header).collect();
    assert!(repo::files().iter().any(is_script), "no script was found");
    repo::assert_no_findings("Fix these scripts:", &findings);
}

#[cfg(unix)]
#[test]
fn scripts_are_executable() {
    use std::os::unix::fs::PermissionsExt;
    let mut findings = Vec::new();
    for script in repo::files().iter().filter(|file| is_script(file) && !is_sourced(file)) {
        let metadata =
            std::fs::metadata(repo::root().join(&script.path)).expect("the file was read");
        if metadata.permissions().mode() & 0o111 == 0 {
            findings.push(Finding::new(&script.path, 1, "not executable: chmod +x"));
        }
    }
    repo::assert_no_findings("Fix these scripts:", &findings);
}

/// Checks that the rules above report bad input.
#[cfg(test)]
mod the_rules_can_fail {
    use super::*;

    #[test]
    fn bad_script_headers_are_reported() {
        let finding_count = |text: &str| check_script_header(&File::new("scripts/x", text)).len();
        assert_eq!(finding_count("#!/usr/bin/env bash\n# Does x.\n\nset -euo pipefail\nx\n"), 0);
        assert_eq!(finding_count("#!/usr/bin/env bash\n# Does x.\n\nx\nset -euo pipefail\n"), 1);
        assert_eq!(finding_count("#!/bin/sh\nset -eu\n"), 3, "first line, strictness, purpose");
        assert_eq!(finding_count("plain text\n"), 0);
    }
}
