//! Tests of services, managed pools and machines, and the fixture that they share.

pub(crate) mod arbitrary;
mod failures;
mod machines;
mod pools;
mod retries;
mod spending;
mod unknown_vms;

use crate::support::machines::*;
use crate::support::*;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::provision::*;

/// The index of a pool's first offering, for `TestCluster::build_order`.
const FIRST_OFFERING: usize = 0;

/// A cluster with the provider `cloud` and its managed pool `gpu`.
struct CloudFixture {
    cluster: TestCluster,
    provider: PrincipalId,
    pool: PoolId,
}

impl CloudFixture {
    fn new() -> CloudFixture {
        CloudFixture::with_settings(|_| ())
    }

    fn with_settings(change: impl FnOnce(&mut ProvisioningSettings)) -> CloudFixture {
        let mut cluster = TestCluster::new();
        let provider = cluster.add_provider("cloud");
        let mut settings = default_provisioning_settings(provider);
        change(&mut settings);
        let pool = cluster.add_managed_pool("gpu", settings);
        CloudFixture { cluster, provider, pool }
    }

    fn managed_pool(&self) -> &ManagedPool {
        &self.cluster.state.managed_pools[self.pool]
    }

    fn machine(&self, id: MachineId) -> &Machine {
        &self.cluster.state.machines[id]
    }

    /// The command that changes the pool's settings.
    fn change_settings_command(&self, change: impl FnOnce(&mut ProvisioningSettings)) -> Command {
        let mut settings = self.managed_pool().settings.clone();
        change(&mut settings);
        let initial_count = 0;
        reconfigure_command("gpu", settings, initial_count)
    }

    fn order_machine(&mut self) -> MachineId {
        self.cluster.order_machines(self.pool, 1)[0]
    }

    /// Orders a machine, and boots it with 2 GPUs.
    fn add_ready_machine(&mut self) -> (MachineId, NodeId) {
        let id = self.order_machine();
        let gpu_count = 2;
        (id, self.cluster.boot_machine(id, gpu_count))
    }

    fn drain(&mut self, machine: MachineId, drain_policy: DrainPolicy) {
        self.cluster.apply_provision_command(ProvisionCommand::Drain {
            machine,
            reason: RebootOrRemovalReason::Resized,
            drain_policy,
        });
    }

    /// Deletes a machine by force, and confirms the deletion as the provider.
    fn force_delete(&mut self, machine: MachineId, reason: RebootOrRemovalReason) {
        self.cluster.apply_provision_command(ProvisionCommand::Delete {
            machine,
            reason,
            force: true,
        });
        self.cluster.report_observation(machine, Observation::Deleted);
    }

    /// Reports, as the provider, that the cloud has reclaimed a machine's VM.
    fn report_reclaimed(&mut self, id: MachineId) {
        self.cluster.report_observation(id, |machine| Observation::Stopped {
            machine,
            was_reclaimed: true,
        });
    }

    /// Reports, as the provider, that a machine's VM has stopped without being reclaimed.
    fn report_stopped(&mut self, id: MachineId) {
        self.cluster.report_observation(id, |machine| Observation::Stopped {
            machine,
            was_reclaimed: false,
        });
    }

    /// The message that the provider would receive now. It lists the desired state (the *intent*)
    /// of each machine, and the requests that the provider must answer.
    fn intent_list(&self) -> IntentList {
        let fake_join_token = |machine: &Machine| machine.token_id.to_string().into();
        build_intent_list(&self.cluster.state, self.provider, fake_join_token)
    }

    /// Applies a command as the administrator. It must be refused; returns the rejection's message.
    #[track_caller]
    fn apply_refused_with_message(&mut self, command: Command) -> String {
        self.cluster
            .apply_refused(self.cluster.admin_actor(), command)
            .describe(&self.cluster.state)
    }
}

/// The command that changes the settings of an existing pool. The pool then orders `initial_count`
/// machines, even without jobs.
fn reconfigure_command(
    pool_name: &str,
    settings: ProvisioningSettings,
    initial_count: u32,
) -> Command {
    let should_create = false;
    configure_pool_command(pool_name, should_create, settings, initial_count)
}

fn provider_error(kind: ProviderFailureKind) -> ProviderError {
    ProviderError { kind, message: "no".into() }
}

/// An instance of the provider service that manages this cloud account.
fn instance_for_account(account: &str) -> ServiceInstance {
    let host = "h".into();
    let version = "0.4.0".into();
    let driver = "qemu".into();
    ServiceInstance { host, version, driver_or_issuer: driver, account_or_url: account.into() }
}

/// Commits the command that records a restore of the cluster from a backup.
fn commit_restore(cluster: &mut TestCluster) {
    let incarnation = Incarnation(cluster.state.incarnation.0 + 1);
    cluster.apply_ok(
        Actor::Leader,
        Command::Cluster(ClusterCommand::Restored { incarnation, backup_age_ms: 0 }),
    );
}
