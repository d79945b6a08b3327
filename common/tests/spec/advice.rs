//! Tests that suggested fixes are valid and have the intended meaning, and that alternative
//! spellings are accepted.

use crate::parse_valid;
use yard_common::spec::{Draft, JobSpec};

/// Each case has the path of a field, an invalid value, and the expected suggestions in order. An
/// actual suggestion may be spelled differently, but must parse to the same job spec as the
/// expected one.
const FIX_CASES: &[(&str, &str, &[&str])] = &[
    ("time_limit", "120", &["2m", "2h"]),
    ("time_limit", "7200", &["2h", "5d"]),
    ("time_limit", "2h30", &["2h30m"]),
    ("time_limit", "1d 2", &["1d2h"]),
    ("time_limit", "10:30", &["10h30m", "10m30s"]),
    ("time_limit", "1,5h", &["90m"]),
    ("time_limit", "30M", &["30m"]),
    ("time_limit", "999d", &["400d"]),
    ("stop.grace", "30", &["30s", "30m"]),
    ("resources.memory", "64", &["64GiB", "64MiB"]),
    ("resources.memory", "1,5TB", &["1.5TB"]),
    ("resources.memory", "64Go", &["64GB"]),
    ("resources.cpus", "4,5", &["4.5"]),
    ("resources.gpus", "4090", &["rtx4090:1"]),
    ("resources.gpus", "a100,h100:2", &["[a100:2, h100:2]"]),
    ("nodes", "010", &["10"]),
    ("nodes", "16..4", &["4..16"]),
    ("array", "1:10", &["1-10"]),
    ("array", "10-1", &["1-10"]),
    ("sweep.seed", "0-9", &["0..9"]),
    ("sweep.seed", "0:9", &["0..9"]),
    ("sweep.seed", "0...9", &["0..9"]),
    ("sweep.seed", "range(10)", &["0..9"]),
    ("sweep.seed", "range(2, 5)", &["2..4"]),
    ("sweep.seed", "1 2 3", &["[1, 2, 3]"]),
    ("sweep.seed", "\"1,2,3\"", &["[1, 2, 3]"]),
    ("sweep.seed", "5", &["[5]", "0..4"]),
    ("shell", "/bin/zsh", &["[/bin/zsh, -c]"]),
    ("not_before", "2027-01-31", &["2027-01-31T08:00:00Z", "2027-01-31T07:00:00Z"]),
    ("not_before", "2027-01-31 08:00", &["2027-01-31T08:00:00Z", "2027-01-31T07:00:00Z"]),
    ("launch", "pytorch", &["torch"]),
    ("priority", "urgent", &["high"]),
    ("name", "My Run", &["my-run"]),
    ("retry.backoff", "5m..10s", &["10s..5m"]),
    ("env.A", "010", &["'010'"]),
    ("env.A", "yes", &["'yes'", "true"]),
    ("env.A", "", &["''"]),
];

/// A job file that sets one field. `path` is the field's name, such as `nodes` or `stop.grace`.
fn job_with_field(path: &str, value: &str) -> String {
    match path.split_once('.') {
        Some((outer, inner)) => format!("command: a\n{outer}:\n  {inner}: {value}\n"),
        None => format!("command: a\n{path}: {value}\n"),
    }
}

/// Extracts the suggested values from a fix, such as `2m` and `2h` from `write 2m or 2h`. Removes
/// any explanation that follows a value.
fn suggested_values(fix: &str) -> Vec<&str> {
    let text = fix.strip_prefix("write ").unwrap_or_else(|| panic!("{fix}"));
    let values = text.split(", or ").flat_map(|part| part.split(" or "));
    let explanation_markers = [" for ", " with ", ", or leave", ": "];
    let strip_explanation = |value| {
        explanation_markers
            .iter()
            .fold(value, |value: &str, marker| value.split(marker).next().unwrap())
    };
    values.map(strip_explanation).collect()
}

#[test]
fn suggested_fixes_are_valid_and_have_the_intended_meaning() {
    for (path, input, expected_values) in FIX_CASES {
        let text = job_with_field(path, input);
        let problems = JobSpec::from_yaml(&text).expect_err(&text);
        assert_eq!(problems.list().len(), 1, "{text}\n{problems}");
        let fix = &problems.list()[0].fix;
        let suggestions = suggested_values(fix);
        assert_eq!(suggestions.len(), expected_values.len(), "{path}: {input}: {fix}");
        for (suggestion, expected_value) in suggestions.iter().zip(*expected_values) {
            let fixed_spec = parse_valid(&job_with_field(path, suggestion));
            let expected_spec = parse_valid(&job_with_field(path, expected_value));
            assert_eq!(fixed_spec, expected_spec, "{path}: {input}: {fix}");
        }
    }
}

