//! The test harness: a node that runs only the agent's driver (the part that starts and supervises
//! shims), and the messages that a coordinator would send it.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use tempfile::TempDir;
use yard_agent::driver::{Driver, DriverHandle, DriverOptions};
use yard_agent_base::cgroup::{CgroupSupport, GpuDeviceFiles, GrantedGpu};
use yard_agent_base::logs::{AttemptLogs, LogError, LogPiece, StreamKind, WriterId};
use yard_agent_base::paths::Paths;
use yard_agent_shim::launch::{AssignmentDetails, GangNode, TaskParams};
use yard_common::id::{
    AllocationId, AttemptNumber, Generation, Incarnation, JobId, LeaseId, Sequence,
};
use yard_common::spec::JobSpec;
use yard_common::{Amounts, ExitCause};
use yard_core::agent::{
    AssignmentId, Chain, DesiredAssignment, DesiredPhase, DesiredSet, Exit, Fence, Isolation,
    LeaseDeadlines, Report, ReportKind,
};
use yard_core::launch;

/// The executable that runs as the shim, and as an agent that tests can kill.
pub(crate) const TEST_YARD_EXECUTABLE: &str = env!("CARGO_BIN_EXE_yard-agent-host");
/// The timeout of every wait. It only detects hangs.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// A lease or grace period that outlasts every test.
pub(crate) const ONE_HOUR_MS: u64 = 3_600_000;
/// The job that assignments belong to by default.
pub(crate) const JOB_ID: JobId = JobId(812);
/// The index of a job's first task, which is the only one in most tests.
pub(crate) const FIRST_TASK: u32 = 0;

/// The id of an allocation's assignment in node group 0.
pub(crate) fn assignment_id(allocation: u64) -> AssignmentId {
    AssignmentId { allocation: AllocationId(allocation), group_index: 0 }
}

/// The details of the assignment of a single-node job with this job file.
pub(crate) fn details_from_yaml(yaml: &str) -> AssignmentDetails {
    let spec = JobSpec::from_yaml(yaml).unwrap_or_else(|problems| panic!("{problems}"));
    let rank_count = spec.ranks_per_node.fixed().map_or(1, |rank_count| rank_count.get());
    let user = nix::unistd::User::from_uid(nix::unistd::geteuid()).unwrap().unwrap();
    let params_by_task = spec.sweep.iter().flat_map(|sweep| {
        (0..spec.task_count().unwrap_or(1)).map(move |task| (task, sweep.task_params(task)))
    });
    let params = params_by_task
        .map(|(task, params)| TaskParams {
            json_values: None,
            task,
            params: params.into_iter().map(|(name, value)| (name.to_string(), value)).collect(),
        })
        .collect();
    AssignmentDetails {
        job: JOB_ID,
        job_name: spec.name().into(),
        workspace: "default".into(),
        experiment: None,
        owner: "ann".into(),
        login: Some(user.name),
        job_file_json: spec.to_json(),
        task_count: spec.task_count().unwrap_or(1),
        group_index: 0,
        group_name: "main".into(),
        node_rank: 0,
        nodes: vec![GangNode {
            group_index: 0,
            name: "n1".into(),
            address: "127.0.0.1".into(),
            rank_count,
            node_id: None,
            agent_port: 0,
            agent_address: String::new(),
        }],
        gpus: Vec::<GrantedGpu>::new(),
        amounts: Amounts { cpu_milli: 2_000, memory_bytes: 0, disk_bytes: 0 },
        params,
        legacy_inherited_variables: Vec::new(),
        submit_dir: None,
        last_exit_cause: None,
        array_indexes: Vec::new(),
        time_limit_ms: None,
        gpu_parts: 0,
        feature_level: yard_core::command::FEATURE_LEVEL_MAX,
        launch: None,
        egress_policy_and_gang_addresses: None,
    }
}

