//! `scontrol show`: expands lists of nodes, and describes the cluster and its jobs.

use crate::SLURM_VERSION;
use crate::failure::Failure;
use crate::program::Program;
use crate::session::{Inventory, Session};
use crate::status::nodes::{self, NodeGroup, NodeState};
use crate::status::queue_fields::value;
use crate::status::{self, Finished, Query, RECENT_JOB_AGE_MS, RowChoice, StatusRow};
use crate::syntax::getopt::CommandLine;
use crate::syntax::indices::ARRAY_SIZE_MAX;
use crate::syntax::job_id::JobRef;
use crate::syntax::{hostlist, time};
use yard_present::text::single_line;
use yard_proto::v1;

/// The description of one object: lines of `Key=value` pairs.
type Paragraph = Vec<String>;

pub(super) async fn show(
    command_line: &CommandLine,
    arguments: &[&str],
) -> Result<String, Failure> {
    let text = arguments.join(" ");
    let (entity, name) = text.split_once([' ', '=']).unwrap_or((&text, ""));
    let entity = entity.to_ascii_lowercase();
    let open_session = || Session::open(Program::Scontrol, command_line.value("clusters"));
    // Plurals such as `nodes` and `hostnames` are accepted too.
    let paragraphs = match entity.trim_end_matches('s') {
        "hostname" => return Ok(node_names(name)?.into_iter().map(|name| name + "\n").collect()),
        "hostlist" => return Ok(hostlist::compress(&node_names(name)?) + "\n"),
        "hostlistsorted" => {
            let mut names = node_names(name)?;
            names.sort_by_key(|name| {
                (
                    name.trim_end_matches(|c: char| c.is_ascii_digit()).to_string(),
                    name.len(),
                    name.clone(),
                )
            });
            return Ok(hostlist::compress(&names) + "\n");
        }
        "conf" | "config" => return Ok(configuration(open_session().await?.cluster_name())),
        "part" | "partition" => partitions(&open_session().await?.inventory().await?, name)?,
        "node" => nodes(&open_session().await?.inventory().await?, name)?,
        "job" | "jobid" => jobs(&open_session().await?, name).await?,
        _ => {
            let hint = "`scontrol --help` lists what can be shown";
            return Err(
                Failure::plain(format!("invalid entity:{entity} for keyword:show")).hint(hint)
            );
        }
    };
    let (separator, end) =
        if command_line.has("oneliner") { (" ", "\n") } else { ("\n   ", "\n\n") };
    let render = |lines: &Paragraph| {
        Vec::from_iter(lines.iter().map(|line| single_line(line))).join(separator) + end
    };
    Ok(paragraphs.iter().map(render).collect())
}

/// Expands a list of nodes. An empty list stands for the nodes of the current job.
fn node_names(list: &str) -> Result<Vec<String>, Failure> {
    let current_job_nodes =
        || std::env::var("SLURM_NODELIST").or_else(|_| std::env::var("SLURM_JOB_NODELIST"));
    let list = if list.is_empty() {
        current_job_nodes().map_err(|_| Failure::error("host list is empty"))?
    } else {
        list.into()
    };
    hostlist::expand(&list).ok_or_else(|| Failure::plain(format!("Invalid hostlist: {list}")))
}

/// The output of `show config`, with only the settings that tools built on Slurm read.
fn configuration(cluster_name: &str) -> String {
    let settings = [
        ("AccountingStorageType", "accounting_storage/slurmdbd".into()),
        ("ClusterName", cluster_name.into()),
        ("GresTypes", "gpu".into()),
        ("JobRequeue", "1".into()),
        ("KillWait", "30 sec".into()),
        ("MaxArraySize", ARRAY_SIZE_MAX.to_string()),
        ("MinJobAge", format!("{} sec", RECENT_JOB_AGE_MS / 1_000)),
        ("MpiDefault", "none".into()),
        ("SelectType", "select/cons_tres".into()),
        ("SLURM_VERSION", SLURM_VERSION.into()),
    ];
    let now = time::format_local(yard_sdk::now_wall_ms());
    let lines = settings.map(|(name, value): (&str, String)| format!("{name:23} = {value}\n"));
    format!("Configuration data as of {now}\n{}", lines.concat())
}

fn partitions(inventory: &Inventory, name: &str) -> Result<Vec<Paragraph>, Failure> {
    let describe = |(position, queue): (usize, &v1::Queue)| {
        let group = NodeGroup {
            queue: queue.clone(),
            is_default: position == 0,
            nodes: inventory.nodes_of(queue).cloned().collect(),
        };
        let limit = |limit_ms: Option<u64>, unset: &str| {
            limit_ms.map_or_else(|| unset.into(), time::format_long)
        };
        let [.., cpu_count] = group.cpu_counts();
        let node_count = group.nodes.len();
        let memory_mib: u64 = group.nodes.iter().map(|node| nodes::memory_mib(node.amounts)).sum();
        let gpu_count: usize = group.nodes.iter().map(|node| node.gpus.len()).sum();
        let gpus = if gpu_count > 0 { format!(",gres/gpu={gpu_count}") } else { String::new() };
        vec![
            format!("PartitionName={}", queue.name),
            format!("Default={}", if group.is_default { "YES" } else { "NO" }),
            format!("DefaultTime={}", limit(group.settings().time_limit_default_ms, "NONE")),
            format!(
                "MaxNodes=UNLIMITED MaxTime={} MaxCPUsPerNode=UNLIMITED",
                limit(group.settings().time_limit_max_ms, "UNLIMITED")
            ),
            format!("Nodes={}", group.node_list()),
            format!(
                "State={} TotalCPUs={cpu_count} TotalNodes={node_count}",
                nodes::availability(queue).to_uppercase()
            ),
            "DefMemPerNode=UNLIMITED MaxMemPerNode=UNLIMITED".into(),
            format!("TRES=cpu={cpu_count},mem={memory_mib}M,node={node_count}{gpus}"),
        ]
    };
    let selected = inventory
        .queues
        .iter()
        .enumerate()
        .filter(|(_, queue)| name.is_empty() || queue.name == name);
    let paragraphs: Vec<Paragraph> = selected.map(describe).collect();
    if paragraphs.is_empty() {
        Err(Failure::plain(format!("Partition {name} not found")))
    } else {
        Ok(paragraphs)
    }
}

