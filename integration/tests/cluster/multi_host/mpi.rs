//! MPI on several hosts, with the real MPICH and Open MPI, and without `sshd`.

use super::hosts::{Hosts, USER};
use crate::world::await_true;
use crate::world::network::Network;
use crate::world::process::started_with;
use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A job file without its command. It has only two ranks per host, because the ranks of both MPI
/// libraries busy-wait.
const JOB: &str = "nodes: 4\nranks_per_node: 2\nresources: {cpus: 0.2, memory: 512MiB}\n\
                   launch: mpi\nretry: {infra: 0}\ncommand: ";

/// How many times in a row a gang is started.
const GANG_STARTS: usize = 3;
/// Replaces [`GANG_STARTS`] in `scripts/test --all`, which sets `YARD_ALL_MOMENTS`.
const GANG_STARTS_SLOW_TIER: usize = 200;

/// Builds `ring.c`, which passes a number around a ring of ranks, with one of the MPI libraries.
/// Returns the program's path.
pub(super) fn ring(hosts: &Hosts, library: &str) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../agent/tests/support/ring.c");
    let program = hosts.home.path(library);
    let build =
        Command::new(format!("mpicc.{library}")).arg(source).arg("-o").arg(&program).output();
    let is_built = build.as_ref().is_ok_and(|output| output.status.success());
    let packages = "mpich libmpich-dev openmpi-bin libopenmpi-dev";
    assert!(is_built, "{build:?}; as root: apt-get install {packages}");
    program
}

#[test]
fn ranks_of_both_libraries_find_each_other() {
    let hosts = Hosts::start(4);
    let is_slow_tier = std::env::var_os("YARD_ALL_MOMENTS").is_some();
    let starts = if is_slow_tier { GANG_STARTS_SLOW_TIER } else { GANG_STARTS };
    for library in ["mpich", "openmpi"] {
        let job_yaml = format!("{JOB}{}", ring(&hosts, library).display());
        for start in 1..=starts {
            let result = hosts.run(&job_yaml).ok();
            let mut lines: Vec<&str> = result.out.lines().collect();
            lines.sort_unstable();
            let expected =
                (0..8).map(|rank| format!("[r{rank}] rank {rank} of 8: ring 36, all 36"));
            assert_eq!(lines, expected.collect::<Vec<_>>(), "{library}, start {start}: {result}");
        }
    }
}

#[test]
fn ranks_avoid_docker0_and_need_no_dns_on_nodes_that_share_no_subnet() {
    let hosts = Hosts::start(2);
    for host in hosts.numbers() {
        let machine = hosts.machine(host);
        let namespace = hosts.network.namespace(machine);
        let address = Network::address(machine);
        for ip_arguments in [
            format!("addr add {address}/32 dev eth0"),
            format!("addr del {address}/24 dev eth0"),
            format!("route replace {}/24 dev eth0", Network::address(0)),
            "link add docker0 up type bridge".into(),
            "addr add 172.17.0.1/16 dev docker0".into(),
        ] {
            let result =
                Command::new("ip").args(["-n", &namespace]).args(ip_arguments.split(' ')).status();
            assert!(result.is_ok_and(|status| status.success()), "{ip_arguments}");
        }
        hosts.agent(host).kill();
        await_true("the agent reports its new address", || {
            let node_json =
                hosts.yard(&["node", "show", &format!("n{host}"), "-o", "json"]).ok().out;
            node_json.contains(&format!("network.{address}/32"))
        });
    }
    let [open_mpi_ring, mpich_ring] = ["openmpi", "mpich"].map(|library| ring(&hosts, library));
    let name_server = unresponsive_name_server(&hosts);
    for (launch, command) in [
        ("mpi", open_mpi_ring.display().to_string()),
        ("mpi", mpich_ring.display().to_string()),
        // The lookup of `control` proves that the name server records queries.
        ("custom", format!("getent hosts control; mpirun.openmpi {}", open_mpi_ring.display())),
    ] {
        let resources = "resources: {cpus: 0.2, memory: 512MiB}";
        let job_yaml = format!("nodes: 2\n{resources}\nlaunch: {launch}\ncommand: {command}");
        let result = hosts.run(&job_yaml).ok();
        assert!(result.out.contains("rank 1 of 2: ring 3, all 3"), "{launch} {command}: {result}");
    }
    assert_eq!(queried_names(&name_server), BTreeSet::from(["control".to_string()]));
}

