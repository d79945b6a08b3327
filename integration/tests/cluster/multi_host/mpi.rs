//! MPI over four machines, with real libraries and no `sshd` anywhere.

use super::hosts::{Hosts, USER};
use crate::world::await_true;
use crate::world::network::Network;
use crate::world::process::started_with;
use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Two ranks on each machine; those of both libraries wait for each other by asking all the time.
const JOB: &str = "nodes: 4\nranks_per_node: 2\nresources: {cpus: 0.2, memory: 512MiB}\n\
                   launch: mpi\nretry: {infra: 0}\ncommand: ";

/// Starts of a gang in a row, and those of `scripts/test --all`.
const STARTS: (usize, usize) = (3, 200);

/// What passes a number around a ring, built with one of the libraries.
pub(super) fn ring(hosts: &Hosts, library: &str) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../agent/tests/support/ring.c");
    let program = hosts.home.path(library);
    let built =
        Command::new(format!("mpicc.{library}")).arg(source).arg("-o").arg(&program).output();
    let is_built = built.as_ref().is_ok_and(|built| built.status.success());
    let packages = "mpich libmpich-dev openmpi-bin libopenmpi-dev";
    assert!(is_built, "{built:?}; as root: apt-get install {packages}");
    program
}

#[test]
fn ranks_of_both_libraries_find_each_other() {
    let hosts = Hosts::start(4);
    let is_long = std::env::var_os("YARD_ALL_MOMENTS").is_some();
    let starts = if is_long { STARTS.1 } else { STARTS.0 };
    for library in ["mpich", "openmpi"] {
        let job = format!("{JOB}{}", ring(&hosts, library).display());
        for start in 1..=starts {
            let ran = hosts.run(&job).ok();
            let mut lines: Vec<&str> = ran.out.lines().collect();
            lines.sort_unstable();
            let expected =
                (0..8).map(|rank| format!("[r{rank}] rank {rank} of 8: ring 36, all 36"));
            assert_eq!(lines, expected.collect::<Vec<_>>(), "{library}, start {start}: {ran}");
        }
    }
}

#[test]
fn ranks_avoid_docker0_and_need_no_dns_on_nodes_that_share_no_subnet() {
    let hosts = Hosts::start(2);
    for host in hosts.numbers() {
        let machine = hosts.machine(host);
        let at = hosts.network.namespace(machine);
        let address = Network::address(machine);
        for change in [
            format!("addr add {address}/32 dev eth0"),
            format!("addr del {address}/24 dev eth0"),
            format!("route replace {}/24 dev eth0", Network::address(0)),
            "link add docker0 up type bridge".into(),
            "addr add 172.17.0.1/16 dev docker0".into(),
        ] {
            let ran = Command::new("ip").args(["-n", &at]).args(change.split(' ')).status();
            assert!(ran.is_ok_and(|status| status.success()), "{change}");
        }
        hosts.agent(host).kill();
        await_true("the agent reports its new address", || {
            let shown = hosts.yard(&["node", "show", &format!("n{host}"), "-o", "json"]).ok().out;
            shown.contains(&format!("network.{address}/32"))
        });
    }
    let [open_mpi, mpich] = ["openmpi", "mpich"].map(|library| ring(&hosts, library));
    let name_server = unresponsive_name_server(&hosts);
    for (launch, command) in [
        ("mpi", open_mpi.display().to_string()),
        ("mpi", mpich.display().to_string()),
        ("custom", format!("getent hosts control; mpirun.openmpi {}", open_mpi.display())),
    ] {
        let resources = "resources: {cpus: 0.2, memory: 512MiB}";
        let job = format!("nodes: 2\n{resources}\nlaunch: {launch}\ncommand: {command}");
        let ran = hosts.run(&job).ok();
        assert!(ran.out.contains("rank 1 of 2: ring 3, all 3"), "{launch} {command}: {ran}");
    }
    assert_eq!(queried_names(&name_server), BTreeSet::from(["control".to_string()]));
}

#[test]
fn ranks_avoid_docker0_in_a_shared_subnet_and_a_wrong_interface_is_reported() {
    let hosts = Hosts::start(2);
    for host in hosts.numbers() {
        let at = hosts.network.namespace(hosts.machine(host));
        for change in ["link add docker0 up type bridge", "addr add 172.17.0.1/16 dev docker0"] {
            let ran = Command::new("ip").args(["-n", &at]).args(change.split(' ')).status();
            assert!(ran.is_ok_and(|status| status.success()), "{change}");
        }
    }
    let job = "nodes: 2\nresources: {cpus: 0.2, memory: 512MiB}";
    // MPICH may hang in `MPI_Finalize` under `mpiexec`, so this checks only its setting.
    let command = format!(
        "echo devices $UCX_NET_DEVICES; mpirun.openmpi --mca btl_tcp_if_exclude lo,docker0 {}",
        ring(&hosts, "openmpi").display()
    );
    let ran = hosts.run(&format!("{job}\nlaunch: custom\ncommand: {command}")).ok();
    assert!(ran.out.contains("devices eth0,lo"), "{ran}");
    assert!(ran.out.contains("rank 1 of 2: ring 3, all 3"), "{ran}");
    let shown = hosts.yard(&["show", "last"]).ok();
    assert!(shown.out.contains("/24 (eth0)"), "{shown}");

    let options = "launch: mpi\nlaunch_options: {interface: docker0}";
    let ran = hosts.run(&format!("{job}\n{options}\ncommand: hostname")).run();
    assert!(ran.err.contains("cannot use launch_options.interface docker0 on node n"), "{ran}");
}

