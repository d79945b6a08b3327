//! `yard fileserver`: volumes that the cluster's own nodes serve.

use crate::args::{FileserverArgs, FileserverCommand};
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::session::{Session, fetch_all_pages};
use serde_json::json;
use std::time::{Duration, Instant};
use yard_present::text;
use yard_present::view::file_servers as view;
use yard_proto::v1;
use yard_sdk::pages::Rows;

/// How long `fileserver create` waits for the node to start serving the volume.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The time between two status requests during that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs a subcommand of `yard fileserver`.
pub(crate) async fn file_server(
    session: &Session,
    command: &FileserverCommand,
) -> Result<u8, Failure> {
    match command {
        FileserverCommand::Ls { workspace } => {
            let workspace = workspace.clone().unwrap_or_default();
            // `look` makes the coordinator query the nodes for each server's status.
            let request =
                v1::ListFileServersRequest { workspace, look: true, ..Default::default() };
            session.print_list(&view::listing(&list_file_servers(session, &request).await?))?;
        }
        FileserverCommand::Show { volume, workspace } => {
            let workspace = session.workspace(workspace.as_deref()).await?;
            let server = get_file_server(session, &workspace, volume).await?;
            let listing = view::listing(std::slice::from_ref(&server));
            let row = listing.rows.into_iter().next().unwrap_or_default();
            session.print_row(listing.kind, &row, &view::describe(&server))?;
        }
        FileserverCommand::Create(args) => create(session, args).await?,
        FileserverCommand::Rm { volumes, workspace } => {
            let workspace = &session.workspace(workspace.as_deref()).await?;
            for name in volumes {
                let server = get_file_server(session, workspace, name).await?;
                let workspace = workspace.clone();
                let name = name.clone();
                let request = v1::RemoveVolumeRequest { workspace, name, ..Default::default() };
                session.client.remove_volume(request).await?;
                let v1::FileServer { name, node, directory, .. } = server;
                print_message(&format!(
                    "file server {name} removed; its files remain on {node}, in {directory}"
                ));
            }
        }
    }
    Ok(0)
}

async fn create(session: &Session, args: &FileserverArgs) -> Result<(), Failure> {
    let name = &args.volume;
    let node = &args.node;
    let workspace = session.workspace(args.workspace.as_deref()).await?;
    let path = args.path.clone().unwrap_or_else(|| format!("/srv/{name}"));
    let path = path.trim_end_matches('/');
    let definition = json!({
        "kind": "node",
        "source": format!("{node}:{path}"),
        "read_only": args.read_only,
    });
    let request = v1::CreateVolumeRequest {
        workspace: workspace.clone(),
        name: name.clone(),
        definition: definition.to_string(),
        ..Default::default()
    };
    session.client.create_volume(request).await?;
    let server = wait_for_startup(session, &workspace, name).await?;
    if !server.problem.is_empty() {
        let message = format!("{node} does not serve {path} yet: {}", server.problem);
        let hint = format!(
            "serving starts once the problem is fixed; check with `yard fileserver ls`, or \
             remove the server: yard fileserver rm {name}"
        );
        return Err(Failure::new(exit::FAILED, message, &hint));
    }
    let free_space = text::bytes(server.free_bytes);
    print_message(&format!("{node} serves {path}, {free_space} free; to mount it in a job:"));
    print_message(&format!("  mounts: [{{name: {name}, path: /{name}}}]"));
    if !args.read_only {
        print_message(&format!("to upload files: yard files put FILE mount:{name}/"));
    }
    Ok(())
}

/// Waits until a file server is no longer starting, or until the timeout. In the result, `problem`
/// is empty if the server is ready.
async fn wait_for_startup(
    session: &Session,
    workspace: &str,
    name: &str,
) -> Result<v1::FileServer, Failure> {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    loop {
        let server = get_file_server(session, workspace, name).await?;
        let is_starting = server.starts;
        if !is_starting || Instant::now() > deadline {
            return Ok(server);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns a file server with the status that its node reports.
async fn get_file_server(
    session: &Session,
    workspace: &str,
    name: &str,
) -> Result<v1::FileServer, Failure> {
    // `look` makes the coordinator query the node for the server's status.
    let request = v1::ListFileServersRequest {
        workspace: workspace.into(),
        name: name.into(),
        look: true,
        ..Default::default()
    };
    let server = list_file_servers(session, &request).await?.into_iter().next();
    server.ok_or_else(|| {
        let message = format!("workspace {workspace} has no file server {name}");
        Failure::new(exit::NOT_FOUND, message, "list the file servers: yard fileserver ls")
    })
}

/// Returns the names of the volumes that a node serves. The list is empty if the request fails.
pub(super) async fn volumes_served_by(session: &Session, node: &str) -> Vec<String> {
    let request = v1::ListFileServersRequest { node: node.into(), ..Default::default() };
    let servers = list_file_servers(session, &request).await.unwrap_or_default();
    servers.into_iter().map(|server| server.name).collect()
}

async fn list_file_servers(
    session: &Session,
    request: &v1::ListFileServersRequest,
) -> Result<Vec<v1::FileServer>, Failure> {
    let Rows { rows: servers, .. } = fetch_all_pages(|page| {
        let request = v1::ListFileServersRequest { page: Some(page), ..request.clone() };
        async move {
            let response = session.client.file_servers(request).await?;
            Ok((response.servers, response.page))
        }
    })
    .await?;
    Ok(servers)
}
