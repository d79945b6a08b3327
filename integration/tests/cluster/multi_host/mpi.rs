//! MPI on several hosts, with the real MPICH and Open MPI, and without `sshd`.

use super::hosts::{MultiHostCluster, USER_MACHINE};
use crate::world::await_true;
use crate::world::network::Network;
use crate::world::process::processes_mentioning_path;
use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A job file that ends with `command: `, to which a test appends the command. The job has only two
/// ranks per host, because the ranks of both MPI libraries busy-wait.
const JOB_WITHOUT_COMMAND: &str = "nodes: 4\nranks_per_node: 2\n\
    resources: {cpus: 0.2, memory: 512MiB}\n\
                   launch: mpi\nretry: {infra: 0}\ncommand: ";

/// How many times in a row a gang is started.
const GANG_START_COUNT: usize = 3;
/// Replaces [`GANG_START_COUNT`] in the slow test tier. `scripts/test --all` selects that tier by
/// setting the variable `YARD_ALL_MOMENTS`.
const SLOW_TIER_GANG_START_COUNT: usize = 200;

/// Builds `ring.c` with one of the MPI libraries, and returns the program's path. The program
/// computes 1 + 2 + ... + N over its N ranks twice: by passing the sum around a ring, and with an
/// all-reduce. Each rank prints both results, as `ring SUM, all SUM`.
pub(super) fn build_ring_program(hosts: &MultiHostCluster, library: &str) -> PathBuf {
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
fn ranks_connect_with_mpich_and_with_open_mpi() {
    let hosts = MultiHostCluster::start(4);
    let is_slow_tier = std::env::var_os("YARD_ALL_MOMENTS").is_some();
    let start_count = if is_slow_tier { SLOW_TIER_GANG_START_COUNT } else { GANG_START_COUNT };
    for library in ["mpich", "openmpi"] {
        let job_yaml =
            format!("{JOB_WITHOUT_COMMAND}{}", build_ring_program(&hosts, library).display());
        for start_number in 1..=start_count {
            let result = hosts.yard_run_command(&job_yaml).run_ok();
            let mut lines: Vec<&str> = result.stdout.lines().collect();
            lines.sort_unstable();
            let expected =
                (0..8).map(|rank| format!("[r{rank}] rank {rank} of 8: ring 36, all 36"));
            assert_eq!(
                lines,
                expected.collect::<Vec<_>>(),
                "{library}, start {start_number}: {result}"
            );
        }
    }
}

#[test]
fn ranks_avoid_docker0_and_need_no_dns_on_nodes_that_share_no_subnet() {
    let hosts = MultiHostCluster::start(2);
    for host in hosts.host_numbers() {
        let machine = hosts.host_machine(host);
        let namespace = hosts.network.namespace(machine);
        let address = Network::address(machine);
        // Narrow the host's address to a /32, so that no two hosts share a subnet. Add a `docker0`
        // bridge, which has the same address on every host.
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
        // The host's init process restarts the agent, which then detects the new addresses.
        hosts.agent(host).kill();
        await_true("the agent reports its new address", || {
            let node_json =
                hosts.yard(&["node", "show", &format!("n{host}"), "-o", "json"]).run_ok().stdout;
            node_json.contains(&format!("network.{address}/32"))
        });
    }
    let [open_mpi_ring, mpich_ring] =
        ["openmpi", "mpich"].map(|library| build_ring_program(&hosts, library));
    let name_server = start_unresponsive_name_server(&hosts);
    for (launch, command) in [
        ("mpi", open_mpi_ring.display().to_string()),
        ("mpi", mpich_ring.display().to_string()),
        // The lookup of the name `control` is a positive control: it proves that the name server
        // records queries.
        (
            "custom",
            format!("getent hosts control || true; mpirun.openmpi {}", open_mpi_ring.display()),
        ),
    ] {
        let resources = "resources: {cpus: 0.2, memory: 512MiB}";
        let job_yaml = format!("nodes: 2\n{resources}\nlaunch: {launch}\ncommand: {command}");
        let result = hosts.yard_run_command(&job_yaml).run_ok();
        assert!(
            result.stdout.contains("rank 1 of 2: ring 3, all 3"),
            "{launch} {command}: {result}"
        );
    }
    assert_eq!(drain_queried_names(&name_server), BTreeSet::from(["control".to_string()]));
}

#[test]
fn ranks_avoid_docker0_in_a_shared_subnet_and_a_wrong_interface_is_reported() {
    let hosts = MultiHostCluster::start(2);
    for host in hosts.host_numbers() {
        let namespace = hosts.network.namespace(hosts.host_machine(host));
        for ip_arguments in
            ["link add docker0 up type bridge", "addr add 172.17.0.1/16 dev docker0"]
        {
            let result =
                Command::new("ip").args(["-n", &namespace]).args(ip_arguments.split(' ')).status();
            assert!(result.is_ok_and(|status| status.success()), "{ip_arguments}");
        }
    }
    let common_fields = "nodes: 2\nresources: {cpus: 0.2, memory: 512MiB}";
    // MPICH may hang in `MPI_Finalize` under `mpiexec`, so only Open MPI runs here. For MPICH, the
    // test only checks the variable `UCX_NET_DEVICES`.
    let command = format!(
        "echo devices $UCX_NET_DEVICES; mpirun.openmpi --mca btl_tcp_if_exclude lo,docker0 {}",
        build_ring_program(&hosts, "openmpi").display()
    );
    let result = hosts
        .yard_run_command(&format!("{common_fields}\nlaunch: custom\ncommand: {command}"))
        .run_ok();
    assert!(result.stdout.contains("devices eth0,lo"), "{result}");
    assert!(result.stdout.contains("rank 1 of 2: ring 3, all 3"), "{result}");
    let job_details = hosts.yard(&["show", "last"]).run_ok();
    // The hosts' subnets are equally fast, so the gang uses the addresses of the agents.
    assert!(job_details.stdout.contains("network routed (eth0)"), "{job_details}");

    let options = "launch: mpi\nlaunch_options: {interface: docker0}";
    let result =
        hosts.yard_run_command(&format!("{common_fields}\n{options}\ncommand: hostname")).run();
    assert!(
        result.stderr.contains("cannot use launch_options.interface docker0 on node n"),
        "{result}"
    );
}

/// Gives all hosts a name server that never responds.
fn start_unresponsive_name_server(hosts: &MultiHostCluster) -> UdpSocket {
    let address = Network::address(USER_MACHINE);
    let socket = UdpSocket::bind((address.as_str(), 53)).expect("the port is free");
    socket.set_nonblocking(true).expect("a socket can be made nonblocking");
    for (name, text) in [
        ("resolv.conf", format!("nameserver {address}\noptions timeout:1 attempts:1\n")),
        ("nsswitch.conf", "passwd: files\ngroup: files\nhosts: files dns\n".into()),
    ] {
        let file = hosts.home.path(name);
        std::fs::write(&file, text).expect("a file can be written");
        hosts
            .host_numbers()
            .for_each(|host| hosts.replace_file(host, &format!("/etc/{name}"), &file));
    }
    socket
}

/// Returns the first label of each name in the DNS queries that `server` has received.
fn drain_queried_names(server: &UdpSocket) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut query = [0; 512];
    while server.recv(&mut query).is_ok() {
        // The 12-byte header is followed by the length of the first label, and then by that label.
        let label_len = usize::from(query[12]);
        names.insert(String::from_utf8_lossy(&query[13..][..label_len]).into_owned());
    }
    names
}

