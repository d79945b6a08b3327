//! A cluster whose coordinators a test adds, kills, removes and restores. It tracks the jobs that
//! the cluster has acknowledged, so that the test can verify their data.

use crate::world::yard::{CommandResult, RunningCommand, YardCommand};
use crate::world::{COORDINATOR, Cluster, Port, await_some, await_true};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Prints one upper-case line with the text of `id.txt` and the job's secret, and saves that line
/// in the output `m`. `id.txt` is part of the job's code, and holds a text such as `code-of-3.`.
const JOB_COMMAND: &str = r#"echo "$(cat id.txt) $TOKEN" | tr a-z A-Z | tee "$YARD_OUTPUT_M/m""#;

/// A cluster with one node, and coordinators that the test starts and stops.
pub(super) struct Fixture {
    /// The coordinators by id. Declared first, so that their processes are killed before the
    /// cluster is removed.
    pub(super) coordinators: BTreeMap<u64, Coordinator>,
    pub(super) cluster: Cluster,
    /// The jobs whose data must be readable.
    pub(super) jobs: Vec<Job>,
    /// The last number that was used to name a directory, secret or job.
    last_number: u32,
    /// Additional lines of each coordinator's configuration.
    settings: &'static str,
}

/// A coordinator, which may be stopped.
pub(super) struct Coordinator {
    /// The data directory. The configuration file, key directory and log file are next to it.
    pub(super) directory: PathBuf,
    pub(super) address: String,
    /// Reserves the port of `address`. `None` if that is the port of the first coordinator, which
    /// [`Cluster`] reserves.
    port: Option<Port>,
    /// `None` if the coordinator is stopped, or if `yard dev` started it.
    process: Option<RunningCommand>,
}

/// A job with its own code and secret.
pub(super) struct Job {
    pub(super) id: u64,
    /// The content of the file `id.txt` in its code.
    pub(super) code_text: String,
    /// The line that the job prints and saves.
    expected_line: String,
    /// Whether the job was submitted with `--hold`, and has not been released yet.
    pub(super) is_held: bool,
}

impl Coordinator {
    /// The path of the data directory with `suffix` appended.
    fn sibling_path(&self, suffix: &str) -> String {
        format!("{}{suffix}", self.directory.display())
    }

    pub(super) fn key_dir(&self) -> PathBuf {
        self.sibling_path("-keys").into()
    }

    /// Makes the key directory unwritable, even for root, by replacing it with a regular file.
    pub(super) fn block_key_dir(&self) {
        // A running coordinator may recreate the directory between the two steps.
        await_true("a file has replaced the key directory", || {
            let _ = fs::remove_dir_all(self.key_dir());
            fs::write(self.key_dir(), "").is_ok()
        });
    }

    /// The complete bundle files of a store, sorted. `store` is `packs` for job code, or `outputs`
    /// for output copies.
    pub(super) fn bundle_files(&self, store: &str) -> Vec<PathBuf> {
        let mut files = files_in(&self.directory.join(store));
        files.retain(|file| file.extension().is_some_and(|extension| extension == "pack"));
        files
    }

    /// Kills the coordinator if this fixture has started it: dropping the handle sends SIGKILL.
    pub(super) fn kill_if_started_by_fixture(&mut self) {
        self.process = None;
    }
}

impl Fixture {
    pub(super) fn start() -> Fixture {
        let cluster = Cluster::start(1);
        let directory = cluster.dev_path(COORDINATOR);
        let address = cluster.port.address();
        let first_coordinator = Coordinator { directory, address, port: None, process: None };
        let coordinators = [(1, first_coordinator)].into();
        Fixture { coordinators, cluster, jobs: Vec::new(), last_number: 0, settings: "" }
    }

    pub(super) fn start_with_settings(settings: &'static str) -> Fixture {
        let fixture = Fixture { settings, ..Fixture::start() };
        fixture.cluster.restart_with_settings(settings);
        fixture
    }

    pub(super) fn yard(&self, arguments: &[&str]) -> YardCommand {
        self.cluster.yard(arguments)
    }

    pub(super) fn coordinator_ids(&self) -> Vec<u64> {
        self.coordinators.keys().copied().collect()
    }

