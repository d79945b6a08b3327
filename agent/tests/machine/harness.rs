//! The test harness: a node with a driver, and the messages that a coordinator would send it.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use tempfile::TempDir;
use yard_agent::driver::{Driver, Handle, Options};
use yard_agent_base::cgroup::{CgroupSupport, GpuDeviceFiles, GrantedGpu};
use yard_agent_base::logs::{AttemptLogs, Kind, LogError, Piece, Writer};
use yard_agent_base::paths::Paths;
use yard_agent_shim::launch::{Assignment, GangNode, TaskParams};
use yard_common::id::{
    AllocationId, AttemptNumber, Generation, Incarnation, JobId, LeaseId, Sequence,
};
use yard_common::spec::JobSpec;
use yard_common::{Amounts, ExitCause};
use yard_core::agent::{
    AssignmentId, Chain, Desired, DesiredAssignment, DesiredPhase, Exit, Fence, Isolation, Lease,
    Report, ReportKind,
};
use yard_core::launch;

/// The test executable, which runs as the shim and as a killable agent.
pub(crate) const HOST: &str = env!("CARGO_BIN_EXE_yard-agent-host");
/// The timeout of every wait. It only detects hangs.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
/// A lease or grace period that outlasts every test.
pub(crate) const LONG_MS: u64 = 3_600_000;
/// The job that assignments belong to by default.
pub(crate) const JOB_ID: JobId = JobId(812);

/// The id of an allocation's assignment in node group 0.
pub(crate) fn id(allocation: u64) -> AssignmentId {
    AssignmentId { allocation: AllocationId(allocation), group: 0 }
}

/// The assignment of a single-node job with this job file.
pub(crate) fn assignment(yaml: &str) -> Assignment {
    let spec = JobSpec::from_yaml(yaml).unwrap_or_else(|problems| panic!("{problems}"));
    let rank_count = spec.ranks_per_node.fixed().map_or(1, |rank_count| rank_count.get());
    let user = nix::unistd::User::from_uid(nix::unistd::geteuid()).unwrap().unwrap();
    let params_by_task = spec.sweep.iter().flat_map(|sweep| {
        (0..spec.task_count().unwrap_or(1)).map(move |task| (task, sweep.task(task)))
    });
    let params = params_by_task
        .map(|(task, params)| TaskParams {
            task,
            params: params.into_iter().map(|(name, value)| (name.to_string(), value)).collect(),
        })
        .collect();
    Assignment {
        job: JOB_ID,
        job_name: spec.name().into(),
        workspace: "default".into(),
        experiment: None,
        owner: "ann".into(),
        login: Some(user.name),
        spec: spec.to_json(),
        task_count: spec.task_count().unwrap_or(1),
        group: 0,
        group_name: "main".into(),
        node_rank: 0,
        nodes: vec![GangNode {
            group: 0,
            name: "n1".into(),
            address: "127.0.0.1".into(),
            ranks: rank_count,
            node: None,
            port: 0,
            agent_address: String::new(),
        }],
        gpus: Vec::<GrantedGpu>::new(),
        amounts: Amounts { cpu_milli: 2_000, memory_bytes: 0, disk_bytes: 0 },
        params,
        inherited: Vec::new(),
        code_dir: None,
        submit_dir: None,
        last_cause: None,
        display_indexes: Vec::new(),
        time_limit_ms: None,
        gpu_parts: 0,
        level: yard_core::command::FEATURE_LEVEL_MAX,
        launch: None,
        egress: None,
    }
}

/// Replaces the job file with a launch spec, as a current coordinator does.
fn compiled(assignment: Assignment) -> Assignment {
    let nodes = assignment.nodes.iter();
    let nodes: Vec<_> = nodes
        .map(|node| launch::GangNode {
            group: node.group,
            address: &node.address,
            ranks: node.ranks,
        })
        .collect();
    let node_rank = assignment.node_rank as usize;
    let gang = launch::Gang::new(&nodes, node_rank, assignment.amounts);
    let spec = JobSpec::from_json(&assignment.spec).unwrap_or_else(|problems| panic!("{problems}"));
    let launch = Some(launch::compile(&spec, &gang, &launch::Sources::NONE).unwrap());
    Assignment { launch, spec: String::new(), ..assignment }
}

/// The desired set's entry for one assignment.
pub(crate) fn desired_entry(
    allocation: u64,
    chain: Chain,
    phase: DesiredPhase,
) -> DesiredAssignment {
    DesiredAssignment {
        id: id(allocation),
        job: JOB_ID,
        keep: chain.len(),
        chain,
        phase,
        isolation: Isolation::Fenced,
        time_limit_ms: None,
        lease_extra_ms: None,
        checkpoint_ms: None,
        permit: None,
    }
}