#[test]
fn ranks_avoid_docker0_in_a_shared_subnet_and_a_wrong_interface_is_reported() {
    let hosts = Hosts::start(2);
    for host in hosts.numbers() {
        let namespace = hosts.network.namespace(hosts.machine(host));
        for ip_arguments in
            ["link add docker0 up type bridge", "addr add 172.17.0.1/16 dev docker0"]
        {
            let result =
                Command::new("ip").args(["-n", &namespace]).args(ip_arguments.split(' ')).status();
            assert!(result.is_ok_and(|status| status.success()), "{ip_arguments}");
        }
    }
    let common_fields = "nodes: 2\nresources: {cpus: 0.2, memory: 512MiB}";
    // MPICH may hang in `MPI_Finalize` under `mpiexec`, so this checks only its setting.
    let command = format!(
        "echo devices $UCX_NET_DEVICES; mpirun.openmpi --mca btl_tcp_if_exclude lo,docker0 {}",
        ring(&hosts, "openmpi").display()
    );
    let result = hosts.run(&format!("{common_fields}\nlaunch: custom\ncommand: {command}")).ok();
    assert!(result.out.contains("devices eth0,lo"), "{result}");
    assert!(result.out.contains("rank 1 of 2: ring 3, all 3"), "{result}");
    let job_details = hosts.yard(&["show", "last"]).ok();
    assert!(job_details.out.contains("/24 (eth0)"), "{job_details}");

    let options = "launch: mpi\nlaunch_options: {interface: docker0}";
    let result = hosts.run(&format!("{common_fields}\n{options}\ncommand: hostname")).run();
    assert!(
        result.err.contains("cannot use launch_options.interface docker0 on node n"),
        "{result}"
    );
}

/// Gives all hosts a name server that never responds.
fn unresponsive_name_server(hosts: &Hosts) -> UdpSocket {
    let address = Network::address(USER);
    let socket = UdpSocket::bind((address.as_str(), 53)).expect("the port is free");
    socket.set_nonblocking(true).expect("a socket can be made nonblocking");
    for (name, text) in [
        ("resolv.conf", format!("nameserver {address}\noptions timeout:1 attempts:1\n")),
        ("nsswitch.conf", "passwd: files\ngroup: files\nhosts: files dns\n".into()),
    ] {
        let file = hosts.home.path(name);
        std::fs::write(&file, text).expect("a file can be written");
        hosts.numbers().for_each(|host| hosts.cover(host, &format!("/etc/{name}"), &file));
    }
    socket
}

/// Returns the first label of each name in the DNS queries that `server` has received.
fn queried_names(server: &UdpSocket) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut query = [0; 512];
    while server.recv(&mut query).is_ok() {
        // The header has 12 bytes, and a label starts with its length.
        names.insert(String::from_utf8_lossy(&query[13..][..usize::from(query[12])]).into_owned());
    }
    names
}

#[test]
fn a_rank_that_is_killed_ends_the_gang_and_is_named() {
    let hosts = Hosts::start(4);
    for (job, library) in [(0, "mpich"), (1, "openmpi")] {
        // Rank 5 is killed, so the exit code is 128 + SIGKILL.
        hosts.run(&format!("{JOB}{} 5 kill", ring(&hosts, library).display())).exits(137);
        let why = hosts.yard(&["why", &job.to_string()]).ok();
        assert!(why.out.contains("first at rank 5"), "{library}: {why}");
        // Open MPI may leave behind the shared-memory file of a killed rank, so check only MPICH.
        for host in (1..=4).filter(|_| library == "mpich") {
            let description = format!("the shared memory of n{host} is cleaned up");
            await_true(&description, || shared_memory(&hosts, host).is_empty());
        }
    }
}

