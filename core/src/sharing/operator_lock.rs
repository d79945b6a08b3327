//! Operator locks: changes to a job that an operator has made, and that its owner cannot undo.

use minicbor::{Decode, Encode};

/// The operator locks of a job. Each field is the scope in which a user must be an operator to undo
/// the change, or `None` if the setting is not locked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct OperatorLocks {
    /// An operator has held the job.
    #[n(0)]
    pub hold: Option<OperatorScope>,
    /// An operator has suspended the job.
    #[n(1)]
    pub suspension: Option<OperatorScope>,
    /// An operator has lowered the job's priority.
    #[n(2)]
    pub priority: Option<OperatorScope>,
    /// An operator has lowered the job's time limit.
    #[n(3)]
    pub time_limit: Option<OperatorScope>,
    /// An operator has lowered the job's `array.max_running`.
    #[n(4)]
    pub running_max: Option<OperatorScope>,
}

/// Where a user is an operator. A wider scope compares greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum OperatorScope {
    /// In the job's workspace.
    #[n(0)]
    Workspace,
    /// In the whole cluster.
    #[n(1)]
    Cluster,
}

/// A setting of a job that an operator can lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lockable {
    Hold,
    Suspension,
    Priority,
    TimeLimit,
    RunningMax,
}

impl Lockable {
    pub(crate) const ALL: [Lockable; 5] = [
        Lockable::Hold,
        Lockable::Suspension,
        Lockable::Priority,
        Lockable::TimeLimit,
        Lockable::RunningMax,
    ];
}

impl OperatorLocks {
    pub(crate) fn get_mut(&mut self, setting: Lockable) -> &mut Option<OperatorScope> {
        match setting {
            Lockable::Hold => &mut self.hold,
            Lockable::Suspension => &mut self.suspension,
            Lockable::Priority => &mut self.priority,
            Lockable::TimeLimit => &mut self.time_limit,
            Lockable::RunningMax => &mut self.running_max,
        }
    }
}
