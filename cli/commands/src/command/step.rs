//! `yard step`: starts ranks on the nodes of a running job, and waits for them.

use super::exec::wrap_shell_line;
use crate::args::{GlobalArgs, StepArgs, StepLauncher};
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::session::Session;
use std::path::{Path, PathBuf};
use yard_common::limits::GANG_NODES_MAX;
use yard_present::text;
use yard_sdk::select::resolve_one;
use yard_sdk::steps::step_error;
use yard_steps::client::{self, Connection, Input, Launch, Output, RankPlan, StepNotification};
use yard_steps::ledger::{Demand, NodeDemand, NodeResources};
use yard_steps::protocol::{Exit, Grant, Image, JobInfo, MpiProtocol, Variables};

/// As in a shell, a process that a signal killed has this exit code plus the signal's number.
const SIGNAL_EXIT_BASE: i32 = 128;
/// A shell's exit code for a program that does not exist.
const NOT_FOUND_EXIT_CODE: u8 = 127;
/// A shell's exit code for a program that cannot be executed.
const NOT_EXECUTABLE_EXIT_CODE: u8 = 126;

/// Runs `yard step`, and returns the step's exit code.
pub(super) async fn step(global: &GlobalArgs, args: &StepArgs) -> Result<u8, Failure> {
    let (mut connection, job) = connect(global, args).await?;
    let mut launch = build_launch(args, &job)?;
    let name = launch.name.clone();
    let report_wait = || print_message(&format!("step {name} waits for resources of other steps"));
    let wait_max = None;
    let grant = connection.reserve(&name, build_demand(args, &job)?, wait_max, report_wait).await;
    let grant = grant.map_err(step_error)?;
    launch.ranks = plan_ranks(args, &job, &grant);
    let mut output = Output::standard_streams(launch.ranks.len());
    if args.label {
        for (rank, rank_output) in output.ranks.iter_mut().enumerate() {
            rank_output.label = format!("[{name} {rank}] ");
        }
    }
    let title = format!("step {} ({name})", grant.number);
    let rank_count_text = text::count(launch.ranks.len() as u64, "rank");
    let describe = |notice: StepNotification<'_>| match notice {
        StepNotification::Started if args.quiet => None,
        StepNotification::Started => {
            Some(format!("{title}: starts {rank_count_text} on {}", describe_nodes(&job, &grant)))
        }
        StepNotification::Exited { exit: Exit::Code(0) | Exit::NotStarted(_), .. } => None,
        StepNotification::Exited { rank, node, exit } => {
            Some(format!("{title}: rank {rank} on {node}: {}", describe_exit(exit)))
        }
        StepNotification::Note { node, text } => {
            Some(format!("{title}: {node}: {}", text::single_line(text)))
        }
        StepNotification::TimedOut | StepNotification::WaitExpired { .. } => None,
    };
    let result = client::run(connection, (&job, &grant), launch, output, describe).await;
    Ok(result.map_err(step_error)?.outcome.exit.map_or(exit::NO_STATUS, exit_code))
}

/// Connects to the job that `--job` selects, or else to the job in which this process runs.
async fn connect(global: &GlobalArgs, args: &StepArgs) -> Result<(Connection, JobInfo), Failure> {
    if let Some(selector) = &args.job {
        let session = Session::open(global).await?;
        let selected = resolve_one(&session, selector).await?;
        return Ok(yard_sdk::steps::connect(&session, selected.job, selected.only_task()?).await?);
    }
    let Some(mut connection) = Connection::to_own_job().map_err(step_error)? else {
        let fix = "run it in a job with `launch: steps`, or name such a job with --job";
        return Err(Failure::usage(
            "cannot start a step: this process is not in a job with steps",
            fix,
        ));
    };
    let job = connection.describe().await.map_err(step_error)?;
    Ok((connection, job))
}

/// The nodes, ranks and resources that the flags request for the step.
fn build_demand(args: &StepArgs, job: &JobInfo) -> Result<Demand, Failure> {
    let mut required_nodes = Vec::new();
    for text in &args.on {
        required_nodes.extend(select_nodes(text.trim(), job)?);
    }
    required_nodes.sort_unstable();
    required_nodes.dedup();
    let node_count = match args.nodes {
        Some(count) => count.min(GANG_NODES_MAX) as usize,
        None if required_nodes.is_empty() => job.nodes.len(),
        None => required_nodes.len(),
    };
    let default_rank_count = match args.launch {
        StepLauncher::Plain => 1,
        StepLauncher::Torch | StepLauncher::Openmpi | StepLauncher::Mpich => {
            args.gpus.unwrap_or(job.capacity.gpus).max(1)
        }
    };
    let per_node = NodeDemand {
        rank_count: args.ranks_per_node.unwrap_or(default_rank_count),
        reserved: NodeResources {
            cpus: args.cpus.unwrap_or(0),
            gpus: args.gpus.unwrap_or(0),
            memory_bytes: 0,
        },
    };
    Ok(Demand { nodes: vec![per_node; node_count], required_nodes, excluded_nodes: Vec::new() })
}

/// Resolves a value of `--on` to indices into `job.nodes`. The value is a node's name, an index, or
/// a range of indices such as `0-3`.
fn select_nodes(text: &str, job: &JobInfo) -> Result<Vec<u32>, Failure> {
    if let Some(index) = job.nodes.iter().position(|node| node.name == text) {
        return Ok(vec![index as u32]);
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse::<u32>(), last.parse::<u32>()) {
        (Ok(first), Ok(last)) if first <= last && (last as usize) < job.nodes.len() => {
            Ok((first..=last).collect())
        }
        _ => {
            let fix = format!("write a node's name, or an index from 0 to {}", job.nodes.len() - 1);
            Err(Failure::usage(format!("--on {text}: the job has no such node"), fix))
        }
    }
}

