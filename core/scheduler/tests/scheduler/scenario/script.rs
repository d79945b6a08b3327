//! The commands of scenario scripts.
//!
//! ```text
//! user NAME                          pool NAME
//! queue NAME priority=5 pools=a,b [stopped]
//! limit queue=Q|owner=U|workspace=W|each=Q gpus=8 tasks=4 cpus=16     (none: removes it)
//! join NAMES.. cpus=8 memory=64GiB gpus=h100:8,a100:2 pool=P rack=r1 labels=k:v
//! submit NAME nodes=2..4 cpus=4 memory=1GiB gpus=h100:8 array=0-99%4 priority=5 limit=1h
//!        queue=Q owner=U pool=P within=rack prefer=rack only=a,b exclude=c labels=k:v
//!        after=JOB retry=2 reads=THING,.. spares=1 regrow=10m [exclusive] [hold]
//!        (of a gang: NAME / ps cpus=2 / worker gpus=8)
//! keep NODE [THING=200GiB ..]           reports the node's whole cache
//! plan       shows the next plan                     commit     also applies it
//! end ALLOCATION.. [code=1] [tasks=2]   runs its next tasks to completion
//! start ALLOCATION    checkpoint ALLOCATION    starts its ranks; reports a checkpoint
//! exit ALLOCATION [NODES..] [code=1] [stuck]   its ranks exit there, or on all up nodes
//! reap NODE                             reaps the node's stuck processes
//! wait 10s    drain NODE in=1h deadline=0s    undrain NODE    lose NODE    return NODE
//! cancel JOB    hold JOB    release JOB    close QUEUE    open QUEUE
//! explain JOB [TASK]    jobs    nodes    events
//! policy QUEUE depth=1 aging=1h min_run=1m [fair] [preempts] [shortest] [strict]
//! workspace NAME weight=2 gpus=8        reserve WORKSPACE nodes=2 in=1h for=4h
//! submit .. workspace=W [preemptible] | main nodes=2 gpus=a100:8     (with an alternative)
//! estimate JOB                          unprepared ALLOCATION NODE
//! ```

use super::show;
use super::words::{Args, array, duration_ms, gpus, span};
use crate::support::{self, Lab};
use yard_common::ExitCause;
use yard_common::amount::{Amounts, Bytes};
use yard_common::gpu::{GPU_PARTS, GpuDevice};
use yard_common::id::*;
use yard_common::state::NodeState;
use yard_core::agent::{AssignmentId, ChainLink, Exit, Report, ReportKind};
use yard_core::command::*;
use yard_core::job::{Array, CheckpointPolicy, Group, JobPlan, RequestedAmount, Shape, Sizing};
use yard_core::locality::{Kept, Locality, LocalityKey, LocalityKeys};
use yard_core::state::Allocation;
use yard_scheduler::{Budget, Cache, Planned, Policy};

pub(crate) struct Script {
    pub(crate) lab: Lab,
    cache: Cache,
    pub(crate) policy: Policy,
    /// The commands so far, for failure messages.
    pub(crate) lines: Vec<String>,
}

impl Script {
    pub(crate) fn new() -> Script {
        let policy = Policy::default();
        Script { lab: Lab::new(), cache: Cache::default(), policy, lines: Vec::new() }
    }

