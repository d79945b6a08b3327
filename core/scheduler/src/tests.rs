//! Unit tests of the scheduler's building blocks, some against a naive implementation.

use crate::candidates::{Candidates, MinimumFree};
use crate::chains::{build_chains, chain_len};
use crate::free_nodes::{FreeKey, NodeKind, NodeSlots};
use crate::gpus::{NodeOffer, places_in};
use proptest::collection::btree_set;
use proptest::prelude::*;
use yard_common::gpu::{GPU_PARTS, GpuCount, GpuDevice, GpuGrant, GpuRequest};
use yard_common::id::*;
use yard_common::state::{JobState, NodeState};
use yard_common::{Amounts, Bytes};
use yard_core::command::Inventory;
use yard_core::command::Stamp;
use yard_core::fit::Demand;
use yard_core::job::{
    Decides, Dependencies, Isolation, IsolationClass, JobPlan, NodeSelector, Shape,
};
use yard_core::retry::{RetryPolicy, Tries};
use yard_core::state::{Job, Node, Phase, State, TaskStatus, Tasks, Waits};
use yard_core::table::{Ordered, Shared};

fn kind(gpu_count: usize, open_nodes: impl IntoIterator<Item = FreeKey>) -> NodeKind {
    let mut open = Ordered::default();
    for free_key in open_nodes {
        open.insert(free_key, ());
    }
    NodeKind {
        runs: Vec::new(),
        pool: PoolId(0),
        zone: None,
        drain_ms: None,
        reserved: Vec::new(),
        gpus: vec![device("h100"); gpu_count],
        members: Ordered::default(),
        open,
    }
}

fn device(model: &str) -> GpuDevice {
    let model = model.to_string();
    GpuDevice { uuid: String::new(), model, memory: Bytes(80 << 30), mig: None, healthy: true }
}

/// A node with one GPU for each of `models`, of which `used_parts` are in use.
fn node(models: &[&str], used_parts: &[u16]) -> Node {
    let amounts = Amounts { cpu_milli: 8_000, memory_bytes: 64 << 30, disk_bytes: 0 };
    let inventory = Inventory {
        boot: BootId::from_u128(1),
        amounts,
        devices: models.iter().map(|model| device(model)).collect(),
        labels: Vec::new(),
        address: String::new(),
        version: String::new(),
        conditions: Vec::new(),
        checked: 0,
        setup: None,
        looked: None,
        evacuation: None,
        capabilities: None,
    };
    Node {
        name: "a".into(),
        pool: PoolId(0),
        facts: inventory.into(),
        state: NodeState::Up,
        lease: LeaseId(1),
        generation: Generation(1),
        reported: Sequence(0),
        used: Amounts::ZERO,
        device_parts: Shared::from(used_parts.to_vec()),
        allocations: Ordered::default(),
        leftovers: Ordered::default(),
        drain: None,
        cordoned: false,
        maintenance_until_ms: 0,
        back: false,
        resync: false,
        failures: Vec::new(),
        held_back: Vec::new(),
        cordon: None,
        cordons: 0,
        check: 0,
        unwell: false,
        setup_due: false,
        failing_ms: None,
        losses: None,
        boot_before: None,
        notice: None,
        spare_of: None,
        machine: None,
    }
}

fn grant(node: &Node, count: GpuCount, model: Option<&str>) -> Option<GpuGrant> {
    let gpus = GpuRequest { count, ..GpuRequest::NONE };
    let demand = Demand { amounts: Amounts::ZERO, gpus: &gpus, exclusive: false };
    NodeOffer { node, room: None }.take(&demand, model)
}

#[test]
fn whole_gpus_are_free_ones_of_one_model() {
    let node = node(&["a100", "h100", "h100", "h100"], &[0, 0, 1, 0]);
    let two_gpus = grant(&node, GpuCount::Whole(2), Some("h100"));
    assert_eq!(two_gpus, Some(GpuGrant::whole([1, 3].into_iter().collect())));
    assert_eq!(grant(&node, GpuCount::Whole(3), Some("h100")), None);
    assert_eq!(grant(&node, GpuCount::Whole(2), Some("a100")), None);
}

#[test]
fn a_gpu_fraction_uses_the_fullest_gpu_with_room() {
    let node = node(&["h100"; 4], &[0, 5_000, 9_000, GPU_PARTS]);
    let choose_fraction = |parts| grant(&node, GpuCount::Part(parts), Some("h100"));
    assert_eq!(choose_fraction(1_000), Some(GpuGrant::part(2, 1_000)));
    assert_eq!(choose_fraction(1_001), Some(GpuGrant::part(1, 1_001)));
    assert_eq!(choose_fraction(5_001), Some(GpuGrant::part(0, 5_001)));
}

