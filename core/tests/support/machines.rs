//! Managed pools in a [`TestCluster`]: the test acts as the autoscaler, the provider and the
//! agents.

use super::{GIB, TestCluster, node_inventory};
use yard_common::id::*;
use yard_common::{Amounts, Bytes};
use yard_core::command::*;
use yard_core::provision::*;

/// The hash of the secret of every machine's join token.
pub const MACHINE_SECRET_SHA256: [u8; 32] = [3; 32];
/// The number of CPUs that every machine reports.
const CPU_COUNT: u64 = 4;
/// Identifies a machine's boot; these machines never reboot.
const BOOT_NUMBER: u128 = 1;

/// Settings for up to 8 dedicated machines of the shape `small`: 4 CPUs, 16 GiB and 2 GPUs.
pub fn default_provisioning_settings(provider: PrincipalId) -> ProvisioningSettings {
    let resources = MachineResources {
        amounts: Amounts { cpu_milli: 4_000, memory_bytes: 16 * GIB, disk_bytes: 0 },
        gpu_count: 2,
        gpu_model: "h100".into(),
        gpu_memory: Bytes(0),
        ..MachineResources::default()
    };
    let resources = Some(resources);
    let hourly_price_micros = Some(3_600_000);
    ProvisioningSettings {
        provider,
        shapes: vec![ShapeChoice {
            name: "small".into(),
            resources,
            hourly_price_micros,
            fallback_price_micros: None,
        }],
        fallback_capacity_type: None,
        zones: Vec::new(),
        capacity_type: CapacityType::Dedicated,
        machines_min: 0,
        machines_max: 8,
        drain_policy: DrainPolicy::Requeue,
        idle_timeout_ms: 600_000,
        boot_timeout_ms: 900_000,
        vm_image: None,
        should_create_accounts: false,
        unsaved_data_timeout_ms: None,
    }
}

/// The command that creates a managed pool or, without `should_create`, changes an existing pool.
/// The pool then orders `initial_count` machines, even without jobs.
pub fn configure_pool_command(
    pool_name: &str,
    should_create: bool,
    settings: ProvisioningSettings,
    initial_count: u32,
) -> Command {
    let new_pool_config = should_create.then(Box::default);
    let settings = Box::new(settings);
    Command::Provision(ProvisionCommand::ConfigurePool {
        pool: pool_name.into(),
        new_pool_config,
        settings,
        initial_count,
        should_remeasure: None,
    })
}

/// The inventory of a machine with 4 CPUs and `gpu_count` GPUs. Its capabilities allow checkpoints,
/// and let it act as an arbiter.
pub fn machine_inventory(name: &str, gpu_count: usize) -> Inventory {
    let peer_port = "7101";
    let capabilities = [
        (capability::CHECKPOINT, ""),
        (capability::FENCING, ""),
        (capability::GANG_CONNECTIONS, peer_port),
    ];
    let to_capability = |(name, details): (&str, &str)| Capability {
        name: name.into(),
        details: details.into(),
        unavailable_reason: None,
    };
    let base_inventory = node_inventory(name, CPU_COUNT, &vec!["h100"; gpu_count], BOOT_NUMBER);
    Inventory { capabilities: Some(capabilities.map(to_capability).into()), ..base_inventory }
}

impl TestCluster {
    /// Adds a provider service, and returns its id.
    #[track_caller]
    pub fn add_provider(&mut self, name: &str) -> PrincipalId {
        let add_service =
            ProvisionCommand::AddService { name: name.into(), kind: ServiceKind::Provider };
        match self.apply_ok(self.admin_actor(), Command::Provision(add_service)) {
            Reply::Created(Object::Service(id)) => id,
            other => panic!("{other:?}"),
        }
    }

    /// Creates a managed pool without initial machines.
    #[track_caller]
    pub fn add_managed_pool(&mut self, name: &str, settings: ProvisioningSettings) -> PoolId {
        let should_create = true;
        let initial_count = 0;
        match self.apply_ok(
            self.admin_actor(),
            configure_pool_command(name, should_create, settings, initial_count),
        ) {
            Reply::Created(Object::Pool(id)) => id,
            other => panic!("{other:?}"),
        }
    }

