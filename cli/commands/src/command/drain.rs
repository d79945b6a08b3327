//! `yard node drain` and `yard node undrain`.

use super::job_control::SLOW_STOP_MS;
use super::nodes::sole_copy_warnings;
use super::{file_servers, local_time};
use crate::args::DrainArgs;
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::session::Session;
use std::time::Duration;
use yard_common::spec::time::NotBefore;
use yard_present::{text, view};
use yard_proto::v1;

/// The time between two checks of whether a node is empty.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Drains nodes, and prints what will happen to their running jobs.
pub(super) async fn drain(session: &Session, args: &DrainArgs) -> Result<(), Failure> {
    let local_now = jiff::ZonedDateTime::now();
    for node in &args.nodes {
        let delay_ms = match args.at {
            Some(NotBefore::After(delay)) => delay.ms(),
            Some(time) => {
                let start_wall_ms =
                    local_time::to_wall_ms(&local_time::resolve("--at", time, &local_now)?);
                let cluster_now = get_node(session, node).await?.now.unwrap_or_default();
                delay_until_ms(start_wall_ms, &cluster_now)?
            }
            None => args.after.map_or(0, |delay| delay.ms()),
        };
        let evict_after_ms =
            args.deadline.map(|deadline| deadline.ms()).or(args.evict.then_some(0));
        let request = v1::DrainRequest {
            node: node.clone(),
            // The drain starts in `in_ms`, and evicts the remaining jobs `deadline_ms` later.
            in_ms: delay_ms,
            deadline_ms: evict_after_ms,
            reason: args.reason.clone(),
            gpu: args.gpu.clone().unwrap_or_default(),
            ..v1::DrainRequest::default()
        };
        // Fetch the node before the drain, to learn which jobs are already stopping. After an
        // eviction, all of its jobs are.
        let node_before = get_node(session, node).await?.node.unwrap_or_default();
        session.client.drain(request).await?;
        if let Some(gpu) = &args.gpu {
            print_message(&format!("{node}: accepts no new jobs on {gpu}"));
            continue;
        }
        let start_text =
            if delay_ms == 0 { "now".into() } else { format!("in {}", text::duration(delay_ms)) };
        print_message(&format!("{node}: accepts no new jobs, starting {start_text}"));
        if delay_ms > 0 {
            print_message(&format!(
                "{node}: until then, accepts only jobs whose time limit expires before the \
                 drain"
            ));
        }
        let response = get_node(session, node).await?;
        let now = response.now.unwrap_or_default();
        let node_after = response.node.unwrap_or_default();
        let effect = describe_effect_on_jobs(delay_ms, evict_after_ms);
        print_effect_on_jobs(&node_before, &node_after.job_ids, &effect);
        if let Some(machine) = &response.machine {
            print_message(&format!("note: {}", view::vm::drain_note(machine)));
        }
        if args.evict && delay_ms == 0 {
            kill_or_report_stopping_jobs(session, &node_after, &now, args.force).await?;
        }
        let served_volumes = file_servers::volumes_served_by(session, node).await;
        if !served_volumes.is_empty() {
            print_message(&format!(
                "note: the node keeps serving {} to jobs on other nodes",
                served_volumes.join(", ")
            ));
        }
    }
    for node in args.nodes.iter().filter(|_| args.wait) {
        wait_until_empty(session, node).await?;
    }
    // Check last, so that the warning includes the files of the jobs that `--wait` waited for.
    for node in args.nodes.iter().filter(|_| args.gpu.is_none()) {
        let advice =
            "`yard node rm` moves them to the coordinators, if the node's agent is still running";
        for warning in sole_copy_warnings(session, node, advice).await {
            print_message(&format!("warning: {warning}"));
        }
    }
    Ok(())
}

/// Prints the drain's `effect` on the node's jobs. Jobs that were stopping before the drain are
/// listed separately, as already stopping.
fn print_effect_on_jobs(node_before: &v1::Node, job_ids: &[u64], effect: &str) {
    let (stopping_ids, running_ids): (Vec<u64>, Vec<u64>) =
        job_ids.iter().copied().partition(|id| is_stopping_on(node_before, *id));
    for (ids, effect) in [(stopping_ids, "already stopping"), (running_ids, effect)] {
        if !ids.is_empty() {
            let jobs = view::vm::describe_jobs(&ids);
            print_message(&format!("{}: {jobs}: {effect}", node_before.name));
        }
    }
}

/// Whether a job has attempts on a node, and all of them are being stopped. Such an attempt has a
/// kill deadline, `killed_by_cluster_ms`, in cluster time.
fn is_stopping_on(node: &v1::Node, job_id: u64) -> bool {
    let assignments = || node.shares.iter().filter(|assignment| assignment.job_id == job_id);
    assignments().next().is_some()
        && assignments().all(|assignment| assignment.killed_by_cluster_ms.is_some())
}

