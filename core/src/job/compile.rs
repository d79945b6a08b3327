//! The job compiler: turns a validated job spec into a [`JobPlan`].

use super::{
    Array, CheckpointPolicy, Decides, Dependencies, Group, Isolation, IsolationClass, JobPlan,
    NodeSelector, RequestedAmount, RequiredPaths, Shape, Sizing,
};
use crate::command::capability;
use crate::feature::FEATURE_LEVEL_MAX;
use crate::launch::{self, Sources, launcher, needs_shared};
use crate::limits::{LOOK_PATH_BYTES_MAX, RETRY_HEALTHY_MS};
use crate::retry::{RetryPolicy, RetryRule};
use yard_common::Bytes;
use yard_common::id::{FeatureLevel, PoolId, TaskRange};
use yard_common::spec::gang::{self, Nodes, RanksPerNode, Resources};
use yard_common::spec::policy;
use yard_common::spec::retry::{self as spec_retry, Budget};
use yard_common::spec::run::{Command, Launch, MpiKind};
use yard_common::spec::scalar::Auto;
use yard_common::spec::time::NotBefore;
use yard_common::spec::{JobSpec, array::Indices};

/// The inputs of compilation that are not in the spec, and are known only at submission.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    /// The pool that the spec names.
    pub pool: Option<PoolId>,
    /// The wall clock, in milliseconds UTC since 1970: `not_before: +2h` counts from it.
    pub wall_ms: u64,
    /// The number of rows in `array.each`; 0 without it.
    pub rows: u32,
    /// The job's uploaded code, and the volumes of its workspace.
    pub sources: Sources<'a>,
    /// The account whose jobs share the data that this job caches on nodes.
    pub account: &'a str,
    /// The hash of the job's package list; `None` if it has none, or the hash is unknown here.
    pub packages: Option<[u8; 32]>,
    /// The feature level of the cluster, which determines the capabilities that it can enforce.
    pub level: FeatureLevel,
}

impl Context<'static> {
    /// An empty context, at the highest feature level.
    pub const NONE: Context<'static> = Context {
        pool: None,
        wall_ms: 0,
        rows: 0,
        sources: Sources::NONE,
        account: "",
        packages: None,
        level: FEATURE_LEVEL_MAX,
    };
}

/// Compiles a job.
///
/// The tasks of an array with gaps (`0-3,8`) are numbered consecutively. The API translates these
/// positions to the user's indices with `array.indices`.
#[must_use]
pub fn compile(spec: &JobSpec, context: &Context<'_>) -> JobPlan {
    let mut groups = groups(spec);
    let sizing = add_spares(spec, &mut groups);
    let main = Shape {
        pool: context.pool,
        exclusive: spec.exclusive,
        groups,
        place: node_selector(spec, context),
    };
    let alternative_shape = |alternative: &gang::Alternative| {
        let resources = &alternative.resources;
        let main_group =
            group("main", alternative.nodes, spec.ranks_per_node, resources, spec.launch);
        Shape { groups: vec![main_group], ..main.clone() }
    };
    JobPlan {
        name: spec.name().into(),
        priority: spec.priority.get().into(),
        time_limit_ms: spec.time_limit.map(|limit| limit.ms()),
        not_before_wall_ms: spec.not_before.map(|not_before| match not_before {
            NotBefore::At(wall_ms) => wall_ms,
            NotBefore::After(delay) => context.wall_ms.saturating_add(delay.ms()),
        }),
        after: Dependencies {
            ok: spec.after.ok.clone(),
            any: spec.after.any.clone(),
            failed: spec.after.failed.clone(),
            each: spec.after.each.clone(),
        },
        hold: spec.hold,
        preemptible: spec.preemptible,
        retry: retry(&spec.retry),
        grace_ms: spec.stop.grace.ms(),
        prepare_ms: spec.prepare_timeout.ms(),
        isolation: Isolation {
            class: match spec.isolation.class {
                policy::IsolationClass::Fenced => IsolationClass::Fenced,
                policy::IsolationClass::Strict => IsolationClass::Strict,
                policy::IsolationClass::Tolerant => IsolationClass::Tolerant,
            },
            lease_ms: spec.isolation.lease.map(|lease| lease.ms()),
        },
        decides: decides(spec),
        array: array(spec, context.rows),
        any_of: spec.any_of.iter().map(alternative_shape).collect(),
        chosen: None,
        stall_kill_ms: spec.stall.kill.map(|kill| kill.ms()),
        needs: required_paths(spec),
        code: context.sources.code.cloned().map(Box::new),
        locality: launch::locality_keys(
            spec,
            &context.sources,
            context.account,
            context.packages.as_ref(),
        ),
        checkpoint: spec.checkpoint.as_ref().map(|checkpoint| CheckpointPolicy {
            notice_ms: checkpoint.notice_ms(),
            max_grace_ms: checkpoint.max_grace.ms(),
        }),
        sizing,
        search: spec.search.as_ref().map(|search| Box::new(search.into())),
        batch_size: spec.batch.as_ref().map(|batch| batch.size.get()),
        notify: crate::portal::subscriptions(&spec.notify),
        shape: main,
    }
}

