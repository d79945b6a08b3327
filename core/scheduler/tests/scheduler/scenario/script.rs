//! What the commands of a script do.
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
//! keep NODE [THING=200GiB ..]           tells all that the node has of what jobs read
//! plan       shows what the next round starts        commit     and lets it happen
//! end ALLOCATION.. [code=1] [tasks=2]   its next tasks run to their end
//! start ALLOCATION    checkpoint ALLOCATION    its ranks run; they have saved their work
//! exit ALLOCATION [NODES..] [code=1] [stuck]   its ranks end there, or on all that are up
//! reap NODE                             what was stuck there is gone
//! wait 10s    drain NODE in=1h deadline=0s    undrain NODE    lose NODE    return NODE
//! cancel JOB    hold JOB    release JOB    close QUEUE    open QUEUE
//! explain JOB [TASK]    jobs    nodes    events
//! policy QUEUE depth=1 aging=1h min_run=1m [fair] [preempts] [shortest] [strict]
//! workspace NAME weight=2 gpus=8        reserve WORKSPACE nodes=2 in=1h for=4h
//! submit .. workspace=W [preemptible] | main nodes=2 gpus=a100:8     (with an alternative)
//! estimate JOB                          unprepared ALLOCATION NODE
//! ```

use super::show;
use super::words::{Words, array, duration_ms, gpus, span};
use crate::support::{self, Lab};
use yard_common::ExitCause;
use yard_common::amount::{Amounts, Bytes};
use yard_common::gpu::{GPU_PARTS, GpuDevice};
use yard_common::id::*;
use yard_common::state::NodeState;
use yard_common::state::TaskState;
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
    /// The commands so far, for who has to find out what went wrong.
    pub(crate) lines: Vec<String>,
}

impl Script {
    pub(crate) fn new() -> Script {
        let policy = Policy::default();
        Script { lab: Lab::new(), cache: Cache::default(), policy, lines: Vec::new() }
    }