/// Gives all hosts a name server that never responds.
fn unresponsive_name_server(hosts: &Hosts) -> UdpSocket {
    let address = Network::address(USER);
    let socket = UdpSocket::bind((address.as_str(), 53)).expect("the port is free");
    socket.set_nonblocking(true).expect("it is a socket");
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

/// The first label of each name that a name server has been asked for.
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
        hosts.run(&format!("{JOB}{} 5 kill", ring(&hosts, library).display())).exits(137);
        let why = hosts.yard(&["why", &job.to_string()]).ok();
        assert!(why.out.contains("first at rank 5"), "{library}: {why}");
        // Open MPI may leave the file of a rank that had no time to remove it.
        for host in (1..=4).filter(|_| library == "mpich") {
            let what = format!("nothing is left in the memory of n{host}");
            await_true(&what, || shared_memory(&hosts, host).is_empty());
        }
    }
}

/// What lies in the shared memory of a host, beside the files that make it one.
fn shared_memory(hosts: &Hosts, host: u8) -> Vec<std::ffi::OsString> {
    let directory = format!("/proc/{}/root/dev/shm", hosts.agent(host).pid);
    let files = std::fs::read_dir(directory).expect("it has some");
    let names = files.map(|file| file.expect("it can be listed").file_name());
    names.filter(|name| name != "boot" && name != "names").collect()
}

#[test]
fn ranks_have_the_time_of_the_job_to_stop() {
    let hosts = Hosts::start(2);
    let program = ring(&hosts, "openmpi");
    let job = format!(
        "nodes: 2\nresources: {{cpus: 0.2, memory: 512MiB}}\nlaunch: mpi\nstop: {{grace: 60s}}\n\
         command: trap 'sleep 2; echo saved; exit 0' TERM; {} && touch on-$YARD_RANK; \
         while true; do sleep 0.02; done\n",
        program.display()
    );
    let work = hosts.home.work();
    std::fs::write(work.join("job.yaml"), job).expect("a file can be written");
    let job = hosts.yard(&["submit", "job.yaml"]).ok().out.trim().to_string();
    await_true("both ranks run", || [0, 1].iter().all(|r| work.join(format!("on-{r}")).exists()));
    hosts.yard(&["cancel", &job]).ok();
    assert_ne!(hosts.yard(&["wait", &job]).run().code, 0);
    let out = hosts.yard(&["logs", &job]).ok().out;
    assert_eq!(out.matches("saved").count(), 2, "{out}");
}

#[test]
fn nothing_of_a_gang_is_left_once_it_is_cancelled() {
    let hosts = Hosts::start(4);
    for library in ["mpich", "openmpi"] {
        // The last rank never comes to the ring, so that all others wait.
        let program = ring(&hosts, library);
        let file = hosts.home.work().join("waits.yaml");
        let command = format!("{JOB}test $YARD_RANK = 7 && sleep 1000; {}", program.display());
        std::fs::write(&file, command).expect("a file can be written");
        let job = hosts.yard(&["submit", "waits.yaml"]).ok().out.trim().to_string();
        await_true("seven ranks wait", || started_with(&program).len() >= 7);
        hosts.yard(&["cancel", &job]).ok();
        await_true("no rank is left", || started_with(&program).is_empty());
        for daemon in ["orted", "prted", "hydra_pmi_proxy"] {
            await_true(&format!("no {daemon} is left"), || {
                // Parallel tests run such daemons too.
                let mut own = hosts.numbers().flat_map(|host| hosts.processes(host));
                own.all(|process| !process.words().contains(daemon))
            });
        }
    }
}

#[test]
fn a_machine_that_is_switched_off_ends_the_gang() {
    let mut hosts = Hosts::start_with_short_lease(4);
    let program = ring(&hosts, "mpich");
    let file = hosts.home.work().join("waits.yaml");
    let command = format!("{JOB}test $YARD_RANK = 7 && sleep 1000; {}", program.display());
    std::fs::write(&file, command).expect("a file can be written");
    let job = hosts.yard(&["submit", "waits.yaml"]).ok().out.trim().to_string();
    await_true("seven ranks wait", || started_with(&program).len() >= 7);
    hosts.switch_off(3);
    assert_ne!(hosts.yard(&["wait", &job]).run().code, 0);
    await_true("no rank is left on the others", || started_with(&program).is_empty());
}