/// The chain of one task.
pub(crate) fn single_task() -> Chain {
    Chain::one(0, AttemptNumber(1))
}

/// A desired set of the given generation.
pub(crate) fn desired_set(generation: u64, assignments: Vec<DesiredAssignment>) -> Desired {
    let fence = Fence { incarnation: Incarnation(1), generation: Generation(generation) };
    Desired { fence, lease: LeaseId(1), assignments, check: 0 }
}

/// A lease whose deadlines are all `duration_ms` from now.
pub(crate) fn lease(duration_ms: u64) -> Lease {
    let expires_at_ms = yard_agent_sys::boot_ms() + duration_ms;
    Lease {
        id: LeaseId(1),
        strict_ms: expires_at_ms,
        fenced_ms: expires_at_ms,
        tolerant_ms: expires_at_ms,
        maintenance_ms: 0,
        grace_ms: 0,
    }
}

/// The options of a driver with this data directory.
pub(crate) fn options(data_dir: &Path, node_name: &str, cgroups: CgroupSupport) -> Options {
    Options {
        root: data_dir.into(),
        node: node_name.into(),
        program: HOST.into(),
        job_path: Options::JOB_PATH.into(),
        volume_programs: Vec::new(),
        gang_dir: None,
        cgroups,
        jobs_as_agent: false,
        cpus_bound: true,
        // Jobs run as the user who runs the tests.
        root_logins: vec!["root".into()],
        dropped_groups: Vec::new(),
        is_managed: false,
        gpu_nodes: GpuDeviceFiles::default(),
        initial_state: (Fence::NONE, Sequence(0)),
        checks: None,
        stages: None,
        packages: Default::default(),
        cache_bytes: None,
    }
}

/// This machine's cgroup support, under a cgroup name that is unique to the test.
pub(crate) fn cgroups(data_dir: &Path) -> CgroupSupport {
    CgroupSupport::detect(&group_name(data_dir))
}

/// Like [`cgroups`], but fails unless these controllers are available, in cgroup v1 or v2.
pub(crate) fn need_cgroups(data_dir: &Path, controllers: &[&str]) -> CgroupSupport {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let support = cgroups(data_dir);
    assert_ne!(support, CgroupSupport::none(), "this test needs a writable /sys/fs/cgroup");
    for controller in controllers {
        let mut available = support.v1.iter().map(|(name, _)| name).chain(&support.controllers);
        let is_enabled = available.any(|name| name == controller);
        assert!(is_enabled, "this test needs the cgroup controller {controller}: enable it");
    }
    support
}

/// The name of a test's parent cgroup, derived from its data directory.
pub(crate) fn group_name(data_dir: &Path) -> String {
    let name = data_dir.file_name().unwrap().to_string_lossy();
    format!("yard-test-{}", name.trim_start_matches('.'))
}

/// An agent's data directory. Dropping it removes the test's processes and cgroups, even after a
/// failure.
pub(crate) struct Root(TempDir);

impl Root {
    pub(crate) fn new() -> Root {
        Root(tempfile::tempdir().unwrap())
    }

    /// A data directory below `directory`.
    pub(crate) fn below(directory: &Path) -> Root {
        Root(tempfile::tempdir_in(directory).unwrap())
    }

