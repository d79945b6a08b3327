//! Writes the job file for a Slurm job.

use super::dependency::Dependencies;
use super::layout::Layout;
use super::placement::AllowedNodes;
use super::{NativeFields, Rejection};
use crate::description::{self, Description, native_name};
use crate::failure::Failure;
use crate::job::{self, DirectoryId, Payload, Settings};
use crate::options::{Memory, Options, Resources};
use crate::program::{Program, host_name, unix_login};
use crate::session::Session;
use crate::syntax::indices::{self, ARRAY_SIZE_MAX, Array};
use crate::syntax::signal::TimeLimitSignal;
use crate::syntax::time::{self, Direction};
use crate::variables;
use rustix::process::{Resource, getrlimit};
use serde_json::{Value, json};
use std::path::{Component, Path, PathBuf};
use yard_common::spec::policy::ORIGINAL_NAME_ANNOTATION;
use yard_steps::client::current_umask;
use yard_steps::protocol::Variables;

/// The value of `--nice` if the option is given without one.
const DEFAULT_NICE: i32 = 100;
/// The magnitude of the highest and the lowest priority.
const PRIORITY_MAX: i32 = 1_000;
/// The usual limit on the stack size, on Linux and on macOS.
const DEFAULT_STACK_BYTES: u64 = 8 << 20;
/// The options whose values are passed to the job, each with the name of its environment variable.
const EXPORTED_OPTIONS: [(&str, &str); 14] = [
    ("cpus-per-gpu", "SLURM_CPUS_PER_GPU"),
    ("cpus-per-task", "SLURM_CPUS_PER_TASK"),
    ("dependency", "SLURM_JOB_DEPENDENCY"),
    ("distribution", "SLURM_DISTRIBUTION"),
    ("gpu-bind", "SLURM_GPU_BIND"),
    ("gpus", "SLURM_GPUS"),
    ("gpus-per-node", "SLURM_GPUS_PER_NODE"),
    ("gpus-per-task", "SLURM_GPUS_PER_TASK"),
    ("hint", "SLURM_HINT"),
    ("ntasks-per-core", "SLURM_NTASKS_PER_CORE"),
    ("ntasks-per-gpu", "SLURM_NTASKS_PER_GPU"),
    ("ntasks-per-node", "SLURM_NTASKS_PER_NODE"),
    ("ntasks-per-socket", "SLURM_NTASKS_PER_SOCKET"),
    ("threads-per-core", "SLURM_THREADS_PER_CORE"),
];

/// A batch script, with its arguments and its environment.
#[derive(Debug)]
pub(crate) struct Script {
    pub(crate) content: Vec<u8>,
    /// The absolute path of its file, if it has one.
    pub(crate) path: Option<String>,
    pub(crate) arguments: Vec<String>,
    pub(crate) variables: Variables,
    pub(crate) native_fields: NativeFields,
}

/// A job's name, queue, resources and dependencies, as resolved from its options.
#[derive(Debug)]
pub(super) struct ResolvedJob<'a> {
    pub(super) name: &'a str,
    pub(super) queue: &'a str,
    pub(super) resources: Resources,
    pub(super) placement: AllowedNodes,
    pub(super) layout: Layout,
    pub(super) dependencies: Dependencies,
}

