//! A cluster of three coordinators, each on its own simulated machine, for tests of network, disk
//! and process faults.

use super::fault_proxy::{FaultProxy, PROXY_OCTETS};
use super::network::Network;
use super::yard::{CommandResult, RunningCommand, YardCommand};
use super::{Home, await_some, await_true, create_private_dir, log_tail};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::runtime::Runtime;
use yard_client::{Client, Options};
use yard_proto::v1;
use yard_runtime::identity::Identity;

/// The ids of the coordinators (their `member` ids in Raft), which are also the numbers of their
/// machines.
pub const COORDINATOR_IDS: [u8; 3] = [1, 2, 3];
/// The machine of the user, on which the test itself runs. It is never partitioned.
pub const USER_MACHINE: u8 = 4;
/// The machine that runs the fault-injecting proxy.
const PROXY_MACHINE: u8 = 5;
/// The machine of the only node. It has the highest number.
pub const NODE_MACHINE: u8 = 6;
/// The number of fake GPUs on the node.
pub const GPU_COUNT: u32 = 2;
/// The port on which the coordinators listen.
pub const COORDINATOR_PORT: u16 = 7100;
/// How long a client waits for one coordinator before it tries the next.
const PER_COORDINATOR_TIMEOUT: Duration = Duration::from_secs(1);

/// The options of a [`Trio`].
#[derive(Clone, Copy, Debug, Default)]
pub struct TrioOptions {
    /// If set, all connections to coordinators pass through a fault-injecting proxy, whose jitter
    /// has this seed.
    pub proxy_seed: Option<u64>,
    /// Whether the cluster has a node.
    pub has_node: bool,
    /// If set, each coordinator's data directory is on its own disk of this size.
    pub disk_mib: Option<u32>,
    /// Additional lines for each coordinator's configuration file.
    pub extra_config: &'static str,
}

/// A running cluster of three coordinators.
pub struct Trio {
    proxy: Option<FaultProxy>,
    coordinators: BTreeMap<u8, RunningCommand>,
    disks: BTreeMap<u8, SmallDisk>,
    _agent: Option<RunningCommand>,
    runtime: Runtime,
    client: Client,
    pub home: Home,
    pub network: Network,
}

impl Trio {
    /// Starts the cluster, and moves the calling thread to the user's machine.
    pub fn start(options: TrioOptions) -> Trio {
        let machine_count = NODE_MACHINE;
        let network = Network::new(machine_count);
        let home = Home::new();
        network.enter(USER_MACHINE);
        create_private_dir(&home.path("config"));
        let proxy = options.proxy_seed.map(|seed| {
            PROXY_OCTETS.iter().for_each(|octet| network.add_address(PROXY_MACHINE, *octet));
            let targets = COORDINATOR_IDS.map(|member| (member, COORDINATOR_PORT));
            FaultProxy::start(&network.namespace(PROXY_MACHINE), seed, targets)
        });
        let mount_disk = |member: u8| {
            let mount_point = home.path(&format!("disk{member}"));
            options.disk_mib.map(|size_mib| (member, SmallDisk::mount(mount_point, size_mib)))
        };
        let disks = COORDINATOR_IDS.into_iter().filter_map(mount_disk).collect();
        let mut builder =
            TrioBuilder { network, home, proxy, disks, coordinators: BTreeMap::new() };
        let context_dir = builder.form_cluster(options.extra_config);
        let mut runtime_builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime_builder.worker_threads(2).enable_all().build();
        let runtime = runtime.expect("a runtime can be created");
        let client = runtime.block_on(async { connect(builder.addresses(), &context_dir) });
        let agent = options.has_node.then(|| builder.start_node());
        let TrioBuilder { network, home, proxy, disks, coordinators } = builder;
        let trio =
            Trio { proxy, coordinators, disks, _agent: agent, runtime, client, home, network };
        trio.await_caught_up();
        trio
    }