/// Lists a host's `/dev/shm`, without the two files that the host's init script creates.
fn shared_memory(hosts: &Hosts, host: u8) -> Vec<std::ffi::OsString> {
    let directory = format!("/proc/{}/root/dev/shm", hosts.agent(host).pid);
    let files = std::fs::read_dir(directory).expect("the host has a /dev/shm");
    let names = files.map(|file| file.expect("/dev/shm can be listed").file_name());
    names.filter(|name| name != "boot" && name != "names").collect()
}

#[test]
fn ranks_have_the_time_of_the_job_to_stop() {
    let hosts = Hosts::start(2);
    let program = ring(&hosts, "openmpi");
    let job_yaml = format!(
        "nodes: 2\nresources: {{cpus: 0.2, memory: 512MiB}}\nlaunch: mpi\nstop: {{grace: 60s}}\n\
         command: trap 'sleep 2; echo saved; exit 0' TERM; {} && touch on-$YARD_RANK; \
         while true; do sleep 0.02; done\n",
        program.display()
    );
    let workdir = hosts.home.work();
    std::fs::write(workdir.join("job.yaml"), job_yaml).expect("a file can be written");
    let job = hosts.yard(&["submit", "job.yaml"]).ok().out.trim().to_string();
    await_true("both ranks run", || {
        [0, 1].iter().all(|rank| workdir.join(format!("on-{rank}")).exists())
    });
    hosts.yard(&["cancel", &job]).ok();
    assert_ne!(hosts.yard(&["wait", &job]).run().code, 0);
    let stdout = hosts.yard(&["logs", &job]).ok().out;
    assert_eq!(stdout.matches("saved").count(), 2, "{stdout}");
}

#[test]
fn nothing_of_a_gang_is_left_once_it_is_cancelled() {
    let hosts = Hosts::start(4);
    for library in ["mpich", "openmpi"] {
        // The last rank never joins the ring, so all others wait.
        let program = ring(&hosts, library);
        let job_file = hosts.home.work().join("waits.yaml");
        let job_yaml = format!("{JOB}test $YARD_RANK = 7 && sleep 1000; {}", program.display());
        std::fs::write(&job_file, job_yaml).expect("a file can be written");
        let job = hosts.yard(&["submit", "waits.yaml"]).ok().out.trim().to_string();
        await_true("seven ranks wait", || started_with(&program).len() >= 7);
        hosts.yard(&["cancel", &job]).ok();
        await_true("no rank is left", || started_with(&program).is_empty());
        for daemon in ["orted", "prted", "hydra_pmi_proxy"] {
            await_true(&format!("no {daemon} is left"), || {
                // Check only this test's hosts: parallel tests run such daemons too.
                let mut host_processes = hosts.numbers().flat_map(|host| hosts.processes(host));
                host_processes.all(|process| !process.words().contains(daemon))
            });
        }
    }
}

#[test]
fn a_machine_that_is_switched_off_ends_the_gang() {
    let mut hosts = Hosts::start_with_short_lease(4);
    let program = ring(&hosts, "mpich");
    let job_file = hosts.home.work().join("waits.yaml");
    let job_yaml = format!("{JOB}test $YARD_RANK = 7 && sleep 1000; {}", program.display());
    std::fs::write(&job_file, job_yaml).expect("a file can be written");
    let job = hosts.yard(&["submit", "waits.yaml"]).ok().out.trim().to_string();
    await_true("seven ranks wait", || started_with(&program).len() >= 7);
    hosts.switch_off(3);
    assert_ne!(hosts.yard(&["wait", &job]).run().code, 0);
    await_true("no rank is left on the others", || started_with(&program).is_empty());
}
