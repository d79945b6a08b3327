//! The commands of scenario scripts, which run on a test cluster.
//!
//! ```text
//! user NAME                              adds a user
//! pool NAME                              adds a pool
//! queue NAME priority=5 pools=a,b [stopped]
//! policy QUEUE depth=1 aging=1h min_run=1m [fair] [preempts] [shortest] [strict]
//! rules QUEUE stop=5m [always]           sets the recommended rules;
//!        with `always`, all jobs of the queue are preemptible
//! close QUEUE, open QUEUE                stops or resumes the starting of the queue's tasks
//! workspace NAME weight=2 gpus=8         adds a workspace with a weight and a guarantee
//! workspace NAME gpus=8 model=h100       adds a workspace with a guarantee on one GPU model
//! reserve WORKSPACE nodes=2 in=1h for=4h
//! limit queue=Q|owner=U|workspace=W|each=Q gpus=8 tasks=4 cpus=16 [none]
//!        sets a quota, or removes it with `none`; `each=Q` limits each user of a queue
//! limit SCOPE gpus=8 model=h100          sets a quota on one GPU model
//!
//! join NAMES.. cpus=8 memory=64GiB gpus=h100:8,a100:2 pool=P rack=r1 labels=k:v
//! keep NODE [ITEM=200GiB ..]             sets the contents of the node's cache
//! drain NODE in=1h deadline=0s, undrain NODE
//! lose NODE, return NODE                 marks the node `Lost`, or reachable again
//! reap NODE                              reaps the node's stuck processes
//!
//! submit NAME nodes=2..4 cpus=4 memory=1GiB gpus=h100:8 array=0-99%4 priority=5 limit=1h
//!        queue=Q owner=U workspace=W pool=P within=rack prefer=rack only=a,b exclude=c
//!        labels=k:v after=JOB retry=2 reads=ITEM,.. spares=1 regrow=10m
//!        grace=30s notice=1m max_grace=1h prepare=10m backoff=0s
//!        [exclusive] [hold] [preemptible]
//!        `notice` is how long a stop waits for a checkpoint; `max_grace` limits the extended wait
//! submit NAME / ps cpus=2 / worker gpus=8      submits a job with several groups
//! submit NAME .. | main nodes=2 gpus=a100:8    submits a job with an alternative task shape
//! cancel JOB, hold JOB, release JOB
//! requeue JOB, extend JOB limit=2h [force]     as the job's owner
//! throttle JOB tasks=2                         limits an array's concurrent tasks
//!
//! plan                                   shows the next plan
//! commit                                 shows and applies the next plan
//! wait 10s                               advances the time
//! start ALLOCATION                       starts its ranks
//! checkpoint ALLOCATION                  reports a checkpoint
//! unprepared ALLOCATION NODE             fails its preparation on the node
//! exit ALLOCATION [NODES..] [code=1] [stuck]   ranks exit on NODES (default: all that are up);
//!        with `stuck`, their processes remain until `reap`
//! end ALLOCATION.. [code=1] [tasks=2]    starts and finishes the tasks of each allocation;
//!        with `tasks`, only that many tasks of its chain
//!
//! explain JOB [TASK]                     shows why the task waits
//! reason JOB [TASK]                      shows only the first line of `explain`
//! promises                               shows the stored promises
//! estimate JOB                           shows the job's estimated start time
//! jobs, nodes, events                    shows the jobs, the nodes, or the last events
//! ```

use super::args::{Args, parse_array, parse_duration_ms, parse_gpu_request, parse_node_range};
use super::show;
use crate::support::{self, TestCluster};
use yard_common::ExitCause;
use yard_common::amount::{Amounts, Bytes};
use yard_common::gpu::{GpuDevice, WHOLE_GPU_PARTS};
use yard_common::id::*;
use yard_common::state::NodeState;
use yard_core::agent::{AssignmentId, ChainLink, Exit, Report, ReportKind};
use yard_core::command::*;
use yard_core::job::{
    CheckpointPolicy, CompiledJob, GangSizing, Group, RequestedAmount, TaskArray, TaskShape,
};
use yard_core::locality::{CacheEntry, LocalityIndex, LocalityKey, LocalityKeys};
use yard_core::sharing::SharingCommand;
use yard_core::state::Allocation;
use yard_scheduler::{Cache, RoundResult, SchedulerInputs, WorkBudget};

