//! Contexts that reach their cluster through `ssh`, with real SSH servers on loopback.
//!
//! `yard` runs in an empty network namespace, which only its `ssh` leaves. So a command that
//! bypasses the tunnel fails. The suffix `_as_root` of each test means that this setup needs root.
//!
//! A *master* is the background `ssh` process whose connection later commands share
//! (`ControlMaster`).

use crate::exit_code::{DENIED, NOT_FOUND, UNREACHABLE, USAGE};
use crate::user::invite;
use crate::world::process::{Process, processes_mentioning_path};
use crate::world::ssh_server::SshServer;
use crate::world::yard::YardCommand;
use crate::world::{Cluster, Port, await_some, await_true, create_private_dir};
use serde_json::json;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use yard_runtime::identity::{Authority, CERTIFICATE_LIFETIME_MS, Identity, KeyWithCsr};

/// A machine that reaches the cluster only through SSH. Its user is the administrator `ann`.
struct Laptop<'a> {
    cluster: &'a Cluster,
    directory: PathBuf,
}

impl Laptop<'_> {
    fn new<'a>(cluster: &'a Cluster, ssh_config: &str) -> Laptop<'a> {
        let directory = cluster.home.path("laptop");
        create_private_dir(&directory);
        let write = |name: &str, text: &str| {
            fs::write(directory.join(name), text).expect("the disk has space")
        };
        write("ssh_config", &format!("{ssh_config}Host *\nIdentityAgent none\n"));
        let script = format!(
            "#!/bin/sh\nexec nsenter --net=/proc/{}/ns/net /usr/bin/ssh \"$@\"\n",
            std::process::id()
        );
        write("ssh", &script);
        fs::set_permissions(directory.join("ssh"), fs::Permissions::from_mode(0o755))
            .expect("the file exists");
        cluster.yard(&["user", "add", "ann", "--role", "admin"]).run_ok();
        Laptop { cluster, directory }
    }

    /// Gives a command the laptop's configuration, but leaves it in the test's network namespace.
    fn configure(&self, command: YardCommand) -> YardCommand {
        let search_path = format!("{}:/usr/bin:/bin", self.directory.display());
        command
            .env("PATH", Path::new(&search_path))
            .env("XDG_CONFIG_HOME", &self.directory)
            .env("XDG_RUNTIME_DIR", &self.directory)
    }

    fn yard(&self, args: &[&str]) -> YardCommand {
        self.configure(self.cluster.yard(args)).wrapped_in(&["unshare", "--net"])
    }

    /// Builds the login command, with two deliberate complications. It connects to `localhost`, so
    /// the client learns the coordinator's own address only later. It also names the SSH
    /// configuration by a relative path, although later commands run in another directory.
    fn login(&self, token: &str, flags: &[&str]) -> YardCommand {
        let address = format!("localhost:{}", self.cluster.port.number);
        let args = ["login", &address, "-", "--name", "lab", "--ssh-arg=-Fssh_config"];
        self.yard(&[&args[..], flags].concat()).current_dir(&self.directory).input(token)
    }

    fn ssh_processes(&self) -> Vec<Process> {
        processes_mentioning_path(&self.directory)
    }

    /// Waits until only one master remains, and returns it.
    fn await_only_master(&self) -> Process {
        await_some("only the master remains", || match self.ssh_processes()[..] {
            [master] if master.command_line().contains("[mux]") => Some(master),
            _ => None,
        })
    }
}

#[test]
fn commands_streams_and_the_sdk_use_the_tunnel_as_root() {
    let cluster = Cluster::start(1);
    let server = SshServer::start_in(&cluster.home, "head", /* settings */ "");
    let laptop = Laptop::new(&cluster, &server.client_config("head"));
    laptop.login(&invite(&cluster, "ann"), &["--ssh", "head"]).run_ok();
    let cluster_id = cluster.json(&["cluster", "status"])["cluster_id"].clone();
    let context = laptop.yard(&["config", "contexts", "-o", "json"]).run_ok().json();
    assert_eq!(context["items"][0]["ssh"], json!(["head"]), "{context}");
    assert_eq!(context["items"][0]["cluster_id"], cluster_id, "{context}");
    laptop.yard(&["config", "contexts"]).run_ok().assert_stdout_has(&["SSH", "head"]);

    // `run_ok` waits until the command's stdout and stderr are closed. So this also checks that the
    // master, which keeps running, has not inherited them.
    laptop.yard(&["ls"]).run_ok();
    let master = laptop.await_only_master();
    laptop.yard(&["portal", "token"]).run_ok();
    let doctor = laptop.yard(&["doctor"]).run();
    assert!(!doctor.stderr.contains("did not run"), "{doctor}");
    fs::write(cluster.home.work_dir().join("train.py"), TRAINING_SCRIPT).unwrap();
    let example = Path::new(env!("CARGO_BIN_EXE_yard-sdk-example"));
    let example = laptop.configure(cluster.home.yard_with_program::<&str>(example, &[]));
    example.wrapped_in(&["unshare", "--net"]).run_ok().assert_stdout_has(&["trained"]);
    assert_eq!(fs::read_to_string(cluster.home.work_dir().join("model/weights")).unwrap(), "42");
    check_exec_and_forward(&laptop);
    check_certificate_renewal(&laptop);
    assert_eq!(laptop.await_only_master().pid, master.pid, "all commands share one login");

    // A killed master leaves its socket behind.
    master.kill();
    master.await_exit();
    laptop.yard(&["ls"]).run_ok();

    laptop.yard(&["config", "rm", "lab"]).run_ok();
    await_true("no ssh remains", || laptop.ssh_processes().is_empty());
    assert!(!laptop.directory.join("yard/contexts/lab").exists());
    laptop.yard(&["config", "rm", "lab"]).run_expecting(NOT_FOUND);
}

