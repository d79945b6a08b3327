//! A machine serves a directory to the others: a real server, asked from other machines. This
//! kernel mounts no NFS, so those ask by `libnfs`; mounts are in the virtual machine.

use super::hosts::{Hosts, USER};
use crate::world::await_true;
use std::fs;
use std::process::Command;

/// The export of the first volume that a cluster has.
const EXPORT: &str = "data.0";

/// What a program of `libnfs` finds at the file server, asked from a machine; none: it is refused.
fn ask(hosts: &Hosts, machine: u8, words: &[&str]) -> Option<String> {
    let address = crate::world::network::Network::address(hosts.machine(1));
    let place = |word: &&str| match word.strip_prefix("nfs:") {
        Some(path) => format!("nfs://{address}/{EXPORT}/{path}?version=4&nfsport=7102"),
        None => word.to_string(),
    };
    let within = hosts.network.within(machine);
    let words = words.iter().map(place);
    let ran =
        Command::new(&within[0]).args(&within[1..]).args(["timeout", "20"]).args(words).output();
    let ran = ran.expect("libnfs-utils is installed");
    ran.status.success().then(|| String::from_utf8_lossy(&ran.stdout).into_owned())
}

#[test]
fn a_machine_serves_a_directory_to_the_others_and_to_nobody_else() {
    let hosts = Hosts::start(2);
    let directory = hosts.home.path("n1/data");
    let path = directory.display().to_string();
    let create = |path: &str| {
        let words = ["fileserver", "create", "data", "--node", "n1", "--path", path];
        hosts.yard(&words)
    };
    create("/etc").exits(1).says(&["/etc belongs to the system"]);
    create(&path).ok().says(&["n1 serves", "mounts: [{name: data, path: /data}]"]);
    let second = hosts.machine(2);
    fs::write(hosts.home.work().join("words"), "to be read").expect("a file can be written");
    hosts.yard(&["files", "put", "words", "mount:data/words"]).ok();
    assert_eq!(ask(&hosts, second, &["nfs-cat", "nfs:words"]).as_deref(), Some("to be read"));
    assert_eq!(ask(&hosts, USER, &["nfs-cat", "nfs:words"]), None, "it is no node");

    // A job beside the files has the directory itself.
    let job = "resources: {cpus: 0.1, memory: 64MiB}\nplace: {exclude_nodes: [n2]}\n\
               mounts: [{name: data, path: /mnt/data}]\n\
               workdir: /mnt/data\ncommand: cat words; echo left > out; read x < end\n";
    fs::write(hosts.home.work().join("job.yaml"), job).expect("a file can be written");
    let fifo = Command::new("mkfifo").arg(directory.join("end")).status().expect("it is there");
    assert!(fifo.success());
    let job = hosts.yard(&["submit", "job.yaml"]).ok().out.trim().to_string();
    await_true("the job has written", || directory.join("out").exists());
    hosts.agent(1).kill();
    assert_eq!(ask(&hosts, second, &["nfs-cat", "nfs:out"]).as_deref(), Some("left\n"));
    let refused = hosts.yard(&["fileserver", "rm", "data"]).exits(1);
    refused.says(&[&format!("still in use by job {job}")]);
    let list = hosts.yard(&["fileserver", "ls"]).ok().out;
    assert!(list.contains(&job), "{list}");
    fs::write(directory.join("end"), "now\n").expect("the job reads it");
    hosts.yard(&["wait", &job]).ok();

    await_true("the agent is back", || hosts.is_up(1));
    hosts.yard(&["node", "drain", "n1"]).ok().says(&["keeps serving data"]);
    hosts.yard(&["node", "rm", "n1"]).exits(1).says(&["n1 serves the volume data"]);
    hosts.yard(&["fileserver", "rm", "data"]).ok().says(&["its files remain on n1, in", &path]);
    await_true("nobody serves it", || ask(&hosts, second, &["nfs-ls", "nfs:"]).is_none());
    assert_eq!(fs::read_to_string(directory.join("out")).expect("files stay"), "left\n");
}
