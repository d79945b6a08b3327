//! `yard find-inputs`: runs as the job's user, and checks that the job's inputs exist and are
//! readable.

use super::{
    Input, InputsRequest, Location, RESPONSE_ABSENT, RESPONSE_MISSING_ON_NODE,
    RESPONSE_READ_AT_SOURCE,
};
use nix::unistd::{AccessFlags, access};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::ExitCode;
use yard_agent_base::cache::read_request;
use yard_agent_base::prepare_error::EXIT_JOB_ERROR;
use yard_common::spec::closest_match;

/// How many entries of a directory are compared with a missing name, to suggest a similar one.
const COMPARED_NAMES_MAX: usize = 10_000;
/// How many entries of a directory an error message lists.
const LISTED_NAMES_MAX: usize = 3;

/// Runs `yard find-inputs`.
#[must_use]
pub fn main() -> ExitCode {
    let result = read_request().and_then(|(request, mut response)| {
        check_inputs(&request, &mut |line| response.write_line(line))
    });
    match result {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(job_error)) => {
            eprintln!("{job_error}");
            ExitCode::from(EXIT_JOB_ERROR)
        }
        Err(error) => {
            eprintln!("inputs: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Checks the inputs in order, and passes a response line for each to `respond`. Two cases end the
/// check early:
///
/// - An input has a problem that is the job's fault. The result is `Ok(Some(message))`, and the
///   input gets no response line.
/// - A required input is missing on this node, but may exist on others. The input's response line
///   reports that, and the result is `Ok(None)`.
fn check_inputs(
    request: &InputsRequest,
    respond: &mut dyn FnMut(&str) -> io::Result<()>,
) -> io::Result<Option<String>> {
    for (input_index, input) in request.inputs.iter().enumerate() {
        let id = &input.spec.id;
        let path = Path::new(&input.path);
        let Some(problem) = check_input(path, input, &request.node)? else {
            if let Some(alternative) = input
                .alternative_path
                .as_deref()
                .filter(|alternative| Path::new(alternative).exists())
            {
                let reason =
                    format!("ambiguous path: both {} and {alternative} exist", path.display());
                let fix = "use an absolute path, or mount the volume elsewhere";
                return Ok(Some(format!("inputs.{id}: {}: {reason}; {fix}", input.spec.path)));
            }
            // The input is usable where it is.
            respond(RESPONSE_READ_AT_SOURCE)?;
            continue;
        };
        let message = format!("inputs.{id}: {}", problem.reason);
        match input.location {
            _ if problem.is_always_fatal => return Ok(Some(message)),
            _ if input.spec.is_optional => respond(RESPONSE_ABSENT)?,
            Location::OnNode => {
                respond(&format!("{RESPONSE_MISSING_ON_NODE} {input_index} {message}"))?;
                return Ok(None);
            }
            Location::OnVolume | Location::InStagedFiles | Location::InTempDirectory => {
                return Ok(Some(message));
            }
        }
    }
    Ok(None)
}

/// Why an input is unusable.
struct InputProblem {
    reason: String,
    /// Whether the job must be fixed: it fails even if the input is `optional`, and is not tried on
    /// another node.
    is_always_fatal: bool,
}

/// Checks one input. Returns `None` if it is usable. An I/O error is the fault of the node, or of
/// the server that stores the input.
fn check_input(path: &Path, input: &Input, node: &str) -> io::Result<Option<InputProblem>> {
    let fatal_problem = |reason: String| Ok(Some(InputProblem { reason, is_always_fatal: true }));
    // Users know staged files, such as uploaded code, by their relative path. So messages omit the
    // directory in which the node has staged them.
    let staging_directory = input
        .path
        .strip_suffix(&*input.spec.path)
        .filter(|_| input.location == Location::InStagedFiles);
    let strip_staging_directory = |text: String| {
        staging_directory
            .map_or(text.clone(), |staging_directory| text.replace(staging_directory, ""))
    };
    let shown_path = strip_staging_directory(input.path.clone());
    let access_mode = match path.metadata() {
        Ok(metadata) if metadata.is_dir() => AccessFlags::R_OK | AccessFlags::X_OK,
        Ok(_) => AccessFlags::R_OK,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            let absence_phrase = match input.location {
                Location::OnNode => format!("does not exist on node {node}"),
                Location::OnVolume => "does not exist on its volume".to_string(),
                Location::InStagedFiles => "is not in the job's uploaded code".to_string(),
                Location::InTempDirectory => {
                    let explanation =
                        "each job starts with its own empty /tmp, /var/tmp and /dev/shm";
                    return fatal_problem(format!(
                        "{shown_path} is not visible to the job: {explanation}"
                    ));
                }
            };
            let reason = format!(
                "{shown_path} {absence_phrase}{}",
                strip_staging_directory(missing_path_hint(path))
            );
            return Ok(Some(InputProblem { reason, is_always_fatal: false }));
        }
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            return fatal_problem(format!("{shown_path} is not accessible to the job's user"));
        }
        Err(error) => {
            return Err(io::Error::other(format!(
                "cannot access {shown_path} on node {node}: {error}"
            )));
        }
    };
    match access(path, access_mode) {
        Ok(()) => Ok(None),
        Err(_) => fatal_problem(format!("{shown_path} is not readable by the job's user")),
    }
}

/// A hint for a missing path, based on its nearest existing ancestor. May be empty.
fn missing_path_hint(path: &Path) -> String {
    let mut missing_path = path;
    while let Some(parent) = missing_path.parent() {
        if parent.is_dir() {
            let name = missing_path.file_name().unwrap_or_default().to_string_lossy();
            return directory_hint(parent, &name);
        }
        missing_path = parent;
    }
    String::new()
}

/// Suggests an entry of `parent` that is similar to `name`, or lists the first entries.
fn directory_hint(parent: &Path, name: &str) -> String {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten().take(COMPARED_NAMES_MAX);
    let mut names: Vec<String> =
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort_unstable();
    if let Some(similar_name) = closest_match(name, names.iter().map(String::as_str)) {
        return format!("; did you mean {}?", parent.join(similar_name).display());
    }
    let parent = parent.display();
    match names.as_slice() {
        [] => format!("; {parent} is empty"),
        // Listing the root directory would not help.
        _ if parent.to_string() == "/" => String::new(),
        all_names if all_names.len() <= LISTED_NAMES_MAX => {
            format!("; {parent} contains {}", all_names.join(", "))
        }
        all_names => {
            let omitted_count = all_names.len() - LISTED_NAMES_MAX;
            format!(
                "; {parent} contains {} and {omitted_count} more",
                all_names[..LISTED_NAMES_MAX].join(", ")
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;
    use yard_core::launch::InputSpec;

    fn test_input(path: &Path, location: Location) -> Input {
        let path = path.display().to_string();
        let spec = InputSpec {
            id: "sets".into(),
            path: (&*path).into(),
            should_cache: false,
            is_optional: false,
            producer_job: None,
            data_version: None,
        };
        Input {
            spec,
            path,
            location,
            alternative_path: None,
            source_id: String::new(),
            public_volume_location: None,
        }
    }

    fn optional_input(path: &Path, location: Location) -> Input {
        let mut input = test_input(path, location);
        input.spec.is_optional = true;
        input
    }

    /// Returns the response lines, and the message of an error that is the job's fault.
    fn run_check(inputs: Vec<Input>) -> (Vec<String>, Option<String>) {
        let mut response_lines = Vec::new();
        let request = InputsRequest {
            node: "n1".into(),
            inputs,
            cache_directory: String::new(),
            copy_bytes_max: 0,
            copy_timeout_ms: None,
        };
        let mut respond = |line: &str| {
            response_lines.push(line.to_string());
            Ok(())
        };
        let job_error = check_inputs(&request, &mut respond).unwrap();
        (response_lines, job_error)
    }

    #[test]
    fn a_missing_input_is_reported_with_a_hint() {
        let directory = tempfile::tempdir().unwrap();
        let path_of = |name: &str| directory.path().join(name);
        for name in ["imagenet", "mnist", "a", "b"] {
            fs::create_dir(path_of(name)).unwrap();
        }
        let root = directory.path().display();
        for (path, expected_reason) in [
            (
                "imagnet",
                format!("{root}/imagnet does not exist on node n1; did you mean {root}/imagenet?"),
            ),
            (
                "x/y/z",
                format!(
                    "{root}/x/y/z does not exist on node n1; {root} contains a, b, imagenet and \
                     1 more"
                ),
            ),
            ("a/sets", format!("{root}/a/sets does not exist on node n1; {root}/a is empty")),
        ] {
            let (response_lines, job_error) = run_check(vec![
                test_input(&path_of("mnist"), Location::OnNode),
                test_input(&path_of(path), Location::OnNode),
            ]);
            assert_eq!(
                response_lines,
                [
                    RESPONSE_READ_AT_SOURCE.to_string(),
                    format!("{RESPONSE_MISSING_ON_NODE} 1 inputs.sets: {expected_reason}")
                ]
            );
            assert_eq!(job_error, None, "another node may have the input");
        }
    }

    #[test]
    fn an_inaccessible_input_is_a_job_error_even_if_optional() {
        let input_in_tmp =
            optional_input(Path::new("/tmp/no/such/sets"), Location::InTempDirectory);
        let (_, job_error) = run_check(vec![input_in_tmp]);
        assert!(job_error.unwrap().contains("/tmp/no/such/sets is not visible to the job: "));
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("one");
        fs::write(&file, "").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o000)).unwrap();
        let (response_lines, job_error) = run_check(vec![optional_input(&file, Location::OnNode)]);
        if nix::unistd::geteuid().is_root() {
            // Root can read a file of any mode.
            assert_eq!(
                (response_lines, job_error),
                (vec![RESPONSE_READ_AT_SOURCE.to_string()], None)
            );
        } else {
            assert!(job_error.unwrap().contains("is not readable by the job's user"));
        }
    }

    #[test]
    fn a_missing_input_on_a_volume_or_in_the_code_is_a_job_error() {
        let directory = tempfile::tempdir().unwrap();
        let missing_path = directory.path().join("gone");
        for (location, expected_reason) in [
            (Location::OnVolume, "does not exist on its volume"),
            (Location::InStagedFiles, "is not in the job's uploaded code"),
        ] {
            let (_, job_error) = run_check(vec![test_input(&missing_path, location)]);
            assert!(job_error.unwrap().contains(expected_reason));
            assert_eq!(
                run_check(vec![optional_input(&missing_path, location)]),
                (vec![RESPONSE_ABSENT.into()], None)
            );
        }
        let alternative_path = Some(directory.path().display().to_string());
        let ambiguous_input =
            Input { alternative_path, ..test_input(directory.path(), Location::OnVolume) };
        let (_, job_error) = run_check(vec![ambiguous_input]);
        assert!(job_error.unwrap().contains("ambiguous path: both "));
    }
}