fn nodes(inventory: &Inventory, list: &str) -> Result<Vec<Paragraph>, Failure> {
    let describe = |node: &v1::Node| {
        let queues = inventory
            .queues
            .iter()
            .filter(|queue| inventory.nodes_of(queue).any(|other| other.id == node.id));
        vec![
            format!("NodeName={}", node.name),
            format!(
                "CPUAlloc={} CPUTot={}",
                nodes::cpu_count(node.used),
                nodes::cpu_count(node.amounts)
            ),
            format!("AvailableFeatures={}", nodes::features(node)),
            format!("Gres={}", nodes::gres(node.gpus.iter())),
            format!("NodeAddr={} NodeHostName={}", node.address, node.name),
            format!(
                "RealMemory={} AllocMem={}",
                nodes::memory_mib(node.amounts),
                nodes::memory_mib(node.used)
            ),
            format!("State={}", NodeState::of(node).name().to_uppercase()),
            format!(
                "Partitions={}",
                Vec::from_iter(queues.map(|queue| queue.name.as_str())).join(",")
            ),
        ]
    };
    if list.is_empty() {
        return Ok(inventory.nodes.iter().map(describe).collect());
    }
    let describe_named = |name: String| {
        let node = inventory.nodes.iter().find(|node| node.name == name);
        node.map(describe).ok_or_else(|| Failure::plain(format!("Node {name} not found")))
    };
    node_names(list)?.into_iter().map(describe_named).collect()
}

async fn jobs(session: &Session, id: &str) -> Result<Vec<Paragraph>, Failure> {
    let invalid_id = || Failure::plain("slurm_load_jobs error: Invalid job id specified");
    let mut jobs =
        if id.is_empty() { Vec::new() } else { vec![JobRef::parse(id).ok_or_else(invalid_id)?] };
    status::resolve_raw_ids(session, &mut jobs).await?;
    let row_choice = RowChoice {
        // If the id names tasks of an array, each pending task gets its own row.
        lists_each_pending_task: jobs.iter().any(|job| job.tasks.is_some()),
        ..RowChoice::default()
    };
    let query = Query {
        jobs,
        finished: Finished::Recent,
        needs_attempts: true,
        row_choice,
        ..Query::default()
    };
    let rows = status::read(session, &query).await?;
    if rows.is_empty() && !id.is_empty() {
        Err(invalid_id())
    } else {
        Ok(rows.iter().map(describe_job).collect())
    }
}

fn describe_job(row: &StatusRow) -> Paragraph {
    // Each pair is a key to print, and the name of the `squeue` field that has its value.
    let format_pairs = |pairs: &[(&str, &str)]| {
        Vec::from_iter(pairs.iter().map(|(key, field)| format!("{key}={}", value(row, field))))
            .join(" ")
    };
    let array_pairs: &[_] = if row.indices.is_empty() {
        &[]
    } else {
        &[("ArrayJobId", "ArrayJobID"), ("ArrayTaskId", "ArrayTaskID")]
    };
    let description = row.description();
    let time_limit = row.job().time_limit_ms.map_or_else(|| "UNLIMITED".into(), time::format_long);
    vec![
        format_pairs(&[&[("JobId", "JobID")], array_pairs, &[("JobName", "Name")]].concat()),
        format_pairs(&[
            ("UserId", "UserName"),
            ("Priority", "Priority"),
            ("Account", "Account"),
            ("QOS", "QOS"),
        ]),
        format_pairs(&[("JobState", "State"), ("Reason", "Reason"), ("Dependency", "Dependency")]),
        format!(
            "Requeue={} BatchFlag={} {}",
            u8::from(description.may_requeue),
            u8::from(description.is_batch),
            format_pairs(&[("Restarts", "RestartCnt"), ("ExitCode", "exit_code")])
        ),
        format!("RunTime={} TimeLimit={time_limit}", time::format_long(row.elapsed_ms())),
        format_pairs(&[
            ("SubmitTime", "SubmitTime"),
            ("StartTime", "StartTime"),
            ("EndTime", "EndTime"),
        ]),
        format_pairs(&[("Partition", "Partition")]),
        format_pairs(&[("NodeList", "NodeList")]),
        format_pairs(&[("BatchHost", "BatchHost")]),
        format_pairs(&[("NumNodes", "NumNodes"), ("NumCPUs", "NumCPUs")])
            + &format!(
                " NumTasks={} CPUs/Task={}",
                description.task_count.unwrap_or(row.node_count()),
                description.cpus_per_task
            ),
        format_pairs(&[("TRES", "tres-alloc")]),
        format_pairs(&[("Command", "Command")]),
        format_pairs(&[("WorkDir", "WorkDir")]),
        format_pairs(&[("Comment", "Comment")]),
        format_pairs(&[("StdErr", "STDERR")]),
        format_pairs(&[("StdOut", "STDOUT")]),
    ]
}
