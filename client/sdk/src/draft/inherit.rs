//! `inherit_env`: variables of the submitter's shell, which become variables of the job.

use yard_common::spec::run::InheritEnv;
use yard_common::spec::text::{EnvName, EnvPattern, Text};

/// What says where somebody works, or whose session it is: it means nothing on another machine.
const OF_SESSION: [&str; 14] = [
    "PATH", "HOME", "USER", "LOGNAME", "SHELL", "PWD", "OLDPWD", "SHLVL", "_", "TERM", "TMPDIR",
    "HOSTNAME", "DISPLAY", "MAIL",
];
/// What a launcher or a scheduler sets for one process: a job that submits another has them, and
/// the other gets its own.
const OF_RANK: [&str; 11] = [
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
];
/// How the names of further ones of both kinds begin.
const BELOW: [&str; 10] = [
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
/// GPUs that one process may use, by whichever maker.
const VISIBLE_GPUS: &str = "_VISIBLE_DEVICES";
/// What names of secrets have in them. A job is read by whoever may see it.
const SECRET: [&str; 9] =
    ["TOKEN", "SECRET", "PASS", "PWD", "CREDENTIAL", "KEY", "AUTH", "_PAT", "COOKIE"];
/// Names that a warning has room for.
const NAMED: usize = 5;

/// What a job gets of a shell, and what to tell of the rest.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Inherited {
    pub(super) variables: Vec<(String, String)>,
    pub(super) warning: Option<String>,
}

/// What a job asks for, of the variables of a shell.
pub(super) fn inherited(asked: &InheritEnv, shell: &[(String, String)]) -> Inherited {
    let patterns: Vec<&str> = match asked {
        InheritEnv::Names(names) => names.iter().map(EnvPattern::as_str).collect(),
        InheritEnv::All => vec!["*"],
    };
    let mut variables = Vec::new();
    let mut secrets = Vec::new();
    for variable @ (name, value) in shell {
        let is_matched = patterns.iter().any(|pattern| matches(pattern, name));
        if patterns.contains(&name.as_str()) {
            variables.push(variable.clone());
        } else if is_matched && is_of_job(name, value) {
            let list = if may_be_secret(name, value) { &mut secrets } else { &mut variables };
            list.push(variable.clone());
        }
    }
    Inherited { variables, warning: warning(&secrets) }
}

/// Whether a name matches a pattern, in which `*` stands for any characters.
fn matches(pattern: &str, name: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == name };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = name.strip_prefix(first).and_then(|name| name.strip_suffix(last));
    let found = inner.and_then(|inner| {
        middle.split('*').try_fold(inner, |inner, part| Some(inner.split_once(part)?.1))
    });
    found.is_some()
}

/// Whether `all` and patterns may select a variable. Shell functions and our own names are not.
fn is_of_job(name: &str, value: &str) -> bool {
    let of_session = OF_SESSION.contains(&name)
        || OF_RANK.contains(&name)
        || BELOW.iter().any(|prefix| name.starts_with(prefix))
        || name.ends_with(VISIBLE_GPUS)
        // They are sent in any case, the one that counts first.
        || crate::submit_context::ENVIRONMENTS.contains(&name);
    !of_session && name.parse::<EnvName>().is_ok() && value.parse::<Text>().is_ok()
}

/// By its name, or since it is an address with a login in it.
fn may_be_secret(name: &str, value: &str) -> bool {
    let name = name.to_ascii_uppercase();
    let has_login = value.split_once("://").is_some_and(|(_, rest)| {
        let host = rest.split('/').next().unwrap_or_default();
        host.contains('@')
    });
    // PATH, PATTERN and the like are no personal access tokens.
    let is_named = SECRET.iter().any(|part| match *part {
        "_PAT" => name.ends_with(part),
        part => name.contains(part),
    });
    is_named || has_login
}

fn warning(secrets: &[(String, String)]) -> Option<String> {
    let names: Vec<&str> = secrets.iter().take(NAMED).map(|(name, _)| name.as_str()).collect();
    let more = match secrets.len().saturating_sub(NAMED) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    (!names.is_empty()).then(|| {
        format!(
            "inherit_env: left out {}{more}, which may be secret: anyone who can see a job can \
             read its variables\n  fix: pass them with --secret, or list their full names",
            names.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell() -> Vec<(String, String)> {
        let all = [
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
        all.map(|(name, value)| (name.to_string(), value.to_string())).to_vec()
    }

    fn names(found: &Inherited) -> String {
        let names: Vec<&str> = found.variables.iter().map(|(name, _)| name.as_str()).collect();
        names.join(" ")
    }

    #[test]
    fn all_is_what_means_something_elsewhere_and_is_no_secret() {
        let found = inherited(&InheritEnv::All, &shell());
        assert_eq!(names(&found), "LANG LD_LIBRARY_PATH HF_ENDPOINT");
        let warning = found.warning.unwrap();
        let secrets = "HF_TOKEN, aws_secret_access_key, DB_PASS, DATABASE_URL, which";
        assert!(warning.contains(secrets), "{warning}");
    }

    #[test]
    fn what_is_named_is_taken_whatever_it_is() {
        let asked = ["HF_TOKEN", "PATH", "MISSING"].map(|name| name.parse().unwrap());
        let found = inherited(&InheritEnv::Names(asked.to_vec()), &shell());
        assert_eq!((names(&found), found.warning), ("PATH HF_TOKEN".to_string(), None));
    }

    #[test]
    fn patterns_select_variables_but_no_secrets() {
        let asked = ["HF_*", "*_LIB*_PATH", "CUDA_*", "LAN*ANG"].map(|name| name.parse().unwrap());
        let found = inherited(&InheritEnv::Names(asked.to_vec()), &shell());
        assert_eq!(names(&found), "LD_LIBRARY_PATH HF_ENDPOINT");
        assert!(found.warning.unwrap().contains("left out HF_TOKEN, which"));
    }
}
