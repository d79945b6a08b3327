//! Converts the settings and status of managed pools.

use crate::config::principal_name;
use crate::machine::machine_state;
use crate::{FromProtoEnum, ToProto, budget_to_proto, failed_orders_to_proto, pool_waste_to_proto};
use std::collections::BTreeMap;
use yard_common::id::{PoolId, PrincipalId};
use yard_common::{Amounts, Bytes};
use yard_core::provision::{
    BudgetKey, BudgetPeriod, BudgetScope, CapacityType, DrainPolicy, MachineResources,
    OfferingBackoff, ProvisioningSettings, ShapeChoice, ShapeInfo,
};
use yard_core::state::State;
use yard_proto::convert::ConvertError;
use yard_proto::v1;

/// Converts a managed pool at the cluster time `now_ms`. Sets only the fields that are shown when
/// pools are listed; the others keep their defaults. Returns `None` if the pool is not managed.
#[must_use]
pub fn managed_pool_to_proto(state: &State, id: PoolId, now_ms: u64) -> Option<v1::ManagedPool> {
    let pool = state.managed_pools.get(&id)?;
    let mut machine_counts = BTreeMap::<i32, u32>::new();
    // The price of all machines, in millionths of the currency per hour.
    let mut hourly_price_micros = 0_u64;
    for (_, machine) in state.machines_of(id) {
        *machine_counts.entry(machine_state(state, machine).into()).or_default() += 1;
        // A machine costs nothing until its VM is created.
        let price = machine.created_at_ms.and(machine.hourly_price_micros);
        hourly_price_micros = hourly_price_micros.saturating_add(price.unwrap_or(0));
    }
    let machine_counts = machine_counts
        .into_iter()
        .map(|(state_number, count)| v1::MachineCount { state: state_number, count });
    let instance = state.services.get(&pool.settings.provider).and_then(|service| {
        service.active_instance.as_ref().map(|instance| v1::ProviderInstance {
            host: instance.host.to_string(),
            version: instance.version.to_string(),
            driver: instance.driver_or_issuer.to_string(),
            since_wall_ms: service.active_instance_changed_wall_ms,
        })
    });
    let backoff_to_proto = |backoff: &OfferingBackoff| {
        let remaining_ms = backoff.until_ms - now_ms;
        v1::OfferingBackoff {
            shape: backoff.offering.shape.to_string(),
            zone: backoff.offering.zone.as_deref().unwrap_or_default().into(),
            error: Some(backoff.error.to_proto()),
            failures: backoff.consecutive_failures,
            fallback: backoff.offering.fallback_capacity_type.is_some(),
            for_ms: remaining_ms,
        }
    };
    let shapes = pool.settings.shapes.iter().zip(&pool.shape_infos);
    let overdue_deletions =
        state.machines_of(id).filter(|(_, machine)| machine.is_deletion_stuck(now_ms));
    let budget_keys =
        BudgetPeriod::ALL.map(|period| BudgetKey { scope: BudgetScope::Pool(id), period });
    let budgets =
        budget_keys.into_iter().filter_map(|key| budget_to_proto(state, key, state.clock.wall_ms));
    Some(v1::ManagedPool {
        settings: Some(provisioning_to_proto(state, &pool.settings)),
        machines: machine_counts.collect(),
        shapes: shapes.map(|(choice, info)| shape_status(state, id, choice, info)).collect(),
        instance,
        backoffs: pool
            .backoffs
            .iter()
            .filter(|backoff| backoff.until_ms > now_ms)
            .map(backoff_to_proto)
            .collect(),
        failures: pool.consecutive_failures,
        paused_for_ms: pool
            .paused_until_ms
            .checked_sub(now_ms)
            .filter(|remaining_ms| *remaining_ms > 0),
        time: Some(state.machine_time(id, now_ms).to_proto()),
        hourly_micros: hourly_price_micros,
        // The number of machines that have yet to be ordered for the pool's initial size.
        initial: pool.initial_machines_remaining,
        waste: Some(pool_waste_to_proto(pool, now_ms)),
        // The waiting gangs for which the pool has failed to provide machines.
        failed_gangs: state
            .waiting_failed_gangs(id)
            .map(|gang| failed_orders_to_proto(gang, now_ms))
            .collect(),
        // The number of machines whose deletion is overdue.
        undeleted: u32::try_from(overdue_deletions.count()).unwrap_or(u32::MAX),
        budgets: budgets.collect(),
        ..v1::ManagedPool::default()
    })
}

