//! Managed pools in a [`Lab`]: the test plays the autoscaler, the provider and the agents.

use super::{GIB, Lab, inventory};
use yard_common::id::*;
use yard_common::{Amounts, Bytes};
use yard_core::command::*;
use yard_core::provision::*;

/// The hash of every machine's secret.
pub const MACHINE_SECRET: [u8; 32] = [3; 32];

/// Up to 8 machines of the shape `small`: 4 CPUs, 16 GiB and 2 GPUs.
pub fn provisioning(provider: PrincipalId) -> Provisioning {
    let resources = Resources {
        amounts: Amounts { cpu_milli: 4_000, memory_bytes: 16 * GIB, disk_bytes: 0 },
        gpus: 2,
        gpu_model: "h100".into(),
        gpu_memory: Bytes(0),
        ..Resources::default()
    };
    let resources = Some(resources);
    let price_micros = Some(3_600_000);
    Provisioning {
        provider,
        shapes: vec![ShapeChoice {
            name: "small".into(),
            resources,
            price_micros,
            fallback_price_micros: None,
        }],
        fallback: None,
        zones: Vec::new(),
        capacity: Capacity::Dedicated,
        min: 0,
        max: 8,
        running: RunningJobs::Requeue,
        idle_ms: 600_000,
        boot_timeout_ms: 900_000,
        vm_image: None,
        create_accounts: false,
        keep_ms_max: None,
    }
}

/// Creates a managed pool, or changes a pool.
pub fn configure(pool: &str, create: bool, settings: Provisioning, initial: u32) -> Command {
    let create = create.then(Box::default);
    let settings = Box::new(settings);
    Command::Provision(ProvisionCommand::Configure {
        pool: pool.into(),
        create,
        settings,
        initial,
        remeasure: None,
    })
}

/// The inventory of a machine with 4 CPUs and `gpus` GPUs, which can act as an arbiter.
pub fn machine_inventory(name: &str, gpus: usize) -> Inventory {
    let capabilities =
        [(capability::CHECKPOINT, ""), (capability::FENCING, ""), (capability::GANG, "7101")];
    let to_capability = |(name, found): (&str, &str)| Capability {
        name: name.into(),
        found: found.into(),
        lacks: None,
    };
    let facts = inventory(name, 4, &vec!["h100"; gpus], 1);
    Inventory { capabilities: Some(capabilities.map(to_capability).into()), ..facts }
}

impl Lab {
    #[track_caller]
    pub fn add_provider(&mut self, name: &str) -> PrincipalId {
        let add = ProvisionCommand::AddService { name: name.into(), kind: ServiceKind::Provider };
        match self.ok(self.user(), Command::Provision(add)) {
            Reply::Made(Object::Service(id)) => id,
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    pub fn add_managed_pool(&mut self, name: &str, settings: Provisioning) -> PoolId {
        match self.ok(self.user(), configure(name, true, settings, 0)) {
            Reply::Made(Object::Pool(id)) => id,
            other => panic!("{other:?}"),
        }
    }

    /// Applies a provisioning command as the leader. The command must be accepted.
    #[track_caller]
    pub fn provision(&mut self, command: ProvisionCommand) -> Reply {
        self.ok(Actor::Leader, Command::Provision(command))
    }

    /// An order for `count` machines of the pool's offering with the index `offering`.
    pub fn order_of(&self, pool: PoolId, offering: usize, count: u64) -> Order {
        let last = self.state.machine_last;
        let new_machine = |number: u64| NewMachine {
            name: machine_name(&self.state.pools[pool].name, number),
            token: TokenId::from_u128(u128::from(number) << 64),
            secret_sha256: MACHINE_SECRET,
        };
        Order {
            pool,
            offering: self.state.managed_pools[pool].settings.offerings().nth(offering).unwrap(),
            gang: None,
            workspace: None,
            bootstrap: Bootstrap::default(),
            machines: (last + 1..=last + count).map(new_machine).collect(),
            after: MachineId(last),
        }
    }

    /// Orders machines of the pool's first offering.
    #[track_caller]
    pub fn order_machines(&mut self, pool: PoolId, count: u64) -> Vec<MachineId> {
        let order = self.order_of(pool, 0, count);
        let first = order.after.0 + 1;
        self.provision(ProvisionCommand::Order(Box::new(order)));
        (first..first + count).map(MachineId).collect()
    }

    /// Reports an observation as the machine's provider. `observation` gets the machine's name.
    #[track_caller]
    pub fn observe(&mut self, id: MachineId, observation: impl FnOnce(Box<str>) -> Observation) {
        let machine = &self.state.machines[id];
        let observe = ProvisionCommand::Observe(vec![observation(machine.name.clone())]);
        self.ok(Actor::User(machine.provider), Command::Provision(observe));
    }

    /// The command with which a machine joins. Its inventory has no capabilities.
    pub fn join_of(&self, id: MachineId) -> Command {
        let Machine { name, token, .. } = &self.state.machines[id];
        Command::Node(NodeCommand::Join {
            token: *token,
            secret_sha256: MACHINE_SECRET,
            name: name.to_string(),
            inventory: inventory(name, 4, &[], 1),
        })
    }

    /// Reports a machine as created, joins it, and connects its agent with `gpus` GPUs.
    #[track_caller]
    pub fn boot_machine(&mut self, id: MachineId, gpus: usize) -> NodeId {
        self.observe(id, Observation::Created);
        self.ok(Actor::Bearer, self.join_of(id));
        let machine = &self.state.machines[id];
        let node = machine.node.unwrap();
        let facts = machine_inventory(&machine.name, gpus);
        self.update_facts(node, |old| *old = facts);
        node
    }

    /// Reports a changed inventory as the node's agent.
    #[track_caller]
    pub fn update_facts(&mut self, node: NodeId, change: impl FnOnce(&mut Inventory)) {
        let mut inventory = (*self.state.nodes[node].facts).clone();
        change(&mut inventory);
        self.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
    }

    /// Reports, as the machine's agent, the result of the evacuation for the current drain.
    #[track_caller]
    pub fn evacuate(&mut self, id: MachineId, unsaved: Option<Unsaved>) {
        let machine = &self.state.machines[id];
        let evacuation = Evacuation { drain: machine.drains, unsaved };
        self.update_facts(machine.node.unwrap(), |facts| facts.evacuation = Some(evacuation));
    }
}
