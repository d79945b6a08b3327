//! Tests a file server. The kernel on which the tests run may be unable to mount NFS, so this test
//! reads the served files with `libnfs`. Real mounts are tested in the virtual machine.

use super::hosts::{MultiHostCluster, USER_MACHINE};
use crate::exit_code;
use crate::world::await_true;
use std::fs;
use std::process::Command;

/// The NFS export name of a cluster's first volume, if that volume is called `data`.
const NFS_EXPORT_NAME: &str = "data.0";

/// Runs a `libnfs` tool against the file server, on the simulated machine with this number. Returns
/// the tool's stdout, or `None` if it fails. An argument `nfs:PATH` is expanded to the URL of that
/// path.
fn run_nfs_tool(hosts: &MultiHostCluster, machine_number: u8, args: &[&str]) -> Option<String> {
    let address = crate::world::network::Network::address(hosts.host_machine(1));
    let expand_url = |arg: &&str| match arg.strip_prefix("nfs:") {
        Some(path) => format!("nfs://{address}/{NFS_EXPORT_NAME}/{path}?version=4&nfsport=7102"),
        None => arg.to_string(),
    };
    let wrapper = hosts.network.exec_prefix(machine_number);
    let args = args.iter().map(expand_url);
    let result =
        Command::new(&wrapper[0]).args(&wrapper[1..]).args(["timeout", "20"]).args(args).output();
    let result = result.expect("libnfs-utils is installed");
    result.status.success().then(|| String::from_utf8_lossy(&result.stdout).into_owned())
}

#[test]
fn file_server_serves_only_the_nodes_of_the_cluster() {
    let hosts = MultiHostCluster::start(2);
    let directory = hosts.home.path("n1/data");
    let path = directory.display().to_string();
    let create_file_server = |path: &str| {
        let args = ["fileserver", "create", "data", "--node", "n1", "--path", path];
        hosts.yard(&args)
    };
    create_file_server("/etc")
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["/etc belongs to the system"]);
    create_file_server(&path)
        .run_ok()
        .assert_stderr_has(&["n1 serves", "mounts: [{name: data, path: /data}]"]);
    let n2_machine = hosts.host_machine(2);
    fs::write(hosts.home.work_dir().join("words"), "to be read").expect("a file can be written");
    hosts.yard(&["files", "put", "words", "mount:data/words"]).run_ok();
    assert_eq!(
        run_nfs_tool(&hosts, n2_machine, &["nfs-cat", "nfs:words"]).as_deref(),
        Some("to be read")
    );
    assert_eq!(
        run_nfs_tool(&hosts, USER_MACHINE, &["nfs-cat", "nfs:words"]),
        None,
        "only nodes may read"
    );

    // A job on the file server's own node uses the directory directly, without NFS. It writes the
    // file `out`, and then blocks until the test writes to the FIFO `exit_fifo`.
    let job_yaml = "resources: {cpus: 0.1, memory: 64MiB}\nplace: {exclude_nodes: [n2]}\n\
                    mounts: [{name: data, path: /mnt/data}]\n\
                    workdir: /mnt/data\n\
                    command: cat words; echo result > out; read x < exit_fifo\n";
    fs::write(hosts.home.work_dir().join("job.yaml"), job_yaml).expect("a file can be written");
    let mkfifo_status = Command::new("mkfifo")
        .arg(directory.join("exit_fifo"))
        .status()
        .expect("mkfifo is installed");
    assert!(mkfifo_status.success());
    let job = hosts.yard(&["submit", "job.yaml"]).run_ok().stdout.trim().to_string();
    await_true("the job has written", || directory.join("out").exists());
    // The file server must keep serving when its agent is killed. The host restarts the agent.
    hosts.agent(1).kill();
    assert_eq!(
        run_nfs_tool(&hosts, n2_machine, &["nfs-cat", "nfs:out"]).as_deref(),
        Some("result\n")
    );
    let rejection = hosts.yard(&["fileserver", "rm", "data"]).run_expecting(exit_code::REJECTED);
    rejection.assert_stderr_has(&[&format!("still in use by job {job}")]);
    let server_list = hosts.yard(&["fileserver", "ls"]).run_ok().stdout;
    assert!(server_list.contains(&job), "{server_list}");
    fs::write(directory.join("exit_fifo"), "now\n").expect("the job reads the FIFO");
    hosts.yard(&["wait", &job]).run_ok();

    await_true("the agent is back", || hosts.is_up(1));
    hosts.yard(&["node", "drain", "n1"]).run_ok().assert_stderr_has(&["keeps serving data"]);
    hosts
        .yard(&["node", "rm", "n1"])
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["n1 serves the volume data"]);
    hosts
        .yard(&["fileserver", "rm", "data"])
        .run_ok()
        .assert_stderr_has(&["its files remain on n1, in", &path]);
    await_true("the server has stopped", || {
        run_nfs_tool(&hosts, n2_machine, &["nfs-ls", "nfs:"]).is_none()
    });
    assert_eq!(fs::read_to_string(directory.join("out")).expect("files stay"), "result\n");
}
