//! GlusterFS volumes, against a real server that `scripts/test --all` installs.

use super::{
    await_volume_cleanup, files_written_by_rank, run_job_with_failing_mount, run_workload,
};
use crate::multi_host::hosts::{MultiHostCluster, USER_MACHINE};
use crate::world::await_true;
use crate::world::image::run_tool;
use crate::world::network::Network;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// Runs as PID 1 of the server's namespaces, with Gluster's state on tmpfs. It creates a volume of
/// one brick (a storage directory), and fills it through a mount. It then creates the file
/// `$brick.ready`.
const SERVER_SCRIPT: &str = r#"
brick="$1" address="$2"
set -e
for dir in /var/lib/glusterd /var/log/glusterfs /run; do
  mkdir -p "$dir"
  mount -t tmpfs tmpfs "$dir"
done
mkdir -p /run/gluster /run/mnt
glusterd --no-daemon --log-file=/dev/null &
until gluster --mode=script volume list; do sleep 0.1; done
gluster --mode=script volume create sets "$address:$brick" force
gluster --mode=script volume start sets
mount -t glusterfs "$address:/sets" /run/mnt
chmod 1777 /run/mnt
mkdir /run/mnt/in
printf 'to be read' >/run/mnt/in/words
umount /run/mnt
touch "$brick.ready"
wait
"#;

/// A Gluster server with one volume named `sets`. It runs on [`USER_MACHINE`], the simulated
/// machine of the test itself.
struct GlusterServer {
    process: Child,
    brick: PathBuf,
}

impl GlusterServer {
    fn start(hosts: &MultiHostCluster) -> GlusterServer {
        let brick = hosts.home.path("brick");
        let mut command = Command::new("unshare");
        command.args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        command
            .args(["bash", "-c", SERVER_SCRIPT, "serve"])
            .arg(&brick)
            .arg(Network::address(USER_MACHINE));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let process = command.spawn().expect("unshare is installed");
        let server = GlusterServer { process, brick };
        let ready_file = server.brick.with_extension("ready");
        await_true("the Gluster server has its volume", || ready_file.exists());
        server
    }
}

impl Drop for GlusterServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
#[ignore = "slow: needs GlusterFS"]
fn two_nodes_read_and_write_a_gluster_volume() {
    run_tool("glusterd", &["--version"]);
    let hosts = MultiHostCluster::start(2);
    let server = GlusterServer::start(&hosts);
    let create_volume = |name: &str, path: &str| {
        let source = format!("{}:/{path}", Network::address(USER_MACHINE));
        hosts.yard(&["mount", "create", name, "glusterfs", &source]).run_ok();
    };
    create_volume("data", "sets");
    run_workload(&hosts);
    for (name, expected) in (0..2).flat_map(files_written_by_rank) {
        let actual = fs::read_to_string(server.brick.join(&name)).expect("the rank wrote the file");
        assert!(actual == expected, "{name} has {} bytes", actual.len());
    }
    // A volume or directory that does not exist is a configuration error, which is reported as
    // `PrepareFailed(Setup)`.
    create_volume("gone", "none");
    assert!(
        run_job_with_failing_mount(&hosts, "gone", "Setup")
            .contains("the server has no such volume")
    );
    create_volume("below", "sets/none");
    assert!(
        run_job_with_failing_mount(&hosts, "below", "Setup")
            .contains("the volume has no such directory")
    );
    // An unreachable server is reported as `PrepareFailed(Mount)`.
    drop(server);
    assert!(
        run_job_with_failing_mount(&hosts, "data", "Mount").contains("no Gluster server responds")
    );
    await_volume_cleanup(&hosts, 2, &["glusterfs"]);
}