/// Replaces the job file with a launch spec, as coordinators compile it.
pub(crate) fn with_launch_spec(details: AssignmentDetails) -> AssignmentDetails {
    let nodes = details.nodes.iter();
    let nodes: Vec<_> = nodes
        .map(|node| launch::GangNode {
            group_index: node.group_index,
            address: &node.address,
            rank_count: node.rank_count,
        })
        .collect();
    let node_rank = details.node_rank as usize;
    let gang = launch::Gang::new(&nodes, node_rank, details.amounts);
    let spec =
        JobSpec::from_json(&details.job_file_json).unwrap_or_else(|problems| panic!("{problems}"));
    let launch = Some(launch::compile(&spec, &gang, &launch::DataSources::NONE).unwrap());
    AssignmentDetails { launch, job_file_json: String::new(), ..details }
}

/// The desired set's entry for one assignment.
pub(crate) fn desired_entry(
    allocation: u64,
    chain: Chain,
    phase: DesiredPhase,
) -> DesiredAssignment {
    DesiredAssignment {
        id: assignment_id(allocation),
        job: JOB_ID,
        startable_task_count: chain.len(),
        chain,
        phase,
        isolation: Isolation::Fenced,
        time_limit_ms: None,
        lease_excess_ms: None,
        checkpoint_timeout_ms: None,
        permit: None,
    }
}

/// The chain of one task.
pub(crate) fn single_task_chain() -> Chain {
    Chain::of_one_task(FIRST_TASK, AttemptNumber(1))
}

/// A desired set of the given generation.
pub(crate) fn desired_set(
    generation: Generation,
    assignments: Vec<DesiredAssignment>,
) -> DesiredSet {
    let fence = Fence { incarnation: Incarnation(1), generation };
    DesiredSet { fence, lease: LeaseId(1), assignments, health_check_number: 0 }
}

/// A lease that expires `duration_ms` from now, as do its `fenced` and `tolerant` deadlines.
pub(crate) fn lease_valid_for(duration_ms: u64) -> LeaseDeadlines {
    let expires_at_ms = yard_agent_sys::boot_clock_ms() + duration_ms;
    LeaseDeadlines {
        id: LeaseId(1),
        expires_at_ms,
        fenced_until_ms: expires_at_ms,
        tolerant_until_ms: expires_at_ms,
        maintenance_until_ms: 0,
        grace_ms_max: 0,
    }
}

/// The options of a driver with this data directory.
pub(crate) fn driver_options(
    data_dir: &Path,
    node_name: &str,
    cgroups: CgroupSupport,
) -> DriverOptions {
    DriverOptions {
        data_directory: data_dir.into(),
        node_name: node_name.into(),
        yard_executable: TEST_YARD_EXECUTABLE.into(),
        job_search_path: DriverOptions::DEFAULT_JOB_SEARCH_PATH.into(),
        volume_programs: Vec::new(),
        gang_dir: None,
        cgroups,
        runs_jobs_as_agent: false,
        enforces_cpu_limits: true,
        // Jobs run as the user who runs the tests, so allow root in case that user is root.
        root_logins: vec!["root".into()],
        dropped_groups: Vec::new(),
        is_managed: false,
        gpu_device_files: GpuDeviceFiles::default(),
        initial_fence_and_sequence: (Fence::NONE, Sequence(0)),
        health_checks: None,
        staging: None,
        packages: Default::default(),
        cache_bytes: None,
    }
}

/// This machine's cgroup support, under a cgroup name that is unique to the test.
pub(crate) fn detect_cgroups(data_dir: &Path) -> CgroupSupport {
    CgroupSupport::detect(&test_cgroup_name(data_dir))
}

/// Like [`detect_cgroups`], but fails unless these controllers are available, in cgroup v1 or v2.
pub(crate) fn require_cgroups(data_dir: &Path, controllers: &[&str]) -> CgroupSupport {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let support = detect_cgroups(data_dir);
    assert_ne!(support, CgroupSupport::none(), "this test needs a writable /sys/fs/cgroup");
    for controller in controllers {
        let mut available =
            support.v1_roots.iter().map(|(name, _)| name).chain(&support.v2_controllers);
        let is_enabled = available.any(|name| name == controller);
        assert!(is_enabled, "this test needs the cgroup controller {controller}: enable it");
    }
    support
}

