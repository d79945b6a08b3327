//! The `mpi` launcher. The nodes detect the MPI implementation ([`super::MpiKind`]) and start the
//! ranks directly. If a node lacks something that Open MPI needs for a direct start, `mpirun` on
//! the first node starts all ranks instead.
//!
//! `mpirun` starts its daemon on each other node through the command in `YARD_RSH`, which replaces
//! `ssh`. So every process of the gang runs in its own node's assignment, and no key or `sshd` is
//! needed. Known to work with Open MPI 4.1 and 5.0.

use super::network::is_loopback;
use super::program::command_texts;
use super::{
    Argument, CpuTopologyLevel, Gang, Launcher, LauncherSettings, MpiKind, MpiOptions, StartMode,
    StarterProgram, SuccessRule, Variable,
};
use yard_common::spec::JobSpec;
use yard_common::spec::run::{self, Bind, Launch};

pub(super) const MPI: Launcher = Launcher {
    launch: Launch::Mpi,
    success_rule: SuccessRule::FirstRank,
    starter_program: Some(MPIRUN),
    build_settings: |spec, gang| {
        let arguments = mpirun_arguments(spec);
        let mpi = Some(mpi_options(spec));
        let variables = [open_mpi_variables(spec, gang), fabric_variables(spec, gang)].concat();
        LauncherSettings::new(StartMode::Program(StarterProgram { arguments, variables, mpi }))
    },
};

const MPIRUN: &str = "mpirun";

/// Wraps each rank: sets its rank variables, redirects its output to the pipes in
/// [`super::RANK_PIPES_DIR`], and runs the command unchanged. If the command fails, the script
/// writes the exit code to the pipe `RANK.end`. It does not write 143 (SIGTERM), since that is how
/// the other ranks exit when `mpirun` terminates them after a failure. The script need not forward
/// signals, since `mpirun` sends them to both the script and the command.
const RANK_SCRIPT: &str = "f=\"${YARD_HOSTFILE%/*}/output/$OMPI_COMM_WORLD_RANK\"; \
    if [ -w \"$f.out\" ]; then exec >\"$f.out\" 2>\"$f.err\"; fi; \
    export YARD_RANK=\"$OMPI_COMM_WORLD_RANK\" YARD_LOCAL_RANK=\"$OMPI_COMM_WORLD_LOCAL_RANK\"; \
    [ -w \"$f.end\" ] || exec \"$0\" \"$@\"; \
    trap : HUP INT QUIT TERM USR1 USR2; \"$0\" \"$@\"; \
    c=$?; case $c in 0 | 143) ;; *) echo $c >\"$f.end\";; esac; exit $c";

/// The MPI options of the job.
fn mpi_options(spec: &JobSpec) -> MpiOptions {
    let kind = spec.launch_options.mpi.map(|kind| match kind {
        run::MpiKind::Openmpi => MpiKind::Openmpi,
        run::MpiKind::Mpich | run::MpiKind::Intel => MpiKind::Mpich,
    });
    let binding_level = match spec.launch_options.bind {
        None | Some(Bind::None | Bind::Core) => None,
        Some(Bind::Socket) => Some(CpuTopologyLevel::Socket),
        Some(Bind::Numa) => Some(CpuTopologyLevel::Numa),
    };
    MpiOptions { kind, binds_to_cores: spec.launch_options.bind == Some(Bind::Core), binding_level }
}

/// `mpirun` and its arguments, which precede the command.
fn mpirun_arguments(spec: &JobSpec) -> Vec<Argument> {
    let bind = match spec.launch_options.bind {
        // Open MPI's default would bind the ranks of every small job to the same first cores.
        None | Some(Bind::None) => "none",
        Some(Bind::Core) => "core",
        Some(Bind::Socket) => "socket",
        Some(Bind::Numa) => "numa",
    };
    let text = |argument: &str| Argument::Text(argument.into());
    let template = |argument: &str| Argument::Template(argument.into());
    let mut arguments = vec![text(MPIRUN), text("--hostfile"), template("${YARD_HOSTFILE}")];
    arguments.extend([text("-np"), template("${YARD_WORLD_SIZE}")]);
    arguments.extend(["--map-by", "slot", "--bind-to", bind, "--oversubscribe"].map(text));
    arguments.extend(["/bin/sh", "-c", RANK_SCRIPT].map(text));
    arguments
}