fn shape_status(
    state: &State,
    pool: PoolId,
    choice: &ShapeChoice,
    info: &ShapeInfo,
) -> v1::ShapeStatus {
    let measured_machine = info.measured_machine.as_ref();
    let description = info.described_resources.as_ref();
    v1::ShapeStatus {
        name: choice.name.to_string(),
        described: description.and_then(|result| result.as_ref().ok()).map(ToProto::to_proto),
        error: description.and_then(|result| result.as_ref().err()).map(ToProto::to_proto),
        measured: info.measured_resources.as_ref().map(ToProto::to_proto),
        measured_machine: measured_machine
            .map(|machine| machine.name.to_string())
            .unwrap_or_default(),
        measured_wall_ms: measured_machine.map(|machine| machine.wall_ms),
        missing_gpus: state.missing_gpus(pool, &choice.name).as_ref().map(ToProto::to_proto),
    }
}

fn provisioning_to_proto(state: &State, settings: &ProvisioningSettings) -> v1::Provisioning {
    let shape_to_proto = |choice: &ShapeChoice| v1::ShapeChoice {
        name: choice.name.to_string(),
        resources: choice.resources.as_ref().map(ToProto::to_proto),
        price_micros: choice.hourly_price_micros,
        fallback_price_micros: choice.fallback_price_micros,
    };
    v1::Provisioning {
        provider: principal_name(state, settings.provider),
        shapes: settings.shapes.iter().map(shape_to_proto).collect(),
        zones: settings.zones.iter().map(ToString::to_string).collect(),
        capacity: settings.capacity_type.to_proto().into(),
        min: settings.machines_min,
        max: settings.machines_max,
        // In the API, `running` is the policy for running jobs when a machine is drained.
        running: settings.drain_policy.to_proto().into(),
        idle_ms: settings.idle_timeout_ms,
        boot_timeout_ms: settings.boot_timeout_ms,
        vm_image: settings.vm_image.as_deref().unwrap_or_default().into(),
        create_accounts: settings.should_create_accounts,
        on_demand_fallback: settings.fallback_capacity_type.is_some(),
        // How long a machine with unsaved data is kept.
        keep_limit: Some(v1::KeepLimit { for_ms: settings.unsaved_data_timeout_ms }),
    }
}

/// Converts the settings of a managed pool from a request. The caller has resolved `provider`, and
/// `State::apply` validates the values.
///
/// # Errors
/// If an enum has an unknown value, or a shape has too many GPUs.
pub fn provisioning_from_proto(
    provider: PrincipalId,
    settings: &v1::Provisioning,
) -> Result<ProvisioningSettings, ConvertError> {
    let shape_from_proto = |choice: &v1::ShapeChoice| {
        Ok(ShapeChoice {
            name: choice.name.as_str().into(),
            resources: choice.resources.as_ref().map(resources_from_proto).transpose()?,
            hourly_price_micros: choice.price_micros,
            fallback_price_micros: choice.fallback_price_micros,
        })
    };
    let capacity_type = CapacityType::from_number_or_default("capacity", settings.capacity)?;
    Ok(ProvisioningSettings {
        provider,
        shapes: settings
            .shapes
            .iter()
            .map(shape_from_proto)
            .collect::<Result<_, ConvertError>>()?,
        zones: settings.zones.iter().map(|zone| zone.as_str().into()).collect(),
        capacity_type,
        machines_min: settings.min,
        machines_max: settings.max,
        drain_policy: DrainPolicy::from_number_or_default("running", settings.running)?,
        idle_timeout_ms: settings.idle_ms,
        boot_timeout_ms: settings.boot_timeout_ms,
        vm_image: Some(settings.vm_image.as_str())
            .filter(|image| !image.is_empty())
            .map(Into::into),
        should_create_accounts: settings.create_accounts,
        // `Dedicated` is on-demand capacity.
        fallback_capacity_type: Some(CapacityType::Dedicated)
            .filter(|fallback| settings.on_demand_fallback && *fallback != capacity_type),
        unsaved_data_timeout_ms: settings.keep_limit.and_then(|limit| limit.for_ms),
    })
}

fn resources_from_proto(message: &v1::ShapeResources) -> Result<MachineResources, ConvertError> {
    let gpu_count = u16::try_from(message.gpus).map_err(|_| ConvertError::OutOfRange {
        field: "resources.gpus",
        found: message.gpus.into(),
        wanted: "the number of GPUs of one machine",
    })?;
    Ok(MachineResources {
        amounts: message.amounts.as_ref().map_or(Amounts::ZERO, Into::into),
        gpu_count,
        gpu_model: message.gpu_model.as_str().into(),
        gpu_memory: Bytes(message.gpu_memory_bytes),
        ..MachineResources::default()
    })
}

impl ToProto for MachineResources {
    type Proto = v1::ShapeResources;

    fn to_proto(&self) -> v1::ShapeResources {
        v1::ShapeResources {
            amounts: Some((&self.amounts).into()),
            gpus: self.gpu_count.into(),
            gpu_model: self.gpu_model.to_string(),
            gpu_memory_bytes: self.gpu_memory.0,
        }
    }
}
