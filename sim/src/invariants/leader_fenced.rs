//! A leader *stamps* each command that it proposes with its id. Once a leader has started, no
//! command that an earlier leader stamped takes effect, even if both lead in the same term.
//! Membership changes are exempt. Part of property P6 (see the parent module).

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use yard_common::id::LeaderId;
use yard_core::command::{ClusterCommand, Command, Rejection};

/// Tracks the leader that started last.
#[derive(Debug, Default)]
pub struct LeaderFenced {
    current_leader: Option<LeaderId>,
}

impl Invariant for LeaderFenced {
    fn name(&self) -> &'static str {
        "leader_fenced"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        let Observation::CommandApplied(applied_command) = observation else { return Ok(()) };
        let stamping_leader = applied_command.envelope.leader;
        let is_refused = applied_command.result.reply == Err(Rejection::StaleLeader);
        if matches!(applied_command.command, Command::Cluster(ClusterCommand::SetVoters { .. })) {
            // A membership change takes effect through the Raft log, whichever leader stamped it.
            return Ok(());
        }
        if *applied_command.command == Command::Cluster(ClusterCommand::LeaderStarted) {
            let is_newer_leader = self.current_leader.is_none_or(|leader| stamping_leader > leader);
            let should_be_refused = !is_newer_leader;
            if is_refused != should_be_refused {
                return Err(format!(
                    "leader {stamping_leader} after {:?}: refused: {is_refused}",
                    self.current_leader
                ));
            }
            if !is_refused {
                self.current_leader = Some(stamping_leader);
            }
        } else {
            let leader = self.current_leader;
            let should_be_refused = leader != Some(stamping_leader);
            if is_refused != should_be_refused {
                return Err(format!(
                    "a command of {stamping_leader} under {leader:?}: refused: {is_refused}"
                ));
            }
        }
        Ok(())
    }
}
