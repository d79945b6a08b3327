//! Rules for Rust sources: no unfinished work, no test that skips itself silently or passes on any
//! panic, no unjustified `unsafe`, and no file without a module doc.

use crate::lexer::{SplitSource, split_source};
use crate::repo::{self, File, Finding};

/// Banned code, each with the advice that its finding gives.
const BANNED_CODE: [(&str, &str); 6] = [
    ("todo!(", "unfinished; return an error that says so, or finish it"),
    ("unimplemented!(", "unfinished; return an error that says so, or finish it"),
    ("debug_assert!(", "no build runs it; use assert!"),
    ("dbg!(", "left from debugging"),
    ("#[ignore]", "say what the test needs, as in #[ignore = \"slow: needs JAX\"]"),
    ("allow(warnings", "name the one lint, and why"),
];
/// Markers of unfinished work in comments. A marker must be followed by its owner, in parentheses.
const WORK_MARKERS: [&str; 3] = ["TODO", "FIXME", "XXX"];
/// The crates that may use `unsafe`: system calls, the allocator, and a C interface for tests.
const UNSAFE_CRATES: [&str; 3] = ["agent/sys/", "runtime/allocator/", "integration/fake-nvml/"];

/// Finds banned code. Strings and comments may mention it.
fn find_banned_code(file: &File) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (line_index, line) in split_source(&file.text).code.iter().enumerate() {
        for (banned, advice) in BANNED_CODE {
            if line.contains(banned) {
                findings.push(Finding::new(
                    &file.path,
                    line_index + 1,
                    format!("{banned}...: {advice}"),
                ));
            }
        }
    }
    findings
}

/// Finds `should_panic` tests without an expected message, which would pass on any panic.
fn find_should_panic_without_message(file: &File) -> Vec<Finding> {
    let code = split_source(&file.text).code;
    let mut findings = Vec::new();
    for (line_index, line) in code.iter().enumerate() {
        let Some((_, attribute)) = line.split_once("#[should_panic") else { continue };
        let later_lines = code[line_index + 1..].iter().map(String::as_str);
        let attribute: String = std::iter::once(attribute).chain(later_lines).collect();
        let attribute = attribute.split(']').next().unwrap_or_default();
        if !attribute.contains("expected") {
            let message = "should_panic needs expected = \"...\"; any panic would pass";
            findings.push(Finding::new(&file.path, line_index + 1, message));
        }
    }
    findings
}

/// Finds tests that return early: they would count as passed without having run.
fn find_early_returns(file: &File) -> Vec<Finding> {
    let mut findings = Vec::new();
    // Inside a test, the text of the line that closes it: a brace with the test's indentation.
    let mut closing_line: Option<String> = None;
    for (line_index, line) in split_source(&file.text).code.iter().enumerate() {
        let statement = line.trim();
        if statement == "#[test]" || statement.starts_with("#[tokio::test") {
            closing_line = Some(format!("{}}}", &line[..line.len() - line.trim_start().len()]));
        } else if closing_line.as_ref() == Some(line) {
            closing_line = None;
        } else if closing_line.is_some() && (line.contains("return;") || line.contains("return }"))
        {
            findings.push(Finding::new(&file.path, line_index + 1, "returns early"));
        }
    }
    findings
}

/// Finds tests whose `needs` attribute and name disagree about root: `cargo test` skips a test by
/// the attribute, and `scripts/test` by the suffix. End-to-end tests need no attribute.
fn find_mislabeled_root_tests(file: &File) -> Vec<Finding> {
    if file.path.starts_with("integration/tests/cluster/") {
        return Vec::new();
    }
    let mut findings = Vec::new();
    let (mut is_test, mut needs_root) = (false, false);
    for (line_index, line) in file.text.lines().map(str::trim).enumerate() {
        is_test |= line == "#[test]" || line.starts_with("#[tokio::test");
        needs_root |= line.starts_with("#[yard_test::needs(\"root");
        if is_test && line.trim_start_matches("async ").starts_with("fn ") {
            if needs_root != line.contains("_as_root(") {
                findings.push(Finding::new(&file.path, line_index + 1, line));
            }
            (is_test, needs_root) = (false, false);
        }
    }
    findings
}

/// Finds markers of unfinished work that name no owner.
fn find_markers_without_owner(file: &File) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (line_index, line) in split_source(&file.text).comments.iter().enumerate() {
        for marker in WORK_MARKERS {
            for (start, _) in line.match_indices(marker) {
                let rest = &line[start + marker.len()..];
                let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
                let is_whole_word =
                    !line[..start].ends_with(is_word_char) && !rest.starts_with(is_word_char);
                if is_whole_word && !rest.starts_with('(') {
                    let message =
                        format!("{marker} without an owner: write {marker}(name), or do it");
                    findings.push(Finding::new(&file.path, line_index + 1, message));
                }
            }
        }
    }
    findings
}

