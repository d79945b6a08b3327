//! The states of jobs, tasks, attempts, assignments and nodes, with their valid transitions.
//! `State::apply` asserts that each transition is valid.

use minicbor::{Decode, Encode};
use std::fmt;

/// Declares an enum of states. Each entry has the state's stored number, its name, and the states
/// that may follow it.
macro_rules! states {
    (
        $(#[$doc:meta])* $name:ident {
            $($(#[$variant_doc:meta])* $number:literal $variant:ident => [$($next:ident),*],)+
        }
    ) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode,
        )]
        #[cbor(index_only)]
        pub enum $name {
            $($(#[$variant_doc])* #[n($number)] $variant,)+
        }

        impl $name {
            /// Every state, in the order of a typical lifecycle.
            pub const ALL: &[$name] = &[$($name::$variant),+];

            /// The states that may follow this one.
            #[must_use]
            pub fn successors(self) -> &'static [$name] {
                match self {
                    $($name::$variant => &[$($name::$next),*],)+
                }
            }

            /// Whether the transition to `next` is valid. A state cannot transition to itself.
            #[must_use]
            pub fn may_become(self, next: $name) -> bool {
                self.successors().contains(&next)
            }

            /// Whether this state has no successors.
            #[must_use]
            pub fn is_terminal(self) -> bool {
                self.successors().is_empty()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(self, f)
            }
        }
    };
}

states! {
    /// The state of a job. An array's state is derived from the states of its tasks. A job that is
    /// on hold, suspended or in backoff stays in `Queued`.
    JobState {
        /// Waiting to start. The job's pending reason explains why.
        0 Queued => [Preparing, Running, Stopping, Succeeded, Failed, Cancelled],
        /// Holds resources, but no rank has started yet.
        1 Preparing => [Queued, Running, Stopping, Succeeded, Failed, Cancelled],
        /// At least one of its ranks has started.
        2 Running => [Queued, Preparing, Stopping, Succeeded, Failed, Cancelled],
        /// A stop was requested, and its ranks are being stopped.
        3 Stopping => [Queued, Preparing, Running, Succeeded, Failed, Cancelled],
        /// Every task succeeded.
        4 Succeeded => [],
        /// A task failed and will not be retried.
        5 Failed => [],
        /// Its owner or an operator canceled it.
        6 Cancelled => [],
    }
}

states! {
    /// The state of a task.
    TaskState {
        /// Not yet eligible for scheduling: the task waits for a dependency or its start time, or
        /// its job is suspended or was put on hold.
        0 Blocked => [Queued, Backoff, Failed, Cancelled],
        /// Eligible for scheduling, and waiting in its queue.
        1 Queued => [Blocked, Preparing, Failed, Cancelled],
        /// Waiting for the retry delay to pass.
        2 Backoff => [Blocked, Queued, Failed, Cancelled],
        /// An attempt holds resources, but no rank has started yet.
        3 Preparing => [Queued, Blocked, Backoff, Running, Stopping, Succeeded, Failed, Cancelled],
        /// Ranks of the attempt have started.
        4 Running => [Queued, Blocked, Backoff, Stopping, Succeeded, Failed, Cancelled],
        /// The attempt is being stopped.
        5 Stopping => [Queued, Blocked, Backoff, Succeeded, Failed, Cancelled],
        /// Every rank exited with code 0.
        6 Succeeded => [],
        /// Failed, and will not be retried.
        7 Failed => [],
        /// Canceled on request.
        8 Cancelled => [],
    }
}

states! {
    /// The state of an attempt.
    AttemptState {
        /// Agents are preparing the nodes, or the attempt is waiting for its turn in a chain.
        0 Preparing => [Running, Stopping, Ended],
        /// The gang was allowed to start its ranks.
        1 Running => [Stopping, Ended],
        /// A rank exited or a stop was requested, and the remaining ranks are being stopped.
        2 Stopping => [Ended],
        /// All ranks have exited or are lost. The resources are free, except on a node that has not
        /// yet reported its processes as reaped.
        3 Ended => [],
    }
}

states! {
    /// The state of an assignment, which is the part of an attempt on one node.
    AssignmentState {
        /// Sent to the agent.
        0 Preparing => [Ready, Running, Exited, Gone, Reaped],
        /// Prepared, and waiting for the rest of the gang.
        1 Ready => [Running, Exited, Gone, Reaped],
        /// Ranks have started.
        2 Running => [Exited, Gone, Reaped],
        /// All ranks on the node have exited.
        3 Exited => [Gone, Reaped],
        /// Unreachable: the node is marked `Lost`. The ranks may still be running.
        4 Gone => [Reaped],
        /// No process remains, and the assignment's resources are free.
        5 Reaped => [],
    }
}

states! {
    /// Whether a node is reachable. Cordons and drains are separate flags.
    NodeState {
        /// The node's lease is valid.
        0 Up => [Suspect, Lost, Removed],
        /// The node's heartbeats are overdue. It is not yet considered lost, but gets no new
        /// placements.
        1 Suspect => [Up, Lost, Removed],
        /// A majority of the coordinators promised not to renew the node's lease.
        2 Lost => [Up, Removed],
        /// Permanently removed. If the machine returns, it joins as a new node.
        3 Removed => [],
    }
}

impl TaskState {
    /// Whether an attempt of the task holds resources.
    #[must_use]
    pub fn is_active(self) -> bool {
        matches!(self, TaskState::Preparing | TaskState::Running | TaskState::Stopping)
    }

    /// Whether the task is waiting for an attempt.
    #[must_use]
    pub fn is_pending(self) -> bool {
        matches!(self, TaskState::Blocked | TaskState::Queued | TaskState::Backoff)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts that every state is reachable from the first, and that none transitions to itself.
    macro_rules! check_transitions {
        ($name:ident) => {
            let mut reachable_states = vec![$name::ALL[0]];
            let mut next_index = 0;
            while next_index < reachable_states.len() {
                for state in reachable_states[next_index].successors() {
                    assert_ne!(*state, reachable_states[next_index], "a state follows itself");
                    if !reachable_states.contains(state) {
                        reachable_states.push(*state);
                    }
                }
                next_index += 1;
            }
            assert_eq!(
                reachable_states.len(),
                $name::ALL.len(),
                "unreachable {}",
                stringify!($name)
            );
            for state in $name::ALL {
                assert!(!state.may_become(*state));
                assert_eq!(state.is_terminal(), state.successors().is_empty());
            }
        };
    }

    #[test]
    fn every_state_is_reachable_and_none_follows_itself() {
        check_transitions!(JobState);
        check_transitions!(TaskState);
        check_transitions!(AttemptState);
        check_transitions!(AssignmentState);
        check_transitions!(NodeState);
    }

    #[test]
    fn finished_states_are_terminal() {
        for state in [JobState::Succeeded, JobState::Failed, JobState::Cancelled] {
            assert!(state.is_terminal());
        }
        assert!(!JobState::Succeeded.may_become(JobState::Queued));
        assert!(!TaskState::Failed.may_become(TaskState::Backoff));
    }
}