    /// The addresses of all coordinators, rotated so that the one at `first_index % 3` comes first.
    fn addresses(&self, first_index: usize) -> Vec<String> {
        let mut addresses =
            COORDINATOR_IDS.map(|member| advertised_address(self.proxy.is_some(), member)).to_vec();
        addresses.rotate_left(first_index % COORDINATOR_IDS.len());
        addresses
    }

    /// Creates a client with its own connections. It first tries the coordinator at index
    /// `first_index % 3`. Call this inside the Tokio runtime.
    pub fn client_preferring(&self, first_index: usize) -> Client {
        connect(self.addresses(first_index), &self.home.path("config/yard/contexts/trio"))
    }

    pub fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    pub fn proxy(&self) -> &FaultProxy {
        self.proxy.as_ref().expect("the trio was started with a proxy")
    }

    /// Builds a `yard` command that runs on the user's machine.
    pub fn yard(&self, args: &[&str]) -> YardCommand {
        self.home.yard(args)
    }

    /// Builds a `yard` command that connects to one coordinator. `command_line` has the arguments,
    /// separated by spaces.
    pub fn yard_at(&self, member: u8, command_line: &str) -> YardCommand {
        let address = advertised_address(self.proxy.is_some(), member);
        self.yard(
            &["--address", &address].into_iter().chain(command_line.split(' ')).collect::<Vec<_>>(),
        )
    }

    /// The cluster's status, or `None` if the call fails.
    pub fn status(&self) -> Option<v1::StatusResponse> {
        let request = v1::StatusRequest::default();
        self.runtime.block_on(self.client.status(request)).ok()
    }

    /// Waits until there is a leader, and returns its id.
    pub fn await_leader(&self) -> u8 {
        await_some("a leader", || self.current_leader())
    }

    /// The leader according to the first coordinator that responds, if it knows one.
    pub fn current_leader(&self) -> Option<u8> {
        let request = v1::StatusRequest { brief: true };
        let status = self.runtime.block_on(self.client.status(request)).ok()?;
        u8::try_from(status.leader?.member_id).ok()
    }

    /// Waits until there is a leader, and all three coordinators are voters and have caught up.
    pub fn await_caught_up(&self) {
        await_true("three coordinators are up to date", || {
            let Some(status) = self.status() else { return false };
            let is_caught_up_voter = |member: &&v1::Member| {
                let voter_roles = [v1::MemberRole::Leader, v1::MemberRole::Follower];
                voter_roles.contains(&member.role()) && member.lag_entries == Some(0)
            };
            status.leader.is_some() && status.members.iter().filter(is_caught_up_voter).count() == 3
        });
    }

    /// The process of a running coordinator.
    pub fn process(&self, member: u8) -> super::process::Process {
        let pid = self.coordinators[&member].pid().cast_signed();
        super::process::Process::find(pid)
            .unwrap_or_else(|| panic!("coordinator {member} has exited"))
    }

    /// Kills a coordinator, and waits until it has exited.
    pub fn kill(&mut self, member: u8) {
        let process = self.process(member);
        process.kill();
        process.await_exit();
    }

    /// Restarts a coordinator that has exited.
    pub fn restart(&mut self, member: u8) {
        let process = spawn_coordinator(&self.home, &self.network, &self.disks, member);
        self.coordinators.insert(member, process);
    }

    /// Waits until a coordinator exits on its own.
    pub fn await_exit(&mut self, member: u8) -> CommandResult {
        self.coordinators.remove(&member).expect("the coordinator was started").wait()
    }

    /// A coordinator's data directory, as a path that the test process can open.
    pub fn data_dir(&self, member: u8) -> PathBuf {
        match self.disks.get(&member) {
            Some(disk) => disk.outside_path().join("coordinator"),
            None => self.home.path(&format!("disk{member}/coordinator")),
        }
    }

    /// The root of a coordinator's small disk, as a path that the test process can open.
    pub fn disk_path(&self, member: u8) -> PathBuf {
        self.disks[&member].outside_path()
    }
}

