//! The setup script that the nodes of a pool run before they accept jobs, and its log.

use crate::args::SetupArgs;
use crate::failure::Failure;
use crate::session::Session;
use std::io::{self, Read, Write};
use yard_common::limits::SETUP_SCRIPT_BYTES_MAX;
use yard_common::spec::interpreter::normalize_script;
use yard_proto::v1;

/// A script's file may be larger than the script, because of UTF-16 and Windows line endings. The
/// coordinator checks the length of the decoded script.
const SCRIPT_FILE_BYTES_MAX: usize = 8 * SETUP_SCRIPT_BYTES_MAX;

/// The change that the flags make to a pool's `current` setup; `None` if no setup flag is given.
pub(super) fn requested_update(
    current: Option<&v1::PoolSetup>,
    flags: &SetupArgs,
) -> Result<Option<v1::SetupUpdate>, Failure> {
    if !has_setup_flags(flags) {
        return Ok(None);
    }
    let script = current.and_then(|status| status.setup.clone());
    Ok(Some(v1::SetupUpdate { setup: apply_flags(script, current.is_some(), flags)? }))
}

/// The effect of an update on the nodes of a pool that had the setup `old`.
pub(super) fn note(
    pool: &str,
    old: Option<v1::PoolSetup>,
    update: &v1::SetupUpdate,
) -> Option<String> {
    if update.setup.is_none() {
        return old.map(|_| "the pool's nodes now accept jobs without a setup".into());
    }
    Some(format!(
        "the pool's nodes accept new jobs once they have run the setup; see `yard pool show {pool}`"
    ))
}

/// Whether any setup flag is given.
fn has_setup_flags(flags: &SetupArgs) -> bool {
    flags.no_setup
        || flags.setup.is_some()
        || flags.setup_command.is_some()
        || flags.setup_timeout.is_some()
        || !flags.setup_env.is_empty()
}

/// A pool's setup after the flags are applied; `None` means no setup. `current` is also `None` if
/// the user is not allowed to read the setup, so `had_setup` says whether the pool has one.
fn apply_flags(
    current: Option<v1::Setup>,
    had_setup: bool,
    flags: &SetupArgs,
) -> Result<Option<v1::Setup>, Failure> {
    if flags.no_setup {
        return Ok(None);
    }
    let new_script = match (&flags.setup, &flags.setup_command) {
        (Some(file), _) => Some(read_script(file)?),
        (None, command) => command.clone(),
    };
    if new_script.as_ref().is_some_and(|text| text.trim().is_empty()) {
        return Ok(None);
    }
    let mut setup = match (current, &new_script) {
        (Some(setup), _) => setup,
        (None, Some(_)) => v1::Setup::default(),
        // The coordinator sends the setup only to operators, so there is no script to apply the
        // other flags to.
        (None, None) if had_setup => {
            let message = "cannot change part of the pool's setup: only operators can read it";
            return Err(Failure::usage(message, "give the complete setup with --setup"));
        }
        (None, None) => {
            let message = "the pool has no setup yet";
            return Err(Failure::usage(message, "give the setup script with --setup"));
        }
    };
    setup.command = new_script.unwrap_or(setup.command);
    setup.timeout_ms = flags.setup_timeout.map_or(setup.timeout_ms, |timeout| timeout.ms());
    if !flags.setup_env.is_empty() {
        let variables = flags.setup_env.iter().map(|text| parse_variable(text));
        setup.variables = variables.collect::<Result<_, _>>()?;
    }
    Ok(Some(setup))
}

fn parse_variable(text: &str) -> Result<v1::SetupVariable, Failure> {
    let (name, value) = text.split_once('=').ok_or_else(|| {
        Failure::usage(
            format!("invalid variable {text:?}: missing ="),
            "write --setup-env NAME=VALUE",
        )
    })?;
    Ok(v1::SetupVariable { name: name.into(), value: value.into() })
}