/// Runs the commands of one script on its own test cluster.
pub(crate) struct ScriptRunner {
    pub(crate) cluster: TestCluster,
    cache: Cache,
    pub(crate) inputs: SchedulerInputs,
    /// The commands so far, for failure messages.
    pub(crate) history: Vec<String>,
}

impl ScriptRunner {
    pub(crate) fn new() -> ScriptRunner {
        let inputs = SchedulerInputs::default();
        ScriptRunner {
            cluster: TestCluster::new(),
            cache: Cache::default(),
            inputs,
            history: Vec::new(),
        }
    }

    /// Runs one command, and returns its output.
    pub(crate) fn run(&mut self, line: &str) -> String {
        self.history.push(line.to_string());
        let (command, arguments) = line.trim().split_once(' ').unwrap_or((line.trim(), ""));
        let args = Args::new(arguments);
        let first_arg = args.positional.first().copied().unwrap_or_default();
        match command {
            "user" => self.add_user(first_arg),
            "pool" => {
                self.apply_config(ConfigCommand::AddPool(first_arg.into(), PoolConfig::default()))
            }
            "queue" => self.add_queue(first_arg, &args),
            "policy" => self.set_queue_policy(first_arg, &args),
            "rules" => self.set_queue_rules(first_arg, &args),
            "requeue" | "extend" | "throttle" => return self.run_owner_command(command, &args),
            "workspace" | "reserve" => self.run_sharing_command(command, first_arg, &args),
            "estimate" => return self.format_estimate(JobId(first_arg.parse().expect("a number"))),
            "unprepared" => self.fail_preparation(
                AllocationId(first_arg.parse().expect("a number")),
                args.positional[1],
            ),
            "limit" => self.set_quota(&args),
            "join" => args.positional.iter().for_each(|name| self.join_node(name, &args)),
            "submit" => return self.submit(arguments),
            "keep" => {
                let cache_entries = args
                    .byte_sizes_by_key()
                    .map(|(name, bytes)| CacheEntry { key: locality_key(name), bytes });
                self.inputs
                    .locality
                    .set_node_entries(self.node_id(first_arg), cache_entries.collect());
            }
            "plan" => {
                let result = self.plan();
                return show::format_plan(&self.cluster.state, &result);
            }
            "commit" => return self.commit(),
            "end" => args
                .positional
                .iter()
                .for_each(|id| self.finish_tasks(id.parse().expect("a number"), &args)),
            "start" | "checkpoint" | "exit" => self.run_attempt_command(command, first_arg, &args),
            "reap" => self.reap(first_arg),
            "wait" => self.cluster.advance_time(parse_duration_ms(first_arg)),
            "drain" | "undrain" | "lose" | "return" => {
                self.run_node_command(command, first_arg, &args)
            }
            "cancel" | "hold" | "release" => self.run_job_command(command, first_arg),
            "close" | "open" => self.set_queue_starts_tasks(first_arg, command == "open"),
            "explain" => return self.explain(&args),
            "reason" => return self.explain(&args).split_inclusive('\n').take(1).collect(),
            "promises" => return show::format_promises(&self.cluster.state, self.cluster.now_ms),
            "jobs" => return show::format_jobs(&self.cluster.state),
            "nodes" => return show::format_nodes(&self.cluster.state),
            "events" => return show::format_events(self.cluster.last_events()),
            other => panic!("no such command: {other}"),
        }
        String::new()
    }

