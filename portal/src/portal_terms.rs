//! Rewords those messages of the coordinators and the SDK that name a CLI flag or a gRPC field,
//! since neither exists in the portal's pages or its REST API.
//!
//! No error code identifies these messages, so whole phrases are replaced. Only the display depends
//! on this: a phrase that another version words differently is shown unchanged. A flag on its own
//! is replaced only at the start of a message, as in `--boot-timeout: ...`. Elsewhere it may belong
//! to a user's command, or to a `yard` command to copy.

use yard_present::cli_phrases;
use yard_proto::convert::ConvertError;

/// Each phrase with its replacement.
const PHRASES: &[[&str; 2]] = &[
    [cli_phrases::FIX_SEPARATOR, "; "],
    [cli_phrases::CHECK_COORDINATOR, "try again, or ask an operator to run `yard doctor`"],
    [cli_phrases::SHOW_ROLES, "ask an admin for the required role"],
    [cli_phrases::CHOOSE_WORKSPACE, "set `workspace` to one of your workspaces"],
    [cli_phrases::LIST_JOBS, "the job list shows all jobs"],
    [cli_phrases::SET_WORKDIR, "to keep files, declare `outputs` or set `workdir`"],
    [cli_phrases::SET_VM_WORKDIR, "set `workdir` to a path that the VMs have"],
    [
        cli_phrases::MOVE_CHECKPOINTS,
        "save to $YARD_CHECKPOINT_DIR or to that absolute path, or set `workdir`",
    ],
    [cli_phrases::UPLOAD_CURRENT_CODE, ""],
    [cli_phrases::RETRY_WHOLE_JOB, "run the whole job again, as with"],
    [cli_phrases::RETRY_FAILED_TRIALS, "`failed` selects only its failed trials"],
    // The job file parser cannot use `cli_phrases`. A test below compares these with its messages.
    ["`yard schema` lists all fields", "the job file schema lists all fields"],
    [
        "up to 20,000 rows can be uploaded as files with --rows-per-task N; for more, put them",
        "put the rows",
    ],
    // These phrases are from rejections of the state machine, which cannot use `cli_phrases`
    // either. `tests/test_editor.py` compares them with such a rejection.
    ["time_limit (--time-limit)", "time_limit"],
    ["set one with --time-limit", "set `time_limit`"],
];

pub(crate) fn reword(text: &str) -> String {
    if text == ConvertError::BadKey.to_string() {
        return "invalid `after`: use the `next` value of the previous page".into();
    }
    // Coordinators name some invalid fields by their flag.
    let text = match text.strip_prefix("--").and_then(|rest| rest.split_once(':')) {
        Some((flag, problem)) if !flag.contains(' ') => {
            format!("{}:{problem}", flag.replace('-', "_"))
        }
        _ => text.to_string(),
    };
    PHRASES.iter().fold(text, |text, [phrase, replacement]| text.replace(phrase, replacement))
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_client::ClientError;
    use yard_common::limits::ARRAY_EACH_ROWS_MAX;
    use yard_common::spec::JobSpec;

    #[test]
    fn fields_replace_flags_but_commands_stay_unchanged() {
        assert!(reword(&ConvertError::BadKey.to_string()).contains("the `next` value"));
        assert_eq!(reword("--boot-timeout: too long"), "boot_timeout: too long");
        let command = "run yard secret set hub --workspace vision";
        assert_eq!(reword(command), command);
    }

    #[test]
    fn an_sdk_error_becomes_one_line_with_the_fix_of_the_portal() {
        assert_eq!(
            reword(&yard_sdk::Error::from(ClientError::NoAddress).to_string()),
            "no coordinator address is configured; try again, or ask an operator to run `yard \
             doctor`"
        );
    }

    #[test]
    fn the_fixes_of_the_job_file_parser_are_reworded() {
        let fix_for = |fields: &str| {
            let problems = JobSpec::from_yaml(&format!("command: a\n{fields}")).unwrap_err();
            reword(&problems.list()[0].fix)
        };
        assert_eq!(fix_for("zzzzzzzz: 1"), "remove it; the job file schema lists all fields");
        let rows = vec!["1"; ARRAY_EACH_ROWS_MAX + 1].join(",");
        let fix = fix_for(&format!("array: {{each: [{rows}]}}"));
        assert!(fix.starts_with("put the rows into a file"), "{fix}");
    }
}
