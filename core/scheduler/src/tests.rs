//! Unit tests of the scheduler's building blocks, some against a naive implementation.

use crate::candidates::{Candidates, MinimumFree};
use crate::chains::{build_chains, chain_len};
use crate::gpus::{NodeAvailability, count_assignments_fitting_in};
use crate::node_index::{FreeResourcesKey, NodeIndex, NodeKind};
use proptest::collection::btree_set;
use proptest::prelude::*;
use yard_common::gpu::{GpuDevice, GpuGrant, GpuQuantity, GpuRequest, WHOLE_GPU_PARTS};
use yard_common::id::*;
use yard_common::state::{JobState, NodeState};
use yard_common::{Amounts, Bytes};
use yard_core::command::Inventory;
use yard_core::command::Stamp;
use yard_core::fit::Demand;
use yard_core::job::CompiledJob;
use yard_core::retry::RetryCounts;
use yard_core::state::{Job, JobBlockers, Node, State, TaskPhase, TaskStatus, Tasks};
use yard_core::table::{OrderedMap, Shared};

/// A set of nodes with the same GPUs. `open_nodes` has the free resources of those that accept
/// tasks now.
fn node_kind(
    gpus_per_node: usize,
    open_nodes: impl IntoIterator<Item = FreeResourcesKey>,
) -> NodeKind {
    let mut open_node_map = OrderedMap::default();
    for free_key in open_nodes {
        open_node_map.insert(free_key, ());
    }
    NodeKind {
        gpu_runs: Vec::new(),
        pool: PoolId(0),
        zone: None,
        drain_at_ms: None,
        reservation_windows: Vec::new(),
        gpus: vec![gpu_of_model("h100"); gpus_per_node],
        schedulable_nodes: OrderedMap::default(),
        open_nodes: open_node_map,
    }
}

fn gpu_of_model(model: &str) -> GpuDevice {
    let model = model.to_string();
    GpuDevice { uuid: String::new(), model, memory: Bytes(80 << 30), mig: None, healthy: true }
}

/// A node with one GPU for each of `models`. `used_parts` has the used ten-thousandths of each GPU.
fn node_with_gpus(models: &[&str], used_parts: &[u16]) -> Node {
    let amounts = Amounts { cpu_milli: 8_000, memory_bytes: 64 << 30, disk_bytes: 0 };
    let inventory = Inventory {
        boot_id: BootId::from_u128(1),
        amounts,
        devices: models.iter().map(|model| gpu_of_model(model)).collect(),
        labels: Vec::new(),
        address: String::new(),
        version: String::new(),
        conditions: Vec::new(),
        completed_health_check_number: 0,
        setup: None,
        path_results: None,
        evacuation: None,
        capabilities: None,
    };
    Node {
        name: "a".into(),
        pool: PoolId(0),
        inventory: inventory.into(),
        state: NodeState::Up,
        lease: LeaseId(1),
        generation: Generation(1),
        last_report_sequence: Sequence(0),
        used_amounts: Amounts::ZERO,
        used_device_parts: Shared::from(used_parts.to_vec()),
        allocations: OrderedMap::default(),
        leftover_assignments: OrderedMap::default(),
        copy_wait_count: None,
        drain: None,
        is_cordoned: false,
        maintenance_until_ms: 0,
        has_returned_from_maintenance: false,
        accepts_report_sequence_gap: false,
        recent_faults: Vec::new(),
        drained_gpus: Vec::new(),
        cordon_details: None,
        cordon_count: 0,
        requested_health_check_number: 0,
        burn_in_check_number: None,
        stream_fault: None,
        link_reset_number: None,
        last_loss_at_ms: None,
        is_unhealthy: false,
        is_setup_incomplete: false,
        failure_streak_first_and_last_ms: None,
        loss_times_ms: None,
        previous_boot: None,
        notice: None,
        spare_of: None,
        machine: None,
        incidents: None,
    }
}

fn choose_gpus(node: &Node, count: GpuQuantity, model: Option<&str>) -> Option<GpuGrant> {
    let gpus = GpuRequest { count, ..GpuRequest::NONE };
    let demand = Demand { amounts: Amounts::ZERO, gpus: &gpus, is_exclusive: false };
    NodeAvailability { node, free_override: None }.choose_gpus(&demand, model)
}

#[test]
fn whole_gpu_request_gets_unused_gpus_of_one_model() {
    let node = node_with_gpus(&["a100", "h100", "h100", "h100"], &[0, 0, 1, 0]);
    let two_gpus = choose_gpus(&node, GpuQuantity::Whole(2), Some("h100"));
    assert_eq!(two_gpus, Some(GpuGrant::whole([1, 3].into_iter().collect())));
    assert_eq!(choose_gpus(&node, GpuQuantity::Whole(3), Some("h100")), None);
    assert_eq!(choose_gpus(&node, GpuQuantity::Whole(2), Some("a100")), None);
}

#[test]
fn gpu_fraction_uses_the_fullest_gpu_that_fits() {
    let node = node_with_gpus(&["h100"; 4], &[0, 5_000, 9_000, WHOLE_GPU_PARTS]);
    let choose_fraction = |parts| choose_gpus(&node, GpuQuantity::Part(parts), Some("h100"));
    assert_eq!(choose_fraction(1_000), Some(GpuGrant::fraction(2, 1_000)));
    assert_eq!(choose_fraction(1_001), Some(GpuGrant::fraction(1, 1_001)));
    assert_eq!(choose_fraction(5_001), Some(GpuGrant::fraction(0, 5_001)));
}

