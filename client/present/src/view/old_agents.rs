//! The problems (*findings*) that `yard doctor` reports about agents that are older than the
//! coordinators.

use super::doctor::{Finding, finding};
use crate::text;
use std::collections::BTreeMap;
use yard_common::version::parse_version;
use yard_proto::v1;

/// The maximum number of nodes that one finding lists by name.
const NAMES_MAX: usize = 16;

/// One finding for each version of agents that is older than `coordinator_version`. Only the major
/// and minor numbers are compared.
#[must_use]
pub fn findings(nodes: &[v1::Node], coordinator_version: &str) -> Vec<Finding> {
    let major_minor =
        |version: &str| parse_version(version).map(|[major, minor, _]| (major, minor));
    let coordinator_release = major_minor(coordinator_version);
    let mut node_names_by_version: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for node in nodes {
        let agent_release = major_minor(&node.agent_version);
        if agent_release.is_some() && agent_release < coordinator_release {
            node_names_by_version.entry(&node.agent_version).or_default().push(&node.name);
        }
    }
    let to_finding = |(agent_version, names): (&str, Vec<&str>)| {
        let mut node_list = names[..names.len().min(NAMES_MAX)].join(", ");
        if names.len() > NAMES_MAX {
            node_list += &format!(" and {} more", names.len() - NAMES_MAX);
        }
        let count = text::count(names.len() as u64, "node");
        let problem = format!(
            "agent version {agent_version} is older than {coordinator_version}, on {count}: \
             {node_list}"
        );
        let fix = format!(
            "install yard {coordinator_version} on these nodes, and restart their agents; running \
             jobs are not interrupted. A managed pool replaces its idle machines instead: see \
             `yard pool show`"
        );
        finding(problem, fix)
    };
    node_names_by_version.into_iter().map(to_finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, version: &str) -> v1::Node {
        v1::Node { name: name.into(), agent_version: version.into(), ..v1::Node::default() }
    }

    #[test]
    fn old_agents_are_listed_by_version() {
        let versions = ["0.1.0", "0.2.0", "0.2.0", "0.3.0", "0.3.1", "0.10.0", ""];
        let nodes =
            (1..).zip(versions).map(|(number, version)| node(&format!("n{number}"), version));
        let version_findings = findings(&nodes.collect::<Vec<_>>(), "0.3.1");
        assert_eq!(
            Vec::from_iter(version_findings.iter().map(|finding| &finding.problem)),
            [
                "agent version 0.1.0 is older than 0.3.1, on 1 node: n1",
                "agent version 0.2.0 is older than 0.3.1, on 2 nodes: n2, n3"
            ]
        );
    }

    #[test]
    fn long_node_list_is_truncated() {
        let version_findings = findings(&vec![node("n", "0.3.0"); NAMES_MAX + 2], "0.4.0");
        assert!(version_findings[0].problem.ends_with("n, n and 2 more"), "{version_findings:?}");
    }
}
