//! A test cluster of simulated machines, each in its own namespaces, on one network.
//!
//! A *host* is a machine that runs an agent. Hosts differ in everything that MPI and other
//! libraries use to recognize a machine: the host name, the address, shared memory, process ids and
//! the boot id. Like a GPU server, a host is in eight IPv4 and eight IPv6 subnets.
//!
//! Each host and coordinator has its own [`Disk`]. Machines can be frozen, and switched off and on,
//! which drops their unflushed writes; [`Network`] partitions them.
//!
//! Hosts and coordinators are each numbered from 1; their files are named `n1`, `n2`, ... and `m1`,
//! `m2`, ... A *machine number* identifies any machine in the [`Network`]. Those numbers go, in
//! order, to the first coordinator, the user, the hosts, and the other coordinators.

use crate::world::disk::{Disk, Filler};
use crate::world::network::Network;
use crate::world::process::{Process, processes_mentioning_path};
use crate::world::yard::{RunningCommand, YardCommand};
use crate::world::{Home, await_some, await_true, create_private_dir};
use serde_json::Value;
use std::fs;
use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};
use tokio::runtime::Builder;
use tonic::body::Body;
use tonic::codegen::{Body as _, Service, http};
use yard_runtime::identity::{Identity, PrincipalKind};
use yard_runtime::tls::{ClientTls, ExpectedServer, channel};

/// The machine number of the first coordinator.
pub const COORDINATOR_MACHINE: u8 = 1;
/// The machine number of the user. The test itself runs there.
pub const USER_MACHINE: u8 = 2;
const FIRST_HOST_MACHINE: u8 = 3;
/// The line that disables cgroups in an agent's configuration. It is added unless the test's agent
/// settings begin with their own `cgroup` line.
const NO_CGROUP_SETTING: &str = "cgroup = \"none\"";
const COORDINATOR_PORT: u16 = 7100;
/// The subnets of a host, in each address family.
const HOST_SUBNET_COUNT: u8 = 8;

/// The init process of a host. It sets the host name, writes an `/etc/hosts` that lists no other
/// host, mounts private shared memory and a new boot id, and restarts the agent whenever it exits.
const INIT_SCRIPT: &str = r#"
hostname "$0" && mount -t tmpfs tmpfs /dev/shm || exit 1
cat /proc/sys/kernel/random/uuid >/dev/shm/boot &&
  mount --bind /dev/shm/boot /proc/sys/kernel/random/boot_id || exit 1
printf '127.0.0.1 localhost\n%s %s\n' "$1" "$0" >/dev/shm/names &&
  mount --bind /dev/shm/names /etc/hosts && shift || exit 1
while :; do "$@"; sleep 0.1; done
"#;
/// Runs before [`INIT_SCRIPT`] on a host with a private disk. It hides everything in the cluster's
/// home directory, except for the host's own disk and configuration file. It also creates the
/// symlink `disk`, which points to that disk.
const PRIVATE_DISK_SCRIPT: &str = r#"
cd "$HOME" && mount -t tmpfs -o mode=700 tmpfs "$HOME" && mkdir "$HOME/$0" &&
  mount --no-canonicalize --bind "$0" "$HOME/$0" && cp "$0.toml" "$HOME" &&
  ln -s "$0" "$HOME/disk" && cd / && ! [ -e "$HOME/m1" ] || exit 1
"#;
/// A wrapper script that runs its arguments, and appends their stderr to the file `$0`.
const APPEND_LOG_SCRIPT: &str = r#"exec "$@" 2>>"$0""#;
/// The number of lines of each log that a failed test prints.
const LOG_TAIL_LINES: usize = 25;

/// A cluster of hosts `n1`, `n2` and so on, and of one or more coordinators.
pub struct MultiHostCluster {
    /// The root process of each host, or `None` while the host is off. Dropping a process kills it.
    host_processes: Vec<Option<RunningCommand>>,
    /// The process of each coordinator, or `None` while it is not running.
    coordinator_processes: Vec<Option<RunningCommand>>,
    host_disks: Vec<Disk>,
    coordinator_disks: Vec<Disk>,
    /// How often each host's disk has been erased.
    erase_counts: Vec<u32>,
    has_private_disks: bool,
    pub home: Home,
    pub network: Network,
}

impl MultiHostCluster {
    /// Starts one coordinator and the hosts, and waits until they are up. The lease is one minute,
    /// so that no host is marked `Lost` when the computer that runs the tests is busy.
    pub fn start(host_count: u8) -> MultiHostCluster {
        MultiHostCluster::start_with_settings(host_count, /* agent_settings */ "")
    }

