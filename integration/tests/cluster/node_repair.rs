//! Burn-in tests, incidents and the health conditions of network links, with a real agent and
//! coordinator.
//!
//! InfiniBand ports are files in a fake sysfs tree. The Ethernet link is a real veth pair.

use crate::world::gate::Gate;
use crate::world::network::Network;
use crate::world::{Cluster, await_true};
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

/// The sysfs directory of the fake InfiniBand port, relative to the home directory.
const PORT_DIR: &str = "sysfs/class/infiniband/mlx5_0/ports/1";
/// The node's burn-in test. It appends its pid to the file `runs`, waits for the file `verdict`,
/// and exits with the code in that file.
const BURN_IN_SCRIPT: &str = "echo $$ >> runs; until [ -s verdict ]; do /bin/sleep 0.05; done; \
                              read code < verdict; /bin/rm verdict; \
                              echo GPU 3 is bad >&2; exit $code";

/// A one-node cluster whose node has one InfiniBand port.
struct Fixture {
    cluster: Cluster,
}

impl Fixture {
    fn new(has_burn_in_test: bool) -> Fixture {
        let fixture = Fixture { cluster: Cluster::start(1) };
        fixture.write("sysfs/class/infiniband/mlx5_0/device/vendor", "0x15b3");
        fixture.write_port_attribute("link_layer", "InfiniBand");
        fixture.write_port_attribute("phys_state", "5: LinkUp");
        fixture.write_port_attribute("state", "4: ACTIVE");
        fixture.write_port_attribute("rate", "400 Gb/sec (4X NDR)");
        fixture.write_port_attribute("counters/link_downed", "0");
        let home = &fixture.cluster.home;
        let config_file = fixture.cluster.dev_path("n1.toml");
        let mut text = fs::read_to_string(&config_file).expect("the agent has a configuration");
        text += &format!("\n[health]\nevery_ms = 100\nsysfs = {:?}\n", home.path("sysfs"));
        if has_burn_in_test {
            let script = format!("cd {}; {BURN_IN_SCRIPT}", home.path("").display());
            text += &format!("burn_in = [\"/bin/sh\", \"-c\", {script:?}]\n");
        }
        fs::write(&config_file, text).expect("a file can be written");
        fixture.restart_agent();
        fixture.await_known_link("mlx5_0/1");
        fixture
    }

    /// Replaces a file below the home directory atomically, so that the agent never reads a partial
    /// value. The real sysfs has no partial values either.
    fn write(&self, name: &str, text: &str) {
        let path = self.cluster.home.path(name);
        let directory = path.parent().expect("the path is below the home directory");
        fs::create_dir_all(directory).expect("a directory can be created");
        let new_path = self.cluster.home.path("new");
        fs::write(&new_path, format!("{text}\n")).expect("a file can be written");
        fs::rename(new_path, path).expect("a file can be renamed");
    }

    fn write_port_attribute(&self, attribute: &str, text: &str) {
        self.write(&format!("{PORT_DIR}/{attribute}"), text);
    }

    fn restart_agent(&self) {
        self.cluster.kill("n1");
        self.cluster.yard(&["dev", "--detach"]).run_ok();
    }

    fn await_known_link(&self, name: &str) {
        await_true("the agent has seen the link up", || {
            let history = fs::read(self.cluster.dev_path("n1/identity/links")).unwrap_or_default();
            String::from_utf8_lossy(&history).contains(name)
        });
    }

    fn stdout(&self, args: &[&str]) -> String {
        self.cluster.yard(args).run_ok().stdout
    }

    fn await_in_node_show(&self, text: &str) {
        await_true(text, || self.stdout(&["node", "show", "n1"]).contains(text));
    }

    fn await_healthy(&self) {
        await_true("the node has no condition", || {
            self.cluster.json(&["node", "show", "n1"])["health"]
                .as_array()
                .is_some_and(Vec::is_empty)
        });
    }

    /// The pids of all runs of the burn-in test.
    fn burn_in_pids(&self) -> Vec<String> {
        let text = fs::read_to_string(self.cluster.home.path("runs")).unwrap_or_default();
        text.lines().map(String::from).collect()
    }

    fn await_burn_in_runs(&self, count: usize) {
        await_true("the burn-in test runs", || self.burn_in_pids().len() == count);
    }

    fn assert_queued(&self, job: u64) {
        let job = self.cluster.job(job);
        assert_eq!(job["state"], "Queued", "{job}");
    }
}