    /// Runs one command, and returns its output.
    pub(crate) fn run(&mut self, line: &str) -> String {
        self.lines.push(line.to_string());
        let (name, rest) = line.trim().split_once(' ').unwrap_or((line.trim(), ""));
        let args = Args::new(rest);
        let first = args.plain.first().copied().unwrap_or_default();
        match name {
            "user" => self.user(first),
            "pool" => self.holder(Holder::AddPool(first.into(), PoolChange::default())),
            "queue" => self.queue(first, &args),
            "policy" => self.queue_policy(first, &args),
            "workspace" | "reserve" => self.sharing(name, first, &args),
            "estimate" => return self.estimate(JobId(first.parse().expect("a number"))),
            "unprepared" => {
                self.unprepared(AllocationId(first.parse().expect("a number")), args.plain[1])
            }
            "limit" => self.limit(&args),
            "join" => args.plain.iter().for_each(|name| self.join(name, &args)),
            "submit" => return self.submit(rest),
            "keep" => {
                let kept =
                    args.all_bytes().map(|(name, bytes)| Kept { key: locality_key(name), bytes });
                self.policy.locality.tell(self.node_id(first), kept.collect());
            }
            "plan" => {
                let planned = self.plan();
                return show::plan(&self.lab.state, &planned);
            }
            "commit" => return self.commit(),
            "end" => {
                args.plain.iter().for_each(|id| self.end(id.parse().expect("a number"), &args))
            }
            "start" | "checkpoint" | "exit" => self.attempt(name, first, &args),
            "reap" => self.reap(first),
            "wait" => self.lab.wait(duration_ms(first)),
            "drain" | "undrain" | "lose" | "return" => self.node(name, first, &args),
            "cancel" | "hold" | "release" => self.job(name, first),
            "close" | "open" => self.switch(first, name == "open"),
            "explain" => return self.explain(&args),
            "jobs" => return show::jobs(&self.lab.state),
            "nodes" => return show::nodes(&self.lab.state),
            "events" => return show::events(self.lab.events()),
            other => panic!("no such command: {other}"),
        }
        String::new()
    }

    fn holder(&mut self, command: Holder) {
        self.lab.ok(self.lab.user(), Command::Holder(command));
    }

    fn user(&mut self, name: &str) {
        let grants = vec![Grant { workspace: None, role: Role::Admin }];
        let add = Access::AddUser { name: name.into(), unix: Some(name.into()), grants };
        self.lab.ok(self.lab.user(), Command::Access(add));
    }

    fn queue_id(&self, name: &str) -> QueueId {
        self.lab.state.queues.find(name).expect(name)
    }

    fn node_id(&self, name: &str) -> NodeId {
        self.lab.state.nodes.find(name).expect(name)
    }

    fn pool_id(&self, name: &str) -> PoolId {
        self.lab.state.pools.find(name).expect(name)
    }

    fn owner(&self, args: &Args<'_>) -> PrincipalId {
        let find = |name| self.lab.state.principals.find(name).expect(name);
        args.get("owner").map_or(self.lab.admin, find)
    }

    fn queue(&mut self, name: &str, args: &Args<'_>) {
        let priority = args.get("priority").map_or(0, |text| text.parse().expect("a number"));
        let pools = args.list("pools").iter().map(|pool| self.pool_id(pool)).collect();
        let starts = !args.has("stopped");
        let change = QueueChange { priority, pools, starts, ..QueueChange::default() };
        self.holder(Holder::AddQueue(name.into(), change));
    }

    fn switch(&mut self, name: &str, starts: bool) {
        let id = self.queue_id(name);
        let change = QueueChange { starts, ..self.lab.state.queues[id].set.clone() };
        self.holder(Holder::SetQueue(id, change));
    }

    fn limit(&mut self, args: &Args<'_>) {
        let workspace = |name| self.lab.state.workspaces.find(name).expect(name);
        let scope = match (args.get("queue"), args.get("each"), args.get("workspace")) {
            (Some(name), _, _) => LimitScope::Queue(self.queue_id(name)),
            (_, Some(name), _) => LimitScope::EachOwner(self.queue_id(name)),
            (_, _, Some(name)) => LimitScope::Workspace(workspace(name)),
            (None, None, None) => LimitScope::Owner(self.owner(args)),
        };
        let count = |key: &str| args.get(key).map(|text| text.parse::<u64>().expect("a number"));
        let limit = HolderLimit {
            amounts: Amounts { cpu_milli: args.number("cpus", 0) * 1000, ..Amounts::ZERO },
            gpu_parts: count("gpus").map(|gpus| gpus * u64::from(GPU_PARTS)),
            tasks: count("tasks"),
            jobs: None,
            job_bytes: None,
        };
        let limit = (!args.has("none")).then_some(limit);
        self.holder(Holder::SetLimit(scope, limit));
    }

