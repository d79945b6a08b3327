//! Rules that keep lists complete: each error code has a page and is used, and a module's
//! documentation lists its submodules.

use crate::lexer::split_source;
use crate::repo::{self, File, Finding};
use std::collections::BTreeSet;
use yard_common::ErrorCode;

const ERROR_CODES_FILE: &str = "common/src/code.rs";
const ERROR_PAGES_DIR: &str = "docs/errors/";
/// The modules whose documentation must name each of their direct submodules.
const MODULES_WITH_OVERVIEW: [&str; 10] = [
    "common/src/lib.rs",
    "core/src/lib.rs",
    "coordinator/src/lib.rs",
    "agent/src/lib.rs",
    "agent/base/src/lib.rs",
    "agent/data/src/lib.rs",
    "agent/shim/src/lib.rs",
    "client/present/src/lib.rs",
    "runtime/src/lib.rs",
    "sim/src/invariants/mod.rs",
];

/// Finds the problems of an error code's page: it is missing, or its title or sections are wrong.
fn page_problems(code: ErrorCode, pages: &[File]) -> Vec<Finding> {
    let path = format!("{ERROR_PAGES_DIR}{code}.md");
    let Some(page) = pages.iter().find(|page| page.path == path) else {
        return vec![Finding::new(&path, 1, format!("there is no page for {code}"))];
    };
    let mut findings = Vec::new();
    let title = format!("# {code}: {}", code.title());
    if page.text.lines().next() != Some(title.as_str()) {
        findings.push(Finding::new(&path, 1, format!("the first line must be `{title}`")));
    }
    let headings: Vec<&str> = page.text.lines().filter(|line| line.starts_with("## ")).collect();
    if headings != ["## Cause", "## Remedy"] {
        let message = format!("the sections must be Cause and Remedy, not {headings:?}");
        findings.push(Finding::new(&path, 1, message));
    }
    for section in page.text.split("\n## ").skip(1) {
        let (heading, body) = section.split_once('\n').unwrap_or((section, ""));
        if body.trim().is_empty() {
            findings.push(Finding::new(&path, 1, format!("{heading} says nothing")));
        }
    }
    findings
}

/// Finds the error codes that no source file uses.
fn unused_codes(codes: &[ErrorCode], sources: &[File]) -> Vec<Finding> {
    let other_files = sources.iter().filter(|source| source.path != ERROR_CODES_FILE);
    let texts: Vec<String> =
        other_files.map(|source| split_source(&source.text).code.join("\n")).collect();
    let is_used = |variant: &str| {
        let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
        let ends_word = |rest: &str| !rest.starts_with(is_word_char);
        texts.iter().any(|text| text.split(variant).skip(1).any(ends_word))
    };
    let unused = codes.iter().filter(|code| !is_used(&format!("ErrorCode::{code:?}")));
    unused
        .map(|code| Finding::new(ERROR_CODES_FILE, 1, format!("{code} ({code:?}) is never used")))
        .collect()
}

/// Finds the pages of codes that do not exist, and the pages that the index does not link to.
fn stray_pages(codes: &[ErrorCode], pages: &[File]) -> Vec<Finding> {
    let index_page = pages.iter().find(|page| page.name() == "README.md");
    let mut findings = Vec::new();
    for page in pages.iter().filter(|page| page.name() != "README.md") {
        let stem = page.name().trim_end_matches(".md");
        if !codes.iter().any(|code| code.to_string() == stem) {
            findings.push(Finding::new(
                &page.path,
                1,
                format!("{ERROR_CODES_FILE} has no code {stem}"),
            ));
        }
        if index_page.is_none_or(|index_page| !index_page.text.contains(&format!("({stem}.md)"))) {
            let message = format!("{ERROR_PAGES_DIR}README.md has no link to it");
            findings.push(Finding::new(&page.path, 1, message));
        }
    }
    findings
}

/// Finds the direct submodules that the documentation of `parent` does not name.
fn unlisted_submodules(parent: &File, sources: &[File]) -> Vec<Finding> {
    let doc_lines = parent.text.lines().take_while(|line| line.starts_with("//!"));
    let documentation = doc_lines.collect::<Vec<_>>().join("\n");
    let directory = parent.path.trim_end_matches(parent.name());
    let mut modules = BTreeSet::new();
    for source in sources.iter().filter(|source| source.path != parent.path) {
        // `retry.rs` and `retry/` are one module.
        let first_component =
            source.path.strip_prefix(directory).and_then(|path| path.split('/').next());
        modules.extend(first_component.map(|name| name.trim_end_matches(".rs")));
    }
    let is_named = |name: &str| {
        // The second form matches a link with a rustdoc prefix, such as `mod@env`.
        documentation.contains(&format!("`{name}`")) || documentation.contains(&format!("@{name}`"))
    };
    let unlisted = modules.iter().filter(|name| !is_named(name));
    let to_finding = |name| Finding::new(&parent.path, 1, format!("`{name}` is not in the list"));
    unlisted.map(to_finding).collect()
}

