//! `inherit_env`: selects the variables of the submitter's shell that are passed on to the job.

use globset::{Glob, GlobMatcher};
use yard_common::spec::run::InheritEnv;
use yard_common::spec::text::{EnvName, EnvPattern, Text};

/// Variables that describe the submitter's login session, and are meaningless on a node.
const SESSION_VARIABLES: [&str; 14] = [
    "PATH", "HOME", "USER", "LOGNAME", "SHELL", "PWD", "OLDPWD", "SHLVL", "_", "TERM", "TMPDIR",
    "HOSTNAME", "DISPLAY", "MAIL",
];
/// Variables that a launcher or scheduler sets for each rank, including the rank's temporary
/// directory. If one job submits another, the new job must get its own values.
const RANK_VARIABLES: [&str; 15] = [
    "RANK",
    "LOCAL_RANK",
    "WORLD_SIZE",
    "LOCAL_WORLD_SIZE",
    "NODE_RANK",
    "GROUP_RANK",
    "MASTER_ADDR",
    "MASTER_PORT",
    "OMP_NUM_THREADS",
    "TF_CONFIG",
    "TMP",
    "NCCL_RAS_ADDR",
    "TORCH_FR_DUMP_TEMP_FILE",
    "TORCH_NCCL_DEBUG_INFO_TEMP_FILE",
    "TORCH_NCCL_DEBUG_INFO_PIPE_FILE",
];
/// Prefixes of further session and rank variables.
const SESSION_AND_RANK_PREFIXES: [&str; 10] = [
    "SSH_",
    "XDG_",
    "DBUS_",
    "OMPI_",
    "PMIX_",
    "PMI_",
    "PET_",
    "SLURM_",
    "AZ_BATCH_",
    "AZ_BATCHAI_",
];
/// The suffix of the variables that select a process's GPUs, such as `CUDA_VISIBLE_DEVICES`.
const VISIBLE_GPUS_SUFFIX: &str = "_VISIBLE_DEVICES";
/// Substrings of a variable's name that suggest a secret. Such a variable is inherited only if
/// `inherit_env` lists its full name, because anyone who can see a job can read its variables.
const SECRET_NAME_PARTS: [&str; 9] =
    ["TOKEN", "SECRET", "PASS", "PWD", "CREDENTIAL", "KEY", "AUTH", "_PAT", "COOKIE"];
/// The maximum number of names that the warning lists.
const WARNING_NAMES_MAX: usize = 5;

/// The variables that a job inherits, and a warning about those omitted as possible secrets.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct InheritedVariables {
    pub(super) variables: Vec<(String, String)>,
    pub(super) warning: Option<String>,
}

/// Selects the shell variables that `inherit_env` requests. A variable that is listed by its full
/// name is always selected.
pub(super) fn select_variables(
    inherit_env: &InheritEnv,
    shell_variables: &[(String, String)],
) -> InheritedVariables {
    let patterns: Vec<&str> = match inherit_env {
        InheritEnv::Names(names) => names.iter().map(EnvPattern::as_str).collect(),
        InheritEnv::All => vec!["*"],
    };
    let compile = |pattern: &&str| {
        Glob::new(pattern).expect("a pattern has only letters, digits, _ and *").compile_matcher()
    };
    let matchers: Vec<GlobMatcher> = patterns.iter().map(compile).collect();
    let mut variables = Vec::new();
    let mut secrets = Vec::new();
    for variable @ (name, value) in shell_variables {
        let is_matched = matchers.iter().any(|matcher| matcher.is_match(name));
        if patterns.contains(&name.as_str()) {
            variables.push(variable.clone());
        } else if is_matched && is_selectable_by_pattern(name, value) {
            let destination =
                if may_be_secret(name, value) { &mut secrets } else { &mut variables };
            destination.push(variable.clone());
        }
    }
    InheritedVariables { variables, warning: omitted_secrets_warning(&secrets) }
}

/// Whether `all` or a pattern may select this variable. That excludes session variables, rank
/// variables, those that name an active Python environment, and those with an invalid name or
/// value. The names of shell functions and those that begin with `YARD_` are invalid.
fn is_selectable_by_pattern(name: &str, value: &str) -> bool {
    let is_excluded = SESSION_VARIABLES.contains(&name)
        || RANK_VARIABLES.contains(&name)
        || SESSION_AND_RANK_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || name.ends_with(VISIBLE_GPUS_SUFFIX)
        // Active virtual environments are sent separately, even without `inherit_env`.
        || crate::submit_context::PYTHON_ENV_VARIABLES.contains(&name);
    !is_excluded && name.parse::<EnvName>().is_ok() && value.parse::<Text>().is_ok()
}

