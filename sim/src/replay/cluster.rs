//! The cluster on which a job trace is replayed. It has one managed pool, whose machines take a
//! fixed time to boot.

use super::TraceJob;
use crate::instant_cluster::{ADMIN, InstantCluster, SECRET_SHA256, build_inventory};
use std::collections::{BTreeMap, BTreeSet};
use yard_autoscaler::{OrderRequest, decide};
use yard_common::gpu::{GpuQuantity, GpuRequest};
use yard_common::id::{
    AllocationId, JobId, MachineId, PoolId, PrincipalId, QueueId, TaskRange, TokenId, WorkspaceId,
};
use yard_common::spec::JobSpec;
use yard_common::{Amounts, Bytes};
use yard_core::command::{Actor, Command, Inventory, NodeCommand, Object, Reply};
use yard_core::compile::{CompileContext, compile};
use yard_core::job::{CompiledJob, TaskArray};
use yard_core::provision::{
    CapacityType, DrainPolicy, EvacuationResult, FirstBootInputs, MachineResources, NewMachine,
    Observation, Order, ProvisionCommand, ProvisioningSettings, ServiceInstance, ServiceKind,
    ShapeChoice, generate_machine_name,
};
use yard_scheduler::{Cache, SchedulerInputs, WorkBudget, plan};

/// The number of GPUs in each machine.
pub(super) const GPUS_PER_MACHINE: u16 = 8;
const POOL_NAME: &str = "gpu";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    AttemptExited(AllocationId),
    MachineBooted(MachineId),
}

/// The replicated state, with minimal models of the provider, the agents and the leader.
pub(super) struct ReplayCluster {
    /// The state and the clock, in a cluster whose commands commit immediately.
    pub(super) instant_cluster: InstantCluster,
    /// For each started attempt, the time from its job's submission to its start.
    pub(super) queue_wait_times_ms: Vec<u64>,
    pub(super) machines_peak: u32,
    /// The number of machines that were deleted without having run a job.
    pub(super) unused_machine_count: u64,
    boot_duration_ms: u64,
    provider: PrincipalId,
    pool: PoolId,
    job_template: CompiledJob,
    job_durations_ms: BTreeMap<JobId, u64>,
    /// Pending events, by time.
    events: BTreeSet<(u64, Event)>,
    scheduler_cache: Cache,
}

impl ReplayCluster {
    pub(super) fn new(
        boot_duration_ms: u64,
        idle_timeout_ms: u64,
        machines_min: u32,
        machines_max: u32,
    ) -> ReplayCluster {
        let spec = JobSpec::from_yaml("command: train").expect("the job is valid");
        let mut cluster = ReplayCluster {
            instant_cluster: InstantCluster::new(),
            queue_wait_times_ms: Vec::new(),
            machines_peak: 0,
            unused_machine_count: 0,
            boot_duration_ms,
            // These two ids are placeholders until the provider and the pool are created below.
            provider: PrincipalId(0),
            pool: PoolId(0),
            job_template: compile(&spec, &CompileContext::EMPTY),
            job_durations_ms: BTreeMap::new(),
            events: BTreeSet::new(),
            scheduler_cache: Cache::default(),
        };
        cluster.connect_provider();
        let settings = ProvisioningSettings {
            provider: cluster.provider,
            shapes: vec![ShapeChoice {
                fallback_price_micros: None,
                name: "gpu8".into(),
                resources: Some(machine_resources()),
                hourly_price_micros: None,
            }],
            zones: Vec::new(),
            capacity_type: CapacityType::Dedicated,
            machines_min,
            machines_max,
            drain_policy: DrainPolicy::Wait,
            idle_timeout_ms,
            boot_timeout_ms: (2 * boot_duration_ms).max(60_000),
            vm_image: None,
            should_create_accounts: false,
            unsaved_data_timeout_ms: None,
            fallback_capacity_type: None,
        };
        cluster.pool = cluster.instant_cluster.state.pools.next_id();
        let new_pool_config = Some(Box::default());
        let settings = Box::new(settings);
        let configure = ProvisionCommand::ConfigurePool {
            pool: POOL_NAME.into(),
            new_pool_config,
            settings,
            initial_count: 0,
            should_remeasure: None,
        };
        cluster.instant_cluster.apply(ADMIN, &Command::Provision(configure));
        cluster
    }

