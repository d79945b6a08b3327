//! The results of single checks, and their merge into one report.

use std::collections::BTreeMap;
use yard_present::json::{CheckProblem, PassedCheck, Readiness};
use yard_present::view::readiness::{JOBS_CHECK, POOLS_CHECK, is_ready, summary};
use yard_proto::v1;

/// The checks, in the order of the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Check {
    Jobs,
    Accounts,
    Code,
    Python,
    Checkpoints,
    Network,
    Bucket,
    Pools,
}

/// The result of one check, usually on one node.
#[derive(Clone, Debug)]
#[must_use]
pub(super) struct Outcome {
    check: Check,
    verdict: Verdict,
    node: Option<String>,
    pools: Box<[String]>,
    /// Outcomes with the same problem and fix are reported together.
    problem: String,
    /// Text that differs between nodes, such as logs. Only that of the first node is reported.
    details: String,
    fix: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Passed,
    Failed,
    Untested,
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::Jobs => JOBS_CHECK,
            Check::Accounts => "accounts",
            Check::Code => "code",
            Check::Python => "python",
            Check::Checkpoints => "checkpoints",
            Check::Network => "network",
            Check::Bucket => "bucket",
            Check::Pools => POOLS_CHECK,
        }
    }
}

impl Outcome {
    pub(super) fn passed(check: Check) -> Outcome {
        Outcome { verdict: Verdict::Passed, ..Outcome::failed(check, "", "") }
    }

    pub(super) fn failed(
        check: Check,
        problem: impl Into<String>,
        fix: impl Into<String>,
    ) -> Outcome {
        let (problem, fix) = (problem.into(), fix.into());
        Outcome {
            check,
            verdict: Verdict::Failed,
            node: None,
            pools: Box::default(),
            problem,
            details: "".into(),
            fix,
        }
    }

    pub(super) fn untested(
        check: Check,
        problem: impl Into<String>,
        fix: impl Into<String>,
    ) -> Outcome {
        Outcome { verdict: Verdict::Untested, ..Outcome::failed(check, problem, fix) }
    }

    pub(super) fn on(self, node: &v1::Node) -> Outcome {
        Outcome { node: Some(node.name.clone()), ..self }
    }

    pub(super) fn for_pools(self, pools: Vec<String>) -> Outcome {
        Outcome { pools: pools.into(), ..self }
    }

    pub(super) fn with_details(self, details: impl Into<String>) -> Outcome {
        Outcome { details: details.into(), ..self }
    }

    pub(super) fn with_fix(self, fix: impl Into<String>) -> Outcome {
        Outcome { fix: fix.into(), ..self }
    }

    pub(super) fn is_failure(&self) -> bool {
        self.verdict == Verdict::Failed
    }
}

/// Builds the report for a cluster with `node_count` nodes.
pub(super) fn merge(mut outcomes: Vec<Outcome>, node_count: usize) -> Readiness {
    outcomes.sort_by(|left, right| left.node.cmp(&right.node));
    let mut groups = BTreeMap::<_, Vec<&Outcome>>::new();
    for outcome in &outcomes {
        let key = (outcome.check, outcome.verdict, &outcome.problem, &outcome.fix);
        groups.entry(key).or_default().push(outcome);
    }
    let mut readiness = Readiness { node_count: node_count as u32, ..Readiness::default() };
    for ((check, verdict, problem, fix), group) in groups {
        let check = check.name().to_string();
        let nodes: Vec<String> = group.iter().filter_map(|outcome| outcome.node.clone()).collect();
        let problem = match (group[0].details.trim(), nodes.as_slice()) {
            ("", _) => problem.clone(),
            (details, [first_node, _, ..]) => format!("{problem}; on {first_node}: {details}"),
            (details, _) => format!("{problem}: {details}"),
        };
        let (fix, pools) = (fix.clone(), group[0].pools.to_vec());
        match verdict {
            Verdict::Passed => {
                readiness.passed.push(PassedCheck { check, node_count: nodes.len() as u32 });
            }
            Verdict::Failed => {
                readiness.failed.push(CheckProblem { check, nodes, pools, problem, fix })
            }
            Verdict::Untested => {
                readiness.untested.push(CheckProblem { check, nodes, pools, problem, fix });
            }
        }
    }
    Readiness { ready: is_ready(&readiness), summary: summary(&readiness), ..readiness }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str) -> v1::Node {
        v1::Node { name: name.into(), ..v1::Node::default() }
    }

    #[test]
    fn only_a_cluster_without_failed_or_untested_checks_is_ready() {
        let mut outcomes = vec![Outcome::passed(Check::Jobs).on(&node("n1"))];
        assert_eq!(merge(outcomes.clone(), 1).summary, "the cluster is ready");
        assert_eq!(
            merge(outcomes.clone(), 9).summary,
            "the cluster is ready; test jobs passed on a sample of 1 of 9 nodes"
        );
        outcomes.push(Outcome::untested(Check::Jobs, "drained", "").on(&node("n2")));
        let readiness = merge(outcomes.clone(), 2);
        assert!(!readiness.ready);
        assert_eq!(readiness.summary, "no check has failed; not tested: jobs (n2)");
        outcomes.push(Outcome::failed(Check::Bucket, "denied", ""));
        assert_eq!(
            merge(outcomes, 2).summary,
            "the cluster is not ready; failed: bucket; not tested: jobs (n2)"
        );
    }

    #[test]
    fn nodes_with_the_same_problem_are_reported_together() {
        let failure =
            |name| Outcome::failed(Check::Code, "no", "").with_details(name).on(&node(name));
        let readiness = merge(vec![failure("n2"), failure("n1")], 2);
        let [CheckProblem { nodes, problem, .. }] = &readiness.failed[..] else { panic!() };
        assert_eq!((nodes.join(" ").as_str(), problem.as_str()), ("n1 n2", "no; on n1: n1"));
    }
}
