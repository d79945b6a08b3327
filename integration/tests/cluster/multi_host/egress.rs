//! A pool's network restrictions. The servers that jobs try to reach all run on `USER_MACHINE`, the
//! simulated machine on which the test itself and its `yard` commands run.

use super::frameworks::train_digits_on;
use super::hosts::{MultiHostCluster, USER_MACHINE};
use crate::exit_code;
use crate::images::{JobRunner, private_image_field};
use crate::world::image::{Image, run_tool};
use crate::world::network::Network;
use crate::world::registry::Registry;
use crate::world::{await_true, require_python_modules};
use std::net::{TcpListener, UdpSocket};

/// For each address in its arguments, prints whether it may send there by TCP and by UDP.
const PROBE_SCRIPT: &str = r#"
import socket, sys
def reaches(host, kind):
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind) as client:
        client.settimeout(30)
        try:
            client.connect((host, 9000))
            return client.send(b"x")
        except PermissionError:
            return 0
kinds = socket.SOCK_STREAM, socket.SOCK_DGRAM
print("reached", *("".join(str(reaches(host, kind)) for kind in kinds) for host in sys.argv[1:]))
"#;
/// The user's machine by IPv4, IPv4-mapped IPv6 and IPv6, and by a second IPv4 address. For each,
/// the probe prints two digits, for TCP and UDP: 1 if allowed, 0 if denied.
const PROBED_ADDRESSES: &str = "10.77.0.2 ::ffff:10.77.0.2 fd77::2 10.77.0.200";

/// On drop, removes the agents' cgroups, which outlive their namespaces.
struct CgroupCleanup {
    name_prefix: String,
}

impl Drop for CgroupCleanup {
    fn drop(&mut self) {
        let mut find = std::process::Command::new("find");
        let path = format!("*/{}-n*", self.name_prefix);
        let _ = find.args(["/sys/fs/cgroup", "-type", "d", "-path", &path, "-delete"]).output();
    }
}

#[test]
fn a_gang_trains_while_it_cannot_reach_a_denied_subnet() {
    require_python_modules(&["torch", "sklearn"]);
    let cgroup_cleanup =
        CgroupCleanup { name_prefix: format!("yard-egress-{}", std::process::id()) };
    let mut registry = Registry::new(&Network::address(USER_MACHINE));
    // `MultiHostCluster` replaces `NODE` by each node's name.
    let hosts = MultiHostCluster::start_with_settings(
        2,
        &format!("cgroup = \"{}-NODE\"\n{}", cgroup_cleanup.name_prefix, registry.trust_settings()),
    );
    registry.start();
    JobRunner(&hosts.home).store_credentials(&registry);
    // Give the user's machine the second address 10.77.0.200, outside the subnet that is denied
    // below.
    hosts.network.add_address(USER_MACHINE, 200);
    let namespace = hosts.network.namespace(USER_MACHINE);
    run_tool("ip", &["-n", &namespace, "addr", "add", "fd77::2/64", "dev", "eth0", "nodad"]);
    let server = TcpListener::bind("[::]:9000").unwrap();
    let _udp = UdpSocket::bind("[::]:9000").unwrap();
    std::thread::spawn(move || server.incoming().for_each(drop));
    let script = hosts.home.work_dir().join("probe.py");
    std::fs::write(&script, PROBE_SCRIPT).unwrap();
    // `setsid` shows that the restrictions also apply to a child process in its own session.
    let probe_command = format!("setsid -w python3 {} {PROBED_ADDRESSES}", script.display());
    let run_probe = || hosts.yard_run_command(&format!("command: {probe_command}")).run_ok().stdout;
    let set_pool =
        |flags: &[&str]| hosts.yard(&[&["pool", "set", "default"], flags].concat()).run_ok();
    assert_eq!(run_probe(), "reached 11 11 11 11\n");

    // The nodes and the registry are in the denied subnet.
    set_pool(&["--deny-networks", "10.77.0.0/25,fd77::/64"]);
    let command_field = format!(
        "command={probe_command} && /usr/bin/python3 train_torch.py --out $YARD_OUTPUT_MODEL"
    );
    let prepare_field = format!("prepare={probe_command} | grep '00 00 00 11'");
    let stdout = train_digits_on(
        &hosts,
        "job-torch.yaml",
        &["--ranks-per-node", "1", "--set", &command_field, "--set", &prepare_field],
    );
    assert_eq!(stdout.matches("reached 00 00 00 11").count(), 2, "{stdout}");

    let image_field = private_image_field(&registry.put_image("app:1", &Image::busybox()));
    let job_yaml = format!(
        "{image_field}\nnodes: 2\nshell: [/bin/sh, -c]\n\
         command: busybox nc 10.77.0.200 9000 && ! busybox nc 10.77.0.2 9000"
    );
    hosts.yard_run_command(&job_yaml).run_ok().assert_stderr_has(&["Operation not permitted"]);
    hosts
        .yard_run_command("command: ': >/dev/tcp/10.77.0.2/9000'")
        .run_expecting(1)
        .assert_stderr_has(&["if a connection failed"]);

    set_pool(&["--allow-networks", "10.77.0.2"])
        .assert_stderr_has(&["only their own nodes and 10.77.0.2/32"]);
    let job = hosts.yard(&["submit", "--", "sleep", "600"]).run_ok().stdout;
    await_true("the job runs", || {
        hosts.yard(&["ls", job.trim()]).run_ok().stdout.contains("Running")
    });
    assert_eq!(
        hosts.yard(&["exec", job.trim(), "--", "sh", "-c", &probe_command]).run_ok().stdout,
        "reached 11 11 00 00\n"
    );
    set_pool(&["--allow-networks", "", "--deny-networks", ""]);
    assert_eq!(run_probe(), "reached 11 11 11 11\n");
}

#[test]
fn a_node_that_cannot_enforce_the_restrictions_gets_no_jobs() {
    // Enforcement needs cgroups, which the agents of this test cluster have disabled by default.
    let hosts = MultiHostCluster::start(1);
    let deny_networks =
        |networks| hosts.yard(&["pool", "set", "default", "--deny-networks", networks]);
    deny_networks("10.1.2.3/16")
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["write 10.1.0.0/16"]);
    deny_networks("10.1.0.0/16").run_ok().assert_stderr_has(&["1 node", "no jobs"]);
    assert!(hosts.yard(&["node", "show", "n1"]).run_ok().stdout.contains("needs root, cgroup v2"));
    let job = hosts.yard(&["submit", "--", "true"]).run_ok().stdout;
    hosts.yard(&["wait", job.trim(), "--timeout", "1s"]).run_expecting(exit_code::TIMED_OUT);
    deny_networks("").run_ok();
    hosts.yard(&["wait", job.trim()]).run_ok();
}