/// Whether a file is in one of [`UNSAFE_CRATES`].
fn may_use_unsafe(file: &File) -> bool {
    UNSAFE_CRATES.iter().any(|directory| file.path.starts_with(directory))
}

/// Finds `unsafe` outside of [`UNSAFE_CRATES`], and `unsafe` inside them without a safety comment.
fn find_unjustified_unsafe(file: &File) -> Vec<Finding> {
    let SplitSource { code, comments, .. } = split_source(&file.text);
    let mut findings = Vec::new();
    for (line_index, line) in code.iter().enumerate() {
        let words: Vec<&str> = line.split(|c: char| !c.is_alphanumeric() && c != '_').collect();
        let is_allow_attribute = words.contains(&"unsafe_code") && line.contains("allow(");
        if !is_allow_attribute && !words.contains(&"unsafe") {
            continue;
        }
        if !may_use_unsafe(file) {
            findings.push(Finding::new(&file.path, line_index + 1, "unsafe outside agent/sys"));
            continue;
        }
        // The safety comment must be in the comment lines directly above.
        let lines_above = (0..line_index).rev().take_while(|index| code[*index].trim().is_empty());
        let has_safety_comment =
            lines_above.into_iter().any(|index| comments[index].contains("SAFETY:"));
        if !is_allow_attribute && !has_safety_comment {
            findings.push(Finding::new(
                &file.path,
                line_index + 1,
                "unsafe without // SAFETY: above it",
            ));
        }
    }
    findings
}

/// Finds a crate root without an `unsafe_code` lint attribute. It must be `forbid`, except in
/// [`UNSAFE_CRATES`].
fn find_missing_unsafe_lint(file: &File) -> Vec<Finding> {
    let is_root = file.path.ends_with("src/lib.rs") || file.path.ends_with("src/main.rs");
    let attribute = if may_use_unsafe(file) { "(unsafe_code)]" } else { "#![forbid(unsafe_code)]" };
    let has_attribute =
        || split_source(&file.text).code.iter().any(|line| line.ends_with(attribute));
    if !is_root || has_attribute() {
        return Vec::new();
    }
    vec![Finding::new(&file.path, 1, format!("{attribute} is missing"))]
}

/// Finds a source file that does not begin with a module doc. A file whose name ends in `tests.rs`
/// is exempt, because its parent's doc covers it.
fn find_missing_module_doc(file: &File) -> Vec<Finding> {
    if file.text.starts_with("//! ") || file.name().ends_with("tests.rs") {
        return Vec::new();
    }
    vec![Finding::new(&file.path, 1, "the module doc must come first")]
}

/// Runs a check on every Rust source file.
fn check_all_sources(check: impl Fn(&File) -> Vec<Finding>) -> Vec<Finding> {
    repo::rust_files().flat_map(check).collect()
}

#[test]
fn no_source_contains_banned_code() {
    repo::assert_no_findings("Remove these:", &check_all_sources(find_banned_code));
}

#[test]
fn no_test_returns_early() {
    let remedy = "Assert the prerequisite, or mark the test #[ignore = \"needs ...\"]:";
    repo::assert_no_findings(remedy, &check_all_sources(find_early_returns));
}

#[test]
fn tests_that_need_root_say_so() {
    let remedy = "Use both #[yard_test::needs(\"root\")] and the suffix _as_root, or neither:";
    repo::assert_no_findings(remedy, &check_all_sources(find_mislabeled_root_tests));
}

#[test]
fn should_panic_tests_name_their_message() {
    repo::assert_no_findings(
        "Say which panic is expected:",
        &check_all_sources(find_should_panic_without_message),
    );
}

#[test]
fn todo_comments_have_an_owner() {
    repo::assert_no_findings(
        "Finish these, or name who will:",
        &check_all_sources(find_markers_without_owner),
    );
}

#[test]
fn every_source_has_a_module_doc() {
    let remedy = "Begin with purpose and invariants of the module, as `//!` lines:";
    repo::assert_no_findings(remedy, &check_all_sources(find_missing_module_doc));
}

#[test]
fn unsafe_is_confined_and_has_safety_comments() {
    let remedy = "Do without unsafe, or move it to agent/sys:";
    repo::assert_no_findings(remedy, &check_all_sources(find_unjustified_unsafe));
}

#[test]
fn every_crate_root_sets_the_unsafe_code_lint() {
    let remedy = "Add this line below the module doc of the crate's root:";
    repo::assert_no_findings(remedy, &check_all_sources(find_missing_unsafe_lint));
}