#[test]
fn killed_rank_ends_the_gang_and_yard_why_names_it() {
    let hosts = MultiHostCluster::start(4);
    for (job_id, library) in [(0, "mpich"), (1, "openmpi")] {
        // The arguments `5 kill` make rank 5 kill itself, so the exit code is 128 + SIGKILL.
        hosts
            .yard_run_command(&format!(
                "{JOB_WITHOUT_COMMAND}{} 5 kill",
                build_ring_program(&hosts, library).display()
            ))
            .run_expecting(137);
        let why = hosts.yard(&["why", &job_id.to_string()]).run_ok();
        assert!(why.stdout.contains("first at rank 5"), "{library}: {why}");
        // Open MPI may leave behind the shared-memory file of a killed rank, so check only MPICH.
        for host in (1..=4).filter(|_| library == "mpich") {
            let description = format!("the shared memory of n{host} is cleaned up");
            await_true(&description, || shared_memory_files(&hosts, host).is_empty());
        }
    }
}

/// Lists a host's `/dev/shm`, without the two files that the host's init script creates.
fn shared_memory_files(hosts: &MultiHostCluster, host: u8) -> Vec<std::ffi::OsString> {
    let directory = format!("/proc/{}/root/dev/shm", hosts.agent(host).pid);
    let files = std::fs::read_dir(directory).expect("the host has a /dev/shm");
    let names = files.map(|file| file.expect("/dev/shm can be listed").file_name());
    names.filter(|name| name != "boot" && name != "names").collect()
}