/// The paths that must exist on the job's nodes. Omits paths that are uploaded with the job, are on
/// one of its volumes, or depend on the task.
fn required_paths(spec: &JobSpec) -> Option<RequiredPaths> {
    let is_mounted = |path: &str| spec.mounts.iter().any(|mount| mount.covers(path));
    let is_valid = |path: &str| !path.is_empty() && path.len() <= LOOK_PATH_BYTES_MAX;
    let is_checkable = |path: &str| is_valid(path) && !path.contains("${") && !is_mounted(path);
    let workdir = spec.workdir.as_ref().map(|path| path.as_str());
    let workdir = workdir.filter(|path| path.starts_with('/') && is_checkable(path));
    let first_word = |line: &str| line.split_whitespace().next().map(str::to_string);
    let program = match spec.command.as_ref() {
        Some(Command::Exec(arguments)) => {
            arguments.first().map(|argument| argument.as_str().to_string())
        }
        Some(Command::Shell(line)) => match line.as_str().trim_start().strip_prefix("#!") {
            Some(line) => first_word(line),
            None => spec.shell.first().map(|argument| argument.as_str().to_string()),
        },
        None => None,
    };
    let program = program.and_then(|program| match program.strip_prefix("./") {
        _ if program.starts_with('/') || !program.contains('/') => Some(program),
        Some(rest) => workdir.map(|directory| format!("{directory}/{rest}")),
        None => workdir.map(|directory| format!("{directory}/{program}")),
    });
    // If the job sets its own `PATH`, a program without a directory cannot be checked.
    let sets_path_variable = spec.env.keys().any(|name| name.as_str() == "PATH");
    let program = program.filter(|program| {
        is_checkable(program) && (program.starts_with('/') || !sets_path_variable)
    });
    let inputs = spec.inputs.values().map(|input| {
        let path = Some(input.path.as_str()).filter(|_| !input.optional);
        path.filter(|path| path.starts_with('/') && is_checkable(path)).unwrap_or_default().into()
    });
    let inputs: Vec<Box<str>> = inputs.collect();
    // An image has its own programs. With `use_workdir` it also needs no submission directory,
    // unless it mounts the home directory, which may contain that directory.
    let image = spec.container();
    let needs_workdir = image.is_none_or(|image| image.use_workdir != Some(true) || image.home);
    let needs = RequiredPaths {
        workdir: workdir.filter(|_| needs_workdir).map(Into::into),
        program: program.filter(|_| image.is_none()).map(Into::into),
        inputs: inputs.iter().any(|path| !path.is_empty()).then_some(inputs),
    };
    let has_paths = needs.paths().next().is_some();
    has_paths.then_some(needs)
}

/// The groups of the gang: one per role, or a single one from the top-level fields of the spec.
fn groups(spec: &JobSpec) -> Vec<Group> {
    if spec.roles.is_empty() {
        let ranks = spec.ranks_per_node;
        return vec![group("main", spec.nodes, ranks, &spec.resources, spec.launch)];
    }
    let role = |role: &gang::Role| {
        let ranks = role.ranks_per_node;
        group(role.name.as_str(), role.nodes, ranks, &role.resources, spec.launch)
    };
    spec.roles.iter().map(role).collect()
}

/// Whether the gang has spares or is elastic.
fn is_flexible(spec: &JobSpec) -> bool {
    spec.nodes.is_elastic() || spec.spares.get() > 0
}

/// Adds the spares to the node count of the largest group, which is the likeliest to lose a node.
fn add_spares(spec: &JobSpec, groups: &mut [Group]) -> Option<Sizing> {
    let largest = (0u8..).zip(groups).max_by_key(|(_, group)| group.nodes_max);
    let (position, group) = largest.filter(|_| is_flexible(spec))?;
    let spares = spec.spares.get();
    group.nodes_min += spares;
    group.nodes_max += spares;
    Some(Sizing { group: position, spares, regrow_after_ms: spec.regrow_after.ms() })
}