const TRAINING_SCRIPT: &str = "import os, pathlib\n\
    pathlib.Path(os.environ['YARD_OUTPUT_MODEL'], 'weights').write_text('42')\n\
    print('trained')\n";

fn check_exec_and_forward(laptop: &Laptop<'_>) {
    let port_file = laptop.cluster.home.path("port");
    let command =
        ["--", env!("CARGO_BIN_EXE_yard-echo"), port_file.to_str().expect("the path is UTF-8")];
    let job = laptop.cluster.submit(&command).to_string();
    let job_port: u16 =
        await_some("the server listens", || fs::read_to_string(&port_file).ok()?.parse().ok());
    let result = laptop.yard(&["exec", &job, "--", "cat"]).input("through ssh").run_ok();
    assert_eq!(result.stdout, "through ssh");

    let local_port = Port::reserve();
    let ports = format!("{}:{job_port}", local_port.number);
    // This command runs in the test's network namespace, so that the test can reach the local port.
    // Dropping `_forward` kills the command, and its `ssh` must then exit too.
    let _forward = laptop.configure(laptop.cluster.yard(&["forward", &job, &ports])).spawn();
    let mut stream =
        await_some("the port is open", || TcpStream::connect(local_port.address()).ok());
    stream.write_all(b"ping").expect("the request can be sent");
    stream.shutdown(std::net::Shutdown::Write).expect("the connection is open");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("the response can be read");
    assert_eq!(response, "ping");
    assert_eq!(laptop.ssh_processes().len(), 2, "the master, and the `ssh` of `yard forward`");
}

/// Replaces the laptop's certificate with one that is due for renewal, and runs a command.
fn check_certificate_renewal(laptop: &Laptop<'_>) {
    let directory = laptop.directory.join("yard/contexts/lab");
    let certificate =
        || Identity::load(&directory).expect("ann has logged in").certificate_info().clone();
    let authority = Authority::load(&laptop.cluster.dev_path("coordinator/authority"))
        .expect("the CA keys exist");
    let now_wall_ms = yard_sdk::now_wall_ms();
    let issued_wall_ms = now_wall_ms - CERTIFICATE_LIFETIME_MS / 10 * 9;
    let key = KeyWithCsr::new().expect("a key can be generated");
    let principal = certificate().principal;
    let issued = authority
        .issue(key.der(), principal, &[], issued_wall_ms, CERTIFICATE_LIFETIME_MS)
        .expect("the request is valid");
    let identity = key.into_identity(&issued.certificate, authority.trust().clone());
    identity.expect("the key matches").save(&directory).expect("the disk has space");
    let no_jitter = 0;
    assert!(certificate().should_request_renewal(now_wall_ms, no_jitter));
    let result = laptop.yard(&["ls"]).run_ok();
    assert!(!certificate().should_request_renewal(now_wall_ms, no_jitter), "{result}");
}

#[test]
fn a_fallback_behind_a_jump_host_replaces_a_lost_host_as_root() {
    let cluster = Cluster::start(1);
    let first = SshServer::start_in(&cluster.home, "first", /* settings */ "");
    let second = SshServer::start_in(&cluster.home, "second", /* settings */ "");
    let config = first.client_config("first") + &second.client_config("second jump");
    let laptop = Laptop::new(&cluster, &config);
    let flags = ["--ssh", "first", "--ssh", "ssh://root@second", "--ssh-arg=-J", "--ssh-arg=jump"];
    laptop.login(&invite(&cluster, "ann"), &flags).run_ok();
    laptop.yard(&["ls"]).run_ok();
    // `-J` applies only to the second host. If the first used it too, there would be a second
    // process.
    laptop.await_only_master();

    drop(first);
    laptop.yard(&["ls"]).run_ok();
    let jump_process = await_some("ssh uses the jump host", || {
        laptop.ssh_processes().into_iter().find(|ssh| ssh.command_line().trim().ends_with("jump"))
    });
    // All commands share this process, so Ctrl-C in the command that started it must not kill it.
    let status = fs::read_to_string(format!("/proc/{}/status", jump_process.pid)).unwrap();
    let ignored_signals = status.lines().find_map(|line| line.strip_prefix("SigIgn:\t")).unwrap();
    let ignored_mask = u64::from_str_radix(ignored_signals, 16).unwrap();
    let sigint_bit = 0b10;
    assert_ne!(ignored_mask & sigint_bit, 0, "SIGINT is ignored");

    // Logging in without `--ssh` removes the tunnel.
    let login = ["login", &cluster.port.address(), "-", "--name", "lab"];
    laptop.configure(cluster.yard(&login)).input(&invite(&cluster, "ann")).run_ok();
    drop(second);
    laptop.configure(cluster.yard(&["ls"])).run_ok();
}

