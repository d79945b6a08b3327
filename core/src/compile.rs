//! The job compiler: turns a validated job spec into a [`CompiledJob`].
//!
//! A *shape* here is a [`TaskShape`], the resources that one task needs, and not a machine type.

use crate::encoding::chained_hash;
use crate::job::{
    CheckpointPolicy, CompiledJob, Dependencies, GangSizing, Group, IsolationClass,
    IsolationPolicy, NodeSelector, RequestedAmount, RequiredPaths, Retention, SuccessRule,
    TaskArray, TaskShape,
};
use crate::launch::{self, DataSources, find_launcher};
use crate::limits::{PATH_CHECK_PATH_BYTES_MAX, RETRY_RESET_RUNTIME_MS};
use crate::retry::{RetryPolicy, RetryRule};
use crate::state::DataKey;
use yard_common::Bytes;
use yard_common::id::{PoolId, TaskRange};
use yard_common::spec::gang::{self, Nodes, RanksPerNode, Resources};
use yard_common::spec::policy::{self, ORIGINAL_NAME_ANNOTATION};
use yard_common::spec::retry::{self as spec_retry, Budget};
use yard_common::spec::run::{Command, Launch};
use yard_common::spec::scalar::Auto;
use yard_common::spec::storage::Output;
use yard_common::spec::time::NotBefore;
use yard_common::spec::{JobSpec, array::Indices};

/// The inputs of compilation that are not in the spec, and are known only at submission.
#[derive(Clone, Copy, Debug)]
pub struct CompileContext<'a> {
    /// The pool that the spec names.
    pub pool: Option<PoolId>,
    /// The wall clock, in milliseconds UTC since 1970: `not_before: +2h` counts from it.
    pub wall_ms: u64,
    /// The number of rows in `array.each`; 0 without it.
    pub array_rows: u32,
    /// The job's uploaded code, and the volumes of its workspace.
    pub sources: DataSources<'a>,
    /// The Unix account that owns the job's private cache entries on nodes. Only jobs of that
    /// account reuse them.
    pub cache_account: &'a str,
    /// The hash of the file that lists the job's Python packages; `None` if there is none, or the
    /// caller does not know the hash.
    pub packages_sha256: Option<[u8; 32]>,
}

impl CompileContext<'static> {
    /// An empty context.
    pub const EMPTY: CompileContext<'static> = CompileContext {
        pool: None,
        wall_ms: 0,
        array_rows: 0,
        sources: DataSources::NONE,
        cache_account: "",
        packages_sha256: None,
    };
}