    /// Runs one command, and returns what it has to tell.
    pub(crate) fn run(&mut self, line: &str) -> String {
        self.lines.push(line.to_string());
        let (name, rest) = line.trim().split_once(' ').unwrap_or((line.trim(), ""));
        let words = Words::new(rest);
        let first = words.plain.first().copied().unwrap_or_default();
        match name {
            "user" => self.user(first),
            "pool" => self.holder(Holder::AddPool(first.into(), PoolChange::default())),
            "queue" => self.queue(first, &words),
            "policy" => self.queue_policy(first, &words),
            "workspace" | "reserve" => self.sharing(name, first, &words),
            "estimate" => return self.estimate(JobId(first.parse().expect("a number"))),
            "unprepared" => {
                self.unprepared(AllocationId(first.parse().expect("a number")), words.plain[1])
            }
            "limit" => self.limit(&words),
            "join" => words.plain.iter().for_each(|name| self.join(name, &words)),
            "submit" => return self.submit(rest),
            "keep" => {
                let kept = words.all_bytes().map(|(name, bytes)| Kept { key: thing(name), bytes });
                self.policy.locality.tell(self.node_id(first), kept.collect());
            }
            "plan" => {
                let planned = self.plan();
                return show::plan(&self.lab.state, &planned);
            }
            "commit" => return self.commit(),
            "end" => {
                words.plain.iter().for_each(|id| self.end(id.parse().expect("a number"), &words))
            }
            "start" | "checkpoint" | "exit" => self.attempt(name, first, &words),
            "reap" => self.reap(first),
            "wait" => self.lab.wait(duration_ms(first)),
            "drain" | "undrain" | "lose" | "return" => self.node(name, first, &words),
            "cancel" | "hold" | "release" => self.job(name, first),
            "close" | "open" => self.switch(first, name == "open"),
            "explain" => return self.explain(&words),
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

    fn owner(&self, words: &Words<'_>) -> PrincipalId {
        let find = |name| self.lab.state.principals.find(name).expect(name);
        words.get("owner").map_or(self.lab.admin, find)
    }

    fn queue(&mut self, name: &str, words: &Words<'_>) {
        let priority = words.get("priority").map_or(0, |text| text.parse().expect("a number"));
        let pools = words.list("pools").iter().map(|pool| self.pool_id(pool)).collect();
        let starts = !words.has("stopped");
        let change = QueueChange { priority, pools, starts, ..QueueChange::default() };
        self.holder(Holder::AddQueue(name.into(), change));
    }

    fn switch(&mut self, name: &str, starts: bool) {
        let id = self.queue_id(name);
        let change = QueueChange { starts, ..self.lab.state.queues[id].set.clone() };
        self.holder(Holder::SetQueue(id, change));
    }

    fn limit(&mut self, words: &Words<'_>) {
        let workspace = |name| self.lab.state.workspaces.find(name).expect(name);
        let scope = match (words.get("queue"), words.get("each"), words.get("workspace")) {
            (Some(name), _, _) => LimitScope::Queue(self.queue_id(name)),
            (_, Some(name), _) => LimitScope::EachOwner(self.queue_id(name)),
            (_, _, Some(name)) => LimitScope::Workspace(workspace(name)),
            (None, None, None) => LimitScope::Owner(self.owner(words)),
        };
        let count = |key: &str| words.get(key).map(|text| text.parse::<u64>().expect("a number"));
        let limit = HolderLimit {
            amounts: Amounts { cpu_milli: words.number("cpus", 0) * 1000, ..Amounts::ZERO },
            gpu_parts: count("gpus").map(|gpus| gpus * u64::from(GPU_PARTS)),
            tasks: count("tasks"),
            jobs: None,
            job_bytes: None,
        };
        let limit = (!words.has("none")).then_some(limit);
        self.holder(Holder::SetLimit(scope, limit));
    }

    fn join(&mut self, name: &str, words: &Words<'_>) {
        let (token, secret_sha256) = (TokenId::from_u128(9), [7; 32]);
        let scope = Scope::Join(words.get("pool").map_or(self.lab.pool, |name| self.pool_id(name)));
        let add = Access::AddToken { token, secret_sha256, scope, life_ms: 60_000 };
        self.lab.ok(self.lab.user(), Command::Access(add));
        let cpus = words.number("cpus", 8);
        let mut inventory = support::inventory(name, cpus, &[], 1);
        inventory.devices =
            words.list("gpus").iter().flat_map(|text| devices(name, text)).collect();
        inventory.labels = words.labels("labels");
        inventory.labels.extend(words.get("rack").map(|rack| ("rack".into(), rack.into())));
        inventory.labels.sort();
        if let Some(bytes) = words.bytes("memory") {
            inventory.amounts.memory_bytes = bytes;
        }
        let name = name.to_string();
        let join = NodeCommand::Join { token, secret_sha256, name, inventory };
        self.lab.ok(Actor::Bearer, Command::Node(join));
    }

    fn submit(&mut self, text: &str) -> String {
        let mut shapes = text.split(" | ");
        let mut parts = shapes.next().unwrap_or_default().split(" / ");
        let head = Words::new(parts.next().unwrap_or_default());
        let mut plan = support::single();
        plan.name = head.plain[0].into();
        plan.shape.groups = parts.map(|part| group(&Words::new(part))).collect();
        if plan.shape.groups.is_empty() {
            plan.shape.groups = vec![Group { name: "main".into(), ..group(&head) }];
        }
        self.fill(&mut plan, &head);
        let other = |text| Shape { groups: vec![group(&Words::new(text))], ..plan.shape.clone() };
        plan.any_of = shapes.map(other).collect();
        let workspace = self.lab.state.workspaces.find(head.get("workspace").unwrap_or("default"));
        let queue = head.get("queue").map_or(self.lab.queue, |name| self.queue_id(name));
        let submit = Submit {
            queue,
            workspace: workspace.expect("the workspace exists"),
            ..self.lab.submission(plan)
        };
        let (owner, request) = (self.owner(&head), self.lab.request());
        let command = Command::Job(JobCommand::Submit(Box::new(submit)));
        match self.lab.apply(Actor::User(owner), Some(request), command).reply {
            Ok(Reply::Job(job)) => format!("job {job}\n"),
            other => format!("{other:?}\n"),
        }
    }

    fn fill(&self, plan: &mut JobPlan, words: &Words<'_>) {
        plan.shape.exclusive = words.has("exclusive");
        plan.shape.pool = words.get("pool").map(|name| self.pool_id(name));
        plan.shape.place.within = words.get("within").map(String::from);
        plan.shape.place.prefer = words.get("prefer").map(String::from);
        plan.shape.place.only_nodes = words.list("only");
        plan.shape.place.exclude_nodes = words.list("exclude");
        plan.shape.place.labels = words.labels("labels");
        plan.priority = words.get("priority").map_or(0, |text| text.parse().expect("a number"));
        plan.time_limit_ms = words.duration_ms("limit");
        if words.get("spares").or(words.get("regrow")).is_some() {
            let spares = words.number("spares", 0) as u32;
            let regrow_after_ms = words.duration_ms("regrow").unwrap_or(0);
            let (at, group) = (0..).zip(&mut plan.shape.groups).last().expect("it has a group");
            group.nodes_min += spares;
            group.nodes_max += spares;
            plan.sizing = Some(Sizing { group: at, spares, regrow_after_ms });
            plan.checkpoint = Some(CheckpointPolicy { notice_ms: 60_000, max_grace_ms: 0 });
        }
        if words.has("preemptible") {
            plan.preemptible = Some(true);
            plan.checkpoint = Some(CheckpointPolicy { notice_ms: 60_000, max_grace_ms: 0 });
        }
        plan.hold = words.has("hold");
        plan.retry.user = words.number("retry", 0) as u16;
        plan.after.ok =
            words.list("after").iter().map(|id| JobId(id.parse().expect("a number"))).collect();
        let inputs: Vec<_> = words.list("reads").iter().map(|name| thing(name)).collect();
        let keys = LocalityKeys { inputs, packages: None, image: None };
        plan.locality = (!keys.inputs.is_empty()).then(|| keys.into());
        plan.array = words.get("array").map(|text| {
            let (tasks, running_max) = array(text);
            Array { tasks, running_max, failures_max: None, shown: Vec::new() }
        });
    }

    /// Plans as much as it takes.
    pub(crate) fn plan(&mut self) -> Planned {
        self.plan_within(Budget::UNLIMITED)
    }

    /// Plans with the cache and without, and holds the plan against the rules.
    pub(crate) fn plan_within(&mut self, budget: Budget) -> Planned {
        let (state, now_ms) = (&self.lab.state, self.lab.now_ms);
        let planned = yard_scheduler::plan(&mut self.cache, state, now_ms, &self.policy, budget);
        let mut none = Cache::default();
        let fresh = yard_scheduler::plan(&mut none, state, now_ms, &self.policy, budget);
        assert_eq!(planned, fresh, "a plan with the cache equals a plan without it");
        let violations = yard_scheduler::lint(state, now_ms, &self.policy, &planned);
        assert!(violations.is_empty(), "{}\n{planned:#?}\n{violations:#?}", self.lines.join("\n"));
        // Only the first choice of a round sees the same free nodes with and without locality. A
        // gang in backoff may choose before the first placement, by reserving its shares.
        let may_reserve = state
            .jobs
            .iter()
            .any(|(_, job)| job.plan.is_gang() && job.tasks.counts().of(TaskState::Backoff) > 0);
        if budget == Budget::UNLIMITED && !self.policy.locality.is_empty() && !may_reserve {
            let blind = Policy { locality: Locality::default(), ..self.policy.clone() };
            let fresh = yard_scheduler::plan(&mut Cache::default(), state, now_ms, &blind, budget);
            let first = |planned: &Planned| planned.plan.placements.first().map(|one| one.job);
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
                    let has = |share: &ShareChoice| spares.iter().any(|it| it.node == share.node);
                    assert!(more.shares.iter().all(has), "{}\n{more:?}", self.lines.join("\n"));
                }
                for victim in planned.plan.preemptions().iter().flat_map(|it| &it.victims) {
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

    /// Runs the next tasks of an allocation to their end, and lets its resources go with the last.
    fn end(&mut self, id: u64, words: &Words<'_>) {
        let (id, code) = (AllocationId(id), words.number("code", 0) as i32);
        let allocation = self.lab.state.allocations[id].clone();
        let tasks = words.number("tasks", allocation.left().len().into()) as u32;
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

    /// Some nodes of an attempt, or all that can, tell what became of it.
    fn attempt(&mut self, verb: &str, id: &str, words: &Words<'_>) {
        let id = AllocationId(id.parse().expect("a number"));
        let allocation = self.lab.state.allocations[id].clone();
        let chain = allocation.chain.slice(0, 1);
        // What was stopped ends with the cause of the stop.
        let own = ExitCause::Exited(words.number("code", 1) as i32);
        let cause = allocation.cause.filter(|_| words.get("code").is_none()).unwrap_or(own);
        let exit = Exit { link: chain.0[0], cause, status: None, rank: None };
        let steps = match verb {
            "start" => vec![ReportKind::Ready, ReportKind::Started(chain)],
            "checkpoint" => vec![support::checkpoint(self.lab.now_ms, false)],
            _ if words.has("stuck") => vec![ReportKind::Exited(vec![exit])],
            _ => vec![ReportKind::Exited(vec![exit]), ReportKind::Reaped],
        };
        let named = words.plain[1..].iter().filter(|word| **word != "stuck");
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

    fn node(&mut self, verb: &str, name: &str, words: &Words<'_>) {
        let node = self.node_id(name);
        let command = match verb {
            "drain" => {
                let in_ms = words.duration_ms("in").unwrap_or(0);
                let deadline_ms = words.duration_ms("deadline");
                let plan = DrainPlan { in_ms, deadline_ms, reason: "repair".into() };
                NodeCommand::Drain { node, plan }
            }
            "undrain" => NodeCommand::Undrain(node),
            "lose" => return self.lab.lose(node),
            _ => return self.lab.bring_back(node),
        };
        self.lab.ok(self.lab.user(), Command::Node(command));
    }

    fn job(&mut self, verb: &str, id: &str) {
        let (job, reason) = (JobId(id.parse().expect("a number")), "as asked".to_string());
        self.lab.job(match verb {
            "cancel" => JobCommand::Cancel { job, tasks: None, reason },
            "hold" => JobCommand::Hold { job, reason },
            _ => JobCommand::Release(job),
        });
    }

    fn explain(&self, words: &Words<'_>) -> String {
        let number =
            |at: usize| words.plain.get(at).map_or(0, |text| text.parse().expect("a number"));
        let (job, task) = (JobId(number(0)), number(1) as TaskIndex);
        let (state, now_ms) = (&self.lab.state, self.lab.now_ms);
        let explanation = yard_scheduler::explain(state, now_ms, &self.policy, job, task);
        format!("{}\n", super::explanation::render(&explanation.expect("the task exists")))
    }
}

/// A thing that nodes keep, by the first letters of its name.
fn thing(name: &str) -> LocalityKey {
    LocalityKey(name.bytes().fold(0, |sum, byte| sum << 8 | u64::from(byte)))
}

fn group(words: &Words<'_>) -> Group {
    let (nodes_min, nodes_max) = span(words.get("nodes").unwrap_or("1"));
    let cpus: u64 = words.number("cpus", 1);
    Group {
        name: words.plain[0].into(),
        nodes_min,
        nodes_max,
        cpus: RequestedAmount::Exactly(cpus * 1000),
        memory: RequestedAmount::Exactly(words.bytes("memory").unwrap_or(1 << 30)),
        gpus: words.get("gpus").map(gpus).unwrap_or_default(),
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