#[test]
fn chains_are_half_of_an_even_share() {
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

fn job(tasks: Tasks) -> Job {
    let compiled = JobPlan {
        name: "job".into(),
        shape: Shape {
            pool: None,
            exclusive: false,
            groups: Vec::new(),
            place: NodeSelector::default(),
        },
        priority: 0,
        time_limit_ms: None,
        not_before_wall_ms: None,
        after: Dependencies::default(),
        hold: false,
        preemptible: None,
        retry: RetryPolicy::default(),
        grace_ms: 0,
        prepare_ms: 0,
        isolation: Isolation { class: IsolationClass::Fenced, lease_ms: None },
        decides: Decides::EveryRank,
        array: None,
        any_of: Vec::new(),
        chosen: None,
        stall_kill_ms: None,
        needs: None,
        code: None,
        locality: None,
        checkpoint: None,
        search: None,
        batch_size: None,
        notify: None,
        sizing: None,
    };
    Job {
        owner: PrincipalId(0),
        workspace: WorkspaceId(0),
        queue: QueueId(0),
        experiment: None,
        plan: compiled.into(),
        shape: ShapeId(0),
        spec: Shared::from(Box::from("")),
        request: RequestId::from_u128(1),
        revision: 0,
        submitted: Stamp::default(),
        ended: None,
        tasks,
        allocations: 0,
        waits: Waits::default(),
        state: JobState::Queued,
        cancels: Vec::new(),
        task_duration: None,
        failures: None,
        checkpoints: None,
        eviction: None,
        image: None,
        attempt_floor: None,
        search: None,
        batch: None,
        bytes: None,
    }
}

#[test]
fn tasks_that_were_tried_before_run_alone() {
    let mut tasks = Tasks::new(TaskRange::between(0, 12), Phase::Queued);
    let first_try = *tasks.get(0).unwrap();
    let one_retry = Tries { user: 1, ..Tries::default() };
    tasks.set(TaskRange::between(4, 6), TaskStatus { tries: one_retry, ..first_try });
    let running = TaskStatus { phase: Phase::Preparing(AllocationId(1)), ..first_try };
    tasks.set(TaskRange::between(8, 9), running);
    let job = job(tasks);
    let chains = build_chains(&job, [3, 3, 3, 3, 3, 3, 3]);
    let chain_texts: Vec<String> = chains
        .iter()
        .map(|chain| chain.iter().map(TaskRange::to_string).collect::<Vec<_>>().join(","))
        .collect();
    assert_eq!(chain_texts, ["0-2", "3", "4", "5", "6-7,9", "10-11"]);
}

fn any_free() -> impl Strategy<Value = FreeKey> {
    (0..5u64, 0..6u64, 0..40u32).prop_map(|(gpus, cpus, node)| FreeKey {
        gpu_parts: gpus * 5_000,
        cpu_milli: cpus * 1_000,
        node: NodeId(node),
    })
}

proptest! {
    /// For assignments without GPUs, the node index gives the same slot count as the node's record.
    #[test]
    fn places_are_the_same_by_slot_and_by_record(
        (used_cpu_milli, used_gib) in (0..=8_000u64, 0..=64u64),
        (cpu_milli, memory_gib) in (0..=9_000u64, 0..=65u64),
    ) {
        let mut node = node(&["h100"], &[0]);
        node.used =
            Amounts { cpu_milli: used_cpu_milli, memory_bytes: used_gib << 30, disk_bytes: 0 };
        let amounts = Amounts { cpu_milli, memory_bytes: memory_gib << 30, disk_bytes: 0 };
        let demand = Demand { amounts, gpus: &GpuRequest::NONE, exclusive: false };
        let mut node_index = NodeSlots::default();
        let mut view = State::default();
        let node_id = view.nodes.push("a", node.clone());
        let now_ms = 0;
        node_index.update(&view, node_id, now_ms);
        let indexed = node_index.get(node_id).unwrap();
        let from_record = NodeOffer { node: &node, room: None }.places(&demand, None);
        let gpu_parts = 0;
        prop_assert_eq!(places_in(&indexed.left, gpu_parts, &demand), from_record);
    }

    /// The expected order comes from filtering and sorting all nodes.
    #[test]
    fn candidates_come_best_fit_first(
        with_gpus in btree_set(any_free(), 0..40),
        without_gpus in btree_set(any_free(), 0..40),
        gpus in 0..4u64,
        cpus in 0..6u64,
    ) {
        let without_gpus = without_gpus.into_iter().map(|key| FreeKey { gpu_parts: 0, ..key });
        let kinds = [kind(2, with_gpus), kind(0, without_gpus)];
        let minimum = MinimumFree { gpu_parts: gpus * 5_000, cpu_milli: cpus * 1_000 };
        let actual: Vec<NodeId> = Candidates::new(&kinds, [0, 1], minimum).collect();
        let mut expected: Vec<(bool, FreeKey)> = Vec::new();
        for kind in &kinds {
            let wastes_gpus = gpus == 0 && !kind.gpus.is_empty();
            let fitting = kind.open.iter().map(|(key, ())| *key).filter(|key| {
                key.gpu_parts >= minimum.gpu_parts && key.cpu_milli >= minimum.cpu_milli
            });
            expected.extend(fitting.map(|key| (wastes_gpus, key)));
        }
        expected.sort_unstable();
        let expected: Vec<NodeId> = expected.into_iter().map(|(_, key)| key.node).collect();
        prop_assert_eq!(actual, expected);
    }
}