/// Compiles a job.
///
/// An array whose indices have gaps (`0-3,8`) gets consecutive task numbers, called *positions*.
/// The API translates positions back to the user's indices.
#[must_use]
pub fn compile(spec: &JobSpec, context: &CompileContext<'_>) -> CompiledJob {
    let mut gang_groups = compile_groups(spec);
    let sizing = add_spares(spec, &mut gang_groups);
    let main_shape = TaskShape {
        pool: context.pool,
        is_exclusive: spec.exclusive,
        groups: gang_groups,
        selector: node_selector(spec, context),
    };
    let alternative_shape = |alternative: &gang::Alternative| {
        let resources = &alternative.resources;
        let main_group =
            compile_group("main", alternative.nodes, spec.ranks_per_node, resources, spec.launch);
        TaskShape { groups: vec![main_group], ..main_shape.clone() }
    };
    CompiledJob {
        name: spec.name().into(),
        priority: spec.priority.get().into(),
        time_limit_ms: spec.time_limit.map(|limit| limit.ms()),
        not_before_wall_ms: spec.not_before.map(|not_before| match not_before {
            NotBefore::At(wall_ms) => wall_ms,
            NotBefore::After(delay) => context.wall_ms.saturating_add(delay.ms()),
        }),
        dependencies: dependencies(spec),
        starts_held: spec.hold,
        preemptible: spec.preemptible,
        retry: compile_retry_policy(&spec.retry),
        grace_ms: spec.stop.grace.ms(),
        prepare_timeout_ms: spec.prepare_timeout.ms(),
        isolation: isolation(spec),
        success_rule: success_rule(spec),
        array: compile_array(spec, context.array_rows),
        other_shapes: spec.any_of.iter().map(alternative_shape).collect(),
        shape_index: None,
        auto_resume_marker: spec.auto_resume.filter(|is_on| *is_on),
        slow_preparation_marker: may_prepare_slowly(spec).then_some(true),
        singleton_marker: spec.singleton.then_some(true),
        stop_at_failure_marker: has_shell_text(spec).then_some(true),
        failed_items_max: spec.batch.as_ref().map(|batch| batch.max_failed_items.get()),
        // The coordinator sets this, since it translates indices to positions.
        retry_of: None,
        shared_storage_marker: names_shared_storage(spec).then_some(true),
        pinned_data: pinned_data(spec),
        protection_marker: None,
        retried_job: None,
        retention: Retention::of(spec, &main_shape),
        chained_outputs_marker: can_chain_outputs(spec).then_some(true),
        owner_secrets: None,
        original_name_hash: original_name_hash(spec),
        stall_timeout_ms: spec.stall.kill.map(|timeout| timeout.ms()),
        required_paths: required_paths(spec),
        code: context.sources.code.cloned().map(Box::new),
        locality: launch::locality_keys(
            spec,
            &context.sources,
            context.cache_account,
            context.packages_sha256.as_ref(),
        ),
        checkpoint: spec.checkpoint.as_ref().map(|checkpoint| CheckpointPolicy {
            wait_ms: checkpoint.wait_ms(),
            total_wait_ms_max: checkpoint.max_grace.ms(),
        }),
        sizing,
        search: spec.search.as_ref().map(|search| Box::new(search.into())),
        batch_size: spec.batch.as_ref().map(|batch| batch.size.get()),
        subscriptions: crate::portal::subscriptions(&spec.notify),
        shape: main_shape,
    }
}

fn pinned_data(spec: &JobSpec) -> Option<Box<[DataKey]>> {
    let references = spec.inputs.values().filter_map(|input| input.data.as_ref());
    // The coordinator has filled in the versions. There is no version 0, so apply would reject it.
    let keys = references.map(|data| DataKey::new(data.name.as_str(), data.version.unwrap_or(0)));
    Some(keys.collect::<Box<[_]>>()).filter(|keys| !keys.is_empty())
}

fn original_name_hash(spec: &JobSpec) -> Option<u64> {
    let mut annotations = spec.annotations.iter();
    let (_, name) = annotations.find(|(key, _)| key.as_str() == ORIGINAL_NAME_ANNOTATION)?;
    Some(chained_hash(0, &name.as_str()))
}

/// Whether the job makes its nodes run, download or mount something before its ranks start.
fn may_prepare_slowly(spec: &JobSpec) -> bool {
    spec.prepare.is_some()
        || spec.python.is_some()
        || spec.image.is_some()
        || !spec.mounts.is_empty()
        || !spec.inputs.is_empty()
        || spec.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.is_managed())
}

/// Whether each task of a chain can get its own outputs. A `prepare` command would run only with
/// those of the first, and without code, a path is in a directory that all tasks share.
fn can_chain_outputs(spec: &JobSpec) -> bool {
    let is_per_task = |output: &Output| match output {
        Output::Default => true,
        Output::Workdir(_) => spec.code.is_some(),
        Output::Under { .. } | Output::Path(_) => false,
    };
    (spec.array.is_some() || spec.sweep.is_some())
        && !spec.outputs.0.is_empty()
        && spec.outputs.0.values().all(is_per_task)
        && spec.prepare.is_none()
        && !names_shared_storage(spec)
}

