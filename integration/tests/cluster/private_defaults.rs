//! With default settings, colleagues read none of each other's secrets, variables or scripts.

use crate::exit_code;
use crate::user::{User, log_in};
use crate::world::yard::YardCommand;
use crate::world::{Cluster, SMALL_JOB, await_some};
use std::fs;
use std::net::TcpListener;
use std::path::Path;

fn add_colleague(cluster: &Cluster) -> User<'_> {
    cluster.yard(&["user", "add", "ben"]).run_ok();
    log_in(cluster, "ben")
}

#[test]
fn a_colleague_sees_no_secret_variable_or_command() {
    let cluster = Cluster::start(1);
    let ben = add_colleague(&cluster);
    cluster.yard(&["secret", "set", "hub"]).input("canary-token").run_ok();
    let flags = ["--name=train", "--code=.", "--secret=T=hub", "--env=DB=canary-url", "--"];
    std::fs::write(cluster.home.work_dir().join("a"), "").expect("the disk has space");
    let script = "echo $T | tee cache-$T; true --key canary-flag";
    let job = cluster.submit(&[&flags[..], &[script]].concat());
    cluster.wait(job);
    let job = job.to_string();
    assert_eq!(ben.yard(&["logs", &job]).run_ok().stdout, "***\n");
    for command in [&["show", &job][..], &["show", &job, "-o", "json"], &["why", &job]] {
        let result = ben.yard(command).run_ok();
        assert!(!result.to_string().contains("canary"), "{result}");
    }
    cluster.yard(&["show", &job]).run_ok().assert_stdout_has(&["canary-url", "canary-flag"]);
    ben.yard(&["retry", &job]).run_expecting(exit_code::DENIED);
    ben.yard(&["submit", "--secret", "T=hub", "--", "true"])
        .run()
        .assert_stderr_has(&["no secret"]);
    // A name selects only the user's own jobs.
    ben.yard(&["show", "train"]).run().assert_stderr_has(&["no job of yours"]);
}

#[test]
fn the_script_and_the_logs_of_a_slurm_job_are_private() {
    let cluster = Cluster::start(1);
    let ben = add_colleague(&cluster);
    cluster.yard(&["slurm", "install", "bin"]).run_ok();
    fs::write(cluster.home.work_dir().join("job.sh"), "#!/bin/sh\necho canary >&2; exit 1")
        .expect("a file can be written");
    let shell = |user: YardCommand, script: &str| {
        let search_path = format!("{}/bin:/usr/bin:/bin", cluster.home.work_dir().display());
        user.env("PATH", Path::new(&search_path)).with_argv(&["sh", "-c", script]).run()
    };
    let owner = || cluster.yard::<&str>(&[]);
    let job = shell(owner(), "sbatch --wait --parsable --mem=64M job.sh").stdout.trim().to_string();
    let script = format!("scontrol write batch_script {job} -");
    for (of_owner, of_colleague) in [
        (cluster.yard(&["logs", &job]).run(), ben.yard(&["logs", &job]).run()),
        (cluster.yard(&["why", &job]).run(), ben.yard(&["why", &job]).run()),
        (shell(owner(), &script), shell(ben.yard(&[]), &script)),
    ] {
        assert!(of_owner.to_string().contains("canary"), "{of_owner}");
        assert!(!of_colleague.to_string().contains("canary"), "{of_colleague}");
    }
    assert_eq!(shell(ben.yard(&[]), &format!("scontrol show job {job}")).exit_code, 0);
}

#[yard_test::needs("root")]
#[test]
fn a_job_cannot_reach_the_loopback_server_of_another_as_root() {
    let cluster = Cluster::start(1);
    cluster.yard(&["user", "add", "ben", "--unix", "nobody"]).run_ok();
    let ben = log_in(&cluster, "ben");
    let server = "import socket, sys, time
server = socket.create_server(('::', 0), family=socket.AF_INET6, dualstack_ipv6=True)
socket.create_connection(('127.0.0.1', server.getsockname()[1]))
print(server.getsockname()[1], flush=True)
time.sleep(600)";
    let job = cluster.submit(&["--", "python3", "-c", server]).to_string();
    let port = await_some("the server listens", || {
        cluster.yard(&["logs", &job]).run().stdout.trim().parse::<u16>().ok()
    });
    let host_service = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let host_port = host_service.local_addr().expect("the socket is bound").port();
    let script = format!(
        "for address in 127.0.0.1/{port} ::1/{port} 0.0.0.0/{port} 127.0.0.1/{host_port}; do
           if (: </dev/tcp/$address) 2>/dev/null; then echo open; else echo denied; fi
         done"
    );
    let run = [&["run", "--set", "workdir=/"][..], &SMALL_JOB, &["--", "bash", "-c", &script]];
    assert_eq!(ben.yard(&run.concat()).run_ok().stdout, "denied\ndenied\ndenied\nopen\n");
}

#[test]
fn a_backup_is_encrypted_and_has_the_keys_for_secrets() {
    let cluster = Cluster::start(1);
    cluster.yard(&["secret", "set", "hub"]).input("sesame").run_ok();
    fs::write(cluster.home.work_dir().join("phrase"), "correct horse\n").expect("it is writable");
    for (name, flags) in [("a", &[][..]), ("b", &["--passphrase-file", "phrase"])] {
        let command = |verb| [&["cluster", "snapshot", verb, name][..], flags].concat();
        cluster.yard(&command("save")).run_ok();
        let bytes = fs::read(cluster.home.work_dir().join(name)).expect("the backup exists");
        assert!(bytes.starts_with(b"age-encryption.org/"));
        cluster.yard(&command("show")).run_ok().assert_stdout_has(&["with their keys"]);
        let stranger = User::new(&cluster, name).yard(&["cluster", "snapshot", "show", name]);
        assert_ne!(stranger.run().exit_code, 0);
    }
}

#[test]
fn the_key_of_a_volume_and_later_workspaces_are_out_of_reach() {
    let cluster = Cluster::start(1);
    let ben = add_colleague(&cluster);
    cluster.yard(&["secret", "set", "key", "--workspace", "default"]).input("ID:SECRET").run_ok();
    let rotation = cluster.yard(&["secret", "set", "key"]).input("ID:NEW").run();
    rotation.assert_stderr_has(&["--workspace default"]);
    cluster.yard(&["mount", "create", "data", "s3", "sets", "--secret", "key"]).run_ok();
    let refusal = ben.yard(&["submit", "--secret", "K=key", "--", "true"]).run();
    refusal.assert_stderr_has(&["key is the key of the volume data"]);
    cluster.yard(&["workspace", "create", "medical"]).run_ok();
    assert_ne!(ben.yard(&["submit", "--workspace", "medical", "--", "true"]).run().exit_code, 0);
}

#[test]
fn a_job_inherits_the_umask_and_uploads_no_credentials() {
    let cluster = Cluster::start(1);
    let run = cluster.yard(&[&["run"][..], &SMALL_JOB, &["--", "sh", "-c", "umask"]].concat());
    let result = run.wrapped_in(&["sh", "-c", "umask 077; exec \"$@\"", "sh"]).run_ok();
    assert_eq!(result.stdout, "0077\n");
    fs::write(cluster.home.work_dir().join(".env"), "HF_TOKEN=hf_AbCdEfGhIjKlMnOpQrStUvWx\n")
        .expect("a file can be written");
    let refusal = cluster.yard(&["submit", "--code", ".", "--", "true"]).run();
    assert_ne!(refusal.exit_code, 0);
    refusal.assert_stderr_has(&["appear to contain credentials", "!/.env"]);
}
