//! Warnings at submission about a job that the cluster's current nodes could never run.

use super::constraint::{self, CapabilityCause, MissingCapability};
use yard_proto::v1;
use yard_proto::v1::constraint::What;

const ADD_NODES: &str = "request fewer resources or nodes, or add nodes";

/// The warning for a group that too few nodes match. `largest` has the most CPUs, memory and disk
/// of the nodes that the job may use. `missing` names a node that would otherwise match.
pub fn too_few_nodes(
    group: &v1::GroupNumbers,
    largest: Option<v1::ResourceAmounts>,
    missing: Option<&MissingCapability<'_>>,
) -> v1::Warning {
    let fix = missing.map(|missing| {
        let why = match missing.cause {
            CapabilityCause::Prerequisite(why) | CapabilityCause::Volume(why) => why.into(),
            CapabilityCause::UnknownToAgent(version) => {
                format!("its agent ({version}) does not offer that")
            }
        };
        let node = missing.nodes.join(", ");
        let name = missing.name;
        format!("node {node} is large enough, but lacks {name}: {why}")
    });
    v1::Warning {
        field: if group.name == "main" { String::new() } else { format!("roles.{}", group.name) },
        message: shortage(group, largest),
        fix: fix.unwrap_or_else(|| format!("{ADD_NODES}; `yard why` shows the details")),
    }
}

/// The warning of a dry run, from the scheduler's explanation. `missing` is the text about missing
/// capabilities, if there are any.
pub fn from_explanation(explanation: &v1::Explanation, missing: Option<String>) -> v1::Warning {
    let changes: Vec<&str> = explanation.changes.iter().map(|one| one.text.as_str()).collect();
    let fix = match changes.is_empty() {
        true if missing.is_some() => "upgrade the agents, or install what the nodes lack".into(),
        true => ADD_NODES.into(),
        false => changes.join("; or "),
    };
    let first = explanation.constraints.first().map(|first| {
        let short = match &first.what {
            Some(What::Nodes(list)) => list.groups.iter().find(|group| group.ever < group.wanted),
            _ => None,
        };
        short.map_or_else(|| first.text.replace('\n', "; "), |group| shortage(group, None))
    });
    v1::Warning { field: String::new(), message: missing.or(first).unwrap_or_default(), fix }
}

/// The request of a group, and what the cluster has instead.
fn shortage(group: &v1::GroupNumbers, largest: Option<v1::ResourceAmounts>) -> String {
    let wanted = group.amounts.unwrap_or_default();
    let exceeded = largest.and_then(|has| {
        (wanted.cpu_milli > has.cpu_milli)
            .then(|| constraint::cpus(has.cpu_milli))
            .or((wanted.memory_bytes > has.memory_bytes)
                .then(|| constraint::memory(has.memory_bytes)))
            .or((wanted.disk_bytes > has.disk_bytes).then(|| constraint::disk(has.disk_bytes)))
    });
    let found = match (group.ever, exceeded) {
        _ if group.nodes == 0 => "the cluster has no nodes".into(),
        _ if group.lacks_gpus => "no node has a GPU".into(),
        (0, Some(has)) => format!("the largest node has {has}"),
        (0, None) if group.unfit.is_empty() => "no node matches".into(),
        (0, None) => format!("no node matches ({})", constraint::unfit(group)),
        (count, _) => format!("only {} could ever run it", constraint::nodes(count)),
    };
    let who = if group.name == "main" { "it".into() } else { format!("role {}", group.name) };
    format!("the job will stay queued: {who} needs {}, and {found}", constraint::request(group))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpus(cpu_milli: u64) -> v1::ResourceAmounts {
        v1::ResourceAmounts { cpu_milli, memory_bytes: 0, disk_bytes: 0 }
    }

    fn group(cpu_milli: u64) -> v1::GroupNumbers {
        let amounts = Some(cpus(cpu_milli));
        v1::GroupNumbers { name: "main".into(), wanted: 1, amounts, nodes: 2, ..Default::default() }
    }

    #[test]
    fn a_request_is_compared_with_the_cluster() {
        assert_eq!(
            too_few_nodes(&group(1_000_000), Some(cpus(2_000)), None).message,
            "the job will stay queued: it needs 1 node with 1000 CPUs, and the largest node has \
             2 CPUs"
        );
        let gang = v1::GroupNumbers { wanted: 3, ever: 2, ..group(1_000) };
        let message = too_few_nodes(&gang, Some(cpus(2_000)), None).message;
        assert!(message.ends_with("3 nodes with 1 CPU each, and only 2 nodes could ever run it"));
    }

    #[test]
    fn a_dry_run_without_gpus_shows_no_placeholders_and_no_enum_names() {
        let unfit = vec![v1::UnfitCount { why: v1::Unfit::GpuKind.into(), nodes: 2 }];
        let groups =
            vec![v1::GroupNumbers { gpu_parts: 80_000, lacks_gpus: true, unfit, ..group(1) }];
        let what = Some(What::Nodes(v1::GroupNumbersList { groups }));
        let constraints = vec![v1::Constraint { what, text: String::new() }];
        let explanation = v1::Explanation { constraints, ..Default::default() };
        assert_eq!(
            from_explanation(&explanation, None).message,
            "the job will stay queued: it needs 1 node with 8 GPUs, and no node has a GPU"
        );
    }
}
