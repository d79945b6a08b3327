//! The SSH tunnel of a context, from `yard login --ssh`.
//!
//! The tunnel is stored in the context's directory, and not in `config.toml`. Older versions of
//! `yard` refuse `config.toml` if it has an unknown key, and could then use none of the contexts.

use crate::error::Error;
use serde::{Deserialize, Serialize};
use std::path::Path;
use yard_common::limits::VOTERS_MAX;
use yard_runtime::files;
pub use yard_runtime::tls::{SshRoute, SshTunnel};

const FILE_NAME: &str = "ssh.toml";
const FILE_BYTES_MAX: usize = 64 * 1024;
/// The options of `ssh` whose value is a local file.
const FILE_OPTIONS: [&str; 2] = ["-i", "-F"];

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct StoredTunnel {
    hosts: Vec<StoredRoute>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct StoredRoute {
    destination: String,
    #[serde(default)]
    arguments: Vec<String>,
}

/// Validates routes that a user wrote, and makes the paths of `-i` and `-F` absolute. Relative
/// paths start at `directory`.
///
/// # Errors
/// If there are no routes or too many, or a route is invalid.
pub fn from_routes(routes: &[SshRoute], directory: &Path) -> Result<SshTunnel, Error> {
    if routes.is_empty() || routes.len() > VOTERS_MAX {
        let message = format!("the SSH tunnel has {} hosts", routes.len());
        return Err(Error::invalid(message, format!("name 1 to {VOTERS_MAX} hosts")));
    }
    let normalize = |route: &SshRoute| {
        if let Some(first) = route.arguments.first().filter(|first| !first.starts_with('-')) {
            let fix = "start with an option, as in --ssh-arg=-oProxyJump=bastion";
            return Err(Error::invalid(format!("invalid SSH argument {first:?}"), fix));
        }
        Ok(SshRoute {
            destination: normalize_destination(&route.destination)?,
            arguments: with_absolute_paths(&route.arguments, directory),
        })
    };
    Ok(SshTunnel::new(routes.iter().map(normalize).collect::<Result<_, Error>>()?))
}

/// Stores the tunnel in the directory of a context.
///
/// # Errors
/// If the file would be too large, or cannot be written.
pub fn save(directory: &Path, tunnel: &SshTunnel) -> Result<(), Error> {
    let to_stored = |SshRoute { destination, arguments }| StoredRoute { destination, arguments };
    let hosts = tunnel.routes().iter().cloned().map(to_stored).collect();
    let text =
        toml::to_string(&StoredTunnel { hosts }).map_err(|error| Error::local(&error, ""))?;
    if text.len() > FILE_BYTES_MAX {
        let message = format!("the SSH arguments are longer than {FILE_BYTES_MAX} bytes");
        return Err(Error::invalid(message, "move them to an SSH configuration file"));
    }
    files::write_durably(&directory.join(FILE_NAME), text.as_bytes(), files::PRIVATE_MODE)
        .map_err(|error| Error::local(&error, ""))
}

/// Reads the tunnel in the directory of a context, if it has one.
pub(crate) fn load(directory: &Path) -> Result<Option<SshTunnel>, Error> {
    let path = directory.join(FILE_NAME);
    if !path.exists() {
        return Ok(None);
    }
    let fix = "edit the file, or log in again";
    let invalid =
        |reason: &str| Error::invalid(format!("cannot use {}: {reason}", path.display()), fix);
    // The arguments can run commands, so no other user may have access to the file.
    let text =
        files::read_private(&path, FILE_BYTES_MAX).map_err(|error| Error::local(&error, fix))?;
    let stored: StoredTunnel = toml::from_str(&text).map_err(|error| invalid(error.message()))?;
    let to_route = |StoredRoute { destination, arguments }| SshRoute { destination, arguments };
    let routes: Vec<SshRoute> = stored.hosts.into_iter().map(to_route).collect();
    from_routes(&routes, directory).map(Some).map_err(|error| invalid(&error.message))
}

/// Deletes the tunnel of a context that is replaced.
pub(crate) fn delete(directory: &Path) {
    // Ignore errors: if the directory is not writable, saving the new identity fails next, and
    // reports the problem.
    let _ = std::fs::remove_file(directory.join(FILE_NAME));
}

/// Checks a destination. `ssh` accepts a port only in a URL, so `HOST:PORT` becomes one.
fn normalize_destination(destination: &str) -> Result<String, Error> {
    let is_valid =
        |character: char| character.is_alphanumeric() || "._-@+:/[]%\\".contains(character);
    let address = destination.strip_prefix("ssh://").unwrap_or(destination);
    let host = address.rsplit('@').next().unwrap_or_default();
    let has_bad_start = host.is_empty() || address.starts_with('-') || host.starts_with('-');
    if has_bad_start || !address.chars().all(is_valid) {
        let fix = "write [USER@]HOST[:PORT], and pass options with --ssh-arg";
        return Err(Error::invalid(format!("invalid SSH destination {destination:?}"), fix));
    }
    let needs_url = host.matches(':').count() == 1 || host.starts_with('[');
    Ok(if needs_url { format!("ssh://{address}") } else { destination.into() })
}

/// Makes the paths of [`FILE_OPTIONS`] absolute, because later commands use the stored arguments
/// from other directories. Relative paths start at `directory`.
fn with_absolute_paths(arguments: &[String], directory: &Path) -> Vec<String> {
    let to_absolute = |path: &str| match path.trim_start() {
        path if path == "none" || path.starts_with(['~', '%', '$']) => path.to_string(),
        path => directory.join(path).display().to_string(),
    };
    let mut previous = "";
    let mut results = Vec::new();
    for argument in arguments {
        results.push(match argument.split_at_checked(2) {
            _ if FILE_OPTIONS.contains(&previous) => to_absolute(argument),
            Some((option, path)) if FILE_OPTIONS.contains(&option) && !path.is_empty() => {
                format!("{option}{}", to_absolute(path))
            }
            _ => argument.clone(),
        });
        previous = argument;
    }
    results
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destinations_get_the_form_that_ssh_accepts() {
        for (destination, expected) in [
            ("ann@head", Some("ann@head")),
            ("ann@head:2222", Some("ssh://ann@head:2222")),
            ("ssh://[::1]:22", Some("ssh://[::1]:22")),
            ("ann@2001:db8::1", Some("ann@2001:db8::1")),
            ("-v", None),
            ("ann@", None),
            ("head -p 22", None),
        ] {
            assert_eq!(normalize_destination(destination).ok().as_deref(), expected);
        }
    }

    #[test]
    fn relative_files_become_absolute() {
        let arguments = ["-i", "key", "-Fconfig", "-i~/key", "-i /key", "-J", "bastion"];
        assert_eq!(
            with_absolute_paths(&arguments.map(String::from), Path::new("/lab")),
            ["-i", "/lab/key", "-F/lab/config", "-i~/key", "-i/key", "-J", "bastion"]
        );
    }
}