/// Returns the job file, and the job's [`Description`]: the Slurm-specific facts that the job file
/// stores in an annotation.
pub(super) fn build(
    session: &Session,
    options: &Options,
    resolved_job: &ResolvedJob<'_>,
    script: Option<Script>,
) -> Result<(Value, Description), Failure> {
    let array = options
        .text("array")
        .map(|text| parse_array(text).map_err(|error| error.into_failure(session.program)));
    let array = array.transpose()?;
    let description = describe(session, options, resolved_job, script.as_ref(), array.as_ref())?;
    let settings = settings(options, resolved_job, &description, script.as_ref())?;
    let native_fields = script.as_ref().map(|script| script.native_fields.clone());
    let (content, variables) =
        script.map(|script| (script.content, script.variables)).unwrap_or_default();
    let node_resources = resolved_job.layout.share;
    let memory = node_resources
        .memory_mib
        .map_or_else(|| "auto".into(), |size_mib| format!("{size_mib}MiB"));
    let mut job_file = json!({
        "name": native_name(resolved_job.name),
        "annotations": {description::ANNOTATION: json!(description).to_string()},
        "queue": resolved_job.queue,
        "launch": "steps",
        "image": "host",
        "command": job::command(job::Action::Run),
        "env": Payload { settings, script: content, variables }.into_job_variables()?,
        // `salloc` and `srun` may run on a machine that shares no directory with the nodes.
        "workdir": if description.is_batch { description.directory.as_str() } else { "/" },
        "umask": format!("{:04o}", current_umask()),
        "nodes": resolved_job.layout.node_count,
        "exclusive": resolved_job.layout.is_exclusive,
        "resources": {"cpus": node_resources.cpus, "memory": memory},
        "place": {
            "labels": resolved_job.placement.labels,
            "only_nodes": resolved_job.placement.only_nodes,
            "exclude_nodes": resolved_job.resources.excluded_nodes,
        },
        "after": resolved_job.dependencies.after,
        "hold": options.has("hold"),
        "priority": priority(options)?,
    });
    if job_file["name"] != resolved_job.name {
        job_file["annotations"][ORIGINAL_NAME_ANNOTATION] = json!(resolved_job.name);
    }
    if node_resources.gpus > 0 {
        // Identify GPUs by index, because Slurm scripts expect numbers in `CUDA_VISIBLE_DEVICES`.
        let models = &resolved_job.placement.gpu_models;
        job_file["resources"]["gpus"] =
            json!({"count": node_resources.gpus, "model": models, "ids": "index"});
    }
    if !description.may_requeue {
        job_file["retry"] = json!("none");
        job_file["auto_resume"] = json!(false);
    }
    // Pass a raised stack limit on to the job. Fortran programs need `ulimit -s unlimited`, which
    // users set before they submit.
    match getrlimit(Resource::Stack).current {
        None => job_file["limits"]["stack"] = json!("max"),
        Some(bytes) if bytes > DEFAULT_STACK_BYTES => {
            job_file["limits"]["stack"] = json!(format!("{bytes}B"))
        }
        Some(_) => {}
    }
    add_time_limit_and_start_delay(options, &mut job_file)?;
    if resolved_job.dependencies.is_singleton {
        job_file["singleton"] = json!(true);
    }
    if let Some(array) = array {
        job_file["array"]["indices"] = json!(indices::format(&array.indices));
        if let Some(running_max) = array.running_max {
            job_file["array"]["max_running"] = json!(running_max);
        }
    }
    native_fields.unwrap_or_default().add_to(&mut job_file);
    if options.has("auto-resume") {
        job_file["auto_resume"] = json!(true);
    }
    Ok((job_file, description))
}

fn settings(
    options: &Options,
    resolved_job: &ResolvedJob<'_>,
    description: &Description,
    script: Option<&Script>,
) -> Result<Settings, Failure> {
    let directory = Path::new(&description.directory);
    let stdout_file = description.stdout_pattern.as_ref().map(|pattern| directory.join(pattern));
    Ok(Settings {
        description: description.clone(),
        arguments: script.map(|script| script.arguments.clone()).unwrap_or_default(),
        stdin_pattern: options.text("input").map(String::from),
        appends_output: options.appends_output()?,
        signal: options.parse("signal", TimeLimitSignal::parse)?,
        // A job without a script exits when its `salloc` or `srun` disconnects, unless `--no-shell`
        // is given. Batch jobs ignore this setting.
        needs_client: !options.has("no-shell"),
        loads_login_environment: options.has("get-user-env")
            || !variables::exports_all(options.text("export")),
        visibility: resolved_job.layout.visibility,
        secret_names: script.map(|script| script.native_fields.secret_names()).unwrap_or_default(),
        output_directory: stdout_file.and_then(|file| DirectoryId::above(&file)),
    })
}

fn parse_array(text: &str) -> Result<Array, Rejection> {
    let hint =
        format!("--array={text}: write indices below {ARRAY_SIZE_MAX}, such as 0-99:2,150%4");
    Array::parse(text).ok_or_else(|| Rejection::new("Invalid job array specification", hint))
}

/// The job's priority, which is the negated value of `--nice`.
fn priority(options: &Options) -> Result<i32, Failure> {
    let parse_nice =
        |text: &str| if text.is_empty() { Some(DEFAULT_NICE) } else { text.parse().ok() };
    Ok(-options.parse("nice", parse_nice)?.unwrap_or(0).clamp(-PRIORITY_MAX, PRIORITY_MAX))
}

fn add_time_limit_and_start_delay(options: &Options, job_file: &mut Value) -> Result<(), Failure> {
    if let Some(limit_ms) = options.time_limit_ms()? {
        job_file["time_limit"] = json!(format!("{}m", limit_ms / time::MINUTE_MS));
    }
    if options.has("begin") {
        let now = jiff::ZonedDateTime::now();
        let begin_ms =
            options.parse("begin", |text| time::parse_point(text, &now, Direction::Future))?;
        let delay_s = begin_ms
            .unwrap_or(0)
            .saturating_sub(now.timestamp().as_millisecond() as u64)
            .div_ceil(1_000);
        if delay_s > 0 {
            job_file["not_before"] = json!(format!("+{delay_s}s"));
        }
    }
    Ok(())
}

