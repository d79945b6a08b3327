//! Finds uploaded files that appear to contain credentials.
//!
//! A file's path makes it a *candidate*, and only a candidate's content can cause a refusal. So a
//! `.env` with only settings is uploaded, and a submission reads only a few small files.

use super::ignore_file::YARDIGNORE;
use super::select::SelectedEntry;
use std::path::Path;
use yard_common::decode;
use yard_common::spec::confidential::is_confidential;

/// Larger files are not read.
const FILE_BYTES_MAX: u64 = 64 * 1024;
/// The most candidates that are read in one submission.
const CANDIDATES_MAX: usize = 200;
/// The most files that the refusal names.
const LISTED_FILES_MAX: usize = 5;

/// The names of the configuration files in which tools store credentials.
const CREDENTIAL_FILE_NAMES: [&str; 16] = [
    ".envrc",
    ".netrc",
    "_netrc",
    ".pypirc",
    ".npmrc",
    ".git-credentials",
    ".s3cfg",
    ".boto",
    ".databrickscfg",
    ".comet.config",
    ".dockercfg",
    "rclone.conf",
    "kaggle.json",
    "kubeconfig",
    "pip.conf",
    "config.local",
];
/// The directories in which tools store credentials. Every file directly in one is a candidate,
/// unless it is named like a template.
const CREDENTIAL_DIRECTORIES: [&str; 7] =
    [".ssh", ".aws", ".azure", ".docker", ".kube", ".kaggle", ".huggingface"];
/// Substrings that make a file name a candidate, if it also has one of the `DATA_EXTENSIONS`.
const SUSPICIOUS_NAME_PARTS: [&str; 5] =
    ["credential", "secret", "key", "service-account", "service_account"];
/// Extensions of data files that may hold credentials. The empty string stands for no extension.
const DATA_EXTENSIONS: [&str; 9] = ["", "json", "yaml", "yml", "toml", "ini", "cfg", "txt", "sh"];
/// Substrings of the names of template files, which only show the format.
const TEMPLATE_NAME_PARTS: [&str; 4] = ["example", "sample", "template", ".dist"];
/// The prefixes of the tokens of well-known services.
const TOKEN_PREFIXES: [&str; 7] = ["hf_", "ghp_", "github_pat_", "glpat-", "sk-", "AKIA", "xoxb-"];
/// The shortest string that counts as a generated token or key.
const TOKEN_LEN_MIN: usize = 20;

/// A refusal that names the files which appear to contain credentials. Skips a file that the user
/// has explicitly included, with a `!NAME` line in `.yardignore`.
pub(super) fn refusal(root: &Path, selected: &[SelectedEntry]) -> Option<crate::Error> {
    let is_small =
        |entry: &&SelectedEntry| entry.metadata.is_file() && entry.metadata.len() <= FILE_BYTES_MAX;
    let files = selected.iter().filter(is_small).filter(|entry| !entry.is_explicitly_included);
    let candidates = files.filter(|entry| is_candidate(&entry.path)).take(CANDIDATES_MAX);
    let contains_secret = |entry: &&SelectedEntry| {
        let bytes = std::fs::read(root.join(&entry.path)).unwrap_or_default();
        // UTF-16 without a byte-order mark has a zero byte next to each ASCII character.
        has_secret(&decode::to_text_lossy(&bytes).replace('\0', ""))
    };
    let names: Vec<String> =
        candidates.filter(contains_secret).map(|entry| entry.path.display().to_string()).collect();
    let first_name = names.first()?;
    let mut listed_names = names[..names.len().min(LISTED_FILES_MAX)].join(", ");
    if names.len() > LISTED_FILES_MAX {
        listed_names.push_str(&format!(" and {} more", names.len() - LISTED_FILES_MAX));
    }
    let message = format!(
        "code: these files appear to contain credentials, and uploads are stored unencrypted: \
         {listed_names}"
    );
    let fix = format!(
        "add them to {YARDIGNORE} and use --secret; to upload one on purpose, add !/{first_name} \
         instead"
    );
    Some(crate::Error::invalid(message, fix))
}

/// Whether a file's path suggests that it may contain credentials.
fn is_candidate(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let extension =
        Path::new(&name).extension().and_then(|extension| extension.to_str()).unwrap_or_default();
    let is_credential_directory =
        |parent: &Path| CREDENTIAL_DIRECTORIES.iter().any(|name| parent.ends_with(name));
    let has_token_word = name.split(|c: char| !c.is_ascii_alphabetic()).any(|word| word == "token");
    let has_suspicious_part =
        has_token_word || SUSPICIOUS_NAME_PARTS.iter().any(|part| name.contains(part));
    let is_suspicious = CREDENTIAL_FILE_NAMES.contains(&name.as_str())
        || name.starts_with(".env")
        || name.starts_with("id_") && extension.is_empty()
        || matches!(extension, "env" | "pem" | "key" | "token")
        || has_suspicious_part && DATA_EXTENSIONS.contains(&extension)
        || path.parent().is_some_and(is_credential_directory);
    is_suspicious && !TEMPLATE_NAME_PARTS.iter().any(|part| name.contains(part))
}

