//! Compiles a job and a node's position in its gang into the launch spec for that node.

use super::data::{self, DataSources};
use super::program::compile_command;
use super::spec::{
    CheckpointSettings, GpuVisibility, LaunchSpec, LimitValue, LogSettings,
    ManagedCheckpointSettings, PrepareCommand, Program, RendezvousPort, ResourceLimits,
    SnapshotSettings, StartMode, StopSettings, Variable,
};
use super::{
    Gang, LauncherSettings, Network, Tracker, find_launcher, search_and_batch, shared_temp,
};
use crate::retry::CausePattern;
use thiserror::Error;
use yard_common::spec::JobSpec;
use yard_common::spec::gang::{GpuIds, Visible};
use yard_common::spec::interpreter::Interpreter;
use yard_common::spec::metrics;
use yard_common::spec::policy::{self, SignalName, StopTarget};
use yard_common::spec::run::{self, Launch};
use yard_common::spec::scalar::Limit;
use yard_common::spec::text::Text;
use yard_common::{Bytes, ExitCause};

/// Why a launch spec cannot be compiled.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CompileError {
    /// The launcher is unknown. Only a later version can have accepted such a job.
    #[error("this version has no launcher {0}")]
    UnknownLauncher(Launch),
    /// The gang does not match the job: the node is not in the gang, or its group has no command.
    #[error("node {node_index} of {node_count} runs no group of the job")]
    NoSuchGroup {
        /// The index of the node in the gang.
        node_index: usize,
        /// The number of nodes in the gang.
        node_count: usize,
    },
    /// The volume with this name was removed after the job was accepted.
    #[error("the workspace no longer has the volume {0}; re-create it with yard mount create")]
    VolumeRemoved(Box<str>),
}

/// Compiles the launch spec for the node at `gang.node_index`.
///
/// # Errors
/// If this version cannot launch the job, the gang does not match the job, or a volume is gone.
pub fn compile(
    spec: &JobSpec,
    gang: &Gang<'_>,
    sources: &DataSources<'_>,
) -> Result<LaunchSpec, CompileError> {
    let launcher = find_launcher(spec.launch).ok_or(CompileError::UnknownLauncher(spec.launch))?;
    let no_group_error =
        || CompileError::NoSuchGroup { node_index: gang.node_index, node_count: gang.nodes.len() };
    let node = gang.nodes.get(gang.node_index).ok_or_else(no_group_error)?;
    // Each of the job file's `roles` describes one group of the gang.
    let role_command = spec.roles.get(usize::from(node.group_index)).map(|role| &role.command);
    let command = role_command.or(spec.command.as_ref()).ok_or_else(no_group_error)?;
    let LauncherSettings {
        start_mode,
        has_rendezvous_port,
        mut variables,
        wrappers,
        command_prefix,
        replacement_program,
    } = (launcher.build_settings)(spec, gang);
    variables.extend(shared_temp::variables(spec, gang));
    let program_of_ranks = replacement_program.unwrap_or_else(|| {
        let Program { arguments: command_arguments, script } = rank_program(spec, command);
        Program { arguments: command_prefix.into_iter().chain(command_arguments).collect(), script }
    });
    let fixed_port = spec.launch_options.port.and_then(|port| u16::try_from(port.get()).ok());
    // `args` apply only to the ranks, and not to `prepare`.
    let prepare = spec.prepare.as_ref().map(|command| compile_command(spec, command, &[]));
    let gpu_settings = &gang.resources(spec).gpus;
    // If the job's own command starts the ranks of other nodes, it needs the network devices of the
    // whole gang.
    let starts_remote_ranks = start_mode == StartMode::FirstRank && gang.nodes.len() > 1;
    let stall_threshold = spec.stall.warn.or(spec.stall.kill);
    Ok(LaunchSpec {
        start_mode,
        program: program_of_ranks,
        prepare: prepare
            .map(|program| PrepareCommand { program, timeout_ms: spec.prepare_timeout.ms() }),
        launcher_variables: variables,
        env: job_variables(spec),
        workdir: spec.workdir.as_ref().map(|path| path.as_str().into()),
        umask: spec.umask.bits(),
        limits: compile_limits(&spec.limits),
        stop: compile_stop_settings(&spec.stop),
        checkpoint: spec.checkpoint.as_ref().map(compile_checkpoint_settings),
        logs: compile_log_settings(spec),
        gpu_visibility: GpuVisibility {
            is_per_rank: gpu_settings.visible == Visible::Rank,
            uses_indices: gpu_settings.ids == GpuIds::Index,
            is_automatic: gpu_settings.ids == GpuIds::Auto,
        },
        rendezvous_port: has_rendezvous_port.then_some(RendezvousPort { fixed_port }),
        exits_with_retry_rule: exits_with_retry_rule(spec),
        stall_threshold_ms: stall_threshold.map(|threshold| threshold.ms()),
        exec_shell: exec_shell(spec).into(),
        has_preflight_check: spec.preflight || gang.forces_preflight,
        wrappers,
        code: sources.code.cloned(),
        package_file: spec.python.as_ref().map(|python| python.file.as_str().into()),
        python_options: spec.python.as_ref().and_then(|python| python.options()).map(Box::new),
        mounts: data::compile_mounts(spec, sources)?,
        inputs: data::compile_inputs(spec),
        outputs: data::compile_outputs(spec),
        secrets: data::compile_secrets(spec),
        prepare_timeout_ms: Some(spec.prepare_timeout.ms()),
        // The caller fills in the locality keys from the compiled job.
        locality: None,
        vm_shared_paths: None,
        image: spec.container_image().map(|image| Box::new(image.into())),
        interface: spec.launch_options.interface.as_ref().map(|name| name.as_str().into()),
        gang_devices: gang.network.filter(|_| starts_remote_ranks).map(Network::devices),
        metrics: spec.metrics.as_ref().map(|metric_sources| Box::new(metric_sources.into())),
        tracker: spec.tracker.map(compile_tracker),
        trial: search_and_batch::trial_spec(spec),
        worker: spec.batch.as_ref().map(search_and_batch::worker_spec),
        // The caller fills this in too, because it may come from the job's queue.
        auto_resume_marker: None,
        steps_marker: (spec.launch == Launch::Steps).then_some(true),
    })
}