/// Whether the job has a writable directory that is not private to one attempt.
fn names_shared_storage(spec: &JobSpec) -> bool {
    let is_outside_attempt =
        |output: &Output| matches!(output, Output::Path(_) | Output::Under { .. });
    let has_node_workdir = spec.workdir.as_ref().is_some_and(|it| it.as_str().starts_with('/'))
        && spec.container_image().is_none();
    has_node_workdir
        || spec.mounts.iter().any(|mount| !mount.read_only)
        || spec.outputs.0.values().any(is_outside_attempt)
        || spec.checkpoint.as_ref().is_some_and(|checkpoint| !checkpoint.is_managed())
        || spec.batch.as_ref().is_some_and(|batch| !batch.is_managed())
}

fn has_shell_text(spec: &JobSpec) -> bool {
    let role_commands = spec.roles.iter().map(|role| &role.command);
    let mut commands = spec.command.iter().chain(&spec.prepare).chain(role_commands);
    commands.any(|command| matches!(command, Command::Shell(_)))
}

fn dependencies(spec: &JobSpec) -> Dependencies {
    Dependencies {
        on_success: spec.after.ok.clone(),
        on_any_outcome: spec.after.any.clone(),
        on_failure: spec.after.failed.clone(),
        per_index: spec.after.each.clone(),
    }
}

fn isolation(spec: &JobSpec) -> IsolationPolicy {
    IsolationPolicy {
        class: match spec.isolation.class {
            policy::IsolationClass::Fenced => IsolationClass::Fenced,
            policy::IsolationClass::Strict => IsolationClass::Strict,
            policy::IsolationClass::Tolerant => IsolationClass::Tolerant,
        },
        lease_ms: spec.isolation.lease.map(|lease| lease.ms()),
    }
}

/// The paths that must exist on the job's nodes. Omits paths that are on one of the job's volumes,
/// or depend on the task. Also omits a relative working directory and relative inputs, which may be
/// part of the uploaded code.
fn required_paths(spec: &JobSpec) -> Option<RequiredPaths> {
    let is_mounted = |path: &str| spec.mounts.iter().any(|mount| mount.covers(path));
    let is_valid = |path: &str| !path.is_empty() && path.len() <= PATH_CHECK_PATH_BYTES_MAX;
    let is_checkable = |path: &str| is_valid(path) && !path.contains("${") && !is_mounted(path);
    let workdir = spec.workdir.as_ref().map(|path| path.as_str());
    let workdir = workdir.filter(|path| path.starts_with('/') && is_checkable(path));
    let first_word = |line: &str| line.split_whitespace().next().map(str::to_string);
    let program = match spec.command.as_ref() {
        Some(Command::Exec(arguments)) => {
            arguments.first().map(|argument| argument.as_str().to_string())
        }
        Some(Command::Shell(line)) => match line.as_str().trim_start().strip_prefix("#!") {
            Some(shebang) => first_word(shebang),
            None => spec.shell_command().first().map(ToString::to_string),
        },
        None => None,
    };
    // A relative path can be checked only if the working directory is known.
    let program = program.and_then(|program| {
        let is_relative_path = !program.starts_with('/') && program.contains('/');
        if !is_relative_path {
            return Some(program);
        }
        let relative_path = program.strip_prefix("./").unwrap_or(&program);
        workdir.map(|directory| format!("{directory}/{relative_path}"))
    });
    // If the job sets its own `PATH`, a program without a directory cannot be checked.
    let sets_path_variable = spec.env.keys().any(|name| name.as_str() == "PATH");
    let program = program.filter(|program| {
        is_checkable(program) && (program.starts_with('/') || !sets_path_variable)
    });
    // An input that is optional or cannot be checked gets an empty path, so that the others keep
    // their indices.
    let inputs = spec.inputs.values().map(|input| {
        let path = Some(input.path_text()).filter(|_| !input.optional);
        path.filter(|path| path.starts_with('/') && is_checkable(path)).unwrap_or_default().into()
    });
    let inputs: Vec<Box<str>> = inputs.collect();
    // A job with an image needs no program on the node, since the image supplies it. If its ranks
    // also start in the image's `WORKDIR` (`use_workdir`), it needs no working directory either,
    // unless it mounts the user's home directory, which may contain the working directory.
    let image = spec.container_image();
    let needs_workdir = image.is_none_or(|image| image.use_workdir != Some(true) || image.home);
    let required_paths = RequiredPaths {
        workdir: workdir.filter(|_| needs_workdir).map(Into::into),
        program: program.filter(|_| image.is_none()).map(Into::into),
        inputs: inputs.iter().any(|path| !path.is_empty()).then_some(inputs),
    };
    let has_paths = required_paths.paths().next().is_some();
    has_paths.then_some(required_paths)
}

