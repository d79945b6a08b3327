//! Nodes of the cluster.

use super::{drain, file_servers, setup};
use crate::args::NodeCommand;
use crate::failure::Failure;
use crate::input::confirm;
use crate::output::{say, warn};
use crate::session::{Session, all_pages};
use std::io::{self, IsTerminal};
use yard_client::{Client, ClientError};
use yard_present::view;
use yard_proto::v1;
use yard_sdk::pages::Rows;

/// Does what the command line says.
pub(crate) async fn node(session: &Session, command: &NodeCommand) -> Result<u8, Failure> {
    match command {
        NodeCommand::Ls { pool } => ls(session, pool.as_deref()).await?,
        NodeCommand::Show { node } => show(session, node).await?,
        NodeCommand::Drain(args) => drain::drain(session, args).await?,
        NodeCommand::Undrain { nodes, gpu } => {
            drain::undrain(session, nodes, gpu.as_deref()).await?
        }
        NodeCommand::Check { nodes } => {
            for node in nodes {
                let request = v1::CheckNodeRequest { node: node.clone(), ..Default::default() };
                session.client.check_node(request).await?;
                say(&format!("{node}: health checks requested; see `yard node show {node}`"));
            }
        }
        NodeCommand::Logs { node, previous } => setup::log(session, node, *previous).await?,
        NodeCommand::ConfirmDead { nodes, yes } => {
            let what = "If one of these nodes is still running, two attempts of a job may run \
                 concurrently. Are they powered off:";
            confirm(&format!("{what} {}?", nodes.join(", ")), *yes)?;
            for node in nodes {
                let request = v1::ConfirmDeadRequest { node: node.clone(), ..Default::default() };
                session.client.confirm_dead(request).await?;
                say(&format!("{node}: confirmed dead"));
            }
        }
        NodeCommand::Rm { nodes, yes } => {
            for node in nodes {
                remove(session, node, *yes).await?;
            }
        }
        NodeCommand::Invite { pool, life } => {
            let request = v1::CreateJoinTokenRequest {
                pool: pool.clone(),
                life_ms: life.ms(),
                ..v1::CreateJoinTokenRequest::default()
            };
            let answer = session.client.join_token(request).await?;
            super::users::print_token(session, answer.token, answer.expires_wall_ms)?;
        }
    }
    Ok(0)
}

async fn remove(session: &Session, node: &str, yes: bool) -> Result<(), Failure> {
    let served = file_servers::of_node(session, node).await;
    if let Some(files) = only_copies(session, node).await {
        say(&format!(
            "warning: {files}. The cluster cannot read them once the node is removed; they stay \
             in logs/JOB/ in the agent's data directory"
        ));
        // Scripts are not asked: they have always removed nodes without --yes.
        let is_interactive = io::stdin().is_terminal() && io::stderr().is_terminal();
        confirm(&format!("Remove {node}?"), yes || !is_interactive)?;
    }
    let request = v1::RemoveNodeRequest { node: node.into(), ..Default::default() };
    session.client.remove_node(request).await?;
    say(&format!("{node}: removed"));
    if !served.is_empty() {
        let names = served.join(", ");
        say(&format!(
            "note: the node served {names}, which jobs can no longer mount. To restore them, join \
             a machine with the same disk as {node}"
        ));
    }
    Ok(())
}

/// Describes the outputs and logs that only a node has. None: there are none, or that is not known.
pub(super) async fn only_copies(session: &Session, node: &str) -> Option<String> {
    let request = v1::ReplicationStatusRequest { node: node.into() };
    match session.client.replication_status(request).await {
        Ok(status) => view::replication::only_on_node(node, &status),
        // The node does not exist, the coordinator is too old, or the user has no role for it.
        Err(ClientError::Refused(_) | ClientError::Denied(_)) => None,
        Err(error) => {
            say(&format!("warning: cannot check which files only {node} has: {error}"));
            None
        }
    }
}

async fn ls(session: &Session, pool: Option<&str>) -> Result<(), Failure> {
    let nodes = all(&session.client, pool.unwrap_or_default()).await?;
    session.list(&view::node::listing(&nodes))
}

/// All nodes of a pool, or of all pools.
pub(super) async fn all(client: &Client, pool: &str) -> Result<Vec<v1::Node>, Failure> {
    let Rows { rows: nodes, .. } = all_pages(|page| async move {
        let request = v1::ListNodesRequest {
            page: Some(page),
            pool: pool.to_string(),
            ..v1::ListNodesRequest::default()
        };
        let answer = client.nodes(request).await?;
        warn(&answer.warnings);
        Ok((answer.nodes, answer.page))
    })
    .await?;
    Ok(nodes)
}

async fn show(session: &Session, name: &str) -> Result<(), Failure> {
    let answer = session.client.node(v1::GetNodeRequest { node: name.to_string() }).await?;
    warn(&answer.warnings);
    session.show(&view::node::details(answer))
}