fn group(
    name: &str,
    nodes: Nodes,
    ranks: RanksPerNode,
    resources: &Resources,
    launch: Launch,
) -> Group {
    Group {
        name: name.into(),
        nodes_min: nodes.min(),
        nodes_max: nodes.max(),
        ranks_per_node: gang::ranks_per_node(ranks, resources, launch),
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

fn node_selector(spec: &JobSpec, context: &Context<'_>) -> NodeSelector {
    let place = &spec.place;
    let names = |nodes: &[yard_common::spec::text::NodeName]| {
        nodes.iter().map(|name| name.as_str().to_string()).collect()
    };
    let labels = place.labels.iter();
    NodeSelector {
        labels: labels
            .map(|(key, value)| (key.as_str().to_string(), value.as_str().to_string()))
            .collect(),
        exclude_nodes: names(&place.exclude_nodes),
        only_nodes: names(&place.only_nodes),
        within: place.within.as_ref().map(|level| level.as_str().to_string()),
        prefer: place.prefer.as_ref().map(|level| level.as_str().to_string()),
        needs: capabilities(spec, context),
        spot: spec.spot,
    }
}

/// Which ranks decide the outcome of an attempt. If any role is non-deciding, the first rank does.
fn decides(spec: &JobSpec) -> Decides {
    match launcher(spec.launch) {
        _ if spec.roles.iter().any(|role| !role.decides) => Decides::FirstRank,
        Some(launcher) => launcher.decides,
        // A job without a launcher is rejected, so this value is never used.
        None => Decides::EveryRank,
    }
}

/// The capabilities that the job's nodes need, beyond what agents of every version support.
fn capabilities(spec: &JobSpec, context: &Context<'_>) -> Option<Vec<Box<str>>> {
    let sources = &context.sources;
    // The oldest agents parse the job's text, and do not know these fields.
    let is_plain = spec.roles.is_empty()
        && !is_flexible(spec)
        && spec.spot.is_none()
        && spec.any_of.is_empty();
    let launch_spec: &[&str] = if is_plain { &[] } else { &[capability::LAUNCH] };
    let launcher = launcher(spec.launch).map_or(launch_spec, |launcher| match launcher.needs {
        [] => launch_spec,
        needs => needs,
    });
    let preflight = spec.preflight.then_some(capability::GANG);
    let pmi = match spec.launch_options.mpi {
        Some(MpiKind::Mpich | MpiKind::Intel) => Some(capability::PMI),
        Some(MpiKind::Openmpi) | None => None,
    };
    let shared = needs_shared(spec).then_some(capability::SHARED);
    let lease = spec.isolation.lease.map(|_| capability::FENCING);
    let needs = launcher.iter().copied().chain(preflight).chain(pmi).chain(shared).chain(lease);
    let needs = needs.chain(launch::old_agents::needs(spec, context.level));
    let data = launch::needs(spec, sources).into_iter().chain(launch::answers(spec, sources));
    let mut needs: Vec<Box<str>> = needs.map(Into::into).chain(data).collect();
    needs.sort_unstable();
    needs.dedup();
    (!needs.is_empty()).then_some(needs)
}

fn retry(retry: &spec_retry::Retry) -> RetryPolicy {
    let rule =
        |rule: &spec_retry::RetryRule| RetryRule { on: rule.cause.into(), limit: rule.retries };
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
        healthy_ms: Some(retry.healthy.ms()).filter(|ms| *ms != RETRY_HEALTHY_MS),
        rules: retry.on.rules().iter().map(rule).collect(),
    }
}

fn array(spec: &JobSpec, rows: u32) -> Option<Array> {
    if let Some(array) = &spec.array {
        let shown = match array.indices.as_ref().map_or(&[][..], Indices::ranges) {
            [_] => Vec::new(),
            ranges => ranges.to_vec(),
        };
        return Some(Array {
            tasks: array.indices.as_ref().map_or(TaskRange { first: 0, len: rows }, positions),
            shown,
            running_max: array.max_running.map(|count| count.get()),
            failures_max: array.max_failures.map(|count| count.get()),
        });
    }
    let search = spec.search.as_ref();
    Some(Array {
        tasks: TaskRange { first: 0, len: spec.task_count().filter(|_| spec.is_array())? },
        running_max: search.and_then(|search| search.running_max()),
        failures_max: search.and_then(|search| search.max_failures).map(|count| count.get()),
        shown: Vec::new(),
    })
}

/// The positions of an array's tasks: its indices if they have no gaps, and otherwise `0..count`.
fn positions(indices: &Indices) -> TaskRange {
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

    fn compiled(json: &str) -> JobPlan {
        let spec = JobSpec::from_json(json).unwrap_or_else(|problems| panic!("{problems}"));
        let context = Context { wall_ms: 1_000, rows: 7, ..Context::NONE };
        compile(&spec, &context)
    }

    #[test]
    fn the_launcher_determines_which_ranks_decide() {
        let decides = |launch: &str| {
            let json = r#"{"name":"a","command":"true","launch":"LAUNCH"}"#;
            compiled(&json.replace("LAUNCH", launch)).decides
        };
        assert_eq!(decides("mpi"), Decides::FirstRank);
        assert_eq!(decides("custom"), Decides::FirstRank);
        assert_eq!(decides("torch"), Decides::EveryRank);
    }

    #[test]
    fn a_minimal_job_has_the_job_file_defaults() {
        let plan = compiled(r#"{"name":"a","command":"true"}"#);
        assert_eq!((&*plan.name, plan.priority, plan.tasks()), ("a", 0, TaskRange::one(0)));
        assert_eq!((plan.grace_ms, plan.prepare_ms), (30_000, 900_000));
        assert_eq!(plan.retry, RetryPolicy::default());
        let group = &plan.shape.groups[0];
        assert_eq!((group.nodes_min, group.nodes_max, group.ranks_per_node), (1, 1, 1));
        assert_eq!((group.cpus, group.memory), (RequestedAmount::Auto, RequestedAmount::Auto));
        assert_eq!(group.gpus, GpuRequest::NONE);
    }

    #[test]
    fn required_paths_are_derived_from_the_spec() {
        let needs = |rest: &str| {
            let json = format!(r#"{{"name":"a","workdir":"/share/a",{rest}}}"#);
            let needs = compiled(&json).needs.unwrap();
            needs.paths().collect::<Vec<_>>().join(" ")
        };
        assert_eq!(needs(r#""command":"x && y""#), "/share/a /bin/bash");
        assert_eq!(needs(r#""command":["./train","x"]"#), "/share/a /share/a/train");
        assert_eq!(needs(r#""command":["bin/train"]"#), "/share/a /share/a/bin/train");
        assert_eq!(needs(r#""command":["python3"]"#), "/share/a python3");
        assert_eq!(needs(r#""command":["python3"],"env":{"PATH":"/x"}"#), "/share/a");
        assert_eq!(needs(r#""command":["/${YARD_RANK}/train"]"#), "/share/a");
        let optional = r#"{"path":"/y","optional":true}"#;
        let inputs = format!(r#"{{"b":"/x","a":"sets","c":{optional}}}"#);
        let inputs = format!(r#""command":["a"],"code":".","inputs":{inputs}"#);
        assert_eq!(needs(&inputs), "/share/a a /x");
        assert_eq!(needs(r##""command":"#!/env/bin/python -u\nf()""##), "/share/a /env/bin/python");
    }

    #[test]
    fn a_job_in_an_image_needs_its_workdir_and_inputs_but_no_program() {
        let plan = |image: &str| {
            let rest = r#""name":"a","workdir":"/share/a","command":["a"],"inputs":{"b":"/x"}"#;
            compiled(&format!(r#"{{"image":{{"ref":"debian"{image}}},{rest}}}"#))
        };
        let paths = |image: &str| plan(image).needs.unwrap().paths().collect::<Vec<_>>().join(" ");
        assert_eq!(paths(""), "/share/a /x");
        assert_eq!(paths(r#","use_workdir":true"#), "/x");
        assert_eq!(paths(r#","use_workdir":true,"home":true"#), "/share/a /x");
        assert!(plan("").at_level(crate::feature::OPERATIONS).needs.is_some());
        assert!(plan("").at_level(crate::feature::RESULTS).needs.is_none());
    }

    #[test]
    fn a_torch_gang_has_a_rank_for_each_gpu() {
        let json = r#"{"name":"a","nodes":4,"resources":{"gpus":"h100:8"},"launch":"torch",
            "command":"true","time_limit":"2d","not_before":"+1s"}"#;
        let plan = compiled(json);
        assert_eq!(plan.shape.groups[0].ranks_per_node, 8);
        assert_eq!(plan.shape.nodes_min(), 4);
        assert_eq!(plan.time_limit_ms, Some(2 * 24 * 3_600_000));
        assert_eq!(plan.not_before_wall_ms, Some(2_000));
    }

    #[test]
    fn retry_rules_and_arrays_are_compiled() {
        let json = r#"{"name":"a","command":"true","array":"5-9%2",
            "retry":{"user":3,"on":{"exited":{"75":5},"out_of_memory":1}}}"#;
        let plan = compiled(json);
        let array = plan.array.clone().unwrap();
        assert_eq!((array.tasks, array.running_max), (TaskRange { first: 5, len: 5 }, Some(2)));
        assert_eq!(plan.retry.user, 3);
        let exact = CausePattern::Exactly(ExitCause::Exited(75));
        assert!(plan.retry.rules.contains(&RetryRule { on: exact, limit: 5 }));
        let gaps = compiled(r#"{"name":"a","command":"true","array":"0-3,8"}"#);
        assert_eq!(gaps.tasks(), TaskRange { first: 0, len: 5 });
    }
}
