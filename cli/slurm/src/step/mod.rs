//! Runs the command of an `srun` as a step of a running job. As in Slurm, a *task* here is one
//! process of the step, which Trainyard calls a rank.
//!
//! - `plan` chooses its nodes and resources.
//! - `environment` reads its input variables, and selects the variables of its tasks.
//! - `multi_prog` reads the commands of `--multi-prog`.
//! - `streams` connects its standard streams.
//! - `container` translates the options for images, and `mpi` chooses the MPI protocol.

mod container;
mod environment;
mod mpi;
pub(crate) mod multi_prog;
mod plan;
mod streams;

pub(crate) use mpi::MPI_TYPES;
pub(crate) use plan::{parse_distribution, requested_gpu_binding};

use crate::failure::Failure;
use crate::job::Settings;
use crate::job::task::{self, TaskSettings};
use crate::options::Options;
use crate::program::{Program, print_to_stderr, unix_login};
use crate::submit::allocation::immediate_timeout;
use crate::syntax::cpu_binding::CpuBinding;
use crate::syntax::file_pattern::PatternValues;
use crate::syntax::hostlist::{compress, format_counts};
use crate::syntax::multi_prog::MultiProg;
use crate::syntax::time::format_local;
use crate::syntax::{number, signal};
use crate::variables;
use plan::{StepPlan, StepRequest, step_failure};
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::oneshot;
use yard_steps::client::{self, Connection, Launch, RankPlan, StepError, StepNotification};
use yard_steps::protocol::{Exit, Grant, JobInfo, MpiProtocol, TerminalSize, Variables};

/// As in a shell, a process that a signal killed has this exit code plus the signal's number.
const SIGNAL_EXIT_BASE: i32 = 128;
/// The terminal size for `--pty` if `srun` does not run on a terminal.
const DEFAULT_TERMINAL: TerminalSize = TerminalSize { columns: 80, rows: 24 };
/// The log level of Slurm's `srun` without `--verbose` and `--quiet`.
const DEFAULT_LOG_LEVEL: u32 = 3;

/// A step to run.
#[derive(Debug)]
pub(crate) struct Step<'a> {
    /// The options of the command line.
    pub(crate) options: &'a Options,
    pub(crate) command: &'a [String],
    /// The environment of `srun`, with the job's `SLURM_*` variables.
    pub(crate) variables: Variables,
    pub(crate) job: &'a JobInfo,
    /// Whether `srun` was started with this job's variables, as in a script or under `salloc`.
    pub(crate) has_job_variables: bool,
}

/// The exit code that a shell reports for a process that exited in this way.
pub(crate) fn exit_code(exit: Exit) -> u8 {
    match exit {
        Exit::Code(code) | Exit::NotStarted(code) => code as u8,
        Exit::Signal(signal) => (SIGNAL_EXIT_BASE + signal) as u8,
    }
}

/// The default name of a step: that of its program.
pub(crate) fn program_name(command: &[String]) -> &str {
    command[0].rsplit('/').next().unwrap_or_default()
}

