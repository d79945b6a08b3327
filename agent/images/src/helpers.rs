//! Docker credential helpers: programs that return short-lived registry credentials. An operator
//! configures them in `[images.helpers.NAME]`; a job can never name one.
//!
//! The protocol is that of `docker/docker-credential-helpers`: `PROGRAM get` reads the registry
//! from stdin, and writes `{"Username": ..., "Secret": ...}` to stdout.
//!
//! **Invariants:** a helper serves only the workspaces and repositories that its configuration
//! table lists. It receives no text from a job, and none of its output reaches a job or a log,
//! except for its error message, in which everything but plain words is masked.

use crate::limits::{
    HELPER_MESSAGE_WORDS_MAX, HELPER_OUTPUT_BYTES_MAX, HELPER_TIMEOUT_MS, HELPER_WORD_BYTES_MAX,
};
use crate::{ImageFailure, RegistryCredentials};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use std::io;
use std::process::{ExitStatus, Stdio};
use std::str::FromStr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;
use tokio::time::timeout;
use yard_common::format_duration;
use yard_common::image::{DOCKER_HUB, RegistryImage, registry_host};
use yard_runtime::config::Section;

/// The length limit of a helper's `workspaces` and `env` lists.
const LIST_LEN_MAX: usize = 64;
/// The entry of `workspaces` that matches every workspace.
const ALL_WORKSPACES: &str = "*";
/// The environment variables that a helper inherits from the agent.
const INHERITED_VARIABLES: [&str; 10] = [
    "PATH",
    "HOME",
    "HTTPS_PROXY",
    "https_proxy",
    "HTTP_PROXY",
    "http_proxy",
    "NO_PROXY",
    "no_proxy",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];
/// The name under which helpers store the credentials of Docker Hub.
const DOCKER_HUB_SERVER: &str = "https://index.docker.io/v1/";
/// The user name with which a helper returns an identity token instead of a password.
const IDENTITY_TOKEN_USER: &str = "<token>";
/// The user name with which Azure Container Registry accepts an identity token as a password.
const AZURE_TOKEN_USER: &str = "00000000-0000-0000-0000-000000000000";
/// Suffixes of the words that may precede a secret in an error message, as in `password: ...`.
const SECRET_LABELS: [&str; 5] = ["password", "secret", "token", "key", "bearer"];

/// A credential helper, and the pulls that it serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CredentialHelper {
    name: String,
    registry_scope: RegistryScope,
    program: String,
    workspaces: Vec<String>,
    env: Vec<Variable>,
}

/// A registry, or the repositories below a path in it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RegistryScope {
    host: String,
    /// The path prefix of the repositories. If empty, all repositories match.
    path: String,
}

/// An environment variable of a helper.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Variable {
    name: String,
    value: String,
}

/// Selects the helper for an image and a workspace. Without a workspace, only helpers that serve
/// all workspaces qualify. The helper with the longest matching repository path wins. On a tie, a
/// helper that names the workspace wins over one that serves all.
pub(crate) fn select_helper<'a>(
    helpers: &'a [CredentialHelper],
    image: &RegistryImage,
    workspace: Option<&str>,
) -> Option<&'a CredentialHelper> {
    let lists_workspace = |helper: &CredentialHelper| {
        helper.workspaces.iter().any(|listed| Some(&**listed) == workspace)
    };
    let helpers = helpers.iter().filter(|helper| helper.covers(image));
    let eligible =
        helpers.filter(|helper| lists_workspace(helper) || helper.serves_all_workspaces());
    eligible.max_by_key(|helper| (helper.registry_scope.path.len(), lists_workspace(helper)))
}