    fn join(&mut self, name: &str, args: &Args<'_>) {
        let token = TokenId::from_u128(9);
        let secret_sha256 = [7; 32];
        let scope = Scope::Join(args.get("pool").map_or(self.lab.pool, |name| self.pool_id(name)));
        let add = Access::AddToken { token, secret_sha256, scope, life_ms: 60_000 };
        self.lab.ok(self.lab.user(), Command::Access(add));
        let cpus = args.number("cpus", 8);
        let mut inventory = support::inventory(name, cpus, &[], 1);
        inventory.devices = args.list("gpus").iter().flat_map(|text| devices(name, text)).collect();
        inventory.labels = args.labels("labels");
        inventory.labels.extend(args.get("rack").map(|rack| ("rack".into(), rack.into())));
        inventory.labels.sort();
        if let Some(bytes) = args.bytes("memory") {
            inventory.amounts.memory_bytes = bytes;
        }
        let name = name.to_string();
        let join = NodeCommand::Join { token, secret_sha256, name, inventory };
        self.lab.ok(Actor::Bearer, Command::Node(join));
    }

    fn submit(&mut self, text: &str) -> String {
        let mut shapes = text.split(" | ");
        let mut parts = shapes.next().unwrap_or_default().split(" / ");
        let head = Args::new(parts.next().unwrap_or_default());
        let mut plan = support::single();
        plan.name = head.plain[0].into();
        plan.shape.groups = parts.map(|part| group(&Args::new(part))).collect();
        if plan.shape.groups.is_empty() {
            plan.shape.groups = vec![Group { name: "main".into(), ..group(&head) }];
        }
        self.fill(&mut plan, &head);
        let other = |text| Shape { groups: vec![group(&Args::new(text))], ..plan.shape.clone() };
        plan.any_of = shapes.map(other).collect();
        let workspace = self.lab.state.workspaces.find(head.get("workspace").unwrap_or("default"));
        let queue = head.get("queue").map_or(self.lab.queue, |name| self.queue_id(name));
        let submit = Submit {
            queue,
            workspace: workspace.expect("the workspace exists"),
            ..self.lab.submission(plan)
        };
        let owner = self.owner(&head);
        let request = self.lab.request();
        let command = Command::Job(JobCommand::Submit(Box::new(submit)));
        match self.lab.apply(Actor::User(owner), Some(request), command).reply {
            Ok(Reply::Job(job)) => format!("job {job}\n"),
            other => format!("{other:?}\n"),
        }
    }

    fn fill(&self, plan: &mut JobPlan, args: &Args<'_>) {
        plan.shape.exclusive = args.has("exclusive");
        plan.shape.pool = args.get("pool").map(|name| self.pool_id(name));
        plan.shape.place.within = args.get("within").map(String::from);
        plan.shape.place.prefer = args.get("prefer").map(String::from);
        plan.shape.place.only_nodes = args.list("only");
        plan.shape.place.exclude_nodes = args.list("exclude");
        plan.shape.place.labels = args.labels("labels");
        plan.priority = args.get("priority").map_or(0, |text| text.parse().expect("a number"));
        plan.time_limit_ms = args.duration_ms("limit");
        if args.get("spares").or(args.get("regrow")).is_some() {
            let spares = args.number("spares", 0) as u32;
            let regrow_after_ms = args.duration_ms("regrow").unwrap_or(0);
            let (index, group) = (0..).zip(&mut plan.shape.groups).last().expect("it has a group");
            group.nodes_min += spares;
            group.nodes_max += spares;
            plan.sizing = Some(Sizing { group: index, spares, regrow_after_ms });
            plan.checkpoint = Some(CheckpointPolicy { notice_ms: 60_000, max_grace_ms: 0 });
        }
        if args.has("preemptible") {
            plan.preemptible = Some(true);
            plan.checkpoint = Some(CheckpointPolicy { notice_ms: 60_000, max_grace_ms: 0 });
        }
        plan.hold = args.has("hold");
        plan.retry.user = args.number("retry", 0) as u16;
        plan.after.ok =
            args.list("after").iter().map(|id| JobId(id.parse().expect("a number"))).collect();
        let inputs: Vec<_> = args.list("reads").iter().map(|name| locality_key(name)).collect();
        let keys = LocalityKeys { inputs, packages: None, image: None };
        plan.locality = (!keys.inputs.is_empty()).then(|| keys.into());
        plan.array = args.get("array").map(|text| {
            let (tasks, running_max) = array(text);
            Array { tasks, running_max, failures_max: None, shown: Vec::new() }
        });
    }

    /// Plans with an unlimited budget.
    pub(crate) fn plan(&mut self) -> Planned {
        self.plan_within(Budget::UNLIMITED)
    }

