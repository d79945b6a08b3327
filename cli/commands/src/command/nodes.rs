//! `yard node`: the subcommands that inspect and manage nodes.

use super::{drain, file_servers, setup};
use crate::args::{NodeCommand, NodeOrder};
use crate::download_progress::show_progress_line;
use crate::failure::{Failure, exit};
use crate::input::confirm;
use crate::output::{print_message, print_warnings};
use crate::session::{Session, fetch_all_pages};
use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};
use yard_client::{Client, ClientError, UNIMPLEMENTED};
use yard_common::ErrorCode;
use yard_present::{text, view};
use yard_proto::v1;
use yard_sdk::pages::Rows;

/// The time between two checks of whether a node has moved its files.
const EVACUATION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs a subcommand of `yard node`.
pub(crate) async fn node(session: &Session, command: &NodeCommand) -> Result<u8, Failure> {
    match command {
        NodeCommand::Ls { pool, sort } => ls(session, pool.as_deref(), *sort).await?,
        NodeCommand::Show { node } => show(session, node).await?,
        NodeCommand::Drain(args) => drain::drain(session, args).await?,
        NodeCommand::Undrain { nodes, gpu } => {
            drain::undrain(session, nodes, gpu.as_deref()).await?
        }
        NodeCommand::Check { nodes } => {
            for node in nodes {
                let request = v1::CheckNodeRequest { node: node.clone(), ..Default::default() };
                session.client.check_node(request).await?;
                print_message(&format!(
                    "{node}: health checks requested; see `yard node show {node}`"
                ));
            }
        }
        NodeCommand::Forget { nodes, incidents, links } => {
            for node in nodes {
                let request = v1::ForgetNodeHistoryRequest {
                    node: node.clone(),
                    incidents: *incidents,
                    links: *links,
                    ..Default::default()
                };
                session.client.forget_node_history(request).await?;
                if *incidents {
                    print_message(&format!("{node}: incidents forgotten"));
                }
                if *links {
                    print_message(&format!("{node}: the present state of its links is accepted"));
                }
            }
        }
        NodeCommand::Logs { node, previous } => setup::print_log(session, node, *previous).await?,
        NodeCommand::ConfirmDead { nodes, yes } => {
            let question = "If one of these nodes is still running, two attempts of a job may run \
                 concurrently. Are they powered off:";
            confirm(&format!("{question} {}?", nodes.join(", ")), *yes)?;
            for node in nodes {
                let request = v1::ConfirmDeadRequest { node: node.clone(), ..Default::default() };
                session.client.confirm_dead(request).await?;
                print_message(&format!("{node}: confirmed dead"));
            }
        }
        NodeCommand::Rm { nodes, yes, force } => {
            for node in nodes {
                let has_responded = move_files(session, node, *force).await?;
                remove(session, node, has_responded, *yes).await?;
            }
        }
        NodeCommand::Invite { pool, life: lifetime } => {
            let request = v1::CreateJoinTokenRequest {
                pool: pool.clone(),
                life_ms: lifetime.ms(),
                ..v1::CreateJoinTokenRequest::default()
            };
            let created_token = session.client.call(request).await?;
            super::users::print_token(session, created_token.token, created_token.expires_wall_ms)?;
        }
    }
    Ok(0)
}

/// Moves the files of a node that is about to be removed. Does nothing if the node does not
/// respond, or if its removal will be refused. Returns false in the first case.
async fn move_files(session: &Session, name: &str, is_forced: bool) -> Result<bool, Failure> {
    let response = session.client.node(v1::GetNodeRequest { node: name.into() }).await?;
    let (node, now) = (response.node.unwrap_or_default(), response.now.unwrap_or_default());
    let is_drained = node.drain.as_ref().is_some_and(|drain| drain.at_cluster_ms <= now.cluster_ms);
    if !is_drained || !node.shares.is_empty() || node.state() != v1::NodeState::Up {
        return Ok(node.state() == v1::NodeState::Up);
    }
    // A node stays `Up` for a few seconds after its agent has stopped.
    let status = v1::ReplicationStatusRequest { node: name.into() };
    if !session.client.replication_status(status).await?.is_confirmed_by_node {
        return Ok(false);
    }
    let result = evacuate(session, name).await;
    show_progress_line("");
    let problem = match result {
        Ok(problem) => problem,
        // The cluster cannot move files before its upgrade is complete.
        Err(ClientError::Refused(refusal))
            if refusal.status == UNIMPLEMENTED
                || refusal.error_code() == Some(ErrorCode::FeatureLevelTooLow) =>
        {
            return Ok(true);
        }
        Err(error @ (ClientError::Denied(_) | ClientError::Refused(_))) if !is_forced => {
            return Err(error.into());
        }
        Err(error) => error.to_string(),
    };
    let message = format!("cannot move all files of {name}: {problem}");
    if !problem.is_empty() && !is_forced {
        let fix = "correct that, and repeat the command; to lose those files, add --force";
        return Err(Failure::new(exit::FAILED, message, fix));
    } else if !problem.is_empty() {
        print_message(&format!("warning: {message}"));
    }
    Ok(true)
}

