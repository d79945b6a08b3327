//! Applies command-line flags such as `--gpus` to the fields of a job.

use super::JobFields;
use crate::error::Error;
use crate::submitted_secret::submitted_secret;
use yard_common::spec::Draft;
use yard_proto::v1;

/// Overrides fields of the draft with the values of the flags that were given.
pub(super) fn apply_flags(draft: &mut Draft, flags: &JobFields) -> Result<(), Error> {
    let fields: [(&str, &str, &Option<String>); 16] = [
        ("name", "--name", &flags.name),
        ("workspace", "--workspace", &flags.workspace),
        ("queue", "--queue", &flags.queue),
        ("pool", "--pool", &flags.pool),
        ("priority", "--priority", &flags.priority),
        ("time_limit", "--time-limit", &flags.time_limit),
        ("nodes", "--nodes", &flags.nodes),
        ("ranks_per_node", "--ranks-per-node", &flags.ranks_per_node),
        ("resources.gpus", "--gpus", &flags.gpus),
        ("resources.cpus", "--cpus", &flags.cpus),
        ("resources.memory", "--memory", &flags.memory),
        ("launch", "--launch", &flags.launch),
        ("workdir", "--workdir", &flags.workdir),
        ("code", "--code", &flags.code),
        ("python", "--python", &flags.python),
        ("image.ref", "--image", &flags.image),
    ];
    for (field_path, flag, value) in fields {
        if let Some(value) = value {
            draft.set(field_path, value, flag);
        }
    }
    if flags.hold {
        draft.set("hold", "true", "--hold");
    }
    for name_and_value in &flags.env {
        let (name, value) = split_name_and_value(name_and_value, "--env")?;
        draft.set(&format!("env.{name}"), value, "--env");
    }
    flags.outputs.iter().for_each(|output| draft.add_output(output, "--outputs"));
    flags.data.iter().for_each(|data| draft.add_data(data, "--data"));
    Ok(())
}

/// Applies `--secret VARIABLE=SECRET` and `--secret VARIABLE`. Returns the values of the second
/// form, which come from this process's environment.
pub(super) fn apply_secret_flags(
    draft: &mut Draft,
    flags: &[String],
) -> Result<Vec<v1::SubmittedSecret>, Error> {
    let mut secrets = Vec::new();
    for flag in flags {
        let value =
            std::env::var(flag).ok().filter(|value| !value.is_empty() && !flag.contains('='));
        let is_usual_name = |c: char| c.is_ascii_uppercase() || c == '_';
        if let Some(value) = value {
            let secret = submitted_secret(value.into_bytes());
            draft.add_secret(&format!("{flag}={}", secret.name), "--secret");
            secrets.push(secret);
        } else if flag.contains('_') && flag.chars().all(is_usual_name) {
            let message = format!(
                "--secret {flag}: your shell does not export it, or it is empty or not UTF-8"
            );
            let fix = format!("export {flag}, or name a stored secret: --secret {flag}=SECRET");
            return Err(Error::invalid(message, fix));
        } else {
            // The draft refuses a flag without `=`, and does not quote it: it may be the secret.
            draft.add_secret(flag, "--secret");
        }
    }
    Ok(secrets)
}

/// Splits the `NAME=VALUE` argument of `flag` into the name and the value.
pub(super) fn split_name_and_value<'a>(
    argument: &'a str,
    flag: &str,
) -> Result<(&'a str, &'a str), Error> {
    let fix = format!("write {flag} NAME=VALUE");
    let missing_equals_error =
        || Error::invalid(format!("invalid {flag} {argument:?}: missing ="), fix);
    argument.split_once('=').ok_or_else(missing_equals_error)
}
