//! A cluster whose coordinators come and go, and the data that it has acknowledged.

use crate::world::yard::{Ran, Running, Yard};
use crate::world::{COORDINATOR, Cluster, Port, await_some, await_true};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Prints the job's file and its secret, and saves both as the output `m`.
const COMMAND: &str = r#"echo "$(cat id.txt) $TOKEN" | tr a-z A-Z | tee "$YARD_OUTPUT_M/m""#;

/// One node, and coordinators that the test starts and stops.
pub(super) struct Site {
    /// Declared first, so that the processes are killed before the cluster is removed.
    pub(super) coordinators: BTreeMap<u64, Coordinator>,
    pub(super) cluster: Cluster,
    /// The jobs whose data must be readable.
    pub(super) jobs: Vec<Job>,
    /// Numbers directories, secrets and jobs.
    next: u32,
}

pub(super) struct Coordinator {
    /// Its data directory, next to its settings, keys and log.
    pub(super) directory: PathBuf,
    pub(super) address: String,
    /// None: the address is that of the cluster's first coordinator.
    port: Option<Port>,
    process: Option<Running>,
}

/// A job with its own code and secret.
pub(super) struct Job {
    pub(super) id: u64,
    /// The content of the file `id.txt` in its code.
    pub(super) text: String,
    /// What it prints and saves.
    result: String,
    pub(super) is_held: bool,
}

impl Coordinator {
    fn beside(&self, suffix: &str) -> String {
        format!("{}{suffix}", self.directory.display())
    }

    pub(super) fn keys(&self) -> PathBuf {
        self.beside("-keys").into()
    }

    /// Makes the key directory unwritable, even for root.
    pub(super) fn block_keys(&self) {
        let _ = fs::remove_dir_all(self.keys());
        fs::write(self.keys(), "").unwrap();
    }

    /// The complete files of one of its stores, sorted.
    pub(super) fn packs(&self, store: &str) -> Vec<PathBuf> {
        let mut files = files_in(&self.directory.join(store));
        files.retain(|file| file.extension().is_some_and(|end| end == "pack"));
        files
    }

    pub(super) fn kill(&mut self) {
        self.process = None;
    }
}

impl Site {
    pub(super) fn start() -> Site {
        let cluster = Cluster::start(1);
        let directory = cluster.dev(COORDINATOR);
        let address = cluster.port.address();
        let first = Coordinator { directory, address, port: None, process: None };
        Site { coordinators: [(1, first)].into(), cluster, jobs: Vec::new(), next: 0 }
    }

    pub(super) fn yard(&self, arguments: &[&str]) -> Yard {
        self.cluster.yard(arguments)
    }

    pub(super) fn ids(&self) -> Vec<u64> {
        self.coordinators.keys().copied().collect()
    }

    fn number(&mut self) -> u32 {
        self.next += 1;
        self.next
    }

    /// The settings of a coordinator that does not exist yet.
    fn prepare(&mut self, address: String, port: Option<Port>) -> Coordinator {
        let name = format!("c{}", self.number());
        let directory = self.cluster.dev(&name);
        let settings =
            format!("folder = {directory:?}\nlisten = {address:?}\nlongest_lease_ms = 60000\n");
        let coordinator = Coordinator { directory, address, port, process: None };
        fs::write(coordinator.beside(".toml"), settings).unwrap();
        coordinator
    }

    /// Joins a coordinator without starting it. Returns its id.
    pub(super) fn join(&mut self) -> u64 {
        let port = Port::reserve();
        let new = self.prepare(port.address(), Some(port));
        let token = await_some("the cluster has a leader", || {
            let ran = self.yard(&["cluster", "token"]).run();
            (ran.code == 0).then_some(ran.out)
        });
        // One of them may be dead.
        let all: Vec<&str> = self.coordinators.values().map(|it| it.address.as_str()).collect();
        let all = all.join(",");
        let settings = new.beside(".toml");
        let join =
            ["coordinator", "join", &all, "-", "--address", &new.address, "--config", &settings];
        let joined = self.yard(&join).input(&token).ok();
        let (_, rest) = joined.err.split_once("this machine is coordinator ").unwrap();
        let id = rest.split(|c: char| !c.is_ascii_digit()).next().unwrap().parse().unwrap();
        self.coordinators.insert(id, new);
        id
    }