    fn allocate_number(&mut self) -> u32 {
        self.last_number += 1;
        self.last_number
    }

    /// Writes the configuration file of a coordinator that does not exist yet.
    fn configure_coordinator(&mut self, address: String, port: Option<Port>) -> Coordinator {
        let name = format!("c{}", self.allocate_number());
        let directory = self.cluster.dev_path(&name);
        let config =
            format!("folder = {directory:?}\nlisten = {address:?}\nlongest_lease_ms = 60000\n");
        let coordinator = Coordinator { directory, address, port, process: None };
        fs::write(coordinator.sibling_path(".toml"), config + self.settings).unwrap();
        coordinator
    }

    /// Joins a new coordinator to the cluster without starting it. Returns its id.
    pub(super) fn join_coordinator(&mut self) -> u64 {
        let port = Port::reserve();
        let coordinator = self.configure_coordinator(port.address(), Some(port));
        let token = await_some("the cluster has a leader", || {
            let result = self.yard(&["cluster", "token"]).run();
            (result.exit_code == 0).then_some(result.stdout)
        });
        // Pass all coordinators, because one of them may be dead.
        let addresses: Vec<&str> =
            self.coordinators.values().map(|peer| peer.address.as_str()).collect();
        let addresses = addresses.join(",");
        let config_file = coordinator.sibling_path(".toml");
        let join_args = [
            "coordinator",
            "join",
            &addresses,
            "-",
            "--address",
            &coordinator.address,
            "--config",
            &config_file,
        ];
        let join_result = self.yard(&join_args).input(&token).run_ok();
        let (_, text_from_id) =
            join_result.stderr.split_once("this machine is coordinator ").unwrap();
        let id = text_from_id.split(|c: char| !c.is_ascii_digit()).next().unwrap().parse().unwrap();
        self.coordinators.insert(id, coordinator);
        id
    }

