//! Warnings at submission about a job that the cluster's current nodes could never run.

use super::constraint::{self, CapabilityCause, MissingCapability};
use yard_proto::v1;
use yard_proto::v1::constraint::What;

/// Why an exclusive gang cannot use nodes that would each suit it.
pub const EXCLUSIVE_MODEL_RULE: &str = "the nodes of an exclusive job must all have the same GPU \
                                        model, or all have no GPUs, and too few nodes do";
const TOO_FEW_NODES_FIX: &str = "request fewer resources or nodes, or add nodes";
/// The name of the only group of a job that defines no roles.
const DEFAULT_GROUP_NAME: &str = "main";

/// The warning that too few nodes match a group (one role of a gang). `largest_amounts` has the
/// most CPUs, memory and disk of any node that the job may use. `missing_capability` is set if a
/// node is large enough, but lacks a capability.
pub fn too_few_nodes_warning(
    group: &v1::GroupNumbers,
    largest_amounts: Option<v1::ResourceAmounts>,
    missing_capability: Option<&MissingCapability<'_>>,
) -> v1::Warning {
    let fix = missing_capability.map(|missing| {
        let reason = match missing.cause {
            CapabilityCause::Prerequisite(reason) | CapabilityCause::Volume(reason) => {
                reason.into()
            }
            CapabilityCause::UnknownToAgent(version) => {
                format!("its agent ({version}) does not offer that")
            }
        };
        let node_names = missing.nodes.join(", ");
        let capability = missing.name;
        format!("node {node_names} is large enough, but lacks {capability}: {reason}")
    });
    v1::Warning {
        field: if group.name == DEFAULT_GROUP_NAME {
            String::new()
        } else {
            format!("roles.{}", group.name)
        },
        message: shortage_message(group, largest_amounts),
        fix: fix.unwrap_or_else(|| format!("{TOO_FEW_NODES_FIX}; `yard why` shows the details")),
    }
}

/// The warning of a dry run, from the scheduler's explanation. `missing_capabilities` describes the
/// capabilities that the nodes lack, if there are any.
pub fn warning_from_explanation(
    explanation: &v1::Explanation,
    missing_capabilities: Option<String>,
) -> v1::Warning {
    let changes: Vec<&str> =
        explanation.changes.iter().map(|change| change.text.as_str()).collect();
    let fix = if !changes.is_empty() {
        changes.join("; or ")
    } else if missing_capabilities.is_some() {
        "upgrade the agents, or install what the nodes lack".into()
    } else {
        TOO_FEW_NODES_FIX.into()
    };
    let first_constraint_text = explanation.constraints.first().map(|constraint| {
        let has_too_few_nodes = |group: &&v1::GroupNumbers| {
            let suitable_node_count = group.ever;
            let needed_node_count = group.wanted;
            suitable_node_count < needed_node_count
        };
        let unsatisfiable_group = match &constraint.what {
            Some(What::Nodes(list)) => list.groups.iter().find(has_too_few_nodes),
            _ => None,
        };
        unsatisfiable_group.map_or_else(
            || constraint.text.replace('\n', "; "),
            |group| shortage_message(group, None),
        )
    });
    let message = missing_capabilities.or(first_constraint_text).unwrap_or_default();
    v1::Warning { field: String::new(), message, fix }
}

/// A message that compares a group's request with the cluster's nodes.
fn shortage_message(
    group: &v1::GroupNumbers,
    largest_amounts: Option<v1::ResourceAmounts>,
) -> String {
    let requested = group.amounts.unwrap_or_default();
    // Find the first resource of which no node has enough, and format the most that any node has.
    let largest_node_amount = largest_amounts.and_then(|largest_amounts| {
        if requested.cpu_milli > largest_amounts.cpu_milli {
            Some(constraint::format_cpus(largest_amounts.cpu_milli))
        } else if requested.memory_bytes > largest_amounts.memory_bytes {
            Some(constraint::format_memory(largest_amounts.memory_bytes))
        } else if requested.disk_bytes > largest_amounts.disk_bytes {
            Some(constraint::format_disk(largest_amounts.disk_bytes))
        } else {
            None
        }
    });
    // `ever` counts the nodes that could run the group if they were empty.
    let suitable_node_count = group.ever;
    let cluster_node_count = group.nodes;
    let reason = match (suitable_node_count, largest_node_amount) {
        _ if cluster_node_count == 0 => "the cluster has no nodes".into(),
        _ if group.lacks_gpus => "no node has a GPU".into(),
        (0, Some(amount)) => format!("the largest node has {amount}"),
        (0, None) if group.unfit.is_empty() => "no node matches".into(),
        (0, None) => format!("no node matches ({})", constraint::describe_unfit_nodes(group)),
        (count, _) => format!("only {} could ever run it", constraint::format_nodes(count)),
    };
    let subject =
        if group.name == DEFAULT_GROUP_NAME { "it".into() } else { format!("role {}", group.name) };
    format!(
        "the job will stay queued: {subject} needs {}, and {reason}",
        constraint::describe_request(group)
    )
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
    fn warning_compares_the_request_with_the_largest_node_or_the_node_count() {
        assert_eq!(
            too_few_nodes_warning(&group(1_000_000), Some(cpus(2_000)), None).message,
            "the job will stay queued: it needs 1 node with 1000 CPUs, and the largest node has \
             2 CPUs"
        );
        // The gang needs 3 nodes, and only 2 could ever run it.
        let gang = v1::GroupNumbers { wanted: 3, ever: 2, ..group(1_000) };
        let message = too_few_nodes_warning(&gang, Some(cpus(2_000)), None).message;
        assert!(message.ends_with("3 nodes with 1 CPU each, and only 2 nodes could ever run it"));
    }

    #[test]
    fn dry_run_warning_says_in_plain_words_that_no_node_has_a_gpu() {
        let unfit = vec![v1::UnfitCount { why: v1::Unfit::GpuKind.into(), nodes: 2 }];
        let groups =
            vec![v1::GroupNumbers { gpu_parts: 80_000, lacks_gpus: true, unfit, ..group(1) }];
        let what = Some(What::Nodes(v1::GroupNumbersList { groups }));
        let constraints = vec![v1::Constraint { what, text: String::new() }];
        let explanation = v1::Explanation { constraints, ..Default::default() };
        assert_eq!(
            warning_from_explanation(&explanation, None).message,
            "the job will stay queued: it needs 1 node with 8 GPUs, and no node has a GPU"
        );
    }
}