/// The commands with which Open MPI may reach other nodes; it uses the first that exists. The
/// command in `YARD_RSH` has a path that exists on the first node, but Open MPI's daemons on the
/// other nodes inherit this list too. They never run a remote shell, but they crash if no listed
/// command exists on their node, so the list also has `/bin/sh`.
const REMOTE_SHELLS: &str = "${YARD_RSH}:/bin/sh";

/// The environment variables that configure Open MPI.
pub(super) fn open_mpi_variables(spec: &JobSpec, gang: &Gang<'_>) -> Vec<Variable> {
    let mut variables = vec![
        // These affect only jobs that run as root.
        Variable::new("OMPI_ALLOW_RUN_AS_ROOT", "1"),
        Variable::new("OMPI_ALLOW_RUN_AS_ROOT_CONFIRM", "1"),
        Variable::new("OMPI_MCA_plm_rsh_agent", REMOTE_SHELLS),
        Variable::new("OMPI_MCA_plm_rsh_no_tree_spawn", "1"),
        // The same settings for Open MPI 5. Unless its remote shell is set here, it requires `ssh`
        // to be installed, even if all ranks are on one node.
        Variable::new("PRTE_ALLOW_RUN_AS_ROOT", "1"),
        Variable::new("PRTE_ALLOW_RUN_AS_ROOT_CONFIRM", "1"),
        Variable::new("PRTE_MCA_plm_ssh_agent", REMOTE_SHELLS),
        Variable::new("PRTE_MCA_plm_ssh_no_tree_spawn", "1"),
    ];
    let mut set_variable = |name: &str, value: &str| variables.push(Variable::new(name, value));
    let rank_count = gang.nodes.get(gang.node_index).map_or(1, |node| node.rank_count);
    let is_on_one_machine = gang.nodes.iter().all(|node| is_loopback(node.address));
    let has_more_ranks_than_cpus = u64::from(rank_count) * 1_000 > gang.amounts.cpu_milli;
    if is_on_one_machine || has_more_ranks_than_cpus {
        // Ranks that share CPUs must not busy-wait.
        set_variable("OMPI_MCA_mpi_yield_when_idle", "1");
    }
    if is_on_one_machine && gang.nodes.len() > 1 {
        // Open MPI names its shared-memory files after the host. With several nodes on one machine,
        // ranks would open each other's files, and crash or hang.
        set_variable("OMPI_MCA_btl", "self,tcp");
    }
    let requested_interface =
        spec.launch_options.interface.as_ref().map(|interface| interface.as_str());
    // Open MPI accepts only IPv4 subnets. Without a subnet it would try all interfaces, even those
    // of containers.
    let subnet = gang.network.and_then(|network| network.subnet.as_deref());
    let subnet = subnet.filter(|subnet| !subnet.contains(':'));
    // Open MPI refuses to start with both an include and an exclude list, so choose no default
    // interface for a job that sets an exclude list. If neither list is set, the node itself
    // excludes its bridge interfaces.
    let variable_names = spec.env.keys().map(|name| name.as_str());
    let command_and_args =
        spec.command.iter().flat_map(command_texts).chain(spec.args.iter().map(|arg| arg.as_str()));
    let has_exclude_list =
        variable_names.chain(command_and_args).any(|text| text.contains("_tcp_if_exclude"));
    let default_interface =
        is_on_one_machine.then_some("lo").or(subnet).filter(|_| !has_exclude_list);
    if let Some(interface) = requested_interface.or(default_interface) {
        set_variable("OMPI_MCA_btl_tcp_if_include", interface);
        set_variable("OMPI_MCA_oob_tcp_if_include", interface);
    }
    if gang.nodes.len() > 1 {
        // The hostfile has the names of nodes, which need not be in DNS. Open MPI 4 would resolve
        // each one to find out whether it is the local host.
        set_variable("OMPI_MCA_if_base_do_not_resolve", "1");
    }
    variables
}

