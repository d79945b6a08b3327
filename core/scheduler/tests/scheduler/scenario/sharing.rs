//! The script commands for scheduling policies.

use super::script::Script;
use super::words::Args;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::{AllocationId, JobId};
use yard_core::command::{Command, Holder, QueueChange};
use yard_core::sharing::{Backfill, Entitlement, NewReservation, QueuePolicy, SharingCommand};

impl Script {
    pub(super) fn queue_policy(&mut self, name: &str, args: &Args<'_>) {
        let modes = [("shortest", Backfill::ShortestFirst), ("strict", Backfill::Off)];
        let policy = Some(QueuePolicy {
            backfill: modes
                .iter()
                .find(|(word, _)| args.has(word))
                .map_or(Backfill::Easy, |(_, mode)| *mode),
            backfill_depth: args.number("depth", 16) as u32,
            fair_share: args.has("fair"),
            aging_ms: args.duration_ms("aging"),
            preempts: args.has("preempts"),
            min_run_ms: args.duration_ms("min_run").unwrap_or(0),
            ..QueuePolicy::DEFAULT
        });
        let queue_id = self.lab.state.queues.find(name).expect(name);
        let config = QueueChange { policy, ..self.lab.state.queues[queue_id].set.clone() };
        self.lab.ok(self.lab.user(), Command::Holder(Holder::SetQueue(queue_id, config)));
    }

    /// Runs `workspace`, which creates one with a weight and a guarantee, or `reserve`.
    pub(super) fn sharing(&mut self, action: &str, name: &str, args: &Args<'_>) {
        let cluster = &mut self.lab;
        if action == "workspace" {
            cluster.ok(cluster.user(), Command::Holder(Holder::AddWorkspace(name.into())));
        }
        let workspace = cluster.state.workspaces.find(name).expect(name);
        let weight = args.number("weight", 1) as u32;
        let gpu_parts = args.number("gpus", 0) * 10_000;
        let command = match action {
            "workspace" => {
                SharingCommand::Entitle(workspace, Entitlement { weight, gpu_parts, cpu_milli: 0 })
            }
            _ => SharingCommand::Reserve(Box::new(NewReservation {
                name: name.into(),
                workspace,
                pool: cluster.pool,
                labels: Vec::new(),
                nodes: args.number("nodes", 1) as u32,
                from_wall_ms: cluster.state.clock.wall_ms + args.duration_ms("in").unwrap_or(0),
                for_ms: args.duration_ms("for").expect("a length"),
            })),
        };
        cluster.ok(cluster.user(), Command::Sharing(command));
    }

    /// The estimated start of a job's first task, as text.
    pub(super) fn estimate(&self, job: JobId) -> String {
        let state = &self.lab.state;
        let now_ms = self.lab.now_ms;
        let estimate = yard_scheduler::explain(state, now_ms, &self.policy, job, 0)
            .and_then(|explanation| explanation.start);
        let estimate = estimate.expect("the job waits for resources");
        let nodes: Vec<_> = estimate.nodes.iter().map(|id| &*state.nodes[*id].name).collect();
        let minutes_until_start = estimate
            .at_ms
            .map_or("?".into(), |starts_at_ms| ((starts_at_ms - now_ms) / 60_000).to_string());
        format!("starts in {minutes_until_start}m on [{}]: {:?}\n", nodes.join(" "), estimate.basis)
    }

    /// Reports that the node `name` failed to prepare an attempt, and that the gang's other nodes
    /// stopped.
    pub(super) fn unprepared(&mut self, allocation_id: AllocationId, name: &str) {
        let failing_node = self.lab.state.nodes.find(name).expect(name);
        let mut nodes: Vec<_> = self.lab.state.allocations[allocation_id].nodes().collect();
        nodes.sort_by_key(|node| *node != failing_node);
        for node in nodes {
            let cause = if node == failing_node {
                ExitCause::PrepareFailed(PrepareStep::Setup)
            } else {
                ExitCause::StoppedWithGang
            };
            self.lab.exit(node, allocation_id, cause);
            self.lab.reap(node, allocation_id);
        }
    }
}
