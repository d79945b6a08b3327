//! How attempts count toward guarantees, fair share, and quotas on GPU models.

use super::*;
use yard_core::limits::NAMED_GPU_MODELS_MAX;

fn try_place_new_job(
    cluster: &mut TestCluster,
    node: NodeId,
    gpu_position: usize,
) -> Result<AllocationId, Rejection> {
    let job = cluster.submit(job_with_gpus(1));
    try_place_on_gpu(cluster, job, node, gpu_position)
}

fn guarantee_gpus(cluster: &mut TestCluster, gpu_count: u64) {
    let entitlement = Entitlement { gpu_parts: gpu_count * GPU_PARTS, ..Entitlement::default() };
    let command = SharingCommand::SetEntitlement(cluster.workspace, entitlement);
    apply_sharing_command(cluster, command);
}

/// Whether the guarantee of its workspace protects an attempt from preemption.
fn is_protected(cluster: &TestCluster, allocation: AllocationId) -> bool {
    let state = &cluster.state;
    let victim = state.victim_profile(&state.allocations[allocation]);
    state.is_within_guarantee(victim.job, victim.resource_kind, &workspace_usage(cluster))
}

#[test]
fn a_job_with_one_gpu_is_charged_by_its_largest_fraction_of_a_node_resource() {
    for (charges_largest_share, cpu_milli, memory_gib, expected_gpu_parts) in [
        (true, 500, 2, GPU_PARTS),
        (true, 1_800, 1, 36_000),
        (true, 100, 6, 3 * GPU_PARTS),
        (false, 1_800, 6, GPU_PARTS),
    ] {
        let mut cluster = TestCluster::new();
        set_rules(&mut cluster, QueueRules { charges_largest_share, ..QueueRules::NONE });
        guarantee_gpus(&mut cluster, 1);
        // The node has 8 GiB of memory. A fraction of the node is charged as that fraction of its
        // four GPUs: for example, 1.8 of its 2 CPUs count as 3.6 GPUs.
        let node = cluster.join_node("a", 2, &["h100"; 4]);
        let mut compiled = job_with_gpus(1);
        compiled.shape.groups[0].cpus = RequestedAmount::Exactly(cpu_milli);
        compiled.shape.groups[0].memory = RequestedAmount::Exactly(memory_gib * GIB);
        let job = cluster.submit(compiled);
        let allocation = try_place_on_gpu(&mut cluster, job, node, 0).unwrap();
        let usage = workspace_usage(&cluster);
        assert_eq!(usage.gpu_parts, GPU_PARTS, "quotas count the allocated GPUs");
        assert_eq!(usage.charged_total().gpu_parts, expected_gpu_parts);
        assert_eq!(is_protected(&cluster, allocation), expected_gpu_parts == GPU_PARTS);
        let cost_rate = cluster.state.sharing.account((cluster.workspace, None)).cost_rate;
        assert!(cost_rate >= expected_gpu_parts * FAIR_SHARE_COST_PER_GPU / GPU_PARTS);
        // The release subtracts the original charge even if the rules have changed, so the usage
        // returns to zero.
        set_rules(&mut cluster, QueueRules::NONE);
        cluster.run_to_end(node, allocation, ExitCause::Exited(0));
        assert_eq!(workspace_usage(&cluster), QuotaUsage::default());
    }
}

#[test]
fn jobs_that_are_always_preemptible_neither_use_nor_get_the_guarantee() {
    let mut cluster = TestCluster::new();
    guarantee_gpus(&mut cluster, 1);
    let node = cluster.join_node("a", NODE_CPU_COUNT, &["h100"; 4]);
    let regular = try_place_new_job(&mut cluster, node, 0).unwrap();
    let rules = QueueRules { forced_preemption: ForcedPreemption::Always, ..QueueRules::NONE };
    cluster.queue = add_queue(&mut cluster, "spare", Some(rules));
    let job = cluster.submit(CompiledJob { preemptible: Some(false), ..job_with_gpus(1) });
    let preemptible = try_place_on_gpu(&mut cluster, job, node, 1).unwrap();
    assert!(cluster.state.is_preemptible(&cluster.state.jobs[job]));
    assert!(is_protected(&cluster, regular));
    assert!(!is_protected(&cluster, preemptible));
}

