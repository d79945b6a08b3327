//! Commands about services, managed pools and machines.

use super::{
    BudgetKey, BudgetPeriod, BudgetSettings, DrainPolicy, FirstBootInputs, MachineResources,
    Offering, ProviderError, ProvisioningSettings, RebootOrRemovalReason, ServiceInstance,
    ServiceKind,
};
use crate::command::{PoolConfig, PoolSetupScript};
use minicbor::{Decode, Encode};
use yard_common::id::{JobId, MachineId, PoolId, PrincipalId, TokenId, WorkspaceId};

/// Commands about services, managed pools and machines.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ProvisionCommand {
    /// An administrator adds a service and its principal. The service gets its certificate later,
    /// in exchange for a login token.
    #[n(0)]
    AddService {
        /// The service's name, unique among users and services.
        #[n(0)]
        name: String,
        /// The kind of service.
        #[n(1)]
        kind: ServiceKind,
    },
    /// An administrator removes a service. The command is rejected while the service is the
    /// provider of a pool, and so also while it has machines that are not deleted.
    #[n(1)]
    RemoveService(#[n(0)] PrincipalId),
    /// The leader records the active instance of a service; `None` if no instance is connected.
    #[n(2)]
    SetInstance(#[n(0)] PrincipalId, #[n(1)] Option<ServiceInstance>),
    /// An operator makes a pool managed, or changes its settings. This also clears the pool's
    /// backoffs and closes its circuit breaker.
    #[n(3)]
    ConfigurePool {
        /// The name of the pool.
        #[n(0)]
        pool: String,
        /// If present, the pool is created in the same step, with these general settings. Otherwise
        /// it must exist.
        #[n(1)]
        new_pool_config: Option<Box<PoolConfig>>,
        /// How the pool gets its machines.
        #[n(2)]
        settings: Box<ProvisioningSettings>,
        /// The number of machines to order now, even without jobs.
        #[n(3)]
        initial_count: u32,
        /// Whether the measured resources of the pool's shapes are discarded; `None` means no.
        #[n(4)]
        should_remeasure: Option<bool>,
    },
    /// The leader orders machines: all of them, or none.
    #[n(4)]
    Order(#[n(0)] Box<Order>),
    /// The leader or an operator starts to drain a machine that has joined. If the reason is
    /// `Idle`, the command is rejected while the node is busy. Repeating the command changes the
    /// drain policy.
    #[n(5)]
    Drain {
        /// The machine.
        #[n(0)]
        machine: MachineId,
        /// Why the machine is drained.
        #[n(1)]
        reason: RebootOrRemovalReason,
        /// What happens to the jobs that run on the machine.
        #[n(2)]
        drain_policy: DrainPolicy,
    },
    /// The leader cancels a drain: the machine is needed again, or holds the only copy of data.
    #[n(6)]
    CancelDrain(#[n(0)] MachineId),
    /// The leader or an operator requests the deletion of a machine. Without `force`, the command
    /// is rejected unless the machine never joined, is lost, or has drained and saved its results.
    #[n(7)]
    Delete {
        /// The machine.
        #[n(0)]
        machine: MachineId,
        /// Why the machine is deleted.
        #[n(1)]
        reason: RebootOrRemovalReason,
        /// Whether the jobs and data on the machine may be lost.
        #[n(2)]
        force: bool,
    },
    /// The leader requests the reboot of a machine.
    #[n(8)]
    Reboot(#[n(0)] MachineId, #[n(1)] RebootOrRemovalReason),
    /// A provider service reports on its own machines and shapes. Repeated and outdated
    /// observations change nothing.
    #[n(9)]
    RecordObservations(#[n(0)] Vec<Observation>),
    /// An operator confirms that the VM of a `Deleting` machine is gone, in place of a provider
    /// that cannot confirm it. The command is rejected while the machine's node is up.
    #[n(10)]
    ConfirmDeleted(#[n(0)] MachineId),
    /// An operator sets a budget, or removes it.
    #[n(11)]
    SetBudget(#[n(0)] BudgetKey, #[n(1)] Option<BudgetSettings>),
    /// The portal removes the budget alert with this sequence number. If the alert could not be
    /// sent, the second field is the error message.
    #[n(12)]
    AcknowledgeAlert(#[n(0)] u64, #[n(1)] Option<String>),
    /// An operator requests the deletion of an unknown VM: one that has the cluster's tag but no
    /// machine record. The command is rejected unless this provider service has reported the VM,
    /// and the cluster could have generated its name.
    #[n(13)]
    DeleteUnknownVm(#[n(0)] PrincipalId, #[n(1)] Box<str>),
    /// An operator creates or changes a pool. If a part is rejected, no part takes effect.
    #[n(14)]
    ChangePool(#[n(0)] Box<PoolChange>),
}

/// The parts of a pool that one command changes. An absent part stays unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PoolChange {
    /// The name of the pool.
    #[n(0)]
    pub pool: String,
    /// Whether the pool is created. Otherwise it must exist.
    #[n(1)]
    pub is_new: bool,
    /// The general settings.
    #[n(2)]
    pub config: Option<PoolConfig>,
    /// Whether `setup` replaces the setup script, which only an admin may request.
    #[n(3)]
    pub replaces_setup: bool,
    /// The new setup script; `None` removes the script.
    #[n(4)]
    pub setup: Option<PoolSetupScript>,
    /// How the pool gets its machines, as in [`ProvisionCommand::ConfigurePool`].
    #[n(5)]
    pub provisioning: Option<ProvisioningSettings>,
    /// With `provisioning`: the number of machines to order now, even without jobs. `None` keeps
    /// the number that remains to be ordered.
    #[n(6)]
    pub initial_count: Option<u32>,
    /// With `provisioning`: whether the measured resources of the pool's shapes are discarded.
    #[n(7)]
    pub should_remeasure: bool,
    /// The budgets to set, or to remove if their settings are `None`.
    #[n(8)]
    pub budgets: Vec<(BudgetPeriod, Option<BudgetSettings>)>,
}

/// An order for machines of one shape in one zone.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Order {
    /// The pool of the machines.
    #[n(0)]
    pub pool: PoolId,
    /// Their shape and zone.
    #[n(1)]
    pub offering: Offering,
    /// The job whose gang needs all of the machines; `None` if each is useful alone.
    #[n(2)]
    pub gang_job: Option<JobId>,
    /// The inputs of their first-boot data.
    #[n(3)]
    pub first_boot_inputs: FirstBootInputs,
    /// The machines.
    #[n(4)]
    pub machines: Vec<NewMachine>,
    /// The highest machine id in the state from which the order was computed. With it, apply
    /// rejects an order that is outdated or repeated.
    #[n(5)]
    pub last_machine_id: MachineId,
    /// The workspace whose jobs need the machines, and that pays for their boot. `None` if they are
    /// ordered for the pool's minimum or initial size.
    #[n(6)]
    pub workspace: Option<WorkspaceId>,
}

/// The values that the leader generates for one machine.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NewMachine {
    /// Its name.
    #[n(0)]
    pub name: Box<str>,
    /// The public part of its join token.
    #[n(1)]
    pub token_id: TokenId,
    /// SHA-256 of the secret part of its join token.
    #[n(2)]
    pub token_secret_sha256: [u8; 32],
}

/// A fact that a provider service has established. Where a variant concerns one machine, its first
/// field is the machine's name. Ids are not used, since they are reused after a restore.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Observation {
    /// The VM exists.
    #[n(0)]
    Created(#[n(0)] Box<str>),
    /// The VM could not be created, and retrying the call will not help. Parts of it may exist.
    #[n(1)]
    CreateFailed(#[n(0)] Box<str>, #[n(1)] ProviderError),
    /// The VM no longer runs, although the cluster did not delete it.
    #[n(2)]
    Stopped {
        /// The machine.
        #[n(0)]
        machine: Box<str>,
        /// Whether the cloud reclaimed it.
        #[n(1)]
        was_reclaimed: bool,
    },
    /// The reboot with this sequence number was carried out.
    #[n(3)]
    Rebooted(#[n(0)] Box<str>, #[n(1)] u32),
    /// The end of the VM's console output.
    #[n(4)]
    BootLog(#[n(0)] Box<str>, #[n(1)] Box<str>),
    /// The VM was deleted, and the provider's `get` call has confirmed that.
    #[n(5)]
    Deleted(#[n(0)] Box<str>),
    /// Calls for this machine keep failing with this error, and are retried. `None` once they
    /// succeed again.
    #[n(6)]
    Retrying(#[n(0)] Box<str>, #[n(1)] Option<ProviderError>),
    /// The provider's description of the shape with this name, or why it has none.
    #[n(7)]
    ShapeDescribed(#[n(0)] Box<str>, #[n(1)] Result<MachineResources, ProviderError>),
    /// The names of all VMs that have this cluster's tag but no machine record.
    #[n(8)]
    UnknownVms(#[n(0)] Vec<Box<str>>),
}

impl Observation {
    /// The name of the observed machine, if the observation concerns one.
    #[must_use]
    pub fn machine_name(&self) -> Option<&str> {
        match self {
            Observation::Created(machine)
            | Observation::CreateFailed(machine, _)
            | Observation::Stopped { machine, .. }
            | Observation::Rebooted(machine, _)
            | Observation::BootLog(machine, _)
            | Observation::Deleted(machine)
            | Observation::Retrying(machine, _) => Some(machine),
            Observation::ShapeDescribed(..) | Observation::UnknownVms(_) => None,
        }
    }
}
