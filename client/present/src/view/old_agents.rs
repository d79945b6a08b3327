//! The problems (*findings*) that `yard doctor` reports about agents that are older than the
//! coordinators, and so lack some capabilities.

use super::doctor::{Finding, finding};
use crate::text;
use std::collections::BTreeMap;
use yard_common::capability::{KNOWN_CAPABILITIES, parse_version};
use yard_proto::v1;

/// The maximum number of nodes that one finding lists by name.
const NAMES_MAX: usize = 16;

/// One finding for each group of outdated agents that have the same version and lack the same
/// capabilities. An agent is outdated if it is older than `coordinator_version`. Patch releases add
/// no capabilities, so only the major and minor numbers are compared.
#[must_use]
pub fn findings(nodes: &[v1::Node], coordinator_version: &str) -> Vec<Finding> {
    let major_minor =
        |version: &str| parse_version(version).map(|[major, minor, _]| (major, minor));
    let coordinator_release = major_minor(coordinator_version);
    // The key is an agent version, and the descriptions of the capabilities that those agents lack.
    let mut node_names_by_group: BTreeMap<(&str, Vec<&str>), Vec<&str>> = BTreeMap::new();
    for node in nodes {
        let agent_release = major_minor(&node.agent_version);
        if agent_release.is_none() || agent_release >= coordinator_release {
            continue;
        }
        let is_reported =
            |name: &str| node.capabilities.iter().any(|capability| capability.name == name);
        let missing_capabilities = KNOWN_CAPABILITIES.iter().filter(|capability| {
            let first_release = major_minor(capability.since_version);
            agent_release < first_release
                && first_release <= coordinator_release
                && !is_reported(capability.name)
        });
        let missing_capabilities =
            missing_capabilities.map(|capability| capability.description).collect();
        node_names_by_group
            .entry((node.agent_version.as_str(), missing_capabilities))
            .or_default()
            .push(&node.name);
    }
    let to_finding = |((agent_version, missing_capabilities), names): (
        (&str, Vec<&str>),
        Vec<&str>,
    )| {
        let mut node_list = names[..names.len().min(NAMES_MAX)].join(", ");
        if names.len() > NAMES_MAX {
            node_list += &format!(" and {} more", names.len() - NAMES_MAX);
        }
        let count = text::count(names.len() as u64, "node");
        let mut problem = format!(
            "agent version {agent_version} is older than {coordinator_version}, on {count}: \
             {node_list}"
        );
        if !missing_capabilities.is_empty() {
            problem +=
                &format!(". That version does not support: {}", missing_capabilities.join("; "));
        }
        let fix = format!(
            "install yard {coordinator_version} on these nodes, and restart their agents; running \
             jobs are not interrupted. A managed pool replaces its idle machines instead: see \
             `yard pool show`"
        );
        finding(problem, fix)
    };
    node_names_by_group.into_iter().map(to_finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, version: &str) -> v1::Node {
        v1::Node { name: name.into(), agent_version: version.into(), ..v1::Node::default() }
    }

    #[test]
    fn old_agents_are_listed_with_their_missing_capabilities() {
        let versions = ["0.1.0", "0.2.0", "0.2.0", "0.3.0", "0.3.1", "0.10.0", ""];
        let nodes =
            (1..).zip(versions).map(|(number, version)| node(&format!("n{number}"), version));
        let version_findings = findings(&nodes.collect::<Vec<_>>(), "0.3.1");
        let [oldest_finding, second_oldest_finding] = &version_findings[..] else {
            panic!("{version_findings:?}")
        };
        assert!(
            oldest_finding.problem.contains("0.1.0 is older than 0.3.1, on 1 node: n1."),
            "{oldest_finding:?}"
        );
        assert!(oldest_finding.problem.contains("multi-node MPI"), "{oldest_finding:?}");
        assert!(
            second_oldest_finding.problem.contains("on 2 nodes: n2, n3."),
            "{second_oldest_finding:?}"
        );
        assert!(second_oldest_finding.problem.contains("conda"), "{second_oldest_finding:?}");
        assert!(
            !second_oldest_finding.problem.contains("MPI")
                && !second_oldest_finding.problem.contains("restore")
        );
    }

    #[test]
    fn long_node_list_is_truncated() {
        let version_findings = findings(&vec![node("n", "0.3.0"); NAMES_MAX + 2], "0.4.0");
        assert!(version_findings[0].problem.ends_with("n, n and 2 more"), "{version_findings:?}");
    }
}