    /// Plans with and without the cache, compares the plans, and lints the result.
    pub(crate) fn plan_within(&mut self, budget: Budget) -> Planned {
        let state = &self.lab.state;
        let now_ms = self.lab.now_ms;
        let planned = yard_scheduler::plan(&mut self.cache, state, now_ms, &self.policy, budget);
        let mut empty_cache = Cache::default();
        let fresh = yard_scheduler::plan(&mut empty_cache, state, now_ms, &self.policy, budget);
        assert_eq!(planned, fresh, "a plan with the cache equals a plan without it");
        let violations = yard_scheduler::lint(state, now_ms, &self.policy, &planned);
        assert!(violations.is_empty(), "{}\n{planned:#?}\n{violations:#?}", self.lines.join("\n"));
        // Only the first placement of a round sees the same free nodes with and without locality.
        if budget == Budget::UNLIMITED && !self.policy.locality.is_empty() {
            let without_locality = Policy { locality: Locality::default(), ..self.policy.clone() };
            let fresh = yard_scheduler::plan(
                &mut Cache::default(),
                state,
                now_ms,
                &without_locality,
                budget,
            );
            let first =
                |planned: &Planned| planned.plan.placements.first().map(|placement| placement.job);
            assert_eq!(first(&planned), first(&fresh), "locality delays no job");
        }
        planned
    }

    fn commit(&mut self) -> String {
        let planned = self.plan();
        match self.lab.ok(Actor::Leader, Command::Plan(planned.plan.clone())) {
            Reply::Planned { placements } => {
                let state = &self.lab.state;
                for more in planned.plan.more_nodes.iter().flatten() {
                    let spares = state.allocations[more.allocation].spares();
                    let has =
                        |share: &ShareChoice| spares.iter().any(|spare| spare.node == share.node);
                    assert!(more.shares.iter().all(has), "{}\n{more:?}", self.lines.join("\n"));
                }
                for victim in
                    planned.plan.preemptions().iter().flat_map(|preemption| &preemption.victims)
                {
                    assert!(
                        state.allocations[*victim].cause.is_some(),
                        "{}",
                        self.lines.join("\n")
                    );
                }
                show::committed(state, &planned, &placements)
            }
            other => panic!("{other:?}"),
        }
    }

    /// Runs the next tasks of an allocation to completion, and releases it after the last one.
    fn end(&mut self, id: u64, args: &Args<'_>) {
        let id = AllocationId(id);
        let code = args.number("code", 0) as i32;
        let allocation = self.lab.state.allocations[id].clone();
        let tasks = args.number("tasks", allocation.left().len().into()) as u32;
        let chain = allocation.chain.slice(allocation.ended, allocation.ended + tasks);
        let exit = |link: &ChainLink| Exit {
            link: *link,
            cause: ExitCause::Exited(code),
            status: None,
            rank: None,
        };
        let exits: Vec<_> = chain.0.iter().map(exit).collect();
        let last = allocation.left().len() == tasks;
        let gang = allocation.shares.len() > 1;
        let steps = [
            gang.then_some(ReportKind::Ready),
            Some(ReportKind::Started(chain)),
            Some(ReportKind::Exited(exits)),
            last.then_some(ReportKind::Reaped),
        ];
        for what in steps.into_iter().flatten() {
            for share in &allocation.shares {
                self.report(share.node, Allocation::assignment(id, share), what.clone());
            }
        }
    }

    fn report(&mut self, node: NodeId, assignment: AssignmentId, what: ReportKind) {
        let reports = vec![Report { sequence: self.lab.next_sequence(node), assignment, what }];
        self.lab.ok(Actor::Node(node), Command::Report(NodeReport { node, reports }));
    }

