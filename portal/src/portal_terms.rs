//! Rewords messages of the coordinators and the SDK that name a CLI flag or a gRPC field, which
//! users of the pages and the REST API do not have.
//!
//! These messages have no typed form, so whole phrases are replaced. Only the display depends on
//! this: a phrase that another version words differently is shown unchanged. Single flags are not
//! replaced, because they also occur in users' commands and in `yard` commands to copy.

/// Each phrase with its replacement.
const PHRASES: &[[&str; 2]] = &[
    ["\n  fix: ", "; "],
    ["set workdir, or send submit_dir", "to keep files, declare `outputs` or set `workdir`"],
    ["time_limit (--time-limit)", "time_limit"],
    ["set one with --time-limit", "set `time_limit`"],
    ["page.after_key: use the next_key of", "invalid `after`: use the `next` value of"],
    ["pass --workspace with one of", "set `workspace` to one of"],
    ["`yard schema` lists all fields", "the job file schema lists all fields"],
    ["yard ls --all lists the jobs", "the job list shows all jobs"],
    ["upload the directory with --code ., or set --workdir to", "set `workdir` to"],
    ["or submit with --workdir .", "or set `workdir`"],
    [
        "up to 20,000 rows can be uploaded as files with --rows-per-task N; for more, put them",
        "put the rows",
    ],
    ["; --code DIR uploads current files", ""],
    ["omit --failed to run the whole job again:", "run the whole job again, as with"],
    ["--failed retries only its failed trials", "`failed` selects only its failed trials"],
    ["`yard user show` shows your user and roles", "ask an admin for the required role"],
    [
        "is the coordinator running? Diagnose with `yard doctor`, or start a local cluster with \
         `yard dev`; if the address changed, give it once: `yard --address HOST:PORT cluster \
         status`",
        "try again, or ask an operator to run `yard doctor`",
    ],
];

pub(crate) fn reword(text: &str) -> String {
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
    use yard_proto::convert::ConvertError;

    #[test]
    fn fields_replace_flags_but_commands_stay_unchanged() {
        assert!(reword(&ConvertError::BadKey.to_string()).contains("the `next` value"));
        assert_eq!(reword("--boot-timeout: too long"), "boot_timeout: too long");
        let command = "run yard secret set hub --workspace vision";
        assert_eq!(reword(command), command);
    }
}