    fn spawn_coordinator(&self, coordinator: &Coordinator) -> RunningCommand {
        let command =
            self.yard(&["coordinator", "run", "--config", &coordinator.sibling_path(".toml")]);
        let log_file = coordinator.sibling_path(".log");
        command.wrapped_in(&["sh", "-c", r#"exec "$@" >>"$0" 2>&1"#, &log_file]).spawn()
    }

    /// Starts a coordinator, and waits until it is up to date.
    pub(super) fn start_coordinator(&mut self, id: u64) {
        let process = self.spawn_coordinator(&self.coordinators[&id]);
        self.coordinators.get_mut(&id).unwrap().process = Some(process);
        await_true("the coordinator is up to date", || {
            self.coordinator_status(id)
                .is_some_and(|status| status["reachable"] == true && status["lag_entries"] == 0)
        });
    }

    /// Starts a coordinator, and waits until it is up to date and has renewed the node's lease.
    /// After that, the other coordinators can be removed.
    pub(super) fn start_coordinator_and_await_lease_renewal(&mut self, id: u64) {
        self.start_coordinator(id);
        await_true("the node knows the coordinator", || {
            let log = fs::read_to_string(self.cluster.dev_path("n1.log")).unwrap_or_default();
            log.contains(&format!("responds to lease renewals member={id}"))
        });
    }

    pub(super) fn kill_coordinator(&mut self, id: u64) {
        // `yard dev` started coordinator 1, so only a PID file identifies its process.
        let pid_file = self.cluster.dev_path("coordinator.pid");
        if let Some(process) = crate::world::process::from_pid_file(&pid_file).filter(|_| id == 1) {
            process.kill();
            process.await_exit();
        }
        self.coordinators.get_mut(&id).unwrap().kill_if_started_by_fixture();
    }

    /// Runs `yard cluster remove`, which may fail.
    pub(super) fn remove_coordinator(&self, id: u64, flags: &[&str]) -> CommandResult {
        self.yard(&[&["cluster", "remove", &id.to_string(), "--yes"], flags].concat()).run()
    }

    /// Stops a coordinator, and deletes all of its data. Returns the result of `yard coordinator
    /// reset`, and the coordinator.
    pub(super) fn reset_coordinator(&mut self, id: u64) -> (CommandResult, Coordinator) {
        self.kill_coordinator(id);
        let coordinator = self.coordinators.remove(&id).unwrap();
        let reset_args =
            ["coordinator", "reset", "--config", &coordinator.sibling_path(".toml"), "--yes"];
        (self.yard(&reset_args).run_ok(), coordinator)
    }

    /// Replaces all coordinators with a single one that is restored from a backup, and that reuses
    /// the address of the coordinator `replaced_id`. `backup_args` are the backup's path and its
    /// flags.
    pub(super) fn restore(&mut self, replaced_id: u64, backup_args: &[&str]) {
        self.coordinator_ids().into_iter().for_each(|id| self.kill_coordinator(id));
        let (_, replaced) = self.reset_coordinator(replaced_id);
        for id in self.coordinator_ids() {
            self.reset_coordinator(id);
        }
        let mut restored = self.configure_coordinator(replaced.address, replaced.port);
        let config_file = restored.sibling_path(".toml");
        let config_args = ["--config", &config_file, "--address", &restored.address, "--yes"];
        self.yard(&[&["coordinator", "restore"], backup_args, &config_args].concat()).run_ok();
        restored.process = Some(self.spawn_coordinator(&restored));
        let id = await_some("the restored coordinator leads", || self.status()?["leader"].as_u64());
        self.coordinators.insert(id, restored);
    }

    /// The JSON of `yard cluster status`, or `None` if the command fails.
    pub(super) fn status(&self) -> Option<Value> {
        let result = self.yard(&["cluster", "status", "-o", "json"]).run();
        (result.exit_code == 0).then(|| result.json())
    }

    /// One coordinator's entry in the cluster status.
    pub(super) fn coordinator_status(&self, id: u64) -> Option<Value> {
        self.status()?["members"].as_array()?.iter().find(|member| member["id"] == id).cloned()
    }

    /// Waits until the logs of all finished jobs have reached a coordinator, and all stored data is
    /// fully replicated.
    pub(super) fn await_replicated(&self) {
        for job in self.jobs.iter().filter(|job| !job.is_held) {
            let file_prefix = format!("{}.", job.id);
            let is_replica = |file: &PathBuf| {
                file.file_name().unwrap().to_string_lossy().starts_with(&file_prefix)
                    && file
                        .metadata()
                        .is_ok_and(|metadata| metadata.len() >= job.expected_line.len() as u64)
            };
            await_true("the log has reached a coordinator", || {
                self.coordinators.values().any(|coordinator| {
                    // A coordinator stores its log replicas in `copies`.
                    let log_replicas = files_in(&coordinator.directory.join("copies"));
                    log_replicas.iter().any(is_replica)
                })
            });
        }
        await_true("all stored data is fully replicated", || {
            let Some(status) = self.status() else { return false };
            let replication = &status["replication"];
            let members = replication["members"].as_array().cloned().unwrap_or_default();
            // `listed` means that the coordinator has reported its inventory.
            replication["healthy"] == true && members.iter().all(|member| member["listed"] == true)
        });
    }

    /// Submits a job with `--hold`. Its code includes a file of `shared_file_len` bytes that is the
    /// same for every job, so that the jobs' uploads have content in common.
    pub(super) fn submit_held_job(&mut self, shared_file_len: usize) -> u64 {
        let is_held = true;
        self.submit(is_held, shared_file_len)
    }

    /// Like [`Self::submit_held_job`], but lets the job run, and waits until it has succeeded.
    pub(super) fn run_job(&mut self, shared_file_len: usize) -> u64 {
        let is_held = false;
        self.submit(is_held, shared_file_len)
    }

    /// Submits a job with its own code and secret. Unless it is held, waits until it has succeeded.
    fn submit(&mut self, is_held: bool, shared_file_len: usize) -> u64 {
        let number = self.allocate_number();
        let code_text = format!("code-of-{number}.");
        let secret_name = format!("s{number}");
        self.yard(&["secret", "set", "--workspace=default", &secret_name])
            .input(&format!("value-{number}"))
            .run_ok();
        let code_dir = self.cluster.home.work_dir().join(format!("code-{number}"));
        fs::create_dir(&code_dir).unwrap();
        fs::write(code_dir.join("id.txt"), &code_text).unwrap();
        fs::write(code_dir.join("shared.txt"), vec![b'x'; shared_file_len]).unwrap();
        let secrets_field = format!("secrets: {{TOKEN: {{secret: {secret_name}, as: env}}}}");
        let script = format!("yard report id=$YARD_JOB_ID; {JOB_COMMAND}");
        let job_file = format!("{secrets_field}\ncode: .\noutputs: [m]\ncommand: |\n  {script}\n");
        fs::write(code_dir.join("job.yaml"), job_file).unwrap();
        let hold_flag: &[&str] = if is_held { &["--hold"] } else { &[] };
        let submit_args =
            [&["submit", "job.yaml"], &crate::world::SMALL_JOB[..], hold_flag].concat();
        let id =
            self.yard(&submit_args).current_dir(&code_dir).run_ok().stdout.trim().parse().unwrap();
        if !is_held {
            assert_eq!(self.cluster.wait(id), 0);
        }
        let expected_line = format!("{code_text} value-{number}\n").to_uppercase();
        self.jobs.push(Job { id, code_text, expected_line, is_held });
        id
    }

    /// Runs the held jobs, which need their code and secrets. Then removes the node, and reads the
    /// code, outputs and logs of all jobs from the coordinators.
    pub(super) fn run_held_jobs_and_verify_without_node(&mut self) {
        for job in self.jobs.iter().filter(|job| job.is_held) {
            self.yard(&["release", &job.id.to_string()]).run_ok();
        }
        for job in &mut self.jobs {
            assert_eq!(self.cluster.wait(job.id), 0, "job {}", job.id);
            job.is_held = false;
        }
        self.await_replicated();
        self.yard(&["node", "drain", "n1", "--wait"]).run_ok();
        self.yard(&["node", "rm", "n1"]).run_ok();
        self.assert_all_readable();
    }

    /// Checks the code, outputs, attempt history, metrics, audit record and logs of all jobs.
    pub(super) fn assert_all_readable(&self) {
        for Job { id, code_text, expected_line, .. } in &self.jobs {
            let read_file =
                |path: &str| self.yard(&["files", "cat", &format!("{id}:{path}")]).run_ok().stdout;
            assert_eq!(read_file("code/id.txt"), *code_text);
            assert_eq!(read_file("m/m"), *expected_line);
            let job_details = self.yard(&["show", &id.to_string()]).run_ok().stdout;
            assert!(job_details.contains("placed on n1"), "{job_details}");
            await_true("the metrics and the audit record are readable", || {
                let audit = self.cluster.json(&["audit", "job", &id.to_string()]);
                self.cluster.job(*id)["metrics"]["id"] == *id as f64
                    && audit["items"][0]["action"] == "submit"
            });
            assert_eq!(self.yard(&["logs", &id.to_string()]).run_ok().stdout, *expected_line);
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

/// Inverts one byte of a file in place. `choose_offset` gets the content and picks the byte, or
/// returns `None` to leave the file unchanged. Returns whether the file was changed.
pub(super) fn corrupt_byte(
    file: &Path,
    choose_offset: impl FnOnce(&[u8]) -> Option<usize>,
) -> bool {
    use std::os::unix::fs::FileExt;
    let bytes = fs::read(file).unwrap();
    let Some(offset) = choose_offset(&bytes) else { return false };
    let file = fs::OpenOptions::new().write(true).open(file).unwrap();
    file.write_all_at(&[!bytes[offset]], offset as u64).unwrap();
    true
}

/// Corrupts the first occurrence of `text` in each file. Panics if no file contains it.
pub(super) fn corrupt_text(files: &[PathBuf], text: &str) {
    let find_text =
        |bytes: &[u8]| bytes.windows(text.len()).position(|window| window == text.as_bytes());
    let corrupted_count = files.iter().filter(|file| corrupt_byte(file, find_text)).count();
    assert!(corrupted_count > 0, "{text:?} is not in {files:?}");
}