    /// A data directory that other users can traverse, outside the jobs' private temporary
    /// directories. Requires root.
    pub(crate) fn open_to_all() -> Root {
        let directory = tempfile::tempdir_in("/var/lib").unwrap();
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o711);
        std::fs::set_permissions(directory.path(), mode).unwrap();
        Root(directory)
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for Root {
    fn drop(&mut self) {
        crate::leftovers::kill_below(self.path());
        let support = cgroups(self.path());
        let parent_cgroups = support.v2.iter().chain(support.v1.iter().map(|(_, path)| path));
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

/// Kills a cgroup's processes until the cgroup can be removed, for at most 10 seconds. A cgroup
/// empties shortly after its processes exit. Standby shims exit on their own, and their new parent
/// reaps them.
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
pub(crate) struct Node {
    pub(crate) root: Root,
    pub(crate) handle: Handle,
    pub(crate) received: ReportLog,
    reports: tokio::sync::mpsc::Receiver<Report>,
    /// The generation of the last desired set.
    generation: u64,
}

/// The reports that a coordinator would have received.
#[derive(Default, Debug)]
pub(crate) struct ReportLog {
    pub(crate) reports: Vec<Report>,
}

impl ReportLog {
    /// The exit cause, process status and blamed rank of each task, in order.
    pub(crate) fn exits(
        &self,
        assignment: AssignmentId,
    ) -> Vec<(ExitCause, Option<ExitCause>, Option<u32>)> {
        let assignment_reports =
            self.reports.iter().filter(|report| report.assignment == assignment);
        let exits = assignment_reports.filter_map(|report| match &report.what {
            ReportKind::Exited(exits) => Some(exits),
            _ => None,
        });
        let outcome_per_task = |exit: &Exit| {
            let outcome = (exit.cause, exit.status, exit.rank);
            vec![outcome; exit.link.tasks.len as usize]
        };
        exits.flatten().flat_map(outcome_per_task).collect()
    }

    /// The exit cause of each task, in order.
    pub(crate) fn causes(&self, assignment: AssignmentId) -> Vec<ExitCause> {
        self.exits(assignment).into_iter().map(|(cause, _, _)| cause).collect()
    }

    /// The number of tasks that were reported as started.
    pub(crate) fn started(&self, assignment: AssignmentId) -> u32 {
        let assignment_reports =
            self.reports.iter().filter(|report| report.assignment == assignment);
        assignment_reports
            .map(|report| match &report.what {
                ReportKind::Started(chain) => chain.len(),
                _ => 0,
            })
            .sum()
    }

    /// The number of tasks that were reported as recalled.
    pub(crate) fn recalled(&self, assignment: AssignmentId) -> u32 {
        let assignment_reports =
            self.reports.iter().filter(|report| report.assignment == assignment);
        assignment_reports
            .map(|report| match &report.what {
                ReportKind::Recalled(tail) => tail.len(),
                _ => 0,
            })
            .sum()
    }

    pub(crate) fn is_reaped(&self, assignment: AssignmentId) -> bool {
        self.reports
            .iter()
            .any(|report| report.assignment == assignment && report.what == ReportKind::Reaped)
    }

    pub(crate) fn is_ready(&self, assignment: AssignmentId) -> bool {
        self.reports
            .iter()
            .any(|report| report.assignment == assignment && report.what == ReportKind::Ready)
    }

    /// Records a report, unless it is a duplicate.
    pub(crate) fn record(&mut self, report: Report) {
        if self.reports.last().is_none_or(|last| last.sequence < report.sequence) {
            self.reports.push(report);
        }
    }
}

impl Node {
    /// Starts a node with default options and a long lease.
    pub(crate) async fn start() -> Node {
        Node::with(Root::new(), "n1", |_| {}).await
    }

    /// Starts a node with a long lease, after `configure` has adjusted its options.
    pub(crate) async fn with(
        data_dir: Root,
        name: &str,
        configure: impl FnOnce(&mut Options),
    ) -> Node {
        let mut options = options(data_dir.path(), name, cgroups(data_dir.path()));
        configure(&mut options);
        let driver = Driver::start(options).await.unwrap();
        let report_rx = driver.connected(Sequence(0)).await.unwrap();
        driver.lease(lease(LONG_MS)).await.unwrap();
        Node {
            root: data_dir,
            handle: driver,
            reports: report_rx,
            received: ReportLog::default(),
            generation: 0,
        }
    }

    /// Sends the next desired set, with the details of its new assignments.
    pub(crate) async fn send_desired(
        &mut self,
        assignments: Vec<DesiredAssignment>,
        details: Vec<(AssignmentId, Assignment)>,
    ) {
        let details =
            details.into_iter().map(|(id, assignment)| (id, compiled(assignment))).collect();
        self.send_desired_uncompiled(assignments, details).await;
    }

    /// Sends a desired set without compiling the details into launch specs.
    pub(crate) async fn send_desired_uncompiled(
        &mut self,
        assignments: Vec<DesiredAssignment>,
        details: Vec<(AssignmentId, Assignment)>,
    ) {
        self.generation += 1;
        self.handle.desired(desired_set(self.generation, assignments), details).await.unwrap();
    }

    /// Starts a single-node job, as the only assignment of the desired set.
    pub(crate) async fn run(&mut self, allocation: u64, yaml: &str) {
        self.start_assignment(allocation, assignment(yaml)).await;
    }

    /// Starts one task of an assignment, as the only assignment of the desired set.
    pub(crate) async fn start_assignment(&mut self, allocation: u64, assignment: Assignment) {
        let entry = desired_entry(allocation, single_task(), DesiredPhase::Run);
        self.send_desired(vec![entry], vec![(id(allocation), assignment)]).await;
    }

    /// Receives and acknowledges reports until the condition holds.
    pub(crate) async fn wait_until(&mut self, condition: impl Fn(&ReportLog) -> bool) {
        while !condition(&self.received) {
            let next_report = tokio::time::timeout(TIMEOUT, self.reports.recv()).await;
            let report =
                next_report.unwrap_or_else(|_| panic!("received only {:#?}", self.received));
            let report = report.expect("the driver is running");
            self.handle.acknowledged(report.sequence).await.unwrap();
            self.received.record(report);
        }
    }

    /// Runs a job until it is reaped, and returns its exit cause.
    pub(crate) async fn run_to_exit(&mut self, allocation: u64, yaml: &str) -> ExitCause {
        self.run(allocation, yaml).await;
        self.wait_until(|received| received.is_reaped(id(allocation))).await;
        self.received.causes(id(allocation))[0]
    }

    pub(crate) fn output(&self, task: u32, writer: Writer, kind: Kind) -> String {
        output(self.root.path(), task, writer, kind)
    }
}

/// Reads the first 64 KiB of a log of a task's first attempt.
pub(crate) fn output(data_dir: &Path, task: u32, writer: Writer, kind: Kind) -> String {
    let logs = AttemptLogs::new(&Paths::new(data_dir), JOB_ID, task, AttemptNumber(1));
    let reader = match logs.open(writer, kind) {
        // The stderr file is created with its first byte.
        Err(LogError::Missing) if kind == Kind::Err => return String::new(),
        reader => reader.unwrap(),
    };
    let piece = reader.read(0, 65_536).unwrap();
    let Piece::Bytes(bytes) = piece else { panic!("{piece:?}") };
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Polls for a condition that no report announces, such as a file.
pub(crate) fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = std::time::Instant::now() + TIMEOUT;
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
pub(crate) fn variables(text: &str) -> BTreeMap<String, String> {
    let lines = text.lines().filter_map(|line| line.split_once('='));
    lines.map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

/// An agent in its own process, so that a test can kill it.
pub(crate) struct Agent {
    child: Child,
    input: ChildStdin,
    /// The lines of the agent's stdout, each an encoded report.
    lines: mpsc::Receiver<String>,
}

impl Agent {
    pub(crate) fn start(data_dir: &Path) -> Agent {
        Agent::with_cgroup(data_dir, &group_name(data_dir))
    }

    pub(crate) fn with_cgroup(data_dir: &Path, cgroup: &str) -> Agent {
        Agent::run(Command::new(HOST).arg("agent").arg(data_dir).arg(cgroup))
    }

    /// Starts an agent with a command that execs it.
    pub(crate) fn run(command: &mut Command) -> Agent {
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
        Agent { child, input: stdin, lines: line_rx }
    }

    fn send_line(&mut self, line: &str) {
        // Ignore errors: the agent may have been killed.
        let _ = writeln!(self.input, "{line}");
    }

    pub(crate) fn lease(&mut self, duration_ms: u64) {
        self.send_line(&format!("lease {duration_ms} {duration_ms}"));
    }

    /// Grants a lease with a separate deadline for `fenced` ranks.
    pub(crate) fn lease_fenced(&mut self, duration_ms: u64, fenced_duration_ms: u64) {
        self.send_line(&format!("lease {duration_ms} {fenced_duration_ms}"));
    }

    pub(crate) fn acknowledge(&mut self, up_to: Sequence) {
        self.send_line(&format!("acknowledged {up_to}"));
    }

    pub(crate) fn send_desired(
        &mut self,
        desired: &Desired,
        details: &[(AssignmentId, Assignment)],
    ) {
        let to_hex =
            |bytes: Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let desired = to_hex(minicbor::to_vec(desired).unwrap());
        let details = to_hex(minicbor::to_vec(details).unwrap());
        self.send_line(&format!("desired {desired} {details}"));
    }

    /// Waits for the next report.
    pub(crate) fn report(&mut self) -> Report {
        decode(&self.lines.recv_timeout(TIMEOUT).expect("the agent reports"))
    }

    /// Receives and acknowledges reports until the condition holds.
    pub(crate) fn wait_until(
        &mut self,
        report_log: &mut ReportLog,
        condition: impl Fn(&ReportLog) -> bool,
    ) {
        while !condition(report_log) {
            let report = self.report();
            self.acknowledge(report.sequence);
            report_log.record(report);
        }
    }

    /// Like [`Agent::wait_until`], but returns false if the agent dies first.
    pub(crate) fn wait_until_or_death(
        &mut self,
        report_log: &mut ReportLog,
        condition: impl Fn(&ReportLog) -> bool,
    ) -> bool {
        while !condition(report_log) {
            let report = match self.lines.recv_timeout(TIMEOUT) {
                Ok(line) => decode(&line),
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
        let Agent { mut child, input: stdin, .. } = self;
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
fn decode(line: &str) -> Report {
    let byte_at = |offset: usize| u8::from_str_radix(&line[offset..offset + 2], 16).unwrap();
    let bytes: Vec<u8> = (0..line.len()).step_by(2).map(byte_at).collect();
    minicbor::decode(&bytes).unwrap()
}

/// The directory of the shim of an assignment.
pub(crate) fn shim_directory(data_dir: &Path, allocation: u64) -> PathBuf {
    Paths::new(data_dir).shim(id(allocation))
}
