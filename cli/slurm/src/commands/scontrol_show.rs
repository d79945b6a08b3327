//! `scontrol show`: expands lists of nodes, and describes the cluster. Jobs are described in
//! `scontrol_job`.

use super::scontrol_job;
use crate::SLURM_VERSION;
use crate::failure::Failure;
use crate::program::Program;
use crate::session::{Inventory, Session};
use crate::status::RECENT_JOB_AGE_MS;
use crate::status::nodes::{self, NodeGroup, NodeState};
use crate::status::resources::{Tres, Units};
use crate::syntax::getopt::CommandLine;
use crate::syntax::indices::ARRAY_SIZE_MAX;
use crate::syntax::{hostlist, time};
use yard_present::text::single_line;
use yard_proto::v1;

/// The description of one object: lines of `Key=value` pairs.
pub(super) type Paragraph = Vec<String>;

pub(super) async fn show(
    command_line: &CommandLine,
    arguments: &[&str],
) -> Result<String, Failure> {
    let text = arguments.join(" ");
    let (entity, name) = text.split_once([' ', '=']).unwrap_or((&text, ""));
    let entity = entity.to_ascii_lowercase();
    let open_session = || Session::open(Program::Scontrol, command_line.value("clusters"));
    // Plurals such as `nodes` and `hostnames` are accepted too.
    let has_details = command_line.has("details");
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
        "part" | "partition" => partitions(
            &open_session().await?.inventory().await?.with_partition_names(&[name]),
            name,
        )?,
        "node" => nodes(&open_session().await?.inventory().await?, name, has_details)?,
        "job" | "jobid" => {
            scontrol_job::describe(&open_session().await?, name, has_details).await?
        }
        "re" | "resv" | "reserv" | "reservation" => {
            reservations(&open_session().await?, name).await?
        }
        _ => {
            let hint = "`scontrol --help` lists what can be shown";
            return Err(
                Failure::plain(format!("invalid entity:{entity} for keyword:show")).hint(hint)
            );
        }
    };
    if paragraphs.is_empty() {
        let kind = ["job", "node"].into_iter().find(|kind| entity.starts_with(kind));
        return Ok(format!("No {}s in the system\n", kind.unwrap_or("reservation")));
    }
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
            now: inventory.now,
        };
        let limit = |limit_ms: Option<u64>, unset: &str| {
            limit_ms.map_or_else(|| unset.into(), time::format_long)
        };
        let resources = nodes::total_resources(&group.nodes);
        let Tres { cpu_count, node_count, .. } = resources;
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
            format!("TRES={}", resources.text(Units::Exact)),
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

fn describe_node(inventory: &Inventory, node: &v1::Node, has_details: bool) -> Paragraph {
    let queues = inventory
        .queues
        .iter()
        .filter(|queue| inventory.nodes_of(queue).any(|other| other.id == node.id));
    let queues = Vec::from_iter(queues.map(|queue| queue.name.as_str())).join(",");
    let total = Tres { node_count: 0, ..nodes::total_resources(std::slice::from_ref(node)) };
    let used = Tres {
        cpu_count: nodes::cpu_count(node.used),
        memory_mib: nodes::memory_mib(node.used),
        gpu_count: node.gpus.iter().filter(|gpu| nodes::is_in_use(gpu)).count() as u64,
        ..Tres::default()
    };
    let state = match NodeState::of(node) {
        NodeState::Down => "DOWN+NOT_RESPONDING".into(),
        NodeState::Drained => "IDLE+DRAIN".into(),
        NodeState::Draining if used.cpu_count < total.cpu_count => "MIXED+DRAIN".into(),
        NodeState::Draining => "ALLOCATED+DRAIN".into(),
        state @ (NodeState::Mixed | NodeState::Allocated | NodeState::Idle) => {
            state.name().to_uppercase()
        }
    };
    let mut lines = vec![
        format!("NodeName={}", node.name),
        format!("CPUAlloc={} CPUEfctv={1} CPUTot={1} CPULoad=N/A", used.cpu_count, total.cpu_count),
        format!("AvailableFeatures={}", nodes::features(node)),
        format!("ActiveFeatures={}", nodes::features(node)),
        format!("Gres={}", nodes::gres(node.gpus.iter())),
    ];
    lines.extend(
        has_details.then(|| format!("GresUsed={}", nodes::indexed_gres(node, nodes::is_in_use))),
    );
    lines.extend([
        format!("NodeAddr={} NodeHostName={}", node.address, node.name),
        format!("RealMemory={} AllocMem={} FreeMem=N/A", total.memory_mib, used.memory_mib),
        format!("State={state}"),
        format!("Partitions={queues}"),
        format!("CfgTRES={}", total.text(Units::Exact)),
        format!("AllocTRES={}", used.text(Units::Exact)),
    ]);
    lines.extend(nodes::outage(node, inventory.now).map(|outage| {
        let since = outage.since_wall_ms.map(|ms| format!(" [Unknown@{}]", time::format_local(ms)));
        format!("Reason={}{}", outage.reason, since.unwrap_or_default())
    }));
    lines
}

fn nodes(inventory: &Inventory, list: &str, has_details: bool) -> Result<Vec<Paragraph>, Failure> {
    let describe = |node: &v1::Node| describe_node(inventory, node, has_details);
    if list.is_empty() {
        return Ok(inventory.nodes.iter().map(describe).collect());
    }
    let describe_named = |name: String| {
        let node = inventory.nodes.iter().find(|node| node.name == name);
        node.map(describe).ok_or_else(|| Failure::plain(format!("Node {name} not found")))
    };
    node_names(list)?.into_iter().map(describe_named).collect()
}

async fn reservations(session: &Session, name: &str) -> Result<Vec<Paragraph>, Failure> {
    let response = session.cluster.client.scheduling(v1::GetSchedulingRequest {}).await?;
    let describe = |reservation: &v1::Reservation| {
        let v1::Reservation { name, from_wall_ms, until_wall_ms, nodes, workspace, .. } =
            reservation;
        let state = if reservation.active { "ACTIVE" } else { "INACTIVE" };
        vec![
            format!(
                "ReservationName={name} StartTime={} EndTime={} Duration={}",
                time::format_local(*from_wall_ms),
                time::format_local(*until_wall_ms),
                time::format_long(until_wall_ms.saturating_sub(*from_wall_ms))
            ),
            format!("Nodes={} NodeCnt={}", hostlist::compress(nodes), nodes.len()),
            format!("Accounts={workspace} State={state}"),
        ]
    };
    let selected =
        response.reservations.iter().filter(|other| name.is_empty() || other.name == name);
    let paragraphs = Vec::from_iter(selected.map(describe));
    if paragraphs.is_empty() && !name.is_empty() {
        return Err(Failure::plain(format!("Reservation {name} not found")));
    }
    Ok(paragraphs)
}