/// The name of a test's parent cgroup, derived from its data directory.
pub(crate) fn test_cgroup_name(data_dir: &Path) -> String {
    let name = data_dir.file_name().unwrap().to_string_lossy();
    format!("yard-test-{}", name.trim_start_matches('.'))
}

/// An agent's data directory. Dropping it removes the test's processes and cgroups, even after a
/// failure.
pub(crate) struct DataDirectory(TempDir);

impl DataDirectory {
    pub(crate) fn new() -> DataDirectory {
        DataDirectory(tempfile::tempdir().unwrap())
    }

    /// A data directory below `directory`.
    pub(crate) fn new_in(directory: &Path) -> DataDirectory {
        DataDirectory(tempfile::tempdir_in(directory).unwrap())
    }

    /// A data directory that other users can traverse, outside the jobs' private temporary
    /// directories. Requires root.
    pub(crate) fn new_traversable() -> DataDirectory {
        let directory = tempfile::tempdir_in("/var/lib").unwrap();
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o711);
        std::fs::set_permissions(directory.path(), mode).unwrap();
        DataDirectory(directory)
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for DataDirectory {
    fn drop(&mut self) {
        crate::leftovers::kill_processes_working_in(self.path());
        let support = detect_cgroups(self.path());
        let parent_cgroups =
            support.v2_root.iter().chain(support.v1_roots.iter().map(|(_, path)| path));
        for parent_cgroup in parent_cgroups {
            let entries = std::fs::read_dir(parent_cgroup).into_iter().flatten().flatten();
            for child_cgroup in entries.map(|entry| entry.path()).filter(|path| path.is_dir()) {
                kill_and_remove_cgroup(&child_cgroup);
            }
            let _ = std::fs::remove_dir(parent_cgroup);
        }
        // A job's directory tree may be too deep for `TempDir` to remove.
        let _ = yard_agent_base::tree::remove_data_directory(self.path());
    }
}

/// Kills a cgroup's processes until the cgroup can be removed, for at most 10 seconds. Retries are
/// needed because a cgroup empties only shortly after its processes exit.
fn kill_and_remove_cgroup(cgroup: &Path) {
    let deadline = std::time::Instant::now() + Duration::from_secs(10);
    while std::fs::remove_dir(cgroup).is_err() && std::time::Instant::now() < deadline {
        let _ = std::fs::write(cgroup.join("cgroup.kill"), "1");
        let remaining_pids = std::fs::read_to_string(cgroup.join("cgroup.procs"));
        for pid in remaining_pids.iter().flat_map(|pids| pids.lines()) {
            let pid = nix::unistd::Pid::from_raw(pid.parse().unwrap_or(0));
            if pid.as_raw() > 1 {
                let _ = nix::sys::signal::kill(pid, nix::sys::signal::SIGKILL);
            }
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// A node whose driver runs in this process.
pub(crate) struct TestNode {
    pub(crate) data_dir: DataDirectory,
    pub(crate) driver: DriverHandle,
    pub(crate) report_log: ReportLog,
    report_rx: tokio::sync::mpsc::Receiver<Report>,
    /// The generation of the last desired set.
    generation: u64,
}

/// The reports that a coordinator would have received.
#[derive(Default, Debug)]
pub(crate) struct ReportLog {
    pub(crate) reports: Vec<Report>,
}

impl ReportLog {
    /// One tuple for each task that has exited, in the order of the reports. Its fields are:
    ///
    /// 1. The exit cause.
    /// 2. The process's own exit status, if a cause such as a cancellation has replaced it.
    /// 3. The local rank that is blamed.
    pub(crate) fn exits(
        &self,
        assignment: AssignmentId,
    ) -> Vec<(ExitCause, Option<ExitCause>, Option<u32>)> {
        let assignment_reports =
            self.reports.iter().filter(|report| report.assignment == assignment);
        let exits = assignment_reports.filter_map(|report| match &report.kind {
            ReportKind::Exited(exits) => Some(exits),
            _ => None,
        });
        let outcome_per_task = |exit: &Exit| {
            let outcome = (exit.cause, exit.actual_status, exit.rank);
            vec![outcome; exit.link.tasks.len as usize]
        };
        exits.flatten().flat_map(outcome_per_task).collect()
    }

    /// The exit cause of each task, in order.
    pub(crate) fn exit_causes(&self, assignment: AssignmentId) -> Vec<ExitCause> {
        self.exits(assignment).into_iter().map(|(cause, _, _)| cause).collect()
    }

    /// The number of tasks that were reported as started.
    pub(crate) fn started_count(&self, assignment: AssignmentId) -> u32 {
        let assignment_reports =
            self.reports.iter().filter(|report| report.assignment == assignment);
        assignment_reports
            .map(|report| match &report.kind {
                ReportKind::Started(chain) => chain.len(),
                _ => 0,
            })
            .sum()
    }

    /// The number of tasks that were reported as recalled: taken back before they started.
    pub(crate) fn recalled_count(&self, assignment: AssignmentId) -> u32 {
        let assignment_reports =
            self.reports.iter().filter(|report| report.assignment == assignment);
        assignment_reports
            .map(|report| match &report.kind {
                ReportKind::Recalled(chain) => chain.len(),
                _ => 0,
            })
            .sum()
    }

    /// Whether the assignment was reported as reaped: all its processes are gone.
    pub(crate) fn is_reaped(&self, assignment: AssignmentId) -> bool {
        self.reports
            .iter()
            .any(|report| report.assignment == assignment && report.kind == ReportKind::Reaped)
    }

    pub(crate) fn is_ready(&self, assignment: AssignmentId) -> bool {
        self.reports
            .iter()
            .any(|report| report.assignment == assignment && report.kind == ReportKind::Ready)
    }

    /// Records a report, unless it is a duplicate.
    pub(crate) fn record(&mut self, report: Report) {
        if self.reports.last().is_none_or(|last| last.sequence < report.sequence) {
            self.reports.push(report);
        }
    }
}

impl TestNode {
    /// Starts a node with default options and a long lease.
    pub(crate) async fn start() -> TestNode {
        TestNode::start_with(DataDirectory::new(), "n1", |_| {}).await
    }

    /// Starts a node with a long lease, after `configure` has adjusted its options.
    pub(crate) async fn start_with(
        data_dir: DataDirectory,
        name: &str,
        configure: impl FnOnce(&mut DriverOptions),
    ) -> TestNode {
        let mut options = driver_options(data_dir.path(), name, detect_cgroups(data_dir.path()));
        configure(&mut options);
        let driver = Driver::start(options).await.unwrap();
        let report_rx = driver.notify_connected(Sequence(0)).await.unwrap();
        driver.apply_lease(lease_valid_for(ONE_HOUR_MS)).await.unwrap();
        TestNode { data_dir, driver, report_rx, report_log: ReportLog::default(), generation: 0 }
    }

    /// Sends the next desired set, with the details of its new assignments. Their job files are
    /// first compiled into launch specs.
    pub(crate) async fn send_desired_set(
        &mut self,
        assignments: Vec<DesiredAssignment>,
        details: Vec<(AssignmentId, AssignmentDetails)>,
    ) {
        let details = details
            .into_iter()
            .map(|(id, assignment_details)| (id, with_launch_spec(assignment_details)))
            .collect();
        self.send_desired_set_verbatim(assignments, details).await;
    }

    /// Sends a desired set whose details stay as they are, without compiling their job files into
    /// launch specs.
    pub(crate) async fn send_desired_set_verbatim(
        &mut self,
        assignments: Vec<DesiredAssignment>,
        details: Vec<(AssignmentId, AssignmentDetails)>,
    ) {
        self.generation += 1;
        self.driver
            .apply_desired_set(desired_set(Generation(self.generation), assignments), details)
            .await
            .unwrap();
    }

    /// Starts a single-node job, as the only assignment of the desired set.
    pub(crate) async fn start_job(&mut self, allocation: u64, yaml: &str) {
        self.start_assignment(allocation, details_from_yaml(yaml)).await;
    }

    /// Starts one task of an assignment, as the only assignment of the desired set.
    pub(crate) async fn start_assignment(&mut self, allocation: u64, details: AssignmentDetails) {
        let entry = desired_entry(allocation, single_task_chain(), DesiredPhase::Run);
        self.send_desired_set(vec![entry], vec![(assignment_id(allocation), details)]).await;
    }

    /// Receives and acknowledges reports until the condition holds.
    pub(crate) async fn wait_until(&mut self, condition: impl Fn(&ReportLog) -> bool) {
        while !condition(&self.report_log) {
            let next_report = tokio::time::timeout(WAIT_TIMEOUT, self.report_rx.recv()).await;
            let report =
                next_report.unwrap_or_else(|_| panic!("received only {:#?}", self.report_log));
            let report = report.expect("the driver is running");
            self.driver.acknowledge_reports(report.sequence).await.unwrap();
            self.report_log.record(report);
        }
    }

    /// Runs a job until it is reaped, and returns its exit cause.
    pub(crate) async fn run_to_exit(&mut self, allocation: u64, yaml: &str) -> ExitCause {
        self.start_job(allocation, yaml).await;
        self.wait_until(|reports| reports.is_reaped(assignment_id(allocation))).await;
        self.report_log.exit_causes(assignment_id(allocation))[0]
    }

    pub(crate) fn read_log(&self, task: u32, writer: WriterId, kind: StreamKind) -> String {
        read_log(self.data_dir.path(), task, writer, kind)
    }
}

/// Reads the first 64 KiB of a log of a task's first attempt.
pub(crate) fn read_log(data_dir: &Path, task: u32, writer: WriterId, kind: StreamKind) -> String {
    let logs = AttemptLogs::new(&Paths::new(data_dir), JOB_ID, task, AttemptNumber(1));
    let reader = match logs.open(writer, kind) {
        // The stderr file is created with its first byte.
        Err(LogError::Missing) if kind == StreamKind::Stderr => return String::new(),
        reader => reader.unwrap(),
    };
    let piece = reader.read(0, 65_536).unwrap();
    let LogPiece::Bytes(bytes) = piece else { panic!("{piece:?}") };
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Polls until a condition holds, and panics after a timeout. It is for conditions that no report
/// announces, such as the existence of a file.
pub(crate) fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(std::time::Instant::now() < deadline, "timed out waiting until: {description}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Whether a process exists and is not a zombie.
pub(crate) fn is_alive(pid: i32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
    state.is_some_and(|state| !matches!(state, 'Z' | 'X'))
}

/// Parses lines of `NAME=value` into a map.
pub(crate) fn parse_variables(text: &str) -> BTreeMap<String, String> {
    let lines = text.lines().filter_map(|line| line.split_once('='));
    lines.map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

/// An agent in its own process, so that a test can kill it.
pub(crate) struct AgentProcess {
    child: Child,
    stdin: ChildStdin,
    /// The lines of the agent's stdout, each an encoded report.
    line_rx: mpsc::Receiver<String>,
}

impl AgentProcess {
    pub(crate) fn start(data_dir: &Path) -> AgentProcess {
        AgentProcess::start_with_cgroup(data_dir, &test_cgroup_name(data_dir))
    }

    /// Starts an agent with this parent cgroup. The name `none` disables cgroups.
    pub(crate) fn start_with_cgroup(data_dir: &Path, cgroup: &str) -> AgentProcess {
        AgentProcess::spawn(
            Command::new(TEST_YARD_EXECUTABLE).arg("agent").arg(data_dir).arg(cgroup),
        )
    }

    /// Starts an agent with a custom command. That command must be the agent itself, or `exec` it.
    pub(crate) fn spawn(command: &mut Command) -> AgentProcess {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let stdin = child.stdin.take().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (line_tx, line_rx) = mpsc::channel();
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                if line_tx.send(line).is_err() {
                    return;
                }
            }
        });
        AgentProcess { child, stdin, line_rx }
    }

    fn send_line(&mut self, line: &str) {
        // Ignore errors: the agent may have been killed.
        let _ = writeln!(self.stdin, "{line}");
    }

    pub(crate) fn grant_lease(&mut self, duration_ms: u64) {
        self.send_line(&format!("lease {duration_ms} {duration_ms}"));
    }

    /// Grants a lease that expires after `duration_ms`, but lets `fenced` ranks run for
    /// `fenced_duration_ms`.
    pub(crate) fn grant_lease_with_fence_time(
        &mut self,
        duration_ms: u64,
        fenced_duration_ms: u64,
    ) {
        self.send_line(&format!("lease {duration_ms} {fenced_duration_ms}"));
    }

    pub(crate) fn acknowledge(&mut self, last_sequence: Sequence) {
        self.send_line(&format!("acknowledged {last_sequence}"));
    }

    /// Sends `desired` and `details`, whose job files are first compiled into launch specs.
    pub(crate) fn send_desired_set(
        &mut self,
        desired: &DesiredSet,
        details: &[(AssignmentId, AssignmentDetails)],
    ) {
        let to_hex =
            |bytes: Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let desired = to_hex(minicbor::to_vec(desired).unwrap());
        let details = details.iter().map(|(id, details)| (*id, with_launch_spec(details.clone())));
        let details = to_hex(minicbor::to_vec(details.collect::<Vec<_>>()).unwrap());
        self.send_line(&format!("desired {desired} {details}"));
    }

    /// Waits for the next report.
    pub(crate) fn next_report(&mut self) -> Report {
        decode_report(&self.line_rx.recv_timeout(WAIT_TIMEOUT).expect("the agent reports"))
    }

    /// Receives and acknowledges reports until the condition holds.
    pub(crate) fn wait_until(
        &mut self,
        report_log: &mut ReportLog,
        condition: impl Fn(&ReportLog) -> bool,
    ) {
        while !condition(report_log) {
            let report = self.next_report();
            self.acknowledge(report.sequence);
            report_log.record(report);
        }
    }

    /// Like [`AgentProcess::wait_until`], but also stops if the agent exits. Returns whether the
    /// condition holds.
    pub(crate) fn wait_until_or_agent_exit(
        &mut self,
        report_log: &mut ReportLog,
        condition: impl Fn(&ReportLog) -> bool,
    ) -> bool {
        while !condition(report_log) {
            let report = match self.line_rx.recv_timeout(WAIT_TIMEOUT) {
                Ok(line) => decode_report(&line),
                Err(mpsc::RecvTimeoutError::Disconnected) => return false,
                Err(mpsc::RecvTimeoutError::Timeout) => panic!("received only {report_log:#?}"),
            };
            self.acknowledge(report.sequence);
            report_log.record(report);
        }
        true
    }

    /// The agent's pid.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Stops the agent gracefully, by closing its standard input.
    pub(crate) fn shutdown(self) {
        let AgentProcess { mut child, stdin, .. } = self;
        drop(stdin);
        assert!(child.wait().unwrap().success());
    }

    /// Kills the agent with SIGKILL.
    pub(crate) fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

/// Decodes a report from hexadecimal CBOR.
fn decode_report(line: &str) -> Report {
    let byte_at = |offset: usize| u8::from_str_radix(&line[offset..offset + 2], 16).unwrap();
    let bytes: Vec<u8> = (0..line.len()).step_by(2).map(byte_at).collect();
    minicbor::decode(&bytes).unwrap()
}

/// The directory of the shim of an assignment.
pub(crate) fn shim_directory(data_dir: &Path, allocation: u64) -> PathBuf {
    Paths::new(data_dir).shim_dir(assignment_id(allocation))
}