    /// Submits a job with `task_count` tasks, each of which runs for the job's duration.
    pub(super) fn submit(&mut self, job: &TraceJob, task_count: u32, time_limit_ms: Option<u64>) {
        let mut compiled = CompiledJob { time_limit_ms, ..self.job_template.clone() };
        let group = &mut compiled.shape.groups[0];
        group.nodes_min = job.node_count;
        group.nodes_max = job.node_count;
        if job.gpus_per_node > 0 {
            group.gpus =
                GpuRequest { count: GpuQuantity::Whole(job.gpus_per_node), ..GpuRequest::NONE };
        }
        compiled.array = (task_count > 1).then(|| TaskArray {
            tasks: TaskRange { first: 0, len: task_count },
            running_max: None,
            failures_max: None,
            user_indices: Vec::new(),
        });
        let job_id =
            self.instant_cluster.submit((WorkspaceId(0), PrincipalId(0)), QueueId(0), compiled);
        self.job_durations_ms.insert(job_id, job.duration_ms);
    }

    /// Handles all events and autoscaler deadlines up to and including `end_at_ms`.
    pub(super) fn run_until(&mut self, end_at_ms: u64) {
        loop {
            let wake_at_ms = self.run_until_settled();
            let next_event_at_ms = self.events.first().map(|(at_ms, _)| *at_ms);
            let next_at_ms = wake_at_ms.into_iter().chain(next_event_at_ms).min();
            let Some(next_at_ms) = next_at_ms.filter(|at_ms| *at_ms <= end_at_ms) else { return };
            self.instant_cluster.now_ms = next_at_ms;
            while self.events.first().is_some_and(|(at_ms, _)| *at_ms <= next_at_ms) {
                match self.events.pop_first() {
                    Some((_, Event::AttemptExited(allocation))) => {
                        self.instant_cluster.report_exit(allocation)
                    }
                    Some((_, Event::MachineBooted(machine))) => self.join_machine(machine),
                    None => {}
                }
            }
        }
    }

    /// The machine time of the pool so far, in milliseconds.
    pub(super) fn machine_time_ms(&self) -> u64 {
        self.instant_cluster.state.machine_time(self.pool, self.instant_cluster.now_ms).total_ms
    }

    fn connect_provider(&mut self) {
        let add_service =
            ProvisionCommand::AddService { name: "cloud".into(), kind: ServiceKind::Provider };
        if let Reply::Created(Object::Service(id)) =
            self.instant_cluster.apply(ADMIN, &Command::Provision(add_service))
        {
            self.provider = id;
        }
        let [host, version, driver, account] = ["host", "1", "replay", "account"].map(Box::from);
        let instance = Some(ServiceInstance {
            host,
            version,
            driver_or_issuer: driver,
            account_or_url: account,
        });
        let set_instance = ProvisionCommand::SetInstance(self.provider, instance);
        self.instant_cluster.apply(Actor::Leader, &Command::Provision(set_instance));
    }

    /// Runs the scheduler and the autoscaler until neither has more to do. Returns the time at
    /// which the autoscaler must run again.
    fn run_until_settled(&mut self) -> Option<u64> {
        let scheduler_inputs = SchedulerInputs { chain_len_max: 1, ..SchedulerInputs::default() };
        loop {
            while self.instant_cluster.state.has_scheduling_work(self.instant_cluster.now_ms) {
                let round_result = plan(
                    &mut self.scheduler_cache,
                    &self.instant_cluster.state,
                    self.instant_cluster.now_ms,
                    &scheduler_inputs,
                    WorkBudget::UNLIMITED,
                );
                if round_result.plan.is_empty() {
                    break;
                }
                self.instant_cluster
                    .commit_plan_and_start(round_result.plan)
                    .into_iter()
                    .for_each(|id| self.on_attempt_started(id));
            }
            let decisions = decide(&self.instant_cluster.state, self.instant_cluster.now_ms);
            if decisions.commands.is_empty() && decisions.order_requests.is_empty() {
                return decisions.wake_at_ms;
            }
            decisions.commands.into_iter().for_each(|command| self.execute_command(command));
            decisions.order_requests.into_iter().for_each(|request| self.order_machines(request));
            self.machines_peak = self
                .machines_peak
                .max(self.instant_cluster.state.machine_index.not_deleted.len() as u32);
        }
    }

