//! Secrets of workspaces.

use crate::args::SecretVerb;
use crate::failure::Failure;
use crate::input;
use crate::output::say;
use crate::session::{Session, all_pages};
use crate::terminal::Silent;
use crate::view;
use std::io::{self, BufRead, IsTerminal};
use std::path::Path;
use yard_common::limits::SECRET_BYTES_MAX;
use yard_proto::v1;

/// Does what the command line says.
pub(crate) async fn secret(session: &Session, verb: &SecretVerb) -> Result<u8, Failure> {
    match verb {
        SecretVerb::Ls { workspace } => {
            let (secrets, _) = all_pages(|page| async move {
                let workspace = workspace.clone();
                let request = v1::ListSecretsRequest { page: Some(page), workspace };
                let answer = session.client.secrets(request).await?;
                Ok((answer.secrets, answer.page))
            })
            .await?;
            session.list(&view::admin::secrets(&secrets))?;
        }
        SecretVerb::Set { secret, workspace } => {
            let request = v1::SetSecretRequest {
                workspace: workspace.clone(),
                name: secret.clone(),
                value: Some(v1::SecretValue {
                    data: typed(&format!("the value of {secret}"))?.into(),
                }),
                ..Default::default()
            };
            session.client.set_secret(request).await?;
            say(&format!("{secret} is set; jobs name it so: secrets: {{ VARIABLE: {secret} }}"));
        }
        SecretVerb::Rm { secrets, workspace } => {
            for name in secrets {
                let (workspace, name) = (workspace.clone(), name.clone());
                let request = v1::RemoveSecretRequest { workspace, name, ..Default::default() };
                session.client.remove_secret(request).await?;
            }
            say("removed; jobs that run keep what they have");
        }
    }
    Ok(0)
}

/// What standard input holds, or what is typed when this is asked for.
pub(super) fn typed(what: &str) -> Result<Vec<u8>, Failure> {
    let bytes = match io::stdin().is_terminal() {
        false => input::read(Path::new("-"), SECRET_BYTES_MAX)?,
        true => {
            say(&format!("{what}, which is not shown:"));
            let _silent = Silent::take();
            let mut line = Vec::new();
            let read = io::stdin().lock().read_until(b'\n', &mut line);
            read.map_err(|error| Failure::local(&error, ""))?;
            line
        }
    };
    Ok(without_line_end(bytes))
}

/// `echo` ends a token with a line that is no part of it. Files of several lines, such as keys of
/// SSH, need theirs.
fn without_line_end(mut bytes: Vec<u8>) -> Vec<u8> {
    let lines = bytes.iter().filter(|byte| **byte == b'\n').count();
    if lines == 1 && bytes.ends_with(b"\n") {
        bytes.truncate(bytes.len() - 1);
        if bytes.ends_with(b"\r") {
            bytes.truncate(bytes.len() - 1);
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::without_line_end;

    #[test]
    fn the_end_of_a_single_line_is_no_part_of_it() {
        for (typed, value) in
            [("hf_x\n", "hf_x"), ("x\r\n", "x"), ("a\nb\n", "a\nb\n"), ("x", "x"), ("\n", "")]
        {
            assert_eq!(without_line_end(typed.into()), value.as_bytes(), "{typed:?}");
        }
    }
}
