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
        let id = self.lab.state.queues.find(name).expect(name);
        let change = QueueChange { policy, ..self.lab.state.queues[id].set.clone() };
        self.lab.ok(self.lab.user(), Command::Holder(Holder::SetQueue(id, change)));
    }

    pub(super) fn sharing(&mut self, action: &str, name: &str, args: &Args<'_>) {
        let lab = &mut self.lab;
        if action == "workspace" {
            lab.ok(lab.user(), Command::Holder(Holder::AddWorkspace(name.into())));
        }
        let workspace = lab.state.workspaces.find(name).expect(name);
        let weight = args.number("weight", 1) as u32;
        let gpu_parts = args.number("gpus", 0) * 10_000;
        let command = match action {
            "workspace" => {
                SharingCommand::Entitle(workspace, Entitlement { weight, gpu_parts, cpu_milli: 0 })
            }
            _ => SharingCommand::Reserve(Box::new(NewReservation {
                name: name.into(),
                workspace,
                pool: lab.pool,
                labels: Vec::new(),
                nodes: args.number("nodes", 1) as u32,
                from_wall_ms: lab.state.clock.wall_ms + args.duration_ms("in").unwrap_or(0),
                for_ms: args.duration_ms("for").expect("a length"),
            })),
        };
        lab.ok(lab.user(), Command::Sharing(command));
    }

    pub(super) fn estimate(&self, job: JobId) -> String {
        let state = &self.lab.state;
        let now_ms = self.lab.now_ms;
        let start = yard_scheduler::explain(state, now_ms, &self.policy, job, 0)
            .and_then(|explanation| explanation.start);
        let start = start.expect("the job waits for resources");
        let nodes: Vec<_> = start.nodes.iter().map(|id| &*state.nodes[*id].name).collect();
        let when = start.at_ms.map_or("?".into(), |ms| ((ms - now_ms) / 60_000).to_string());
        format!("starts in {when}m on [{}]: {:?}\n", nodes.join(" "), start.basis)
    }

    /// One node of a gang fails to prepare, and the others stop.
    pub(super) fn unprepared(&mut self, id: AllocationId, name: &str) {
        let failing = self.lab.state.nodes.find(name).expect(name);
        let mut nodes: Vec<_> = self.lab.state.allocations[id].nodes().collect();
        nodes.sort_by_key(|node| *node != failing);
        for node in nodes {
            let cause = if node == failing {
                ExitCause::PrepareFailed(PrepareStep::Setup)
            } else {
                ExitCause::StoppedWithGang
            };
            self.lab.exit(node, id, cause);
            self.lab.reap(node, id);
        }
    }
}
