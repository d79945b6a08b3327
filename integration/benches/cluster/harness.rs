//! The cluster under measurement: real processes that `yard dev` starts in a temporary directory.
//! Also the helpers that all benchmarks share.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use yard_client::{Client, Options};
use yard_proto::v1;
use yard_runtime::identity::Identity;

/// A running cluster. Dropping it stops the processes and deletes their files.
pub(crate) struct BenchCluster {
    root_dir: TempDir,
    /// The `yard` program to measure.
    original_program: PathBuf,
    /// The copy of that program that the cluster runs.
    running_program: PathBuf,
    addresses: Vec<String>,
}

impl BenchCluster {
    /// Starts a cluster with one coordinator. `YARD_BIN` names the program.
    pub(crate) fn start(node_count: u16) -> BenchCluster {
        BenchCluster::start_with_coordinators(node_count, 1)
    }

    /// Starts a cluster with the given numbers of nodes and coordinators.
    pub(crate) fn start_with_coordinators(node_count: u16, coordinator_count: u16) -> BenchCluster {
        let program = std::env::var_os("YARD_BIN").expect("YARD_BIN names the program to measure");
        BenchCluster::start_with_program(program.into(), node_count, coordinator_count)
    }

    /// Like `start_with_coordinators`, but runs `program` instead of `YARD_BIN`.
    pub(crate) fn start_with_program(
        program: PathBuf,
        node_count: u16,
        coordinator_count: u16,
    ) -> BenchCluster {
        let root = tempfile::tempdir().expect("the disk has free space");
        // The cluster runs a copy, so that benchmarks can replace the file.
        let running_program = root.path().join("yard");
        let mut cluster = BenchCluster {
            root_dir: root,
            original_program: program,
            running_program,
            addresses: Vec::new(),
        };
        cluster.replace_program();
        let node_count = node_count.to_string();
        let coordinator_count_arg = coordinator_count.to_string();
        cluster.yard(&[
            "dev",
            "--detach",
            "--nodes",
            &node_count,
            "--coordinators",
            &coordinator_count_arg,
        ]);
        let read_address = |number| {
            let file = cluster.dev_dir().join(coordinator_name(number)).with_extension("toml");
            let settings = std::fs::read_to_string(file);
            let settings = settings.expect("`yard dev` wrote the configuration file");
            let address = settings.lines().find_map(|line| line.strip_prefix("listen = "));
            address.expect("the file has a listen address").trim_matches('"').to_string()
        };
        cluster.addresses = (1..=coordinator_count.into()).map(read_address).collect();
        cluster
    }

    /// Replaces the program with a new copy, as an upgrade does. Running processes keep the old
    /// file.
    pub(crate) fn replace_program(&self) {
        let new_copy = self.root_dir.path().join("yard.new");
        std::fs::copy(&self.original_program, &new_copy).expect("the disk has free space");
        std::fs::rename(new_copy, &self.running_program).expect("the disk has free space");
    }

    /// Starts every daemon that is not running.
    pub(crate) fn start_stopped_daemons(&self) {
        self.yard(&["dev", "--detach"]);
    }

    /// Sends a signal to a process.
    pub(crate) fn signal(&self, pid: u32, signal_name: &str) {
        let result =
            Command::new("kill").arg(format!("-{signal_name}")).arg(pid.to_string()).status();
        assert!(result.is_ok_and(|status| status.success()), "kill -{signal_name} {pid}");
    }

    /// Adds a coordinator to the cluster, and starts it.
    pub(crate) fn add_coordinator(&self) -> AddedCoordinator {
        let token = self.yard(&["cluster", "token"]);
        let directory = self.root_dir.path().join("joined").display().to_string();
        let free_address = TcpListener::bind("127.0.0.1:0").and_then(|socket| socket.local_addr());
        let new_address = free_address.expect("there is a free port").to_string();
        let cluster_address = self.addresses[0].as_str();
        let token = token.trim();
        self.yard(&[
            "coordinator",
            "join",
            cluster_address,
            token,
            "--address",
            &new_address,
            "--folder",
            &directory,
        ]);
        let run_args = ["coordinator", "run", "--folder", &directory, "--listen", &new_address];
        let child = self.command(&run_args).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        AddedCoordinator(child.expect("the program can be run"))
    }