    fn apply_config(&mut self, command: ConfigCommand) {
        self.cluster.apply_ok(self.cluster.admin_actor(), Command::Config(command));
    }

    fn add_user(&mut self, name: &str) {
        let grants = vec![RoleGrant { workspace: None, role: Role::Admin }];
        let add_user =
            AccessCommand::AddUser { name: name.into(), unix_login: Some(name.into()), grants };
        self.cluster.apply_ok(self.cluster.admin_actor(), Command::Access(add_user));
    }

    fn queue_id(&self, name: &str) -> QueueId {
        self.cluster.state.queues.find(name).expect(name)
    }

    fn node_id(&self, name: &str) -> NodeId {
        self.cluster.state.nodes.find(name).expect(name)
    }

    fn pool_id(&self, name: &str) -> PoolId {
        self.cluster.state.pools.find(name).expect(name)
    }

    fn owner_id(&self, args: &Args<'_>) -> PrincipalId {
        let find = |name| self.cluster.state.principals.find(name).expect(name);
        args.get("owner").map_or(self.cluster.admin, find)
    }

    fn add_queue(&mut self, name: &str, args: &Args<'_>) {
        let priority = args.get("priority").map_or(0, |text| text.parse().expect("a number"));
        let pools = args.list("pools").iter().map(|pool| self.pool_id(pool)).collect();
        let starts_tasks = !args.has_flag("stopped");
        let config = QueueConfig { priority, pools, starts_tasks, ..QueueConfig::default() };
        self.apply_config(ConfigCommand::AddQueue(name.into(), config));
    }

    fn set_queue_starts_tasks(&mut self, name: &str, starts_tasks: bool) {
        let id = self.queue_id(name);
        let config = QueueConfig { starts_tasks, ..self.cluster.state.queues[id].settings.clone() };
        self.apply_config(ConfigCommand::SetQueue(id, config));
    }

    fn set_quota(&mut self, args: &Args<'_>) {
        let workspace_id = |name| self.cluster.state.workspaces.find(name).expect(name);
        let scope = match (args.get("queue"), args.get("each"), args.get("workspace")) {
            (Some(name), _, _) => QuotaScope::Queue(self.queue_id(name)),
            (_, Some(name), _) => QuotaScope::EachOwnerInQueue(self.queue_id(name)),
            (_, _, Some(name)) => QuotaScope::Workspace(workspace_id(name)),
            (None, None, None) => QuotaScope::Owner(self.owner_id(args)),
        };
        let parse_count =
            |key: &str| args.get(key).map(|text| text.parse::<u64>().expect("a number"));
        let quota = QuotaLimits {
            amounts: Amounts { cpu_milli: args.number_or("cpus", 0) * 1000, ..Amounts::ZERO },
            gpu_parts: parse_count("gpus").map(|gpus| gpus * u64::from(WHOLE_GPU_PARTS)),
            tasks: parse_count("tasks"),
            jobs: None,
            job_bytes: None,
        };
        if let Some(model) = args.get("model") {
            let gpu_parts = quota.gpu_parts;
            let command =
                SharingCommand::SetModelQuota { scope, gpu_model: model.into(), gpu_parts };
            self.cluster.apply_ok(self.cluster.admin_actor(), Command::Sharing(command));
            return;
        }
        let quota = (!args.has_flag("none")).then_some(quota);
        self.apply_config(ConfigCommand::SetQuota(scope, quota));
    }

