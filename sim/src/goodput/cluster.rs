//! The commands that agents and the leader send when nodes fail and recover, and when jobs hang.

use super::faults::Symptom;
use crate::instant_cluster::{InstantCluster, build_inventory};
use std::collections::BTreeMap;
use yard_common::id::{AllocationId, NodeId};
use yard_common::spec::JobSpec;
use yard_common::state::NodeState;
use yard_common::{Amounts, Bytes, ExitCause};
use yard_core::agent::{Exit, ReportKind};
use yard_core::command::{Actor, ClusterCommand, Command, Inventory, NodeCommand};
use yard_core::compile::{CompileContext, compile};
use yard_core::job::CompiledJob;
use yard_core::lease::MarkLost;
use yard_core::provision::MachineResources;
use yard_core::state::State;
use yard_core::watchdog::WatchdogCommand;
use yard_health::{ConditionTracker, GpuReading, HealthObservation};
use yard_scheduler::{Cache, SchedulerInputs, WorkBudget, plan};

const GPUS_PER_NODE: u16 = 8;
/// The XID of a double-bit ECC error, the most frequent GPU fault in the public data set
/// InfiniteHBD-Trace.
const GPU_ERROR_XID: u32 = 48;

/// A cluster of identical nodes, some of which are broken.
pub(super) struct FaultyCluster {
    pub(super) instant: InstantCluster,
    /// When the scheduler has asked to run again, even if nothing else happens.
    scheduler_wake_at_ms: Option<u64>,
    scheduler_cache: Cache,
    /// The nodes that are broken, whether or not the cluster has noticed.
    outages: BTreeMap<NodeId, Outage>,
    /// The number of boots of all nodes, from which boot ids are taken.
    boot_count: u128,
    /// Whether the scheduler sees the incidents of nodes.
    remembers_incidents: bool,
}

#[derive(Clone, Copy, Debug)]
struct Outage {
    /// The symptom of the first fault.
    symptom: Symptom,
    /// The number of overlapping faults that are not repaired yet.
    fault_count: u32,
}

/// Compiles a job file, for a job that uses whole nodes.
pub(super) fn compile_job(yaml: &str) -> CompiledJob {
    let yaml = format!("{yaml}\nresources: {{ gpus: {GPUS_PER_NODE} }}");
    let spec = JobSpec::from_yaml(&yaml).expect("the options' limits keep the job file valid");
    let mut compiled = compile(&spec, &CompileContext::EMPTY);
    // The model includes no wait for a lost node to freeze its ranks.
    compiled.shared_storage_marker = None;
    // The simulated nodes have no agents that could report capabilities.
    compiled.shape.selector.required_capabilities = None;
    compiled
}

fn node_resources() -> MachineResources {
    MachineResources {
        amounts: Amounts { cpu_milli: 96_000, memory_bytes: 1 << 40, disk_bytes: 1 << 42 },
        gpu_count: GPUS_PER_NODE,
        gpu_model: "h100".into(),
        gpu_memory: Bytes(80 << 30),
        ..MachineResources::default()
    }
}

impl FaultyCluster {
    pub(super) fn new(node_count: u32, remembers_incidents: bool) -> FaultyCluster {
        let mut instant = InstantCluster::new();
        let resources = node_resources();
        for _ in 0..node_count {
            instant.join_node(&resources);
        }
        FaultyCluster {
            instant,
            scheduler_wake_at_ms: None,
            scheduler_cache: Cache::default(),
            outages: BTreeMap::new(),
            boot_count: node_count.into(),
            remembers_incidents,
        }
    }

    fn scheduler_view(&self) -> State {
        let mut view = self.instant.state.clone();
        if !self.remembers_incidents {
            let nodes = self.instant.state.nodes.iter();
            for (id, _) in nodes.filter(|(_, node)| node.incidents.is_some()) {
                view.nodes[id].incidents = None;
            }
        }
        view
    }

    pub(super) fn is_broken(&self, node: NodeId) -> bool {
        self.outages.contains_key(&node)
    }