fn has_secret(text: &str) -> bool {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"_-".contains(c));
    let is_token = |word: &str| {
        let has_prefix = TOKEN_PREFIXES.iter().any(|prefix| word.starts_with(prefix));
        has_prefix && word.len() >= TOKEN_LEN_MIN && word.contains(|c: char| c.is_ascii_uppercase())
    };
    text.contains("PRIVATE KEY-----")
        || words.any(is_token)
        // Split lines at commas too, since one line of JSON may have several fields.
        || lines
            .flat_map(|line| line.split(','))
            .any(|part| has_password(part) || assigns_secret(part))
}

/// Whether a text has a URL with a password, or is a `.netrc` entry with one.
fn has_password(text: &str) -> bool {
    let authority = text.split_once("://").and_then(|(_, rest)| rest.split('/').next());
    let user_and_password = authority.and_then(|authority| {
        let (user_info, _host) = authority.rsplit_once('@')?;
        user_info.split_once(':')
    });
    let mut words_after_password =
        text.split_whitespace().skip_while(|word| *word != "password").skip(1);
    let is_netrc = ["machine ", "password "].iter().any(|word| text.trim_start().starts_with(word));
    user_and_password.is_some_and(|(_, password)| could_be_secret_value(password))
        || is_netrc
            && words_after_password
                .next()
                .is_some_and(|word| word != "=" && could_be_secret_value(word))
}

/// Whether a text is `NAME=value` or `"name": "value"`, with a name that is typical of secrets.
fn assigns_secret(text: &str) -> bool {
    let Some((name, value)) = text.split_once(['=', ':']) else { return false };
    let is_delimiter = |c: char| c.is_whitespace() || "\"'{}".contains(c);
    let name = name.trim_matches(is_delimiter).trim_start_matches("export ").replace('-', "_");
    let value = value.trim_matches(is_delimiter);
    // These names are also common in ordinary data, where their values are short.
    let is_long_generic_key =
        ["key", "auth"].contains(&name.as_str()) && value.len() >= TOKEN_LEN_MIN;
    (is_confidential(&name) || name == "KEY" || is_long_generic_key) && could_be_secret_value(value)
}

/// Whether a value could be a real secret. Empty values, booleans, placeholders and references to
/// variables cannot.
fn could_be_secret_value(value: &str) -> bool {
    let lower = value.to_lowercase();
    let is_placeholder = ["your", "xxx", "...", "changeme"].iter().any(|part| lower.contains(part));
    let is_trivial = ["", "null", "none", "true", "false"].contains(&lower.as_str());
    !is_trivial && !is_placeholder && !value.starts_with(['$', '<', '[', '#'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_recognized_by_name_and_content() {
        let token = format!("hf_{}", "aB".repeat(17));
        let kaggle = format!(r#"{{"username":"a","key":"{}"}}"#, "0f".repeat(16));
        for (path, text, is_credential) in [
            (".env", "LR=3\nexport WANDB_API_KEY=0123abc", true),
            ("conf/.env.local", "DATABASE_URL=postgres://ann:pw@db/jobs", true),
            ("keys.env", "KEY=1", true),
            ("id_ed25519", "-----BEGIN OPENSSH PRIVATE KEY-----", true),
            (".netrc", "machine api.example\n  login a\n  password b", true),
            (".aws/credentials", "aws_secret_access_key = abc", true),
            ("kaggle.json", &kaggle, true),
            ("hf_token.txt", &token, true),
            ("secrets.yaml", "openai:\n  api_key: abc", true),
            (".env", "LR=3\nHF_TOKEN=\nAPI_KEY=<your key>\nMAX_TOKENS=5\n# A_TOKEN=b", false),
            (".env", "HF_TOKEN=${HF_TOKEN}\nURL=http://host:80/a@b", false),
            (".env.example", "HF_TOKEN=abc", false),
            ("ca.pem", "-----BEGIN CERTIFICATE-----", false),
            ("special_tokens_map.json", r#"{"pad_token": "pad"}"#, false),
            ("keypoints.json", r#"{"key": "nose"}"#, false),
            ("secrets.py", "password = input()", false),
        ] {
            assert_eq!(
                is_candidate(Path::new(path)) && has_secret(text),
                is_credential,
                "{path}: {text}"
            );
        }
    }
}
