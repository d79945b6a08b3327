//! Answers the leader's query for the VMs that exist in the provider's account. The answer's error
//! messages refer to the provider as "it".

use super::{CallExecutor, sanitize_error};
use crate::driver::{ListedVm, VmState};
use crate::error::transient_error;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::time::timeout;
use yard_common::id::ClusterId;
use yard_core::provision::ProviderError;
use yard_proto::instance::QUERY_TIMEOUT;
use yard_proto::v1;

/// The most VMs in one answer. If there are more, the answer's `error` reports the truncation.
const VMS_MAX: usize = 2_000;
/// The most delete errors that are kept. Beyond that, a new error evicts an existing one.
const DELETE_ERRORS_MAX: usize = 256;

/// The error of the last delete call for each VM, by VM name. The errors are kept here because a VM
/// that the cluster does not know has no record in the state.
#[derive(Default)]
pub(super) struct DeleteErrors(Mutex<BTreeMap<Box<str>, Box<str>>>);

impl DeleteErrors {
    /// Records the outcome of a delete call. A success (`None`) clears the VM's earlier error.
    pub(super) fn record(&self, name: &str, error: Option<&ProviderError>) {
        let mut errors = self.0.lock();
        errors.remove(name);
        let Some(error) = error else { return };
        if errors.len() >= DELETE_ERRORS_MAX {
            errors.pop_first();
        }
        errors.insert(name.into(), error.message.clone());
    }
}

/// Lists the VMs that exist, including stopped ones, which may still cost money.
pub(super) async fn list(executor: &CallExecutor, cluster: ClusterId) -> v1::ProviderVms {
    let result = timeout(QUERY_TIMEOUT, executor.driver.list(cluster)).await;
    match result.unwrap_or_else(|_| Err(transient_error("the call timed out"))) {
        Ok(listed_vms) => build_answer(listed_vms, &executor.delete_errors),
        Err(error) => {
            let error = format!("its list call failed: {}", sanitize_error(error).message);
            v1::ProviderVms { error, ..Default::default() }
        }
    }
}

fn build_answer(mut listed_vms: Vec<ListedVm>, delete_errors: &DeleteErrors) -> v1::ProviderVms {
    listed_vms.retain(|vm| !matches!(vm.state, VmState::NotFound | VmState::Terminated { .. }));
    let mut answer = v1::ProviderVms::default();
    if listed_vms.len() > VMS_MAX {
        answer.error =
            format!("it has {} VMs, of which only {VMS_MAX} are shown", listed_vms.len());
    }
    let errors = delete_errors.0.lock();
    answer.vms.extend(listed_vms.into_iter().take(VMS_MAX).map(|vm| v1::Vm {
        delete_error: errors.get(&vm.name).map(ToString::to_string).unwrap_or_default(),
        name: vm.name.into(),
        zone: vm.zone.unwrap_or_default().into(),
        // The VM is in the provider's list, as opposed to being known only to the cluster.
        listed: true,
        ..Default::default()
    }));
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_omits_deleted_vms_and_reports_truncation() {
        let vm =
            |number: usize, state| ListedVm { name: number.to_string().into(), zone: None, state };
        let mut listed_vms: Vec<_> = (0..VMS_MAX)
            .map(|number| vm(number, VmState::Stopped { was_reclaimed: false }))
            .collect();
        listed_vms.push(vm(VMS_MAX, VmState::Terminated { was_reclaimed: false, error: None }));
        let errors = DeleteErrors::default();
        for number in 0..=DELETE_ERRORS_MAX {
            errors.record(&number.to_string(), Some(&transient_error("locked")));
        }
        errors.record("2", None);
        let complete_answer = build_answer(listed_vms.clone(), &errors);
        assert_eq!((complete_answer.vms.len(), &*complete_answer.error), (VMS_MAX, ""));
        // The error of VM 0 was evicted, and that of VM 2 was cleared by a successful delete.
        let first_errors: Vec<&str> =
            complete_answer.vms[..3].iter().map(|vm| &*vm.delete_error).collect();
        assert_eq!(first_errors, ["", "locked", ""]);
        listed_vms.push(vm(VMS_MAX, VmState::Running));
        assert!(build_answer(listed_vms, &errors).error.contains("only 2000 are shown"));
    }
}
