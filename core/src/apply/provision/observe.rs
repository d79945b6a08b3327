//! Observations: a provider's reports about VMs and shapes. They arrive late, repeatedly and from
//! several instances of the service, so each takes effect only in the machine phases in which it
//! adds information.

use super::validation::{check_resources, truncate_to_head, truncate_to_tail, truncated_error};
use crate::apply::Context;
use crate::apply::validation::check_range;
use crate::command::{Object, Rejection, Reply};
use crate::detail;
use crate::limits::{
    BOOT_LOG_BYTES_MAX, OBSERVATIONS_MAX, OFFERING_NAME_BYTES_MAX, SERVICE_UNKNOWN_VMS_MAX,
};
use crate::provision::{
    MachinePhase, MachineResources, Observation, ProviderError, ProviderFailureKind,
    RebootOrRemovalReason,
};
use crate::state::State;
use yard_common::id::{MachineId, PrincipalId};

/// The name of an unknown VM is truncated to this size.
const UNKNOWN_VM_NAME_BYTES_MAX: usize = OFFERING_NAME_BYTES_MAX;

impl State {
    pub(super) fn apply_observations(
        &mut self,
        context: &mut Context,
        observations: &[Observation],
    ) -> Result<Reply, Rejection> {
        // A service authenticates as a principal, like a user.
        let service = context.require_user()?;
        check_range("observations", observations.len(), 0, OBSERVATIONS_MAX)?;
        // Observations about unknown machines, or about those whose deletion is confirmed, are
        // ignored.
        let machine_id_of = |state: &State, observation: &Observation| {
            let named_machine = state.machine_named(observation.machine_name()?);
            named_machine.filter(|(_, machine)| machine.may_exist()).map(|(id, _)| id)
        };
        let mut machine_ids =
            observations.iter().filter_map(|observation| machine_id_of(self, observation));
        if let Some(id) = machine_ids.find(|id| self.machines[*id].provider != service) {
            let problem = detail::needs_provider_of(&self.machines[id].name);
            return Err(Rejection::NotAllowed(problem));
        }
        for observation in observations {
            if let Observation::ShapeDescribed(shape, result) = observation {
                self.record_shape_description(context, service, shape, result);
            } else if let Observation::UnknownVms(names) = observation {
                self.record_unknown_vms(context, service, names);
            } else if let Some(id) = machine_id_of(self, observation) {
                self.apply_machine_observation(context, id, observation);
            }
        }
        Ok(Reply::Done)
    }

    fn apply_machine_observation(
        &mut self,
        context: &mut Context,
        id: MachineId,
        observation: &Observation,
    ) {
        let machine = &self.machines[id];
        let phase = machine.phase;
        match observation {
            Observation::Created(_) if phase == MachinePhase::Requested => {
                let machine = self.enter_phase(context, id, MachinePhase::Booting);
                machine.created_at_ms = Some(context.now_ms);
                self.update_meter(context, id);
            }
            Observation::CreateFailed(_, error) if phase <= MachinePhase::Booting => {
                self.begin_deletion(
                    context,
                    id,
                    RebootOrRemovalReason::CreateFailed(truncated_error(error)),
                );
            }
            Observation::Stopped { was_reclaimed, .. } => {
                // Record the reason first: declaring the node dead ends its attempts, and their
                // retries depend on the reason.
                if phase < MachinePhase::Deleting {
                    let reason = if *was_reclaimed {
                        RebootOrRemovalReason::Reclaimed
                    } else {
                        RebootOrRemovalReason::Stopped
                    };
                    self.begin_deletion(context, id, reason);
                }
                self.declare_machine_node_dead(context, id);
            }
            Observation::Rebooted(_, reboot_number)
                if machine.reboots_done < *reboot_number
                    && *reboot_number <= machine.reboots_requested =>
            {
                let machine = self.machine_mut_and_notify(context, id);
                machine.reboots_done = *reboot_number;
                machine.last_retried_error = None;
            }
            Observation::BootLog(name, log) if !log.is_empty() => {
                // Attach the log to the pool's most recent error about this machine.
                let errors = &mut self.pool_of_machine_mut(id).errors;
                if let Some(error) = errors.iter_mut().rfind(|error| error.machine == *name) {
                    error.boot_log = Some(truncate_to_tail(log, BOOT_LOG_BYTES_MAX).into());
                }
            }
            Observation::Deleted(_) if phase == MachinePhase::Deleting => {
                self.finish_deletion(context, id);
            }
            Observation::Retrying(_, error) => {
                let error = error.as_ref().map(truncated_error);
                if machine.last_retried_error != error {
                    self.machine_mut_and_notify(context, id).last_retried_error = error;
                }
            }
            Observation::Created(_)
            | Observation::CreateFailed(..)
            | Observation::Rebooted(..)
            | Observation::BootLog(..)
            | Observation::Deleted(_)
            | Observation::ShapeDescribed(..)
            | Observation::UnknownVms(_) => {}
        }
    }

    fn record_shape_description(
        &mut self,
        context: &mut Context,
        service: PrincipalId,
        shape: &str,
        description: &Result<MachineResources, ProviderError>,
    ) {
        let to_provider_error = |rejection: Rejection| ProviderError {
            kind: ProviderFailureKind::Invalid,
            message: format!(
                "the provider's description is not valid: {}",
                rejected_field(&rejection)
            )
            .into(),
        };
        let description = match description {
            Ok(resources) => {
                check_resources(resources).map(|()| resources.clone()).map_err(to_provider_error)
            }
            Err(error) => Err(truncated_error(error)),
        };
        for id in self.pools_of_provider(service).collect::<Vec<_>>() {
            let pool = &self.managed_pools[id];
            let Some(shape_index) = pool.shape_index(shape) else { continue };
            // An error does not replace an earlier valid description.
            let should_replace = |old_description: &Result<_, _>| {
                *old_description != description && (description.is_ok() || old_description.is_err())
            };
            if pool.shape_infos[shape_index].described_resources.as_ref().is_none_or(should_replace)
            {
                self.managed_pools[id].shape_infos[shape_index].described_resources =
                    Some(description.clone());
                self.recompute_pool_node_sizes(id);
                context.emit_changed(Object::Pool(id));
            }
        }
    }

    /// Records the VMs that the provider has found with the cluster's tag, but that the state does
    /// not know.
    fn record_unknown_vms(
        &mut self,
        context: &mut Context,
        service: PrincipalId,
        names: &[Box<str>],
    ) {
        // Skip known machines: the provider may have listed a VM before it received that machine's
        // record.
        let names = names.iter().filter(|name| self.machine_named(name).is_none());
        let mut names: Vec<Box<str>> =
            names.map(|name| truncate_to_head(name, UNKNOWN_VM_NAME_BYTES_MAX).into()).collect();
        names.sort_unstable();
        names.dedup();
        names.truncate(SERVICE_UNKNOWN_VMS_MAX);
        if self.services[service].unknown_vms != names {
            self.services[service].set_unknown_vms(names);
            context.emit_changed(Object::Service(service));
        }
    }
}

/// The field that a rejection is about. Unlike the rejection's message, it is the same in every
/// version, so it may be stored in the state.
fn rejected_field(rejection: &Rejection) -> &str {
    if let Rejection::InvalidArgument { field, .. } = rejection { field } else { "resources" }
}