fn describe(
    session: &Session,
    options: &Options,
    resolved_job: &ResolvedJob<'_>,
    script: Option<&Script>,
    array: Option<&Array>,
) -> Result<Description, Failure> {
    let submit_directory = std::env::current_dir();
    let submit_directory =
        submit_directory.map_err(|error| Failure::io("read the current directory", &error))?;
    let directory = normalize(&submit_directory.join(options.text("chdir").unwrap_or_default()));
    let partition = crate::syntax::list(options.text("partition").unwrap_or_default()).next();
    let mut variables = variables::from_pairs([
        ("SLURM_CLUSTER_NAME", session.cluster_name().into()),
        ("SLURM_JOB_NAME", resolved_job.name.into()),
        ("SLURM_JOB_PARTITION", partition.unwrap_or(resolved_job.queue).into()),
        ("SLURM_JOB_QOS", "normal".into()),
        ("SLURM_SUBMIT_DIR", submit_directory.to_string_lossy().into()),
        ("SLURM_SUBMIT_HOST", host_name()),
    ]);
    variables.extend(option_variables(options, resolved_job));
    if session.program != Program::Srun {
        variables.insert("SLURM_NODE_ALIASES".into(), "(null)".into());
    }
    if script.is_some() {
        variables.insert("SLURM_PRIO_PROCESS".into(), variables::process_priority());
    }
    variables.extend(array.map(array_variables).unwrap_or_default());
    let default_stdout = if array.is_some() { "slurm-%A_%a.out" } else { "slurm-%j.out" };
    let batch_pattern = |name| script.and(options.text(name)).map(String::from);
    Ok(Description {
        name: resolved_job.name.into(),
        comment: options.text("comment").map(String::from),
        submission: Some(crate::submission::Submission::of_this_process(|name| options.text(name))),
        user: unix_login(),
        is_batch: script.is_some(),
        command: script.and_then(|script| script.path.clone()),
        directory: directory.to_string_lossy().into(),
        stdout_pattern: batch_pattern("output").or(script.map(|_| default_stdout.into())),
        stderr_pattern: batch_pattern("error"),
        dependencies: resolved_job.dependencies.items.clone(),
        may_requeue: script.is_some() && !options.has("no-requeue"),
        last_index: array.and_then(|array| array.indices.last().copied()),
        // These are Slurm's tasks, which correspond to ranks, not to the tasks of an array.
        task_count: resolved_job.layout.task_count,
        cpus_per_task: resolved_job.resources.cpus_per_task.unwrap_or(1),
        variables,
    })
}

/// The variables from which the job's steps take their defaults.
fn option_variables(options: &Options, resolved_job: &ResolvedJob<'_>) -> Variables {
    let exported = EXPORTED_OPTIONS
        .iter()
        .map(|(option, name)| (*name, options.text(option).map(String::from)));
    let slurm_task_count = resolved_job.layout.task_count.map(|count| count.to_string());
    let memory = match resolved_job.resources.memory {
        Some(Memory::PerNode(size_mib)) => Some(("SLURM_MEM_PER_NODE", size_mib)),
        Some(Memory::PerCpu(size_mib)) => Some(("SLURM_MEM_PER_CPU", size_mib)),
        Some(Memory::PerGpu(size_mib)) => Some(("SLURM_MEM_PER_GPU", size_mib)),
        Some(Memory::WholeNode) => Some(("SLURM_MEM_PER_NODE", 0)),
        None => None,
    };
    let export = options.text("export").filter(|list| !list.eq_ignore_ascii_case("ALL"));
    let implies_one_thread = options.text("hint") == Some("nomultithread");
    let open_mode = options.text("open-mode").and_then(|mode| mode.get(..1));
    let derived = [
        // Slurm stores accounts in lower case.
        ("SLURM_JOB_ACCOUNT", options.text("account").map(str::to_lowercase)),
        ("SLURM_OPEN_MODE", open_mode.map(str::to_ascii_lowercase)),
        ("SLURM_NTASKS", slurm_task_count.clone()),
        ("SLURM_NPROCS", slurm_task_count),
        ("SLURM_OVERCOMMIT", resolved_job.resources.overcommits.then(|| "1".into())),
        ("SLURM_THREADS_PER_CORE", implies_one_thread.then(|| "1".into())),
        ("SLURM_EXPORT_ENV", export.map(variables::export_without_values)),
    ];
    let pairs = exported.chain(derived).filter_map(|(name, value)| Some((name, value?)));
    variables::from_pairs(pairs.chain(memory.map(|(name, size_mib)| (name, size_mib.to_string()))))
}

fn array_variables(array: &Array) -> Variables {
    let indices = &array.indices;
    let numbers = [
        ("SLURM_ARRAY_TASK_COUNT", indices.len() as u32),
        ("SLURM_ARRAY_TASK_MIN", indices[0]),
        ("SLURM_ARRAY_TASK_MAX", indices[indices.len() - 1]),
        ("SLURM_ARRAY_TASK_STEP", indices::stride(indices).unwrap_or(1)),
    ];
    variables::from_pairs(numbers.map(|(name, number)| (name, number.to_string())))
}

/// Resolves `.` and `..`, which a job's `workdir` may not contain. A `..` remains if the path
/// cannot be resolved on this machine.
fn normalize(path: &Path) -> PathBuf {
    let has_parent_references = path.components().any(|part| part == Component::ParentDir);
    let resolved = has_parent_references.then(|| path.canonicalize().ok()).flatten();
    resolved.unwrap_or_else(|| path.components().collect())
}