/// Whether the name suggests a secret, or the value is a URL with credentials.
fn may_be_secret(name: &str, value: &str) -> bool {
    let name = name.to_ascii_uppercase();
    let has_url_credentials = value.split_once("://").is_some_and(|(_, rest)| {
        let authority = rest.split('/').next().unwrap_or_default();
        authority.contains('@')
    });
    // `_PAT` (personal access token) counts only as a suffix, to exclude `_PATH` and `_PATTERN`.
    let has_secret_name = SECRET_NAME_PARTS.iter().any(|part| match *part {
        "_PAT" => name.ends_with(part),
        part => name.contains(part),
    });
    has_secret_name || has_url_credentials
}

fn omitted_secrets_warning(secrets: &[(String, String)]) -> Option<String> {
    let names: Vec<&str> =
        secrets.iter().take(WARNING_NAMES_MAX).map(|(name, _)| name.as_str()).collect();
    let suffix = match secrets.len().saturating_sub(WARNING_NAMES_MAX) {
        0 => String::new(),
        unlisted_count => format!(" and {unlisted_count} more"),
    };
    (!names.is_empty()).then(|| {
        format!(
            "inherit_env: left out {}{suffix}, which may be secret: anyone who can see a job can \
             read its variables\n  fix: pass each with --secret NAME, or list their full names",
            names.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell_variables() -> Vec<(String, String)> {
        let variables = [
            ("LANG", "de_DE.UTF-8"),
            ("LD_LIBRARY_PATH", "/opt/lib"),
            ("PATH", "/home/ann/bin:/bin"),
            ("VIRTUAL_ENV", "/home/ann/venv"),
            ("SSH_AUTH_SOCK", "/tmp/agent"),
            ("YARD_SERVER", "a:7100"),
            ("BASH_FUNC_module%%", "() { :; }"),
            ("HF_TOKEN", "hf_x"),
            ("aws_secret_access_key", "x"),
            ("DB_PASS", "x"),
            ("DATABASE_URL", "postgres://ann:x@db/jobs"),
            ("HF_ENDPOINT", "https://hub.example/a@b"),
            ("RANK", "0"),
            ("CUDA_VISIBLE_DEVICES", "0"),
            ("SLURM_JOB_ID", "7"),
        ];
        variables.map(|(name, value)| (name.to_string(), value.to_string())).to_vec()
    }

    fn joined_names(selection: &InheritedVariables) -> String {
        let names: Vec<&str> = selection.variables.iter().map(|(name, _)| name.as_str()).collect();
        names.join(" ")
    }

    #[test]
    fn inheriting_all_omits_session_variables_rank_variables_and_secrets() {
        let selection = select_variables(&InheritEnv::All, &shell_variables());
        assert_eq!(joined_names(&selection), "LANG LD_LIBRARY_PATH HF_ENDPOINT");
        let warning = selection.warning.unwrap();
        let secrets = "HF_TOKEN, aws_secret_access_key, DB_PASS, DATABASE_URL, which";
        assert!(warning.contains(secrets), "{warning}");
    }

    #[test]
    fn variables_listed_by_full_name_are_always_inherited() {
        let full_names = ["HF_TOKEN", "PATH", "MISSING"].map(|name| name.parse().unwrap());
        let selection =
            select_variables(&InheritEnv::Names(full_names.to_vec()), &shell_variables());
        assert_eq!(
            (joined_names(&selection), selection.warning),
            ("PATH HF_TOKEN".to_string(), None)
        );
    }

    #[test]
    fn patterns_select_variables_but_no_secrets() {
        let patterns =
            ["HF_*", "*_LIB**_PATH", "CUDA_*", "LAN*ANG"].map(|name| name.parse().unwrap());
        let selection = select_variables(&InheritEnv::Names(patterns.to_vec()), &shell_variables());
        assert_eq!(joined_names(&selection), "LD_LIBRARY_PATH HF_ENDPOINT");
        assert!(selection.warning.unwrap().contains("left out HF_TOKEN, which"));
    }
}