#[test]
fn cancelled_ranks_get_the_grace_period_of_the_job() {
    let hosts = MultiHostCluster::start(2);
    let program = build_ring_program(&hosts, "openmpi");
    let job_yaml = format!(
        "nodes: 2\nresources: {{cpus: 0.2, memory: 512MiB}}\nlaunch: mpi\nstop: {{grace: 60s}}\n\
         command: trap 'sleep 2; echo saved; exit 0' TERM; {}; touch on-$YARD_RANK; \
         while true; do sleep 0.02; done\n",
        program.display()
    );
    let workdir = hosts.home.work_dir();
    std::fs::write(workdir.join("job.yaml"), job_yaml).expect("a file can be written");
    let job = hosts.yard(&["submit", "job.yaml"]).run_ok().stdout.trim().to_string();
    await_true("both ranks run", || {
        [0, 1].iter().all(|rank| workdir.join(format!("on-{rank}")).exists())
    });
    hosts.yard(&["cancel", &job]).run_ok();
    assert_ne!(hosts.yard(&["wait", &job]).run().exit_code, 0);
    let stdout = hosts.yard(&["logs", &job]).run_ok().stdout;
    assert_eq!(stdout.matches("saved").count(), 2, "{stdout}");
}

#[test]
fn cancelling_a_gang_leaves_no_rank_or_mpi_daemon() {
    let hosts = MultiHostCluster::start(4);
    for library in ["mpich", "openmpi"] {
        // The last rank never joins the ring, so all others wait.
        let program = build_ring_program(&hosts, library);
        let job_file = hosts.home.work_dir().join("waits.yaml");
        let job_yaml = format!(
            "{JOB_WITHOUT_COMMAND}test $YARD_RANK = 7 && sleep 1000; {}",
            program.display()
        );
        std::fs::write(&job_file, job_yaml).expect("a file can be written");
        let job = hosts.yard(&["submit", "waits.yaml"]).run_ok().stdout.trim().to_string();
        await_true("seven ranks wait", || processes_mentioning_path(&program).len() >= 7);
        hosts.yard(&["cancel", &job]).run_ok();
        await_true("no rank is left", || processes_mentioning_path(&program).is_empty());
        for daemon in ["orted", "prted", "hydra_pmi_proxy"] {
            await_true(&format!("no {daemon} is left"), || {
                // Check only this test's hosts: parallel tests run such daemons too.
                let mut host_processes =
                    hosts.host_numbers().flat_map(|host| hosts.processes(host));
                host_processes.all(|process| !process.command_line().contains(daemon))
            });
        }
    }
}

#[test]
fn switching_off_a_host_ends_the_gang() {
    let mut hosts = MultiHostCluster::start_with_short_lease(4);
    let program = build_ring_program(&hosts, "mpich");
    let job_file = hosts.home.work_dir().join("waits.yaml");
    let job_yaml =
        format!("{JOB_WITHOUT_COMMAND}test $YARD_RANK = 7 && sleep 1000; {}", program.display());
    std::fs::write(&job_file, job_yaml).expect("a file can be written");
    let job = hosts.yard(&["submit", "waits.yaml"]).run_ok().stdout.trim().to_string();
    await_true("seven ranks wait", || processes_mentioning_path(&program).len() >= 7);
    hosts.switch_host_off(3);
    assert_ne!(hosts.yard(&["wait", &job]).run().exit_code, 0);
    await_true("no rank is left on the others", || processes_mentioning_path(&program).is_empty());
}