    /// Like [`MultiHostCluster::start`], with extra lines in each agent's configuration.
    pub fn start_with_settings(host_count: u8, agent_settings: &str) -> MultiHostCluster {
        let cluster = MultiHostCluster::start_cluster(
            /* coordinator_count */ 1,
            "longest_lease_ms = 60000\n",
            host_count,
            agent_settings,
        );
        cluster.yard(&["pool", "set", "default", "--lease", "1m"]).run_ok();
        cluster
    }

    /// Starts a cluster with the default lease of 3 seconds, for tests in which hosts are lost.
    pub fn start_with_short_lease(host_count: u8) -> MultiHostCluster {
        let coordinator_count = 1;
        let agent_settings = "";
        MultiHostCluster::start_with_coordinators(coordinator_count, host_count, agent_settings)
    }

    /// Starts a cluster with the default lease and the given number of coordinators, each on its
    /// own machine.
    pub fn start_with_coordinators(
        coordinator_count: u8,
        host_count: u8,
        agent_settings: &str,
    ) -> MultiHostCluster {
        let coordinator_settings = "";
        MultiHostCluster::start_cluster(
            coordinator_count,
            coordinator_settings,
            host_count,
            agent_settings,
        )
    }

    /// Starts hosts that see neither each other's directories, nor those of the coordinator or the
    /// user. The lease is 8 seconds: long enough if the computer that runs the tests is busy, and
    /// short enough for a test to wait until it expires.
    pub fn start_with_private_disks(host_count: u8) -> MultiHostCluster {
        let mut cluster = MultiHostCluster::start_without_hosts(
            /* coordinator_count */ 1,
            "longest_lease_ms = 8000\n",
            host_count,
        );
        cluster.yard(&["pool", "set", "default", "--lease", "8s"]).run_ok();
        cluster.has_private_disks = true;
        cluster.start_hosts(/* agent_settings */ "");
        cluster
    }

    fn start_cluster(
        coordinator_count: u8,
        coordinator_settings: &str,
        host_count: u8,
        agent_settings: &str,
    ) -> MultiHostCluster {
        let mut cluster = MultiHostCluster::start_without_hosts(
            coordinator_count,
            coordinator_settings,
            host_count,
        );
        cluster.start_hosts(agent_settings);
        cluster
    }

    fn start_without_hosts(
        coordinator_count: u8,
        coordinator_settings: &str,
        host_count: u8,
    ) -> MultiHostCluster {
        let first_coordinator_and_user_count = 2;
        let other_coordinator_count = coordinator_count - 1;
        let machine_count = first_coordinator_and_user_count + host_count + other_coordinator_count;
        let network = Network::new(machine_count);
        let home = Home::new();
        network.enter(USER_MACHINE);
        create_private_dir(&home.path("config"));
        let empty_slots = |count| (0..count).map(|_| None).collect();
        let disks = |prefix: char, count: u8| {
            (1..=count).map(|number| Disk::new(&home.path(&format!("{prefix}{number}")))).collect()
        };
        let mut cluster = MultiHostCluster {
            host_disks: disks('n', host_count),
            coordinator_disks: disks('m', coordinator_count),
            host_processes: empty_slots(host_count),
            coordinator_processes: empty_slots(coordinator_count),
            erase_counts: vec![0; usize::from(host_count)],
            has_private_disks: false,
            home,
            network,
        };
        for coordinator in cluster.coordinator_ids() {
            cluster.add_coordinator(coordinator, coordinator_settings);
        }
        cluster.await_coordinators();
        cluster
    }

    fn start_hosts(&mut self, agent_settings: &str) {
        for host in self.host_numbers() {
            self.network.add_subnets(self.host_machine(host), HOST_SUBNET_COUNT);
            self.join_host(host, agent_settings);
        }
        for host in self.host_numbers() {
            // A node is `Up` as soon as it joins, but the join runs outside the host's mount
            // namespace: it reports the real kernel's boot id, and no capabilities. A job that is
            // placed before the agent reports the host's own boot id would be lost, so wait for the
            // capabilities.
            await_true(&format!("the agent of n{host} has connected"), || {
                let node = self.node_details(host);
                node["state"] == "Up" && node["capabilities"].get(0).is_some()
            });
        }
    }

    pub fn host_numbers(&self) -> RangeInclusive<u8> {
        1..=self.host_processes.len() as u8
    }