/// The slot count is the number of the array's tasks that run, or could run, concurrently.
#[test]
fn chain_length_is_half_the_queued_tasks_per_slot() {
    for (queued_count, slot_count, len_max, expected_len) in [
        (1_000, 10, 256, 50),
        (1_000_000, 10, 256, 256),
        (19, 10, 256, 1),
        (40, 10, 256, 2),
        (5, 10, 256, 1),
        (1_000, 10, 1, 1),
    ] {
        assert_eq!(
            chain_len(queued_count, slot_count, len_max),
            expected_len,
            "{queued_count} over {slot_count}"
        );
    }
}

fn job_with_tasks(tasks: Tasks) -> Job {
    let compiled = CompiledJob { name: "job".into(), ..CompiledJob::default() };
    Job {
        owner: PrincipalId(0),
        workspace: WorkspaceId(0),
        queue: QueueId(0),
        experiment: None,
        compiled: compiled.into(),
        task_shape_id: TaskShapeId(0),
        spec: Shared::from(Box::from("")),
        request_id: RequestId::from_u128(1),
        revision: 0,
        submitted_at: Stamp::default(),
        finished_at: None,
        tasks,
        allocation_count: 0,
        blockers: JobBlockers::default(),
        state: JobState::Queued,
        cancellations: Vec::new(),
        task_duration: None,
        failures_by_node: None,
        checkpoints: None,
        last_preemption: None,
        resumes: None,
        image_pins: None,
        package_pins: None,
        attempt_floor: None,
        search: None,
        work_queue: None,
        quota_bytes: None,
        wait_clock: None,
        operator_locks: None,
        inherited_tasks: None,
    }
}

#[test]
fn retried_tasks_are_not_chained() {
    let mut tasks = Tasks::new(TaskRange::between(0, 12), TaskPhase::Queued);
    let first_try_status = *tasks.get(0).unwrap();
    let one_retry = RetryCounts { user: 1, ..RetryCounts::default() };
    tasks.set(TaskRange::between(4, 6), TaskStatus { retry_counts: one_retry, ..first_try_status });
    let preparing_status =
        TaskStatus { phase: TaskPhase::Preparing(AllocationId(1)), ..first_try_status };
    tasks.set(TaskRange::between(8, 9), preparing_status);
    let job = job_with_tasks(tasks);
    let chain_lens = [3; 7];
    let chains = build_chains(&job, chain_lens);
    let chain_texts: Vec<String> = chains
        .iter()
        .map(|chain| chain.iter().map(TaskRange::to_string).collect::<Vec<_>>().join(","))
        .collect();
    assert_eq!(chain_texts, ["0-2", "3", "4", "5", "6-7,9", "10-11"]);
}

fn any_free_key() -> impl Strategy<Value = FreeResourcesKey> {
    (0..5u64, 0..6u64, 0..40u32).prop_map(|(half_gpu_count, cpu_count, node)| FreeResourcesKey {
        gpu_parts: half_gpu_count * 5_000,
        cpu_milli: cpu_count * 1_000,
        node: NodeId(node),
    })
}

proptest! {
    /// For assignments without GPUs, the node index and the node's record agree on how many fit.
    #[test]
    fn fitting_assignment_count_from_node_index_matches_node_record(
        (used_cpu_milli, used_gib) in (0..=8_000u64, 0..=64u64),
        (cpu_milli, memory_gib) in (0..=9_000u64, 0..=65u64),
    ) {
        let mut node = node_with_gpus(&["h100"], &[0]);
        node.used_amounts =
            Amounts { cpu_milli: used_cpu_milli, memory_bytes: used_gib << 30, disk_bytes: 0 };
        let amounts = Amounts { cpu_milli, memory_bytes: memory_gib << 30, disk_bytes: 0 };
        let demand = Demand { amounts, gpus: &GpuRequest::NONE, is_exclusive: false };
        let mut node_index = NodeIndex::default();
        let mut state = State::default();
        let node_id = state.nodes.push("a", node.clone());
        let now_ms = 0;
        node_index.update(&state, node_id, now_ms);
        let indexed = node_index.get(node_id).unwrap();
        let availability = NodeAvailability { node: &node, free_override: None };
        let from_record = availability.estimate_fitting_assignments(&demand, None);
        let gpu_parts = 0;
        let from_index = count_assignments_fitting_in(&indexed.free_amounts, gpu_parts, &demand);
        prop_assert_eq!(from_index, from_record);
    }

    /// The expected order comes from filtering and sorting all nodes.
    #[test]
    fn candidates_come_best_fit_first(
        with_gpus in btree_set(any_free_key(), 0..40),
        without_gpus in btree_set(any_free_key(), 0..40),
        half_gpu_count in 0..4u64,
        cpu_count in 0..6u64,
    ) {
        let without_gpus =
            without_gpus.into_iter().map(|key| FreeResourcesKey { gpu_parts: 0, ..key });
        let kinds = [node_kind(2, with_gpus), node_kind(0, without_gpus)];
        let minimum =
            MinimumFree { gpu_parts: half_gpu_count * 5_000, cpu_milli: cpu_count * 1_000 };
        let kind_indexes = [0, 1];
        let actual: Vec<NodeId> = Candidates::new(&kinds, kind_indexes, minimum).collect();
        let mut expected: Vec<(bool, FreeResourcesKey)> = Vec::new();
        for kind in &kinds {
            let wastes_gpus = half_gpu_count == 0 && !kind.gpus.is_empty();
            let fitting = kind.open_nodes.iter().map(|(key, ())| *key).filter(|key| {
                key.gpu_parts >= minimum.gpu_parts && key.cpu_milli >= minimum.cpu_milli
            });
            expected.extend(fitting.map(|key| (wastes_gpus, key)));
        }
        expected.sort_unstable();
        let expected: Vec<NodeId> = expected.into_iter().map(|(_, key)| key.node).collect();
        prop_assert_eq!(actual, expected);
    }
}
