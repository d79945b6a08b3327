//! Passes a batch script, its environment and its settings to the job, in environment variables.
//!
//! Every member of the workspace can read a job's `env`, and backups contain it. So the variable
//! with the exported environment is passed as a secret of the job: see `submit::request`.

use super::user_key::{self, EncryptedVariables};
use super::{DirectoryId, Visibility};
use crate::description::Description;
use crate::failure::Failure;
use crate::syntax::signal::TimeLimitSignal;
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use yard_steps::protocol::{JobInfo, Variables};

const SETTINGS_VARIABLE: &str = "BATCH_SETTINGS";
const SCRIPT_VARIABLE: &str = "BATCH_SCRIPT";
/// Replaces [`SCRIPT_VARIABLE`] for a script that is not UTF-8.
const ENCODED_SCRIPT_VARIABLE: &str = "BATCH_SCRIPT_BASE64";
pub(crate) const ENVIRONMENT_VARIABLE: &str = "BATCH_ENV";
const ENCRYPTED_ENVIRONMENT_VARIABLE: &str = "BATCH_ENCRYPTED_ENV";
/// The longest value of a variable. Linux allows 128 KiB, and both the script and the environment
/// must fit into the 256 KiB of a job spec.
const VALUE_BYTES_MAX: usize = 120 * 1024;

/// Everything that the job needs from its submitter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Payload {
    pub(crate) settings: Settings,
    /// Empty for a job without a script.
    pub(crate) script: Vec<u8>,
    /// The exported environment.
    pub(crate) variables: Variables,
}

/// How the job runs. Jobs store this as JSON, so fields may be added, but not renamed or removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    pub(crate) description: Description,
    /// The script's arguments.
    pub(crate) arguments: Vec<String>,
    /// The file name pattern of `--input`, which names the file for the script's stdin.
    pub(crate) stdin_pattern: Option<String>,
    pub(crate) appends_output: bool,
    pub(crate) signal: Option<TimeLimitSignal>,
    /// Whether the script starts from the environment of a login shell on the node.
    pub(crate) loads_login_environment: bool,
    /// Whether a job without a script exits when its `salloc` or `srun` disconnects.
    pub(crate) needs_client: bool,
    pub(crate) visibility: Visibility,
    /// The variables of the `secrets` in the script's `#YARD` lines.
    pub(crate) secret_names: Vec<String>,
    /// The directory of the script's stdout file, as the submitter sees it.
    pub(crate) output_directory: Option<DirectoryId>,
}

impl Settings {
    /// The settings of a running job; `None` if no Slurm command has submitted it.
    pub(crate) fn of_job(job: &JobInfo) -> Option<Settings> {
        serde_json::from_str(job.node_variables.get(SETTINGS_VARIABLE)?).ok()
    }
}

impl Payload {
    /// The batch script in a job's canonical spec.
    pub(crate) fn script_in_spec(spec: &str) -> Option<Vec<u8>> {
        let spec: serde_json::Value = serde_json::from_str(spec).ok()?;
        let variable = |name: &str| spec["env"][name].as_str().map(str::as_bytes);
        let decoded = || BASE64.decode(variable(ENCODED_SCRIPT_VARIABLE)?).ok();
        variable(SCRIPT_VARIABLE).map(Vec::from).or_else(decoded)
    }

    /// The `env` of the job.
    pub(crate) fn into_job_variables(self) -> Result<Variables, Failure> {
        let largest_name = self
            .variables
            .iter()
            .max_by_key(|(_, value)| value.len())
            .map(|(name, _)| name.as_str());
        let environment_hint =
            format!("unset {}, or use --export", largest_name.unwrap_or_default());
        let script_hint = "submit a short script that runs this one";
        let (script_variable, script) = match String::from_utf8(self.script) {
            Ok(text) => (SCRIPT_VARIABLE, text),
            Err(error) => (ENCODED_SCRIPT_VARIABLE, BASE64.encode(error.as_bytes())),
        };
        let mut variables = Variables::new();
        for (name, value, subject, hint) in [
            (
                SETTINGS_VARIABLE,
                to_json(&self.settings),
                "the options and arguments",
                "shorten them",
            ),
            (script_variable, script, "the script", script_hint),
            (ENVIRONMENT_VARIABLE, to_json(&self.variables), "the environment", &environment_hint),
        ] {
            if value.len() > VALUE_BYTES_MAX {
                let message = format!(
                    "{} bytes for {subject} exceed the limit of {VALUE_BYTES_MAX}",
                    value.len()
                );
                return Err(Failure::error(message).hint(hint));
            }
            variables
                .extend(Some((name.to_string(), value)).filter(|(_, value)| !value.is_empty()));
        }
        Ok(variables)
    }

    /// Reads the payload inside the job. Also returns warnings for the user.
    pub(super) fn from_job_variables() -> Result<(Payload, Vec<String>), Failure> {
        let damaged =
            |error: &dyn std::error::Error| Failure::io("read the settings of the job", error);
        let read = |name| std::env::var(name).unwrap_or_default();
        let settings =
            serde_json::from_str(&read(SETTINGS_VARIABLE)).map_err(|error| damaged(&error))?;
        let mut variables: Variables =
            serde_json::from_str(&read(ENVIRONMENT_VARIABLE)).map_err(|error| damaged(&error))?;
        let mut script = BASE64
            .decode(read(ENCODED_SCRIPT_VARIABLE).as_bytes())
            .map_err(|error| damaged(&error))?;
        script.extend(read(SCRIPT_VARIABLE).into_bytes());
        let mut warnings = Vec::new();
        if let Ok(encrypted) =
            serde_json::from_str::<EncryptedVariables>(&read(ENCRYPTED_ENVIRONMENT_VARIABLE))
        {
            match user_key::decrypt(&encrypted) {
                Ok(secrets) => variables.extend(secrets),
                Err(error) => warnings.push(format!(
                    "the job does not get {}: such variables are encrypted, and this node does not \
                     have the key {} ({error})",
                    encrypted.names.join(", "),
                    encrypted.key_file.display(),
                )),
            }
        }
        Ok((Payload { settings, script, variables }, warnings))
    }
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("the values have only string keys and UTF-8 paths")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_oversized_environment_is_refused_with_its_largest_variable() {
        let variables =
            Variables::from([("A".into(), "a".into()), ("BIG".into(), "b".repeat(200_000))]);
        let failure = Payload { variables, ..Payload::default() }.into_job_variables().unwrap_err();
        assert!(failure.render("sbatch").contains("unset BIG"));
    }
}
