//! Services, managed pools and machines.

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
        let mut lab = Lab::new();
        let provider = lab.add_provider("cloud");
        let mut settings = provisioning(provider);
        change(&mut settings);
        let pool = lab.add_managed_pool("gpu", settings);
        Cloud { lab, provider, pool }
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
        configure("gpu", false, settings, 0)
    }

    fn order(&mut self) -> MachineId {
        self.lab.order_machines(self.pool, 1)[0]
    }

    /// Orders a machine, and boots it with 2 GPUs.
    fn ready(&mut self) -> (MachineId, NodeId) {
        let id = self.order();
        (id, self.lab.boot_machine(id, 2))
    }

    fn drain(&mut self, machine: MachineId, running: RunningJobs) {
        self.lab.provision(ProvisionCommand::Drain { machine, reason: Reason::Resized, running });
    }

    /// Deletes a machine by force, and the provider confirms it.
    fn destroy(&mut self, machine: MachineId, reason: Reason) {
        self.lab.provision(ProvisionCommand::Delete { machine, reason, force: true });
        self.lab.observe(machine, Observation::Deleted);
    }

    /// Reports, as the provider, that a machine's VM has stopped.
    fn stop(&mut self, id: MachineId, reclaimed: bool) {
        self.lab.observe(id, |machine| Observation::Stopped { machine, reclaimed });
    }

    /// The work that the provider would receive now.
    fn work(&self) -> ProviderWork {
        work_for(&self.lab.state, self.provider, |machine| machine.token.to_string().into())
    }

    /// The message with which a command of the administrator is rejected.
    #[track_caller]
    fn refusal(&mut self, command: Command) -> String {
        self.lab.refused(self.lab.user(), command).describe(&self.lab.state)
    }
}

fn error(kind: ErrorKind) -> ProviderError {
    ProviderError { kind, message: "no".into() }
}

fn instance(account: &str) -> Instance {
    let host = "h".into();
    let version = "0.4.0".into();
    let driver = "qemu".into();
    Instance { host, version, driver, account: account.into() }
}

fn restore(lab: &mut Lab) {
    let incarnation = Incarnation(lab.state.incarnation.0 + 1);
    lab.ok(Actor::Leader, Command::Cluster(Cluster::Restored { incarnation, after_ms: 0 }));
}
