//! Property tests: no input panics, stored jobs round-trip, and a "did you mean" hint names only
//! fields that exist.

use crate::{fixture_directory, parse_valid, recipes};
use proptest::prelude::*;
use yard_common::ErrorCode;
use yard_common::limits::{JOB_FILE_PROBLEMS_MAX, SPEC_BYTES_MAX};
use yard_common::spec::{Draft, JobSpec};

/// Field paths, each with values that are valid for it. A combination of fields is either a valid
/// job, or is rejected because two of them conflict.
const VALID_VALUES: &[(&str, &[&str])] = &[
    ("name", &["a", "llama-ft"]),
    ("workspace", &["team"]),
    ("experiment", &["e1", "null"]),
    ("labels.team.x/y", &["a", "0x1F", ""]),
    ("queue", &["night"]),
    ("pool", &["west", "none"]),
    ("priority", &["-1000", "low", "7", "high"]),
    ("time_limit", &["1ms", "90m", "400d", "none"]),
    ("not_before", &["+2h", "2027-01-31T08:00:00.5-01:30", "1970-01-01T00:00:00Z"]),
    ("after.ok", &["[1, 2]", "[9223372036854775807]"]),
    ("after.failed", &["[3]"]),
    ("hold", &["true", "false"]),
    ("preemptible", &["true", "false", "null"]),
    ("nodes", &["1", "3", "4..16"]),
    ("ranks_per_node", &["auto", "8"]),
    ("resources.cpus", &["auto", "8", "0.125"]),
    ("resources.memory", &["auto", "1.5GiB", "10GB"]),
    ("resources.gpus", &["8", "0", "0.1234", "h100:8", "[h100:2, h200:2]"]),
    ("resources.gpus", &["{count: 2, model: [a100], memory: 80GiB, visible: rank, ids: index}"]),
    ("resources.mig", &["1g.10gb:2", "7g.80gb"]),
    ("resources.disk", &["1TB"]),
    ("exclusive", &["true"]),
    ("spot", &["true", "false", "null"]),
    ("place.labels.zone", &["a", "true"]),
    ("place.exclude_nodes", &["[a, b.example.org]"]),
    ("place.within", &["rack"]),
    ("spares", &["1"]),
    ("regrow_after", &["10m", "1m"]),
    ("any_of", &["[{nodes: 2}, {resources: {gpus: 1}}]"]),
    ("launch", &["torch", "mpi", "plain", "ray"]),
    ("launch_options.interface", &["ib0"]),
    ("command", &["a 'b' \"c\"\n\u{1f600}\\", "[a, '', '${YARD_RANK}']", "none?"]),
    ("args", &["[--lr, \"3\", 'null', '']"]),
    ("shell", &["[/bin/sh, -ec]"]),
    ("roles", &["[{name: a, command: [x]}, {name: b, nodes: 2, command: z, ranks_per_node: 2}]"]),
    ("prepare", &["make", "[make, all]"]),
    ("prepare_timeout", &["1h"]),
    ("preflight", &["true"]),
    ("code", &[".", "../src"]),
    ("workdir", &["/work"]),
    ("env.A", &["", "yes", "\\\t\u{7f}\u{feff}é", "[1]"]),
    ("env.B", &["null", "~", "# no comment", "a: b"]),
    ("inherit_env", &["[all]", "[LANG, PATH]", "[]"]),
    ("secrets.S", &["hub", "{secret: hub, as: env}"]),
    ("umask", &["0077", "022"]),
    ("limits", &["{nofile: 1024, memlock: 1GiB, core: max, stack: max, pids: 100}"]),
    ("image", &["nvcr.io#x/y:1", "{ref: a, login: s, shm_size: 1GiB, pull: never}"]),
    ("mounts", &["[{name: a, path: /a}, {nfs: '[::1]:/x', path: b, options: {nconnect: 4}}]"]),
    ("inputs", &["{a: /a, b: {path: b, cache: true, optional: true}}"]),
    ("outputs", &["[a]", "{a: out, b: {under: u, suffix: s}, c: {path: /p}, d: {}}"]),
    ("logs", &["{dir: /logs, max_per_rank: 1MiB, keep: 1d}"]),
    ("checkpoint", &["{dir: /c, mode: published, signal: USR1, notice: 1s, every: 1h}"]),
    ("isolation", &["strict", "tolerant", "{class: fenced, lease: 10s}"]),
    ("retry", &["none", "{infra: 3, user: 2, preempted: 5, backoff: 0s..0s}"]),
    ("retry", &["{on: {exited: {3: 1, 75: 5}, gpu_fault: 2, signaled: {9: 1}, lost: 0}}"]),
    ("retry", &["{on: {exited: 1}}", "{on: {signaled: 2, exited: {1: 1}}}"]),
    ("stop", &["{signal: int, grace: 0s, to: all}"]),
    ("auto_resume", &["true", "false", "null"]),
    ("stall", &["{warn: none, kill: 1h}", "{warn: 1m}"]),
    ("array", &["0-199%16", "7", "{each: p.jsonl, max_failures: 3}", "0-90:30,95"]),
    ("array", &["{each: [{lr: 1e-4, s: ''}, {s: 'null', lr: 2}], indices: 1}"]),
    ("sweep", &["{lr: [1e-4, '', 'null'], b: -3..5}"]),
    ("notify", &["[{on: [failed, ended], webhook: w}]", "[]"]),
];

/// Generates pairs of an index into [`VALID_VALUES`] and an index into that field's values. The
/// second index wraps around.
fn any_value_choices() -> impl Strategy<Value = Vec<(usize, usize)>> {
    proptest::collection::vec((0..VALID_VALUES.len(), 0..8usize), 0..12)
}

