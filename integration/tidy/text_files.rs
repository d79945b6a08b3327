//! Rules for text files: the length and width of code, white space, and no paths from a developer's
//! machine.

use crate::repo::{self, File, Finding};

/// The most lines in a source file. Above 500, consider splitting it.
const FILE_LINES_MAX: usize = 800;
/// The most columns in a line of a Rust file or a script.
const LINE_COLUMNS_MAX: usize = 100;
/// Top-level directories under which developers keep their checkouts.
const DEVELOPER_ROOT_DIRS: [&str; 4] = ["home", "root", "work", "Users"];
/// Accounts whose home directories may be named: those of the examples, and that of Azure's VMs.
const EXAMPLE_ACCOUNTS: [&str; 4] = ["ann", "ben", "user", "azureuser"];

/// Whether a file is handwritten code: Rust, shell, TOML, protobuf or Python.
fn is_code(file: &File) -> bool {
    let is_generated = file.name() == "Cargo.lock";
    let has_code_extension =
        ["rs", "sh", "toml", "proto", "py"].iter().any(|extension| file.has_extension(extension));
    !is_generated && (has_code_extension || file.text.starts_with("#!"))
}

/// Finds code files with more than [`FILE_LINES_MAX`] lines.
fn excessive_file_length(file: &File) -> Vec<Finding> {
    let line_count = file.text.lines().count();
    if !is_code(file) || line_count <= FILE_LINES_MAX {
        return Vec::new();
    }
    let message = format!("{line_count} lines, at most {FILE_LINES_MAX} are allowed");
    vec![Finding::new(&file.path, line_count, message)]
}

/// Finds lines of Rust files and scripts that are too wide. A line with a URL is exempt, because a
/// URL cannot be wrapped.
fn overlong_lines(file: &File) -> Vec<Finding> {
    if !file.has_extension("rs") && !file.text.starts_with("#!") {
        return Vec::new();
    }
    check_each_line(file, |line| {
        let columns = line.chars().count();
        let is_too_wide = columns > LINE_COLUMNS_MAX && !line.contains("https://");
        is_too_wide.then(|| format!("{columns} columns, at most {LINE_COLUMNS_MAX} are allowed"))
    })
}

/// Finds trailing white space, carriage returns, tabs in Rust, and a missing final newline.
fn stray_white_space(file: &File) -> Vec<Finding> {
    let mut findings = check_each_line(file, |line| {
        let has_forbidden_tab = file.has_extension("rs") && line.contains('\t');
        let problem = if line.ends_with([' ', '\t']) {
            "white space at the end of the line"
        } else if line.contains('\r') {
            "a carriage return"
        } else if has_forbidden_tab {
            "a tab"
        } else {
            return None;
        };
        Some(problem.to_string())
    });
    if !file.text.is_empty() && !file.text.ends_with('\n') {
        let last_line = file.text.lines().count();
        findings.push(Finding::new(&file.path, last_line, "no newline at the end of the file"));
    }
    findings
}

/// Finds absolute paths into a developer's own directories, which exist on no other machine.
fn developer_paths(file: &File) -> Vec<Finding> {
    check_each_line(file, |line| {
        for directory in DEVELOPER_ROOT_DIRS {
            let path = format!("/{directory}/");
            for (offset, _) in line.match_indices(&path) {
                let previous_char = line[..offset].chars().next_back();
                let continues_longer_path =
                    previous_char.is_some_and(|c| c.is_alphanumeric() || "_.-}/".contains(c));
                let is_example = EXAMPLE_ACCOUNTS
                    .iter()
                    .any(|account| line[offset + path.len()..].starts_with(account));
                if !continues_longer_path && !is_example {
                    return Some(format!("{path} is a path of one machine"));
                }
            }
        }
        None
    })
}

/// Runs a check on each line. The check returns a message for a line that violates its rule.
fn check_each_line(file: &File, check: impl Fn(&str) -> Option<String>) -> Vec<Finding> {
    let indexed_lines = file.text.split('\n').enumerate();
    let check_line = |(line_index, line)| {
        check(line).map(|message| Finding::new(&file.path, line_index + 1, message))
    };
    indexed_lines.filter_map(check_line).collect()
}

/// Runs a check on every file of the repository.
fn check_all_files(check: impl Fn(&File) -> Vec<Finding>) -> Vec<Finding> {
    repo::files().iter().flat_map(check).collect()
}

#[test]
fn files_are_within_the_length_limit() {
    let remedy = "Split these files by idea; the soft limit is 500 lines:";
    repo::assert_no_findings(remedy, &check_all_files(excessive_file_length));
}

#[test]
fn lines_are_within_the_width_limit() {
    repo::assert_no_findings("Break these lines:", &check_all_files(overlong_lines));
}

#[test]
fn no_stray_white_space() {
    repo::assert_no_findings("Clean these lines:", &check_all_files(stray_white_space));
}

#[test]
fn no_file_contains_a_developer_path() {
    let remedy = "Use a relative path, or one that every machine has:";
    repo::assert_no_findings(remedy, &check_all_files(developer_paths));
}

#[cfg(test)]
mod the_rules_can_fail {
    use super::*;

    /// Runs a check on one file, and returns its findings as text.
    fn run_check(check: fn(&File) -> Vec<Finding>, path: &str, text: &str) -> Vec<String> {
        check(&File::new(path, text)).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn long_files_are_reported() {
        assert!(run_check(excessive_file_length, "a.rs", &"x\n".repeat(800)).is_empty());
        assert_eq!(run_check(excessive_file_length, "a.rs", &"x\n".repeat(801)).len(), 1);
        assert!(
            run_check(excessive_file_length, "a.md", &"x\n".repeat(801)).is_empty(),
            "prose may be long"
        );
        assert_eq!(
            run_check(excessive_file_length, "scripts/x", &format!("#!x\n{}", "x\n".repeat(800)))
                .len(),
            1
        );
    }

    #[test]
    fn wide_lines_are_reported() {
        let wide_line = "é".repeat(101);
        assert!(
            run_check(overlong_lines, "a.rs", &"é".repeat(100)).is_empty(),
            "columns, not bytes"
        );
        let findings = run_check(overlong_lines, "a.rs", &format!("fine\n{wide_line}\n"));
        assert_eq!(findings, ["a.rs:2: 101 columns, at most 100 are allowed"]);
        assert!(run_check(overlong_lines, "a.rs", &format!("// https://{wide_line}")).is_empty());
        assert!(run_check(overlong_lines, "a.md", &wide_line).is_empty());
    }

    #[test]
    fn stray_white_space_is_reported() {
        assert!(run_check(stray_white_space, "a.md", "fine\n\nfine\n").is_empty());
        let findings = run_check(stray_white_space, "a.rs", "end \n\tx\nreturn\r\nlast");
        assert_eq!(findings.len(), 4, "{findings:?}");
        assert!(run_check(stray_white_space, "Makefile", "\tx\n").is_empty());
    }

    #[test]
    fn developer_paths_are_reported() {
        let line_with_path = |directory: &str| format!("see `/{directory}/me/x`\n");
        for directory in DEVELOPER_ROOT_DIRS {
            assert_eq!(
                run_check(developer_paths, "a.md", &line_with_path(directory)).len(),
                1,
                "{directory}"
            );
        }
        for allowed_path in ["/home/ann/x", "the/work/of", "$HOME/work/x", "/homes/", "${X}/root/"]
        {
            assert!(run_check(developer_paths, "a.md", allowed_path).is_empty(), "{allowed_path}");
        }
    }
}