    pub fn coordinator_ids(&self) -> RangeInclusive<u8> {
        1..=self.coordinator_processes.len() as u8
    }

    /// Returns a coordinator's machine number. All but the first coordinator come after the hosts.
    pub fn coordinator_machine(&self, coordinator: u8) -> u8 {
        if coordinator == 1 {
            COORDINATOR_MACHINE
        } else {
            USER_MACHINE + self.host_numbers().end() + coordinator - 1
        }
    }

    fn coordinator_address(&self, coordinator: u8) -> String {
        format!("{}:{COORDINATOR_PORT}", Network::address(self.coordinator_machine(coordinator)))
    }

    /// Initializes or joins a coordinator, starts it, and waits for a leader.
    fn add_coordinator(&mut self, coordinator: u8, settings: &str) {
        let disk = self.home.path(&format!("m{coordinator}"));
        let data_directory = disk.join("coordinator");
        let address = self.coordinator_address(coordinator);
        let config = format!("folder = {data_directory:?}\nlisten = {address:?}\n{settings}");
        fs::write(disk.with_extension("toml"), config).expect("a file can be written");
        if coordinator == 1 {
            self.coordinator_command(1, &["init", &address, "--name", "hosts"]).run_ok();
        } else {
            let token = self.yard(&["cluster", "token"]).run_ok().stdout;
            let join_args = ["join", &self.coordinator_address(1), "-", "--address", &address];
            self.coordinator_command(coordinator, &join_args).input(&token).run_ok();
        }
        self.start_coordinator(coordinator);
        await_true("a coordinator leads", || {
            self.yard(&["cluster", "status"]).run().exit_code == 0
        });
    }

    /// Builds a `yard coordinator` subcommand that runs on a coordinator's machine.
    fn coordinator_command(&self, coordinator: u8, args: &[&str]) -> YardCommand {
        let config_file = self.home.path(&format!("m{coordinator}.toml")).display().to_string();
        let args = [&["coordinator"], args, &["--config", &config_file]].concat();
        let wrapper = self.network.exec_prefix(self.coordinator_machine(coordinator));
        self.home.yard(&args).wrapped_in(&wrapper.each_ref().map(String::as_str))
    }

    /// Starts a daemon, and appends its log to a file that is kept across restarts.
    fn spawn_daemon(&self, daemon: YardCommand, name: &str) -> Option<RunningCommand> {
        let log_file = self.home.path(&format!("{name}.log")).display().to_string();
        Some(daemon.wrapped_in(&["sh", "-c", APPEND_LOG_SCRIPT, &log_file]).spawn())
    }

    /// Starts a coordinator, or restarts it after [`MultiHostCluster::kill_coordinator`].
    pub fn start_coordinator(&mut self, coordinator: u8) {
        let process = self.spawn_daemon(
            self.coordinator_command(coordinator, &["run"]),
            &format!("m{coordinator}"),
        );
        self.coordinator_processes[usize::from(coordinator) - 1] = process;
    }

    /// Kills a coordinator. Its machine stays on, so its kernel notifies the peers by closing the
    /// connections.
    pub fn kill_coordinator(&mut self, coordinator: u8) {
        // Dropping the process kills it.
        self.coordinator_processes[usize::from(coordinator) - 1] = None;
    }

    /// Kills a coordinator, and replaces its disk by an empty one.
    pub fn erase_coordinator(&mut self, coordinator: u8) {
        self.kill_coordinator(coordinator);
        self.coordinator_disks[usize::from(coordinator) - 1].erase();
    }

    /// Cuts the power of a coordinator's machine. Its peers get no notification.
    pub fn switch_coordinator_off(&mut self, coordinator: u8) {
        self.network.unplug(self.coordinator_machine(coordinator));
        self.kill_coordinator(coordinator);
        self.coordinator_disks[usize::from(coordinator) - 1].cut_power();
    }

    /// Switches a coordinator's machine on again.
    pub fn switch_coordinator_on(&mut self, coordinator: u8) {
        self.network.recreate_machine(self.coordinator_machine(coordinator));
        self.start_coordinator(coordinator);
    }

    /// Waits until all coordinators are voters and up to date, and returns the leader's id.
    pub fn await_coordinators(&self) -> u8 {
        await_some("all coordinators are up to date", || {
            let result = self.yard(&["cluster", "status", "-o", "json"]).run();
            let status = (result.exit_code == 0).then(|| result.json())?;
            let is_up_to_date_voter = |member: &&Value| {
                let is_voter = member["role"] == "Leader" || member["role"] == "Follower";
                is_voter && member["reachable"] == true && member["lag_entries"] == 0
            };
            let up_to_date_voter_count =
                status["members"].as_array()?.iter().filter(is_up_to_date_voter).count();
            let leader = u8::try_from(status["leader"].as_u64()?).ok()?;
            (up_to_date_voter_count == self.coordinator_processes.len()).then_some(leader)
        })
    }