impl Drop for Trio {
    /// Prints the cluster's status and the end of each coordinator's log if the test has failed.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        eprintln!("--- status\n{:?}", self.status().map(|status| status.members));
        for (member, process) in &mut self.coordinators {
            let exit_code = process.try_exit_code();
            let log = process.kill_and_take_stderr();
            eprintln!("--- coordinator {member}, exit code {exit_code:?}\n{}", log_tail(&log));
        }
    }
}

/// The address at which all peers and clients reach a coordinator.
fn advertised_address(is_proxied: bool, member: u8) -> String {
    let last_octet = if is_proxied { PROXY_OCTETS[usize::from(member) - 1] } else { member };
    format!("{}:{COORDINATOR_PORT}", Network::address(last_octet))
}

fn connect(addresses: Vec<String>, context_dir: &Path) -> Client {
    let identity = Identity::load(context_dir).expect("`init` made the administrator");
    let options =
        Options { try_timeout: PER_COORDINATOR_TIMEOUT, ..Options::new(addresses, identity) };
    Client::connect(&options).expect("the options are valid")
}

/// The parts of a [`Trio`] that exist before its cluster is initialized.
struct TrioBuilder {
    network: Network,
    home: Home,
    proxy: Option<FaultProxy>,
    disks: BTreeMap<u8, SmallDisk>,
    coordinators: BTreeMap<u8, RunningCommand>,
}

impl TrioBuilder {
    fn addresses(&self) -> Vec<String> {
        COORDINATOR_IDS.map(|member| advertised_address(self.proxy.is_some(), member)).to_vec()
    }

    /// Initializes the cluster on coordinator 1, and joins the other two. Returns the directory of
    /// the administrator's context.
    fn form_cluster(&mut self, extra_config: &str) -> PathBuf {
        for member in COORDINATOR_IDS {
            let disk_dir = self.home.path(&format!("disk{member}"));
            if !self.disks.contains_key(&member) {
                create_private_dir(&disk_dir);
            }
            let listen = format!("{}:{COORDINATOR_PORT}", Network::address(member));
            let mut config = format!("folder = {:?}\n", disk_dir.join("coordinator"));
            // A leader exits after a slow fsync, which other tests on the host's disk can cause.
            config.push_str("disk_stuck_ms = 60000\n");
            writeln!(config, "listen = {listen:?}\n{extra_config}")
                .expect("writing to memory works");
            fs::write(config_path(&self.home, member), config).expect("a file can be written");
        }
        let addresses = self.addresses();
        let first_address = &addresses[0];
        let args = ["coordinator", "init", first_address, "--name", "trio"];
        self.coordinator_command(1, &args).run_ok();
        self.start_coordinator(1);
        await_true("the first coordinator serves", || {
            self.home.yard(&["cluster", "status"]).run().exit_code == 0
        });
        for member in [2, 3] {
            let token = self.home.yard(&["cluster", "token"]).run_ok().stdout.trim().to_string();
            let member_address = &addresses[usize::from(member) - 1];
            let args = ["coordinator", "join", first_address, "-", "--address", member_address];
            self.coordinator_command(member, &args).input(&token).run_ok();
            self.start_coordinator(member);
        }
        self.home.path("config/yard/contexts/trio")
    }

    fn coordinator_command(&self, member: u8, args: &[&str]) -> YardCommand {
        command_on_machine(&self.home, &self.network, &self.disks, member, args)
    }

    fn start_coordinator(&mut self, member: u8) {
        self.coordinators
            .insert(member, spawn_coordinator(&self.home, &self.network, &self.disks, member));
    }