/// The groups of the gang: one per role, or a single one from the top-level fields of the spec.
fn compile_groups(spec: &JobSpec) -> Vec<Group> {
    if spec.roles.is_empty() {
        let ranks_per_node = spec.ranks_per_node;
        return vec![compile_group(
            "main",
            spec.nodes,
            ranks_per_node,
            &spec.resources,
            spec.launch,
        )];
    }
    let group_of_role = |role: &gang::Role| {
        let ranks_per_node = role.ranks_per_node;
        compile_group(role.name.as_str(), role.nodes, ranks_per_node, &role.resources, spec.launch)
    };
    spec.roles.iter().map(group_of_role).collect()
}

/// Whether the gang has spares or is elastic.
fn has_spares_or_is_elastic(spec: &JobSpec) -> bool {
    spec.nodes.is_elastic() || spec.spares.get() > 0
}

/// Adds the spares to the node count of the largest group, which is the likeliest to lose a node.
/// Returns the gang's [`GangSizing`]: its spares, and when it may grow. `None` if the gang has no
/// spares and is not elastic.
fn add_spares(spec: &JobSpec, groups: &mut [Group]) -> Option<GangSizing> {
    let largest_group = (0u8..).zip(groups).max_by_key(|(_, group)| group.nodes_max);
    let (group_index, group) = largest_group.filter(|_| has_spares_or_is_elastic(spec))?;
    let spares = spec.spares.get();
    group.nodes_min += spares;
    group.nodes_max += spares;
    Some(GangSizing { group_index, spare_count: spares, regrow_after_ms: spec.regrow_after.ms() })
}

fn compile_group(
    name: &str,
    nodes: Nodes,
    ranks_per_node: RanksPerNode,
    resources: &Resources,
    launch: Launch,
) -> Group {
    Group {
        name: name.into(),
        nodes_min: nodes.min(),
        nodes_max: nodes.max(),
        ranks_per_node: gang::ranks_per_node(ranks_per_node, resources, launch),
        cpus: requested_amount(resources.cpus, |cpus| cpus.0.into()),
        memory: requested_amount(resources.memory, |memory| memory.0),
        disk: resources.disk.unwrap_or(Bytes(0)),
        gpus: resources.gpu_request(),
    }
}

fn requested_amount<T: Copy>(request: Auto<T>, amount: impl Fn(T) -> u64) -> RequestedAmount {
    request
        .fixed()
        .map_or(RequestedAmount::Auto, |request| RequestedAmount::Exactly(amount(request)))
}

fn node_selector(spec: &JobSpec, context: &CompileContext<'_>) -> NodeSelector {
    let place = &spec.place;
    let to_strings = |nodes: &[yard_common::spec::text::NodeName]| {
        nodes.iter().map(|name| name.as_str().to_string()).collect()
    };
    let labels = place.labels.iter();
    NodeSelector {
        labels: labels
            .map(|(key, value)| (key.as_str().to_string(), value.as_str().to_string()))
            .collect(),
        exclude_nodes: to_strings(&place.exclude_nodes),
        only_nodes: to_strings(&place.only_nodes),
        required_topology_level: place.within.as_ref().map(|level| level.as_str().to_string()),
        preferred_topology_level: place.prefer.as_ref().map(|level| level.as_str().to_string()),
        required_capabilities: launch::required_capabilities(spec, &context.sources),
        spot: spec.spot,
    }
}