/// The variables that restrict UCX and libfabric, the transports of MPICH and Intel MPI, to the
/// interface that the job names. Without them, these libraries use all of the fastest devices.
fn fabric_variables(spec: &JobSpec, gang: &Gang<'_>) -> Vec<Variable> {
    let Some(interface) = &spec.launch_options.interface else { return Vec::new() };
    let interface = interface.as_str();
    let route = gang.network.and_then(|network| network.routes.get(gang.node_index));
    let route = route.filter(|route| route.interface.as_deref() == Some(interface));
    let rdma_device = route.and_then(|route| route.rdma_device.as_deref());
    let devices = rdma_device
        .map_or_else(|| interface.into(), |rdma_device| format!("{rdma_device}:1,{interface}"));
    vec![
        Variable::new("UCX_NET_DEVICES", devices),
        Variable::new("FI_TCP_IFACE", interface),
        Variable::new("FI_VERBS_IFACE", interface),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launch::{GangNode, Network, RANK_PIPES_DIR, Route};
    use yard_common::Amounts;

    #[test]
    fn the_rank_script_writes_logs_to_the_rank_pipes_directory() {
        assert!(RANK_SCRIPT.contains(&format!("%/*}}/{RANK_PIPES_DIR}/$OMPI_COMM_WORLD_RANK")));
    }

    /// The variables that depend on the gang, as `NAME=VALUE` without the prefix `OMPI_MCA_`. Each
    /// node has two ranks.
    fn gang_variables(yaml: &str, addresses: &[&'static str], cpu_milli: u64) -> Vec<String> {
        let spec = JobSpec::from_yaml(&format!("launch: mpi\ncommand: a\n{yaml}")).unwrap();
        let node = |address: &&'static str| GangNode { group_index: 0, address, rank_count: 2 };
        let nodes: Vec<GangNode<'_>> = addresses.iter().map(node).collect();
        let amounts = Amounts { cpu_milli, ..Amounts::ZERO };
        let variables = open_mpi_variables(&spec, &Gang::new(&nodes, /* node_index */ 0, amounts));
        let constant_variable_count = 8;
        let gang_dependent = variables.iter().skip(constant_variable_count);
        gang_dependent
            .map(|variable| format!("{}={}", &variable.name["OMPI_MCA_".len()..], variable.value))
            .collect()
    }

    #[test]
    fn nodes_on_one_machine_use_loopback_and_no_shared_memory() {
        let loopback = ["btl_tcp_if_include=lo", "oob_tcp_if_include=lo"];
        let one_node = gang_variables("", &["127.0.0.1"], 2_000);
        assert_eq!(one_node[0], "mpi_yield_when_idle=1");
        assert_eq!(one_node[1..], loopback);
        let two_nodes = gang_variables("", &["localhost", "::1"], 2_000);
        assert_eq!(two_nodes[1], "btl=self,tcp");
        assert_eq!(two_nodes[2..4], loopback);
    }

    #[test]
    fn the_named_interface_selects_its_rdma_device() {
        let spec = "launch: mpi\ncommand: a\nlaunch_options: {interface: ib0}";
        let spec = JobSpec::from_yaml(spec).unwrap();
        let nodes = [GangNode { group_index: 0, address: "10.1.0.1", rank_count: 1 }];
        let devices = |gang: &Gang<'_>| fabric_variables(&spec, gang)[0].value.to_string();
        let gang = Gang::new(&nodes, /* node_index */ 0, Amounts::ZERO);
        assert_eq!(devices(&gang), "ib0");
        let rdma_device = Some("mlx5_0".into());
        let route =
            Route { address: "10.1.0.1".into(), interface: Some("ib0".into()), rdma_device };
        let network = Network { subnet: None, routes: vec![route] };
        assert_eq!(devices(&Gang { network: Some(&network), ..gang }), "mlx5_0:1,ib0");
    }

    #[test]
    fn separate_machines_get_only_the_settings_that_they_need() {
        let no_dns = "if_base_do_not_resolve=1";
        assert_eq!(gang_variables("", &["a", "b"], 2_000), [no_dns]);
        assert_eq!(gang_variables("", &["a", "b"], 1_999), ["mpi_yield_when_idle=1", no_dns]);
        let with_interface = gang_variables("launch_options: {interface: ib0}", &["a", "b"], 2_000);
        assert_eq!(with_interface, ["btl_tcp_if_include=ib0", "oob_tcp_if_include=ib0", no_dns]);
        let with_exclude_list =
            gang_variables("env: {OMPI_MCA_btl_tcp_if_exclude: a}", &["127.0.0.1"], 2_000);
        assert_eq!(with_exclude_list, ["mpi_yield_when_idle=1"]);
        assert_eq!(
            gang_variables("args: [--mca, btl_tcp_if_exclude, a]", &["127.0.0.1"], 2_000),
            with_exclude_list
        );
    }
}