    /// The names of the initial coordinators.
    pub(crate) fn coordinator_names(&self) -> Vec<String> {
        (1..=self.addresses.len()).map(coordinator_name).collect()
    }

    /// A `yard` command with these arguments, configured for this cluster.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.running_program);
        command
            .args(args)
            .env("XDG_CONFIG_HOME", self.root_dir.path().join("config"))
            .env("XDG_DATA_HOME", self.root_dir.path().join("data"));
        command
    }

    /// Runs `yard`, asserts that it succeeds, and returns its stdout.
    pub(crate) fn yard(&self, args: &[&str]) -> String {
        let output = self.command(args).output().expect("the program can be run");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "yard {}: {stderr}", args.join(" "));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Raises the current user's quota to a million jobs.
    pub(crate) async fn raise_job_quota(&self) {
        let user = self
            .client()
            .who_am_i(v1::WhoAmIRequest {})
            .await
            .expect("the coordinator responds")
            .user;
        let name = user.unwrap_or_default().name;
        self.yard(&["user", "set", &name, "--jobs-max", "1000000", "--job-bytes-max", "4GiB"]);
    }

    /// The addresses of the initial coordinators.
    pub(crate) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// The directory in which `yard dev` keeps the cluster's files.
    pub(crate) fn dev_dir(&self) -> PathBuf {
        self.root_dir.path().join("data/yard/dev")
    }

    /// A directory for the files that jobs write.
    pub(crate) fn scratch_dir(&self) -> PathBuf {
        let scratch = self.root_dir.path().join("scratch");
        std::fs::create_dir_all(&scratch).expect("the disk has free space");
        scratch
    }

    /// The pid of a daemon, such as `coordinator` or `n1`.
    pub(crate) fn pid(&self, daemon: &str) -> u32 {
        let text = std::fs::read_to_string(self.dev_dir().join(format!("{daemon}.pid")));
        let text = text.expect("the daemon has a pid file");
        let pid = text.split(' ').next().and_then(|pid| pid.parse().ok());
        pid.expect("the file begins with a pid")
    }

    /// A client with its own connection.
    pub(crate) fn client(&self) -> Client {
        self.client_preferring(0)
    }

    /// A client that first tries the coordinator at `coordinator_index`, modulo the number of
    /// initial coordinators.
    pub(crate) fn client_preferring(&self, coordinator_index: usize) -> Client {
        let dev_admin_context = "dev";
        self.client_as(dev_admin_context, coordinator_index)
    }

    /// Adds an administrator, logs in as that user for all later `yard` commands, and returns a
    /// client with that identity.
    pub(crate) fn add_admin_user(&self, name: &str) -> Client {
        self.yard(&["user", "add", name, "--role", "admin"]);
        let token = self.yard(&["user", "invite", name]);
        self.yard(&["login", &self.addresses[0], token.trim(), "--name", name]);
        self.client_as(name, /* coordinator_index */ 0)
    }

    /// A client with the identity of `context`, which is a login that `yard` has saved.
    fn client_as(&self, context: &str, coordinator_index: usize) -> Client {
        let directory = self.root_dir.path().join("config/yard/contexts").join(context);
        let identity = Identity::load(&directory).expect("the context has an identity");
        let mut addresses = self.addresses.clone();
        addresses.rotate_left(coordinator_index % self.addresses.len());
        Client::connect(&Options::new(addresses, identity)).expect("the client options are valid")
    }
}

/// The name that `yard dev` gives to a coordinator. Numbers start at 1.
fn coordinator_name(number: usize) -> String {
    match number {
        1 => "coordinator".to_string(),
        number => format!("coordinator-{number}"),
    }
}