/// The pages of the error catalogue.
fn error_pages() -> Vec<File> {
    let is_error_page = |file: &&File| file.path.starts_with(ERROR_PAGES_DIR);
    repo::files().iter().filter(is_error_page).cloned().collect()
}

#[test]
fn every_error_code_has_its_page() {
    let pages = error_pages();
    let problems = |code: &ErrorCode| page_problems(*code, &pages);
    let findings: Vec<Finding> = ErrorCode::ALL.iter().flat_map(problems).collect();
    repo::assert_no_findings("Write the page as docs/errors/README.md says:", &findings);
}

#[test]
fn every_error_code_is_used() {
    let product_files = repo::rust_files().filter(|file| file.path.contains("/src/"));
    let sources: Vec<File> = product_files.cloned().collect();
    let remedy = "Return the code where it applies; its number must not be reassigned:";
    repo::assert_no_findings(remedy, &unused_codes(ErrorCode::ALL, &sources));
}

#[test]
fn every_error_page_has_its_code() {
    let remedy = "Delete the page, or add the code and the link:";
    repo::assert_no_findings(remedy, &stray_pages(ErrorCode::ALL, &error_pages()));
}

#[test]
fn module_documentation_lists_every_submodule() {
    let sources: Vec<File> = repo::rust_files().cloned().collect();
    let check_module = |path: &&str| unlisted_submodules(repo::required_file(path), &sources);
    let remedy = "Describe the submodule in the documentation of its parent:";
    repo::assert_no_findings(
        remedy,
        &MODULES_WITH_OVERVIEW.iter().flat_map(check_module).collect::<Vec<Finding>>(),
    );
}

#[cfg(test)]
mod the_rules_can_fail {
    use super::*;

    fn to_strings(findings: Vec<Finding>) -> Vec<String> {
        findings.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn bad_error_pages_are_reported() {
        let code = ErrorCode::NotFound;
        let good_page = format!("# {code}: {}\n\n## Cause\n\nx\n\n## Remedy\n\ny\n", code.title());
        let problem_count = |text: &str| {
            let page = File::new(&format!("{ERROR_PAGES_DIR}{code}.md"), text);
            page_problems(code, &[page]).len()
        };
        assert_eq!(problem_count(&good_page), 0);
        assert_eq!(problem_count(&good_page.replacen(": ", ": Not ", 1)), 1, "the title is wrong");
        assert_eq!(
            problem_count(&good_page.replace("## Remedy", "## Advice")),
            1,
            "a section is wrong"
        );
        assert_eq!(problem_count(&good_page.replace("\ny\n", "\n")), 1, "a section is empty");
        assert_eq!(page_problems(code, &[]).len(), 1, "the page is missing");
    }

    #[test]
    fn unused_codes_are_reported() {
        let codes = [ErrorCode::Stale, ErrorCode::StaleLeader];
        let source = File::new("a.rs", "// ErrorCode::Stale\nf(ErrorCode::StaleLeader)\n");
        let findings = to_strings(unused_codes(&codes, &[source]));
        assert_eq!(findings, ["common/src/code.rs:1: Y2009 (Stale) is never used"]);
    }

    #[test]
    fn stray_error_pages_are_reported() {
        let index = File::new("docs/errors/README.md", "[Y2001](Y2001.md)\n");
        let known_page = File::new("docs/errors/Y2001.md", "");
        let stray_page = File::new("docs/errors/Y9999.md", "");
        let codes = [ErrorCode::NotFound];
        assert!(stray_pages(&codes, &[index.clone(), known_page.clone()]).is_empty());
        assert_eq!(
            stray_pages(&codes, &[index, stray_page]).len(),
            2,
            "no code, and not in the index"
        );
        assert_eq!(stray_pages(&codes, &[known_page]).len(), 1, "no index");
    }

    #[test]
    fn unlisted_submodules_are_reported() {
        let parent =
            File::new("core/src/lib.rs", "//! `fit`, [`retry`], `a`\nmod plan; // `plan`\n");
        let empty_file = |path: &str| File::new(path, "");
        let listed_paths = ["core/src/fit.rs", "core/src/retry/tests.rs", "sim/src/x.rs"];
        assert!(unlisted_submodules(&parent, &listed_paths.map(empty_file)).is_empty());
        let new_paths = ["core/src/a/b.rs", "core/src/plan/c.rs", "core/src/fits.rs"];
        let findings = to_strings(unlisted_submodules(&parent, &new_paths.map(empty_file)));
        assert_eq!(
            findings,
            [
                "core/src/lib.rs:1: `fits` is not in the list",
                "core/src/lib.rs:1: `plan` is not in the list",
            ]
        );
    }
}
