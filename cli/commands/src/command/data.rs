//! `yard data`: stores datasets and models in the cluster under a name.

use crate::args::DataCommand;
use crate::download_progress::show_progress_line;
use crate::failure::Failure;
use crate::input::confirm;
use crate::output::print_message;
use crate::session::Session;
use std::path::Path;
use yard_present::output::Format;
use yard_present::text;
use yard_present::view::data as view;
use yard_sdk::{Error, NamedData, StoredData, select};

/// Runs a subcommand of `yard data`.
pub(crate) async fn data(session: &Session, command: &DataCommand) -> Result<u8, Failure> {
    match command {
        DataCommand::Put { name, source, scope } => {
            let result = put(&session.data(scope.workspace.as_deref()).await?, name, source).await;
            show_progress_line("");
            let stored = result?;
            session.print_item(&view::upload_item(&stored.version, stored.sent_bytes))?;
        }
        DataCommand::Get { data, to, scope } => {
            let named_data = session.data(scope.workspace.as_deref()).await?;
            let download = named_data.get(data, to.as_deref()).await?;
            session.print_item(&view::download_item(&download.version, &download.path))?;
        }
        DataCommand::Ls { workspace } => {
            session.print_list(&view::listing(&session.list_data(workspace.as_deref()).await?))?;
        }
        DataCommand::Show { data, scope } => {
            let versions = session.data(scope.workspace.as_deref()).await?.versions(data).await?;
            session.print_list(&view::listing(&versions))?;
        }
        DataCommand::Rm { data, yes, scope } => {
            remove(session, &session.data(scope.workspace.as_deref()).await?, data, *yes).await?;
        }
        DataCommand::Usage { user } => {
            session
                .print_item(&view::usage_item(&session.storage_usage(user.as_deref()).await?))?;
        }
    }
    Ok(0)
}

/// Stores `source`, which is a job's output only if no local path has that name.
async fn put(named_data: &NamedData, name: &str, source: &Path) -> Result<StoredData, Error> {
    let is_output = |text: &&str| {
        source.symlink_metadata().is_err()
            && text.split_once(':').is_some_and(|(job, _)| select::parse(job).is_ok())
    };
    match source.to_str().filter(is_output) {
        Some(output) => named_data.put_output(name, output).await,
        None => named_data.put(name, source).await,
    }
}

async fn remove(
    session: &Session,
    named_data: &NamedData,
    reference: &str,
    skip_confirmation: bool,
) -> Result<(), Failure> {
    let versions = named_data.versions(reference).await?;
    let description = match versions.as_slice() {
        [version] => format!("{} ({})", view::reference(version), text::bytes(version.size_bytes)),
        _ => format!("all {} versions of {reference}", versions.len()),
    };
    confirm(&format!("remove {description}?"), skip_confirmation)?;
    named_data.remove(reference).await?;
    if matches!(session.format, Format::Table | Format::Wide) {
        print_message(&format!("{reference}: removed"));
        return Ok(());
    }
    session.print_list(&view::listing(&versions))
}