    fn join_node(&mut self, name: &str, args: &Args<'_>) {
        let token = TokenId::from_u128(9);
        let secret_sha256 = [7; 32];
        let scope = TokenScope::JoinPool(
            args.get("pool").map_or(self.cluster.pool, |name| self.pool_id(name)),
        );
        let add_token =
            AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms: 60_000 };
        self.cluster.apply_ok(self.cluster.admin_actor(), Command::Access(add_token));
        let cpus = args.number_or("cpus", 8);
        let gpu_models = &[];
        let boot_number = 1;
        let mut inventory = support::node_inventory(name, cpus, gpu_models, boot_number);
        inventory.devices =
            args.list("gpus").iter().flat_map(|text| parse_devices(name, text)).collect();
        inventory.labels = args.labels("labels");
        inventory.labels.extend(args.get("rack").map(|rack| ("rack".into(), rack.into())));
        inventory.labels.sort();
        if let Some(bytes) = args.byte_size("memory") {
            inventory.amounts.memory_bytes = bytes;
        }
        let name = name.to_string();
        let join = NodeCommand::Join { token, secret_sha256, name, inventory };
        self.cluster.apply_ok(Actor::TokenBearer, Command::Node(join));
    }

    fn submit(&mut self, text: &str) -> String {
        let mut shape_texts = text.split(" | ");
        let mut group_texts = shape_texts.next().unwrap_or_default().split(" / ");
        let job_args = Args::new(group_texts.next().unwrap_or_default());
        let mut compiled = support::single_task_job();
        compiled.name = job_args.positional[0].into();
        compiled.shape.groups =
            group_texts.map(|group_text| parse_group(&Args::new(group_text))).collect();
        if compiled.shape.groups.is_empty() {
            compiled.shape.groups = vec![Group { name: "main".into(), ..parse_group(&job_args) }];
        }
        self.set_job_fields(&mut compiled, &job_args);
        let parse_alternative = |text| TaskShape {
            groups: vec![parse_group(&Args::new(text))],
            ..compiled.shape.clone()
        };
        compiled.other_shapes = shape_texts.map(parse_alternative).collect();
        let workspace =
            self.cluster.state.workspaces.find(job_args.get("workspace").unwrap_or("default"));
        let queue = job_args.get("queue").map_or(self.cluster.queue, |name| self.queue_id(name));
        let submission = JobSubmission {
            queue,
            workspace: workspace.expect("the workspace exists"),
            ..self.cluster.submission(compiled)
        };
        let owner = self.owner_id(&job_args);
        let request_id = self.cluster.next_request_id();
        let command = Command::Job(JobCommand::Submit(Box::new(submission)));
        match self.cluster.apply(Actor::User(owner), Some(request_id), command).reply {
            Ok(Reply::Job(job)) => format!("job {job}\n"),
            other => format!("{other:?}\n"),
        }
    }

    /// Sets the job-wide fields from the arguments of `submit`. Spares are added to the node count
    /// of the last group.
    fn set_job_fields(&self, compiled: &mut CompiledJob, args: &Args<'_>) {
        compiled.shape.is_exclusive = args.has_flag("exclusive");
        compiled.shape.pool = args.get("pool").map(|name| self.pool_id(name));
        compiled.shape.selector.required_topology_level = args.get("within").map(String::from);
        compiled.shape.selector.preferred_topology_level = args.get("prefer").map(String::from);
        compiled.shape.selector.only_nodes = args.list("only");
        compiled.shape.selector.exclude_nodes = args.list("exclude");
        compiled.shape.selector.labels = args.labels("labels");
        compiled.priority = args.get("priority").map_or(0, |text| text.parse().expect("a number"));
        compiled.time_limit_ms = args.duration_ms("limit");
        if args.get("spares").or(args.get("regrow")).is_some() {
            let spares = args.number_or("spares", 0) as u32;
            let regrow_after_ms = args.duration_ms("regrow").unwrap_or(0);
            let (group_index, group) =
                (0..).zip(&mut compiled.shape.groups).last().expect("the job has a group");
            group.nodes_min += spares;
            group.nodes_max += spares;
            compiled.sizing =
                Some(GangSizing { group_index, spare_count: spares, regrow_after_ms });
            compiled.checkpoint = Some(CheckpointPolicy { wait_ms: 60_000, total_wait_ms_max: 0 });
        }
        if args.has_flag("preemptible") {
            compiled.preemptible = Some(true);
            compiled.checkpoint = Some(CheckpointPolicy { wait_ms: 60_000, total_wait_ms_max: 0 });
        }
        if let Some(wait_ms) = args.duration_ms("notice") {
            let total_wait_ms_max = args.duration_ms("max_grace").unwrap_or(0);
            compiled.checkpoint = Some(CheckpointPolicy { wait_ms, total_wait_ms_max });
        }
        compiled.grace_ms = args.duration_ms("grace").unwrap_or(compiled.grace_ms);
        if let Some(timeout_ms) = args.duration_ms("prepare") {
            compiled.prepare_timeout_ms = timeout_ms;
            compiled.slow_preparation_marker = Some(true);
        }
        if let Some(backoff_ms) = args.duration_ms("backoff") {
            compiled.retry.backoff_min_ms = backoff_ms;
            compiled.retry.backoff_max_ms = backoff_ms;
        }
        compiled.starts_held = args.has_flag("hold");
        compiled.retry.user = args.number_or("retry", 0) as u16;
        compiled.dependencies.on_success =
            args.list("after").iter().map(|id| JobId(id.parse().expect("a number"))).collect();
        let inputs: Vec<_> = args.list("reads").iter().map(|name| locality_key(name)).collect();
        let keys = LocalityKeys { inputs, packages: None, image: None };
        compiled.locality = (!keys.inputs.is_empty()).then(|| keys.into());
        compiled.array = args.get("array").map(|text| {
            let (tasks, running_max) = parse_array(text);
            TaskArray { tasks, running_max, failures_max: None, user_indices: Vec::new() }
        });
    }

    /// Plans with an unlimited budget.
    pub(crate) fn plan(&mut self) -> RoundResult {
        self.plan_within(WorkBudget::UNLIMITED)
    }

    /// Plans with and without the cache, compares the plans, and lints the result.
    pub(crate) fn plan_within(&mut self, budget: WorkBudget) -> RoundResult {
        let state = &self.cluster.state;
        let now_ms = self.cluster.now_ms;
        let result = yard_scheduler::plan(&mut self.cache, state, now_ms, &self.inputs, budget);
        let mut empty_cache = Cache::default();
        let without_cache =
            yard_scheduler::plan(&mut empty_cache, state, now_ms, &self.inputs, budget);
        assert_eq!(result, without_cache, "a plan with the cache equals a plan without it");
        let violations = yard_scheduler::lint(state, now_ms, &self.inputs, &result);
        assert!(violations.is_empty(), "{}\n{result:#?}\n{violations:#?}", self.history.join("\n"));
        // Locality may change where a job runs, but must not delay it. Check this only for the
        // first placement, since later ones see different free nodes with and without locality.
        if budget == WorkBudget::UNLIMITED && !self.inputs.locality.is_empty() {
            let inputs =
                SchedulerInputs { locality: LocalityIndex::default(), ..self.inputs.clone() };
            let without_locality =
                yard_scheduler::plan(&mut Cache::default(), state, now_ms, &inputs, budget);
            let first_job = |result: &RoundResult| {
                result.plan.placements.first().map(|placement| placement.job)
            };
            assert_eq!(first_job(&result), first_job(&without_locality), "locality delays no job");
        }
        result
    }

    /// Plans, and commits the plan. Asserts that every node that the plan adds to a running gang
    /// has become a spare, and that every preemption victim is being stopped.
    fn commit(&mut self) -> String {
        let result = self.plan();
        match self.cluster.apply_ok(Actor::Leader, Command::Plan(result.plan.clone())) {
            Reply::PlanApplied { placements } => {
                let state = &self.cluster.state;
                for addition in result.plan.node_additions.iter().flatten() {
                    let spares = state.allocations[addition.allocation].spares();
                    let is_spare = |assignment: &AssignmentChoice| {
                        spares.iter().any(|spare| spare.node == assignment.node)
                    };
                    assert!(
                        addition.assignments.iter().all(is_spare),
                        "{}\n{addition:?}",
                        self.history.join("\n")
                    );
                }
                for victim in
                    result.plan.preemptions().iter().flat_map(|preemption| &preemption.victims)
                {
                    assert!(
                        state.allocations[*victim].stop_cause.is_some(),
                        "{}",
                        self.history.join("\n")
                    );
                }
                show::format_committed_plan(state, &result, &placements)
            }
            other => panic!("{other:?}"),
        }
    }

    /// Runs the next tasks of an allocation to completion, and releases it after the last one.
    fn finish_tasks(&mut self, allocation_id: u64, args: &Args<'_>) {
        let allocation_id = AllocationId(allocation_id);
        let exit_code = args.number_or("code", 0) as i32;
        let allocation = self.cluster.state.allocations[allocation_id].clone();
        let task_count = args.number_or("tasks", allocation.remaining_chain().len().into()) as u32;
        let chain = allocation
            .chain
            .slice(allocation.ended_task_count, allocation.ended_task_count + task_count);
        let exit_of = |link: &ChainLink| Exit {
            link: *link,
            cause: ExitCause::Exited(exit_code),
            actual_status: None,
            rank: None,
        };
        let exits: Vec<_> = chain.0.iter().map(exit_of).collect();
        let is_chain_finished = allocation.remaining_chain().len() == task_count;
        let has_several_nodes = allocation.assignments.len() > 1;
        let report_kinds = [
            has_several_nodes.then_some(ReportKind::Ready),
            Some(ReportKind::Started(chain)),
            Some(ReportKind::Exited(exits)),
            is_chain_finished.then_some(ReportKind::Reaped),
        ];
        for kind in report_kinds.into_iter().flatten() {
            for assignment in &allocation.assignments {
                self.send_report(
                    assignment.node,
                    Allocation::assignment_id(allocation_id, assignment),
                    kind.clone(),
                );
            }
        }
    }

    fn send_report(&mut self, node: NodeId, assignment_id: AssignmentId, kind: ReportKind) {
        let reports = vec![Report {
            sequence: self.cluster.next_report_sequence(node),
            assignment: assignment_id,
            kind,
        }];
        self.cluster
            .apply_ok(Actor::Node(node), Command::Report(NodeReportBatch { node, reports }));
    }

    /// Runs `start`, `checkpoint` or `exit`: sends an attempt's reports from the named nodes, or
    /// from all that are up.
    fn run_attempt_command(&mut self, action: &str, allocation_id: &str, args: &Args<'_>) {
        let allocation_id = AllocationId(allocation_id.parse().expect("a number"));
        let allocation = self.cluster.state.allocations[allocation_id].clone();
        let first_task = allocation.chain.slice(0, 1);
        // Unless `code=` is given, the exit cause of a stopped attempt is the cause of the stop.
        let rank_exit_cause = ExitCause::Exited(args.number_or("code", 1) as i32);
        let cause =
            allocation.stop_cause.filter(|_| args.get("code").is_none()).unwrap_or(rank_exit_cause);
        let exit = Exit { link: first_task.0[0], cause, actual_status: None, rank: None };
        let report_kinds = match action {
            "start" => vec![ReportKind::Ready, ReportKind::Started(first_task)],
            "checkpoint" => {
                let is_for_planned_stop = false;
                let step = self.cluster.now_ms;
                vec![support::checkpoint_report(step, is_for_planned_stop)]
            }
            _ if args.has_flag("stuck") => vec![ReportKind::Exited(vec![exit])],
            _ => vec![ReportKind::Exited(vec![exit]), ReportKind::Reaped],
        };
        let named_nodes = args.positional[1..].iter().filter(|word| **word != "stuck");
        let named_nodes: Vec<NodeId> = named_nodes.map(|name| self.node_id(name)).collect();
        for kind in report_kinds {
            for assignment in
                allocation.assignments.iter().filter(|assignment| !assignment.is_over())
            {
                let is_up = self.cluster.state.nodes[assignment.node].state == NodeState::Up;
                if is_up && (named_nodes.is_empty() || named_nodes.contains(&assignment.node)) {
                    self.send_report(
                        assignment.node,
                        Allocation::assignment_id(allocation_id, assignment),
                        kind.clone(),
                    );
                }
            }
        }
    }

    fn reap(&mut self, name: &str) {
        let node = self.node_id(name);
        let leftovers = self.cluster.state.nodes[node].leftover_assignments.clone();
        for (assignment_id, _) in leftovers.iter() {
            self.send_report(node, *assignment_id, ReportKind::Reaped);
        }
    }

    fn run_node_command(&mut self, action: &str, name: &str, args: &Args<'_>) {
        let node = self.node_id(name);
        let command = match action {
            "drain" => {
                let delay_ms = args.duration_ms("in").unwrap_or(0);
                let grace_ms = args.duration_ms("deadline");
                let schedule = DrainSchedule { delay_ms, grace_ms, reason: "repair".into() };
                NodeCommand::Drain { node, schedule }
            }
            "undrain" => NodeCommand::Undrain(node),
            "lose" => return self.cluster.mark_lost(node),
            _ => return self.cluster.mark_reachable(node),
        };
        self.cluster.apply_ok(self.cluster.admin_actor(), Command::Node(command));
    }

    fn run_job_command(&mut self, action: &str, id: &str) {
        let job = JobId(id.parse().expect("a number"));
        let reason = "as asked".to_string();
        self.cluster.apply_job_command(match action {
            "cancel" => JobCommand::Cancel { job, tasks: None, reason },
            "hold" => JobCommand::Hold { job, reason },
            _ => JobCommand::Release(job),
        });
    }

    fn explain(&self, args: &Args<'_>) -> String {
        let number = |index: usize| {
            args.positional.get(index).map_or(0, |text| text.parse().expect("a number"))
        };
        let job = JobId(number(0));
        let task = number(1) as TaskIndex;
        let state = &self.cluster.state;
        let now_ms = self.cluster.now_ms;
        let explanation = yard_scheduler::explain(state, now_ms, &self.inputs, job, task);
        format!("{}\n", super::explanation::render(&explanation.expect("the task exists")))
    }
}