    fn agent_config_file(&self, host: u8) -> PathBuf {
        self.home.path(&format!("n{host}.toml"))
    }

    /// Joins a host to the cluster as a node, and boots it. `settings` are extra lines for the
    /// agent's configuration. If they begin with a `cgroup` line, the first `NODE` in them is
    /// replaced by the host's name.
    fn join_host(&mut self, host: u8, settings: &str) {
        let name = format!("n{host}");
        let machine = self.host_machine(host);
        let settings = if settings.starts_with("cgroup") {
            settings.replacen("NODE", &name, 1)
        } else {
            format!("{NO_CGROUP_SETTING}\n{settings}")
        };
        let config = format!(
            "directory = {:?}\naddress = {:?}\njobs_as_agent = true\n{settings}",
            self.home.path(&format!("{name}/agent")),
            Network::address(machine)
        );
        fs::write(self.agent_config_file(host), config).expect("a file can be written");
        let config_file = self.agent_config_file(host).display().to_string();
        let wrapper = self.network.exec_prefix(machine);
        let wrapper = wrapper.each_ref().map(String::as_str);
        let token = self.yard(&["node", "invite"]).run_ok().stdout;
        let node_name = self.node_name(host);
        let join_args = [
            "agent",
            "join",
            &self.coordinator_address(1),
            "-",
            "--name",
            &node_name,
            "--config",
            &config_file,
        ];
        self.yard(&join_args).wrapped_in(&wrapper).input(&token).run_ok();
        self.boot_host(host);
    }

    fn boot_host(&mut self, host: u8) {
        let name = format!("n{host}");
        let machine = self.host_machine(host);
        let config_file = self.agent_config_file(host).display().to_string();
        let wrapper = self.network.exec_prefix(machine);
        let wrapper = wrapper.each_ref().map(String::as_str);
        let namespace_flags = ["--uts", "--ipc", "--mount", "--pid", "--fork", "--kill-child"];
        let address = Network::address(machine);
        let disk_script = if self.has_private_disks { PRIVATE_DISK_SCRIPT } else { "" };
        let init_script = [disk_script, INIT_SCRIPT].concat();
        let init_args = ["--mount-proc", "sh", "-c", &init_script, &name, &address];
        // `ip netns exec` mounts a new /sys without cgroups, so a host with cgroups uses `nsenter`.
        let netns_flag = format!("--net=/run/netns/{}", self.network.namespace(machine));
        let has_cgroup = fs::read_to_string(&config_file)
            .is_ok_and(|config| !config.contains(NO_CGROUP_SETTING));
        let wrapper = if has_cgroup { &["nsenter", &netns_flag] } else { &wrapper[..] };
        let wrapper = [wrapper, &["unshare"], &namespace_flags, &init_args].concat();
        let agent_command =
            self.yard(&["agent", "run", "--config", &config_file]).wrapped_in(&wrapper);
        self.host_processes[usize::from(host) - 1] = self.spawn_daemon(agent_command, &name);
    }

    /// Returns a host's machine number.
    pub fn host_machine(&self, host: u8) -> u8 {
        FIRST_HOST_MACHINE + host - 1
    }

    /// The name of a host's current node. It changes when the host's disk is erased.
    pub fn node_name(&self, host: u8) -> String {
        match self.erase_counts[usize::from(host) - 1] {
            0 => format!("n{host}"),
            erase_count => format!("n{host}-{erase_count}"),
        }
    }

    /// The directory that is a host's disk. The agent's data directory is `agent` in it.
    pub fn disk(&self, host: u8) -> PathBuf {
        self.home.path(&format!("n{host}"))
    }

    /// Where a host with a private disk sees that disk. The path is the same on all hosts.
    pub fn own_disk_path(&self) -> PathBuf {
        self.home.path("disk")
    }

    /// Whether the cluster lists the host's node as `Up`.
    pub fn is_up(&self, host: u8) -> bool {
        self.node_details(host)["state"] == "Up"
    }

    /// Returns the JSON of `yard node show` for a host, or null if the command fails.
    pub fn node_details(&self, host: u8) -> Value {
        let result = self.yard(&["node", "show", &self.node_name(host), "-o", "json"]).run();
        if result.exit_code == 0 { result.json() } else { Value::Null }
    }

