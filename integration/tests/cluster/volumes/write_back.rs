//! Checkpoints on a write-back volume, which uploads a file only after the file is closed.

use crate::multi_host::hosts::{MultiHostCluster, USER_MACHINE};
use crate::world::await_true;
use crate::world::network::Network;
use std::fs;
use std::process::{Child, Command};

/// A mock of Google Cloud Storage, sufficient for rclone to mount an empty bucket and upload to it.
/// Its arguments are the address to listen on, and a directory. In that directory, it creates the
/// file `listening` once it is ready, and an empty file for each object that it receives.
const MOCK_SERVER_SCRIPT: &str = r#"
import http.server, json, pathlib, re, sys
received_dir = pathlib.Path(sys.argv[2])
class Store(http.server.BaseHTTPRequestHandler):
    def reply(self, code, value):
        self.send_response(code)
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())
    def do_GET(self):
        self.reply(404 if "/o/" in self.path else 200, {})
    def do_POST(self):
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size + 2)[:-2]
        self.rfile.readline()
        name = re.search(rb'"name":"([^"]*)"', body)[1].decode()
        (received_dir / name.rsplit("/")[-1]).touch()
        size = len(body.rsplit(b"\r\n--", 1)[0].rsplit(b"\r\n\r\n", 1)[1])
        self.reply(200, {"name": name, "size": str(size), "updated": "2024-01-01T00:00:00Z"})
    def log_message(self, *_): pass
server = http.server.ThreadingHTTPServer((sys.argv[1], 9024), Store)
(received_dir / "listening").touch()
server.serve_forever()
"#;

/// The mock server's process, which is killed when this is dropped.
struct MockServer(Child);

impl Drop for MockServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_checkpoint_is_published_only_after_the_volume_has_uploaded_it() {
    let cluster = MultiHostCluster::start(1);
    let address = Network::address(USER_MACHINE);
    let received_dir = cluster.home.path("received");
    fs::create_dir(&received_dir).expect("a directory can be created");
    let mut command = Command::new("python3");
    command.args(["-c", MOCK_SERVER_SCRIPT, &address]).arg(&received_dir);
    let _server = MockServer(command.spawn().expect("Python is installed"));
    await_true("the server listens", || received_dir.join("listening").exists());
    let endpoint = format!("endpoint=http://{address}:9024");
    cluster.yard(&["mount", "create", "bucket", "gcs", "runs", "-O", &endpoint]).run_ok();
    // After each of its first two `yard report` calls, the job lists the objects that the server
    // has received. The third call must fail, because its checkpoint file is still open. The open
    // file `/data/log` belongs to no checkpoint, so it must not block the first two calls.
    let job_yaml = format!(
        "resources: {{cpus: 0.1, memory: 64MiB}}
retry: none
mounts: [{{name: bucket, path: /data}}]
checkpoint: {{dir: /data/ck, mode: published}}
command: |
  cd $YARD_CHECKPOINT_DIR
  exec 3> /data/log; echo started >&3
  echo weights > s1; yard report --checkpoint s1 --step 1 --wait; ls {0} | grep ^s
  echo weights > s2; yard report --progress --wait; ls {0} | grep ^s2
  exec 4> s3; printf 'weights\\n' >&4; yard report --checkpoint s3 --step 3 --wait || echo $?
",
        received_dir.display()
    );
    let result = cluster.yard_run_command(&job_yaml).run_ok();
    assert_eq!(result.stdout, "s1\ns2\n1\n", "{result}");
    result.assert_stderr_has(&["s3 is still open"]);
}
