//! A pool's network restrictions. All servers are on the user's machine, in the test's own network.

use super::frameworks::train_digits_on;
use super::hosts::{Hosts, USER};
use crate::images::{Jobs, private};
use crate::world::image::{Image, tool};
use crate::world::network::Network;
use crate::world::registry::Registry;
use crate::world::{await_true, need_python};
use std::net::{TcpListener, UdpSocket};

/// Prints whether a child process in its own session can use TCP and UDP to each address.
const PROBE: &str = r#"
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
print("reached", *("".join(str(reaches(host, it)) for it in kinds) for host in sys.argv[1:]))
"#;
const ADDRESSES: &str = "10.77.0.2 ::ffff:10.77.0.2 fd77::2 10.77.0.200";

/// Removes the agents' cgroups, which outlive their namespaces.
struct Cgroups(String);

impl Drop for Cgroups {
    fn drop(&mut self) {
        let mut find = std::process::Command::new("find");
        let path = format!("*/{}-n*", self.0);
        let _ = find.args(["/sys/fs/cgroup", "-type", "d", "-path", &path, "-delete"]).output();
    }
}

#[test]
fn a_gang_trains_while_it_cannot_reach_a_denied_subnet() {
    need_python(&["torch", "sklearn"]);
    let cgroups = Cgroups(format!("yard-egress-{}", std::process::id()));
    let mut registry = Registry::at(&Network::address(USER));
    let hosts =
        Hosts::start_with(2, &format!("cgroup = \"{}-NODE\"\n{}", cgroups.0, registry.trust()));
    registry.start();
    Jobs(&hosts.home).log_in(&registry);
    hosts.network.also(USER, 200);
    for machine in [USER, hosts.machine(1), hosts.machine(2)] {
        let at = hosts.network.namespace(machine);
        let address = format!("fd77::{machine}/64");
        tool("ip", &["-n", &at, "addr", "add", &address, "dev", "eth0", "nodad"]);
    }
    let server = TcpListener::bind("[::]:9000").unwrap();
    let _udp = UdpSocket::bind("[::]:9000").unwrap();
    std::thread::spawn(move || server.incoming().for_each(drop));
    let script = hosts.home.work().join("probe.py");
    std::fs::write(&script, PROBE).unwrap();
    let probe = format!("setsid -w python3 {} {ADDRESSES}", script.display());
    let reached = || hosts.run(&format!("command: {probe}")).ok().out;
    let set = |flags: &[&str]| hosts.yard(&[&["pool", "set", "default"], flags].concat()).ok();
    assert_eq!(reached(), "reached 11 11 11 11\n");

    // The nodes and the registry are in the denied subnet.
    set(&["--deny-networks", "10.77.0.0/25,fd77::/64"]);
    let command =
        format!("command={probe} && /usr/bin/python3 train_torch.py --out $YARD_OUTPUT_MODEL");
    let prepare = format!("prepare={probe} | grep '00 00 00 11'");
    let out = train_digits_on(
        &hosts,
        "job-torch.yaml",
        &["--ranks-per-node", "1", "--set", &command, "--set", &prepare],
    );
    assert_eq!(out.matches("reached 00 00 00 11").count(), 2, "{out}");

    let image = private(&registry.put("app:1", &Image::busybox()));
    let job = format!(
        "{image}\nnodes: 2\nshell: [/bin/sh, -c]\n\
         command: busybox nc 10.77.0.200 9000 && ! busybox nc 10.77.0.2 9000"
    );
    hosts.run(&job).ok().says(&["Operation not permitted"]);
    hosts.run("command: ': >/dev/tcp/10.77.0.2/9000'").exits(1).says(&["if a connection failed"]);

    set(&["--allow-networks", "10.77.0.2"]).says(&["only their own nodes and 10.77.0.2/32"]);
    let job = hosts.yard(&["submit", "--", "sleep", "600"]).ok().out;
    await_true("the job runs", || hosts.yard(&["ls", job.trim()]).ok().out.contains("Running"));
    assert_eq!(
        hosts.yard(&["exec", job.trim(), "--", "sh", "-c", &probe]).ok().out,
        "reached 11 11 00 00\n"
    );
    set(&["--allow-networks", "", "--deny-networks", ""]);
    assert_eq!(reached(), "reached 11 11 11 11\n");
}

#[test]
fn a_node_that_cannot_enforce_the_restrictions_gets_no_jobs() {
    let hosts = Hosts::start(1);
    let set = |list| hosts.yard(&["pool", "set", "default", "--deny-networks", list]);
    set("10.1.2.3/16").exits(64).says(&["write 10.1.0.0/16"]);
    set("10.1.0.0/16").ok().says(&["1 node", "no jobs"]);
    assert!(hosts.yard(&["node", "show", "n1"]).ok().out.contains("needs root, cgroup v2"));
    let job = hosts.yard(&["submit", "--", "true"]).ok().out;
    hosts.yard(&["wait", job.trim(), "--timeout", "1s"]).exits(124);
    set("").ok();
    hosts.yard(&["wait", job.trim()]).ok();
}
