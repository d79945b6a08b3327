//! The machines of managed pools, their costs, and budgets.
//!
//! The JSON keys, which cannot change, use `capacity` for the purchase option, such as spot, and
//! `micros` for millionths of the currency.

use super::{convert_all, none_if_empty};
use crate::text;
use crate::view;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use yard_proto::v1;

/// A VM of a managed pool, from its order to its deletion.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Machine {
    /// The machine's name, which is also that of its node.
    pub name: String,
    /// The pool's name.
    pub pool: String,
    /// The provider's name.
    pub provider: String,
    /// Such as `Requested`, `Busy` or `Deleting`.
    pub state: String,
    /// Why the machine failed or is being removed.
    pub reason: Option<String>,
    /// The provider's error.
    pub error: Option<ProviderError>,
    /// The machine type.
    pub shape: String,
    /// The availability zone.
    pub zone: String,
    /// The VM's purchase option: spot, reserved or dedicated (on-demand).
    pub capacity: Option<String>,
    /// The hourly price, in millionths of the currency.
    pub price_micros: Option<u64>,
    /// The VM image.
    pub vm_image: String,
    /// When it was ordered.
    pub ordered_wall_ms: Option<u64>,
    /// When the provider created it.
    pub created_wall_ms: Option<u64>,
    /// When it became ready for jobs.
    pub ready_wall_ms: Option<u64>,
    /// When it was deleted.
    pub deleted_wall_ms: Option<u64>,
    /// How long it has been idle.
    pub idle_ms: Option<u64>,
    /// How often it was rebooted as a repair.
    pub reboots: u32,
    /// Whether it has joined the cluster.
    pub has_node: bool,
    /// The jobs that run on it.
    pub job_ids: Vec<u64>,
    /// The multi-node job for which it was ordered.
    pub gang_job_id: Option<u64>,
    /// The data that prevents its deletion.
    pub unsaved: Option<UnsavedData>,
    /// The error of a call that the provider is retrying.
    pub retrying: Option<ProviderError>,
    /// Its time and cost.
    pub time: Option<MachineTime>,
}

impl From<&v1::Machine> for Machine {
    fn from(machine: &v1::Machine) -> Self {
        Self {
            name: machine.name.clone(),
            pool: machine.pool.clone(),
            provider: machine.provider.clone(),
            state: text::machine_state(machine.state),
            reason: (machine.reason != 0).then(|| text::machine_reason(machine.reason)),
            error: machine.error.as_ref().map(ProviderError::from),
            shape: machine.shape.clone(),
            zone: machine.zone.clone(),
            capacity: (machine.capacity != 0).then(|| text::capacity(machine.capacity)),
            price_micros: machine.price_micros,
            vm_image: machine.vm_image.clone(),
            ordered_wall_ms: (machine.ordered_wall_ms > 0).then_some(machine.ordered_wall_ms),
            created_wall_ms: machine.created_wall_ms,
            ready_wall_ms: machine.ready_wall_ms,
            deleted_wall_ms: machine.deleted_wall_ms,
            idle_ms: machine.idle_ms,
            reboots: machine.reboots,
            has_node: machine.has_node,
            job_ids: machine.job_ids.clone(),
            gang_job_id: machine.gang_job_id,
            unsaved: machine.unsaved.as_ref().map(UnsavedData::from),
            retrying: machine.retrying.as_ref().map(ProviderError::from),
            time: machine.time.as_ref().map(MachineTime::from),
        }
    }
}

/// A machine as `yard machine show` prints it.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct MachineDetails {
    /// The machine's summary, as in `yard machine ls`.
    #[serde(flatten)]
    pub machine: Machine,
    /// Its errors.
    pub errors: Vec<MachineErrorWithLog>,
}

impl From<&v1::GetMachineResponse> for MachineDetails {
    fn from(response: &v1::GetMachineResponse) -> Self {
        Self {
            machine: Machine::from(&response.machine.clone().unwrap_or_default()),
            errors: convert_all(&response.errors),
        }
    }
}

/// Outputs and logs that exist only on one machine.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct UnsavedData {
    /// Their size.
    pub bytes: u64,
    /// The jobs that they belong to.
    pub job_ids: Vec<u64>,
    /// Why they have no copy.
    pub why: String,
}

impl From<&v1::UnsavedData> for UnsavedData {
    fn from(unsaved: &v1::UnsavedData) -> Self {
        Self { bytes: unsaved.bytes, job_ids: unsaved.job_ids.clone(), why: unsaved.why.clone() }
    }
}

/// An error of a cloud's API.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ProviderError {
    /// The class of the error.
    pub kind: String,
    /// The cloud's message.
    pub message: String,
}

impl From<&v1::ProviderError> for ProviderError {
    fn from(error: &v1::ProviderError) -> Self {
        Self { kind: text::provider_error_kind(error.kind), message: error.message.clone() }
    }
}