impl Step<'_> {
    /// Waits for the step's resources, and runs it. Returns the exit of the task with the highest
    /// exit code.
    pub(crate) async fn run(&self, mut connection: Connection) -> Result<Exit, Failure> {
        let settings = Settings::of_job(self.job).unwrap_or_default();
        let (mut options, ignored_variables) = self.all_options(&settings)?;
        ignored_variables.iter().for_each(|warning| Program::Srun.warn(warning));
        let directory = self.directory(&options)?;
        let multi_prog = multi_prog::read(&mut options, self.command)?;
        let first_command = multi_prog.as_ref().and_then(MultiProg::first_command);
        let mut command = first_command.unwrap_or_else(|| self.command.to_vec());
        if !options.has("container-image") {
            command = locate_program(command, &directory);
        }
        let mpi = mpi::protocol(&options, &command, &directory)?;
        // A step with one task reports `cyclic`, which an MPI step inside it could not use.
        if mpi.is_some() && self.inherits_distribution(&settings) {
            options.remove("distribution");
        }
        // As in Slurm, the *raw* id is the job's id or, in an array, the array task's own id.
        let raw_job_id = self.numeric_variable("SLURM_JOB_ID").unwrap_or(0);
        let request = StepRequest {
            options: &options,
            job: self.job,
            raw_job_id,
            job_cpus_per_task: self.numeric_variable("SLURM_CPUS_PER_TASK"),
            default_gpus: settings.visibility.step_gpus,
        };
        let mut warnings = Vec::new();
        let plan = plan::plan(&request, &mut warnings);
        warnings.iter().for_each(|warning| report(&options, warning));
        let plan = plan?;
        let task_count = plan.demand.nodes.iter().map(|node| node.rank_count).sum();
        let commands = multi_prog
            .map(|file| multi_prog::task_commands(&file, self.command, task_count, &directory));
        let commands = commands.transpose()?.unwrap_or_default();
        let mut launch = self.build_launch(&options, &plan, &settings, command, mpi)?;

        let grant = reserve(&mut connection, &options, &launch.name, &plan, raw_job_id).await?;
        plan.check_grant(&grant, raw_job_id)?;

        launch.ranks = self.plan_tasks(&plan, &grant);
        launch.variables.extend(self.step_variables(&options, &grant));
        task::wrap(&mut launch, self.task_settings(&options, &plan, commands), self.job, &grant);
        let values_by_task = self.pattern_values(&grant, &launch.ranks);
        launch.input = streams::input(&options, &values_by_task[0], &directory)?;
        let output = streams::output(&options, &values_by_task, &directory)?;
        let step_id = format!("{raw_job_id}.{}", grant.number);
        let describe = |notice: StepNotification<'_>| describe_notice(notice, &step_id);
        let (on_cancel, canceled) = oneshot::channel();
        launch.on_cancel = Some(on_cancel);
        let first_node = &self.job.nodes[grant.shares[0].node as usize].name;
        let (result, ()) = tokio::join!(
            client::run(connection, (self.job, &grant), launch, output, describe),
            report_cancellation(canceled, &options, &step_id, first_node),
        );
        let exits = result.map_err(run_failure)?.exits;
        Ok(exits.into_iter().max_by_key(|exit| exit_code(*exit)).unwrap_or(Exit::Code(0)))
    }

    /// Reports a CPU binding that the tasks cannot apply.
    fn task_settings(
        &self,
        options: &Options,
        plan: &StepPlan,
        commands: Vec<Vec<String>>,
    ) -> TaskSettings {
        let obstacle = options
            .has("container-image")
            .then_some("the tasks of a step with an image share its CPUs");
        let text = options.text("cpu-bind").unwrap_or_default();
        let mut cpu_binding = CpuBinding::parse(text);
        if let Some(reason) = obstacle
            && cpu_binding.take().is_some()
        {
            Program::Srun.warn(&format!("--cpu-bind is ignored: {reason}"));
        }
        // Slurm prints this instead of the tasks' CPU masks if it does not bind tasks.
        if cpu_binding.is_none() && text.split(',').any(|word| ["v", "verbose"].contains(&word)) {
            report(options, "cluster configuration lacks support for cpu binding");
        }
        let unsets_gpu_list = plan.has_unrequested_gpus
            && self.job.capacity.gpus > 0
            && obstacle.is_none()
            && !options.has("gpu-bind");
        TaskSettings { commands, unsets_gpu_list, cpu_binding }
    }

    /// The parts of the step that do not depend on its nodes.
    fn build_launch(
        &self,
        options: &Options,
        plan: &StepPlan,
        settings: &Settings,
        command: Vec<String>,
        mpi: Option<MpiProtocol>,
    ) -> Result<Launch, Failure> {
        let directory = self.directory(options)?;
        if mpi.is_some() && plan.is_cyclic && plan.demand.nodes.len() > 1 {
            let hint = "the MPI ranks of a node are consecutive; use --distribution=block";
            return Err(Failure::invalid_option("--distribution=cyclic is not supported with MPI")
                .hint(hint));
        }
        if mpi.is_some() && !plan.task_nodes.is_sorted() {
            return Err(Failure::invalid_option("this SLURM_HOSTFILE is not supported with MPI")
                .hint("list the nodes in the order of SLURM_JOB_NODELIST"));
        }
        let (variables, unset_variables) = self.task_environment(options, settings);
        let workdir = options.text("container-workdir").map_or(directory.clone(), PathBuf::from);
        let kills_on_bad_exit = options.parse("kill-on-bad-exit", |text| match text {
            "" => Some(true),
            _ => number::<u32>(text).map(|flag| flag > 0),
        })?;
        let wait_s = options.parse("wait", number::<u64>)?.filter(|seconds| *seconds > 0);
        Ok(Launch {
            name: self.options.text("job-name").unwrap_or(program_name(self.command)).into(),
            arguments: command,
            directory: workdir.to_string_lossy().into_owned(),
            variables,
            has_exact_variables: true,
            unset_variables,
            program_aliases: crate::command_names().into_iter().map(String::from).collect(),
            mpi,
            image: container::image(options, &directory)?,
            terminal: options
                .has("pty")
                .then(|| client::terminal_size().unwrap_or(DEFAULT_TERMINAL)),
            stops_on_failure: kills_on_bad_exit.unwrap_or(false),
            wait_after_first_exit: wait_s.map(Duration::from_secs),
            time_limit: options.time_limit_ms()?.map(Duration::from_millis),
            forwards_user_signals: true,
            ..Launch::default()
        })
    }

    /// The step's working directory: the current one, or that of `--chdir`.
    fn directory(&self, options: &Options) -> Result<PathBuf, Failure> {
        let current = std::env::current_dir()
            .map_err(|error| Failure::io("read the current directory", &error))?;
        Ok(current
            .join(Path::new(options.text("chdir").unwrap_or_default()))
            .components()
            .collect())
    }

    /// The variables that all tasks share.
    fn step_variables(&self, options: &Options, grant: &Grant) -> Variables {
        let task_counts: Vec<u32> = grant.shares.iter().map(|share| share.rank_count).collect();
        let task_count = task_counts.iter().sum::<u32>().to_string();
        let node_count = grant.shares.len().to_string();
        let names =
            grant.shares.iter().map(|share| self.job.nodes[share.node as usize].name.as_str());
        let log_level =
            DEFAULT_LOG_LEVEL + u32::from(options.has("verbose")) - u32::from(options.has("quiet"));
        let mut variables = variables::from_pairs([
            ("SLURM_PRIO_PROCESS", variables::process_priority()),
            ("SLURM_UMASK", format!("{:04o}", client::current_umask())),
            ("SRUN_DEBUG", log_level.to_string()),
            ("SLURM_STEP_ID", grant.number.to_string()),
            ("SLURM_STEPID", grant.number.to_string()),
            ("SLURM_STEP_NODELIST", compress(&Vec::from_iter(names))),
            ("SLURM_STEP_NUM_NODES", node_count.clone()),
            ("SLURM_STEP_NUM_TASKS", task_count.clone()),
            ("SLURM_STEP_TASKS_PER_NODE", format_counts(&task_counts)),
            ("SLURM_LAUNCH_NODE_IPADDR", self.job.nodes[0].address.clone()),
            ("SLURM_SRUN_COMM_HOST", self.job.nodes[0].address.clone()),
        ]);
        if self.has_job_variables {
            // With one task per node, both distributions are the same, and Slurm reports `cyclic`.
            let is_cyclic = task_counts.iter().all(|count| *count == 1);
            let cpu_counts = format_counts(&vec![self.job.capacity.cpus; self.job.nodes.len()]);
            variables.extend(variables::from_pairs([
                ("SLURM_DISTRIBUTION", if is_cyclic { "cyclic" } else { "block" }.into()),
                ("SLURM_JOB_CPUS_PER_NODE_PACK_GROUP_0", cpu_counts),
            ]));
        }
        if !options.has("preserve-env") {
            variables.extend(variables::from_pairs([
                ("SLURM_NNODES", node_count),
                ("SLURM_NTASKS", task_count.clone()),
                ("SLURM_NPROCS", task_count),
                ("SLURM_TASKS_PER_NODE", format_counts(&task_counts)),
            ]));
        }
        for (option, name) in [
            ("cpus-per-task", "SLURM_CPUS_PER_TASK"),
            ("distribution", "SLURM_DISTRIBUTION"),
            ("job-name", "SLURM_JOB_NAME"),
            ("ntasks-per-node", "SLURM_NTASKS_PER_NODE"),
        ] {
            variables.extend(options.text(option).map(|value| (name.into(), value.into())));
        }
        for (option, name) in [("label", "SLURM_LABELIO"), ("overcommit", "SLURM_OVERCOMMIT")] {
            variables.extend(options.has(option).then(|| (name.into(), "1".into())));
        }
        if let Some(user) = self.job.node_variables.get("USER") {
            variables.insert("SLURM_JOB_USER".into(), user.clone());
            if !self.variables.contains_key("SLURM_JOB_UID") && *user == unix_login() {
                variables.extend(variables::from_pairs([
                    ("SLURM_JOB_GID", rustix::process::getgid().as_raw().to_string()),
                    ("SLURM_JOB_UID", rustix::process::getuid().as_raw().to_string()),
                ]));
            }
        }
        variables
    }

    /// Places the tasks on the granted nodes, and gives each its own `SLURM_*` variables.
    fn plan_tasks(&self, plan: &StepPlan, grant: &Grant) -> Vec<RankPlan> {
        let mut tasks = plan.ranks(self.job, grant);
        let mut task_ids_by_node = vec![Vec::new(); grant.shares.len()];
        for (task_id, task) in tasks.iter().enumerate() {
            task_ids_by_node[task.position].push(task_id.to_string());
        }
        for (task_id, task) in tasks.iter_mut().enumerate() {
            let share = &grant.shares[task.position];
            let node_name = &self.job.nodes[share.node as usize].name;
            let cpu_count = Some(share.cpus.len() as u32)
                .filter(|count| *count > 0)
                .unwrap_or(self.job.capacity.cpus);
            let mut gpus = plan.node_gpus(self.job, &share.gpus);
            gpus.retain(|_| !plan.has_unrequested_gpus);
            task.variables =
                variables::of_node(node_name, task.position, cpu_count, gpus.len() as u32);
            task.variables.extend(variables::from_pairs([
                ("SLURM_PROCID", task_id.to_string()),
                ("SLURM_LOCALID", task.local_rank.to_string()),
                ("SLURM_GTIDS", task_ids_by_node[task.position].join(",")),
            ]));
            if !gpus.is_empty() {
                let gpu_indexes = Vec::from_iter(gpus.iter().map(u32::to_string));
                task.variables.insert("SLURM_STEP_GPUS".into(), gpu_indexes.join(","));
            }
        }
        tasks
    }

    /// For each task, the values that replace `%j`, `%t` and other patterns in its file names.
    fn pattern_values(&self, grant: &Grant, tasks: &[RankPlan]) -> Vec<PatternValues<'_>> {
        let text = |name| self.variables.get(name).map(String::as_str);
        let raw_job_id = self.numeric_variable("SLURM_JOB_ID").unwrap_or(0);
        let values = |(task_id, task): (usize, &RankPlan)| PatternValues {
            raw_job_id,
            array_job_id: self.numeric_variable("SLURM_ARRAY_JOB_ID").unwrap_or(raw_job_id),
            array_index: self.numeric_variable("SLURM_ARRAY_TASK_ID"),
            job_name: self.options.text("job-name").or(text("SLURM_JOB_NAME")).unwrap_or_default(),
            user: text("SLURM_JOB_USER").or(text("USER")).unwrap_or_default(),
            step: Some(grant.number),
            node_name: &self.job.nodes[grant.shares[task.position].node as usize].name,
            node_index: task.position,
            rank: task_id,
        };
        tasks.iter().enumerate().map(values).collect()
    }

    fn numeric_variable<T: std::str::FromStr>(&self, variable: &str) -> Option<T> {
        number(self.variables.get(variable)?)
    }
}

