//! `node drain` and `node undrain`.

use super::nodes::only_copies;
use super::{file_servers, local_time};
use crate::args::DrainArgs;
use crate::failure::{Failure, exit};
use crate::output::say;
use crate::session::Session;
use std::time::Duration;
use yard_common::spec::time::Time;
use yard_present::{text, view};
use yard_proto::v1;

/// Between two looks at whether a node is empty.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Drains nodes, and says what becomes of their jobs.
pub(super) async fn drain(session: &Session, args: &DrainArgs) -> Result<(), Failure> {
    let now = jiff::ZonedDateTime::now();
    for node in &args.nodes {
        let in_ms = match args.at {
            Some(Time::After(delay)) => delay.ms(),
            Some(time) => {
                let at_ms = local_time::wall_ms(&local_time::resolve("--at", time, &now)?);
                until(at_ms, &get(session, node).await?.now.unwrap_or_default())?
            }
            None => args.after.map_or(0, |after| after.ms()),
        };
        let deadline_ms = args.deadline.map(|deadline| deadline.ms()).or(args.evict.then_some(0));
        let request = v1::DrainRequest {
            node: node.clone(),
            in_ms,
            deadline_ms,
            reason: args.reason.clone(),
            gpu: args.gpu.clone().unwrap_or_default(),
            ..v1::DrainRequest::default()
        };
        session.client.drain(request).await?;
        if let Some(gpu) = &args.gpu {
            say(&format!("{node}: accepts no new jobs on {gpu}"));
            continue;
        }
        let when = if in_ms == 0 { "now".into() } else { format!("in {}", text::duration(in_ms)) };
        say(&format!("{node}: accepts no new jobs, starting {when}"));
        if in_ms > 0 {
            say(&format!(
                "{node}: until then, accepts only jobs whose time limit expires before the \
                 drain"
            ));
        }
        let jobs = get(session, node).await?.node.unwrap_or_default().job_ids;
        if !jobs.is_empty() {
            say(&format!("{node}: {}: {}", view::vm::jobs(&jobs), fate(in_ms, deadline_ms)));
        }
        let served = file_servers::of_node(session, node).await;
        if !served.is_empty() {
            say(&format!(
                "note: the node keeps serving {} to jobs on other nodes",
                served.join(", ")
            ));
        }
    }
    for node in args.nodes.iter().filter(|_| args.wait) {
        await_empty(session, node).await?;
    }
    // Last, so that it includes the jobs that were awaited.
    for node in args.nodes.iter().filter(|_| args.gpu.is_none()) {
        if let Some(files) = only_copies(session, node).await {
            say(&format!(
                "warning: {files}. Before you remove the node, download them with `yard files \
                 get` or `yard logs`"
            ));
        }
    }
    Ok(())
}

/// Ends drains.
pub(super) async fn undrain(
    session: &Session,
    nodes: &[String],
    gpu: Option<&str>,
) -> Result<(), Failure> {
    for node in nodes {
        let what = gpu.map_or(String::new(), |gpu| format!(" on {gpu}"));
        let gpu = gpu.unwrap_or_default().into();
        let request = v1::UndrainRequest { node: node.clone(), gpu, ..Default::default() };
        session.client.undrain(request).await?;
        let now = get(session, node).await?;
        if now.node.unwrap_or_default().conditions.contains(&v1::NodeCondition::Notice.into()) {
            say(&format!("{node}: undrained, but {}", view::lines_of(&now.leaving).trim()))
        } else {
            say(&format!("{node}: accepts jobs again{what}"))
        }
    }
    Ok(())
}

async fn get(session: &Session, node: &str) -> Result<v1::GetNodeResponse, Failure> {
    Ok(session.client.node(v1::GetNodeRequest { node: node.into() }).await?)
}

/// How long it is until a time, by the clock of the cluster.
fn until(at_ms: u64, now: &v1::Stamp) -> Result<u64, Failure> {
    at_ms.checked_sub(now.wall_ms).ok_or_else(|| {
        let at = text::moment(at_ms);
        let now = text::moment(now.wall_ms);
        Failure::usage(
            format!("--at: {at} is in the past; the time is now {now}"),
            "omit --at to drain now",
        )
    })
}

/// What becomes of jobs that run there.
fn fate(in_ms: u64, deadline_ms: Option<u64>) -> String {
    match deadline_ms.map(|deadline_ms| in_ms.saturating_add(deadline_ms)) {
        None => "left to finish; use --evict to stop and requeue".into(),
        Some(0) => "stopped and requeued".into(),
        Some(ms) => {
            format!("will be stopped and requeued in {} if still running", text::duration(ms))
        }
    }
}

/// Waits until a drain has begun, and nothing is left on its node.
async fn await_empty(session: &Session, name: &str) -> Result<(), Failure> {
    loop {
        let answer = get(session, name).await?;
        let node = answer.node.unwrap_or_default();
        let now = answer.now.unwrap_or_default();
        let Some(drain) = &node.drain else {
            return Err(Failure::new(
                exit::REFUSED,
                format!("{name} was undrained before it became empty"),
                "",
            ));
        };
        let is_empty = node.shares.is_empty() && node.leftovers.is_empty();
        if is_empty && drain.at_cluster_ms <= now.cluster_ms {
            say(&format!("{name}: empty"));
            return Ok(());
        }
        if !is_empty && node.state() == v1::NodeState::Lost {
            let message = format!("{name} is lost, and its job processes may still be running");
            let hint = format!("if the machine is powered off: yard node confirm-dead {name}");
            return Err(Failure::new(exit::REFUSED, message, &hint));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