#[test]
fn a_link_that_is_down_blocks_new_jobs_until_the_operator_accepts_its_state() {
    let fixture = Fixture::new(/* has_burn_in_test */ false);
    let cluster = &fixture.cluster;
    fixture.write_port_attribute("rate", "100 Gb/sec (1X NDR)");
    fixture.await_in_node_show("mlx5_0/1 runs at 100 Gbit/s, but has run at 400 Gbit/s\n");
    let gate = Gate::new(cluster, "gate");
    let running_job = gate.submit(cluster, &[]);
    gate.await_process_of_rank(0);

    fixture.write_port_attribute("state", "2: INIT");
    fixture.await_in_node_show("mlx5_0/1 is down (INIT, LinkUp), accepts no new jobs");
    let waiting_job = cluster.submit(&["--", "true"]);
    fixture.restart_agent();
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(running_job), 0);
    fixture.assert_queued(waiting_job);
    let explanation = fixture.stdout(&["why", &waiting_job.to_string()]);
    assert!(explanation.contains("n1 has LinkDown: mlx5_0/1 is down"), "{explanation}");
    let table = fixture.stdout(&["node", "ls", "--sort", "incidents"]);
    assert!(table.contains("Unwell: LinkDown") && table.contains("INCIDENTS"), "{table}");

    cluster.yard(&["node", "forget", "n1", "--links"]).run_ok();
    assert_eq!(cluster.wait(waiting_job), 0);
    assert_eq!(cluster.json(&["node", "show", "n1"])["incidents"][0]["kind"], "Hardware");
    cluster.yard(&["node", "forget", "n1", "--incidents"]).run_ok();
    assert!(!fixture.stdout(&["node", "ls"]).contains("INCIDENTS"));

    fixture.write_port_attribute("state", "4: ACTIVE");
    await_true("the link flaps", || {
        let counter = fs::read_to_string(cluster.home.path(PORT_DIR).join("counters/link_downed"));
        let count: u32 = counter.unwrap().trim().parse().unwrap();
        fixture.write_port_attribute("counters/link_downed", &(count + 3).to_string());
        fixture.stdout(&["node", "ls"]).contains("Unwell: LinkFlapping")
    });
}

#[test]
fn a_repaired_node_gets_no_job_until_it_has_passed_the_burn_in_test() {
    let fixture = Fixture::new(/* has_burn_in_test */ true);
    let cluster = &fixture.cluster;
    let gate = Gate::new(cluster, "gate");
    let running_job = gate.submit(cluster, &[]);
    gate.await_process_of_rank(0);
    fixture.write_port_attribute("state", "1: DOWN");
    fixture.await_in_node_show("LinkDown");
    let waiting_job = cluster.submit(&["--", "true"]);
    fixture.write_port_attribute("state", "4: ACTIVE");
    fixture.await_in_node_show(
        "the burn-in test waits for the node to be idle, after LinkDown has cleared",
    );
    let explanation = fixture.stdout(&["why", &waiting_job.to_string()]);
    assert!(explanation.contains("n1 has BurnIn: the burn-in test waits"), "{explanation}");
    assert_eq!(fixture.burn_in_pids().len(), 0);
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(running_job), 0);
    fixture.await_burn_in_runs(1);
    fixture.await_in_node_show("the burn-in test is running");

    // The burn-in test is killed with its agent, and the next agent runs it again.
    fixture.restart_agent();
    fixture.await_burn_in_runs(2);
    let stat = fs::read_to_string(Path::new("/proc").join(&fixture.burn_in_pids()[0]).join("stat"));
    assert!(stat.ok().is_none_or(|stat| stat.contains(") Z ")), "the first run is still alive");
    fixture.write("verdict", "3");
    fixture.await_in_node_show("the burn-in test failed (exit status: 3): GPU 3 is bad");
    fixture.await_in_node_show("the node failed the burn-in test");
    fixture.restart_agent();
    fixture.assert_queued(waiting_job);

    cluster.yard(&["node", "check", "n1"]).run_ok();
    fixture.await_burn_in_runs(3);
    fixture.assert_queued(waiting_job);
    fixture.write("verdict", "0");
    assert_eq!(cluster.wait(waiting_job), 0);
    fixture.await_healthy();
    assert_eq!(fixture.burn_in_pids().len(), 3);
}

#[test]
fn the_carrier_of_a_real_interface_is_monitored_as_root() {
    let network = Network::new(1);
    let namespace = network.namespace(1);
    let ip_link = |arguments: &str| {
        let mut ip = Command::new("ip");
        ip.args(["-n", &namespace, "link"]).args(arguments.split(' '));
        assert!(ip.status().unwrap().success(), "{arguments}");
    };
    ip_link("add nic up type veth peer name peer");
    ip_link("set peer up");
    // Start a child process that has the namespace's sysfs mounted. It exits when its stdin is
    // closed.
    let mut ip = Command::new("ip");
    let mut sysfs_process =
        ip.args(["netns", "exec", &namespace, "cat"]).stdin(Stdio::piped()).spawn().unwrap();
    let real_interface_dir = format!("/proc/{}/root/sys/class/net/nic", sysfs_process.id());
    // The agent ignores virtual interfaces, such as a veth. So fake a physical adapter, whose
    // attributes are symlinks to those of the veth.
    let fixture = Fixture::new(/* has_burn_in_test */ false);
    fixture.write("sysfs/class/net/real0/device/vendor", "0x8086");
    for attribute in ["flags", "operstate", "speed", "carrier_down_count", "type"] {
        let link = fixture.cluster.home.path("sysfs/class/net/real0").join(attribute);
        std::os::unix::fs::symlink(Path::new(&real_interface_dir).join(attribute), link).unwrap();
    }
    fixture.await_known_link("real0");

    ip_link("set peer down");
    fixture.await_in_node_show("real0 is down (no carrier)\n");
    ip_link("set peer up");
    fixture.await_healthy();
    for _ in 0..2 {
        ip_link("set peer down");
        ip_link("set peer up");
    }
    fixture.await_in_node_show("real0 went down 3 times in 10 minutes\n");
    ip_link("set nic down");
    fixture.await_healthy();
    sysfs_process.wait().unwrap();
}