    /// Applies a command of the autoscaler. Evacuations and deletions finish immediately.
    fn execute_command(&mut self, command: ProvisionCommand) {
        self.instant_cluster.apply(Actor::Leader, &Command::Provision(command.clone()));
        if let ProvisionCommand::Drain { machine, .. } = command {
            let machine = &self.instant_cluster.state.machines[machine];
            let node = machine.node.expect("only machines that have joined are drained");
            let evacuation =
                Some(EvacuationResult { number: machine.evacuation_number, unsaved_data: None });
            let inventory = Inventory {
                evacuation,
                ..(*self.instant_cluster.state.nodes[node].inventory).clone()
            };
            self.instant_cluster.apply(
                Actor::Node(node),
                &Command::Node(NodeCommand::UpdateInventory { node, inventory }),
            );
        } else if let ProvisionCommand::Delete { machine, .. } = command {
            let machine = &self.instant_cluster.state.machines[machine];
            self.unused_machine_count += u64::from(machine.past_busy_ms == 0);
            self.report_observation(Observation::Deleted(machine.name.clone()));
        }
    }

    fn order_machines(
        &mut self,
        OrderRequest { pool, offering, count, gang_job, workspace }: OrderRequest,
    ) {
        let last_machine_id = MachineId(self.instant_cluster.state.last_machine_id);
        let ids = last_machine_id.0 + 1..=last_machine_id.0 + u64::from(count);
        let new_machine = |id: u64| NewMachine {
            name: generate_machine_name(POOL_NAME, id),
            token_id: TokenId::from_u128(id.into()),
            token_secret_sha256: SECRET_SHA256,
        };
        let machines = ids.clone().map(new_machine).collect();
        let order = Box::new(Order {
            pool,
            offering,
            gang_job,
            first_boot_inputs: FirstBootInputs::default(),
            machines,
            last_machine_id,
            workspace,
        });
        self.instant_cluster
            .apply(Actor::Leader, &Command::Provision(ProvisionCommand::Order(order)));
        for id in ids {
            self.report_observation(Observation::Created(generate_machine_name(POOL_NAME, id)));
            self.events.insert((
                self.instant_cluster.now_ms + self.boot_duration_ms,
                Event::MachineBooted(MachineId(id)),
            ));
        }
    }

    fn report_observation(&mut self, observation: Observation) {
        let record_command =
            Command::Provision(ProvisionCommand::RecordObservations(vec![observation]));
        // `Actor::User` covers services too.
        self.instant_cluster.apply(Actor::User(self.provider), &record_command);
    }

    fn join_machine(&mut self, id: MachineId) {
        let machine = &self.instant_cluster.state.machines[id];
        let inventory = build_inventory(&machine_resources(), &machine.name, id.0.into());
        let token = machine.token_id;
        let name = machine.name.to_string();
        let node = self.instant_cluster.state.nodes.next_id();
        // The node joins without capabilities, and then reports them in an inventory update.
        let join_inventory = Inventory { capabilities: None, ..inventory.clone() };
        let join = NodeCommand::Join {
            token,
            secret_sha256: SECRET_SHA256,
            name,
            inventory: join_inventory,
        };
        self.instant_cluster.apply(Actor::TokenBearer, &Command::Node(join));
        self.instant_cluster.apply(
            Actor::Node(node),
            &Command::Node(NodeCommand::UpdateInventory { node, inventory }),
        );
    }

    fn on_attempt_started(&mut self, id: AllocationId) {
        let job = self.instant_cluster.state.allocations[id].job;
        self.queue_wait_times_ms.push(
            self.instant_cluster.now_ms
                - self.instant_cluster.state.jobs[job].submitted_at.cluster_ms,
        );
        self.events.insert((
            self.instant_cluster.now_ms + self.job_durations_ms[&job],
            Event::AttemptExited(id),
        ));
    }
}

/// The resources of every machine.
fn machine_resources() -> MachineResources {
    MachineResources {
        amounts: Amounts { cpu_milli: 96_000, memory_bytes: 1 << 40, disk_bytes: 1 << 40 },
        gpu_count: GPUS_PER_MACHINE,
        gpu_model: "v100".into(),
        gpu_memory: Bytes(32 << 30),
        ..MachineResources::default()
    }
}
