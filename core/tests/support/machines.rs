//! Managed pools in a [`TestCluster`]: the test acts as the autoscaler, the provider and the
//! agents.

use super::{GIB, Lab, inventory};
use yard_common::id::*;
use yard_common::{Amounts, Bytes};
use yard_core::command::*;
use yard_core::provision::*;

/// The hash of every machine's secret.
pub const MACHINE_SECRET: [u8; 32] = [3; 32];

/// Settings for up to 8 dedicated machines of the shape `small`: 4 CPUs, 16 GiB and 2 GPUs.
pub fn provisioning(provider: PrincipalId) -> Provisioning {
    let resources = Resources {
        amounts: Amounts { cpu_milli: 4_000, memory_bytes: 16 * GIB, disk_bytes: 0 },
        gpus: 2,
        gpu_model: "h100".into(),
        gpu_memory: Bytes(0),
        ..Resources::default()
    };
    let resources = Some(resources);
    let hourly_price_micros = Some(3_600_000);
    Provisioning {
        provider,
        shapes: vec![ShapeChoice {
            name: "small".into(),
            resources,
            price_micros: hourly_price_micros,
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

/// The command that creates a managed pool or, without `should_create`, changes an existing pool.
/// `initial_count` machines are to be ordered even without jobs.
pub fn configure(
    pool_name: &str,
    should_create: bool,
    settings: Provisioning,
    initial_count: u32,
) -> Command {
    let new_pool_settings = should_create.then(Box::default);
    let settings = Box::new(settings);
    Command::Provision(ProvisionCommand::Configure {
        pool: pool_name.into(),
        create: new_pool_settings,
        settings,
        initial: initial_count,
        remeasure: None,
    })
}

/// The inventory of a machine with 4 CPUs and `gpu_count` GPUs. Its capabilities allow checkpoints,
/// and let it act as an arbiter.
pub fn machine_inventory(name: &str, gpu_count: usize) -> Inventory {
    let capabilities =
        [(capability::CHECKPOINT, ""), (capability::FENCING, ""), (capability::GANG, "7101")];
    let to_capability = |(name, details): (&str, &str)| Capability {
        name: name.into(),
        found: details.into(),
        lacks: None,
    };
    let base_inventory = inventory(name, 4, &vec!["h100"; gpu_count], 1);
    Inventory { capabilities: Some(capabilities.map(to_capability).into()), ..base_inventory }
}

impl Lab {
    /// Adds a provider service, and returns its id.
    #[track_caller]
    pub fn add_provider(&mut self, name: &str) -> PrincipalId {
        let add_service =
            ProvisionCommand::AddService { name: name.into(), kind: ServiceKind::Provider };
        match self.ok(self.user(), Command::Provision(add_service)) {
            Reply::Made(Object::Service(id)) => id,
            other => panic!("{other:?}"),
        }
    }

    /// Creates a managed pool without initial machines.
    #[track_caller]
    pub fn add_managed_pool(&mut self, name: &str, settings: Provisioning) -> PoolId {
        let should_create = true;
        let initial_count = 0;
        match self.ok(self.user(), configure(name, should_create, settings, initial_count)) {
            Reply::Made(Object::Pool(id)) => id,
            other => panic!("{other:?}"),
        }
    }

    /// Applies a provisioning command as the leader. The command must be accepted.
    #[track_caller]
    pub fn provision(&mut self, command: ProvisionCommand) -> Reply {
        self.ok(Actor::Leader, Command::Provision(command))
    }

    /// Builds an order for `count` machines of one of the pool's offerings, without applying it.
    pub fn order_of(&self, pool: PoolId, offering_index: usize, count: u64) -> Order {
        let last_id = self.state.machine_last;
        let new_machine = |number: u64| NewMachine {
            name: machine_name(&self.state.pools[pool].name, number),
            token: TokenId::from_u128(u128::from(number) << 64),
            secret_sha256: MACHINE_SECRET,
        };
        Order {
            pool,
            offering: self.state.managed_pools[pool]
                .settings
                .offerings()
                .nth(offering_index)
                .unwrap(),
            gang: None,
            workspace: None,
            bootstrap: Bootstrap::default(),
            machines: (last_id + 1..=last_id + count).map(new_machine).collect(),
            after: MachineId(last_id),
        }
    }

    /// Orders machines of the pool's first offering.
    #[track_caller]
    pub fn order_machines(&mut self, pool: PoolId, count: u64) -> Vec<MachineId> {
        let order = self.order_of(pool, 0, count);
        let first_id = order.after.0 + 1;
        self.provision(ProvisionCommand::Order(Box::new(order)));
        (first_id..first_id + count).map(MachineId).collect()
    }

    /// Reports an observation as the machine's provider. `make_observation` receives the machine's
    /// name.
    #[track_caller]
    pub fn observe(
        &mut self,
        id: MachineId,
        make_observation: impl FnOnce(Box<str>) -> Observation,
    ) {
        let machine = &self.state.machines[id];
        let observe = ProvisionCommand::Observe(vec![make_observation(machine.name.clone())]);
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

    /// Reports a machine as created, joins it, and reports its inventory with `gpu_count` GPUs.
    #[track_caller]
    pub fn boot_machine(&mut self, id: MachineId, gpu_count: usize) -> NodeId {
        self.observe(id, Observation::Created);
        self.ok(Actor::Bearer, self.join_of(id));
        let machine = &self.state.machines[id];
        let node = machine.node.unwrap();
        let booted_inventory = machine_inventory(&machine.name, gpu_count);
        self.update_facts(node, |reported_inventory| *reported_inventory = booted_inventory);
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
    pub fn evacuate(&mut self, id: MachineId, unsaved_data: Option<Unsaved>) {
        let machine = &self.state.machines[id];
        let evacuation = Evacuation { drain: machine.drains, unsaved: unsaved_data };
        self.update_facts(machine.node.unwrap(), |inventory| {
            inventory.evacuation = Some(evacuation)
        });
    }
}
