//! Diagnoses an installer's failure from its output: finds a one-line reason, and decides whether
//! the job or the node is at fault.

use super::request::RequestedPackages;
use super::{FailureCause, PackageFailure};

/// The length limit of a message that quotes an installer, in characters.
const MESSAGE_CHARS_MAX: usize = 400;
/// How many lines of an error from uv are quoted: the failed step, and its first causes.
const UV_ERROR_LINES_MAX: usize = 4;

/// Phrases that indicate that an index or a server did not respond, so that a retry may succeed.
const NETWORK_ERROR_PHRASES: [&str; 16] = [
    "condahttperror: http 000",
    "could not resolve host",
    "couldn't resolve host",
    "could not connect to server",
    "network timeout",
    "response body",
    "too many requests",
    "connection refused",
    "connection reset",
    "error sending request",
    "request failed after",
    "operation timed out",
    "name resolution",
    "name or service not known",
    "dns error",
    "server error",
];

/// Phrases that indicate a full disk or an exceeded quota.
const DISK_FULL_PHRASES: [&str; 2] = ["no space left on device", "disk quota exceeded"];

/// Parts of uv's errors that have a known cause, each with its fix.
const KNOWN_FIXES: [(&str, &str); 3] = [
    ("pkg-resources==0.0.0", "delete that line: Debian's pip freeze adds it by mistake"),
    ("lockfile at `uv.lock` needs to be updated", "run `uv lock`"),
    (
        "Distribution not found at: file:",
        "check that `yard submit --dry-run` uploads it. For a package of a conda environment, \
         write NAME==VERSION, as `pip list --format=freeze` does",
    ),
];
/// Build plugins that take a project's version from git. Each pair has a phrase of the plugin's
/// error, in lower case, and the variable that supplies the version instead.
const GIT_VERSION_PLUGINS: [(&str, &str); 6] = [
    ("unable to detect version", "SETUPTOOLS_SCM_PRETEND_VERSION"),
    ("cannot find the version from scm", "PDM_BUILD_SCM_VERSION"),
    ("versioning for this project requires", "PBR_VERSION"),
    ("uv_dynamic_versioning", "UV_DYNAMIC_VERSIONING_BYPASS"),
    ("uv-dynamic-versioning", "UV_DYNAMIC_VERSIONING_BYPASS"),
    ("poetry_dynamic_versioning", "POETRY_DYNAMIC_VERSIONING_BYPASS"),
];

/// Diagnoses a failure from the tail of an installer's output.
pub(super) fn diagnose(packages: &RequestedPackages, output: &str) -> PackageFailure {
    let lines: Vec<&str> = output.lines().map(str::trim_end).collect();
    let is_disk_full =
        |line: &&&str| DISK_FULL_PHRASES.iter().any(|phrase| line.to_lowercase().contains(phrase));
    if let Some(line) = lines.iter().rev().find(is_disk_full) {
        return PackageFailure::node_error(sanitize_for_display(&format!(
            "not enough disk space for packages: {}",
            strip_decoration(line)
        )));
    }
    let is_network_error = |line: &&&str| {
        let line = line.to_lowercase();
        NETWORK_ERROR_PHRASES.iter().any(|phrase| line.contains(phrase))
    };
    if let Some(line) = lines.iter().rev().find(is_network_error) {
        let url_in = |line: &&str| Some(line.split_once("Failed to fetch: ")?.1.trim().to_string());
        let index_url = lines.iter().rev().find_map(url_in);
        let location = index_url.map_or(String::new(), |url| format!(" at {url}"));
        let message =
            format!("the package index{location} is unavailable: {}", strip_decoration(line));
        return PackageFailure {
            message: sanitize_for_display(&message),
            cause: FailureCause::IndexUnreachable,
        };
    }
    let code_url = format!("{}/", super::local::file_url(&packages.code_directory));
    let reason = sanitize_for_display(&extract_reason(&lines).replace(&code_url, "file:"));
    let fix =
        suggest_fix(packages, &reason, &lines).map_or(String::new(), |fix| format!("; {fix}"));
    PackageFailure::job_error(format!("{}: {reason}{fix}", packages.package_file))
}

/// Whether an environment variable supplies the version that a project would otherwise take from
/// git.
pub(super) fn is_version_variable(name: &str) -> bool {
    // Match by prefix, since some variables also have per-project forms. The last prefix is that of
    // the plugin `vcs-versioning`, for which no error phrase is listed.
    let mut prefixes =
        GIT_VERSION_PLUGINS.iter().map(|(_, name)| *name).chain(["VCS_VERSIONING_PRETEND"]);
    prefixes.any(|prefix| name.starts_with(prefix))
}

