//! `MachineService`: lists, shows and removes the machines of managed pools. It also checks a
//! pool's settings, and lists a provider's VMs.

mod check;
mod vms;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::{View, collect_page};
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use yard_common::id::MachineId;
use yard_convert::FromProtoEnum;
use yard_core::command::{Command, Role};
use yard_core::provision::{
    DrainPolicy, Machine, MachinePhase, PoolError, ProvisionCommand, RebootOrRemovalReason,
};
use yard_proto::convert::page;
use yard_proto::v1;
use yard_proto::v1::machine_service_server::MachineService;

/// The maximum length of a client-supplied name that an error message repeats.
const ECHOED_NAME_CHARS_MAX: usize = 100;

serve!(MachineService [] {
    list: v1::ListMachinesRequest => v1::ListMachinesResponse = list_machines;
    get: v1::GetMachineRequest => v1::GetMachineResponse = get_machine;
    remove: v1::RemoveMachineRequest => v1::Changed = remove_machine;
    check_pool: v1::CheckPoolRequest => v1::CheckPoolResponse = check_pool;
    list_vms: v1::ListVmsRequest => v1::ListVmsResponse = list_vms;
});

impl View {
    /// A machine as an API message, without the jobs that the user may not see. Operators also see
    /// the jobs that were lost in a restore, because the machine may have the only copy of their
    /// results.
    pub(crate) fn machine_message(&self, machine: &Machine) -> v1::Machine {
        let now = self.now_proto().unwrap_or_default();
        let is_visible_lost_job =
            |job| !self.state.jobs.contains(job) && self.has_cluster_role(Role::Operator);
        let is_visible = |job| self.can_see_job(job) || is_visible_lost_job(job);
        let message = yard_convert::machine_to_proto(&self.state, machine, &now, is_visible);
        self.redact_machine(message)
    }

    /// The machine called `name`, even if it is deleted.
    fn machine_named(&self, name: &str) -> Result<(MachineId, &Machine), Refusal> {
        self.state.machine_named(name).ok_or_else(|| match self.state.nodes.find(name) {
            Some(_) => Refusal::invalid(
                "machine",
                &format!("{name} is a node that was installed by hand; use `yard node` for it"),
            ),
            None => vms::unknown_vm_error(&self.state, name).unwrap_or_else(|| {
                Refusal::not_found(
                    "machine",
                    name.chars().take(ECHOED_NAME_CHARS_MAX).collect::<String>(),
                )
            }),
        })
    }
}

impl Api {
    async fn list_machines(
        &self,
        caller: &ApiCaller,
        request: v1::ListMachinesRequest,
    ) -> Result<v1::ListMachinesResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        let after_id = page::after_number::<u64>(request.page.as_ref())?;
        let pool = Some(&request.pool).filter(|name| !name.is_empty());
        let pool = pool.map(|name| yard_convert::pool_id(&view.state, name)).transpose()?;
        let first_id = MachineId(after_id.map_or(0, |after_id| after_id.saturating_add(1)));
        let should_include_deleted = request.deleted;
        let matching_machines = view.state.machines.range(first_id..).filter(|(_, machine)| {
            (should_include_deleted || machine.may_exist())
                && pool.is_none_or(|id| id == machine.pool)
        });
        let rows = matching_machines.map(|(id, machine)| (id.0, view.machine_message(machine)));
        let (machines, next_key) = collect_page(rows, request.page.as_ref());
        Ok(v1::ListMachinesResponse { machines, page: Some(view.page_info(next_key)) })
    }

    async fn get_machine(
        &self,
        caller: &ApiCaller,
        request: v1::GetMachineRequest,
    ) -> Result<v1::GetMachineResponse, Refusal> {
        let view = self.view(caller, None).await?;
        let machine_lookup = view.machine_named(&request.machine).map(|(_, machine)| machine);
        // A pool keeps one entry per distinct error. If a later machine had the same error, the
        // entry names that machine instead of this one, so also match entries by their error.
        let has_same_error = |pool, entry: &PoolError| {
            machine_lookup.as_ref().is_ok_and(|machine| {
                (machine.pool, &machine.offering) == (pool, &entry.offering)
                    && machine.reason.as_ref() == Some(&entry.reason)
            })
        };
        let pools = view.state.managed_pools.iter();
        let error_entries =
            pools.flat_map(|(id, pool)| pool.errors.iter().map(|entry| (*id, entry)));
        let error_entries: Vec<_> = error_entries
            .filter(|(pool, entry)| {
                *entry.machine == *request.machine || has_same_error(*pool, entry)
            })
            .collect();
        // Only operators see console output, since the image and the setup script might print
        // secrets.
        let should_include_console_output = view.has_cluster_role(Role::Operator);
        let errors: Vec<_> = error_entries
            .iter()
            .map(|(_, entry)| {
                yard_convert::machine_error_to_proto(entry, should_include_console_output)
            })
            .collect();
        let machine = match (machine_lookup, error_entries.last().zip(errors.last())) {
            (Ok(machine), _) => view.machine_message(machine),
            // The machine's record has expired, but its errors remain: reconstruct the machine from
            // the last error.
            (Err(_), Some(((pool, _), error))) => v1::Machine {
                name: request.machine,
                pool: view.state.pools[*pool].name.to_string(),
                state: v1::MachineState::Deleted.into(),
                shape: error.shape.clone(),
                zone: error.zone.clone(),
                ..v1::Machine::default()
            },
            (Err(refusal), None) => return Err(refusal),
        };
        let applied_index = view.applied_index();
        let now = view.now_proto();
        Ok(v1::GetMachineResponse { machine: Some(machine), errors, applied_index, now })
    }

    async fn remove_machine(
        &self,
        caller: &ApiCaller,
        request: v1::RemoveMachineRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        // With `--forget`, the operator declares that the VM no longer exists. This is for
        // deletions that the provider cannot confirm.
        let is_declared_deleted = request.forget;
        if request.force
            && !is_declared_deleted
            && let Some(command) = vms::unknown_vm_deletion_command(&view.state, &request.machine)
        {
            return self
                .write_and_acknowledge(caller, &request.request_id, Command::Provision(command))
                .await;
        }
        let (machine_id, machine) = view.machine_named(&request.machine)?;
        let drain_policy = DrainPolicy::from_number_or_default("running", request.running)?;
        let reason = RebootOrRemovalReason::Operator;
        let force = request.force;
        let command = match machine.phase {
            _ if is_declared_deleted => ProvisionCommand::ConfirmDeleted(machine_id),
            // The machine is already being deleted. This also covers a retry, which would otherwise
            // produce a different command for the same request id.
            MachinePhase::Deleting | MachinePhase::Deleted => {
                return Ok(v1::Changed { applied_index: view.applied_index() });
            }
            MachinePhase::Joined | MachinePhase::Draining if !force => {
                ProvisionCommand::Drain { machine: machine_id, reason, drain_policy }
            }
            MachinePhase::Requested
            | MachinePhase::Booting
            | MachinePhase::Joined
            | MachinePhase::Draining => {
                ProvisionCommand::Delete { machine: machine_id, reason, force }
            }
        };
        self.write_and_acknowledge(caller, &request.request_id, Command::Provision(command)).await
    }
}
