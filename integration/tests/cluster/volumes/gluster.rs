//! GlusterFS volumes, against a real server that `scripts/test --all` installs.

use super::{left, nothing_is_left, refused, work};
use crate::multi_host::hosts::{Hosts, USER};
use crate::world::await_true;
use crate::world::image::tool;
use crate::world::network::Network;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// Runs as PID 1 of the server's namespaces, with Gluster's state on tmpfs. It creates a volume of
/// one brick, fills it through a mount, and then creates the file `BRICK.serves`.
const SERVE: &str = r#"
brick="$1" address="$2"
set -e
for at in /var/lib/glusterd /var/log/glusterfs /run; do
  mkdir -p "$at"
  mount -t tmpfs tmpfs "$at"
done
mkdir -p /run/gluster /run/at
glusterd --no-daemon --log-file=/dev/null &
until gluster --mode=script volume list; do sleep 0.1; done
gluster --mode=script volume create sets "$address:$brick" force
gluster --mode=script volume start sets
mount -t glusterfs "$address:/sets" /run/at
chmod 1777 /run/at
mkdir /run/at/in
printf 'to be read' >/run/at/in/words
umount /run/at
touch "$brick.serves"
wait
"#;

/// A Gluster server on the user's machine, with the volume `sets`.
struct Server {
    process: Child,
    brick: PathBuf,
}

impl Server {
    fn start(hosts: &Hosts) -> Server {
        let brick = hosts.home.path("brick");
        let mut command = Command::new("unshare");
        command.args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        command.args(["bash", "-c", SERVE, "serve"]).arg(&brick).arg(Network::address(USER));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let process = command.spawn().expect("unshare is installed");
        let server = Server { process, brick };
        let ready_file = server.brick.with_extension("serves");
        await_true("the Gluster server has its volume", || ready_file.exists());
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
#[ignore = "slow: needs GlusterFS"]
fn a_gluster_volume_is_read_and_written_by_two_machines() {
    tool("glusterd", &["--version"]);
    let hosts = Hosts::start(2);
    let server = Server::start(&hosts);
    let create_volume = |name: &str, path: &str| {
        let source = format!("{}:/{path}", Network::address(USER));
        hosts.yard(&["mount", "create", name, "glusterfs", &source]).ok();
    };
    create_volume("data", "sets");
    work(&hosts);
    for (name, expected) in (0..2).flat_map(left) {
        let actual = fs::read_to_string(server.brick.join(&name)).expect("the rank wrote the file");
        assert!(actual == expected, "{name} has {} bytes", actual.len());
    }
    create_volume("gone", "none");
    assert!(refused(&hosts, "gone", "Setup").contains("the server has no such volume"));
    create_volume("below", "sets/none");
    assert!(refused(&hosts, "below", "Setup").contains("the volume has no such directory"));
    drop(server);
    assert!(refused(&hosts, "data", "Mount").contains("no Gluster server responds"));
    nothing_is_left(&hosts, 2, &["glusterfs"]);
}
