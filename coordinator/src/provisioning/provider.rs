//! The messages between the coordinator and a provider service. The provider opens its stream with
//! a *hello*. It receives its *work*, a list of intents that say which VMs to create and delete,
//! and reports *observations* about VMs and shapes.

use super::order::join_token;
use crate::instances::CloseReason;
use crate::member::LocalCoordinator;
use bytes::Bytes;
use yard_common::id::PrincipalId;
use yard_convert::wire::{Payload, PayloadError};
use yard_core::command::{Actor, Command};
use yard_core::limits::OBSERVATIONS_MAX;
use yard_core::provision::{
    Machine, Observation, ProviderHello, ProvisionCommand, ServiceInstance, build_intent_list,
};
use yard_core::state::State;

/// Decodes a hello into the instance that it describes.
pub(crate) fn decode_hello(hello: &[u8]) -> Result<ServiceInstance, CloseReason> {
    Ok(ProviderHello::from_payload(hello).map_err(refuse_invalid_payload)?.instance)
}

/// The machines of a service that are not deleted.
pub(crate) fn undeleted_machines(
    state: &State,
    service: PrincipalId,
) -> impl Iterator<Item = &Machine> {
    let machines_of_all_services =
        state.machine_index.not_deleted.iter().filter_map(|((_, id), ())| state.machines.get(id));
    machines_of_all_services.filter(move |machine| machine.provider == service)
}

/// Refuses an instance whose cloud account differs from the account that contains the service's
/// VMs. Such an instance would report those VMs as deleted while they keep running.
pub(crate) fn check_cloud_account(
    state: &State,
    service: PrincipalId,
    instance: &ServiceInstance,
) -> Result<(), CloseReason> {
    let Some(record) = state.services.get(&service) else { return Ok(()) };
    let Some(recorded_account) =
        record.account_or_url.as_deref().filter(|recorded| **recorded != *instance.account_or_url)
    else {
        return Ok(());
    };
    let resource_kind = if undeleted_machines(state, service).next().is_some() {
        "machines"
    } else if !record.unknown_vms.is_empty() {
        "unknown VMs"
    } else {
        return Ok(());
    };
    Err(CloseReason::Refuse(format!(
        "this instance uses the account {:?}, but the service has {resource_kind} in the account \
         {recorded_account:?}; configure that account, or add another service for this one",
        instance.account_or_url
    )))
}

/// Encodes the work of a service: the intents for its machines, with their join tokens.
pub(crate) fn encode_work(
    coordinator: &LocalCoordinator,
    state: &State,
    service: PrincipalId,
) -> Result<Bytes, CloseReason> {
    let no_keys_message = "this coordinator does not have the certificate authority's keys";
    let authority = coordinator
        .authority
        .as_ref()
        .ok_or_else(|| CloseReason::Reconnect(no_keys_message.into()))?;
    let join_token_for =
        |machine: &Machine| join_token(authority, &machine.name).reveal().as_str().into();
    build_intent_list(state, service, join_token_for).to_payload().map_err(|error| {
        tracing::error!(%error, "cannot send a provider its work");
        CloseReason::Reconnect(error.to_string())
    })
}

/// Commits the observations in a provider's report, in the order in which they were made.
pub(crate) async fn commit_observations(
    coordinator: &LocalCoordinator,
    service: PrincipalId,
    report: &[u8],
) -> Result<(), CloseReason> {
    let observations = Vec::<Observation>::from_payload(report).map_err(refuse_invalid_payload)?;
    for chunk in observations.chunks(OBSERVATIONS_MAX) {
        let command = Command::Provision(ProvisionCommand::RecordObservations(chunk.to_vec()));
        let failure_reason =
            match coordinator.raft.propose(Actor::User(service), None, &command).await {
                Ok(Ok(_)) => {
                    chunk.iter().for_each(|observation| {
                        coordinator.counters.provisioning.count_provider_error(observation)
                    });
                    continue;
                }
                Ok(Err(rejection)) => {
                    let (_, state) = coordinator.raft.state();
                    rejection.describe(&state)
                }
                Err(error) => error.to_string(),
            };
        // Nothing is lost: on its next stream, the instance reports all observations again.
        return Err(CloseReason::Reconnect(format!(
            "observations were not committed: {failure_reason}"
        )));
    }
    Ok(())
}

fn refuse_invalid_payload(error: PayloadError) -> CloseReason {
    CloseReason::Refuse(format!("the coordinator cannot use a message of this instance: {error}"))
}