    fn spawn(&self, coordinator: &Coordinator) -> Running {
        let run = self.yard(&["coordinator", "run", "--config", &coordinator.beside(".toml")]);
        run.within(&["sh", "-c", r#"exec "$@" >>"$0" 2>&1"#, &coordinator.beside(".log")]).spawn()
    }

    /// Starts a coordinator, and waits until it is up to date.
    pub(super) fn start_coordinator(&mut self, id: u64) {
        let process = self.spawn(&self.coordinators[&id]);
        self.coordinators.get_mut(&id).unwrap().process = Some(process);
        await_true("the coordinator is up to date", || {
            self.member(id).is_some_and(|it| it["reachable"] == true && it["lag_entries"] == 0)
        });
    }

    /// Also waits until the node knows it, so that the others can be removed.
    pub(super) fn run(&mut self, id: u64) {
        self.start_coordinator(id);
        await_true("the node knows the coordinator", || {
            let log = fs::read_to_string(self.cluster.dev("n1.log")).unwrap_or_default();
            log.contains(&format!("responds to lease renewals member={id}"))
        });
    }

    pub(super) fn kill(&mut self, id: u64) {
        let started_by_dev = self.cluster.dev("coordinator.pid");
        if let Some(process) = crate::world::process::of_file(&started_by_dev).filter(|_| id == 1) {
            process.kill();
            process.await_end();
        }
        self.coordinators.get_mut(&id).unwrap().kill();
    }

    pub(super) fn remove(&self, id: u64, flags: &[&str]) -> Ran {
        self.yard(&[&["cluster", "remove", &id.to_string(), "--yes"], flags].concat()).run()
    }

    /// Stops a coordinator, and deletes all of its data.
    pub(super) fn reset(&mut self, id: u64) -> (Ran, Coordinator) {
        self.kill(id);
        let gone = self.coordinators.remove(&id).unwrap();
        let reset = ["coordinator", "reset", "--config", &gone.beside(".toml"), "--yes"];
        (self.yard(&reset).ok(), gone)
    }

    /// Replaces all coordinators by one that is restored at the address of one of them.
    pub(super) fn restore(&mut self, at: u64, backup: &[&str]) {
        self.ids().into_iter().for_each(|id| self.kill(id));
        let (_, old) = self.reset(at);
        for id in self.ids() {
            self.reset(id);
        }
        let mut new = self.prepare(old.address, old.port);
        let settings = new.beside(".toml");
        let place = ["--config", &settings, "--address", &new.address, "--yes"];
        self.yard(&[&["coordinator", "restore"], backup, &place].concat()).ok();
        new.process = Some(self.spawn(&new));
        let id = await_some("the restored coordinator leads", || self.status()?["leader"].as_u64());
        self.coordinators.insert(id, new);
    }

    pub(super) fn status(&self) -> Option<Value> {
        let ran = self.yard(&["cluster", "status", "-o", "json"]).run();
        (ran.code == 0).then(|| ran.json())
    }

    pub(super) fn member(&self, id: u64) -> Option<Value> {
        self.status()?["members"].as_array()?.iter().find(|it| it["id"] == id).cloned()
    }

    /// Waits until the logs of all finished jobs have arrived, and everything has all its copies.
    pub(super) fn await_replicated(&self) {
        for job in self.jobs.iter().filter(|job| !job.is_held) {
            let name = format!("{}.", job.id);
            let is_replica = |file: &PathBuf| {
                file.file_name().unwrap().to_string_lossy().starts_with(&name)
                    && file.metadata().is_ok_and(|it| it.len() >= job.result.len() as u64)
            };
            await_true("the log has reached a coordinator", || {
                let mut all = self.coordinators.values();
                all.any(|one| files_in(&one.directory.join("copies")).iter().any(is_replica))
            });
        }
        await_true("all stored data is fully replicated", || {
            let Some(status) = self.status() else { return false };
            let data = &status["replication"];
            let members = data["members"].as_array().cloned().unwrap_or_default();
            data["healthy"] == true && members.iter().all(|member| member["listed"] == true)
        });
    }

    /// Submits a job whose code also has a file of `shared_bytes`, which is the same for all jobs.
    /// Unless the job is held, this waits for its success.
    pub(super) fn submit(&mut self, is_held: bool, shared_bytes: usize) -> u64 {
        let number = self.number();
        let text = format!("code-of-{number}.");
        let secret = format!("s{number}");
        self.yard(&["secret", "set", &secret]).input(&format!("value-{number}")).ok();
        let code = self.cluster.home.work().join(format!("code-{number}"));
        fs::create_dir(&code).unwrap();
        fs::write(code.join("id.txt"), &text).unwrap();
        fs::write(code.join("shared.txt"), vec![b'x'; shared_bytes]).unwrap();
        let secrets = format!("secrets: {{TOKEN: {{secret: {secret}, as: env}}}}");
        let script = format!("yard report id=$YARD_JOB_ID; {COMMAND}");
        let file = format!("{secrets}\ncode: .\noutputs: [m]\ncommand: |\n  {script}\n");
        fs::write(code.join("job.yaml"), file).unwrap();
        let hold: &[&str] = if is_held { &["--hold"] } else { &[] };
        let submit = [&["submit", "job.yaml"], &crate::world::SMALL[..], hold].concat();
        let id = self.yard(&submit).directory(&code).ok().out.trim().parse().unwrap();
        if !is_held {
            assert_eq!(self.cluster.wait(id), 0);
        }
        let result = format!("{text} value-{number}\n").to_uppercase();
        self.jobs.push(Job { id, text, result, is_held });
        id
    }

    /// Runs the held jobs, which need their code and secrets. Then removes the node, and reads the
    /// code, outputs and logs of all jobs from the coordinators.
    pub(super) fn verify(&mut self) {
        for job in self.jobs.iter().filter(|job| job.is_held) {
            self.yard(&["release", &job.id.to_string()]).ok();
        }
        for job in &mut self.jobs {
            assert_eq!(self.cluster.wait(job.id), 0, "job {}", job.id);
            job.is_held = false;
        }
        self.await_replicated();
        self.yard(&["node", "drain", "n1", "--wait"]).ok();
        self.yard(&["node", "rm", "n1"]).ok();
        self.read_all();
    }

    /// Reads the code, outputs and logs of all jobs.
    pub(super) fn read_all(&self) {
        for Job { id, text, result, .. } in &self.jobs {
            let read = |path: &str| self.yard(&["files", "cat", &format!("{id}:{path}")]).ok().out;
            assert_eq!(read("code/id.txt"), *text);
            assert_eq!(read("m/m"), *result);
            let timeline = self.yard(&["show", &id.to_string()]).ok().out;
            assert!(timeline.contains("placed on n1"), "{timeline}");
            await_true("the metrics and the audit record are here", || {
                let audit = self.cluster.json(&["audit", "job", &id.to_string()]);
                self.cluster.job(*id)["metrics"]["id"] == *id as f64
                    && audit["items"][0]["action"] == "submit"
            });
            assert_eq!(self.yard(&["logs", &id.to_string()]).ok().out, *result);
        }
    }
}

/// The files of a directory, sorted.
pub(super) fn files_in(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    files.sort();
    files
}

/// Inverts one byte of a file in place. `position` chooses it, given the content; none: the file
/// stays as it is. Returns whether it was changed.
pub(super) fn corrupt(file: &Path, position: impl FnOnce(&[u8]) -> Option<usize>) -> bool {
    use std::os::unix::fs::FileExt;
    let bytes = fs::read(file).unwrap();
    let Some(at) = position(&bytes) else { return false };
    let file = fs::OpenOptions::new().write(true).open(file).unwrap();
    file.write_all_at(&[!bytes[at]], at as u64).unwrap();
    true
}

/// Corrupts a text wherever these files have it. At least one must.
pub(super) fn corrupt_text(files: &[PathBuf], text: &str) {
    let find = |bytes: &[u8]| bytes.windows(text.len()).position(|it| it == text.as_bytes());
    let changed = files.iter().filter(|file| corrupt(file, find)).count();
    assert!(changed > 0, "{text:?} is not in {files:?}");
}