/// As in Slurm, a program that is not on `PATH` is searched for in the working directory.
fn locate_program(mut command: Vec<String>, directory: &Path) -> Vec<String> {
    if let Some(program) = command.first_mut().filter(|program| !program.contains('/'))
        && rustix::fs::access(directory.join(&*program), rustix::fs::Access::EXEC_OK).is_ok()
        && directory.join(&*program).is_file()
        && which::which(&*program).is_err()
    {
        program.insert_str(0, "./");
    }
    command
}

/// Waits for the resources of a step.
async fn reserve(
    connection: &mut Connection,
    options: &Options,
    name: &str,
    plan: &StepPlan,
    raw_job_id: u64,
) -> Result<Grant, Failure> {
    let wait_max = immediate_timeout(options)?;
    let has_reported_wait = Cell::new(false);
    let report_wait = || {
        if wait_max.is_none() {
            let text = "step creation temporarily disabled, retrying (Requested nodes are busy)";
            report(options, &format!("Job {raw_job_id} {text}"));
            has_reported_wait.set(true);
        }
    };
    let grant = connection.reserve(name, plan.demand.clone(), wait_max, report_wait).await;
    let grant = grant.map_err(|error| match error {
        StepError::Busy => step_failure(raw_job_id, "Requested nodes are busy")
            .with_exit_code_from("SLURM_EXIT_IMMEDIATE"),
        error => step_failure(raw_job_id, &error.to_string()),
    })?;
    if has_reported_wait.get() {
        report(options, &format!("Step created for job {raw_job_id}"));
    }
    Ok(grant)
}

