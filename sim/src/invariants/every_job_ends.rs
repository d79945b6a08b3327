//! After the last fault everything comes to its end within a bound of time. First every job that
//! was asked for until then, though others are asked for that stand behind it: nobody starves. Then
//! everything: every job in a terminal state, nothing held or left behind, no process on any
//! machine, every node back and none cordoned, though nobody helps it, every member at the same
//! entry, every client answered (P1). The world asks; this is the question.

use crate::world::World;
use yard_common::id::JobId;
use yard_common::state::NodeState;
use yard_core::state::Job;

impl World {
    /// What was asked for before the last fault and is not at its end yet.
    #[must_use]
    pub fn unfinished_before(&self) -> Option<String> {
        let at = self.latest_member()?;
        if self.members[at].applied.index < self.seen_index {
            return Some("no member knows yet what was committed".into());
        }
        let mut jobs = self.members[at].state.jobs.iter();
        let open = jobs.find(|(id, job)| *id < self.first_after && !job.state.is_terminal());
        open.map(|(id, job)| told(id, job))
    }

    /// What is not at its end yet; none if everything is.
    #[must_use]
    pub fn unfinished(&self) -> Option<String> {
        let commands = self.stats.commands;
        let wanted = self.scenario.commands;
        if commands < wanted {
            return Some(format!("only {commands} commands of {wanted} are applied"));
        }
        let at = self.latest_member()?;
        let state = &self.members[at].state;
        let job = state.jobs.iter().find(|(_, job)| !job.state.is_terminal());
        if let Some((id, job)) = job {
            return Some(told(id, job));
        }
        if let Some((id, _)) = state.allocations.iter().next() {
            return Some(format!("allocation {id} is still held"));
        }
        for (id, node) in state.nodes.iter() {
            if !node.leftovers.is_empty() {
                return Some(format!("node {id} still owes {:?}", node.leftovers));
            }
            if node.state != NodeState::Up {
                return Some(format!("node {id} is {}", node.state));
            }
            if let Some(cordon) = &node.cordon {
                return Some(format!("node {id} is still cordoned: {}", cordon.reason));
            }
        }
        for (at, machine) in self.machines.iter().enumerate() {
            if let Some((id, _)) = machine.shims.iter().next() {
                return Some(format!("machine {at} still has assignment {id}"));
            }
        }
        let behind = |member: &crate::member::Member| {
            member.up && member.enrolled && member.applied.index < self.seen_index
        };
        if let Some(at) = self.members.iter().position(behind) {
            return Some(format!("member {at} is behind"));
        }
        let asking = |client: &crate::client::Client| client.wish.is_some();
        self.clients.iter().any(asking).then(|| "a client still waits for an answer".into())
    }
}

fn told(id: JobId, job: &Job) -> String {
    let tasks: Vec<_> = job.tasks.iter().map(|(run, s)| format!("{run}:{:?}", s.phase)).collect();
    format!("job {id} is {} [{}], {:?}", job.state, tasks.join(" "), job.waits)
}