/// Which ranks decide the outcome of an attempt. If any role has `decides: false`, only the first
/// rank decides; otherwise the launcher determines it.
fn success_rule(spec: &JobSpec) -> SuccessRule {
    match find_launcher(spec.launch) {
        _ if spec.roles.iter().any(|role| !role.decides) => SuccessRule::FirstRank,
        Some(launcher) => launcher.success_rule,
        // A job without a launcher is rejected, so this value is never used.
        None => SuccessRule::EveryRank,
    }
}

fn compile_retry_policy(retry: &spec_retry::Retry) -> RetryPolicy {
    let compile_rule = |rule: &spec_retry::RetryRule| RetryRule {
        pattern: rule.cause.into(),
        limit: rule.retries,
    };
    let saturate = |count: u32| u16::try_from(count).unwrap_or(u16::MAX);
    RetryPolicy {
        infra: saturate(retry.infra.get()),
        user: saturate(retry.user.get()),
        preempted: match retry.preempted {
            Budget::Unlimited => None,
            Budget::Times(times) => Some(times),
        },
        backoff_min_ms: retry.backoff.min.ms(),
        backoff_max_ms: retry.backoff.max.ms(),
        // The job file calls this setting `retry.healthy`. Its default value is stored as `None`.
        reset_runtime_ms: Some(retry.healthy.ms())
            .filter(|healthy_ms| *healthy_ms != RETRY_RESET_RUNTIME_MS),
        rules: retry.on.rules().iter().map(compile_rule).collect(),
    }
}

/// The tasks of an array, a search or a batch scoring job; `None` for a job with a single task.
fn compile_array(spec: &JobSpec, array_rows: u32) -> Option<TaskArray> {
    if let Some(array) = &spec.array {
        let user_indices = match array.indices.as_ref().map_or(&[][..], Indices::ranges) {
            [_range_without_gaps] => Vec::new(),
            ranges => ranges.to_vec(),
        };
        return Some(TaskArray {
            tasks: array
                .indices
                .as_ref()
                .map_or(TaskRange { first: 0, len: array_rows }, task_positions),
            user_indices,
            running_max: array.max_running.map(|count| count.get()),
            failures_max: array.max_failures.map(|count| count.get()),
        });
    }
    let search = spec.search.as_ref();
    Some(TaskArray {
        tasks: TaskRange { first: 0, len: spec.task_count().filter(|_| spec.is_array())? },
        running_max: search.and_then(|search| search.running_max()),
        failures_max: search.and_then(|search| search.max_failures).map(|count| count.get()),
        user_indices: Vec::new(),
    })
}

