//! The largest hosts that Trainyard serves. Their GPUs are in `gpus::hosts`.

use super::hosts::MultiHostCluster;
use crate::world::await_true;
use std::path::Path;
use std::process::Command;

const SUBNET_COUNT: usize = 32;

/// Adds subnets up to `SUBNET_COUNT`, a thousand interfaces, and two thousand mounts below `$0`.
const GROW: &str = r#"
for n in $(seq 8 31); do
  echo "link add rail$n link eth0 type macvlan mode bridge"
  echo "addr add 10.78.$n.$1/24 dev rail$n"
  echo "addr add fd77:$n::$1/64 dev rail$n nodad"
  echo "link set rail$n up"
done | ip -b -
for n in $(seq 500); do echo "link add pod$n type veth peer name peer$n"; done | ip -b -
mount -t tmpfs tmpfs "$0"
for n in $(seq 11); do mkdir "$0/$n"; mount --rbind "$0" "$0/$n"; done
"#;

fn subnet_count(hosts: &MultiHostCluster, host: u8) -> usize {
    let node = hosts.node_details(host);
    let capabilities = node["capabilities"].as_array().into_iter().flatten();
    capabilities.filter(|it| it["name"].as_str().is_some_and(|name| name.contains('/'))).count()
}

#[test]
fn hosts_with_32_subnets_and_thousands_of_mounts_and_interfaces_run_a_gang_with_code() {
    let hosts =
        MultiHostCluster::start_with_settings(2, "offered_cpus = \"512\"\ncpus_bound = false\n");
    let mounts = hosts.home.path("mounts");
    std::fs::create_dir(&mounts).expect("a directory can be created");
    for host in hosts.host_numbers() {
        let agent = hosts.agent(host);
        let mut grow = Command::new("nsenter");
        grow.args(["--net", "--mount", "--pid", "--target", &agent.pid.to_string()]);
        grow.args(["sh", "-ec", GROW]).arg(&mounts).arg(hosts.host_machine(host).to_string());
        assert!(grow.status().expect("nsenter is installed").success());
        // The host restarts its agent, which scans the node again.
        agent.kill();
    }
    for host in hosts.host_numbers() {
        await_true("all subnets are reported", || subnet_count(&hosts, host) == 2 * SUBNET_COUNT);
    }
    let job_yaml = "code: .\nnodes: 2\nresources: {cpus: 512}\nlaunch: torch\n\
        launch_options: {interface: rail31}\ncommand: echo $MASTER_ADDR; test -e job.yaml";
    hosts.yard_run_command(job_yaml).run_ok().assert_stdout_has(&["10.78.31."]);
}

#[test]
#[ignore = "slow: trains the example a second time"]
fn the_quickstart_trains_its_model_on_a_host_with_16_subnets() {
    let network = crate::world::network::Network::new(1);
    network.add_subnets(1, 16);
    let home = crate::world::Home::new();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/quickstart");
    let [program, arguments @ ..] = network.exec_prefix(1);
    let mut quickstart = Command::new(program);
    quickstart.args(arguments).arg(script).env("YARD_BIN", crate::world::yard::program());
    quickstart.env("XDG_CONFIG_HOME", home.path("config")).env("XDG_DATA_HOME", home.path("data"));
    let output = quickstart.output().expect("ip is installed");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
