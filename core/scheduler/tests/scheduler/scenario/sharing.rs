//! The commands of scenario scripts that set queue policies and rules, fair shares and
//! reservations, estimate a start time, act as a job's owner, or make a node's preparation fail.
//! `script.rs` lists their syntax.

use super::args::Args;
use super::script::ScriptRunner;
use super::show::format_minutes_until;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::{AllocationId, JobId};
use yard_core::command::{Actor, Command, ConfigCommand, JobAdjustment, JobCommand, QueueConfig};
use yard_core::sharing::{
    Backfill, Entitlement, ForcedPreemption, NewReservation, QueuePolicy, QueueRules,
    SharingCommand,
};
use yard_scheduler::Commitment;

impl ScriptRunner {
    pub(super) fn set_queue_policy(&mut self, name: &str, args: &Args<'_>) {
        let backfill_modes = [("shortest", Backfill::ShortestFirst), ("strict", Backfill::Off)];
        let policy = Some(QueuePolicy {
            backfill: backfill_modes
                .iter()
                .find(|(word, _)| args.has_flag(word))
                .map_or(Backfill::Easy, |(_, mode)| *mode),
            backfill_depth: args.number_or("depth", 16) as u32,
            uses_fair_share: args.has_flag("fair"),
            aging_ms: args.duration_ms("aging"),
            may_preempt: args.has_flag("preempts"),
            min_run_ms: args.duration_ms("min_run").unwrap_or(0),
            ..QueuePolicy::DEFAULT
        });
        let queue_id = self.cluster.state.queues.find(name).expect(name);
        let config = QueueConfig { policy, ..self.cluster.state.queues[queue_id].settings.clone() };
        self.cluster.apply_ok(
            self.cluster.admin_actor(),
            Command::Config(ConfigCommand::SetQueue(queue_id, config)),
        );
    }

    /// Gives a queue the rules in `args`, and the recommended values for all other rules.
    pub(super) fn set_queue_rules(&mut self, name: &str, args: &Args<'_>) {
        let mut rules = QueueRules { stop_ms_max: args.duration_ms("stop"), ..QueueRules::NONE };
        if args.has_flag("always") {
            rules.forced_preemption = ForcedPreemption::Always;
        }
        let rules = Some(rules.with_recommended_values().into());
        let queue_id = self.cluster.state.queues.find(name).expect(name);
        let config = QueueConfig { rules, ..self.cluster.state.queues[queue_id].settings.clone() };
        self.cluster.apply_ok(
            self.cluster.admin_actor(),
            Command::Config(ConfigCommand::SetQueue(queue_id, config)),
        );
    }

    /// Runs the script command `requeue`, `extend` or `throttle` as the job's owner. Returns the
    /// text for the script's output: `refused` if the state refuses the command, or else nothing.
    pub(super) fn run_owner_command(&mut self, script_command: &str, args: &Args<'_>) -> String {
        let job = JobId(args.positional[0].parse().expect("a number"));
        let adjustment = JobAdjustment {
            time_limit_ms: args.duration_ms("limit"),
            running_max: args.get("tasks").map(|count| count.parse().expect("a number")),
            force_marker: args.has_flag("force").then_some(true),
            ..JobAdjustment::default()
        };
        let command = match script_command {
            "requeue" => JobCommand::Requeue { job, tasks: None },
            _ => JobCommand::Adjust { job, adjustment },
        };
        let owner = Actor::User(self.cluster.state.jobs[job].owner);
        match self.cluster.apply(owner, None, Command::Job(command)).reply {
            Ok(_) => String::new(),
            Err(_) => "refused\n".into(),
        }
    }

    /// Runs the script command `workspace`, which creates a workspace with a fair-share weight and
    /// guaranteed GPUs, or `reserve`, which reserves nodes for a workspace. `name` is that of the
    /// workspace.
    pub(super) fn run_sharing_command(
        &mut self,
        script_command: &str,
        name: &str,
        args: &Args<'_>,
    ) {
        let cluster = &mut self.cluster;
        if script_command == "workspace" {
            cluster.apply_ok(
                cluster.admin_actor(),
                Command::Config(ConfigCommand::AddWorkspace(name.into())),
            );
        }
        let workspace = cluster.state.workspaces.find(name).expect(name);
        let weight = args.number_or("weight", 1) as u32;
        let gpu_parts = args.number_or("gpus", 0) * u64::from(yard_common::gpu::WHOLE_GPU_PARTS);
        let sharing_command = match (script_command, args.get("model")) {
            ("workspace", Some(model)) => {
                SharingCommand::SetModelGuarantee { workspace, gpu_model: model.into(), gpu_parts }
            }
            ("workspace", None) => SharingCommand::SetEntitlement(
                workspace,
                Entitlement { weight, gpu_parts, cpu_milli: 0 },
            ),
            _ => SharingCommand::Reserve(Box::new(NewReservation {
                name: name.into(),
                workspace,
                pool: cluster.pool,
                labels: Vec::new(),
                node_count: args.number_or("nodes", 1) as u32,
                start_wall_ms: cluster.state.clock.wall_ms + args.duration_ms("in").unwrap_or(0),
                duration_ms: args.duration_ms("for").expect("the reservation has a duration"),
                later_starts_wall_ms: None,
            })),
        };
        cluster.apply_ok(cluster.admin_actor(), Command::Sharing(sharing_command));
    }

    /// The estimated start of a job's first task, as text.
    pub(super) fn format_estimate(&self, job: JobId) -> String {
        let state = &self.cluster.state;
        let now_ms = self.cluster.now_ms;
        let first_task = 0;
        let estimate = yard_scheduler::explain(state, now_ms, &self.inputs, job, first_task)
            .and_then(|explanation| explanation.start_estimate);
        let Some(estimate) = estimate else { return "no estimate\n".into() };
        let nodes: Vec<_> = estimate.nodes.iter().map(|id| &*state.nodes[*id].name).collect();
        let minutes = format_minutes_until(estimate.at_ms, now_ms);
        let firm_suffix = if estimate.commitment == Commitment::Firm { ", firm" } else { "" };
        let nodes = nodes.join(" ");
        format!("starts in {minutes}m on [{nodes}]: {:?}{firm_suffix}\n", estimate.basis)
    }

    /// Reports that the node `name` failed to prepare an attempt, and that the gang's other nodes
    /// stopped.
    pub(super) fn fail_preparation(&mut self, allocation_id: AllocationId, name: &str) {
        let failing_node = self.cluster.state.nodes.find(name).expect(name);
        let mut nodes: Vec<_> = self.cluster.state.allocations[allocation_id].nodes().collect();
        // The failing node reports first.
        nodes.sort_by_key(|node| *node != failing_node);
        for node in nodes {
            let cause = if node == failing_node {
                ExitCause::PrepareFailed(PrepareStep::Setup)
            } else {
                ExitCause::StoppedWithGang
            };
            self.cluster.report_exited(node, allocation_id, cause);
            self.cluster.report_reaped(node, allocation_id);
        }
    }
}