impl CredentialHelper {
    /// Reads the table `[images.helpers.NAME]`.
    pub(crate) fn read(name: &str, section: &mut Section<'_>) -> Option<CredentialHelper> {
        let scope =
            section.required("registry", "\"registry.example\" or \"registry.example/team\"");
        let program = section.required("program", "a program such as \"docker-credential-gcr\"");
        let workspaces: Vec<String> = section.list("workspaces", LIST_LEN_MAX, "workspace names");
        if workspaces.is_empty() {
            let fix = "list the workspaces whose jobs may use this helper, or write [\"*\"]";
            section.report_invalid("workspaces", "[]", "the helper serves no workspace", fix);
        }
        let env = section.list("env", LIST_LEN_MAX, "\"NAME=VALUE\"");
        Some(CredentialHelper {
            name: name.into(),
            registry_scope: scope?,
            program: program?,
            workspaces,
            env,
        })
    }

    /// Sets an environment variable for the helper, unless its own `env` sets it.
    pub(crate) fn set_default_variable(&mut self, name: &str, value: &str) {
        // Later entries of `env` override earlier ones, so a default goes first.
        self.env.insert(0, Variable { name: name.into(), value: value.into() });
    }

    /// Whether the helper's scope includes the registry and repository of an image.
    pub(crate) fn covers(&self, image: &RegistryImage) -> bool {
        self.registry_scope.covers(image)
    }

    fn serves_all_workspaces(&self) -> bool {
        self.workspaces.iter().any(|workspace| workspace == ALL_WORKSPACES)
    }

    /// The *grantee* name for a pull with this helper's credentials: the name under which the node
    /// records that the registry has granted access to an image.
    #[must_use]
    pub fn grantee_name(&self) -> String {
        format!("helper {}", self.name)
    }

    /// Runs the helper as the agent's user, and returns the credentials that it prints.
    ///
    /// # Errors
    /// If the helper fails, times out or returns no credentials. These count as the node's fault.
    pub async fn fetch_credentials(&self) -> Result<RegistryCredentials, ImageFailure> {
        let host = self.registry_scope.host.as_str();
        let server = if host == DOCKER_HUB { DOCKER_HUB_SERVER } else { host };
        let time_limit = Duration::from_millis(HELPER_TIMEOUT_MS);
        let credentials = match timeout(time_limit, run_helper(self.command(), server)).await {
            Err(_) => Err(format!("timed out after {}", format_duration(HELPER_TIMEOUT_MS))),
            Ok(Err(error)) => Err(format!("cannot be run ({error})")),
            Ok(Ok((status, output))) if !status.success() => {
                Err(match masked_error_message(&output, &self.env) {
                    Some(message) => format!("failed ({status}) with \"{message}\""),
                    None => format!("failed ({status})"),
                })
            }
            Ok(Ok((_, output))) => {
                parse_credentials(&output).ok_or_else(|| "returned no credentials".into())
            }
        };
        credentials.map_err(|reason| {
            ImageFailure::node_error(format!(
                "the credential helper images.helpers.{} {reason}; an operator can test it on the \
                 node with `echo {server} | {} get`",
                self.name, self.program
            ))
        })
    }

    fn command(&self) -> Command {
        let inherited =
            INHERITED_VARIABLES.iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
        let mut command = Command::new(&self.program);
        command.arg("get").current_dir("/").env_clear().envs(inherited);
        command.envs(self.env.iter().map(|variable| (&variable.name, &variable.value)));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        // Start a new process group, so that `RunningHelper` can kill the helper's children too.
        command.process_group(0);
        command
    }
}

/// A running helper. Dropping it kills the helper and its children.
struct RunningHelper {
    child: tokio::process::Child,
}

impl Drop for RunningHelper {
    fn drop(&mut self) {
        // `id` returns `None` once the process is reaped, so the pid cannot have been reused.
        if let Some(pid) = self.child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
            let _ = kill_process_group(pid, Signal::KILL);
        }
    }
}

async fn run_helper(mut command: Command, server: &str) -> io::Result<(ExitStatus, Vec<u8>)> {
    let mut helper = RunningHelper { child: command.spawn()? };
    if let Some(mut stdin) = helper.child.stdin.take() {
        // Ignore errors: a helper for a single registry need not read its input.
        let _ = stdin.write_all(server.as_bytes()).await;
    }
    let mut output = Vec::new();
    if let Some(stdout) = helper.child.stdout.take() {
        stdout.take(HELPER_OUTPUT_BYTES_MAX).read_to_end(&mut output).await?;
    }
    Ok((helper.child.wait().await?, output))
}

