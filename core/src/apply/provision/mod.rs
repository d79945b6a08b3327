//! Services, managed pools and machines (docs/adr/autoscaling.md).
//!
//! - `service`: services and their active instances
//! - `pool`: the settings of a managed pool, and its orders
//! - `machine`: drains, reboots and deletions
//! - `observe`: providers' reports about VMs and shapes
//! - `node_sync`: keeping a machine's record in sync with its node, and measuring shapes
//! - `failures`: errors, back-offs and the circuit breaker
//! - `waste`, `gang_failures`: the limits on spending that gets no work done
//! - `metering`, `budget`: costs, and the limits that operators set
//! - `interruption`: whether an attempt uses up a retry when its machine is scaled in, or taken
//!   back by the cloud
//! - `validation`: limits of the commands' fields

mod budget;
mod failures;
mod gang_failures;
mod interruption;
mod machine;
mod metering;
mod node_sync;
mod observe;
mod pool;
mod service;
mod validation;
mod waste;

use super::Context;
use crate::command::{Object, Rejection, Reply};
use crate::provision::{Machine, ManagedPool, ProvisionCommand};
use crate::state::State;
use yard_common::id::{MachineId, PoolId};

impl State {
    pub(super) fn apply_provision_command(
        &mut self,
        context: &mut Context,
        command: &ProvisionCommand,
    ) -> Result<Reply, Rejection> {
        match command {
            ProvisionCommand::AddService { name, kind } => self.add_service(context, name, *kind),
            ProvisionCommand::RemoveService(id) => self.remove_service(context, *id),
            ProvisionCommand::SetInstance(id, instance) => {
                self.set_active_instance(context, *id, instance.as_ref())
            }
            ProvisionCommand::ConfigurePool {
                pool,
                new_pool_config,
                settings,
                initial_count,
                should_remeasure,
            } => {
                let reply = self.configure_pool(
                    context,
                    pool,
                    new_pool_config.as_deref(),
                    settings,
                    *initial_count,
                )?;
                if *should_remeasure == Some(true) {
                    self.reset_measurements(context, pool);
                }
                Ok(reply)
            }
            ProvisionCommand::ChangePool(change) => self.change_pool(context, change),
            ProvisionCommand::Order(order) => self.apply_order(context, order),
            ProvisionCommand::Drain { machine, reason, drain_policy } => {
                self.drain_machine(context, *machine, reason, *drain_policy)
            }
            ProvisionCommand::CancelDrain(machine) => self.cancel_machine_drain(context, *machine),
            ProvisionCommand::Delete { machine, reason, force } => {
                self.request_machine_deletion(context, *machine, reason, *force)
            }
            ProvisionCommand::Reboot(machine, reason) => {
                self.request_machine_reboot(context, *machine, reason)
            }
            ProvisionCommand::RecordObservations(observations) => {
                self.apply_observations(context, observations)
            }
            ProvisionCommand::ConfirmDeleted(machine) => {
                self.confirm_machine_deleted(context, *machine)
            }
            ProvisionCommand::SetBudget(key, settings) => {
                self.set_budget(context, *key, settings.as_ref())
            }
            ProvisionCommand::AcknowledgeAlert(alert_number, failure) => {
                self.acknowledge_alert(*alert_number, failure.as_deref())
            }
            ProvisionCommand::DeleteUnknownVm(id, name) => {
                self.request_unknown_vm_deletion(context, *id, name)
            }
        }
    }

    /// Looks up the machine that a command names, and rejects the command if there is none.
    fn machine(&self, id: MachineId) -> Result<&Machine, Rejection> {
        self.machines.get(&id).ok_or(Rejection::NotFound(Object::Machine(id)))
    }

    /// Returns an existing machine for modification, and notifies watchers.
    fn machine_mut_and_notify(&mut self, context: &mut Context, id: MachineId) -> &mut Machine {
        let event = crate::event::Event::ObjectChanged(Object::Machine(id));
        if context.events.last() != Some(&event) {
            context.events.push(event);
        }
        &mut self.machines[id]
    }

    /// The pool of a machine that is not deleted. The pool exists, since it cannot be removed while
    /// it has such machines.
    fn pool_of_machine_mut(&mut self, id: MachineId) -> &mut ManagedPool {
        let pool: PoolId = self.machines[id].pool;
        &mut self.managed_pools[pool]
    }
}
