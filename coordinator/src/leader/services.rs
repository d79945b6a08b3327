//! Failover of services: the leader chooses the active instance of each service, and commits every
//! change of that choice.
//!
//! A new leader's first log entry clears all active instances, so an instance that does not
//! reconnect is no longer active.

use crate::instances::{CloseReason, OldestInstance};
use crate::member::LocalCoordinator;
use crate::proposer::ProposeError;
use crate::provisioning::provider::check_cloud_account;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use yard_common::ErrorCode;
use yard_common::id::PrincipalId;
use yard_core::command::{Actor, Command, Rejection};
use yard_core::provision::{ProvisionCommand, Service, ServiceInstance};
use yard_core::state::State;

/// The delay before retrying a change that was not committed.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Runs until `stop` is cancelled.
pub(super) async fn run(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    stop.run_until_cancelled(supervise(&coordinator)).await;
}

async fn supervise(coordinator: &LocalCoordinator) {
    loop {
        let next_timeout_at = coordinator.service_instances.remove_timed_out();
        let mut wake_at = next_timeout_at;
        let (_, state) = coordinator.raft.state();
        for (id, service) in state.services.iter() {
            if let Err(error) = reconcile_active_instance(coordinator, &state, *id, service).await {
                tracing::debug!(%error, "the active instance of a service was not committed");
                wake_at = Some(Instant::now() + RETRY_DELAY);
            }
        }
        tokio::select! {
            () = coordinator.service_instances.changed.notified() => {}
            () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => {}
        }
    }
}

/// Commits the oldest connected instance of a service as the active one, and then activates it. If
/// no instance is connected, clears the active instance in the state.
async fn reconcile_active_instance(
    coordinator: &LocalCoordinator,
    state: &State,
    id: PrincipalId,
    service: &Service,
) -> Result<(), ProposeError> {
    let name = &*state.principals[id].name;
    let Some(OldestInstance { serial: instance_serial, instance, activation_signal }) =
        coordinator.service_instances.oldest(id)
    else {
        // A rejection is ignored: it occurs only if the service was removed meanwhile.
        if service.active_instance.is_some()
            && commit_active_instance(coordinator, id, None).await?.is_ok()
        {
            tracing::warn!(service = name, "a service has no instance");
        }
        return Ok(());
    };
    let is_already_active = activation_signal.has_fired();
    if is_already_active {
        return Ok(());
    }
    // Check the instance's cloud account again: while the instance was on standby, the service may
    // have created machines in another account.
    let mut activation_result = check_cloud_account(state, id, &instance);
    if activation_result.is_ok() && service.active_instance.as_ref() != Some(&instance) {
        let outcome = commit_active_instance(coordinator, id, Some(instance.clone())).await?;
        activation_result =
            outcome.map_err(|rejection| CloseReason::Refuse(rejection.describe(state)));
    }
    match activation_result {
        Ok(()) => {
            tracing::info!(service = name, host = &*instance.host, "a service instance is active");
            activation_signal.fire();
        }
        Err(reason) => coordinator.service_instances.detach(id, instance_serial, reason),
    }
    Ok(())
}

/// Commits the active instance of a service. After the outer error, the caller may retry. The inner
/// error means that the state machine has rejected the change.
async fn commit_active_instance(
    coordinator: &LocalCoordinator,
    service: PrincipalId,
    instance: Option<ServiceInstance>,
) -> Result<Result<(), Rejection>, ProposeError> {
    let command = Command::Provision(ProvisionCommand::SetInstance(service, instance));
    match coordinator.raft.propose(Actor::Leader, None, &command).await? {
        // Return a retryable error, because a rejection would make the caller refuse the instance.
        // The instance is not at fault, and the next leader will accept it.
        Err(rejection) if rejection.code() == ErrorCode::StaleLeader => {
            Err(ProposeError::OutcomeUnknown)
        }
        outcome => Ok(outcome.map(drop)),
    }
}
