//! Tests of the wording of constraints. The released protobuf names mean:
//!
//! - `GroupNumbers`: `wanted` is the number of requested nodes, and `ever` the number that could
//!   run the group if they were empty.
//! - `Unfit::CpusEver`: the node has too few CPUs even if it is empty.
//! - `LimitPassed`: an exceeded quota, with the amounts in use (`held`) and requested (`asked`).
//! - `Holders`: the jobs that occupy the nodes.

use super::*;

/// The current time, for constraints whose text does not depend on it.
const ANY_CLUSTER_MS: u64 = 0;

fn amounts(cpu_milli: u64, memory_bytes: u64) -> v1::ResourceAmounts {
    v1::ResourceAmounts { cpu_milli, memory_bytes, disk_bytes: 0 }
}

#[test]
fn group_description_shows_the_request_the_node_counts_and_the_free_resources() {
    let unfit_count = |reason: v1::Unfit, nodes| v1::UnfitCount { why: reason.into(), nodes };
    let mut group_numbers = v1::GroupNumbers {
        name: "main".into(),
        wanted: 2,
        amounts: Some(amounts(6_000, 24_683_656 << 10)),
        nodes: 3,
        unfit: vec![unfit_count(v1::Unfit::CpusEver, 2), unfit_count(v1::Unfit::GpuKind, 1)],
        most_free: Some(amounts(4_000, 8 << 30)),
        ..v1::GroupNumbers::default()
    };
    assert_eq!(
        describe_group(&group_numbers),
        "the job needs 2 nodes with 6 CPUs, 23.5GiB memory each\n0 of 3 nodes could ever run \
         it, 0 can now\nother nodes: 2 with too few CPUs, 1 without a matching GPU\nat most 4 \
         CPUs, 8GiB memory are free on any one node"
    );
    group_numbers.ever = 2;
    group_numbers.gpu_parts = 8 * u64::from(WHOLE_GPU_PARTS);
    group_numbers.most_free_gpus = 3;
    assert!(
        describe_group(&group_numbers)
            .ends_with("8GiB memory, 3 GPUs are free on one matching node")
    );
    group_numbers.memory_reserved_bytes = 8 << 30;
    assert!(describe_group(&group_numbers).contains("reserves 8GiB of its memory for the system"));
}

#[test]
fn request_above_the_whole_quota_shows_the_command_to_raise_it() {
    let workspace = Some(v1::limit_scope::What::Workspace("vision".into()));
    let scope = Some(v1::LimitScope { what: workspace });
    let mut exceeded_quota = v1::LimitPassed {
        scope,
        what: "tasks".into(),
        limit: 2,
        held: 2,
        asked: 2,
        ..Default::default()
    };
    let expected = "limit on tasks of workspace vision: 2 in use, 2 requested, 2 allowed";
    assert_eq!(describe_exceeded_quota(&exceeded_quota), expected);
    exceeded_quota.asked = 4;
    let description = describe_exceeded_quota(&exceeded_quota);
    assert!(description.contains("it can never start"), "{description}");
    assert!(description.ends_with(": yard workspace set vision --tasks-max N"), "{description}");
    exceeded_quota.what = "gpus".into();
    exceeded_quota.gpu_model = "h100".into();
    let description = describe_exceeded_quota(&exceeded_quota);
    assert!(description.starts_with("limit on h100 gpus of workspace vision"), "{description}");
    assert!(description.ends_with("--gpus-max N --gpu-model h100"), "{description}");
}

/// A default request is derived from the nodes. If there are none, it is the smallest valid amount:
/// a thousandth of a CPU and no memory. The description omits these amounts, because the user did
/// not request them.
#[test]
fn minimal_default_amounts_are_omitted() {
    let group_numbers = v1::GroupNumbers {
        name: "main".into(),
        wanted: 1,
        amounts: Some(amounts(1, 0)),
        gpu_parts: 8 * u64::from(WHOLE_GPU_PARTS),
        lacks_gpus: true,
        ..v1::GroupNumbers::default()
    };
    assert_eq!(
        describe_group(&group_numbers),
        "the job needs 1 node with 8 GPUs, and no node has a GPU"
    );
}

