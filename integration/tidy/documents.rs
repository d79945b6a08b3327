//! Rules for Markdown pages: links resolve, quoted paths exist, ADRs are numbered and complete, and
//! every invariant names the check that enforces it.

use crate::repo::{self, File, Finding};

const ADR_DIR: &str = "docs/adr/";
const ADR_SECTIONS: [&str; 3] = ["## Context", "## Decision", "## Consequences"];

/// The lines of a page outside fenced code blocks, with their numbers from 1.
pub(crate) fn prose_lines(page: &File) -> Vec<(usize, &str)> {
    let mut is_in_code_block = false;
    let mut lines = Vec::new();
    for (line_index, line) in page.text.lines().enumerate() {
        if line.trim_start().starts_with("```") {
            is_in_code_block = !is_in_code_block;
        } else if !is_in_code_block {
            lines.push((line_index + 1, line));
        }
    }
    lines
}

/// Converts a link target, which is relative to its page, to a path from the repository's root.
fn resolve_link(page_path: &str, target: &str) -> String {
    let directory = page_path.rsplit_once('/').map_or("", |(directory, _)| directory);
    let mut parts: Vec<&str> = directory.split('/').filter(|part| !part.is_empty()).collect();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    parts.join("/")
}

/// Whether a page has a heading with this anchor, as GitHub derives it.
fn has_anchor(page: &File, anchor: &str) -> bool {
    let mut headings = prose_lines(page).into_iter().filter(|(_, line)| line.starts_with('#'));
    headings.any(|(_, line)| {
        let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).eq(anchor.chars())
    })
}

/// Finds links to a heading that does not exist.
fn dead_anchors<'a>(page: &'a File, find_page: impl Fn(&str) -> Option<&'a File>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (line_number, text) in prose_lines(page) {
        let targets = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for (path, anchor) in targets.filter_map(|target| target.split_once('#')) {
            let linked_page = if path.is_empty() {
                Some(page)
            } else {
                find_page(&resolve_link(&page.path, path))
            };
            if let Some(linked_page) =
                linked_page.filter(|linked_page| !has_anchor(linked_page, anchor))
            {
                let message = format!("{} has no heading #{anchor}", linked_page.path);
                findings.push(Finding::new(&page.path, line_number, message));
            }
        }
    }
    findings
}

/// Finds relative links to a file that does not exist.
fn dead_links(page: &File, exists: impl Fn(&str) -> bool) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (line_number, text) in prose_lines(page) {
        for rest in text.split("](").skip(1) {
            let target = rest.split(')').next().unwrap_or(rest);
            let path = target.split('#').next().unwrap_or(target);
            let is_external = target.contains("://") || target.starts_with("mailto:");
            if !is_external && !path.is_empty() && !exists(&resolve_link(&page.path, path)) {
                let message = format!("the link to {target} leads nowhere");
                findings.push(Finding::new(&page.path, line_number, message));
            }
        }
    }
    findings
}

/// Finds paths in backticks that start with one of `top_level_dirs` and do not exist. Patterns,
/// such as those with `*` or `<...>`, are skipped.
fn dead_paths(
    page: &File,
    top_level_dirs: &[String],
    exists: impl Fn(&str) -> bool,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (line_number, text) in prose_lines(page) {
        for quoted in text.split('`').skip(1).step_by(2) {
            let path = quoted.trim_end_matches('/');
            let is_pattern = quoted.contains(['*', '<', ' ', '{']);
            let is_repository_path = path.split_once('/').is_some_and(|(first_dir, _)| {
                top_level_dirs.iter().any(|top_dir| top_dir == first_dir)
            });
            if is_repository_path && !is_pattern && !exists(path) {
                findings.push(Finding::new(
                    &page.path,
                    line_number,
                    format!("`{quoted}` does not exist"),
                ));
            }
        }
    }
    findings
}

/// Finds ADRs that break the numbering, lack a section, or are missing from the index.
fn adr_problems(pages: &[&File]) -> Vec<Finding> {
    let index_page = pages.iter().find(|page| page.name() == "README.md");
    let mut findings = Vec::new();
    let adrs = pages.iter().filter(|page| page.name() != "README.md");
    for (position, page) in adrs.enumerate() {
        let mut report = |message: String| findings.push(Finding::new(&page.path, 1, message));
        let number = format!("{:04}", position + 1);
        if !page.name().starts_with(&format!("{number}-")) {
            report(format!("the next decision is number {number}"));
        }
        if !page.text.starts_with(&format!("# {number}: ")) {
            report(format!("the first line must start with `# {number}: `"));
        }
        let headings: Vec<&str> =
            page.text.lines().filter(|line| line.starts_with("## ")).collect();
        if headings != ADR_SECTIONS {
            report(format!("the sections must be {ADR_SECTIONS:?}, not {headings:?}"));
        }
        if index_page
            .is_none_or(|index_page| !index_page.text.contains(&format!("({})", page.name())))
        {
            report(format!("{ADR_DIR}README.md has no link to it"));
        }
    }
    findings
}

