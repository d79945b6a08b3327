//! The report of the readiness check, for `yard doctor --deep` and `yard deploy`.

use super::doctor::{self, Finding};
use crate::json::{self, CheckProblem, Readiness, to_value};
use crate::output::{Format, render_yaml};
use crate::text::{count, sanitize};
use std::collections::BTreeSet;

/// The check that a plain job succeeds. It is the only one whose failure fails a deployment.
pub const JOBS_CHECK: &str = "jobs";
/// The check that concerns managed pools as a whole.
#[doc(hidden)]
pub const POOLS_CHECK: &str = "pools";
/// The most names in a list. Further ones are only counted.
const NAMES_MAX: usize = 6;

/// A list such as "n1, n2" or "n1, n2, n3, n4, n5, n6 and 20 more".
pub fn name_list<S: AsRef<str>>(names: &[S]) -> String {
    let listed: Vec<&str> = names.iter().take(NAMES_MAX).map(AsRef::as_ref).collect();
    match names.len() - listed.len() {
        0 => listed.join(", "),
        other_count => format!("{} and {other_count} more", listed.join(", ")),
    }
}

/// Whether every check has run and passed. An empty managed pool is no obstacle: that is its normal
/// state, and the check creates no VM.
#[doc(hidden)]
pub fn is_ready(readiness: &Readiness) -> bool {
    readiness.failed.is_empty()
        && readiness.untested.iter().all(|problem| problem.check == POOLS_CHECK)
}

/// The last line of a report. It names everything that has failed or was not tested.
pub fn summary(readiness: &Readiness) -> String {
    let Readiness { failed, untested, passed, node_count, .. } = readiness;
    let mut parts = vec![match (failed.is_empty(), is_ready(readiness)) {
        (true, true) => "the cluster is ready".to_string(),
        (true, false) => "no check has failed".to_string(),
        (false, _) => format!("the cluster is not ready; failed: {}", list_checks(failed)),
    }];
    if !untested.is_empty() {
        parts.push(format!("not tested: {}", list_checks(untested)));
    }
    let passed_count: u32 =
        passed.iter().filter(|pass| pass.check == JOBS_CHECK).map(|pass| pass.node_count).sum();
    let problems = failed.iter().chain(untested).filter(|problem| problem.check == JOBS_CHECK);
    let named_count: usize = problems.map(|problem| problem.nodes.len()).sum();
    if passed_count > 0 && passed_count as usize + named_count < *node_count as usize {
        parts.push(format!("test jobs passed on a sample of {passed_count} of {node_count} nodes"));
    }
    parts.join("; ")
}

/// A problem with its check and its nodes, such as "python on n1, n2: python3 not found".
pub fn describe(problem: &CheckProblem) -> Finding {
    let CheckProblem { check, nodes, problem, fix, .. } = problem;
    let place = if nodes.is_empty() { String::new() } else { format!(" on {}", name_list(nodes)) };
    doctor::finding(sanitize(&format!("{check}{place}: {problem}")), sanitize(fix))
}

/// A line about the test jobs that remain, if there are any.
pub fn leftover_note(readiness: &Readiness) -> Option<String> {
    let ids: Vec<String> = readiness.leftover_job_ids.iter().map(u64::to_string).collect();
    let ids = ids.join(" ");
    (!ids.is_empty()).then(|| {
        format!(
            "cannot remove all test jobs; run: yard cancel {ids}; yard wait {ids}; yard rm {ids}"
        )
    })
}

/// Renders the report of `yard doctor --deep`. `other_findings` are those of `yard doctor`. The
/// failures of the check follow them in the list of findings.
pub fn render(other_findings: &[Finding], readiness: &Readiness, format: Format) -> String {
    let failures = readiness.failed.iter().map(describe);
    let findings: Vec<Finding> = other_findings.iter().cloned().chain(failures).collect();
    let list_with_readiness = || {
        let items: Vec<_> = findings.iter().map(json::Finding::from).collect();
        let mut list = to_value(json::List::new("Finding", items));
        list["readiness"] = to_value(readiness);
        list
    };
    match format {
        Format::Json => format!("{:#}\n", list_with_readiness()),
        Format::Yaml => render_yaml(&list_with_readiness()),
        Format::Jsonl | Format::Csv | Format::Name => doctor::render(&findings, format),
        Format::Table | Format::Wide => render_text(&findings, other_findings.len(), readiness),
    }
}

fn render_text(findings: &[Finding], other_count: usize, readiness: &Readiness) -> String {
    let mut text = String::new();
    for pass in &readiness.passed {
        let nodes = count(readiness.node_count.into(), "node");
        text += &format!("passed: {} on {} of {nodes}\n", pass.check, pass.node_count);
    }
    for Finding { problem, fix } in readiness.untested.iter().map(describe) {
        text += &format!("not tested: {problem}\n");
        if !fix.is_empty() {
            text += &format!("    fix: {fix}\n");
        }
    }
    text.extend(leftover_note(readiness).map(|note| format!("note: {note}\n")));
    if !findings.is_empty() {
        text += &format!("\n{}\n", doctor::render(findings, Format::Table));
    }
    if readiness.ready && other_count > 0 {
        let problems = count(other_count as u64, "other problem");
        return format!("{text}the test jobs have passed, but the cluster has {problems}\n");
    }
    format!("{text}{}\n", readiness.summary)
}

/// Each check once, with its nodes or pools: "python (n1, n2), bucket".
fn list_checks(problems: &[CheckProblem]) -> String {
    let mut seen_checks = BTreeSet::new();
    let checks = problems.iter().map(|problem| &problem.check);
    let describe_check = |check: &String| {
        let same_check = problems.iter().filter(|problem| problem.check == *check);
        let names = same_check.flat_map(|problem| problem.nodes.iter().chain(&problem.pools));
        match name_list(&Vec::from_iter(names.collect::<BTreeSet<_>>())) {
            names if names.is_empty() => check.clone(),
            names => format!("{check} ({names})"),
        }
    };
    let checks = checks.filter(|check| seen_checks.insert(*check)).map(describe_check);
    checks.collect::<Vec<_>>().join(", ")
}