/// A failure of one or more machines.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct MachineError {
    /// When it last happened.
    pub wall_ms: u64,
    /// The machine that last failed in this way.
    pub machine: String,
    /// The machine type.
    pub shape: String,
    /// The availability zone.
    pub zone: String,
    /// Why the machine failed.
    pub reason: String,
    /// The provider's error.
    pub error: Option<ProviderError>,
    /// Whether a boot log was saved.
    pub has_boot_log: bool,
    /// How often it happened.
    pub count: u32,
}

impl From<&v1::MachineError> for MachineError {
    fn from(error: &v1::MachineError) -> Self {
        Self {
            wall_ms: error.wall_ms,
            machine: error.machine.clone(),
            shape: error.shape.clone(),
            zone: error.zone.clone(),
            reason: text::machine_reason(error.reason),
            error: error.error.as_ref().map(ProviderError::from),
            has_boot_log: error.has_boot_log,
            count: error.count,
        }
    }
}

/// A failure of a machine, with its boot log.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct MachineErrorWithLog {
    /// The failure, as in a pool's `errors`.
    #[serde(flatten)]
    pub error: MachineError,
    /// The end of the boot log, which only operators can read.
    pub boot_log: Option<String>,
}

impl From<&v1::MachineError> for MachineErrorWithLog {
    fn from(error: &v1::MachineError) -> Self {
        Self { error: error.into(), boot_log: none_if_empty(&error.boot_log) }
    }
}

/// The time and cost of one or more machines.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct MachineTime {
    /// The total time.
    pub total_ms: u64,
    /// The time with jobs.
    pub busy_ms: u64,
    /// The time without jobs, after booting.
    pub idle_ms: u64,
    /// The time until they were ready.
    pub boot_ms: u64,
    /// The time without a known price.
    pub unpriced_ms: u64,
    /// The cost, in millionths of the currency.
    pub cost_micros: u64,
}

impl From<&v1::MachineTime> for MachineTime {
    fn from(time: &v1::MachineTime) -> Self {
        Self {
            total_ms: time.total_ms,
            busy_ms: time.busy_ms,
            idle_ms: view::vm::total_idle_ms(time),
            boot_ms: time.boot_ms,
            unpriced_ms: time.unpriced_ms,
            cost_micros: time.cost_micros,
        }
    }
}

/// A row of `yard cost`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Cost {
    /// The row's value for each key that the report is grouped by: `day`, `month`, `pool` or
    /// `workspace`.
    #[serde(flatten)]
    pub groups: BTreeMap<String, Option<String>>,
    /// The time and cost.
    pub time: MachineTime,
    /// The part of that time in which no coordinator was running.
    pub outage_ms: u64,
}

/// The spending that a budget limits.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct BudgetScope {
    /// `day` or `month`.
    pub period: &'static str,
    /// The pool, if the budget is limited to one.
    pub pool: Option<String>,
    /// The workspace, if the budget is limited to one.
    pub workspace: Option<String>,
}

impl From<&v1::BudgetKey> for BudgetScope {
    fn from(key: &v1::BudgetKey) -> Self {
        Self {
            period: view::budget::period_name(key.period()),
            pool: none_if_empty(&key.pool),
            workspace: none_if_empty(&key.workspace),
        }
    }
}

/// A limit on the cost of VMs.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Budget {
    /// The spending that it limits.
    #[serde(flatten)]
    pub scope: BudgetScope,
    /// The limit per period, in millionths of the currency.
    pub limit_micros: u64,
    /// The percentage of the limit at which a warning is raised.
    pub warn_percent: u32,
    /// Whether running jobs are stopped at the limit.
    pub stops_jobs: bool,
    /// The webhook that is notified.
    pub webhook: Option<String>,
    /// The level that spending has reached: `ok`, `warning` or `exhausted`.
    pub state: String,
    /// The time and cost in the current period.
    pub spent: Option<MachineTime>,
    /// When the current period ends.
    pub period_end_wall_ms: u64,
}

impl From<&v1::Budget> for Budget {
    fn from(budget: &v1::Budget) -> Self {
        let settings = budget.settings.clone().unwrap_or_default();
        Self {
            scope: BudgetScope::from(&budget.key.clone().unwrap_or_default()),
            limit_micros: settings.limit_micros,
            warn_percent: settings.warn_percent,
            stops_jobs: settings.stops_jobs,
            webhook: none_if_empty(&settings.webhook),
            state: text::budget_level(budget.level),
            spent: budget.spent.as_ref().map(MachineTime::from),
            period_end_wall_ms: budget.period_end_wall_ms,
        }
    }
}

/// A budget whose state has changed.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct BudgetChange {
    /// The spending that it limits.
    #[serde(flatten)]
    pub scope: BudgetScope,
    /// The level that spending has reached: `ok`, `warning` or `exhausted`.
    pub state: String,
    /// The cost in the current period, in millionths of the currency.
    pub spent_micros: u64,
    /// The limit per period, in millionths of the currency.
    pub limit_micros: u64,
}

impl From<&v1::BudgetChanged> for BudgetChange {
    fn from(change: &v1::BudgetChanged) -> Self {
        Self {
            scope: BudgetScope::from(&change.key.clone().unwrap_or_default()),
            state: text::budget_level(change.level),
            spent_micros: change.spent_micros,
            limit_micros: change.limit_micros,
        }
    }
}