/// Waits until a node has copied its files. Returns why some have no copy, or an empty text.
async fn evacuate(session: &Session, node: &str) -> Result<String, ClientError> {
    let started_at = Instant::now();
    loop {
        let response = session.client.call(v1::EvacuateNodeRequest { node: node.into() }).await?;
        if response.is_finished {
            return Ok(response.problem);
        }
        let elapsed = text::duration(started_at.elapsed().as_secs() * 1_000);
        show_progress_line(&format!("{node}: moving its files to the coordinators ({elapsed})"));
        tokio::time::sleep(EVACUATION_POLL_INTERVAL).await;
    }
}

async fn remove(
    session: &Session,
    node: &str,
    has_responded: bool,
    skip_confirmation: bool,
) -> Result<(), Failure> {
    let served_volumes = file_servers::volumes_served_by(session, node).await;
    // This follows the warning about outputs and logs whose only copy is on the node.
    let advice = "The cluster cannot read them once the node is removed; they stay in logs/JOB/ in \
                  the agent's data directory";
    let mut warnings = sole_copy_warnings(session, node, advice).await;
    if !has_responded {
        warnings.push(format!(
            "{node} does not respond, so its full logs and undeclared files cannot be moved"
        ));
    }
    if !warnings.is_empty() {
        warnings.iter().for_each(|warning| print_message(&format!("warning: {warning}")));
        // Ask only on a terminal, so that existing scripts can still remove nodes without `--yes`.
        let is_interactive = io::stdin().is_terminal() && io::stderr().is_terminal();
        confirm(&format!("Remove {node}?"), skip_confirmation || !is_interactive)?;
    }
    let request = v1::RemoveNodeRequest { node: node.into(), ..Default::default() };
    session.client.remove_node(request).await?;
    print_message(&format!("{node}: removed"));
    if !served_volumes.is_empty() {
        let names = served_volumes.join(", ");
        print_message(&format!(
            "note: the node served {names}, which jobs can no longer mount. To restore them, join \
             a machine with the same disk as {node}"
        ));
    }
    Ok(())
}

/// The warnings about the outputs, logs and checkpoints whose only copy is on this node; empty if
/// the check fails. `advice` follows the warning about outputs and logs.
pub(super) async fn sole_copy_warnings(session: &Session, node: &str, advice: &str) -> Vec<String> {
    let request = v1::ReplicationStatusRequest { node: node.into() };
    match session.client.replication_status(request).await {
        Ok(status) => {
            let files = view::replication::sole_copy_warning(node, &status);
            let checkpoints = view::replication::sole_checkpoint_copy_warning(node, &status);
            files.map(|files| format!("{files}. {advice}")).into_iter().chain(checkpoints).collect()
        }
        // The node does not exist, or the user lacks permission.
        Err(ClientError::Refused(_) | ClientError::Denied(_)) => Vec::new(),
        Err(error) => {
            print_message(&format!("warning: cannot check which files only {node} has: {error}"));
            Vec::new()
        }
    }
}

async fn ls(
    session: &Session,
    pool: Option<&str>,
    order: Option<NodeOrder>,
) -> Result<(), Failure> {
    let mut nodes = list_nodes(&session.client, pool.unwrap_or_default()).await?;
    match order {
        Some(NodeOrder::Name) => nodes.sort_by(|left, right| left.name.cmp(&right.name)),
        Some(NodeOrder::Incidents) => view::incident::sort_worst_first(&mut nodes),
        None => {}
    }
    session.print_list(&view::node::listing(&nodes))
}

/// Returns all nodes of a pool, or of all pools if `pool` is empty.
pub(super) async fn list_nodes(client: &Client, pool: &str) -> Result<Vec<v1::Node>, Failure> {
    let Rows { rows: nodes, .. } = fetch_all_pages(|page| async move {
        let request = v1::ListNodesRequest {
            page: Some(page),
            pool: pool.to_string(),
            ..v1::ListNodesRequest::default()
        };
        let response = client.nodes(request).await?;
        print_warnings(&response.warnings);
        Ok((response.nodes, response.page))
    })
    .await?;
    Ok(nodes)
}

async fn show(session: &Session, name: &str) -> Result<(), Failure> {
    let response = session.client.node(v1::GetNodeRequest { node: name.to_string() }).await?;
    print_warnings(&response.warnings);
    session.print_item(&view::node::details(response))
}