    /// Applies a provisioning command as the leader. The command must be accepted.
    #[track_caller]
    pub fn apply_provision_command(&mut self, command: ProvisionCommand) -> Reply {
        self.apply_ok(Actor::Leader, Command::Provision(command))
    }

    /// Builds an order for `count` machines of the pool's offering at `offering_index`, without
    /// applying it.
    pub fn build_order(&self, pool: PoolId, offering_index: usize, count: u64) -> Order {
        let last_id = self.state.last_machine_id;
        let new_machine = |machine_id: u64| NewMachine {
            name: generate_machine_name(&self.state.pools[pool].name, machine_id),
            // The shift keeps these ids apart from the small token ids that tests choose.
            token_id: TokenId::from_u128(u128::from(machine_id) << 64),
            token_secret_sha256: MACHINE_SECRET_SHA256,
        };
        Order {
            pool,
            offering: self.state.managed_pools[pool]
                .settings
                .offerings()
                .nth(offering_index)
                .unwrap(),
            gang_job: None,
            workspace: None,
            first_boot_inputs: FirstBootInputs::default(),
            machines: (last_id + 1..=last_id + count).map(new_machine).collect(),
            last_machine_id: MachineId(last_id),
        }
    }

    /// Orders machines of the pool's first offering.
    #[track_caller]
    pub fn order_machines(&mut self, pool: PoolId, count: u64) -> Vec<MachineId> {
        let offering_index = 0;
        let order = self.build_order(pool, offering_index, count);
        let first_id = order.last_machine_id.0 + 1;
        self.apply_provision_command(ProvisionCommand::Order(Box::new(order)));
        (first_id..first_id + count).map(MachineId).collect()
    }

    /// Reports an observation as the machine's provider. `make_observation` receives the machine's
    /// name.
    #[track_caller]
    pub fn report_observation(
        &mut self,
        id: MachineId,
        make_observation: impl FnOnce(Box<str>) -> Observation,
    ) {
        let machine = &self.state.machines[id];
        let command =
            ProvisionCommand::RecordObservations(vec![make_observation(machine.name.clone())]);
        self.apply_ok(Actor::User(machine.provider), Command::Provision(command));
    }

    /// The command with which a machine joins. Its inventory has neither GPUs nor capabilities.
    pub fn join_command(&self, id: MachineId) -> Command {
        let Machine { name, token_id: token, .. } = &self.state.machines[id];
        Command::Node(NodeCommand::Join {
            token: *token,
            secret_sha256: MACHINE_SECRET_SHA256,
            name: name.to_string(),
            inventory: node_inventory(name, CPU_COUNT, &[], BOOT_NUMBER),
        })
    }

    /// Reports a machine as created, joins it, and reports its inventory with `gpu_count` GPUs.
    #[track_caller]
    pub fn boot_machine(&mut self, id: MachineId, gpu_count: usize) -> NodeId {
        self.report_observation(id, Observation::Created);
        // A joining machine has no certificate yet, so it acts as the bearer of its join token.
        self.apply_ok(Actor::TokenBearer, self.join_command(id));
        let machine = &self.state.machines[id];
        let node = machine.node.unwrap();
        let booted_inventory = machine_inventory(&machine.name, gpu_count);
        self.update_inventory(node, |reported_inventory| *reported_inventory = booted_inventory);
        node
    }

    /// Reports a changed inventory as the node's agent.
    #[track_caller]
    pub fn update_inventory(&mut self, node: NodeId, change: impl FnOnce(&mut Inventory)) {
        let mut inventory = (*self.state.nodes[node].inventory).clone();
        change(&mut inventory);
        self.apply_ok(
            Actor::Node(node),
            Command::Node(NodeCommand::UpdateInventory { node, inventory }),
        );
    }

    /// Reports, as the machine's agent, the result of the evacuation for the current drain.
    #[track_caller]
    pub fn report_evacuation(&mut self, id: MachineId, unsaved_data: Option<UnsavedData>) {
        let machine = &self.state.machines[id];
        let evacuation = EvacuationResult { number: machine.evacuation_number, unsaved_data };
        self.update_inventory(machine.node.unwrap(), |inventory| {
            inventory.evacuation = Some(evacuation)
        });
    }
}