#[test]
fn a_failed_login_shows_the_error_of_ssh_as_root() {
    let cluster = Cluster::start(1);
    let strict = SshServer::start_in(&cluster.home, "strict", "AllowTcpForwarding no");
    let head = SshServer::start_in(&cluster.home, "head", /* settings */ "");
    let laptop =
        Laptop::new(&cluster, &(strict.client_config("strict") + &head.client_config("head")));
    let token = invite(&cluster, "ann");
    let flags = ["--ssh", "strict", "--ssh", "head", "--ssh-arg=-oPubkeyAuthentication=no"];
    laptop
        .login(&token, &[&flags[..], &["--ssh-arg=-oBatchMode=yes"]].concat())
        .run_expecting(UNREACHABLE)
        .assert_stderr_has(&[
            "ssh strict: ",
            "administratively prohibited",
            "AllowTcpForwarding yes",
            "ssh head: ",
            "Permission denied",
        ]);
    laptop.login(&token, &["--ssh=-v"]).run_expecting(USAGE).assert_stderr_has(&["destination"]);
    laptop
        .login(&token, &["--ssh", "head", "--ssh-arg=-oNoSuchOption=1"])
        .run_expecting(UNREACHABLE)
        .assert_stderr_has(&["Bad configuration option"]);

    // TLS verifies the coordinator through the tunnel too, so the client does not send it a token
    // that another cluster issued.
    let other_cluster = Cluster::start(1);
    other_cluster.yard(&["user", "add", "ann"]).run_ok();
    laptop
        .login(&invite(&other_cluster, "ann"), &["--ssh", "head"])
        .run_expecting(DENIED)
        .assert_stderr_has(&["not the cluster that issued the token"]);
    await_true("no ssh remains", || laptop.ssh_processes().is_empty());

    laptop.login(&token, &["--ssh", "strict", "--ssh", "head"]).run_ok();
    laptop.yard(&["ls"]).run_ok();
}

#[test]
#[ignore = "slow: waits for the timeouts of ssh and of the client"]
fn a_hung_host_is_skipped_and_a_refused_login_is_not_repeated_as_root() {
    let cluster = Cluster::start(1);
    let first = SshServer::start_in(&cluster.home, "first", /* settings */ "");
    let second = SshServer::start_in(&cluster.home, "second", /* settings */ "");
    let laptop =
        Laptop::new(&cluster, &(first.client_config("first") + &second.client_config("second")));
    let flags = ["--ssh-arg=-oBatchMode=yes", "--ssh", "first", "--ssh", "second"];
    laptop.login(&invite(&cluster, "ann"), &flags).run_ok();
    laptop.yard(&["ls"]).run_ok();
    first.freeze();
    laptop.yard(&["ls"]).run_ok();

    drop(first);
    laptop.await_only_master().terminate();
    await_true("no ssh remains", || laptop.ssh_processes().is_empty());
    // Make the second host refuse the user's key, and log each run of `ssh`.
    fs::write(cluster.home.path("second/user.pub"), "").unwrap();
    let script_path = laptop.directory.join("ssh");
    let log_path = cluster.home.path("ssh.log");
    let logging_line = format!("echo \"$*\" >> {}\nexec ", log_path.display());
    let script = fs::read_to_string(&script_path).unwrap().replace("exec ", &logging_line);
    fs::write(script_path, script).unwrap();
    laptop.yard(&["ls"]).run_expecting(UNREACHABLE).assert_stderr_has(&[
        &cluster.port.address(),
        "Connection refused",
        "Permission denied",
    ]);
    let log = fs::read_to_string(log_path).unwrap();
    let logins = log.lines().filter(|line| line.contains(" -W ") && line.ends_with("second"));
    assert_eq!(logins.count(), 1, "{log}");
}

#[test]
fn the_users_own_connection_sharing_is_kept_as_root() {
    let cluster = Cluster::start(1);
    let server = SshServer::start_in(&cluster.home, "head", /* settings */ "");
    let socket = cluster.home.path("laptop/own");
    let sharing =
        format!("ControlMaster auto\nControlPersist 60\nControlPath {}\n", socket.display());
    let laptop = Laptop::new(&cluster, &(server.client_config("head") + &sharing));
    laptop.login(&invite(&cluster, "ann"), &["--ssh", "head"]).run_ok();
    laptop.yard(&["ls"]).run_ok();
    assert!(laptop.await_only_master().command_line().contains("laptop/own"));
}
