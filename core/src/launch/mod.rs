//! Launchers, and the compiler that turns a job and a node's position in its gang into a launch
//! spec.
//!
//! The coordinator compiles launch specs, and agents execute them without knowing the job file. So
//! a new launcher also runs on the agents of the last release.
//!
//! **A launcher** is a file in this directory and an entry in [`LAUNCHERS`]. It defines which node
//! starts which process, which exits decide the outcome of the attempt, and the ranks' environment
//! variables. The values of these variables are templates such as `${YARD_RANK}`, since ports,
//! ranks and directories are only known on the node.

mod accelerate;
mod caffe2;
mod capabilities;
mod compile;
mod custom;
mod data;
mod deepspeed;
mod file_server;
mod finding;
mod image;
mod jax;
mod locality;
mod metrics;
mod mpi;
mod network;
mod over_mpi;
mod plain;
mod port;
mod program;
mod ray;
mod remote_and_pool_volumes;
mod search_and_batch;
mod shared_temp;
mod spec;
mod strict_shell;
mod tensorflow;
mod torch;
mod torchrun;
mod volume;
mod wrapper;

pub(crate) use capabilities::required_capabilities;
pub use compile::{CompileError, compile};
pub use data::{DataSources, InputSpec, MountSpec, OutputDestination, OutputSpec, SecretSpec};
pub use file_server::{
    Export, client_networks, file_server_exports_by_node, is_served_by_node, resolve_mount_on_node,
    serving_node_and_directory,
};
pub use finding::Finding;
pub use image::{ImageSpec, PullPolicy, RegistryCredentialSource};
pub(crate) use locality::locality_keys;
pub use metrics::{MetricSources, Tracker};
pub use network::{BRIDGE_PREFIXES, Network, NodeNetworkInfo, Route, is_container_or_vm_interface};
pub use port::{RENDEZVOUS_PORTS, default_port};
pub(crate) use remote_and_pool_volumes::paths_overlap;
pub use remote_and_pool_volumes::{is_disjoint_from_job_mounts, pool_volumes, with_pool_volumes};
pub use search_and_batch::{BatchContinuation, TrialSpec, WorkerSpec, with_trial_parameters};
pub use shared_temp::SHARED_TEMP_VARIABLE;
pub use spec::{
    Argument, CheckpointSettings, CpuTopologyLevel, GpuVisibility, InterpreterKind, LaunchSpec,
    LimitValue, LogSettings, ManagedCheckpointSettings, MpiKind, MpiOptions, PrepareCommand,
    Program, RANK_PIPES_DIR, RendezvousPort, ResourceLimits, Script, SnapshotSettings, StartMode,
    StarterProgram, StopSettings, Variable, Wrapper,
};
pub use strict_shell::without_strict_shell_prefix;
pub(crate) use volume::parse_stored_volume;
pub use volume::workspace_volume;

use crate::job::SuccessRule;
use std::net::Ipv6Addr;
use yard_common::Amounts;
use yard_common::gpu::GpuQuantity;
use yard_common::id::AllocationId;
use yard_common::spec::JobSpec;
use yard_common::spec::gang::Resources;
use yard_common::spec::run::Launch;
use yard_common::spec::text;

/// Every launcher of this version. Launchers that start the same program are listed together.
pub const LAUNCHERS: &[Launcher] = &[
    plain::PLAIN,
    torch::TORCH,
    torchrun::TORCHRUN,
    accelerate::ACCELERATE,
    deepspeed::DEEPSPEED,
    jax::JAX,
    tensorflow::TENSORFLOW,
    caffe2::CAFFE2,
    ray::RAY,
    mpi::MPI,
    over_mpi::HOROVOD,
    over_mpi::CHAINER,
    over_mpi::CNTK,
    over_mpi::CAFFE,
    custom::CUSTOM,
    custom::STEPS,
];

/// The launcher for a job's `launch` field. `None` if this version lacks that launcher. Jobs that
/// use it are then rejected.
#[must_use]
pub fn find_launcher(launch: Launch) -> Option<&'static Launcher> {
    LAUNCHERS.iter().find(|launcher| launcher.launch == launch)
}

/// Defines how the ranks of a gang are started, and how they find each other.
#[derive(Clone, Copy, Debug)]
pub struct Launcher {
    /// The value of `launch` in a job file that selects this launcher.
    pub launch: Launch,
    /// Which exits decide the outcome of an attempt.
    pub success_rule: SuccessRule,
    /// The program that starts the ranks, such as `mpirun`; it may be missing on a node. `None` if
    /// nodes start the job's command directly.
    pub starter_program: Option<&'static str>,
    /// Builds the launcher's part of the launch spec for one node of a gang.
    build_settings: fn(&JobSpec, &Gang<'_>) -> LauncherSettings,
}

/// A gang, from the point of view of the node whose launch spec is compiled.
#[derive(Clone, Copy, Debug)]
pub struct Gang<'a> {
    /// All nodes of the gang, in the order of their ranks.
    pub nodes: &'a [GangNode<'a>],
    /// The index of this node in `nodes`.
    pub node_index: usize,
    /// The resources allocated on this node.
    pub amounts: Amounts,
    /// The network that connects the nodes, if known.
    pub network: Option<&'a Network>,
    /// The gang's allocation.
    pub allocation: AllocationId,
    /// A directory that all nodes of the gang share, if there is one.
    pub shared_directory: Option<&'a str>,
    /// Whether to run the preflight check, in which the nodes verify that they reach each other,
    /// even if the job does not ask for it.
    pub forces_preflight: bool,
    /// A secret that only the nodes of this attempt receive.
    pub token: &'a str,
}