fn parse_credentials(output: &[u8]) -> Option<RegistryCredentials> {
    let response: Value = serde_json::from_slice(output).ok()?;
    // Docker decodes the response with Go, which ignores the case of keys.
    let field = |name: &str| {
        let (_, value) =
            response.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?;
        value.as_str().filter(|text| !text.is_empty())
    };
    let user = field("Username")?;
    let password = field("Secret")?;
    let user = if user == IDENTITY_TOKEN_USER { AZURE_TOKEN_USER } else { user };
    Some(RegistryCredentials { user: user.into(), password: password.into() })
}

/// The error message that a failed helper has printed, with everything but plain words masked. A
/// helper may print a token or the value of one of its variables, and these must not reach the
/// job's logs.
fn masked_error_message(output: &[u8], env: &[Variable]) -> Option<String> {
    let text = std::str::from_utf8(output).ok()?;
    let line = text.lines().find(|line| !line.trim().is_empty())?;
    // JSON or a single word may be a credential rather than a message.
    if line.contains('{') || line.split_whitespace().nth(1).is_none() {
        return None;
    }
    let mut words = Vec::new();
    let mut follows_secret_label = false;
    for word in line.split_whitespace().take(HELPER_MESSAGE_WORDS_MAX) {
        let bare_word = word.trim_matches(['(', ')', '.', ',', ':', ';', '\'', '"']);
        let is_status_code =
            bare_word.len() <= 3 && bare_word.bytes().all(|byte| byte.is_ascii_digit());
        let is_plain = bare_word.bytes().all(|byte| byte.is_ascii_alphabetic()) || is_status_code;
        let is_shown = is_plain
            && !follows_secret_label
            && word.len() <= HELPER_WORD_BYTES_MAX
            && env.iter().all(|variable| variable.value != bare_word);
        words.push(if is_shown { word } else { "***" });
        let lowercase_word = bare_word.to_ascii_lowercase();
        // A label also applies across `=`, `is` and punctuation, as in `password is VALUE`.
        follows_secret_label = SECRET_LABELS.iter().any(|suffix| lowercase_word.ends_with(suffix))
            || follows_secret_label && matches!(bare_word, "" | "=" | "is");
    }
    Some(words.join(" "))
}

impl RegistryScope {
    fn covers(&self, image: &RegistryImage) -> bool {
        let rest = image.repository.strip_prefix(&self.path);
        let is_below = rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        image.host == self.host && (self.path.is_empty() || is_below)
    }
}

impl FromStr for RegistryScope {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<RegistryScope, &'static str> {
        let (host, path) = text.split_once('/').unwrap_or((text, ""));
        let is_allowed =
            |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-/".contains(c);
        if host.ends_with(':') || !path.chars().all(is_allowed) {
            return Err("write HOST or HOST/PATH, without a scheme, a tag or a wildcard");
        }
        let host = registry_host(host).map_err(|error| error.message)?;
        Ok(RegistryScope { host, path: path.trim_matches('/').into() })
    }
}