#[test]
fn unambiguous_alternative_spellings_are_accepted() {
    for (path, input, equivalent) in [
        ("time_limit", "1 week", "7d"),
        ("time_limit", "1minute", "1m"),
        ("time_limit", "90mins", "90m"),
        ("time_limit", "2 Hrs", "2h"),
        ("time_limit", "2D", "2d"),
        ("time_limit", "1 day, 2 hours and 5 minutes", "1d2h5m"),
        ("time_limit", "1 day, 2:00:00", "1d2h"),
        ("time_limit", "1-12", "1d12h"),
        ("time_limit", "2:00:00", "2h"),
        ("time_limit", "UNLIMITED", "none"),
        ("time_limit", "infinite", "none"),
        ("resources.memory", "64\u{a0}G", "64GiB"),
        ("resources.cpus", "8 cores", "8"),
        ("resources.disk", "unlimited", "none"),
        ("limits.nofile", "unlimited", "max"),
        ("limits.memlock", "infinity", "max"),
        ("retry.preempted", "infinite", "unlimited"),
        ("nodes", "2-4", "2..4"),
        ("nodes", "２", "2"),
        ("priority", "HIGH", "high"),
        ("launch", "Torch", "torch"),
        ("exclusive", "yes", "true"),
        ("hold", "\"yes\"", "true"),
        ("umask", "022", "\"0022\""),
        ("array", "1–10", "1-10"),
        ("array", "0..9", "0-9"),
        ("array", "[1, 2, 5-7]", "1,2,5-7"),
        ("array.indices", "[1, 2]", "1,2"),
        ("sweep.opt", "adam", "[adam]"),
        ("after", "812", "{ ok: [812] }"),
        ("after", "[812, 813]", "{ ok: [812, 813] }"),
        ("after", "afterany:812:813", "{ any: [812, 813] }"),
        ("after.ok", "812", "[812]"),
        ("args", "--epochs 10 --name 'my run'", "[--epochs, \"10\", --name, my run]"),
        ("place.only_nodes", "n1", "[n1]"),
        ("place.only_nodes", "n[1-3]", "[n1, n2, n3]"),
        ("retry", "3", "{ user: 3 }"),
        ("stop", "1m", "{ grace: 1m }"),
        ("checkpoint", "/ckpt", "{ dir: /ckpt }"),
        ("logs", "/logs", "{ dir: /logs }"),
        ("shell", "/bin/bash -lc", "[/bin/bash, -lc]"),
        ("not_before", "in 2 hours", "+2h"),
        ("not_before", "now+2h", "+2h"),
        ("not_before", "2h", "+2h"),
        ("not_before", "2027-01-31 08:00 UTC", "2027-01-31T08:00:00Z"),
        ("not_before", "2027-01-31T08:00:00+0100", "2027-01-31T07:00:00Z"),
        ("not_before", "2027-01-31T08:00:00−05", "2027-01-31T13:00:00Z"),
    ] {
        assert_eq!(
            parse_valid(&job_with_field(path, input)),
            parse_valid(&job_with_field(path, equivalent)),
            "{path}: {input}"
        );
    }
}

#[test]
fn alternative_spellings_are_stored_in_canonical_form() {
    // Agents of the previous version cannot parse short forms or new spellings, so these must not
    // be stored.
    for (path, input, stored_json) in [
        ("resources.memory", "64g", r#""memory":"64GiB""#),
        ("resources.gpus", "A100-80GB:2", r#"{"count":2,"model":["a100"],"memory":"80GB"}"#),
        ("time_limit", "2 Hrs", r#""time_limit":"2h""#),
        ("after", "812", r#""after":{"ok":[812]}"#),
        ("retry", "3", r#""retry":{"user":3}"#),
        ("stop", "1m", r#""stop":{"grace":"1m"}"#),
        ("checkpoint", "/ckpt", r#""checkpoint":{"dir":"/ckpt"}"#),
        ("args", "--lr 3", r#""args":["--lr","3"]"#),
        ("array", "0..9", r#""array":{"indices":"0-9"}"#),
        ("hold", "yes", r#""hold":true"#),
        ("nodes", "2-4", r#""nodes":"2..4""#),
    ] {
        let json = parse_valid(&job_with_field(path, input)).to_json();
        assert!(json.contains(stored_json), "{path}: {input}: {json}");
    }
}

#[test]
fn typographic_quotes_in_names_and_structured_values_are_rejected() {
    for field in ["time_limit: “2h”", "name: ‘a’", "resources: { gpus: «a100:2» }"] {
        let yaml = format!("command: a\n{field}");
        let problems = Draft::read(yaml.as_bytes(), None).validate().unwrap_err();
        assert!(problems.to_string().contains("has typographic quotes"), "{problems}");
    }
}