/// Prints Slurm's lines when the step is canceled. They omit the grace period, which `srun` does
/// not know.
async fn report_cancellation(
    canceled: oneshot::Receiver<()>,
    options: &Options,
    step_id: &str,
    node: &str,
) {
    if canceled.await.is_ok() {
        report(options, "Job step aborted: Waiting for job step to finish.");
        let now = format_local(yard_sdk::now_wall_ms());
        print_to_stderr(&format!(
            "slurmstepd-{node}: error: *** STEP {step_id} ON {node} CANCELLED AT {now} ***\n"
        ));
    }
}

/// Prints an informational line, unless `--quiet` is set.
fn report(options: &Options, line: &str) {
    if !options.has("quiet") {
        Program::Srun.report(line);
    }
}

fn run_failure(error: StepError) -> Failure {
    match error {
        StepError::Disconnected => {
            Failure::from(error).hint("`yard why JOB` explains a job that has stopped")
        }
        error => error.into(),
    }
}

fn describe_notice(notice: StepNotification<'_>, step_id: &str) -> Option<String> {
    Some(match notice {
        StepNotification::Started | StepNotification::Exited { exit: Exit::Code(0), .. } => {
            return None;
        }
        StepNotification::Exited {
            rank,
            node,
            exit: Exit::Code(code) | Exit::NotStarted(code),
        } => {
            format!("srun: error: {node}: task {rank}: Exited with exit code {code}")
        }
        StepNotification::Exited { rank, node, exit: Exit::Signal(number) } => {
            format!("srun: error: {node}: task {rank}: {}", signal::describe(number))
        }
        StepNotification::Note { node, text } => {
            format!("slurmstepd-{node}: {}", yard_present::text::single_line(text))
        }
        StepNotification::TimedOut => {
            let now = format_local(yard_sdk::now_wall_ms());
            format!("srun: error: *** STEP {step_id} CANCELLED AT {now} DUE TO TIME LIMIT ***")
        }
        StepNotification::WaitExpired { exits } => {
            let running_count = exits.iter().filter(|exit| exit.is_none()).count();
            format!(
                "srun: StepId={step_id}: killing {running_count} of {} tasks after --wait",
                exits.len()
            )
        }
    })
}