impl FromStr for Variable {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Variable, &'static str> {
        let pair = text.split_once('=').filter(|(name, _)| !name.is_empty());
        let (name, value) = pair.ok_or("write NAME=VALUE")?;
        Ok(Variable { name: name.into(), value: value.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::image::Reference;

    fn read_helpers(text: &str) -> Result<Vec<CredentialHelper>, String> {
        let helpers_max = 8;
        let read_section = |section: &mut Section<'_>| {
            Some(section.named_sections("helpers", helpers_max, CredentialHelper::read))
        };
        let parsed = yard_runtime::config::parse(text, "agent.toml", read_section);
        let parsed = parsed.map_err(|error| format!("{:?}", error.problems()))?;
        Ok(parsed.into_iter().flatten().collect())
    }

    fn helper_table(name: &str, registry: &str, workspaces: &str) -> String {
        format!(
            "[helpers.{name}]\nregistry = '{registry}'\nprogram = 'p'\nworkspaces = {workspaces}\n"
        )
    }

    #[test]
    fn a_helper_serves_only_its_workspaces_and_repositories() {
        let tables = [
            helper_table("vision", "r.example/vision", "['vision']"),
            helper_table("speech", "r.example", "['speech']"),
            helper_table("base", "r.example/base/", "['*']"),
        ];
        let helpers = read_helpers(&tables.concat()).unwrap();
        let selected_helper = |image: &str, workspace| {
            let Ok(Reference::Registry(image)) = image.parse() else { panic!("{image}") };
            select_helper(&helpers, &image, workspace).map(|helper| helper.name.clone())
        };
        assert_eq!(selected_helper("r.example/vision/app:1", Some("vision")).unwrap(), "vision");
        assert_eq!(selected_helper("r.example/vision", Some("vision")).unwrap(), "vision");
        assert_eq!(selected_helper("r.example/vision/app", Some("speech")).unwrap(), "speech");
        assert_eq!(selected_helper("r.example/base/cuda", Some("speech")).unwrap(), "base");
        assert_eq!(selected_helper("r.example/base/cuda", None).unwrap(), "base");
        assert_eq!(selected_helper("r.example/vision/app", Some("default")), None);
        assert_eq!(selected_helper("r.example/vision/app", None), None);
        assert_eq!(selected_helper("r.example/vision-private/app", Some("vision")), None);
        assert_eq!(selected_helper("r.example.org/vision/app", Some("vision")), None);
    }

    #[test]
    fn a_helper_must_name_its_workspaces_and_a_plain_registry() {
        let problems_of = |registry, workspaces| {
            read_helpers(&helper_table("a", registry, workspaces)).unwrap_err()
        };
        assert!(problems_of("r.example", "[]").contains("serves no workspace"));
        for registry in ["https://r.example", "r.example/team/*", "r.example/app:1"] {
            assert!(problems_of(registry, "['*']").contains("HOST/PATH"), "{registry}");
        }
    }

    #[test]
    fn a_helpers_output_is_parsed_as_credentials() {
        let parse_as_pair = |text: &str| {
            parse_credentials(text.as_bytes()).map(|parsed| parsed.user + ":" + &parsed.password)
        };
        let ecr_output = r#"{"ServerURL":"r.example","Username":"AWS","Secret":"p"}"#;
        assert_eq!(parse_as_pair(ecr_output).unwrap(), "AWS:p");
        let azure_output = r#"{"username":"<token>","secret":"t"}"#;
        assert_eq!(parse_as_pair(azure_output).unwrap(), format!("{AZURE_TOKEN_USER}:t"));
        assert_eq!(parse_as_pair("credentials not found in native keychain"), None);
        assert_eq!(parse_as_pair(r#"{"Username":"AWS","Secret":""}"#), None);
    }

    #[test]
    fn the_error_of_a_helper_is_quoted_without_secrets() {
        let env = ["PASS=sesame".parse::<Variable>().unwrap()];
        let mask = |text: &str| masked_error_message(text.as_bytes(), &env).unwrap_or_default();
        let plain_message = "credentials not found in native keychain";
        assert_eq!(mask(&format!("\n{plain_message}\nmore")), plain_message);
        assert_eq!(mask("401: ya29.a0Af and 'sesame' expired"), "401: *** and *** expired");
        assert_eq!(mask("password is hunter, not ann:p@ss"), "password *** *** not ***");
        for possible_secret in [r#"{"Username": "AWS", "Secret": "p"}"#, "hunter", ""] {
            assert_eq!(mask(possible_secret), "");
        }
        assert_eq!(mask(&"a ".repeat(999)).split(' ').count(), HELPER_MESSAGE_WORDS_MAX);
    }
}
