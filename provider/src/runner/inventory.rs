//! Answers the leader's question which VMs exist.

use super::{Caller, clean};
use crate::driver::{ListedVm, VmState};
use crate::error::transient;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::time::timeout;
use yard_common::id::ClusterId;
use yard_core::provision::ProviderError;
use yard_proto::instance::QUERY_TIMEOUT;
use yard_proto::v1;

/// The VMs in one answer. With more, the answer says that it is incomplete.
const VMS_MAX: usize = 2_000;
/// Failed deletions that are remembered. A further one replaces another.
const DELETE_ERRORS_MAX: usize = 256;

/// Why the last delete call for a VM failed, by name. An unknown VM has no record to hold that.
#[derive(Default)]
pub(super) struct DeleteErrors(Mutex<BTreeMap<Box<str>, Box<str>>>);

impl DeleteErrors {
    /// Records the outcome of a delete call.
    pub(super) fn record(&self, name: &str, error: Option<&ProviderError>) {
        let mut errors = self.lock();
        errors.remove(name);
        let Some(error) = error else { return };
        if errors.len() >= DELETE_ERRORS_MAX {
            errors.pop_first();
        }
        errors.insert(name.into(), error.message.clone());
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Box<str>, Box<str>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The VMs that exist, including stopped ones, which may still cost money.
pub(super) async fn list(caller: &Caller, cluster: ClusterId) -> v1::ProviderVms {
    let listed = timeout(QUERY_TIMEOUT, caller.driver.list(cluster)).await;
    match listed.unwrap_or_else(|_| Err(transient("the call timed out"))) {
        Ok(listed) => answer(listed, &caller.delete_errors),
        Err(error) => {
            let error = format!("its list call failed: {}", clean(error).message);
            v1::ProviderVms { error, ..Default::default() }
        }
    }
}

fn answer(mut listed: Vec<ListedVm>, delete_errors: &DeleteErrors) -> v1::ProviderVms {
    listed.retain(|vm| !matches!(vm.state, VmState::NotFound | VmState::Terminated { .. }));
    let mut answer = v1::ProviderVms::default();
    if listed.len() > VMS_MAX {
        answer.error = format!("it has {} VMs, of which only {VMS_MAX} are shown", listed.len());
    }
    let errors = delete_errors.lock();
    answer.vms.extend(listed.into_iter().take(VMS_MAX).map(|vm| v1::Vm {
        delete_error: errors.get(&vm.name).map(ToString::to_string).unwrap_or_default(),
        name: vm.name.into(),
        zone: vm.zone.unwrap_or_default().into(),
        listed: true,
        ..Default::default()
    }));
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_omits_deleted_vms_and_says_when_it_is_incomplete() {
        let vm =
            |number: usize, state| ListedVm { name: number.to_string().into(), zone: None, state };
        let mut listed: Vec<_> =
            (0..VMS_MAX).map(|number| vm(number, VmState::Stopped { reclaimed: false })).collect();
        listed.push(vm(VMS_MAX, VmState::Terminated { reclaimed: false, error: None }));
        let errors = DeleteErrors::default();
        for number in 0..=DELETE_ERRORS_MAX {
            errors.record(&number.to_string(), Some(&transient("locked")));
        }
        errors.record("2", None);
        let complete = answer(listed.clone(), &errors);
        assert_eq!((complete.vms.len(), &*complete.error), (VMS_MAX, ""));
        let first: Vec<&str> = complete.vms[..3].iter().map(|vm| &*vm.delete_error).collect();
        assert_eq!(first, ["", "locked", ""]);
        listed.push(vm(VMS_MAX, VmState::Running));
        assert!(answer(listed, &errors).error.contains("only 2000 are shown"));
    }
}