/// The environment variables that the job file sets.
fn job_variables(spec: &JobSpec) -> Vec<Variable> {
    spec.env.iter().map(|(name, value)| Variable::new(name.as_str(), value.as_str())).collect()
}

/// The command of the ranks, followed by the parameters of a trial. With `checkpoint.resume_flag`
/// or `resume_args`, the command must also accept further arguments, which the node appends once it
/// has chosen the checkpoint.
fn rank_program(spec: &JobSpec, command: &run::Command) -> Program {
    let parameters = search_and_batch::parameter_arguments(spec);
    let has_resume_arguments = spec.checkpoint.as_ref().is_some_and(|checkpoint| {
        checkpoint.resume_flag.is_some() || !checkpoint.resume_args.is_empty()
    });
    let needs_more_arguments = has_resume_arguments || !parameters.is_empty();
    // A shell line forwards arguments only if it is compiled with at least one. So compile it with
    // a dummy argument, and then remove that argument.
    let Some(dummy_argument) = "--".parse::<Text>().ok().filter(|_| needs_more_arguments) else {
        return compile_command(spec, command, &spec.args);
    };
    let mut extended_program =
        compile_command(spec, command, &[&spec.args[..], &[dummy_argument]].concat());
    extended_program.arguments.pop();
    extended_program.arguments.extend(parameters);
    extended_program
}

fn compile_stop_settings(stop: &policy::Stop) -> StopSettings {
    StopSettings {
        signal: signal_number(stop.signal),
        grace_ms: stop.grace.ms(),
        signals_all_processes: stop.to == StopTarget::All,
    }
}

/// The failures that the job expects, in that it has retry rules for them: exit codes, signals and
/// failures to start the process. The other causes in those rules are omitted: agents do not need
/// them, and an older agent might not be able to decode a newer cause.
fn exits_with_retry_rule(spec: &JobSpec) -> Vec<CausePattern> {
    let causes = spec.retry.on.rules().iter().map(|rule| CausePattern::from(rule.cause));
    let is_process_exit = |cause: &CausePattern| {
        let (CausePattern::Exactly(cause) | CausePattern::Kind(cause)) = cause;
        matches!(cause, ExitCause::Exited(_) | ExitCause::Signaled(_) | ExitCause::StartFailed(_))
    };
    causes.filter(is_process_exit).collect()
}

fn compile_limits(limits: &run::Limits) -> ResourceLimits {
    fn compile_limit<T>(limit: Limit<T>, to_number: impl Fn(T) -> u64) -> LimitValue {
        match limit {
            Limit::Max => LimitValue::Max,
            Limit::At(limit) => LimitValue::Exactly(to_number(limit)),
        }
    }
    let byte_limit = |limit| compile_limit(limit, |bytes: Bytes| bytes.0);
    ResourceLimits {
        nofile: compile_limit(limits.nofile, |count| count.get().into()),
        memlock: byte_limit(limits.memlock),
        core: byte_limit(limits.core),
        stack: limits.stack.map(byte_limit),
        pids: limits.pids.map(|limit| compile_limit(limit, |count| count.get().into())),
    }
}

/// The fallback shell for exec sessions: the shell that the job's `shell` field names, or `/bin/sh`
/// if that field names another interpreter, such as Python.
fn exec_shell(spec: &JobSpec) -> &str {
    let mut words = spec.shell_command().into_iter();
    let is_shell = |word: &&str| Interpreter::of(word).is_some_and(Interpreter::is_shell);
    words.find(is_shell).unwrap_or("/bin/sh")
}

impl CheckpointSettings {
    /// The settings of `checkpoint: true`.
    #[must_use]
    pub fn of_working_directory() -> CheckpointSettings {
        let mut settings = compile_checkpoint_settings(&policy::Checkpoint::of_working_directory());
        settings.managed.iter_mut().for_each(|managed| managed.may_use_chunks = true);
        settings
    }
}

