//! A private network of simulated machines: one network namespace each, connected by a bridge that
//! acts as the switch. It is invisible to the host, and is removed when the test ends. In this
//! file, "machine" means such a namespace, not a VM of a managed pool.
//!
//! A partition drops packets silently, so open connections stay open and receive nothing. A routing
//! rule on the receiver blocks one direction between two machines. For partitions of whole groups
//! and for packet loss, the switch drops packets with `nft`.

use super::cleanup_guard::CleanupGuard;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::os::fd::AsFd;
use std::process::Command;

/// A network of machines, which are numbered from 1.
pub struct Network {
    /// The prefix of the names of all its namespaces.
    namespace_prefix: String,
    machine_count: u8,
    _guard: CleanupGuard,
}

impl Network {
    /// Creates the switch and the machines. Needs root.
    pub fn new(machine_count: u8) -> Network {
        super::require_root();
        // A killed test may have had the same PID, and its namespaces may still exist. So the name
        // also has a practically random number: the last digits of the process's age in
        // nanoseconds.
        let started_at = std::fs::metadata("/proc/self").and_then(|metadata| metadata.modified());
        let age = started_at.ok().and_then(|started_at| started_at.elapsed().ok());
        let age_ns = age.map_or(0, |age| age.as_nanos());
        let namespace_prefix = format!("yard-{}-{}", std::process::id(), age_ns % 1_000_000);
        let machine_namespaces =
            (1..=machine_count).map(|machine| format!("{namespace_prefix}-{machine}"));
        let namespaces: Vec<String> =
            machine_namespaces.chain([format!("{namespace_prefix}-switch")]).collect();
        let network = Network {
            _guard: CleanupGuard::for_network(&namespaces.join(" ")),
            namespace_prefix,
            machine_count,
        };
        let switch = network.switch_namespace();
        run_ip_line(&format!("netns add {switch}"));
        run_ip_line(&format!("-n {switch} link add name sw0 type bridge"));
        run_ip_line(&format!("-n {switch} link set sw0 up"));
        (1..=machine_count).for_each(|machine| network.add_machine(machine));
        network
    }

    fn add_machine(&self, machine: u8) {
        let netns = self.namespace(machine);
        let address = Network::address(machine);
        let switch = self.switch_namespace();
        let mac_args = format!("address 02:00:00:00:00:{machine:02x}");
        run_ip_line(&format!("netns add {netns}"));
        run_ip_line(&format!("-n {netns} link set lo up"));
        let peer_args = format!("peer name v{machine} netns {switch}");
        run_ip_line(&format!("-n {netns} link add eth0 {mac_args} type veth {peer_args}"));
        run_ip_line(&format!("-n {switch} link set v{machine} master sw0 up"));
        run_ip_line(&format!("-n {netns} addr add {address}/24 dev eth0"));
        run_ip_line(&format!("-n {netns} link set eth0 up"));
        // Make blackhole rules effective for packets to the machine's own address: they must come
        // before the `local` table, and open connections must not bypass them by early
        // demultiplexing.
        let disable_early_demux = "echo 0 > /proc/sys/net/ipv4/ip_early_demux";
        run_ip(&["netns", "exec", &netns, "sh", "-c", disable_early_demux]);
        run_ip_line(&format!("-n {netns} rule add pref 10 lookup local"));
        run_ip_line(&format!("-n {netns} rule del pref 0"));
    }

    fn switch_namespace(&self) -> String {
        format!("{}-switch", self.namespace_prefix)
    }

    /// The name of a machine's network namespace.
    pub fn namespace(&self, machine: u8) -> String {
        format!("{}-{machine}", self.namespace_prefix)
    }

    /// The command prefix that runs a program on a machine.
    pub fn exec_prefix(&self, machine: u8) -> [String; 4] {
        ["ip".into(), "netns".into(), "exec".into(), self.namespace(machine)]
    }

    /// The IP address of a machine.
    pub fn address(machine: u8) -> String {
        format!("10.77.0.{machine}")
    }

    /// Gives `machine` the address of the machine number `other_machine`, in addition to its own.
    pub fn add_address(&self, machine: u8, other_machine: u8) {
        let netns = self.namespace(machine);
        let address = Network::address(other_machine);
        run_ip_line(&format!("-n {netns} addr add {address}/24 dev eth0"));
    }

    /// Puts a machine into `subnet_count` subnets of each address family, as a GPU server is. The
    /// first is that of `eth0`. The others have an interface each, which shares the link of `eth0`.
    pub fn add_subnets(&self, machine: u8, subnet_count: u8) {
        let mut commands = format!("addr add fd77::{machine}/64 dev eth0 nodad\n");
        for subnet in 1..subnet_count {
            let device = format!("rail{subnet}");
            let mac = format!("02:00:00:00:{subnet:02x}:{machine:02x}");
            commands += &format!(
                "link add {device} link eth0 address {mac} type macvlan mode bridge\n\
                 addr add 10.78.{subnet}.{machine}/24 dev {device}\n\
                 addr add fd77:{subnet}::{machine}/64 dev {device} nodad\n\
                 link set {device} up\n"
            );
        }
        // By default, every interface would answer for the address of `eth0`.
        let script = r#"echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore; printf %s "$0" | ip -b -"#;
        run_ip(&["netns", "exec", &self.namespace(machine), "sh", "-ec", script, &commands]);
    }

    /// Moves the calling thread into a machine's network namespace.
    pub fn enter(&self, machine: u8) {
        enter_namespace(&self.namespace(machine));
    }

