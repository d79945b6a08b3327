//! The leader's decisions are in the crate `yard-autoscaler`, in `core/autoscaler/`.
//!
//! Three enums share their names with the gRPC API. [`CapacityType`] is a purchase option, such as
//! spot, and [`CapacityOrder`] is a preference among those options. [`DrainPolicy`] is the policy
//! for the jobs of a machine that is drained.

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
pub use command::{NewMachine, Observation, Order, ProvisionCommand};
pub(crate) use cost::split_by_day;
pub use cost::{Cost, CostKey, Costs, DAY_MS, MachineActivity, Meter, Payer, UNDATED_DAY, day_of};
pub use intent_list::build_intent_list;
pub use machine::{
    DrainPolicy, Evacuation, FirstBootInputs, Machine, MachinePhase, OrderId,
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