    /// Whether a node can send commands. One with a GPU error can.
    fn is_reachable(&self, node: NodeId) -> bool {
        self.outages.get(&node).is_none_or(|outage| outage.symptom != Symptom::NodeLost)
    }

    /// Adds a fault to a node, which the cluster does not notice yet. Returns whether the node was
    /// healthy until now.
    pub(super) fn break_node(&mut self, node: NodeId, symptom: Symptom) -> bool {
        let outage = self.outages.entry(node).or_insert(Outage { symptom, fault_count: 0 });
        outage.fault_count += 1;
        outage.fault_count == 1
    }

    /// Sends the commands with which the cluster learns of a node's outage.
    pub(super) fn detect_outage(&mut self, node: NodeId) {
        match self.outages[&node].symptom {
            Symptom::NodeLost => {
                let lease = self.instant.state.nodes[node].lease;
                let membership = self.instant.state.membership.id;
                self.apply_as_leader(NodeCommand::MarkSuspect { node, lease });
                self.apply_as_leader(NodeCommand::MarkLost(MarkLost { node, lease, membership }));
            }
            Symptom::GpuError => self.report_gpu_error(node),
        }
    }

    /// Passes an XID of a node's first GPU to the health rules, and reports their consequences.
    fn report_gpu_error(&mut self, node: NodeId) {
        let now_ms = self.instant.now_ms;
        let mut inventory = self.inventory_of(node);
        let mut tracker = ConditionTracker::default();
        let device_index = 0;
        let verdict = tracker.record_xid(device_index, GPU_ERROR_XID, now_ms);
        assert!(verdict.is_fatal, "XID {GPU_ERROR_XID} must kill the attempts on its GPU");
        let devices = inventory.devices.iter();
        let readings: Vec<_> =
            devices.map(|device| GpuReading::healthy(&device.uuid, device.memory.0)).collect();
        let assessment = tracker.record_poll(&HealthObservation {
            devices: &inventory.devices,
            readings: &readings,
            driver_error: None,
            node_problems: &[],
            previous_conditions: &[],
            wall_ms: self.instant.state.clock.wall_ms,
            now_ms,
        });
        inventory.conditions = assessment.conditions;
        for barred_index in assessment.barred_devices {
            inventory.devices[usize::from(barred_index)].healthy = false;
        }
        self.update_inventory(node, inventory);
        let allocations = self.instant.state.nodes[node].allocations.iter();
        for id in allocations.map(|(id, ())| *id).collect::<Vec<_>>() {
            self.report_exit_on(id, &[node], ExitCause::GpuFault(GPU_ERROR_XID));
        }
    }

    /// Repairs one fault of a node. After its last one, the node reboots and returns.
    pub(super) fn repair_node(&mut self, node: NodeId) {
        let outage = self.outages.get_mut(&node).expect("each repair follows its fault");
        outage.fault_count -= 1;
        if outage.fault_count > 0 {
            return;
        }
        self.outages.remove(&node);
        self.boot_count += 1;
        let record = &self.instant.state.nodes[node];
        let is_lost = record.state == NodeState::Lost;
        let lease = record.lease;
        let inventory = Inventory {
            completed_health_check_number: record.requested_health_check_number,
            ..build_inventory(&node_resources(), &record.name, self.boot_count)
        };
        self.update_inventory(node, inventory);
        if is_lost {
            self.apply_as_leader(NodeCommand::MarkReachable { node, lease });
        }
    }

    /// Reports that the ranks of an attempt have exited on those of `nodes` that are reachable.
    pub(super) fn report_exit_on(&mut self, id: AllocationId, nodes: &[NodeId], cause: ExitCause) {
        let link = self.instant.state.allocations[id].chain.0[0];
        let nodes: Vec<_> = nodes.iter().copied().filter(|node| self.is_reachable(*node)).collect();
        let exit = Exit { link, cause, actual_status: None, rank: None };
        self.instant.report_from_nodes(id, &nodes, &ReportKind::Exited(vec![exit]));
        self.instant.report_from_nodes(id, &nodes, &ReportKind::Reaped);
    }