/// The process of a coordinator that joined later. Dropping the value kills the process.
pub(crate) struct AddedCoordinator(Child);

impl Drop for AddedCoordinator {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for BenchCluster {
    fn drop(&mut self) {
        self.yard(&["dev", "reset", "--yes"]);
    }
}

/// A runtime with a thread for each core.
pub(crate) fn new_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Runtime::new().expect("threads can be started")
}

/// Prints the time since `started_at`.
pub(crate) fn print_elapsed(name: &str, started_at: Instant) {
    println!("{name} {:.2} s", started_at.elapsed().as_secs_f64());
}

/// A request to submit the JSON job file `spec` from `directory`.
pub(crate) fn submit_request(spec: String, directory: &Path) -> v1::SubmitRequest {
    v1::SubmitRequest {
        spec,
        format: v1::SpecFormat::Json.into(),
        submit_dir: directory.display().to_string(),
        ..v1::SubmitRequest::default()
    }
}

/// Lists all jobs, page by page.
pub(crate) async fn list_jobs(client: &Client) -> Vec<v1::Job> {
    let mut all_jobs = Vec::new();
    let mut page = None;
    loop {
        let request = v1::ListJobsRequest { page, ..Default::default() };
        let response = client.jobs(request).await.expect("the coordinator responds");
        all_jobs.extend(response.jobs);
        let page_info = response.page.expect("a list response has page information");
        if page_info.next_key.is_empty() {
            return all_jobs;
        }
        page = Some(v1::Page { after_key: page_info.next_key, ..Default::default() });
    }
}

/// Whether a job in this state has finished.
pub(crate) fn is_finished(state: i32) -> bool {
    matches!(
        v1::JobState::try_from(state),
        Ok(v1::JobState::Succeeded | v1::JobState::Failed | v1::JobState::Cancelled)
    )
}

/// Median and 99th percentile in milliseconds.
pub(crate) fn p50_and_p99_ms(durations: &[Duration]) -> (f64, f64) {
    let mut sorted = durations.to_vec();
    sorted.sort_unstable();
    let percentile = |percent: usize| sorted[(sorted.len() * percent / 100).min(sorted.len() - 1)];
    (percentile(50).as_secs_f64() * 1e3, percentile(99).as_secs_f64() * 1e3)
}

/// Prints the median and the 99th percentile.
pub(crate) fn print_percentiles(name: &str, durations: &[Duration]) {
    let (p50, p99) = p50_and_p99_ms(durations);
    println!("{name}_p50 {p50:.2} ms");
    println!("{name}_p99 {p99:.2} ms");
}

/// The rate per second of `count` events since `started_at`.
pub(crate) fn rate_since(count: usize, started_at: Instant) -> f64 {
    count as f64 / started_at.elapsed().as_secs_f64()
}

/// The CPU time that a process has used, in seconds, excluding its children.
pub(crate) fn cpu_seconds(pid: u32) -> f64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process exists");
    let (_, after_name) = text.rsplit_once(") ").expect("the process name is in parentheses");
    let field =
        |index: usize| after_name.split(' ').nth(index).and_then(|text| text.parse::<u64>().ok());
    // Counted from 0, fields 11 and 12 after the process name are `utime` and `stime`.
    let user_ticks = field(11).unwrap_or(0);
    let system_ticks = field(12).unwrap_or(0);
    // `USER_HZ` is 100 on every supported platform.
    (user_ticks + system_ticks) as f64 / 100.0
}

/// The resident memory of a process, in KiB.
pub(crate) fn resident_kib(pid: u32) -> u64 {
    proc_status_kib(pid, "VmRSS:")
}

/// The peak resident memory of a process, in KiB.
pub(crate) fn peak_resident_kib(pid: u32) -> u64 {
    proc_status_kib(pid, "VmHWM:")
}

fn proc_status_kib(pid: u32, field: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process exists");
    let line = text.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.and_then(|line| line.split_whitespace().next());
    kib.and_then(|kib| kib.parse().ok()).expect("the field is a number")
}
