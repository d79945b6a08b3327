//! Builds the processes of a task on this node from the launch spec.
//!
//! A *launcher* here is a program, such as `mpirun`, that starts ranks in place of the shim.

use super::command::expand_arguments;
use super::container::Container;
use super::environment::{self, Variables};
use super::mpi::{self, MpiBootstrapProtocol};
use super::mpi_kind::DetectedMpi;
use super::sandbox::{NamedProgram, Sandbox};
use super::shim_input::ShimInput;
use super::{port, virtual_env};
use crate::log_export::{ExportTarget, LogExport};
use crate::pmix;
use std::ffi::CString;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{SystemTime, UNIX_EPOCH};
use yard_agent_base::logs::UnflushedLogs;
use yard_agent_base::paths::Paths;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::search_path;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_base::task_files::{self, TaskLogFiles};
use yard_agent_sys::{CpuBinding, ProcessLimit};
use yard_common::id::{AttemptNumber, TaskIndex};
use yard_common::node_event::{EventKind, NodeEvent};
use yard_core::launch::{RANK_PIPES_DIR, StartMode, default_port};

/// Which of a task's processes this node's shim starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShimDuty {
    /// The shim starts this node's ranks.
    StartsRanks,
    /// The shim starts a launcher, which starts the ranks of the whole gang.
    StartsLauncher,
    /// The shim runs the remote commands that the first node requests. They come from its launcher,
    /// or with `StartMode::FirstRank` from the first rank.
    RunsRemoteCommands,
}

/// One process to start.
#[derive(Debug)]
pub(crate) struct Process {
    /// Its rank on this node; `None` for a process that is not a rank, such as a launcher.
    pub(crate) local_rank: Option<u32>,
    /// The executable's candidate paths, in search order.
    pub(crate) executable_paths: Vec<CString>,
    /// The argument vector, starting with the program's name.
    pub(crate) argv: Vec<CString>,
    /// The environment, as `NAME=value` strings.
    pub(crate) variables: Vec<CString>,
    /// The log files for stdout and stderr.
    pub(crate) log_files: [PathBuf; 2],
    /// The CPUs that it is bound to; `None` if it may use all.
    pub(crate) cpu_binding: Option<CpuBinding>,
    /// Text to write at the start of its stderr, such as a warning about a missing virtual
    /// environment.
    pub(crate) stderr_preamble: Option<String>,
    /// Its standard input, if any.
    pub(crate) stdin: Option<File>,
    /// Its working directory; `None` for that of the ranks.
    pub(crate) workdir: Option<CString>,
    /// Whether it keeps the agent's user and privileges, instead of running as the job's user.
    pub(crate) is_privileged: bool,
    /// Whether it runs outside the job's image, because its executable is a file of the node.
    pub(crate) runs_outside_image: bool,
    /// Whether it gets the root directory of the job's image as the file descriptor `EXTRA_FD`.
    pub(crate) gets_image_root: bool,
    /// The container of the job step that it belongs to, if that step has its own image.
    pub(crate) step_container: Option<Rc<Container>>,
    /// Its umask; `None` for the job's.
    pub(crate) umask: Option<u32>,
    /// Its stack size limit; `None` for the job's.
    pub(crate) stack_limit: Option<ProcessLimit>,
}

/// A named pipe for the stdout or stderr of a rank that a launcher starts.
#[derive(Debug)]
pub(crate) struct LogPipe {
    pub(crate) pipe_path: PathBuf,
    /// The log file to which the pipe is copied.
    pub(crate) log_file: PathBuf,
}

/// The values that all processes of a task on this node share.
#[derive(Debug)]
pub(super) struct TaskContext {
    pub(super) task: TaskIndex,
    pub(super) attempt: AttemptNumber,
    pub(super) log_files: TaskLogFiles,
    /// The rendezvous port of the first rank.
    pub(super) rendezvous_port: u16,
    /// When the time limit expires, in seconds since the Unix epoch.
    pub(super) deadline_wall_s: Option<u64>,
}

