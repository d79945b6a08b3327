//! Managed pools: pools whose machines a provider creates and deletes (docs/adr/autoscaling.md).
//!
//! A **machine** is a VM from the moment it is ordered until it is deleted. It becomes a node when
//! its agent joins. The state holds the *intent*, the desired state of each VM, and a provider
//! service carries it out.
//!
//! - `pool`: the settings and status of a managed pool
//! - `machine`: the record of a machine
//! - `waste`: spending that produced no work, and the circuit breaker that limits it
//! - `cost`, `budget`: what machines cost, and the limits on that
//! - `service`: services, which run next to the coordinators with their own identities
//! - `command`: the commands that change these records
//! - `protocol`: the messages between the leader and a provider service
//! - `intent_list`: derives the intents of a provider service from the state
//! - `name`: the names of machines
//! - `vm`: the VM states that a provider reports
//!
//! The leader's decisions are in the crate `yard-autoscaler`, in `core/autoscaler/`.

mod budget;
mod command;
mod cost;
mod intent_list;
mod machine;
mod name;
mod pool;
mod protocol;
mod service;
mod vm;
mod waste;

pub use budget::{
    Budget, BudgetAlert, BudgetChange, BudgetKey, BudgetLevel, BudgetPeriod, BudgetScope,
    BudgetSettings, Spending,
};
pub use command::{NewMachine, Observation, Order, PoolChange, ProvisionCommand};
pub(crate) use cost::split_by_day;
pub use cost::{
    Cost, CostKey, CostTable, DAY_MS, MachineActivity, Meter, Payer, UNDATED_DAY, day_of,
};
pub use intent_list::build_intent_list;
pub use machine::{
    DrainPolicy, EvacuationResult, FirstBootInputs, Machine, MachinePhase, OrderId,
    RebootOrRemovalReason, UnsavedData,
};
pub use name::{generate_machine_name, is_generated_name, is_valid_machine_name};
pub use pool::{
    CapacityOrder, CapacityType, MachineResources, MachineTime, ManagedPool, MeasuredMachine,
    MissingGpus, Offering, OfferingBackoff, PoolError, ProviderError, ProviderFailureKind,
    ProvisioningSettings, ShapeChoice, ShapeInfo,
};
pub use protocol::{DesiredAction, Intent, IntentList, PoolCheck, ProviderHello, VmQuery};
pub use service::{Service, ServiceInstance, ServiceKind};
pub use vm::{ListedVm, VmState};
pub use waste::{BreakerTripCause, GangFailures, Waste};
