//! Changes to the time limit, the priority and the concurrency limit of an unfinished job.

use crate::error::Error;
use yard_common::spec::time::DurationMs;
use yard_present::text;
use yard_proto::v1;

/// Parses a time limit, which is absolute (`2d`), relative to `current_limit_ms` (`+12h`, `-1h`),
/// or `none`. Returns the new limit in milliseconds; 0 means no limit.
///
/// # Errors
/// If the limit is not valid. The message of a syntax error starts with `field`, which is the name
/// of the flag or form field that `argument` came from.
pub fn resolve_time_limit_ms(
    field: &str,
    argument: &str,
    current_limit_ms: Option<u64>,
) -> Result<u64, Error> {
    if argument == "none" {
        return Ok(0);
    }
    let sign = argument.chars().next().filter(|sign| matches!(sign, '+' | '-'));
    let parse_duration = |argument: &str| {
        argument.parse::<DurationMs>().map_err(|error| {
            Error::invalid(format!("{field} {argument:?}: {error}"), /* fix */ "")
        })
    };
    let Some(sign) = sign else { return Ok(parse_duration(argument)?.ms()) };
    let change_ms = parse_duration(&argument[1..])?.ms();
    let hint = "give an absolute limit, such as 2d";
    let current_limit_ms = current_limit_ms
        .ok_or_else(|| Error::invalid("the job has no time limit to change", hint))?;
    let limit_ms = if sign == '+' {
        current_limit_ms.checked_add(change_ms)
    } else {
        current_limit_ms.checked_sub(change_ms)
    };
    let limit_ms = limit_ms.filter(|ms| *ms > 0 && DurationMs::new(*ms).is_some());
    let message =
        format!("{} {argument} is not a valid time limit", text::duration(current_limit_ms));
    limit_ms.ok_or_else(|| Error::invalid(message, hint))
}

/// Returns a line `field: old -> new` for each changed setting, or a message that none changed.
#[must_use]
pub fn describe_changes(old_job: &v1::Job, new_job: &v1::Job) -> String {
    let format_time_limit = |ms: Option<u64>| ms.map_or("none".into(), text::duration);
    let format_running_max =
        |max: Option<u32>| max.map_or("no limit".into(), |max| max.to_string());
    let fields = [
        ("checkpoint", old_job.has_checkpoints.to_string(), new_job.has_checkpoints.to_string()),
        ("priority", old_job.priority.to_string(), new_job.priority.to_string()),
        (
            "time limit",
            format_time_limit(old_job.time_limit_ms),
            format_time_limit(new_job.time_limit_ms),
        ),
        (
            "tasks at a time",
            format_running_max(old_job.running_max),
            format_running_max(new_job.running_max),
        ),
    ];
    let changed_fields = fields.iter().filter(|(_, old, new)| old != new);
    let lines: String =
        changed_fields.map(|(field, old, new)| format!("{field}: {old} -> {new}\n")).collect();
    if lines.is_empty() {
        "nothing changed: the job already has these settings\n".into()
    } else {
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    #[test]
    fn time_limits_are_absolute_or_relative() {
        let hour_ms = 3_600_000;
        let resolve = |argument, limit_ms| resolve_time_limit_ms("limit", argument, limit_ms);
        assert_eq!(resolve("2h", None), Ok(2 * hour_ms));
        assert_eq!(resolve("+12h", Some(hour_ms)), Ok(13 * hour_ms));
        assert_eq!(resolve("-30m", Some(hour_ms)), Ok(hour_ms / 2));
        assert_eq!(resolve("none", Some(hour_ms)), Ok(0));
        for (argument, current_limit_ms) in [
            ("+1h", None),
            ("-1h", Some(hour_ms)),
            ("-2h", Some(hour_ms)),
            ("soon", None),
            ("+", None),
        ] {
            assert_eq!(
                resolve(argument, current_limit_ms).unwrap_err().kind,
                ErrorKind::Invalid,
                "{argument}"
            );
        }
        assert!(resolve("+400d", Some(hour_ms)).is_err(), "exceeds the longest duration");
    }

    #[test]
    fn only_changed_settings_are_listed() {
        let old_job = v1::Job { priority: 0, time_limit_ms: None, ..v1::Job::default() };
        let new_job = v1::Job { priority: 5, time_limit_ms: Some(3_600_000), ..old_job.clone() };
        assert_eq!(
            describe_changes(&old_job, &new_job),
            "priority: 0 -> 5\ntime limit: none -> 1h\n"
        );
        assert!(describe_changes(&new_job, &new_job).starts_with("nothing changed"));
    }
}
