//! `yard image`: the images that nodes have cached, and the cluster's registry credentials.

use super::ProgramHooks;
use super::secrets::read_cleaned_secret_from_stdin;
use crate::args::{ImageCommand, ImageNodeSelection};
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::session::Session;
use futures_util::{StreamExt, stream};
use std::io::{self, IsTerminal};
use yard_client::ClientError;
use yard_common::image::registry_host;
use yard_present::{text, view};
use yard_proto::v1;
use yard_sdk::now_wall_ms;

/// The most nodes that are called concurrently.
const CONCURRENT_NODES_MAX: usize = 16;

/// Runs a subcommand of `yard image`.
pub(crate) async fn run_image_command(
    session: &Session,
    command: &ImageCommand,
    hooks: ProgramHooks,
) -> Result<u8, Failure> {
    match command {
        ImageCommand::Ls { nodes } => {
            let mut node_images = Vec::new();
            let list_images = async |node: &str| {
                let call = session.client.images(v1::ListImagesRequest { node: node.into() });
                Ok(call.await?.images)
            };
            let collect_images = |node: &str, images: Vec<_>| {
                node_images.extend(images.into_iter().map(|image| (node.to_string(), image)));
            };
            let result =
                call_each_node(&select_nodes(session, nodes).await?, list_images, collect_images)
                    .await;
            if result.is_ok() || !node_images.is_empty() {
                session.print_list(&view::images::listing(&node_images, now_wall_ms()))?;
            }
            result?;
        }
        ImageCommand::Pull { image, nodes } => {
            let nodes = select_nodes(session, nodes).await?;
            let shows_progress = nodes.len() == 1 && io::stderr().is_terminal();
            let pull_to_node = async |node: &str| pull(session, node, image, shows_progress).await;
            let print_result =
                |node: &str, digest| print_message(&format!("{node} has {image}: {digest}"));
            call_each_node(&nodes, pull_to_node, print_result).await?;
        }
        ImageCommand::Rm { image, nodes } => {
            let remove_from_node = async |node: &str| {
                let request = v1::RemoveImageRequest { node: node.into(), reference: image.into() };
                Ok(text::bytes(session.client.remove_image(request).await?.freed_bytes))
            };
            let print_result = |node: &str, freed_size| {
                print_message(&format!("{node}: image removed, {freed_size} freed"))
            };
            call_each_node(&select_nodes(session, nodes).await?, remove_from_node, print_result)
                .await?;
        }
        ImageCommand::Login { registry } => login(session, registry, hooks).await?,
        ImageCommand::Logout { registry } => {
            let host = registry.clone();
            // A request without `login` deletes the credentials.
            let request = v1::SetRegistryLoginRequest { host, ..Default::default() };
            session.client.set_registry_login(request).await.map_err(
                |error| match Failure::from(error) {
                    Failure { exit_code: exit::NOT_FOUND, .. } => {
                        let message = format!("no credentials are stored for registry {registry}");
                        Failure::new(
                            exit::NOT_FOUND,
                            message,
                            "list the stored credentials: yard image logins",
                        )
                    }
                    other => other,
                },
            )?;
            print_message(&format!(
                "credentials for {registry} removed; pulls are anonymous unless a job has \
                 its own"
            ));
        }
        ImageCommand::Logins => {
            let response = session.client.registry_logins(v1::ListRegistryLoginsRequest {}).await?;
            session.print_list(&view::admin::secret_listing(&response.secrets))?;
        }
    }
    Ok(0)
}

/// Returns the nodes of `--node`. Without that flag, returns the nodes that are up, in `--pool` or
/// in the whole cluster.
async fn select_nodes(
    session: &Session,
    selection: &ImageNodeSelection,
) -> Result<Vec<String>, Failure> {
    let named_nodes = &selection.node;
    if !named_nodes.is_empty() {
        return Ok(named_nodes.clone());
    }
    let pool = selection.pool.as_deref().unwrap_or_default();
    let pool_nodes = super::nodes::list_nodes(&session.client, pool).await?;
    let (up_nodes, skipped_nodes): (Vec<_>, Vec<_>) =
        pool_nodes.into_iter().partition(|node| node.state() == v1::NodeState::Up);
    if up_nodes.is_empty() && selection.pool.is_some() {
        let message = format!("no node in {pool} is up");
        return Err(Failure::new(exit::NOT_FOUND, message, "`yard node ls` shows the nodes"));
    }
    if !skipped_nodes.is_empty() {
        print_message(&format!("note: skipping nodes that are not up: {}", skipped_nodes.len()));
    }
    Ok(up_nodes.into_iter().map(|node| node.name).collect())
}

/// Runs `call` for the nodes concurrently, and passes each success to `on_success`, in the order of
/// `nodes`. A failed call does not stop the others. The last failure is returned, and earlier
/// failures are printed.
async fn call_each_node<T>(
    nodes: &[String],
    call: impl AsyncFn(&str) -> Result<T, Failure>,
    mut on_success: impl FnMut(&str, T),
) -> Result<(), Failure> {
    let call = &call;
    let calls = stream::iter(nodes).map(|node| async move { (node, call(node).await) });
    let mut results = calls.buffered(CONCURRENT_NODES_MAX);
    let mut overall_result = Ok(());
    while let Some((node, result)) = results.next().await {
        match result {
            Ok(response) => on_success(node, response),
            Err(failure) => {
                if let Err(earlier_failure) = std::mem::replace(&mut overall_result, Err(failure)) {
                    print_message(earlier_failure.render().trim_end());
                }
            }
        }
    }
    overall_result
}

/// Pulls an image to a node, and returns its digest. With `shows_progress`, it draws a progress
/// line on stderr.
async fn pull(
    session: &Session,
    node: &str,
    image: &str,
    shows_progress: bool,
) -> Result<String, Failure> {
    let request = v1::PullImageRequest { node: node.into(), reference: image.into() };
    let mut updates = session.client.pull_image(request).await?;
    let mut digest = String::new();
    loop {
        let received = updates.message().await;
        if shows_progress {
            // Erase the previous progress line.
            eprint!("\r\x1b[K");
        }
        let Some(update) = received.map_err(ClientError::from)? else { return Ok(digest) };
        if shows_progress && update.total_bytes > 0 {
            eprint!("{}", view::images::progress_bar(update.done_bytes, update.total_bytes));
        }
        digest = update.digest;
    }
}

async fn login(session: &Session, registry: &str, hooks: ProgramHooks) -> Result<(), Failure> {
    let host = registry_host(registry);
    let host = host.map_err(|problem| Failure::usage(problem.message, problem.fix))?;
    let credentials = read_cleaned_secret_from_stdin(&format!("USER:PASSWORD for {host}"))?;
    (hooks.check_registry_login)(&credentials, &host).map_err(|reason| {
        Failure::usage(
            format!("the registry login {reason}"),
            "give USER:PASSWORD, or ~/.docker/config.json",
        )
    })?;
    let credentials = Some(v1::SecretValue { data: credentials.into() });
    let request = v1::SetRegistryLoginRequest {
        host: host.clone(),
        login: credentials,
        ..Default::default()
    };
    session.client.set_registry_login(request).await?;
    print_message(&format!(
        "credentials for {host} stored; all users' jobs use them unless they have their own"
    ));
    Ok(())
}