/// The first of `extras` that, as uv has warned, the job's own project does not have.
pub(super) fn unknown_extra<'a>(output: &str, extras: &'a [String]) -> Option<&'a String> {
    extras.iter().find(|extra| {
        let name = extra.to_lowercase().replace(['_', '.'], "-");
        output.contains(&format!("does not have an extra named `{name}`"))
    })
}

/// Suggests a fix for a failure with this reason. `lines` is the installer's output.
fn suggest_fix(packages: &RequestedPackages, reason: &str, lines: &[&str]) -> Option<String> {
    if let Some(build_log) = failed_build_output(lines) {
        let build_log = build_log.join("\n").to_lowercase();
        let mentions_git =
            ["git", "version control", "scm"].iter().any(|word| build_log.contains(word));
        let plugin = GIT_VERSION_PLUGINS
            .iter()
            .find(|(phrase, _)| mentions_git && build_log.contains(phrase));
        if let Some((_, variable)) = plugin {
            return Some(format!(
                "the package takes its version from git, but .git is not uploaded: add --env \
                 {variable}=$(git describe --tags --abbrev=0)"
            ));
        }
        if build_log.contains("not a git repository") {
            return Some("the build runs git, but .git is not uploaded".into());
        }
        return reason.contains("No module named").then(|| {
            "if the build imports another package, list that one in python.preinstall".into()
        });
    }
    if !packages.specifies_index
        && ["+cu", "+cpu", "+rocm"].iter().any(|local_version| reason.contains(local_version))
    {
        let fix = "versions with a + suffix are on a separate index: add it with --extra-index-url";
        return Some(fix.into());
    }
    KNOWN_FIXES.iter().find(|(phrase, _)| reason.contains(phrase)).map(|(_, fix)| (*fix).into())
}

/// Redacts the credentials in all URLs of a text, since other users may be able to read the text.
pub(super) fn redact_credentials(text: &str) -> String {
    let mut redacted = String::new();
    let mut rest = text;
    while let Some((before_separator, after_separator)) = rest.split_once("://") {
        redacted += before_separator;
        redacted += "://";
        let ends_authority = |character: char| {
            character.is_whitespace() || matches!(character, '/' | '"' | '\'' | '`')
        };
        let authority = &after_separator
            [..after_separator.find(ends_authority).unwrap_or(after_separator.len())];
        let credentials_len = authority.rfind('@').unwrap_or(0);
        redacted += if credentials_len > 0 { "****" } else { "" };
        rest = &after_separator[credentials_len..];
    }
    redacted + rest
}

/// Extracts the reason for a failure from the installer's output, as one line.
fn extract_reason(lines: &[&str]) -> String {
    if let Some(build_error) = failed_build_output(lines).and_then(build_error_line) {
        let name = failed_package(lines).unwrap_or("a package");
        return format!("{name} cannot be built: {}", strip_decoration(build_error));
    }
    // conda's explanation follows one of these headings, and ends where its general advice starts.
    let headings = ["Could not solve for", "PackagesNotFoundError"];
    if let Some(start) =
        lines.iter().position(|line| headings.iter().any(|heading| line.contains(heading)))
    {
        let terminators = ["Current channels", "critical "];
        let parts = lines[start..]
            .iter()
            .take_while(|line| !terminators.iter().any(|terminator| line.starts_with(terminator)));
        let words = parts.flat_map(|line| strip_decoration(line).split_whitespace());
        return words.collect::<Vec<_>>().join(" ");
    }
    // uv reports only git's exit code, so quote git's own message.
    if let Some(line) = lines.iter().rev().find(|line| line.trim_start().starts_with("fatal: ")) {
        return format!("git: {}", line.trim());
    }
    if let Some(error) = lines.iter().rev().find_map(|line| line.strip_prefix("critical libmamba "))
    {
        return error.into();
    }
    // uv prints the failed step, and then its causes.
    let starts_error =
        |line: &&str| line.starts_with("error: ") || line.trim_start().starts_with('×');
    let Some(start) = lines.iter().rposition(starts_error) else {
        let last_line = lines.iter().rev().map(|line| line.trim()).find(|line| !line.is_empty());
        return last_line.map_or("the installer failed without any output".into(), |last_line| {
            format!("the installer failed, and its last line was: {last_line}")
        });
    };
    // A `help:` line after the causes only explains why the package was needed.
    let is_cause = |line: &&str| !line.is_empty() && !line.starts_with("help: ");
    let parts = lines[start..]
        .iter()
        .map(|line| strip_decoration(line).trim_end_matches(':'))
        .filter(is_cause);
    parts.take(UV_ERROR_LINES_MAX).collect::<Vec<_>>().join(": ")
}