fn compile_checkpoint_settings(checkpoint: &policy::Checkpoint) -> CheckpointSettings {
    CheckpointSettings {
        dir: checkpoint.dir.as_str().into(),
        signal: checkpoint.signal.map(signal_number),
        time_limit_lead_ms: checkpoint.wait_ms(),
        interval_ms: checkpoint.every.map(|interval| interval.ms()),
        is_published_mode: checkpoint.mode == policy::CheckpointMode::Published,
        format: checkpoint.format.as_ref().map(|format| format.to_string().into()),
        resume_flag: checkpoint.resume_flag.as_ref().map(|flag| flag.as_str().into()),
        managed: checkpoint.is_managed().then_some(ManagedCheckpointSettings {
            copy_timeout_ms: checkpoint.max_grace.ms(),
            // The caller fills this in from the compiled job.
            may_use_chunks: false,
            restores_own_part: checkpoint.restores_own_part(),
            keep_count: checkpoint.keep.map(|count| count.get()),
        }),
        snapshots: checkpoint.has_snapshots().then(|| SnapshotSettings {
            paths: checkpoint.path.iter().map(|path| path.as_str().into()).collect(),
            keep_count: checkpoint.keep.map(|count| count.get()),
        }),
        resume_args: (!checkpoint.resume_args.is_empty())
            .then(|| checkpoint.resume_args.iter().map(|word| word.as_str().into()).collect()),
        // The caller fills these in from the replicated state.
        are_reports_accepted: false,
        last_checkpoint: None,
        previous_checkpoint: None,
        reporting_node: None,
        has_task_directories: false,
        should_check_dir_is_shared: false,
        is_after_cluster_restore: false,
    }
}

fn compile_tracker(tracker: metrics::Tracker) -> Box<Tracker> {
    // The caller fills in `cluster` from the replicated state.
    Box::new(Tracker { name: tracker.as_str().into(), cluster: "".into() })
}

fn compile_log_settings(spec: &JobSpec) -> LogSettings {
    let logs = &spec.logs;
    LogSettings {
        rank_bytes_max: logs.max_per_rank.0,
        retention_ms: logs.keep.ms(),
        export_dir: logs.dir.as_ref().map(|dir| dir.as_str().into()),
        is_array: spec.is_array(),
    }
}

/// The Linux number of a signal, which is the same on all supported architectures.
fn signal_number(signal: policy::Signal) -> i32 {
    match signal.0 {
        SignalName::Hup => 1,
        SignalName::Int => 2,
        SignalName::Quit => 3,
        SignalName::Usr1 => 10,
        SignalName::Usr2 => 12,
        SignalName::Term => 15,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launch::{GangNode, LAUNCHERS};
    use yard_common::Amounts;

    fn compile_yaml(yaml: &str, node_index: usize) -> Result<LaunchSpec, CompileError> {
        let spec = JobSpec::from_yaml(yaml).unwrap_or_else(|problems| panic!("{problems}"));
        let node = |group_index| GangNode { group_index, address: "a", rank_count: 1 };
        compile(
            &spec,
            &Gang::new(&[node(0), node(1)], node_index, Amounts::ZERO),
            &DataSources::NONE,
        )
    }

    #[test]
    fn each_group_runs_its_own_command() {
        let yaml = "args: [x]\nroles: [{name: ps, command: [a]}, {name: worker, command: [b]}]";
        let first_argument =
            |node_index| compile_yaml(yaml, node_index).unwrap().program.arguments[0].clone();
        assert_eq!(
            [first_argument(0), first_argument(1)],
            ["a", "b"].map(|text| super::super::Argument::Text(text.into()))
        );
        let no_group = CompileError::NoSuchGroup { node_index: 2, node_count: 2 };
        assert_eq!(compile_yaml(yaml, 2), Err(no_group));
    }

    #[test]
    fn a_job_compiles_only_if_this_version_has_its_launcher() {
        for launch in Launch::ALL.iter().copied() {
            let result = compile_yaml(&format!("command: a\nlaunch: {launch}"), 0);
            let is_supported = LAUNCHERS.iter().any(|launcher| launcher.launch == launch);
            assert_eq!(result.is_ok(), is_supported, "{launch}");
        }
    }

    #[test]
    fn expected_exits_include_only_process_exits() {
        let yaml = "command: a\nretry: {on: {exited: {75: 5}, node_lost: 1, signaled: 2}}";
        let compiled_patterns = compile_yaml(yaml, 0).unwrap().exits_with_retry_rule;
        let expected_patterns = [
            CausePattern::Exactly(ExitCause::Exited(75)),
            CausePattern::Kind(ExitCause::Signaled(1)),
        ];
        assert_eq!(compiled_patterns.len(), 2);
        assert!(
            expected_patterns.iter().all(|pattern| compiled_patterns.contains(pattern)),
            "{compiled_patterns:?}"
        );
    }
}
