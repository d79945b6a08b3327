//! Operator locks, which keep a job's owner from undoing an operator's restriction, such as a hold
//! or a lower priority. Only an operator with the same or a wider scope may undo a locked change.

use crate::command::{Actor, Object, Rejection, Role};
use crate::detail;
use crate::sharing::{Lockable, OperatorLocks, OperatorScope};
use crate::state::State;
use yard_common::id::JobId;

impl State {
    /// Fails if an operator has locked a setting of a job, and `actor` may not undo that.
    pub(in crate::apply) fn check_unlocked(
        &self,
        actor: Actor,
        id: JobId,
        setting: Lockable,
    ) -> Result<(), Rejection> {
        let mut locks = self.jobs[id].operator_locks.unwrap_or_default();
        if actor == Actor::Leader || *locks.get_mut(setting) <= self.operator_scope(actor, id) {
            return Ok(());
        }
        let problem = match setting {
            Lockable::Hold => detail::held_by_operator(),
            Lockable::Suspension => detail::suspended_by_operator(),
            Lockable::Priority => detail::lowered_by_operator("priority"),
            Lockable::TimeLimit => detail::lowered_by_operator("time_limit"),
            Lockable::RunningMax => detail::lowered_by_operator("array.max_running"),
        };
        Err(Rejection::WrongState(Object::Job(id), problem))
    }

    /// Locks a setting that `actor` has restricted as an operator. Does nothing if `actor` is the
    /// job's owner, or if the job's queue does not restrict owners.
    pub(in crate::apply) fn lock(&mut self, actor: Actor, id: JobId, setting: Lockable) {
        let job = &self.jobs[id];
        if actor == Actor::User(job.owner)
            || !self.queues[job.queue].settings.rules().restricts_owners
        {
            return;
        }
        if let Some(scope) = self.operator_scope(actor, id) {
            let lock = self.jobs[id].operator_locks.get_or_insert_default().get_mut(setting);
            *lock = (*lock).max(Some(scope));
        }
    }

    pub(in crate::apply) fn unlock(&mut self, id: JobId, setting: Lockable) {
        let Some(mut locks) = self.jobs[id].operator_locks else { return };
        *locks.get_mut(setting) = None;
        self.jobs[id].operator_locks = (locks != OperatorLocks::default()).then_some(locks);
    }

    /// The widest scope in which `actor` is an operator of a job.
    fn operator_scope(&self, actor: Actor, id: JobId) -> Option<OperatorScope> {
        if self.has_role(actor, Role::Operator, None) {
            return Some(OperatorScope::Cluster);
        }
        let workspace = Some(self.jobs[id].workspace);
        self.has_role(actor, Role::Operator, workspace).then_some(OperatorScope::Workspace)
    }
}
