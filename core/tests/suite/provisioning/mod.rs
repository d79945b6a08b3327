//! Tests of services, managed pools and machines, and the fixture that they share.

pub(crate) mod arbitrary;
mod failures;
mod machines;
mod pools;
mod retries;
mod spending;
mod unknown;

use crate::support::machines::*;
use crate::support::*;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::provision::*;

/// A cluster with the provider `cloud` and its pool `gpu`.
struct Cloud {
    lab: Lab,
    provider: PrincipalId,
    pool: PoolId,
}

impl Cloud {
    fn new() -> Cloud {
        Cloud::with(|_| ())
    }

    fn with(change: impl FnOnce(&mut Provisioning)) -> Cloud {
        let mut cluster = Lab::new();
        let provider = cluster.add_provider("cloud");
        let mut settings = provisioning(provider);
        change(&mut settings);
        let pool = cluster.add_managed_pool("gpu", settings);
        Cloud { lab: cluster, provider, pool }
    }

    fn managed(&self) -> &ManagedPool {
        &self.lab.state.managed_pools[self.pool]
    }

    fn machine(&self, id: MachineId) -> &Machine {
        &self.lab.state.machines[id]
    }

    /// The command that changes the pool's settings.
    fn changed(&self, change: impl FnOnce(&mut Provisioning)) -> Command {
        let mut settings = self.managed().settings.clone();
        change(&mut settings);
        reconfigure_command("gpu", settings, 0)
    }

    fn order(&mut self) -> MachineId {
        self.lab.order_machines(self.pool, 1)[0]
    }

    /// Orders a machine, and boots it with 2 GPUs.
    fn ready(&mut self) -> (MachineId, NodeId) {
        let id = self.order();
        (id, self.lab.boot_machine(id, 2))
    }

    fn drain(&mut self, machine: MachineId, drain_policy: RunningJobs) {
        self.lab.provision(ProvisionCommand::Drain {
            machine,
            reason: Reason::Resized,
            running: drain_policy,
        });
    }

    /// Deletes a machine by force, and confirms the deletion as the provider.
    fn destroy(&mut self, machine: MachineId, reason: Reason) {
        self.lab.provision(ProvisionCommand::Delete { machine, reason, force: true });
        self.lab.observe(machine, Observation::Deleted);
    }

    /// Reports, as the provider, that the cloud has reclaimed a machine's VM.
    fn report_reclaimed(&mut self, id: MachineId) {
        self.lab.observe(id, |machine| Observation::Stopped { machine, reclaimed: true });
    }

    /// Reports, as the provider, that a machine's VM has stopped without being reclaimed.
    fn report_stopped(&mut self, id: MachineId) {
        self.lab.observe(id, |machine| Observation::Stopped { machine, reclaimed: false });
    }

    /// The work that the provider would receive now.
    fn work(&self) -> ProviderWork {
        work_for(&self.lab.state, self.provider, |machine| machine.token.to_string().into())
    }

    /// Applies a command of the administrator that must be refused, and returns the message.
    #[track_caller]
    fn refusal(&mut self, command: Command) -> String {
        self.lab.refused(self.lab.user(), command).describe(&self.lab.state)
    }
}

/// The command that changes an existing pool, and asks for `initial_count` machines.
fn reconfigure_command(pool_name: &str, settings: Provisioning, initial_count: u32) -> Command {
    let should_create = false;
    configure(pool_name, should_create, settings, initial_count)
}

fn error(kind: ErrorKind) -> ProviderError {
    ProviderError { kind, message: "no".into() }
}

/// An instance of the provider service that manages this cloud account.
fn instance(account: &str) -> Instance {
    let host = "h".into();
    let version = "0.4.0".into();
    let driver = "qemu".into();
    Instance { host, version, driver, account: account.into() }
}

/// Commits that the cluster was restored from a backup.
fn restore(cluster: &mut Lab) {
    let incarnation = Incarnation(cluster.state.incarnation.0 + 1);
    cluster.ok(Actor::Leader, Command::Cluster(Cluster::Restored { incarnation, after_ms: 0 }));
}