/// Finds invariants that do not name the test or lint that enforces them.
fn unenforced_invariants(page: &File) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut start_index = 0;
    // Check one paragraph or list item at a time. It ends at an empty line or at the next item.
    let lines: Vec<(usize, &str)> = prose_lines(page);
    while start_index < lines.len() {
        let starts_item = |line: &str| line.starts_with(|c: char| c.is_ascii_digit() || c == '-');
        let later_lines = lines[start_index + 1..].iter();
        let paragraph_len =
            1 + later_lines.take_while(|(_, line)| !line.is_empty() && !starts_item(line)).count();
        let paragraph: Vec<&str> =
            lines[start_index..start_index + paragraph_len].iter().map(|(_, line)| *line).collect();
        let paragraph = paragraph.join(" ");
        if paragraph.contains("**Invariant") && !paragraph.contains("Kept by") {
            let (line_number, _) = lines[start_index];
            let message = "the invariant does not say `Kept by ...`";
            findings.push(Finding::new(&page.path, line_number, message));
        }
        start_index += paragraph_len;
    }
    findings
}

/// All Markdown files of the repository.
fn pages() -> impl Iterator<Item = &'static File> {
    repo::files().iter().filter(|file| file.has_extension("md"))
}

/// Whether the working tree has a file or directory at this path.
fn exists(path: &str) -> bool {
    repo::root().join(path).exists()
}

#[test]
fn all_links_resolve() {
    let mut findings: Vec<Finding> = pages().flat_map(|page| dead_links(page, exists)).collect();
    findings.extend(pages().flat_map(|page| dead_anchors(page, repo::find_file)));
    repo::assert_no_findings("Fix these links:", &findings);
}

#[test]
fn paths_in_prose_exist() {
    let top_dir_of =
        |file: &File| file.path.split_once('/').map(|(first_dir, _)| first_dir.to_string());
    let top_level_dirs: Vec<String> = repo::files().iter().filter_map(top_dir_of).collect();
    // ADRs are exempt: they describe the code at the time when they were written.
    let current_pages = pages().filter(|page| !page.path.starts_with(ADR_DIR));
    let findings: Vec<Finding> =
        current_pages.flat_map(|page| dead_paths(page, &top_level_dirs, exists)).collect();
    repo::assert_no_findings(
        "Fix these paths, or describe a planned file without quoting its path:",
        &findings,
    );
}

#[test]
fn adrs_are_numbered_and_complete() {
    let adrs: Vec<&File> = pages().filter(|page| page.path.starts_with(ADR_DIR)).collect();
    assert!(adrs.len() > 1, "{ADR_DIR} is empty");
    repo::assert_no_findings("Fix these decisions:", &adr_problems(&adrs));
}

#[test]
fn every_invariant_names_its_check() {
    let page = repo::required_file("ARCHITECTURE.md");
    assert!(page.text.matches("**Invariant").count() >= 11, "ARCHITECTURE.md has lost its rules");
    repo::assert_no_findings(
        "Name the test or lint that keeps the rule:",
        &unenforced_invariants(page),
    );
}

/// Tests that each rule reports bad input.
#[cfg(test)]
mod the_rules_can_fail {
    use super::*;

    #[test]
    fn dead_links_are_reported() {
        let text = "[a](../b.md#part) [c](https://c) [d](#d) [e](e.md)\n```\n[f](f.md)\n```\n";
        let page = File::new("docs/errors/a.md", text);
        let findings = dead_links(&page, |path| path == "docs/b.md");
        let findings: Vec<String> = findings.iter().map(ToString::to_string).collect();
        assert_eq!(findings, ["docs/errors/a.md:1: the link to e.md leads nowhere"]);
    }

    #[test]
    fn dead_anchors_are_reported() {
        let page = File::new("a.md", "## Use `yard run`\n[a](#use-yard-run) [b](a.md#gone)\n");
        let findings = dead_anchors(&page, |_| Some(&page));
        assert_eq!(findings, [Finding::new("a.md", 2, "a.md has no heading #gone")]);
    }

    #[test]
    fn dead_paths_are_reported() {
        let text = "`core/src/lib.rs`, `core/src/*.rs`, `core/gone.rs`, `etc/x`, `a/b`\n";
        let page = File::new("README.md", text);
        let findings = dead_paths(&page, &["core".to_string()], |path| path == "core/src/lib.rs");
        let findings: Vec<String> = findings.iter().map(ToString::to_string).collect();
        assert_eq!(findings, ["README.md:1: `core/gone.rs` does not exist"]);
    }

    #[test]
    fn misnumbered_or_incomplete_adrs_are_reported() {
        let index = File::new("docs/adr/README.md", "(0001-a.md) (0003-b.md)");
        let body = "\n## Context\n## Decision\n## Consequences\n";
        let first = File::new("docs/adr/0001-a.md", &format!("# 0001: A\n{body}"));
        let third = File::new("docs/adr/0003-b.md", &format!("# 0003: B\n{body}"));
        let without_sections = File::new("docs/adr/0002-c.md", "# 0002: C\n");
        assert!(adr_problems(&[&index, &first]).is_empty());
        assert_eq!(adr_problems(&[&index, &first, &third]).len(), 2, "a gap: name and title");
        assert_eq!(
            adr_problems(&[&index, &first, &without_sections]).len(),
            2,
            "no sections, no link"
        );
    }

    #[test]
    fn unenforced_invariants_are_reported() {
        let text = "1. **Invariant 1.** a\n   Kept by b.\n2. **Invariant 2.** c\n\nKept by luck.\n";
        let findings = unenforced_invariants(&File::new("ARCHITECTURE.md", text));
        assert_eq!(findings.len(), 1);
        assert!(findings[0].to_string().starts_with("ARCHITECTURE.md:3: "));
    }
}