/// Everything about the step except its ranks.
fn build_launch(args: &StepArgs, job: &JobInfo) -> Result<Launch, Failure> {
    let is_in_job = args.job.is_none();
    let (mut variables, omitted_names) =
        if is_in_job { client::current_variables() } else { Default::default() };
    for name in omitted_names {
        print_message(&format!("warning: the step does not get {name}, which is not UTF-8"));
    }
    // If the job's script has unset a variable that its node provides, the ranks do not get it.
    let node_variable_names = job.node_variables.keys();
    let unset_variables =
        node_variable_names.filter(|name| is_in_job && !variables.contains_key(*name));
    let unset_variables = unset_variables.cloned().collect();
    let given_variables = parse_variables(&args.env)?;
    let given_variable_names = given_variables.keys().cloned().collect();
    variables.extend(given_variables);
    let base_directory = if is_in_job {
        std::env::current_dir().map_err(|error| Failure::local(&error, "use --workdir"))?
    } else {
        PathBuf::from(&job.directory)
    };
    let directory = args.workdir.as_ref().map(|workdir| base_directory.join(workdir));
    let program = args.command[0].split_whitespace().next().unwrap_or_default();
    let program_name = program.rsplit('/').next().unwrap_or_default();
    Ok(Launch {
        name: text::single_line(args.name.as_deref().unwrap_or(program_name)),
        arguments: wrap_shell_line(&args.command),
        image: build_image(args, &base_directory, given_variable_names)?,
        directory: directory.unwrap_or(base_directory).to_string_lossy().into_owned(),
        variables,
        unset_variables,
        port_variables: Vec::from_iter(
            (args.launch == StepLauncher::Torch).then(|| "MASTER_PORT".into()),
        ),
        mpi: match args.launch {
            StepLauncher::Openmpi => Some(MpiProtocol::Pmix),
            StepLauncher::Mpich => Some(MpiProtocol::Pmi),
            StepLauncher::Plain | StepLauncher::Torch => None,
        },
        input: Input::stdin(),
        stops_on_failure: true,
        forwards_user_signals: true,
        ..Launch::default()
    })
}

/// Parses the values of `--env`.
fn parse_variables(entries: &[String]) -> Result<Variables, Failure> {
    let parse = |entry: &String| match entry.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_string(), value.to_string())),
        _ => Err(Failure::usage(format!("--env {entry} is invalid"), "write NAME=VALUE")),
    };
    entries.iter().map(parse).collect()
}

/// The step's image, if `--image` is given. The source of a mount may be relative to `directory`.
/// `kept_variables` names the variables that the image does not override.
fn build_image(
    args: &StepArgs,
    directory: &Path,
    kept_variables: Vec<String>,
) -> Result<Option<Image>, Failure> {
    let Some(reference) = &args.image else { return Ok(None) };
    let mounts = args.mount.iter().map(|text| client::parse_mount(text, directory));
    let mounts = mounts.collect::<Result<Vec<_>, String>>();
    let mounts = mounts.map_err(|message| Failure::usage(message, /* fix */ ""))?;
    Ok(Some(Image { reference: reference.clone(), mounts, kept_variables, ..Image::default() }))
}

/// Assigns the ranks to the granted nodes. For the `torch` launcher, also sets their variables.
fn plan_ranks(args: &StepArgs, job: &JobInfo, grant: &Grant) -> Vec<RankPlan> {
    let mut ranks = client::consecutive_ranks(grant);
    let world_size = ranks.len();
    let first_node = &job.nodes[grant.shares[0].node as usize];
    for (rank, plan) in ranks.iter_mut().enumerate() {
        if args.gpus == Some(0) {
            plan.gpus = Some(Vec::new());
        }
        if args.launch == StepLauncher::Torch {
            let variables = [
                ("MASTER_ADDR", first_node.address.clone()),
                ("RANK", rank.to_string()),
                ("LOCAL_RANK", plan.local_rank.to_string()),
                ("WORLD_SIZE", world_size.to_string()),
                ("LOCAL_WORLD_SIZE", grant.shares[plan.position].rank_count.to_string()),
                ("NODE_RANK", plan.position.to_string()),
                ("GROUP_RANK", plan.position.to_string()),
            ];
            plan.variables.extend(variables.map(|(name, value)| (name.to_string(), value)));
        }
    }
    ranks
}

/// The names of the step's nodes, or only their count if there are many.
fn describe_nodes(job: &JobInfo, grant: &Grant) -> String {
    const NAMED_NODES_MAX: usize = 4;
    if grant.shares.len() > NAMED_NODES_MAX {
        return text::count(grant.shares.len() as u64, "node");
    }
    let names = grant.shares.iter().map(|share| job.nodes[share.node as usize].name.as_str());
    Vec::from_iter(names).join(", ")
}

fn describe_exit(exit: Exit) -> String {
    match exit {
        Exit::Code(code) => format!("exited with code {code}"),
        Exit::Signal(signal) => {
            let name = u8::try_from(signal).ok().and_then(text::signal_name);
            format!("killed by {}", name.unwrap_or_else(|| format!("signal {signal}")))
        }
        Exit::NotStarted(_) => "did not start".into(),
    }
}

fn exit_code(exit: Exit) -> u8 {
    match exit {
        Exit::Code(code) => u8::try_from(code).unwrap_or(exit::FAILED),
        Exit::Signal(signal) => (SIGNAL_EXIT_BASE + signal) as u8,
        Exit::NotStarted(errno) => match std::io::Error::from_raw_os_error(errno).kind() {
            std::io::ErrorKind::NotFound => NOT_FOUND_EXIT_CODE,
            _ => NOT_EXECUTABLE_EXIT_CODE,
        },
    }
}
