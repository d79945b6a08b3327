//! Lists and deletes *unknown* VMs: those that have the cluster's tag, but no record in its state.
//! Also warns about *leftover* VMs, which belong to no existing pool: the unknown VMs, and the
//! recorded ones whose pool was removed.

use super::scale::WaitStatusPrinter;
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::session::Session;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_present::view::doctor::Finding;
use yard_present::view::teardown::TeardownObstacles;
use yard_proto::v1;
use yard_sdk::pools::{find_leftover_vms, list_vms};

/// How long a provider may take to report an unknown VM to the cluster, after its cloud has listed
/// the VM.
const UNKNOWN_VM_REPORT_TIMEOUT: Duration = Duration::from_secs(15);
/// The time between two polls of the unknown VMs that providers have reported to the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time between two requests that make a provider query its cloud.
const CLOUD_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// A VM that the cluster has no record of.
pub(super) struct UnknownVm {
    pub(super) name: String,
    pub(super) provider: String,
}

/// Prints a warning about each leftover VM of a provider.
pub(super) async fn warn_about_leftover_vms(session: &Session, provider: &str) {
    match find_leftover_vms(session, provider).await {
        Ok(leftovers) => print_findings(&leftovers.findings),
        Err(yard_sdk::Error { message, .. }) => {
            print_message(&format!(
                "warning: cannot check which VMs provider {provider} has: {message}"
            ));
        }
    }
}

/// Prints findings as warnings.
pub(super) fn print_findings(findings: &[Finding]) {
    for Finding { problem, fix } in findings {
        print_message(&format!("warning: {problem}\n  fix: {fix}"));
    }
}

/// Has the providers search their clouds for an unknown VM with this name. Returns `None` if there
/// is no such VM.
///
/// The cluster can delete such a VM only after its provider has also reported it to the
/// coordinators, which is a separate step. This function waits up to [`UNKNOWN_VM_REPORT_TIMEOUT`]
/// for that report, and returns the VM even if the wait times out.
///
/// # Errors
/// If a call fails, or the VM is foreign: its name shows that the cluster did not create it.
pub(super) async fn find_vm_and_wait_for_report(
    session: &Session,
    name: &str,
) -> Result<Option<UnknownVm>, Failure> {
    let vm_lists = list_vms(session, Vec::new()).await?;
    let provider_and_vm = vm_lists.iter().find_map(|vm_list| {
        Some((&vm_list.provider, vm_list.vms.iter().find(|vm| vm.unknown && vm.name == name)?))
    });
    let Some((provider, vm)) = provider_and_vm else { return Ok(None) };
    if vm.foreign {
        return Err(Failure::new(
            exit::FAILED,
            format!(
                "cannot delete VM {name}: it has this cluster's tag, but the cluster did not \
                 create it"
            ),
            "delete it, or remove its tag, with the cloud's tools",
        ));
    }
    let started_at = Instant::now();
    while !is_reported_as_unknown(session, name).await?
        && started_at.elapsed() < UNKNOWN_VM_REPORT_TIMEOUT
    {
        sleep(POLL_INTERVAL).await;
    }
    Ok(Some(UnknownVm { name: name.into(), provider: provider.clone() }))
}

/// Requests that the provider delete an unknown VM.
pub(super) async fn delete(session: &Session, vm: &UnknownVm) -> Result<(), Failure> {
    let UnknownVm { name, provider } = vm;
    let request =
        v1::RemoveMachineRequest { machine: name.clone(), force: true, ..Default::default() };
    session.client.remove_machine(request).await?;
    print_message(&format!("{name}: deleting"));
    let services = session.client.services(v1::ListServicesRequest {}).await?.services;
    if services.iter().any(|service| service.name == *provider && service.active.is_none()) {
        print_message(&format!(
            "warning: the VM runs until an instance of provider {provider} is connected"
        ));
    }
    Ok(())
}

/// Waits until the provider confirms that an unknown VM is gone.
pub(super) async fn wait_until_deleted(
    session: &Session,
    vm: &UnknownVm,
    wait_status: &mut WaitStatusPrinter,
) -> Result<(), Failure> {
    let name = &vm.name;
    let mut status_line = format!("{name}: waiting while it is deleting");
    let mut last_cloud_poll_at = Instant::now();
    while is_reported_as_unknown(session, name).await? {
        if last_cloud_poll_at.elapsed() >= CLOUD_POLL_INTERVAL {
            let mut obstacles = TeardownObstacles::default();
            let vm_lists = list_vms(session, vec![vm.provider.clone()]).await?;
            obstacles.add_listed_vms(&vm_lists, |listed_vm| listed_vm.name == *name);
            status_line = obstacles.findings().pop().map_or(status_line, |finding| finding.problem);
            last_cloud_poll_at = Instant::now();
        }
        wait_status.print_and_sleep(status_line.clone()).await?;
    }
    print_message(&format!("{name}: deleted"));
    Ok(())
}

/// Whether any provider currently reports an unknown VM with this name.
async fn is_reported_as_unknown(session: &Session, name: &str) -> Result<bool, Failure> {
    let services = session.client.services(v1::ListServicesRequest {}).await?.services;
    Ok(services.iter().flat_map(|service| &service.unknown_machines).any(|vm| vm == name))
}