/// Runs each rule on bad input, to prove that it reports a finding.
#[cfg(test)]
mod the_rules_can_fail {
    use super::*;

    /// Runs a check on one file, and returns its findings as text.
    fn run_check(check: fn(&File) -> Vec<Finding>, path: &str, text: &str) -> Vec<String> {
        check(&File::new(path, text)).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn banned_code_is_reported() {
        for (banned, _) in BANNED_CODE {
            let findings =
                run_check(find_banned_code, "a.rs", &format!("fn a() {{\n    {banned}\n}}\n"));
            assert_eq!(findings.len(), 1, "{banned}");
            assert!(findings[0].starts_with("a.rs:2: "), "{findings:?}");
            let only_mentioned = format!("// no {banned} here\nlet a = \"{banned}\";\n");
            assert!(run_check(find_banned_code, "a.rs", &only_mentioned).is_empty(), "{banned}");
        }
    }

    #[test]
    fn early_returns_are_reported() {
        let body = "fn a() {\n    let Some(b) = c() else { return };\n}\n";
        assert_eq!(
            run_check(find_early_returns, "a.rs", &format!("#[test]\n{body}{body}")).len(),
            1
        );
    }

    #[test]
    fn mislabeled_root_tests_are_reported() {
        let needs_root = "#[yard_test::needs(\"root and strace\")]\n";
        for (attribute, name, count) in
            [(needs_root, "a_as_root", 0), (needs_root, "a", 1), ("", "a_as_root", 1), ("", "a", 0)]
        {
            let source = format!("{attribute}#[tokio::test]\nasync fn {name}() {{}}\n");
            assert_eq!(run_check(find_mislabeled_root_tests, "a.rs", &source).len(), count);
        }
    }

    #[test]
    fn should_panic_without_a_message_is_reported() {
        assert_eq!(
            run_check(find_should_panic_without_message, "a.rs", "#[should_panic]\nfn a() {}\n")
                .len(),
            1
        );
        let multi_line = "#[should_panic(\n    expected = \"Gang\"\n)]\nfn a() {}\n";
        assert!(run_check(find_should_panic_without_message, "a.rs", multi_line).is_empty());
    }

    #[test]
    fn markers_without_an_owner_are_reported() {
        let source = "// TODO: later\n// TODO(ann): soon\nlet a = \"TODO\"; // mktemp XXXXXX\n";
        assert_eq!(run_check(find_markers_without_owner, "a.rs", source).len(), 1);
    }

    #[test]
    fn missing_module_docs_are_reported() {
        assert_eq!(run_check(find_missing_module_doc, "a.rs", "use b;\n//! Late.\n").len(), 1);
        assert!(run_check(find_missing_module_doc, "a.rs", "//! Does a.\n").is_empty());
        assert!(run_check(find_missing_module_doc, "a/tests.rs", "use super::*;\n").is_empty());
    }

    #[test]
    fn unjustified_unsafe_is_reported() {
        let uncommented = "fn a() {\n    unsafe { b() }\n}\n";
        assert_eq!(run_check(find_unjustified_unsafe, "core/src/a.rs", uncommented).len(), 1);
        assert_eq!(run_check(find_unjustified_unsafe, "agent/sys/src/a.rs", uncommented).len(), 1);
        let commented = "// SAFETY: b has no preconditions.\n// Really.\nunsafe { b() }\n";
        assert!(run_check(find_unjustified_unsafe, "agent/sys/src/a.rs", commented).is_empty());
        assert_eq!(run_check(find_unjustified_unsafe, "core/src/a.rs", commented).len(), 1);
        assert_eq!(
            run_check(find_unjustified_unsafe, "core/src/a.rs", "#![allow(unsafe_code)]\n").len(),
            1
        );
        assert!(
            run_check(find_unjustified_unsafe, "core/src/a.rs", "#![forbid(unsafe_code)]\n")
                .is_empty()
        );
    }

    #[test]
    fn crate_root_without_the_unsafe_lint_is_reported() {
        assert_eq!(run_check(find_missing_unsafe_lint, "x/src/lib.rs", "pub mod a;\n").len(), 1);
        let deny_only = "#![deny(unsafe_code)]\n";
        assert_eq!(run_check(find_missing_unsafe_lint, "x/src/lib.rs", deny_only).len(), 1);
        assert!(run_check(find_missing_unsafe_lint, "agent/sys/src/lib.rs", deny_only).is_empty());
        assert!(run_check(find_missing_unsafe_lint, "x/src/other.rs", "").is_empty());
    }
}