#[test]
fn a_guarantee_on_a_model_is_counted_apart_from_the_general_one() {
    let mut cluster = TestCluster::new();
    let workspace = cluster.workspace;
    guarantee_gpus(&mut cluster, 1);
    let fast_node = cluster.join_node("fast", NODE_CPU_COUNT, &["h100"; 4]);
    let slow_node = cluster.join_node("slow", NODE_CPU_COUNT, &["a100"; 4]);
    let fast = try_place_new_job(&mut cluster, fast_node, 0).unwrap();
    let slow = try_place_new_job(&mut cluster, slow_node, 0).unwrap();
    let protections = |cluster: &TestCluster| [fast, slow].map(|id| is_protected(cluster, id));
    assert_eq!(protections(&cluster), [false, false]);
    apply_sharing_command(&mut cluster, model_guarantee(workspace, "h100", 1));
    assert_eq!(protections(&cluster), [true, true]);
    try_place_new_job(&mut cluster, fast_node, 1).unwrap();
    assert_eq!(protections(&cluster), [false, true]);
    apply_sharing_command(&mut cluster, model_guarantee(workspace, "h100", 0));
    assert_eq!(protections(&cluster), [false, false]);
    assert!(cluster.state.sharing.model_guarantees.is_empty());
}

#[test]
fn a_quota_on_a_model_counts_earlier_attempts_and_limits_only_that_model() {
    let mut cluster = TestCluster::new();
    let workspace = cluster.workspace;
    let fast_node = cluster.join_node("fast", NODE_CPU_COUNT, &["h100"; 4]);
    let slow_node = cluster.join_node("slow", NODE_CPU_COUNT, &["a100"; 4]);
    try_place_new_job(&mut cluster, fast_node, 0).unwrap();
    apply_sharing_command(&mut cluster, model_quota(workspace, "h100", Some(2)));
    try_place_new_job(&mut cluster, fast_node, 1).unwrap();
    try_place_new_job(&mut cluster, fast_node, 2).unwrap_err();
    try_place_new_job(&mut cluster, slow_node, 0).unwrap();
    let remove_other_quotas = ConfigCommand::SetQuota(QuotaScope::Workspace(workspace), None);
    cluster.apply_ok(cluster.admin_actor(), Command::Config(remove_other_quotas));
    try_place_new_job(&mut cluster, fast_node, 2).unwrap_err();
    apply_sharing_command(&mut cluster, model_quota(workspace, "h100", None));
    try_place_new_job(&mut cluster, fast_node, 2).unwrap();
    assert_eq!(cluster.state.quota_table.quotas().count(), 0);
}

/// Each GPU model that a guarantee or a quota names takes one of `NAMED_GPU_MODELS_MAX` slots.
#[test]
fn a_new_model_needs_a_free_slot_and_inherits_no_usage_from_that_slot() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let course = add_workspace(&mut cluster, "course");
    let workspace = cluster.workspace;
    let old_node = cluster.join_node("old", NODE_CPU_COUNT, &["m0"]);
    let new_node = cluster.join_node("new", NODE_CPU_COUNT, &["h100"]);
    try_place_new_job(&mut cluster, old_node, 0).unwrap();
    apply_sharing_command(&mut cluster, model_guarantee(course, "m0", 1));
    apply_sharing_command(&mut cluster, model_quota(course, "m0", Some(1)));
    for number in 1..NAMED_GPU_MODELS_MAX {
        apply_sharing_command(&mut cluster, model_guarantee(workspace, &format!("m{number}"), 1));
    }
    let name_new_model = Command::Sharing(model_quota(workspace, "h100", Some(1)));
    assert_refused(&mut cluster, admin, name_new_model.clone(), "maximum number of GPU models");
    cluster.apply_ok(admin, Command::Config(ConfigCommand::RemoveWorkspace(course)));
    cluster.apply_ok(admin, name_new_model);
    try_place_new_job(&mut cluster, new_node, 0).unwrap();
}
