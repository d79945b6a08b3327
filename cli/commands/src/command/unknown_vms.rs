//! Lists and deletes *unknown* VMs: those that have the cluster's tag, but no record in its state.
//! Also warns about *leftover* VMs: those that belong to no existing pool.

use super::scale::WaitStatusPrinter;
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::session::Session;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_client::ClientError;
use yard_present::view::doctor::Finding;
use yard_present::view::teardown::TeardownObstacles;
use yard_proto::v1;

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

/// Lists all VMs of `providers`, or of every provider if that is empty. If the coordinators are too
/// old for the `ListVms` RPC, returns only the unknown VMs that were reported earlier.
pub(super) async fn list_vms(
    session: &Session,
    providers: Vec<String>,
) -> Result<Vec<v1::ProviderVms>, Failure> {
    match session.client.vms(v1::ListVmsRequest { providers: providers.clone() }).await {
        Ok(response) => return Ok(response.providers),
        Err(ClientError::Refused(refusal)) if refusal.status == yard_client::UNIMPLEMENTED => {}
        Err(error) => return Err(error.into()),
    }
    let mut services = session.client.services(v1::ListServicesRequest {}).await?.services;
    services.retain(|service| {
        service.kind() == v1::ServiceKind::Provider
            && (providers.is_empty() || providers.contains(&service.name))
    });
    let unknown_vm = |name| v1::Vm { name, unknown: true, ..Default::default() };
    let vm_lists = services.into_iter().map(|service| v1::ProviderVms {
        provider: service.name,
        vms: service.unknown_machines.into_iter().map(unknown_vm).collect(),
        error: "the coordinators cannot ask it before version 0.11.0".into(),
    });
    Ok(vm_lists.collect())
}

/// The VMs of a provider that no existing pool accounts for.
#[derive(Default)]
pub(super) struct LeftoverVms {
    /// Whether at least one such VM is known to exist.
    pub(super) has_vms: bool,
    /// Findings that name these VMs, or explain why the list may be incomplete.
    pub(super) findings: Vec<Finding>,
}

/// Queries a provider for its leftover VMs.
pub(super) async fn find_leftover_vms(
    session: &Session,
    provider: &str,
) -> Result<LeftoverVms, Failure> {
    let mut vm_lists = list_vms(session, vec![provider.into()]).await?;
    // That request also makes the provider recheck the VMs that the cluster has a record of, but
    // that the cloud no longer lists. If there are any, wait for the recheck, and list again.
    let is_missing_from_cloud = |vm: &v1::Vm| !vm.listed;
    if vm_lists
        .iter()
        .any(|vm_list| vm_list.error.is_empty() && vm_list.vms.iter().any(is_missing_from_cloud))
    {
        sleep(CLOUD_POLL_INTERVAL).await;
        vm_lists = list_vms(session, vec![provider.into()]).await?;
    }
    let mut obstacles = TeardownObstacles::default();
    obstacles.add_listed_vms(&vm_lists, |vm| vm.pool.is_empty());
    let has_vms = vm_lists.iter().flat_map(|vm_list| &vm_list.vms).any(|vm| vm.pool.is_empty());
    Ok(LeftoverVms { has_vms, findings: obstacles.findings() })
}

/// Prints a warning about each leftover VM of a provider.
pub(super) async fn warn_about_leftover_vms(session: &Session, provider: &str) {
    match find_leftover_vms(session, provider).await {
        Ok(leftovers) => print_findings(&leftovers.findings),
        Err(Failure { message, .. }) => {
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

/// Finds the unknown VM with this name; `None` if no provider lists one. Waits up to
/// [`UNKNOWN_VM_REPORT_TIMEOUT`] for its provider to report it to the cluster, because only a
/// reported VM can be deleted.
///
/// # Errors
/// If a call fails, or the VM is foreign: its name shows that the cluster did not create it.
pub(super) async fn find_and_wait_until_reported(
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