fn read_script(path: &std::path::Path) -> Result<String, Failure> {
    let to_failure =
        |error: io::Error| Failure::local(&error, format!("check that {} exists", path.display()));
    let reader = std::fs::File::open(path).map_err(to_failure)?;
    let mut bytes = Vec::new();
    reader.take(SCRIPT_FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(to_failure)?;
    if bytes.len() > SCRIPT_FILE_BYTES_MAX {
        let message = format!(
            "cannot use {} as a setup script: it has more than {SETUP_SCRIPT_BYTES_MAX} bytes",
            path.display()
        );
        let fix = "use a short script that downloads and runs the long one";
        return Err(yard_sdk::Error::invalid(message, fix).into());
    }
    let script = yard_sdk::input::decode_text(&bytes, &path.display().to_string())?;
    Ok(normalize_script(&script).into_owned())
}

/// Prints the log of the setup script on a node: that of its latest run, or of the previous one.
pub(super) async fn print_log(
    session: &Session,
    node: &str,
    is_previous_run: bool,
) -> Result<(), Failure> {
    let request = v1::SetupLogRequest { node: node.to_string(), previous: is_previous_run };
    let mut chunks = session.client.setup_log(request).await?;
    while let Some(chunk) = chunks.message().await.map_err(yard_client::ClientError::from)? {
        let mut stdout = io::stdout().lock();
        match stdout.write_all(&chunk.data).and_then(|()| stdout.flush()) {
            Ok(()) => {}
            // The program that reads our output, such as `head`, has exited.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            Err(error) => return Err(Failure::local(&error, "is the disk full?")),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Command, PoolCommand};
    use clap::Parser;

    fn parse_flags(flags: &[&str]) -> SetupArgs {
        let arguments = [&["yard", "pool", "set", "gpu"][..], flags].concat();
        match Cli::try_parse_from(arguments).unwrap().command {
            Command::Pool(PoolCommand::Set(args)) => args.setup,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn flags_change_only_their_part_of_the_setup() {
        let current = v1::Setup {
            command: "one".into(),
            variables: vec![v1::SetupVariable { name: "A".into(), value: "1".into() }],
            timeout_ms: 5_000,
        };
        assert!(!has_setup_flags(&parse_flags(&["--description", "x"])));
        let had_setup = true;
        let with_flags =
            |flags: &[&str]| apply_flags(Some(current.clone()), had_setup, &parse_flags(flags));
        let with_command = with_flags(&["--setup-command", "two"]).unwrap().unwrap();
        assert_eq!(with_command, v1::Setup { command: "two".into(), ..current.clone() });
        let with_timeout_and_env =
            with_flags(&["--setup-timeout", "1h", "--setup-env", "B=x=y"]).unwrap().unwrap();
        assert_eq!(
            (with_timeout_and_env.command.as_str(), with_timeout_and_env.timeout_ms),
            ("one", 3_600_000)
        );
        let [env_var] = &with_timeout_and_env.variables[..] else {
            panic!("{with_timeout_and_env:?}")
        };
        assert_eq!((env_var.name.as_str(), env_var.value.as_str()), ("B", "x=y"));
        assert_eq!(with_flags(&["--no-setup"]).unwrap(), None);
        assert_eq!(with_flags(&["--setup-command", " "]).unwrap(), None);
        assert!(with_flags(&["--setup-env", "B"]).is_err());
        let timeout_only = parse_flags(&["--setup-timeout", "1h"]);
        for had_setup in [false, true] {
            assert!(apply_flags(None, had_setup, &timeout_only).is_err());
        }
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("setup.sh");
        std::fs::write(&file, "").unwrap();
        assert_eq!(with_flags(&["--setup", file.to_str().unwrap()]).unwrap(), None);
        let script_with_bom = "\u{feff}date\r\n";
        let utf16_bytes = script_with_bom.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [script_with_bom.as_bytes().to_vec(), utf16_bytes] {
            std::fs::write(&file, bytes).unwrap();
            let from_file = with_flags(&["--setup", file.to_str().unwrap()]).unwrap().unwrap();
            assert_eq!(from_file.command, "date\n", "as editors on Windows save it");
        }
        assert!(with_flags(&["--setup", "/does/not/exist"]).is_err());
    }

    #[test]
    fn a_long_script_with_windows_line_endings_is_never_truncated() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("setup.sh");
        std::fs::write(&file, "date\r\n".repeat(3_000)).unwrap();
        assert_eq!(read_script(&file).unwrap().lines().count(), 3_000);
        std::fs::write(&file, "date\r\n".repeat(1_000_000)).unwrap();
        assert!(read_script(&file).is_err());
    }
}
