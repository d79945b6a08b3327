//! The messages of a provider service: its hello, its work and its observations.

use super::order::join_token;
use crate::instances::Close;
use crate::member::Member;
use bytes::Bytes;
use yard_common::id::PrincipalId;
use yard_convert::wire::{Payload, PayloadError};
use yard_core::command::{Actor, Command};
use yard_core::limits::OBSERVATIONS_MAX;
use yard_core::provision::{
    Instance, Machine, Observation, ProviderHello, ProvisionCommand, work_for,
};
use yard_core::state::State;

/// The instance that a hello describes.
pub(crate) fn instance(hello: &[u8]) -> Result<Instance, Close> {
    Ok(ProviderHello::from_payload(hello).map_err(unreadable)?.instance)
}

/// The machines of a service that are not deleted.
pub(crate) fn machines(state: &State, service: PrincipalId) -> impl Iterator<Item = &Machine> {
    let live = state.machine_index.live.iter().filter_map(|((_, id), ())| state.machines.get(id));
    live.filter(move |machine| machine.provider == service)
}

/// Refuses an instance that cannot see the service's VMs: it would report them as gone while they
/// keep running.
pub(crate) fn check_account(
    state: &State,
    service: PrincipalId,
    instance: &Instance,
) -> Result<(), Close> {
    let Some(record) = state.services.get(&service) else { return Ok(()) };
    let Some(account) = record.account.as_deref().filter(|old| **old != *instance.account) else {
        return Ok(());
    };
    let what = if machines(state, service).next().is_some() {
        "machines"
    } else if !record.unknown_machines.is_empty() {
        "unknown VMs"
    } else {
        return Ok(());
    };
    Err(Close::Refuse(format!(
        "this instance uses the account {:?}, but the service has {what} in the account \
         {account:?}; configure that account, or add another service for this one",
        instance.account
    )))
}

/// The encoded work of a service.
pub(crate) fn work(member: &Member, state: &State, service: PrincipalId) -> Result<Bytes, Close> {
    let no_keys = "this coordinator does not have the certificate authority's keys";
    let authority = member.authority.as_ref().ok_or_else(|| Close::Redirect(no_keys.into()))?;
    let token = |machine: &Machine| join_token(authority, &machine.name).reveal().as_str().into();
    work_for(state, service, token).to_payload().map_err(|error| {
        tracing::error!(%error, "cannot send a provider its work");
        Close::Redirect(error.to_string())
    })
}

/// Commits the observations of a report, in order.
pub(crate) async fn record(
    member: &Member,
    service: PrincipalId,
    report: &[u8],
) -> Result<(), Close> {
    let observations = Vec::<Observation>::from_payload(report).map_err(unreadable)?;
    for chunk in observations.chunks(OBSERVATIONS_MAX) {
        let command = Command::Provision(ProvisionCommand::Observe(chunk.to_vec()));
        let why = match member.raft.propose(Actor::User(service), None, &command).await {
            Ok(Ok(_)) => {
                chunk.iter().for_each(|one| member.metrics.provisioning.observation(one));
                continue;
            }
            Ok(Err(rejection)) => rejection.describe(&member.raft.state().1),
            Err(error) => error.to_string(),
        };
        // With a new stream, the instance observes everything again.
        return Err(Close::Redirect(format!("observations were not committed: {why}")));
    }
    Ok(())
}

fn unreadable(error: PayloadError) -> Close {
    Close::Refuse(format!("the coordinator cannot use a message of this instance: {error}"))
}
