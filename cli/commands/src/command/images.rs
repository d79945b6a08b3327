//! Images on nodes, and the cluster's logins of registries.

use super::Program;
use super::secrets::typed;
use crate::args::{ImageCommand, ImageNodes};
use crate::failure::{Failure, exit};
use crate::output::say;
use crate::session::Session;
use futures_util::{StreamExt, stream};
use std::io::{self, IsTerminal};
use yard_client::ClientError;
use yard_common::image::registry_host;
use yard_present::{text, view};
use yard_proto::v1;
use yard_sdk::now_wall_ms;

/// Nodes that are asked at a time.
const NODES_AT_ONCE: usize = 16;

/// Does what the command line says.
pub(crate) async fn image(
    session: &Session,
    command: &ImageCommand,
    program: Program,
) -> Result<u8, Failure> {
    match command {
        ImageCommand::Ls { nodes } => {
            let mut all = Vec::new();
            let list = async |node: &str| {
                let answer = session.client.images(v1::ListImagesRequest { node: node.into() });
                Ok(answer.await?.images)
            };
            let keep = |node: &str, images: Vec<_>| {
                all.extend(images.into_iter().map(|image| (node.to_string(), image)));
            };
            let asked = on_each(&chosen(session, nodes).await?, list, keep).await;
            if asked.is_ok() || !all.is_empty() {
                session.list(&view::images::list(&all, now_wall_ms()))?;
            }
            asked?;
        }
        ImageCommand::Pull { image, nodes } => {
            let nodes = chosen(session, nodes).await?;
            let draws = nodes.len() == 1 && io::stderr().is_terminal();
            let pull = async |node: &str| pull(session, node, image, draws).await;
            let report = |node: &str, digest| say(&format!("{node} has {image}: {digest}"));
            on_each(&nodes, pull, report).await?;
        }
        ImageCommand::Rm { image, nodes } => {
            let remove = async |node: &str| {
                let request = v1::RemoveImageRequest { node: node.into(), reference: image.into() };
                Ok(text::bytes(session.client.remove_image(request).await?.freed_bytes))
            };
            let report = |node: &str, freed| say(&format!("{node}: image removed, {freed} freed"));
            on_each(&chosen(session, nodes).await?, remove, report).await?;
        }
        ImageCommand::Login { registry } => login(session, registry, program).await?,
        ImageCommand::Logout { registry } => {
            let host = registry.clone();
            let request = v1::SetRegistryLoginRequest { host, ..Default::default() };
            session.client.set_registry_login(request).await.map_err(
                |error| match Failure::from(error) {
                    Failure { exit: exit::NOT_FOUND, .. } => {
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
            say(&format!(
                "credentials for {registry} removed; pulls are anonymous unless a job has \
                 its own"
            ));
        }
        ImageCommand::Logins => {
            let answer = session.client.registry_logins(v1::ListRegistryLoginsRequest {}).await?;
            session.list(&view::admin::secrets(&answer.secrets))?;
        }
    }
    Ok(0)
}

/// The nodes that are named; else those of a pool, or of all, that are up.
async fn chosen(session: &Session, nodes: &ImageNodes) -> Result<Vec<String>, Failure> {
    if !nodes.node.is_empty() {
        return Ok(nodes.node.clone());
    }
    let pool = nodes.pool.as_deref().unwrap_or_default();
    let all = super::nodes::all(&session.client, pool).await?;
    let (asked, others): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|node| node.state() == v1::NodeState::Up);
    if asked.is_empty() && nodes.pool.is_some() {
        let message = format!("no node in {pool} is up");
        return Err(Failure::new(exit::NOT_FOUND, message, "`yard node ls` shows the nodes"));
    }
    if !others.is_empty() {
        say(&format!("note: skipping nodes that are not up: {}", others.len()));
    }
    Ok(asked.into_iter().map(|node| node.name).collect())
}

/// Asks several nodes. One that fails keeps no other from its answer.
async fn on_each<T>(
    nodes: &[String],
    ask: impl AsyncFn(&str) -> Result<T, Failure>,
    mut take: impl FnMut(&str, T),
) -> Result<(), Failure> {
    let ask = &ask;
    let asked = stream::iter(nodes).map(|node| async move { (node, ask(node).await) });
    let mut answers = asked.buffered(NODES_AT_ONCE);
    let mut outcome = Ok(());
    while let Some((node, answer)) = answers.next().await {
        match answer {
            Ok(answer) => take(node, answer),
            Err(failure) => {
                if let Err(before) = std::mem::replace(&mut outcome, Err(failure)) {
                    say(before.render().trim_end());
                }
            }
        }
    }
    outcome
}

/// Brings an image to a node. Returns its digest.
async fn pull(session: &Session, node: &str, image: &str, draws: bool) -> Result<String, Failure> {
    let request = v1::PullImageRequest { node: node.into(), reference: image.into() };
    let mut answers = session.client.pull_image(request).await?;
    let mut digest = String::new();
    loop {
        let answer = answers.message().await;
        if draws {
            eprint!("\r\x1b[K");
        }
        let Some(so_far) = answer.map_err(ClientError::from)? else { return Ok(digest) };
        if draws && so_far.total_bytes > 0 {
            eprint!("{}", view::images::progress(so_far.done_bytes, so_far.total_bytes));
        }
        digest = so_far.digest;
    }
}

async fn login(session: &Session, registry: &str, program: Program) -> Result<(), Failure> {
    let host = registry_host(registry);
    let host = host.map_err(|bad| Failure::usage(bad.message, bad.fix))?;
    let login = typed(&format!("USER:PASSWORD for {host}"))?;
    (program.check_registry_login)(&login, &host).map_err(|why| {
        Failure::usage(
            format!("the registry login {why}"),
            "give USER:PASSWORD, or ~/.docker/config.json",
        )
    })?;
    let login = Some(v1::SecretValue { data: login.into() });
    let request = v1::SetRegistryLoginRequest { host: host.clone(), login, ..Default::default() };
    session.client.set_registry_login(request).await?;
    say(&format!(
        "credentials for {host} stored; all users' jobs use them unless they have their own"
    ));
    Ok(())
}