    /// Joins and starts the node's agent, which runs jobs under the test's own account.
    fn start_node(&self) -> RunningCommand {
        let config_file = self.home.path("agent.toml");
        let node_address = Network::address(NODE_MACHINE);
        let config = format!(
            "directory = {:?}\naddress = {node_address:?}\ncgroup = \"none\"\n\
             jobs_as_agent = true\ngpus_fake = {GPU_COUNT}\n",
            self.home.path("agent")
        );
        fs::write(&config_file, config).expect("a file can be written");
        let config_file = config_file.display().to_string();
        let token = self.home.yard(&["node", "invite"]).run_ok().stdout;
        let coordinator_addresses = self.addresses().join(",");
        let exec_prefix = self.network.exec_prefix(NODE_MACHINE);
        let exec_prefix = exec_prefix.each_ref().map(String::as_str);
        let join_args = [
            "agent",
            "join",
            &coordinator_addresses,
            "-",
            "--name",
            "n1",
            "--config",
            &config_file,
        ];
        self.home.yard(&join_args).wrapped_in(&exec_prefix).input(&token).run_ok();
        let agent = self
            .home
            .yard(&["agent", "run", "--config", &config_file])
            .wrapped_in(&exec_prefix)
            .spawn();
        await_true("n1 is up", || {
            let result = self.home.yard(&["node", "show", "n1", "-o", "json"]).run();
            result.exit_code == 0 && result.json()["state"] == "Up"
        });
        agent
    }
}

fn config_path(home: &Home, member: u8) -> PathBuf {
    home.path(&format!("m{member}.toml"))
}

/// Builds a `yard` command that runs on a coordinator's machine, with its disk and its
/// configuration file.
fn command_on_machine(
    home: &Home,
    network: &Network,
    disks: &BTreeMap<u8, SmallDisk>,
    member: u8,
    args: &[&str],
) -> YardCommand {
    let config_file = config_path(home, member).display().to_string();
    let args = [args, &["--config", &config_file]].concat();
    let disk_prefix = disks.get(&member).map(SmallDisk::exec_prefix);
    let exec_prefix: Vec<String> =
        disk_prefix.into_iter().flatten().chain(network.exec_prefix(member)).collect();
    home.yard(&args).wrapped_in(&exec_prefix.iter().map(String::as_str).collect::<Vec<_>>())
}

fn spawn_coordinator(
    home: &Home,
    network: &Network,
    disks: &BTreeMap<u8, SmallDisk>,
    member: u8,
) -> RunningCommand {
    command_on_machine(home, network, disks, member, &["coordinator", "run"]).spawn()
}

/// A small tmpfs in its own mount namespace.
struct SmallDisk {
    mount_point: PathBuf,
    /// A `cat` that keeps the namespace alive. It exits when its stdin is closed, so the disk
    /// disappears even if the test is killed.
    namespace_process: Child,
}

impl SmallDisk {
    fn mount(mount_point: PathBuf, size_mib: u32) -> SmallDisk {
        create_private_dir(&mount_point);
        let script = "mount -t tmpfs -o size=\"$0\",mode=0700 tmpfs \"$1\" && touch \"$1/mounted\" \
                      && exec cat";
        let args = ["--mount", "--propagation", "private", "sh", "-c", script];
        let namespace_process = Command::new("unshare")
            .args(args)
            .arg(format!("{size_mib}m"))
            .arg(&mount_point)
            .stdin(Stdio::piped())
            .spawn()
            .expect("unshare is installed");
        let disk = SmallDisk { mount_point, namespace_process };
        await_true("the small disk is mounted", || disk.outside_path().join("mounted").exists());
        disk
    }

    /// The command prefix that runs a program in the disk's mount namespace.
    fn exec_prefix(&self) -> [String; 2] {
        let namespace = format!("--mount=/proc/{}/ns/mnt", self.namespace_process.id());
        ["nsenter".into(), namespace]
    }

    /// The disk's path from outside its namespace, through `/proc`.
    fn outside_path(&self) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.namespace_process.id()));
        root.join(self.mount_point.strip_prefix("/").expect("the path is absolute"))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = self.namespace_process.kill();
        let _ = self.namespace_process.wait();
    }
}