fn draft_with_choices(choices: &[(usize, usize)]) -> Draft {
    let mut draft = Draft::empty();
    draft.set("command", "a", "--command");
    for (field_index, value_index) in choices {
        let (path, values) = VALID_VALUES[*field_index];
        draft.set(path, values[value_index % values.len()], "--set");
    }
    draft
}

/// The text of `defaults.yaml`, which contains every field.
fn defaults_file_text() -> String {
    std::fs::read_to_string(fixture_directory().join("defaults.yaml")).unwrap()
}

#[test]
fn each_valid_value_is_accepted_and_round_trips() {
    for (field_index, (path, values)) in VALID_VALUES.iter().enumerate() {
        for (value_index, value) in values.iter().enumerate() {
            let mut draft = draft_with_choices(&[(field_index, value_index)]);
            // Some fields are valid only in combination with another.
            match *path {
                "regrow_after" => draft.set("nodes", "1..2", "--nodes"),
                "inputs" => draft.set("code", ".", "--code"),
                "launch_options.interface" => draft.set("launch", "mpi", "--launch"),
                "any_of" => draft.set("nodes", "2", "--nodes"),
                "roles" => draft.set("command", "null", "--command"),
                _ => {}
            }
            let spec = draft.validate();
            let spec = spec.unwrap_or_else(|problems| panic!("{path}: {value}\n{problems}"));
            let json = spec.to_json();
            let reparsed = JobSpec::from_json(&json);
            assert_eq!(
                reparsed.unwrap_or_else(|problems| panic!("{json}\n{problems}")),
                spec,
                "{path}: {value}"
            );
            assert_eq!(parse_valid(&draft.resolved_yaml(&spec)), spec, "{path}: {value}");
        }
    }
}

proptest! {
    #[test]
    fn valid_jobs_round_trip(choices in any_value_choices()) {
        let draft = draft_with_choices(&choices);
        if let Ok(spec) = draft.validate() {
            let json = spec.to_json();
            prop_assert!(json.len() <= SPEC_BYTES_MAX);
            let reparsed = JobSpec::from_json(&json).unwrap();
            prop_assert_eq!(reparsed.to_json(), json);
            prop_assert_eq!(&reparsed, &spec);
            prop_assert_eq!(&parse_valid(&draft.resolved_yaml(&spec)), &spec);
            prop_assert_eq!(&JobSpec::from_fields(&spec).unwrap(), &spec);
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = Draft::read(&bytes, Some("job.yaml")).validate();
        let _ = Draft::read_script(&bytes, Some("job.sh")).validate();
    }

    #[test]
    fn arbitrary_yaml_is_accepted_or_has_a_limited_number_of_problems(
        text in "([a-c\"'\\[\\]{}:,&*!|>%@`#?~\\\\<.0-9-]|: |- |\n|  |command|env|\t|é){0,60}",
    ) {
        if let Err(problems) = Draft::read(text.as_bytes(), None).validate() {
            prop_assert!(!problems.is_empty());
            prop_assert!(problems.list().len() <= JOB_FILE_PROBLEMS_MAX);
        }
    }

    #[test]
    fn randomly_edited_recipe_round_trips_or_has_a_fix_for_each_problem(
        recipe_index in any::<prop::sample::Index>(),
        edits in proptest::collection::vec(
            (any::<prop::sample::Index>(), 0..3u8, "[ -~\n]"), 1..6,
        ),
    ) {
        // The recipes are the example job files in `recipes/`.
        let recipes = recipes();
        let (_, original) = recipe_index.get(&recipes);
        let mut chars: Vec<char> = original.chars().collect();
        for (position, edit_kind, new_text) in edits {
            let position = position.index(chars.len());
            let new_char = new_text.chars().next().unwrap();
            match edit_kind {
                0 => { chars.remove(position); }
                1 => chars.insert(position, new_char),
                _ => chars[position] = new_char,
            }
        }
        let text: String = chars.into_iter().collect();
        match Draft::read(text.as_bytes(), None).validate() {
            Ok(spec) => prop_assert_eq!(JobSpec::from_json(&spec.to_json()).unwrap(), spec),
            Err(problems) => {
                prop_assert!(problems.list().iter().all(|problem| !problem.fix.is_empty()));
            }
        }
    }

    #[test]
    fn arbitrary_flags_never_panic(
        path in "([a-z]{0,4}|env|nodes|mounts|resources|[.\\[\\]0-9]){0,5}", value in "\\PC{0,20}",
    ) {
        let mut draft = Draft::read(b"{command: a, mounts: [{name: a, path: /a}]}", None);
        draft.set(&path, &value, "--set");
        let _ = draft.validate();
    }

    #[test]
    fn fields_suggested_for_unknown_keys_exist(key in "[a-z_]{1,14}", is_nested in any::<bool>()) {
        let text = if is_nested {
            format!("{{command: a, resources: {{{key}: 1}}}}")
        } else {
            format!("{{command: a, {key}: 1}}")
        };
        if let Err(problems) = JobSpec::from_yaml(&text) {
            let code = Some(ErrorCode::UnknownField);
            let unknown_fields = problems.list().iter().filter(|it| it.error_code() == code);
            for nearest in unknown_fields.filter_map(|problem| problem.nearest.as_deref()) {
                let last_key = nearest.rsplit('.').next().unwrap();
                prop_assert!(defaults_file_text().contains(&format!("{last_key}:")), "{nearest}");
            }
        }
    }
}