    /// Waits until a host's agent runs, and returns its process.
    pub fn agent(&self, host: u8) -> Process {
        let config_file = self.agent_config_file(host);
        let program = crate::world::yard::program();
        let program_path = program.display().to_string();
        await_some(&format!("n{host} has an agent"), || {
            processes_mentioning_path(&config_file)
                .into_iter()
                .find(|process| process.command_line().starts_with(&program_path))
        })
    }

    /// Makes a program unavailable on a host, by mounting `/dev/null` over it.
    pub fn hide_program(&self, host: u8, program: &str) {
        self.replace_file(host, program, Path::new("/dev/null"));
    }

    /// Bind-mounts `replacement` over the file `path` on a host.
    pub fn replace_file(&self, host: u8, path: &str, replacement: &Path) {
        let agent_pid = self.agent(host).pid.to_string();
        let mut command = Command::new("nsenter");
        command
            .args(["--mount", "--target", &agent_pid, "mount", "--bind"])
            .arg(replacement)
            .arg(path);
        assert!(command.status().expect("nsenter is installed").success());
    }

    /// All processes of a host.
    pub fn processes(&self, host: u8) -> Vec<Process> {
        process_tree(self.host_processes[usize::from(host) - 1].as_ref())
    }

    /// Cuts the power of a host, which loses its unflushed writes. The link goes down first,
    /// because the kernel would otherwise close the killed processes' connections to their peers.
    pub fn switch_host_off(&mut self, host: u8) {
        self.network.unplug(self.host_machine(host));
        let processes = self.processes(host);
        self.host_processes[usize::from(host) - 1] = None;
        self.host_disks[usize::from(host) - 1].cut_power();
        processes.into_iter().for_each(Process::await_exit);
    }

    /// Stops a host's agent, flushes its disk, and switches it off.
    pub fn shut_down_host(&mut self, host: u8) {
        let agent = self.agent(host);
        // Keep the init process from restarting the agent.
        let init = agent.parent().expect("the agent has a parent");
        init.freeze();
        agent.terminate();
        agent.await_exit();
        let disk = fs::File::open(self.disk(host)).expect("the disk is mounted");
        rustix::fs::syncfs(disk).expect("the disk works");
        self.switch_host_off(host);
    }

    /// Switches a host on again. It keeps its disk, and gets a new boot id.
    pub fn switch_host_on(&mut self, host: u8) {
        self.recreate_host_machine(host);
        self.boot_host(host);
    }

    /// Erases the disk of a host that is off.
    pub fn erase_disk(&mut self, host: u8) {
        self.host_disks[usize::from(host) - 1].erase();
        self.erase_counts[usize::from(host) - 1] += 1;
    }

    /// Switches a host on after [`MultiHostCluster::erase_disk`]. It joins as a new node.
    pub fn switch_erased_host_on(&mut self, host: u8) {
        self.recreate_host_machine(host);
        self.join_host(host, /* settings */ "");
    }

    fn recreate_host_machine(&self, host: u8) {
        self.network.recreate_machine(self.host_machine(host));
        self.network.add_subnets(self.host_machine(host), HOST_SUBNET_COUNT);
    }

    /// Fills a host's disk, until the result is dropped.
    pub fn fill_disk(&self, host: u8) -> Filler {
        self.host_disks[usize::from(host) - 1].fill()
    }

    /// Cuts the power of a host, boots it, and waits until the cluster knows of the new boot.
    pub fn power_cycle_host(&mut self, host: u8) {
        self.switch_host_off(host);
        let off_at = UNIX_EPOCH.elapsed().expect("the clock is set");
        self.switch_host_on(host);
        await_true(&format!("n{host} has booted"), || {
            let node = self.node_details(host);
            let reported_at = node["facts"]["told_wall_ms"].as_u64().map(Duration::from_millis);
            node["state"] == "Up" && reported_at > Some(off_at)
        });
    }

    /// Freezes a machine, as a hypervisor does: its processes stop and its kernel answers no
    /// packets, but its clock keeps running.
    pub fn freeze_machine(&self, machine: u8) {
        let mut frozen_processes = Vec::new();
        // Repeat until no process has forked in the meantime.
        loop {
            let processes = self.machine_processes(machine);
            if processes.iter().all(|process| frozen_processes.contains(process)) {
                break;
            }
            processes.iter().for_each(|process| process.freeze());
            frozen_processes = processes;
        }
        // Make the switch drop the machine's packets.
        self.network.set_forwarding(machine, false);
    }