    /// Sends an attempt's reports from the named nodes, or from all that are up.
    fn attempt(&mut self, action: &str, id: &str, args: &Args<'_>) {
        let id = AllocationId(id.parse().expect("a number"));
        let allocation = self.lab.state.allocations[id].clone();
        let chain = allocation.chain.slice(0, 1);
        // The exit cause of a stopped attempt is the cause of the stop.
        let own = ExitCause::Exited(args.number("code", 1) as i32);
        let cause = allocation.cause.filter(|_| args.get("code").is_none()).unwrap_or(own);
        let exit = Exit { link: chain.0[0], cause, status: None, rank: None };
        let steps = match action {
            "start" => vec![ReportKind::Ready, ReportKind::Started(chain)],
            "checkpoint" => vec![support::checkpoint(self.lab.now_ms, false)],
            _ if args.has("stuck") => vec![ReportKind::Exited(vec![exit])],
            _ => vec![ReportKind::Exited(vec![exit]), ReportKind::Reaped],
        };
        let named = args.plain[1..].iter().filter(|word| **word != "stuck");
        let named: Vec<NodeId> = named.map(|name| self.node_id(name)).collect();
        for what in steps {
            for share in allocation.shares.iter().filter(|share| !share.is_over()) {
                let is_up = self.lab.state.nodes[share.node].state == NodeState::Up;
                if is_up && (named.is_empty() || named.contains(&share.node)) {
                    self.report(share.node, Allocation::assignment(id, share), what.clone());
                }
            }
        }
    }

    fn reap(&mut self, name: &str) {
        let node = self.node_id(name);
        let leftovers = self.lab.state.nodes[node].leftovers.clone();
        for (assignment, _) in leftovers.iter() {
            self.report(node, *assignment, ReportKind::Reaped);
        }
    }

    fn node(&mut self, action: &str, name: &str, args: &Args<'_>) {
        let node = self.node_id(name);
        let command = match action {
            "drain" => {
                let in_ms = args.duration_ms("in").unwrap_or(0);
                let deadline_ms = args.duration_ms("deadline");
                let plan = DrainPlan { in_ms, deadline_ms, reason: "repair".into() };
                NodeCommand::Drain { node, plan }
            }
            "undrain" => NodeCommand::Undrain(node),
            "lose" => return self.lab.lose(node),
            _ => return self.lab.bring_back(node),
        };
        self.lab.ok(self.lab.user(), Command::Node(command));
    }

    fn job(&mut self, action: &str, id: &str) {
        let job = JobId(id.parse().expect("a number"));
        let reason = "as asked".to_string();
        self.lab.job(match action {
            "cancel" => JobCommand::Cancel { job, tasks: None, reason },
            "hold" => JobCommand::Hold { job, reason },
            _ => JobCommand::Release(job),
        });
    }

    fn explain(&self, args: &Args<'_>) -> String {
        let number =
            |index: usize| args.plain.get(index).map_or(0, |text| text.parse().expect("a number"));
        let job = JobId(number(0));
        let task = number(1) as TaskIndex;
        let state = &self.lab.state;
        let now_ms = self.lab.now_ms;
        let explanation = yard_scheduler::explain(state, now_ms, &self.policy, job, task);
        format!("{}\n", super::explanation::render(&explanation.expect("the task exists")))
    }
}

/// The locality key of a cached item, from the last eight bytes of its name.
fn locality_key(name: &str) -> LocalityKey {
    LocalityKey(name.bytes().fold(0, |sum, byte| sum << 8 | u64::from(byte)))
}

fn group(args: &Args<'_>) -> Group {
    let (nodes_min, nodes_max) = span(args.get("nodes").unwrap_or("1"));
    let cpus: u64 = args.number("cpus", 1);
    Group {
        name: args.plain[0].into(),
        nodes_min,
        nodes_max,
        cpus: RequestedAmount::Exactly(cpus * 1000),
        memory: RequestedAmount::Exactly(args.bytes("memory").unwrap_or(1 << 30)),
        gpus: args.get("gpus").map(gpus).unwrap_or_default(),
        ..support::group(1, 1)
    }
}

/// `h100:8` or `mig-1g.10gb:4`
fn devices(node: &str, text: &str) -> Vec<GpuDevice> {
    let (model, count) = text.split_once(':').expect("devices are model:count");
    let mig = model.strip_prefix("mig-").map(|profile| profile.parse().expect("a MIG profile"));
    let model = if mig.is_some() { "a100" } else { model };
    let device = |position| GpuDevice {
        uuid: format!("GPU-{node}-{text}-{position}"),
        model: model.into(),
        memory: Bytes(80 << 30),
        mig,
        healthy: true,
    };
    (0..count.parse().expect("a count")).map(device).collect::<Vec<_>>()
}