    /// Drops all packets from one machine to another. The opposite direction is unaffected.
    pub fn block_one_way(&self, from: u8, to: u8) {
        run_ip_line(&format!("-n {} rule add pref 1 {}", self.namespace(to), blackhole_rule(from)));
    }

    /// Limits the rate at which a machine sends.
    pub fn limit_bandwidth(&self, machine: u8, mbit_per_s: u32) {
        Network::limit_device(&self.namespace(machine), "eth0", mbit_per_s);
    }

    /// Limits the rate at which a machine receives.
    pub fn limit_inbound_bandwidth(&self, machine: u8, mbit_per_s: u32) {
        Network::limit_device(&self.switch_namespace(), &format!("v{machine}"), mbit_per_s);
    }

    fn limit_device(netns: &str, device: &str, mbit_per_s: u32) {
        let rate = format!("{mbit_per_s}mbit");
        let qdisc_args = ["tbf", "rate", &rate, "burst", "64kb", "latency", "50ms"];
        let replace_args = ["-n", netns, "qdisc", "replace", "dev", device, "root"];
        run_program("tc", &[&replace_args[..], &qdisc_args].concat());
    }

    /// Makes a machine's new connections use Reno, whatever the default of this kernel is. Unlike
    /// other algorithms, it is allowed in every namespace.
    pub fn use_reno(&self, machine: u8) {
        let netns = self.namespace(machine);
        let script = "echo reno >/proc/sys/net/ipv4/tcp_congestion_control";
        run_program("ip", &["netns", "exec", &netns, "sh", "-c", script]);
    }

    /// Undoes [`Network::block_one_way`].
    pub fn unblock_one_way(&self, from: u8, to: u8) {
        run_ip_line(&format!("-n {} rule del pref 1 {}", self.namespace(to), blackhole_rule(from)));
    }

    /// Takes the link of a machine down.
    pub fn unplug(&self, machine: u8) {
        run_ip_line(&format!("-n {} link set v{machine} down", self.switch_namespace()));
    }

    /// Simulates a reboot after a power loss, by re-creating a machine's network namespace. In the
    /// old namespace, the kernel would close the connections of the killed processes and so notify
    /// their peers, which a machine without power cannot do.
    pub fn recreate_machine(&self, machine: u8) {
        run_ip_line(&format!("-n {} link del v{machine}", self.switch_namespace()));
        run_ip_line(&format!("netns del {}", self.namespace(machine)));
        self.add_machine(machine);
    }

    /// Sets whether the switch forwards a machine's packets, in both directions. The link stays up.
    pub fn set_forwarding(&self, machine: u8, is_forwarding: bool) {
        // The bridge port states are 3 for "forwarding" and 0 for "disabled".
        let port_state = if is_forwarding { "3" } else { "0" };
        run_ip_line(&format!(
            "-n {} link set v{machine} type bridge_slave state {port_state}",
            self.switch_namespace()
        ));
    }

    /// Atomically replaces the switch's partitions. For each pair, it drops the packets from the
    /// first group of machines to the second.
    pub fn set_partitions(&self, pairs: &[(&[u8], &[u8])]) {
        let address_list = |machines: &[u8]| {
            machines.iter().map(|machine| Network::address(*machine)).collect::<Vec<_>>().join(", ")
        };
        let rule = |(from, to): &(&[u8], &[u8])| {
            format!(
                "ip saddr {{ {} }} ip daddr {{ {} }} drop;",
                address_list(from),
                address_list(to)
            )
        };
        self.replace_switch_rules("partitions", &pairs.iter().map(rule).collect::<String>());
    }

    /// Makes the switch drop a percentage of all packets, at random.
    pub fn set_packet_loss(&self, percent: u8) {
        self.replace_switch_rules("loss", &format!("numgen random mod 100 < {percent} drop;"));
    }

    /// Replaces the rules of one of the switch's `nft` tables, in one transaction.
    fn replace_switch_rules(&self, table: &str, rules: &str) {
        let chain = format!("chain links {{ type filter hook forward priority 0; {rules} }}");
        let table = format!("table bridge {table}");
        let script = format!("add {table}; delete {table}; {table} {{ {chain}; }}");
        run_ip(&["netns", "exec", &self.switch_namespace(), "nft", &script]);
    }

    /// The numbers of all machines.
    pub fn machines(&self) -> Vec<u8> {
        (1..=self.machine_count).collect()
    }
}

/// The part of an `ip rule` that drops the packets from a machine.
fn blackhole_rule(from: u8) -> String {
    format!("from {} blackhole", Network::address(from))
}

/// Moves the calling thread into a network namespace. The threads and processes that it starts
/// afterwards inherit the namespace.
pub fn enter_namespace(namespace: &str) {
    let file = std::fs::File::open(format!("/run/netns/{namespace}"));
    let file = file.expect("the namespace was created");
    let namespace_type = Some(LinkNameSpaceType::Network);
    move_into_link_name_space(file.as_fd(), namespace_type).expect("the test is root");
}

impl Drop for Network {
    fn drop(&mut self) {
        let machines = (1..=self.machine_count).map(|machine| self.namespace(machine));
        for namespace in machines.chain([self.switch_namespace()]) {
            let _ = Command::new("ip").args(["netns", "del", &namespace]).status();
        }
    }
}

/// Runs `ip` with arguments that are separated by spaces.
fn run_ip_line(command_line: &str) {
    run_ip(&command_line.split(' ').collect::<Vec<_>>());
}

fn run_ip(args: &[&str]) {
    run_program("ip", args);
}

fn run_program(program: &str, args: &[&str]) {
    let output = Command::new(program).args(args).output().expect("iproute2 is installed");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {}: {stderr}", args.join(" "));
}