/// The processes, pipes and MPI setup of one task on this node.
#[derive(Debug)]
pub(crate) struct TaskLaunch {
    /// Which processes this node's shim starts.
    pub(crate) duty: ShimDuty,
    /// The processes to start immediately.
    pub(crate) processes: Vec<Process>,
    /// The MPI of the ranks; `None` if they use none.
    mpi: Option<DetectedMpi>,
    /// The MPI bootstrap protocol that the shim serves, if any.
    pub(crate) protocol: Option<MpiBootstrapProtocol>,
    /// Whether the gang has one rank.
    is_single_rank: bool,
    /// The log pipes of ranks that a launcher starts.
    pub(crate) log_pipes: Vec<LogPipe>,
    /// The pipes on which those ranks report their exit, each with its local rank.
    pub(crate) exit_pipes: Vec<(u32, PathBuf)>,
    pub(super) context: TaskContext,
    /// The variables of the gang's launcher and of its remote commands; `None` if the shim starts
    /// the ranks.
    launcher_variables: Option<Variables>,
}

impl Sandbox {
    /// The attempt's log export; `None` unless the job sets `logs.dir`.
    fn log_export(&self, task: TaskIndex, attempt: AttemptNumber) -> Option<LogExport> {
        let ShimInput { settings, .. } = &self.shim_input;
        let log_settings = &self.launch.logs;
        let dir = log_settings.export_dir.as_ref()?.to_string();
        let subdirectory = self.attempt_subdirectory(task, attempt);
        let target = ExportTarget::new(dir, self.account.identity.as_ref(), self.umask());
        Some(LogExport {
            target,
            subdirectory,
            node: settings.node_name.clone(),
            local_copy_bytes_max: log_settings.rank_bytes_max,
        })
    }