/// The output of a build that failed, which uv prints below `[stderr]` or `[stdout]`.
fn failed_build_output<'a, 'b>(lines: &'b [&'a str]) -> Option<&'b [&'a str]> {
    let ends_with = |suffix: &'static str| move |line: &&str| line.trim().ends_with(suffix);
    // uv also uses these headings for the output of a failed git command, which is not a build.
    let is_git_failure = lines.iter().any(|line| line.contains("Git operation failed"));
    let is_heading = |line: &&str| ends_with("[stderr]")(line) || ends_with("[stdout]")(line);
    let heading_index = lines.iter().position(is_heading).filter(|_| !is_git_failure)?;
    let rest = &lines[heading_index + 1..];
    let is_advice =
        |line: &&str| ["hint:", "help:"].iter().any(|prefix| line.trim().starts_with(prefix));
    Some(&rest[..rest.iter().position(is_advice).unwrap_or(rest.len())])
}

/// The line of a build's output that names the error: the first compiler error, else the last
/// exception or error, else the last line. The last line is only a fallback, since advice often
/// follows an exception.
fn build_error_line<'a>(lines: &[&'a str]) -> Option<&'a str> {
    let is_compiler_error =
        |line: &&str| line.contains(": fatal error: ") || line.contains(": error: ");
    let is_error = |line: &&str| {
        let first_word = line.split_whitespace().next().unwrap_or_default();
        first_word == "error:"
            || first_word.ends_with("Error:")
            || first_word.ends_with("Exception:")
    };
    let all_lines = || lines.iter().copied();
    let last_line = || all_lines().rfind(|line| !strip_decoration(line).is_empty());
    all_lines().find(is_compiler_error).or_else(|| all_lines().rfind(is_error)).or_else(last_line)
}

/// The package whose build has failed.
fn failed_package<'a>(lines: &[&'a str]) -> Option<&'a str> {
    let prefixes = ["Failed to build `", "Failed to download and build `"];
    lines.iter().rev().find_map(|line| {
        let rest =
            prefixes.iter().find_map(|prefix| strip_decoration(line).strip_prefix(prefix))?;
        let name = rest.split([' ', '`']).next()?;
        // Omit the job's directory, which means nothing to the user.
        name.strip_prefix("file://").map_or(Some(name), |path| path.rsplit('/').next())
    })
}

/// Strips tree-drawing characters and prefixes such as `error: ` from a line.
fn strip_decoration(line: &str) -> &str {
    let line = line.trim_start_matches([' ', '×', '│', '╰', '─', '▶', '>', '├']).trim();
    let prefixes = ["error: ", "cause: ", "Caused by: "];
    prefixes.iter().fold(line, |line, prefix| line.strip_prefix(prefix).unwrap_or(line))
}