    /// Resumes a frozen machine.
    pub fn thaw_machine(&self, machine: u8) {
        self.network.set_forwarding(machine, true);
        // Children first: `unshare` stops itself when it finds its child stopped.
        self.machine_processes(machine).into_iter().rev().for_each(Process::thaw);
    }

    fn machine_processes(&self, machine: u8) -> Vec<Process> {
        match self
            .coordinator_ids()
            .find(|coordinator| self.coordinator_machine(*coordinator) == machine)
        {
            Some(coordinator) => {
                process_tree(self.coordinator_processes[usize::from(coordinator) - 1].as_ref())
            }
            None => self.processes(machine - FIRST_HOST_MACHINE + 1),
        }
    }

    /// Makes a host drop the packets that match `selector`, which has the syntax of `ip rule`.
    pub fn drop_packets(&self, host: u8, selector: &str) {
        let namespace = self.network.namespace(self.host_machine(host));
        let rule = ["-n", &namespace, "rule", "add", "pref", "1"];
        let args = rule.into_iter().chain(selector.split(' ')).chain(["blackhole"]);
        let result = Command::new("ip").args(args).output().expect("ip is installed");
        assert!(result.status.success(), "{selector}: {}", String::from_utf8_lossy(&result.stderr));
    }

    /// How much a machine has sent since it was switched on.
    pub fn sent_mib(&self, machine: u8) -> f64 {
        let namespace = self.network.namespace(machine);
        let args = ["netns", "exec", &namespace, "cat", "/sys/class/net/eth0/statistics/tx_bytes"];
        let output = Command::new("ip").args(args).output().expect("ip is installed");
        let bytes = String::from_utf8_lossy(&output.stdout).trim().parse::<f64>();
        bytes.expect("the machine has a network") / f64::from(1 << 20)
    }

    /// Builds a `yard` command that runs as the user.
    pub fn yard(&self, args: &[&str]) -> YardCommand {
        self.home.yard(args)
    }

    /// Returns a value from the first coordinator's `/metrics`, or 0 if the metric is absent.
    pub fn metric(&self, name: &str) -> u64 {
        let identity = Identity::load(&self.home.path("config/yard/contexts/hosts"));
        let tls = ClientTls::new(&identity.expect("`init` made the administrator"));
        let expected_server = ExpectedServer::Any(PrincipalKind::Member);
        let runtime =
            Builder::new_current_thread().enable_all().build().expect("a runtime can be built");
        let text = runtime.block_on(async {
            let tls = tls.expect("the certificate is valid");
            let mut channel = channel(&self.coordinator_address(1), &tls, expected_server)
                .expect("the address is valid");
            let request =
                http::Request::get("/metrics").body(Body::empty()).expect("the request is valid");
            poll_fn(|cx| channel.poll_ready(cx)).await.expect("the coordinator answers");
            let response = channel.call(request).await.expect("the coordinator answers");
            let mut body = response.into_body();
            let mut text = Vec::new();
            while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
                let data = frame.expect("the body is complete").into_data();
                text.extend_from_slice(&data.unwrap_or_default());
            }
            String::from_utf8(text).expect("the body is UTF-8")
        });
        let value_text = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value_text.map_or(0, |value| value.parse().expect("a number"))
    }

    /// Writes a job file, and builds the `yard run` command for it, without starting that command.
    pub fn yard_run_command(&self, job_yaml: &str) -> YardCommand {
        let file = self.home.work_dir().join("job.yaml");
        fs::write(&file, job_yaml).expect("a file can be written");
        self.yard(&["run", "job.yaml"])
    }
}

impl Drop for MultiHostCluster {
    /// Prints the end of each log if the test has failed.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let coordinator_names = self.coordinator_ids().map(|coordinator| format!("m{coordinator}"));
        for name in coordinator_names.chain(self.host_numbers().map(|host| format!("n{host}"))) {
            let log = fs::read_to_string(self.home.path(&format!("{name}.log")));
            let lines: Vec<&str> = log.iter().flat_map(|log| log.lines()).collect();
            let tail = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
            eprintln!("--- {name}\n{}", tail.join("\n"));
        }
    }
}

fn process_tree(root_command: Option<&RunningCommand>) -> Vec<Process> {
    let root =
        root_command.and_then(|root_command| Process::find(root_command.pid().cast_signed()));
    root.map_or(Vec::new(), Process::tree)
}