/// The positions of an array's tasks: its indices if they have no gaps, and otherwise `0..count`.
fn task_positions(indices: &Indices) -> TaskRange {
    match indices.ranges() {
        [range] => *range,
        _ => TaskRange { first: 0, len: indices.count() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::retry::CausePattern;
    use yard_common::ExitCause;
    use yard_common::gpu::GpuRequest;

    fn compile_json(json: &str) -> CompiledJob {
        let spec = JobSpec::from_json(json).unwrap_or_else(|problems| panic!("{problems}"));
        let context = CompileContext { wall_ms: 1_000, array_rows: 7, ..CompileContext::EMPTY };
        compile(&spec, &context)
    }

    #[test]
    fn the_launcher_determines_the_success_rule() {
        let success_rule_of = |launch: &str| {
            let json = r#"{"name":"a","command":"true","launch":"LAUNCH"}"#;
            compile_json(&json.replace("LAUNCH", launch)).success_rule
        };
        assert_eq!(success_rule_of("mpi"), SuccessRule::FirstRank);
        assert_eq!(success_rule_of("custom"), SuccessRule::FirstRank);
        assert_eq!(success_rule_of("torch"), SuccessRule::EveryRank);
    }

    #[test]
    fn a_minimal_job_has_the_job_file_defaults() {
        let job = compile_json(r#"{"name":"a","command":"true"}"#);
        assert_eq!((&*job.name, job.priority, job.tasks()), ("a", 0, TaskRange::one(0)));
        assert_eq!((job.grace_ms, job.prepare_timeout_ms), (30_000, 900_000));
        assert_eq!(job.retry, RetryPolicy::default());
        let group = &job.shape.groups[0];
        assert_eq!((group.nodes_min, group.nodes_max, group.ranks_per_node), (1, 1, 1));
        assert_eq!((group.cpus, group.memory), (RequestedAmount::Auto, RequestedAmount::Auto));
        assert_eq!(group.gpus, GpuRequest::NONE);
    }

    #[test]
    fn required_paths_are_derived_from_the_spec() {
        let paths_of = |fields: &str| {
            let json = format!(r#"{{"name":"a","workdir":"/share/a",{fields}}}"#);
            let required = compile_json(&json).required_paths.unwrap();
            required.paths().collect::<Vec<_>>().join(" ")
        };
        assert_eq!(paths_of(r#""command":"x && y""#), "/share/a /bin/bash");
        assert_eq!(paths_of(r#""command":["./train","x"]"#), "/share/a /share/a/train");
        assert_eq!(paths_of(r#""command":["bin/train"]"#), "/share/a /share/a/bin/train");
        assert_eq!(paths_of(r#""command":["python3"]"#), "/share/a python3");
        assert_eq!(paths_of(r#""command":["python3"],"env":{"PATH":"/x"}"#), "/share/a");
        assert_eq!(paths_of(r#""command":["/${YARD_RANK}/train"]"#), "/share/a");
        let optional = r#"{"path":"/y","optional":true}"#;
        let inputs = format!(r#"{{"b":"/x","a":"sets","c":{optional}}}"#);
        let fields_with_inputs = format!(r#""command":["a"],"code":".","inputs":{inputs}"#);
        assert_eq!(paths_of(&fields_with_inputs), "/share/a a /x");
        assert_eq!(
            paths_of(r##""command":"#!/env/bin/python -u\nf()""##),
            "/share/a /env/bin/python"
        );
    }

    #[test]
    fn a_job_in_an_image_needs_its_workdir_and_inputs_but_no_program() {
        let job_with_image = |image_options: &str| {
            let other_fields =
                r#""name":"a","workdir":"/share/a","command":["a"],"inputs":{"b":"/x"}"#;
            compile_json(&format!(
                r#"{{"image":{{"ref":"debian"{image_options}}},{other_fields}}}"#
            ))
        };
        let paths_of = |image_options: &str| {
            job_with_image(image_options)
                .required_paths
                .unwrap()
                .paths()
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(paths_of(""), "/share/a /x");
        assert_eq!(paths_of(r#","use_workdir":true"#), "/x");
        assert_eq!(paths_of(r#","use_workdir":true,"home":true"#), "/share/a /x");
    }

    #[test]
    fn a_torch_gang_has_a_rank_for_each_gpu() {
        let json = r#"{"name":"a","nodes":4,"resources":{"gpus":"h100:8"},"launch":"torch",
            "command":"true","time_limit":"2d","not_before":"+1s"}"#;
        let job = compile_json(json);
        assert_eq!(job.shape.groups[0].ranks_per_node, 8);
        assert_eq!(job.shape.nodes_min(), 4);
        assert_eq!(job.time_limit_ms, Some(2 * 24 * 3_600_000));
        assert_eq!(job.not_before_wall_ms, Some(2_000));
    }

    #[test]
    fn retry_rules_and_arrays_are_compiled() {
        let json = r#"{"name":"a","command":"true","array":"5-9%2",
            "retry":{"user":3,"on":{"exited":{"75":5},"out_of_memory":1}}}"#;
        let job = compile_json(json);
        let array = job.array.clone().unwrap();
        assert_eq!((array.tasks, array.running_max), (TaskRange { first: 5, len: 5 }, Some(2)));
        assert_eq!(job.retry.user, 3);
        let exit_code_75 = CausePattern::Exactly(ExitCause::Exited(75));
        assert!(job.retry.rules.contains(&RetryRule { pattern: exit_code_75, limit: 5 }));
        let job_with_gaps = compile_json(r#"{"name":"a","command":"true","array":"0-3,8"}"#);
        assert_eq!(job_with_gaps.tasks(), TaskRange { first: 0, len: 5 });
    }
}