/// Prepares a text for display: redacts credentials, drops control characters and truncates it.
fn sanitize_for_display(text: &str) -> String {
    let text = redact_credentials(text);
    let mut displayed: String =
        text.chars().filter(|character| !character.is_control()).take(MESSAGE_CHARS_MAX).collect();
    if text.chars().count() > MESSAGE_CHARS_MAX {
        displayed.push_str("...");
    }
    displayed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn diagnose_file(file: &str, output: &str) -> PackageFailure {
        super::diagnose(
            &RequestedPackages { package_file: file.into(), ..RequestedPackages::default() },
            output,
        )
    }

    #[test]
    fn the_cause_is_reported_in_one_line() {
        for (output, expected) in [
            (
                "Using Python 3.11.2 environment at: e2\nerror: No solution found when resolving \
                 dependencies\n  cause: Because torhc was not found in the package registry and \
                 you require torhc==2.1, we can conclude that your requirements are \
                 unsatisfiable.\n",
                "r.txt: No solution found when resolving dependencies: Because torhc was not found",
            ),
            (
                "  × No solution found when resolving dependencies:\n  ╰─▶ Because a is not \
                 there\n",
                "r.txt: No solution found when resolving dependencies: Because a is not there",
            ),
            (
                "  × Failed to download `nvidia-cufft==11`\n  ├─▶ Failed to read metadata: \
                 `http://own/a.whl`\n  ╰─▶ Failed to read from zip file\n  help: \
                 `nvidia-cufft` (v11) was included because `torch` (v2) depends on \
                 `nvidia-cufft`\n",
                "r.txt: Failed to download `nvidia-cufft==11`: Failed to read metadata: \
                 `http://own/a.whl`: Failed to read from zip file",
            ),
            (
                "error: The build backend returned an error\n  cause: Call to `x` failed\n\n\
                 \x20 [stderr]\n         ModuleNotFoundError: No module named 'numpy'\n",
                "r.txt: a package cannot be built: ModuleNotFoundError: No module named 'numpy'",
            ),
            ("error: no torch==2+cu118", "r.txt: no torch==2+cu118; versions with a + suffix"),
            ("", "r.txt: the installer failed without any output"),
        ] {
            let failure = diagnose_file("r.txt", output);
            assert!(failure.is_job_error() && failure.message.starts_with(expected), "{failure:?}");
        }
    }

    #[test]
    fn the_error_line_is_quoted_instead_of_the_surrounding_advice() {
        let scm_error = "   LookupError: setuptools-scm was unable to detect version for /c.\n\n   \
                   Alternatively, set the version in the environment\n";
        let missing_git_message = "cannot be built: LookupError: setuptools-scm was unable to \
            detect version for /c.; the package takes its version from git, but .git is not \
            uploaded: add --env SETUPTOOLS_SCM_PRETEND_VERSION=";
        for (output, expected) in [
            (
                &*format!(
                    "error: Failed to build `a @ file:///c`\n\n [stderr]\n{scm_error}hint: a"
                ),
                missing_git_message,
            ),
            (
                "error: Failed to build `a==1`\n\n [stderr]\n a.c:1:10: fatal error: Python.h: No \
                 such file\n error: command 'gcc' failed\n",
                "a==1 cannot be built: a.c:1:10: fatal error: Python.h: No such file",
            ),
            (
                "error    libmamba Could not solve for environment specs\n    └─ torhc =* * does \
                 not exist\ncritical libmamba Could not solve for environment specs",
                "torhc =* * does not exist",
            ),
            ("Using Python 3.11.2\n", "the installer failed, and its last line was: Using Python"),
        ] {
            let failure = diagnose_file("r.txt", output);
            assert!(failure.is_job_error() && failure.message.contains(expected), "{failure:?}");
        }
    }

    #[test]
    fn an_unreachable_index_is_not_the_jobs_fault() {
        for (output, expected) in [
            (
                "CondaHTTPError: Failed to resolve 'index' (Name or service not known)\n",
                "is unavailable: CondaHTTPError: Failed to resolve 'index'",
            ),
            (
                "error: Failed to fetch: http://own/simple/six/\n  cause: tcp connect error\n  \
                 cause: Connection refused (os error 111)\n",
                "at http://own/simple/six/ is unavailable: Connection refused (os error 111)",
            ),
            (
                "error: Failed to fetch: http://own/\n  cause: HTTP status server error (503 \
                 Service Unavailable)\n",
                "at http://own/ is unavailable: HTTP status server error (503",
            ),
        ] {
            let failure = diagnose_file("r.txt", output);
            let expected_prefix = format!("the package index {expected}");
            assert!(
                !failure.is_job_error() && failure.message.starts_with(&expected_prefix),
                "{failure:?}"
            );
        }
    }

    /// The outputs are from uv 0.5 and 0.13.
    #[test]
    fn an_interrupted_download_or_a_full_disk_is_not_the_jobs_fault() {
        for (output, expected) in [
            (
                "  × Failed to download `a @ http://own/a.whl`\n  ├─▶ an upstream reader returned \
                 an error: Failed to download distribution due to network timeout. Try \
                 increasing UV_HTTP_TIMEOUT (current value: 2s).\n  ╰─▶ Failed to download \
                 distribution due to network timeout. Try increasing UV_HTTP_TIMEOUT \
                 (current value: 2s).\n",
                "is unavailable: Failed to download distribution due to network timeout. Try \
                 increasing UV_HTTP_TIMEOUT (current value: 2s).",
            ),
            ("cause: No space left on device", "not enough disk space for packages: No space"),
            (
                "  ├─▶ request or response body error\n  ╰─▶ end of file before message length \
                 reached\n",
                "is unavailable: request or response body error",
            ),
            (
                "error: Failed to fetch: http://own/many/\n  cause: HTTP status client error (429 \
                 Too Many Requests) for url (http://own/many/)\n",
                "is unavailable: HTTP status client error (429 Too Many Requests)",
            ),
        ] {
            let failure = diagnose_file("r.txt", output);
            assert!(!failure.is_job_error() && failure.message.contains(expected), "{failure:?}");
        }
    }

    #[test]
    fn credentials_in_urls_are_redacted() {
        for (text, expected) in [
            (
                "git fetch 'https://ann:t0@host/a.git' b@c",
                "git fetch 'https://****@host/a.git' b@c",
            ),
            ("https://t0@a/x https://b/y@main", "https://****@a/x https://b/y@main"),
            ("six", "six"),
        ] {
            assert_eq!(redact_credentials(text), expected);
        }
        let failure = diagnose_file("r.txt", "error: https://t0@host/a.git is not there\n");
        assert_eq!(failure.message, "r.txt: https://****@host/a.git is not there");
    }
}