impl<'a> Gang<'a> {
    /// A gang with no network, shared directory or forced preflight check, and the allocation id 0.
    #[must_use]
    pub fn new(nodes: &'a [GangNode<'a>], node_index: usize, amounts: Amounts) -> Gang<'a> {
        Gang {
            nodes,
            node_index,
            amounts,
            network: None,
            allocation: AllocationId(0),
            shared_directory: None,
            forces_preflight: false,
            token: "",
        }
    }

    /// The `host:port` of the first rank, as a template.
    fn first_rank_address(&self) -> &'static str {
        let first_node_ipv6 = self.nodes.first().map(|node| node.address.parse::<Ipv6Addr>());
        match first_node_ipv6 {
            Some(Ok(_)) => "[${YARD_MASTER_ADDR}]:${YARD_MASTER_PORT}",
            Some(Err(_)) | None => "${YARD_MASTER_ADDR}:${YARD_MASTER_PORT}",
        }
    }

    /// The resources that the job requests on this node.
    fn resources<'s>(&self, spec: &'s JobSpec) -> &'s Resources {
        let group_index =
            self.nodes.get(self.node_index).map_or(0, |node| usize::from(node.group_index));
        spec.roles.get(group_index).map_or(&spec.resources, |role| &role.resources)
    }

    /// This node's interface to the other nodes; `None` if it is unknown, or in a single-node gang.
    fn interface(&self) -> Option<&str> {
        let network = self.network.filter(|_| self.nodes.len() > 1)?;
        let interface = network.routes.get(self.node_index)?.interface.as_deref();
        // Libraries use the first address of an interface. For `lo` that is 127.0.0.1, which no
        // other node can reach.
        interface.filter(|name| *name != "lo")
    }
}

/// One node of a gang.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GangNode<'a> {
    /// The index of the node's group. A group consists of the nodes of one role of the job.
    pub group_index: u8,
    /// The address at which the other nodes reach the node.
    pub address: &'a str,
    /// The number of ranks on the node.
    pub rank_count: u32,
}

/// A launcher's part of a launch spec: how the ranks are started and find each other.
struct LauncherSettings {
    start_mode: StartMode,
    /// Whether the first rank listens on a rendezvous port.
    has_rendezvous_port: bool,
    variables: Vec<Variable>,
    wrappers: Vec<Wrapper>,
    /// Arguments that are prepended to the command.
    command_prefix: Vec<Argument>,
    /// A program that runs instead of the command.
    replacement_program: Option<Program>,
}

impl LauncherSettings {
    fn new(start_mode: StartMode) -> LauncherSettings {
        LauncherSettings {
            start_mode,
            has_rendezvous_port: false,
            variables: Vec::new(),
            wrappers: Vec::new(),
            command_prefix: Vec::new(),
            replacement_program: None,
        }
    }

    fn with_rendezvous_port(self) -> LauncherSettings {
        LauncherSettings { has_rendezvous_port: true, ..self }
    }

    /// Sets a variable for every rank. `value` is a template.
    fn with_variable(mut self, name: &str, value: &str) -> LauncherSettings {
        self.variables.push(Variable::new(name, value));
        self
    }

    /// Sets the variable if there is a value.
    fn with_optional_variable(self, name: &str, value: Option<&str>) -> LauncherSettings {
        match value {
            Some(value) => self.with_variable(name, value),
            None => self,
        }
    }

    /// Adds a wrapper that shadows the program `name`; see [`Wrapper::new`].
    fn with_wrapper(mut self, name: &str, script: &str) -> LauncherSettings {
        self.wrappers.push(Wrapper::new(name, script));
        self
    }

    /// Sets the network interface for NCCL and Gloo: the one that the job names, or else the one on
    /// the gang's network.
    fn with_network_variables(self, spec: &JobSpec, gang: &Gang<'_>) -> LauncherSettings {
        let requested_interface =
            spec.launch_options.interface.as_ref().map(text::Interface::as_str);
        let gang_interface = gang.interface();
        // Without `=`, NCCL treats the name as a prefix.
        let nccl_exact_name = gang_interface.map(|name| format!("={name}"));
        self.with_optional_variable(
            "NCCL_SOCKET_IFNAME",
            requested_interface.or(nccl_exact_name.as_deref()),
        )
        .with_optional_variable("GLOO_SOCKET_IFNAME", requested_interface.or(gang_interface))
    }

    /// Sets `OMP_NUM_THREADS` for a command that starts one process per GPU, so that these
    /// processes divide the node's allocated CPUs among them. Otherwise each would inherit the
    /// value that the shim sets for the whole command, which covers all of those CPUs.
    fn with_threads_per_process(self, spec: &JobSpec, gang: &Gang<'_>) -> LauncherSettings {
        let process_count = match gang.resources(spec).gpu_request().count {
            GpuQuantity::Whole(gpus) | GpuQuantity::Mig(_, gpus) => gpus.max(1),
            GpuQuantity::None | GpuQuantity::Part(_) => 1,
        };
        let threads_per_process = gang.amounts.cpu_milli / 1_000 / u64::from(process_count);
        self.with_variable("OMP_NUM_THREADS", &threads_per_process.max(1).to_string())
    }
}