/// With `is_forced`, kills the jobs that are stopping on a node. Otherwise, suggests `--force` if
/// they may take longer than [`SLOW_STOP_MS`] to stop.
async fn kill_or_report_stopping_jobs(
    session: &Session,
    node: &v1::Node,
    now: &v1::Stamp,
    is_forced: bool,
) -> Result<(), Failure> {
    let name = &node.name;
    let kill_deadlines_ms =
        node.shares.iter().filter_map(|assignment| assignment.killed_by_cluster_ms);
    let killed_within_ms = kill_deadlines_ms.max().unwrap_or(0).saturating_sub(now.cluster_ms);
    if is_forced {
        let request = v1::KillAttemptsRequest { node: name.clone(), ..Default::default() };
        session.client.call(request).await?;
        if !node.job_ids.is_empty() {
            print_message(&format!("{name}: its jobs are killed"));
        }
    } else if killed_within_ms > SLOW_STOP_MS {
        print_message(&format!(
            "{name}: its jobs may take up to {} to stop; to kill them now, add --force",
            text::duration(killed_within_ms)
        ));
    }
    Ok(())
}

/// Undrains nodes, or only the GPU with the UUID `gpu`.
pub(super) async fn undrain(
    session: &Session,
    nodes: &[String],
    gpu: Option<&str>,
) -> Result<(), Failure> {
    for node in nodes {
        let gpu_suffix = gpu.map_or(String::new(), |gpu| format!(" on {gpu}"));
        let gpu = gpu.unwrap_or_default().into();
        let request = v1::UndrainRequest { node: node.clone(), gpu, ..Default::default() };
        session.client.undrain(request).await?;
        let response = get_node(session, node).await?;
        let conditions = response.node.unwrap_or_default().conditions;
        let has_cloud_notice = conditions.contains(&v1::NodeCondition::Notice.into());
        if has_cloud_notice {
            let drain_and_notice_lines = &response.leaving;
            let notice_text = view::sanitized_lines(drain_and_notice_lines);
            print_message(&format!("{node}: undrained, but {}", notice_text.trim()))
        } else {
            print_message(&format!("{node}: accepts jobs again{gpu_suffix}"))
        }
    }
    Ok(())
}

async fn get_node(session: &Session, node: &str) -> Result<v1::GetNodeResponse, Failure> {
    Ok(session.client.node(v1::GetNodeRequest { node: node.into() }).await?)
}

/// Returns the milliseconds from `now`, by the coordinator's wall clock, until `start_wall_ms`.
/// Fails if the start is in the past.
fn delay_until_ms(start_wall_ms: u64, now: &v1::Stamp) -> Result<u64, Failure> {
    start_wall_ms.checked_sub(now.wall_ms).ok_or_else(|| {
        let start_text = text::timestamp(start_wall_ms);
        let now_text = text::timestamp(now.wall_ms);
        Failure::usage(
            format!("--at: {start_text} is in the past; the time is now {now_text}"),
            "omit --at to drain now",
        )
    })
}

/// Describes what happens to the running jobs of a node. Its drain starts in `delay_ms`, and evicts
/// the jobs `evict_after_ms` after that, or never if that is `None`.
fn describe_effect_on_jobs(delay_ms: u64, evict_after_ms: Option<u64>) -> String {
    match evict_after_ms.map(|evict_after_ms| delay_ms.saturating_add(evict_after_ms)) {
        None => "left to finish; use --evict to stop and requeue".into(),
        Some(0) => "stopped and requeued".into(),
        Some(total_delay_ms) => {
            format!(
                "will be stopped and requeued in {} if still running",
                text::duration(total_delay_ms)
            )
        }
    }
}

/// Waits until the drain has started, and no attempt holds resources on the node.
async fn wait_until_empty(session: &Session, name: &str) -> Result<(), Failure> {
    loop {
        let response = get_node(session, name).await?;
        let node = response.node.unwrap_or_default();
        let now = response.now.unwrap_or_default();
        let Some(drain) = &node.drain else {
            return Err(Failure::new(
                exit::FAILED,
                format!("{name} was undrained before it became empty"),
                "",
            ));
        };
        let has_assignments = !node.shares.is_empty();
        let has_unreleased_resources = !node.leftovers.is_empty();
        let is_empty = !has_assignments && !has_unreleased_resources;
        if is_empty && drain.at_cluster_ms <= now.cluster_ms {
            print_message(&format!("{name}: empty"));
            return Ok(());
        }
        if !is_empty && node.state() == v1::NodeState::Lost {
            let message = format!("{name} is lost, and its job processes may still be running");
            let hint = format!("if the machine is powered off: yard node confirm-dead {name}");
            return Err(Failure::new(exit::FAILED, message, &hint));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