/// The locality key of a cached item, from the last eight bytes of its name.
fn locality_key(name: &str) -> LocalityKey {
    LocalityKey(name.bytes().fold(0, |key, byte| key << 8 | u64::from(byte)))
}

fn parse_group(args: &Args<'_>) -> Group {
    let (nodes_min, nodes_max) = parse_node_range(args.get("nodes").unwrap_or("1"));
    let cpus: u64 = args.number_or("cpus", 1);
    Group {
        name: args.positional[0].into(),
        nodes_min,
        nodes_max,
        cpus: RequestedAmount::Exactly(cpus * 1000),
        memory: RequestedAmount::Exactly(args.byte_size("memory").unwrap_or(1 << 30)),
        gpus: args.get("gpus").map(parse_gpu_request).unwrap_or_default(),
        ..support::group_of_nodes(1, 1)
    }
}

/// Parses a node's GPUs of one model, such as `h100:8` or `mig-1g.10gb:4`.
fn parse_devices(node: &str, text: &str) -> Vec<GpuDevice> {
    let (model, count) = text.split_once(':').expect("devices are model:count");
    let mig = model.strip_prefix("mig-").map(|profile| profile.parse().expect("a MIG profile"));
    let model = if mig.is_some() { "a100" } else { model };
    let device = |index| GpuDevice {
        uuid: format!("GPU-{node}-{text}-{index}"),
        model: model.into(),
        memory: Bytes(80 << 30),
        mig,
        healthy: true,
    };
    (0..count.parse().expect("a count")).map(device).collect::<Vec<_>>()
}
