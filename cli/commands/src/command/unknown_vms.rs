//! VMs that have the cluster's tag but no record: listing them, and deleting one by its name.

use super::scale::Progress;
use crate::failure::{Failure, exit};
use crate::output::say;
use crate::session::Session;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_client::ClientError;
use yard_present::view::doctor::Finding;
use yard_present::view::teardown::Survey;
use yard_proto::v1;

/// How long a provider may take to confirm and report a VM that it has just listed.
const REPORT_TIMEOUT: Duration = Duration::from_secs(15);
/// The time between two requests for the reported VMs.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time between two requests to the cloud.
const CLOUD_INTERVAL: Duration = Duration::from_secs(3);

/// A VM that the cluster has no record of.
pub(super) struct UnknownVm {
    pub(super) name: String,
    pub(super) provider: String,
}

/// The VMs of these providers, or of all providers if none is named.
pub(super) async fn list(
    session: &Session,
    providers: Vec<String>,
) -> Result<Vec<v1::ProviderVms>, Failure> {
    match session.client.vms(v1::ListVmsRequest { providers: providers.clone() }).await {
        Ok(answer) => return Ok(answer.providers),
        Err(ClientError::Refused(refusal)) if refusal.status == yard_client::UNIMPLEMENTED => {}
        Err(error) => return Err(error.into()),
    }
    let mut services = session.client.services(v1::ListServicesRequest {}).await?.services;
    services.retain(|service| {
        service.kind() == v1::ServiceKind::Provider
            && (providers.is_empty() || providers.contains(&service.name))
    });
    let unknown = |name| v1::Vm { name, unknown: true, ..Default::default() };
    let reported = services.into_iter().map(|service| v1::ProviderVms {
        provider: service.name,
        vms: service.unknown_machines.into_iter().map(unknown).collect(),
        error: "the coordinators cannot ask it before version 0.11.0".into(),
    });
    Ok(reported.collect())
}

/// The VMs of a provider that no existing pool accounts for.
#[derive(Default)]
pub(super) struct Leftovers {
    /// Whether any is known to exist.
    pub(super) exist: bool,
    /// Each of them, and why there may be more.
    pub(super) findings: Vec<Finding>,
}

/// Asks a provider for its leftover VMs.
pub(super) async fn leftovers(session: &Session, provider: &str) -> Result<Leftovers, Failure> {
    let mut lists = list(session, vec![provider.into()]).await?;
    // The request has made the provider check again the VMs that are only on record.
    if lists.iter().any(|list| list.error.is_empty() && list.vms.iter().any(|vm| !vm.listed)) {
        sleep(CLOUD_INTERVAL).await;
        lists = list(session, vec![provider.into()]).await?;
    }
    let mut survey = Survey::default();
    survey.add_listed(&lists, |vm| vm.pool.is_empty());
    let exist = lists.iter().flat_map(|list| &list.vms).any(|vm| vm.pool.is_empty());
    Ok(Leftovers { exist, findings: survey.findings() })
}

/// Prints those VMs as warnings.
pub(super) async fn warn(session: &Session, provider: &str) {
    match leftovers(session, provider).await {
        Ok(leftovers) => print(&leftovers.findings),
        Err(Failure { message, .. }) => {
            say(&format!("warning: cannot check which VMs provider {provider} has: {message}"));
        }
    }
}

/// Prints findings as warnings.
pub(super) fn print(findings: &[Finding]) {
    for Finding { problem, fix } in findings {
        say(&format!("warning: {problem}\n  fix: {fix}"));
    }
}

/// The unknown VM with a name, once its provider has reported it.
///
/// # Errors
/// If the cluster cannot have created that VM.
pub(super) async fn find(session: &Session, name: &str) -> Result<Option<UnknownVm>, Failure> {
    let lists = list(session, Vec::new()).await?;
    let found = lists.iter().find_map(|list| {
        Some((&list.provider, list.vms.iter().find(|vm| vm.unknown && vm.name == name)?))
    });
    let Some((provider, vm)) = found else { return Ok(None) };
    if vm.foreign {
        return Err(Failure::new(
            exit::REFUSED,
            format!(
                "cannot delete VM {name}: it has this cluster's tag, but the cluster did not \
                 create it"
            ),
            "delete it, or remove its tag, with the cloud's tools",
        ));
    }
    let started = Instant::now();
    while !is_reported(session, name).await? && started.elapsed() < REPORT_TIMEOUT {
        sleep(POLL_INTERVAL).await;
    }
    Ok(Some(UnknownVm { name: name.into(), provider: provider.clone() }))
}

/// Has the provider delete an unknown VM.
pub(super) async fn delete(session: &Session, vm: &UnknownVm) -> Result<(), Failure> {
    let UnknownVm { name, provider } = vm;
    let request =
        v1::RemoveMachineRequest { machine: name.clone(), force: true, ..Default::default() };
    session.client.remove_machine(request).await?;
    say(&format!("{name}: deleting"));
    let services = session.client.services(v1::ListServicesRequest {}).await?.services;
    if services.iter().any(|service| service.name == *provider && service.active.is_none()) {
        say(&format!("warning: the VM runs until an instance of provider {provider} is connected"));
    }
    Ok(())
}

/// Waits until the provider confirms that an unknown VM is gone.
pub(super) async fn await_deleted(
    session: &Session,
    vm: &UnknownVm,
    progress: &mut Progress,
) -> Result<(), Failure> {
    let name = &vm.name;
    let mut line = format!("{name}: waiting while it is deleting");
    let mut asked = Instant::now();
    while is_reported(session, name).await? {
        if asked.elapsed() >= CLOUD_INTERVAL {
            let mut survey = Survey::default();
            let lists = list(session, vec![vm.provider.clone()]).await?;
            survey.add_listed(&lists, |listed| listed.name == *name);
            line = survey.findings().pop().map_or(line, |finding| finding.problem);
            asked = Instant::now();
        }
        progress.pause(line.clone()).await?;
    }
    say(&format!("{name}: deleted"));
    Ok(())
}

async fn is_reported(session: &Session, name: &str) -> Result<bool, Failure> {
    let services = session.client.services(v1::ListServicesRequest {}).await?.services;
    Ok(services.iter().flat_map(|service| &service.unknown_machines).any(|vm| vm == name))
}