#[test]
fn coordinator_text_is_preferred_except_for_queue_positions() {
    let now_cluster_ms = 1_000;
    let text_of = |kind, coordinator_text: &str| {
        display_text(&v1::Constraint { what: kind, text: coordinator_text.into() }, now_cluster_ms)
    };
    let position = |jobs_ahead| {
        Some(Kind::Position(v1::QueuePosition { queue: "gpu".into(), ahead: jobs_ahead }))
    };
    assert_eq!(text_of(position(0), "coordinator's text"), "the job is next in queue gpu");
    assert_eq!(text_of(position(7), "coordinator's text"), "7 jobs are ahead of it in queue gpu");
    assert_eq!(text_of(Some(Kind::Held("x".into())), "coordinator's text"), "coordinator's text");
    assert_eq!(text_of(Some(Kind::NotBeforeClusterMs(7_200_001)), ""), "not before: in 2h");
    assert_eq!(text_of(Some(Kind::BackoffClusterMs(now_cluster_ms)), ""), "next attempt: now");
    assert_eq!(text_of(None, ""), "a constraint unknown to this version");
}

#[test]
fn hidden_jobs_are_counted() {
    let occupants = v1::Holders {
        holders: vec![v1::Holder { job_id: 3, nodes: 2, gpu_parts: 0 }],
        hidden: Some(v1::HiddenJobs { jobs: 2, nodes: 3, gpu_parts: 15_000 }),
    };
    assert_eq!(
        describe(&Kind::HeldBy(occupants), ANY_CLUSTER_MS),
        "nodes in use by job 3 (2 nodes) and 2 other jobs that you may not see (3 nodes, 1.5 GPUs)"
    );
    let dependency = Kind::Dependency(v1::JobIds { job_ids: Vec::new(), hidden: 1 });
    assert_eq!(describe(&dependency, ANY_CLUSTER_MS), "waits for 1 job that you may not see");
}

#[test]
fn nodes_that_lack_the_same_capability_share_a_line() {
    use CapabilityCause::{Prerequisite, UnknownToAgent, Volume};
    let describe_missing = |names: &[&str], cause, is_everywhere| {
        let nodes = names.iter().map(ToString::to_string).collect();
        describe_missing_capability(&MissingCapability {
            name: "launch",
            nodes,
            cause,
            is_everywhere,
        })
    };
    let on_all_nodes = true;
    let on_some_nodes = false;
    assert_eq!(
        describe_missing(&["a", "b"], UnknownToAgent("0.1.0"), on_all_nodes),
        "2 nodes (a, b): their agent (0.1.0) does not support launch"
    );
    assert_eq!(
        describe_missing(&["a"], Prerequisite("install it"), on_all_nodes),
        "no node has launch: install it"
    );
    assert_eq!(
        describe_missing(&["a"], Prerequisite("install it"), on_some_nodes),
        "a lacks launch: install it"
    );
    assert_eq!(
        describe_missing(&["a"], Volume("nas:/x is down"), on_all_nodes),
        "on a, nas:/x is down"
    );
}

#[test]
fn cordoned_and_avoided_nodes_are_named() {
    let cordon_constraint = Kind::Cordoned(v1::CordonedNodes { nodes: vec!["n1".into()] });
    assert!(describe(&cordon_constraint, ANY_CLUSTER_MS).ends_with("yard node undrain n1"));
    let avoided_nodes = [v1::AvoidedNode { node: "n3".into(), attempt: Some(1) }];
    let expected = "avoids n3, where attempt 1 failed, unless no other node is free";
    assert_eq!(describe_avoided_nodes(&avoided_nodes, None), expected);
    let expected = "excludes n3: the job's tasks fail repeatedly on this node only";
    assert_eq!(describe_avoided_nodes(&avoided_nodes, Some("n3")), expected);
}

#[test]
fn nodes_in_doubt_have_no_count_of_zero() {
    let constraint = Kind::InDoubt(v1::InDoubt { silent: 2, unreaped: 0 });
    assert_eq!(describe(&constraint, ANY_CLUSTER_MS), "nodes in doubt: 2 unreachable");
}
