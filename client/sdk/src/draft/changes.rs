//! Changes fields of a job that was already submitted, for its retry.

use super::flags::{apply_flags, split_name_and_value};
use super::{JobFields, invalid_job_error, timeouts};
use crate::error::Error;
use yard_common::spec::{Draft, JobSpec};

/// Applies `fields` and then `set` to a canonical spec, as a submission applies them to a job file.
///
/// # Errors
/// If the changed job is invalid, or a field has changed that only a new submission can set.
pub(crate) fn change_fields(
    spec_json: String,
    fields: &JobFields,
    set: &[String],
) -> Result<String, Error> {
    if *fields == JobFields::default() && set.is_empty() {
        return Ok(spec_json);
    }
    let validate = |draft: &Draft| {
        let result = draft.validate();
        result.map_err(|problems| invalid_job_error(&problems, None, None))
    };
    let mut draft = Draft::read_canonical(spec_json.as_bytes(), None);
    apply_flags(&mut draft, fields)?;
    for setting in set {
        let (path, value) = split_name_and_value(setting, "--set")?;
        draft.set(path, value, "--set");
    }
    let spec = validate(&draft)?;
    if let Ok(original) = JobSpec::from_json(&spec_json) {
        check_changes(&original, &spec)?;
    }
    let json =
        if draft.has_explicit_isolation() { spec.to_json_with_isolation() } else { spec.to_json() };
    Ok(timeouts::with_explicit_timeouts(json, &spec, &draft))
}

fn check_changes(original: &JobSpec, changed: &JobSpec) -> Result<(), Error> {
    let submit_again = "submit the job again";
    for (field, has_changed, fix) in [
        ("code", original.code != changed.code, "upload other code with --code DIR"),
        ("inherit_env", original.inherit_env != changed.inherit_env, "set env.NAME instead"),
        ("workspace", original.workspace != changed.workspace, submit_again),
        ("sweep", original.sweep != changed.sweep, submit_again),
    ] {
        if has_changed {
            return Err(Error::invalid(format!("a retry cannot change {field}"), fix));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(yaml: &str, set: &[&str]) -> Result<String, Error> {
        let set: Vec<String> = set.iter().map(ToString::to_string).collect();
        let spec = JobSpec::from_yaml(yaml).unwrap().to_json_with_isolation();
        change_fields(spec, &JobFields::default(), &set)
    }

    #[test]
    fn only_the_named_fields_change() {
        let job = |memory| {
            format!(
                "command: x\nenv: {{A: '1'}}\nsweep: {{z: [1, 2.50], a: ['1e3']}}\n\
                 resources: {{cpus: 2, memory: {memory}}}"
            )
        };
        let expected = JobSpec::from_yaml(&job("2GiB")).unwrap().to_json_with_isolation();
        assert_eq!(change(&job("1GiB"), &["resources.memory=2GiB"]), Ok(expected));
    }

    #[test]
    fn a_change_that_a_retry_cannot_apply_is_refused() {
        for (setting, field) in [
            ("resources.memory=much", "resources.memory"),
            ("time_limt=1h", "time_limit"),
            ("code=/other", "code"),
            ("inherit_env=all", "inherit_env"),
            ("workspace=other", "workspace"),
            ("sweep.a=[2]", "sweep"),
        ] {
            let error = change("command: x\ncode: .\nsweep: {a: [1]}", &[setting]).unwrap_err();
            assert!(error.message.contains(field), "{error}");
        }
    }
}
