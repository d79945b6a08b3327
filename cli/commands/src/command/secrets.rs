//! `yard secret`: lists, sets and removes the secrets of a workspace, or personal ones.

use super::references;
use crate::args::SecretCommand;
use crate::failure::Failure;
use crate::input;
use crate::output::print_message;
use crate::session::{Session, fetch_all_pages};
use crate::terminal::EchoGuard;
use std::io::{self, BufRead, IsTerminal};
use std::path::Path;
use yard_common::limits::SECRET_BYTES_MAX;
use yard_present::view;
use yard_proto::v1;
use yard_proto::v1::get_references_request::Target;
use yard_sdk::pages::Rows;
use yard_sdk::{ErrorKind, secret_value};

/// Runs a subcommand of `yard secret`.
pub(crate) async fn secret(session: &Session, command: &SecretCommand) -> Result<u8, Failure> {
    let (SecretCommand::Ls { workspace, personal }
    | SecretCommand::Set { workspace, personal, .. }
    | SecretCommand::Rm { workspace, personal, .. }) = command;
    if *personal || workspace.is_none() && is_personal_by_default(session, command).await? {
        return personal_secret(session, command).await;
    }
    let workspace = &session.workspace(workspace.as_deref()).await?;
    match command {
        SecretCommand::Ls { .. } => {
            let secrets = workspace_secrets(session, workspace).await?;
            session.print_list(&view::admin::secret_listing(&secrets))?;
            let personal_names = personal_secret_names(session).await;
            if !personal_names.is_empty() {
                let names = personal_names.join(", ");
                print_message(&format!("note: you also have personal secrets: {names}"));
            }
        }
        SecretCommand::Set { secret: name, raw, .. } => {
            let request = v1::SetSecretRequest {
                workspace: workspace.clone(),
                name: name.clone(),
                value: Some(read_value(name, *raw)?),
                ..Default::default()
            };
            session.client.set_secret(request).await.map_err(|error| {
                let mut error = Failure::from(error);
                if error.kind == ErrorKind::Denied {
                    error.fix = format!("store it for your own jobs: yard secret set {name}");
                }
                error
            })?;
            print_usage(name);
            if personal_secret_names(session).await.contains(name) {
                print_message(&format!("note: your own jobs get your personal secret {name}"));
            }
            super::volumes::note_volumes_with_old_secret(session, workspace, name).await;
        }
        SecretCommand::Rm { secrets, .. } => {
            for name in secrets {
                let request = v1::RemoveSecretRequest {
                    workspace: workspace.clone(),
                    name: name.clone(),
                    ..Default::default()
                };
                session.client.remove_secret(request).await?;
                references::warn_about_remaining_uses(
                    session,
                    workspace,
                    Target::Secret(name.clone()),
                )
                .await;
            }
            print_message("secret removed; running jobs keep their copy");
        }
    }
    Ok(0)
}

async fn workspace_secrets(
    session: &Session,
    workspace: &str,
) -> Result<Vec<v1::SecretInfo>, Failure> {
    let Rows { rows, .. } = fetch_all_pages(|page| async move {
        let request = v1::ListSecretsRequest { page: Some(page), workspace: workspace.into() };
        let response = session.client.secrets(request).await?;
        Ok((response.secrets, response.page))
    })
    .await?;
    Ok(rows)
}

/// Whether a command without `--personal` and `--workspace` is about personal secrets.
async fn is_personal_by_default(
    session: &Session,
    command: &SecretCommand,
) -> Result<bool, Failure> {
    if let SecretCommand::Ls { .. } = command {
        return Ok(false);
    }
    let personal_names = personal_secret_names(session).await;
    let SecretCommand::Set { secret: name, .. } = command else {
        let SecretCommand::Rm { secrets, .. } = command else { return Ok(false) };
        return Ok(secrets.iter().all(|name| personal_names.contains(name)));
    };
    // The user may mean to rotate the shared secret, which would silently keep its old value.
    if !personal_names.contains(name)
        && let Ok(workspace) = session.workspace(None).await
        && let Ok(shared) = workspace_secrets(session, &workspace).await
        && shared.iter().any(|secret| secret.name == *name)
    {
        let message = format!("workspace {workspace} has a secret {name}");
        let fix =
            format!("to replace it, add --workspace {workspace}; for your own, add --personal");
        return Err(Failure::usage(message, fix));
    }
    Ok(true)
}

/// Runs a subcommand with `--personal`.
async fn personal_secret(session: &Session, command: &SecretCommand) -> Result<u8, Failure> {
    let client = &session.client;
    match command {
        SecretCommand::Ls { .. } => {
            let response = client.personal_secrets(v1::ListPersonalSecretsRequest {}).await?;
            session.print_list(&view::admin::secret_listing(&response.secrets))?;
        }
        SecretCommand::Set { secret: name, raw, .. } => {
            let value = Some(read_value(name, *raw)?);
            let request =
                v1::SetPersonalSecretRequest { name: name.clone(), value, ..Default::default() };
            client.set_personal_secret(request).await?;
            print_usage(name);
        }
        SecretCommand::Rm { secrets, .. } => {
            for name in secrets {
                let request =
                    v1::RemovePersonalSecretRequest { name: name.clone(), ..Default::default() };
                client.remove_personal_secret(request).await?;
            }
            print_message(
                "secret removed; running jobs keep their copy, and pending ones that use it fail",
            );
        }
    }
    Ok(0)
}

/// The names of the user's personal secrets, for notes.
async fn personal_secret_names(session: &Session) -> Vec<String> {
    let response = session.client.personal_secrets(v1::ListPersonalSecretsRequest {}).await;
    response.into_iter().flat_map(|response| response.secrets).map(|secret| secret.name).collect()
}

fn read_value(name: &str, is_raw: bool) -> Result<v1::SecretValue, Failure> {
    let description = format!("the value of {name}");
    let value = if is_raw {
        read_raw_secret_from_stdin(&description)?
    } else {
        read_cleaned_secret_from_stdin(&description)?
    };
    Ok(v1::SecretValue { data: value.into() })
}

fn print_usage(name: &str) {
    print_message(&format!(
        "{name} is set; to use it in a job:\n  \
         its value in a variable: --secret VARIABLE={name}, or \
         secrets: {{VARIABLE: {{secret: {name}, as: env}}}}\n  \
         the path of a file with the value: secrets: {{VARIABLE_FILE: {name}}}"
    ));
}

/// Reads a secret, and removes the characters that an editor or a shell added. Prints notes on
/// the changes and on likely mistakes. `description` names the value in the prompt.
pub(super) fn read_cleaned_secret_from_stdin(description: &str) -> Result<Vec<u8>, Failure> {
    let cleaned = secret_value::clean(read_raw_secret_from_stdin(description)?);
    cleaned.notes.iter().for_each(|note| print_message(&format!("note: {note}")));
    Ok(cleaned.value)
}

/// Reads standard input; on a terminal, prompts for one line without echo.
fn read_raw_secret_from_stdin(description: &str) -> Result<Vec<u8>, Failure> {
    Ok(if io::stdin().is_terminal() {
        print_message(&format!("enter {description} (input is hidden):"));
        let _echo_guard = EchoGuard::disable_echo();
        let mut line = Vec::new();
        let result = io::stdin().lock().read_until(b'\n', &mut line);
        let no_fix = "";
        result.map_err(|error| Failure::local(&error, no_fix))?;
        line.pop_if(|last_byte| *last_byte == b'\n');
        line
    } else {
        input::read_file_or_stdin(Path::new("-"), SECRET_BYTES_MAX)?
    })
}
