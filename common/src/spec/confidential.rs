//! Hides the private parts of a job when it is shown. Colleagues see neither its variables nor its
//! commands. *Confidential* variables, whose names suggest a secret, are hidden even from
//! operators.

use super::run::Command;
use super::text::{Text, Word};
use super::{JobFields, JobSpec};

/// The text that replaces a hidden value.
pub const HIDDEN: &str = "***";

/// Begins the name of a secret whose value is passed at submission. The rest of the name is random,
/// so a copy of the job file still identifies the value.
pub const SUBMITTED_SECRET_PREFIX: &str = "submitted-";

/// Suffixes that mark a variable's name as that of a secret.
const SECRET_SUFFIXES: [&str; 8] =
    ["TOKEN", "_KEY", "APIKEY", "_PAT", "_PASS", "_PASSPHRASE", "_AUTH", "_CREDENTIALS"];
/// Substrings that mark a secret anywhere in a name.
const SECRET_SUBSTRINGS: [&str; 4] = ["PASSWORD", "PASSWD", "SECRET", "PRIVATE_KEY"];
/// Suffixes of variables that contain the location of a secret, not its value.
const LOCATION_SUFFIXES: [&str; 4] = ["_PATH", "_FILE", "_DIR", "_URL"];

/// Whether a variable with this name usually contains a secret.
#[must_use]
pub fn is_confidential(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    let is_location = LOCATION_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
    let has_secret_suffix = SECRET_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
    !is_location
        && (has_secret_suffix || SECRET_SUBSTRINGS.iter().any(|substring| name.contains(substring)))
}

impl JobSpec {
    /// The names of the non-empty `env` variables that look like secrets.
    pub fn confidential_env_names(&self) -> impl Iterator<Item = &str> {
        let variables = self.env.iter().filter(|(_, value)| !value.as_str().is_empty());
        variables.map(|(name, _)| name.as_str()).filter(|name| is_confidential(name))
    }

    /// Replaces the values of the `env` variables that look like secrets with [`HIDDEN`].
    pub fn hide_confidential(&mut self) {
        let Ok(hidden) = HIDDEN.parse::<Text>() else { return };
        let variables = self.fields.env.iter_mut();
        for (_, value) in variables.filter(|(name, _)| is_confidential(name.as_str())) {
            *value = hidden.clone();
        }
    }

    /// Replaces all variables' values, commands and arguments with [`HIDDEN`].
    #[doc(hidden)]
    pub fn hide_private(&mut self) {
        let Ok(hidden) = HIDDEN.parse::<Text>() else { return };
        let JobFields { env, command, prepare, roles, args, .. } = &mut self.fields;
        env.values_mut().for_each(|value| *value = hidden.clone());
        let role_commands = roles.iter_mut().map(|role| &mut role.command);
        for command in command.iter_mut().chain(prepare).chain(role_commands) {
            *command = Command::Shell(Word::constant(HIDDEN));
        }
        args.truncate(1);
        args.fill(hidden);
    }

    /// The fields whose values have been hidden, so that the job cannot run as it is.
    #[doc(hidden)]
    #[must_use]
    pub fn hidden_fields(&self) -> Vec<String> {
        let variables = self.env.iter().filter(|(_, value)| value.as_str() == HIDDEN);
        let mut commands = self.command.iter().chain(self.roles.iter().map(|role| &role.command));
        let has_hidden_command = commands
            .any(|command| matches!(command, Command::Shell(text) if text.as_str() == HIDDEN));
        let command = has_hidden_command.then(|| "command".into());
        variables.map(|(name, _)| format!("env.{name}")).chain(command).collect()
    }

    /// A copy of the job for display, after [`JobSpec::hide_confidential`].
    #[must_use]
    pub fn with_confidential_hidden(&self) -> JobSpec {
        let mut spec = self.clone();
        spec.hide_confidential();
        spec
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_recognized_by_their_names() {
        for name in
            ["HF_TOKEN", "WANDB_API_KEY", "token", "DB_PASSWORD", "MY_SECRET_1", "GITHUB_PAT"]
        {
            assert!(is_confidential(name), "{name}");
        }
        for name in
            ["LR", "TOKENIZERS_PARALLELISM", "MAX_TOKENS", "HF_TOKEN_PATH", "MONKEY", "PATH"]
        {
            assert!(!is_confidential(name), "{name}");
        }
    }

    #[test]
    fn a_job_with_hidden_values_is_still_valid() {
        let yaml = "command: x\nenv: {HF_TOKEN: hf_1, LR: '3', EMPTY_KEY: ''}";
        let mut spec = JobSpec::from_yaml(yaml).unwrap();
        assert_eq!(spec.confidential_env_names().collect::<Vec<_>>(), ["HF_TOKEN"]);
        spec.hide_confidential();
        let text = spec.to_json();
        assert!(text.contains(r#""HF_TOKEN":"***""#) && text.contains(r#""LR":"3""#), "{text}");
        assert_eq!(JobSpec::from_json(&text).unwrap(), spec);
    }
}