    /// Creates the log directory of a task, and records its log export there. Also records the
    /// directories in which the task saves its results.
    pub(crate) fn create_task_files(
        &self,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Result<TaskLogFiles, PrepareError> {
        if !self.is_for_spare {
            let input = &self.shim_input;
            let marker =
                UnflushedLogs { job: input.assignment.job, task, attempt, assignment: input.id };
            // A full disk is reported below.
            let _ = marker.create(&Paths::new(&input.settings.data_directory));
        }
        let files = task_files::create_task_log_directory(
            self.log_directory(task, attempt),
            &self.account,
        )?;
        if let Some(export) = self.log_export(task, attempt) {
            export.save(&files.directory).map_err(|source| PrepareError::FileAccess {
                path: files.directory.clone(),
                source,
            })?;
        }
        self.record_result_paths(task, attempt);
        Ok(files)
    }

    /// The rendezvous port that the job sets explicitly, if any.
    fn fixed_port(&self) -> Option<u16> {
        self.launch.rendezvous_port.and_then(|port| port.fixed_port)
    }

    /// The rendezvous port that all nodes derive independently.
    fn agreed_port(&self) -> u16 {
        self.fixed_port().unwrap_or_else(|| default_port(self.shim_input.id.allocation))
    }

    /// Whether the first rank runs on this node and listens on a rendezvous port.
    fn hosts_rendezvous(&self) -> bool {
        self.launch.rendezvous_port.is_some() && self.shim_input.assignment.node_rank == 0
    }

    /// Chooses the rendezvous port. On the first node, checks that the port is free.
    fn choose_rendezvous_port(&self) -> Result<u16, PrepareError> {
        let agreed_port = self.agreed_port();
        if !self.hosts_rendezvous() || port::is_free(agreed_port) {
            return Ok(agreed_port);
        }
        // If no other node needs to know the port, any free port will do.
        let is_single_node = self.shim_input.assignment.nodes.len() == 1;
        let may_use_other_port = is_single_node && self.fixed_port().is_none();
        let other_port = may_use_other_port
            .then(port::ReservedPort::reserve)
            .flatten()
            .map(|reserved_port| reserved_port.number);
        other_port.ok_or_else(|| PrepareError::PortInUse {
            port: agreed_port,
            node: self.shim_input.settings.node_name.clone(),
        })
    }

    /// The arguments of a program, expanded with these variables.
    pub(super) fn program_arguments(
        &self,
        program: NamedProgram<'_>,
        variables: &Variables,
    ) -> Vec<String> {
        let script_path = self.script_path(program).unwrap_or_default();
        expand_arguments(&program.program.arguments, &script_path.to_string_lossy(), variables)
    }

    /// Builds this node's processes for a task of the chain, and creates the task's log directory.
    pub(crate) fn prepare_task_launch(
        &self,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Result<TaskLaunch, PrepareError> {
        let assignment = &self.shim_input.assignment;
        let context = self.create_task_context(task, attempt)?;
        let mpi = self.detect_mpi(&context)?;
        let protocol = self.bootstrap_protocol(mpi.as_ref());
        let duty = self.shim_duty(protocol);
        let mut launcher_variables =
            (duty != ShimDuty::StartsRanks).then(|| self.environment(&context, None));
        if let (StartMode::FirstRank, Some(variables)) =
            (&self.launch.start_mode, &mut launcher_variables)
        {
            self.exclude_bridge_interfaces(variables);
        }
        let mut processes = Vec::new();
        let mut log_pipes = Vec::new();
        let mut exit_pipes = Vec::new();
        if let (StartMode::Program(launcher_program), Some(variables)) =
            (&self.launch.start_mode, &mut launcher_variables)
        {
            environment::add_expanded_variables(&launcher_program.variables, variables);
            if launcher_program.mpi.is_some() {
                mpi::skip_fabric_probing(variables);
            }
            self.exclude_bridge_interfaces(variables);
            log_pipes = self.prepare_log_pipes(&context.log_files)?;
            exit_pipes = self.exit_pipes();
            if duty == ShimDuty::StartsLauncher {
                let no_script_path = "";
                let mut argv =
                    expand_arguments(&launcher_program.arguments, no_script_path, variables);
                argv.extend(self.rank_command_line(variables));
                processes.push(new_process(
                    None,
                    &argv,
                    variables,
                    context.log_files.stream_paths("launcher"),
                )?);
            }
        }
        for local_rank in self.local_ranks().filter(|_| duty == ShimDuty::StartsRanks) {
            let mut variables = self.environment(&context, Some(local_rank));
            if let (Some(protocol), StartMode::Program(launcher_program)) =
                (protocol, &self.launch.start_mode)
            {
                environment::add_expanded_variables(&launcher_program.variables, &mut variables);
                mpi::skip_fabric_probing(&mut variables);
                self.set_protocol_variables(protocol, local_rank, &mut variables);
            }
            self.exclude_bridge_interfaces(&mut variables);
            let argv = self.rank_command_line(&variables);
            let log_files = context.log_files.stream_paths(&self.log_file_stem(local_rank));
            let process = new_process(Some(local_rank), &argv, &variables, log_files)?;
            processes.push(Process { cpu_binding: self.rank_cpu_binding(local_rank), ..process });
        }
        self.report_start_events(&context.log_files.directory, processes.first_mut());
        Ok(TaskLaunch {
            duty,
            processes,
            mpi,
            protocol,
            is_single_rank: assignment.world_size() == 1,
            log_pipes,
            exit_pipes,
            context,
            launcher_variables,
        })
    }

    /// The context of a task that is about to start. Creates its log directory, writes the notes
    /// for the user there, and chooses the rendezvous port.
    fn create_task_context(
        &self,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Result<TaskContext, PrepareError> {
        let log_files = self.create_task_files(task, attempt)?;
        log_files.append_notes(&self.notes, &self.account);
        let time_limit_ms = self.shim_input.assignment.time_limit_ms;
        let deadline_wall_s =
            time_limit_ms.and_then(|limit_ms| now_wall_s()?.checked_add(limit_ms / 1_000));
        Ok(TaskContext {
            task,
            attempt,
            log_files,
            rendezvous_port: self.choose_rendezvous_port()?,
            deadline_wall_s,
        })
    }

    /// Which processes this node's shim starts, given the MPI bootstrap protocol that it serves.
    fn shim_duty(&self, protocol: Option<MpiBootstrapProtocol>) -> ShimDuty {
        let is_first_node = self.shim_input.assignment.node_rank == 0;
        match &self.launch.start_mode {
            StartMode::Ranks => ShimDuty::StartsRanks,
            StartMode::Program(_) if protocol.is_some() => ShimDuty::StartsRanks,
            StartMode::FirstRank if is_first_node => ShimDuty::StartsRanks,
            StartMode::Program(_) if is_first_node => ShimDuty::StartsLauncher,
            StartMode::FirstRank | StartMode::Program(_) => ShimDuty::RunsRemoteCommands,
        }
    }

    /// Records the events of a task's start, and prints them in the first process's stderr.
    fn report_start_events(&self, log_directory: &Path, first_process: Option<&mut Process>) {
        let events = self.start_events();
        for event in &events {
            task_files::record_event(log_directory, event);
        }
        if let Some(first_process) = first_process {
            let printed_events = events.iter().filter(|event| event.kind != EventKind::Image);
            let preamble: String = printed_events.map(NodeEvent::log_line).collect();
            first_process.stderr_preamble = Some(preamble).filter(|text| !text.is_empty());
        }
    }

    /// Why the job cannot have the virtual environment that was active at submission.
    pub(crate) fn missing_environment_problem(&self) -> Option<String> {
        if self.launch.package_file.is_some() || self.launch.image.is_some() {
            return None;
        }
        let node = &self.shim_input.settings.node_name;
        virtual_env::missing_environment_warning(&self.launch.env, |it| self.to_shim_path(it), node)
    }

    /// The events with which each task starts: those about the virtual environment, and those of
    /// the preparation.
    fn start_events(&self) -> Vec<NodeEvent> {
        let mut events = Vec::new();
        match &self.virtual_env {
            _ if self.container.is_some() => {}
            Some(activation) => {
                let to_event = |text| EventKind::General.warning(format!("python: {text}"));
                events.extend(activation.warnings.iter().map(to_event));
            }
            None => {
                let text = self.missing_environment_problem();
                events.extend(text.map(|text| EventKind::General.note(text)));
            }
        }
        events.extend_from_slice(&self.events);
        events
    }

    /// Creates the directory of the log pipes for ranks that a launcher starts, and returns the
    /// pipes' paths.
    fn prepare_log_pipes(&self, files: &TaskLogFiles) -> Result<Vec<LogPipe>, PrepareError> {
        let directory = self.shim_dir.join(RANK_PIPES_DIR);
        task_files::create_directories(&directory, 0o711)?;
        let log_files = self
            .local_ranks()
            .flat_map(|local_rank| files.stream_paths(&self.log_file_stem(local_rank)));
        let to_pipe = |log_file: PathBuf| {
            Some(LogPipe { pipe_path: directory.join(log_file.file_name()?), log_file })
        };
        Ok(log_files.filter_map(to_pipe).collect())
    }

    /// The pipes on which the ranks that a launcher starts report their exit, each with its local
    /// rank.
    fn exit_pipes(&self) -> Vec<(u32, PathBuf)> {
        let directory = self.shim_dir.join(RANK_PIPES_DIR);
        let pipe_path =
            |local_rank| directory.join(format!("{}.end", self.log_file_stem(local_rank)));
        self.local_ranks().map(|local_rank| (local_rank, pipe_path(local_rank))).collect()
    }

    /// The local ranks that the shim starts or, if a launcher starts them, creates pipes for.
    fn local_ranks(&self) -> std::ops::Range<u32> {
        let rank_count = self.shim_input.assignment.this_node().map_or(0, |node| node.rank_count);
        match self.launch.start_mode {
            StartMode::FirstRank => 0..1,
            StartMode::Ranks | StartMode::Program(_) => 0..rank_count,
        }
    }

    /// The base name of a rank's log files: its global rank.
    fn log_file_stem(&self, local_rank: u32) -> String {
        self.shim_input.assignment.first_rank().saturating_add(local_rank).to_string()
    }

    /// The context of the first task, for programs that run before it starts. Creates the task's
    /// log directory, and writes the records of its log export and its result paths.
    pub(super) fn create_first_task_context(&self) -> Result<TaskContext, PrepareError> {
        let (task, attempt) = self.first_task()?;
        self.create_pre_start_context(task, attempt)
    }

    /// The context of a task, for programs that run before it starts. Creates the task's log
    /// directory.
    pub(super) fn create_pre_start_context(
        &self,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Result<TaskContext, PrepareError> {
        let log_files = self.create_task_files(task, attempt)?;
        Ok(TaskContext {
            task,
            attempt,
            log_files,
            rendezvous_port: self.agreed_port(),
            deadline_wall_s: None,
        })
    }

    /// The job's `prepare` command. It has the first task's environment, without the per-rank
    /// variables.
    pub(crate) fn process_for_prepare_command(&self) -> Result<Option<Process>, PrepareError> {
        let Some(program) = self.prepare_program() else { return Ok(None) };
        let context = self.create_first_task_context()?;
        let variables = self.environment(&context, None);
        let argv = self.program_arguments(program, &variables);
        new_process(None, &argv, &variables, context.log_files.stream_paths("prepare")).map(Some)
    }

    /// The `yard deliver` process, which creates the log export directory; `None` without a log
    /// export.
    pub(crate) fn log_export_mkdir_process(&self) -> Result<Option<Process>, PrepareError> {
        let (task, attempt) = self.first_task()?;
        let Some(export) = self.log_export(task, attempt) else { return Ok(None) };
        let LogExport { target, subdirectory, node, .. } = export;
        let request = Subprogram::CreateLogDirectory { directory: target.dir, subdirectory, node };
        self.yard_program_process(&request).map(Some)
    }

    /// A `yard` subcommand that runs as root, for a prepare step or to mount a job step's image.
    pub(crate) fn root_helper_process(
        &self,
        request: &Subprogram,
        stdin: File,
    ) -> Result<Process, PrepareError> {
        Ok(Process { stdin: Some(stdin), ..self.root_process(request)? })
    }

    /// A `yard` process that runs as root, outside the job's image and without its variables.
    pub(crate) fn root_process(&self, request: &Subprogram) -> Result<Process, PrepareError> {
        let base_process = self.yard_program_process(request)?;
        let workdir = Some(c"/".into());
        Ok(Process { workdir, is_privileged: true, ..base_process })
    }

    /// The process that unpacks the job's code from `archive` into `destination`.
    pub(crate) fn code_unpacker_process(
        &self,
        destination: &Path,
        archive: File,
    ) -> Result<Process, PrepareError> {
        let base_process =
            self.yard_program_process(&Subprogram::Unpack { directory: destination.into() })?;
        // The ranks' working directory does not exist until this program has created it.
        Ok(Process { stdin: Some(archive), workdir: Some(c"/".into()), ..base_process })
    }

    /// A `yard` subcommand that runs with the job's environment, inside the job's image if it has
    /// one.
    pub(crate) fn yard_process_in_job_environment(
        &self,
        request: &Subprogram,
        stdin: File,
        workdir: CString,
    ) -> Result<Process, PrepareError> {
        let context = self.create_first_task_context()?;
        let variables = self.environment(&context, None);
        let process =
            new_yard_process(request, &variables, context.log_files.stream_paths("prepare"))?;
        Ok(Process {
            runs_outside_image: false,
            stdin: Some(stdin),
            workdir: Some(workdir),
            ..process
        })
    }

    /// The process that checks whether this node can reach all nodes listed in `endpoints_file`.
    pub(crate) fn network_check_process(
        &self,
        endpoints_file: &Path,
    ) -> Result<Process, PrepareError> {
        let node_rank = self.shim_input.assignment.node_rank as usize;
        self.yard_program_process(&Subprogram::NetworkCheck {
            node_rank,
            table: endpoints_file.into(),
        })
    }

    /// The process for a program of the node, which runs as the job's user before the first task,
    /// outside any image. `argv[0]` is the program's path.
    pub(crate) fn process_outside_image(&self, argv: &[&str]) -> Result<Process, PrepareError> {
        let (task, attempt) = self.first_task()?;
        let argv: Vec<String> = argv.iter().map(ToString::to_string).collect();
        let log_files = self.create_task_files(task, attempt)?.stream_paths("prepare");
        Ok(Process {
            runs_outside_image: true,
            ..new_process(None, &argv, &Variables::new(), log_files)?
        })
    }

    /// Like `process_outside_image`, but runs the `yard` executable, also outside any image.
    pub(crate) fn yard_program_process(
        &self,
        request: &Subprogram,
    ) -> Result<Process, PrepareError> {
        let (task, attempt) = self.first_task()?;
        let log_files = self.create_task_files(task, attempt)?.stream_paths("prepare");
        new_yard_process(request, &Variables::new(), log_files)
    }

    /// The log directory of the first task. Creates it if necessary.
    pub(crate) fn ensure_first_log_directory(&self) -> Result<PathBuf, PrepareError> {
        Ok(self.create_first_task_context()?.log_files.directory)
    }

    /// The first task of the chain, and its attempt.
    pub(crate) fn first_task(&self) -> Result<(TaskIndex, AttemptNumber), PrepareError> {
        let first_task = self.shim_input.chain.tasks().next();
        first_task.ok_or_else(|| self.shim_input.assignment.inconsistency_error())
    }

    /// The shell of an exec session. In a container, that is the image's shell. Otherwise it is the
    /// user's login shell, or the job's shell if the account has logins disabled.
    fn exec_shell(&self) -> String {
        if let Some(container) = &self.container {
            return container.root.info.shell.clone();
        }
        let login_shell = self.account.shell.as_str();
        let allows_login = login_shell.starts_with('/')
            && !login_shell.ends_with("/nologin")
            && !login_shell.ends_with("/false");
        if allows_login { login_shell.into() } else { self.launch.exec_shell.to_string() }
    }
}

impl TaskLaunch {
    /// The port for the ranks' rendezvous, on which the first rank listens. Every task has such a
    /// port, even if its ranks do not use it.
    pub(crate) fn rendezvous_port(&self) -> u16 {
        self.context.rendezvous_port
    }

    /// Appends a line to the file of this task's findings; see [`yard_core::launch::Finding`].
    pub(crate) fn log_finding(&self, line: &str) {
        // Ignore errors: a full disk must not fail the task.
        let file = task_files::open_for_appending(
            &self.context.log_files.directory.join(task_files::FINDINGS_FILE),
        );
        let _ = file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()));
    }

    /// Records an event of this task for `yard why`.
    pub(crate) fn record_event(&self, event: &NodeEvent) {
        task_files::record_event(&self.context.log_files.directory, event);
    }

    /// Flushes the task's logs, and the record of their export. The error is for the user.
    pub(crate) fn flush_logs(&self, sandbox: &Sandbox) -> Result<(), String> {
        let data_directory = Path::new(&sandbox.shim_input.settings.data_directory);
        let directory = &self.context.log_files.directory;
        let mut batch = yard_agent_base::flush::FlushBatch::default();
        batch.add_path(directory);
        batch.add_entries(directory, |name| name != yard_agent_base::paths::OUTPUTS_DIR);
        batch.add_ancestors(directory, data_directory);
        batch.flush().map_err(|error| format!("cannot write the logs to disk: {error}"))
    }

    /// An error if another program uses the rendezvous port. Call this after all ranks have exited.
    pub(crate) fn port_conflict(&self, sandbox: &Sandbox) -> Option<PrepareError> {
        let port = self.context.rendezvous_port;
        let node = &sandbox.shim_input.settings.node_name;
        let is_taken = sandbox.hosts_rendezvous() && !port::is_free(port);
        is_taken.then(|| PrepareError::PortInUse { port, node: node.clone() })
    }

    /// Adds variables to the ranks of this node. `variables_by_rank` is indexed by local rank.
    pub(crate) fn add_rank_variables(
        &mut self,
        variables_by_rank: &[pmix::RankVariables],
    ) -> Result<(), PrepareError> {
        for (process, variables) in self.processes.iter_mut().zip(variables_by_rank) {
            for (name, value) in variables {
                process.variables.push(c_string(&format!("{name}={value}"))?);
            }
        }
        Ok(())
    }

    /// Whether the ranks may load a different MPI than they were started for. With PMIx and several
    /// ranks this is always possible, since a node can have several Open MPI installations.
    pub(crate) fn may_load_other_mpi(&self) -> bool {
        let is_multi_rank_pmix =
            self.protocol == Some(MpiBootstrapProtocol::Pmix) && !self.is_single_rank;
        is_multi_rank_pmix || self.mpi.as_ref().is_some_and(|mpi| !mpi.is_certain)
    }

    /// The process that checks which MPI library the ranks load.
    pub(crate) fn mpi_watch_process(&self) -> Result<Option<Process>, PrepareError> {
        let Some(mpi) = &self.mpi else { return Ok(None) };
        let expected_open_mpi = mpi
            .pmix_compatible_open_mpi
            .as_ref()
            .filter(|_| self.protocol == Some(MpiBootstrapProtocol::Pmix));
        let library = expected_open_mpi.map(|open_mpi| open_mpi.mpi_library.clone());
        let request = Subprogram::MpiWatch { kind: mpi.kind, library };
        new_yard_process(
            &request,
            &Variables::new(),
            self.context.log_files.stream_paths("prepare"),
        )
        .map(Some)
    }

    /// The process for a remote command, which the gang's launcher asks this node to run.
    pub(crate) fn remote_command_process(
        &self,
        sandbox: &Sandbox,
        arguments: &[String],
    ) -> Result<Process, PrepareError> {
        // The launcher quotes its arguments for a shell, so join them as `ssh` does.
        let argv = ["/bin/sh".to_string(), "-c".to_string(), arguments.join(" ")];
        new_process(
            None,
            &argv,
            &self.non_rank_variables(sandbox),
            self.context.log_files.stream_paths("launcher"),
        )
    }

    /// The variables of a process that is not a rank.
    fn non_rank_variables(&self, sandbox: &Sandbox) -> Variables {
        self.launcher_variables.clone().unwrap_or_else(|| sandbox.environment(&self.context, None))
    }

    /// The process of an exec session, with a rank's variables. If `arguments` is empty, the
    /// process is a shell. `terminal_type` becomes `TERM`.
    pub(crate) fn exec_process(
        &self,
        sandbox: &Sandbox,
        local_rank: u32,
        arguments: &[String],
        terminal_type: Option<&str>,
    ) -> Result<Process, PrepareError> {
        let rank_process =
            self.processes.iter().find(|process| process.local_rank == Some(local_rank));
        // A rank that a launcher such as `mpirun` starts has no `Process` here, so use the
        // variables common to all ranks.
        let mut variables =
            rank_process.map_or_else(|| self.non_rank_variables(sandbox), Process::parse_variables);
        // The exec session must not use the rank's MPI connection or identity.
        let mpi_prefixes = ["PMI_", "PMIX_", "OMPI_COMM_WORLD_", "JSM_"];
        variables.retain(|name, _| !mpi_prefixes.iter().any(|prefix| name.starts_with(prefix)));
        variables.insert(yard_agent_stacks::EXEC_SESSION_VARIABLE.into(), "1".into());
        if let Some(terminal_type) = terminal_type {
            variables.insert("TERM".into(), terminal_type.into());
        }
        // A shell command arrives as `/bin/bash -c LINE`, but an image may lack bash.
        let replaces_bash = sandbox.container.is_some()
            && matches!(arguments, [shell, flag, _] if shell == "/bin/bash" && flag == "-c");
        let mut argv = arguments.to_vec();
        if argv.is_empty() || replaces_bash {
            argv = [sandbox.exec_shell()].into_iter().chain(argv.into_iter().skip(1)).collect();
        }
        let no_log_files = Default::default();
        new_process(Some(local_rank), &argv, &variables, no_log_files)
    }
}

impl Process {
    fn parse_variables(&self) -> Variables {
        let texts = self.variables.iter().map(|text| text.to_string_lossy());
        texts
            .filter_map(|text| {
                text.split_once('=').map(|(name, value)| (name.into(), value.into()))
            })
            .collect()
    }
}

/// A process that runs the shim's own executable, even if that file has since been replaced. It
/// runs outside any image.
pub(super) fn new_yard_process(
    request: &Subprogram,
    variables: &Variables,
    log_files: [PathBuf; 2],
) -> Result<Process, PrepareError> {
    let arguments = request.arguments().into_iter().map(|text| text.to_string_lossy().into_owned());
    let argv: Vec<String> = std::iter::once("yard".into()).chain(arguments).collect();
    let base_process = new_process(None, &argv, variables, log_files)?;
    Ok(Process {
        executable_paths: vec![c"/proc/self/exe".into()],
        runs_outside_image: true,
        ..base_process
    })
}

/// A process with default settings, whose executable is searched on the `PATH` in `variables`.
pub(super) fn new_process(
    local_rank: Option<u32>,
    argv: &[String],
    variables: &Variables,
    log_files: [PathBuf; 2],
) -> Result<Process, PrepareError> {
    let path = variables.get("PATH").map_or("", String::as_str);
    let program = argv.first().map_or("", String::as_str);
    let to_c_strings =
        |list: Vec<String>| list.iter().map(|item| c_string(item)).collect::<Result<_, _>>();
    let to_env_entry = |(name, value): (&String, &String)| {
        let bytes = [name, "=", value, "\0"].concat().into_bytes();
        CString::from_vec_with_nul(bytes)
            .map_err(|_| PrepareError::NulByte(format!("{name}={value}")))
    };
    Ok(Process {
        local_rank,
        executable_paths: to_c_strings(search_path::candidate_paths(program, path))?,
        argv: to_c_strings(argv.to_vec())?,
        variables: variables.iter().map(to_env_entry).collect::<Result<_, _>>()?,
        log_files,
        cpu_binding: None,
        stderr_preamble: None,
        stdin: None,
        workdir: None,
        is_privileged: false,
        runs_outside_image: false,
        gets_image_root: false,
        step_container: None,
        umask: None,
        stack_limit: None,
    })
}

/// Converts a string for `execve`. Fails if it contains a NUL byte.
pub(crate) fn c_string(text: &str) -> Result<CString, PrepareError> {
    CString::new(text).map_err(|_| PrepareError::NulByte(text.to_string()))
}

fn now_wall_s() -> Option<u64> {
    Some(SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_secs())
}