    /// Reports the exit of an attempt's remaining ranks: with the cause of its stop if it is being
    /// stopped, and otherwise as a success. Does nothing if the attempt has ended.
    pub(super) fn report_exit(&mut self, id: AllocationId) {
        let Some(allocation) = self.instant.state.allocations.get(id) else { return };
        let cause = allocation.stop_cause.unwrap_or(ExitCause::Exited(0));
        let running = allocation.assignments.iter().filter(|assignment| !assignment.is_over());
        let nodes: Vec<_> = running.map(|assignment| assignment.node).collect();
        self.report_exit_on(id, &nodes, cause);
    }

    /// Commits the watchdog's conclusion about an attempt, as the leader would.
    pub(super) fn commit_conclusion(&mut self, command: WatchdogCommand) {
        self.instant.apply(Actor::Leader, &Command::Watchdog(Box::new(command)));
    }

    /// When a timer of the state is due, or the scheduler wants to run.
    pub(super) fn next_wake_at_ms(&self) -> Option<u64> {
        let timer_at_ms = self.instant.state.timers.next_due_at_ms();
        timer_at_ms.into_iter().chain(self.scheduler_wake_at_ms).min()
    }

    /// Fires the timers that are due. Then each cordoned node that is not broken passes its health
    /// check, if one is requested.
    pub(super) fn fire_timers(&mut self) {
        self.instant.apply(Actor::Leader, &Command::Cluster(ClusterCommand::Tick));
        let nodes_to_check = self.instant.state.nodes.iter().filter(|(id, node)| {
            node.is_cordoned
                && node.requested_health_check_number > node.inventory.completed_health_check_number
                && !self.is_broken(*id)
        });
        let checks = nodes_to_check.map(|(id, node)| (id, node.requested_health_check_number));
        for (node, completed_health_check_number) in checks.collect::<Vec<_>>() {
            let inventory = Inventory { completed_health_check_number, ..self.inventory_of(node) };
            self.update_inventory(node, inventory);
        }
    }

    /// Runs scheduling rounds until one has an empty plan. Returns the attempts that started.
    pub(super) fn run_scheduler(&mut self) -> Vec<AllocationId> {
        let now_ms = self.instant.now_ms;
        let inputs = SchedulerInputs::default();
        let mut started_allocations = Vec::new();
        self.scheduler_wake_at_ms = None;
        while self.instant.state.has_scheduling_work(now_ms) && self.has_free_node() {
            let view = self.scheduler_view();
            let cache = &mut self.scheduler_cache;
            let round = plan(cache, &view, now_ms, &inputs, WorkBudget::UNLIMITED);
            self.scheduler_wake_at_ms = round.wake_at_ms;
            if round.plan.is_empty() {
                break;
            }
            started_allocations.extend(self.instant.commit_plan_and_start(round.plan));
        }
        started_allocations
    }

    /// Whether any node is up and idle, with all GPUs healthy. Without such a node, a scheduling
    /// round would place nothing, since all jobs use whole nodes and none preempts. Rounds are
    /// slow, so they are skipped then.
    fn has_free_node(&self) -> bool {
        self.instant.state.nodes.iter().any(|(_, node)| {
            node.is_idle()
                && node.state == NodeState::Up
                && node.inventory.devices.iter().all(|device| device.healthy)
        })
    }

    fn inventory_of(&self, node: NodeId) -> Inventory {
        (*self.instant.state.nodes[node].inventory).clone()
    }

    fn update_inventory(&mut self, node: NodeId, inventory: Inventory) {
        let update = NodeCommand::UpdateInventory { node, inventory };
        self.instant.apply(Actor::Node(node), &Command::Node(update));
    }

    fn apply_as_leader(&mut self, command: NodeCommand) {
        self.instant.apply(Actor::Leader, &Command::Node(command));
    }
}
