//! Tests the job spec through its public API: a file becomes a job or a list of problems.
//!
//! `bad.yaml` has a mistake on nearly every line, and `bad.txt` is the expected report. `recipes/`
//! has typical job files, each with its expected stored form in `<recipe>.json`. `UPDATE=1`
//! rewrites the expected files; review the diff before you commit it.
#![allow(clippy::unwrap_used)] // Clippy exempts only `#[test]` functions, not their helpers.

mod advice; // The fixes that errors suggest.
mod each; // The job field `array.each`.
mod pages; // The examples on the error pages of the manual.
mod parameters; // Typed parameters, and the spellings of search spaces.
mod props; // Property tests.
mod reference; // The generated reference pages.
mod rules; // Validation: each mistake in a job file is reported exactly once.
mod search; // The job field `search`.
mod tables; // The formats of parameter files.

use std::path::{Path, PathBuf};
use yard_common::Diagnostic;
use yard_common::ErrorCode;
use yard_common::gpu::GpuQuantity;
use yard_common::limits::SPEC_BYTES_MAX;
use yard_common::spec::{Draft, JobFields, JobSpec, schema};

fn fixture_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/spec")
}

/// Parses a job file that must be valid.
fn parse_valid(text: &str) -> JobSpec {
    JobSpec::from_yaml(text).unwrap_or_else(|problems| panic!("{text}\n{problems}"))
}

/// Returns the problems of a job file that must be invalid.
fn parse_invalid(text: &str) -> Vec<Diagnostic> {
    match JobSpec::from_yaml(text) {
        Ok(_) => panic!("unexpectedly valid: {text}"),
        Err(problems) => problems.list().to_vec(),
    }
}

/// Compares `actual` with the fixture file `name`. `UPDATE=1` rewrites the file first.
fn assert_golden(name: &str, actual: &str) {
    let path = fixture_directory().join(name);
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, actual).unwrap();
    }
    let expected = std::fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(actual, expected, "{name} differs; UPDATE=1 rewrites it");
}

/// The name and text of each job file in `recipes/`, sorted by name.
fn recipes() -> Vec<(String, String)> {
    let entries = std::fs::read_dir(fixture_directory().join("recipes")).unwrap();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "yaml"));
    paths.sort();
    assert!(paths.len() >= 8, "recipes are missing");
    let recipe_name = |path: &Path| path.file_stem().unwrap().to_str().unwrap().to_string();
    paths.iter().map(|path| (recipe_name(path), std::fs::read_to_string(path).unwrap())).collect()
}

#[test]
fn all_mistakes_are_reported_together() {
    let bytes = std::fs::read(fixture_directory().join("bad.yaml")).unwrap();
    let problems = Draft::read(&bytes, Some("bad.yaml")).validate().unwrap_err();
    assert!(problems.list().len() >= 40, "{problems}");
    assert_golden("bad.txt", &problems.to_string());
}

#[test]
fn recipes_match_their_stored_form_and_round_trip() {
    for (name, text) in recipes() {
        let file = format!("{name}.yaml");
        let draft = Draft::read(text.as_bytes(), Some(&file));
        let spec = draft.validate().unwrap_or_else(|problems| panic!("{problems}"));
        assert_golden(&format!("recipes/{name}.json"), &format!("{}\n", spec.to_json()));
        assert_eq!(JobSpec::from_json(&spec.to_json()).unwrap(), spec, "{name}");
        assert_eq!(parse_valid(&draft.resolved_yaml(&spec)), spec, "{name}");
    }
}

#[test]
fn spelling_out_every_default_gives_the_minimal_job() {
    let text = std::fs::read_to_string(fixture_directory().join("defaults.yaml")).unwrap();
    let explicit_spec = parse_valid(&text);
    let minimal_spec = parse_valid("command: python3 train.py");
    assert_eq!(explicit_spec, minimal_spec);
    assert_eq!(minimal_spec.to_json(), r#"{"name":"train","command":"python3 train.py"}"#);
    // Check that `defaults.yaml` has every field, so that this test covers every default.
    let top_level_keys = |text: &str| -> Vec<String> {
        let top_level_lines = text.lines().filter(|line| !line.starts_with([' ', '#']));
        top_level_lines.map(|line| line.split(':').next().unwrap().to_string()).collect()
    };
    let draft = Draft::read(b"command: python3 train.py", None);
    assert_eq!(top_level_keys(&text), top_level_keys(&draft.resolved_yaml(&minimal_spec)));
}

/// `schema` returns the output of `yard schema`: a commented job file that lists every field.
#[test]
fn schema_text_is_a_valid_job_and_lists_subfields() {
    let schema = schema();
    assert_eq!(parse_valid(&schema), parse_valid("command: python3 train.py"));
    // The subfields of unset mappings appear in comments.
    for (field, subfields) in [
        (
            "checkpoint",
            &[
                "dir",
                "mode",
                "signal",
                "notice",
                "every",
                "max_grace",
                "format",
                "resume_flag",
                "per_task",
                "from",
            ][..],
        ),
        ("array", &["indices", "max_running", "max_failures", "each"]),
        ("  gpus", &["count", "model", "memory", "visible", "ids"]),
        ("mounts", &["- name", "nfs", "path", "options"]),
        ("inputs", &["NAME", "path"]),
    ] {
        let field_start =
            schema.find(&format!("\n{field}:")).unwrap_or_else(|| panic!("{field}\n{schema}"));
        let lines_below = schema[field_start + 1..].lines().skip(1);
        let mut comment_lines = lines_below.take_while(|line| line.trim_start().starts_with('#'));
        for subfield in subfields {
            assert!(
                comment_lines.any(|line| line.contains(&format!(" {subfield}:"))),
                "{field}.{subfield}\n{schema}"
            );
        }
    }
    assert!(!schema.contains("[`"), "descriptions must not contain rustdoc links");
    assert!(schema.lines().all(|line| line.chars().count() <= 120), "{schema}");
}

#[test]
fn resolved_job_shows_the_origin_of_each_value() {
    let (_, text) = recipes().into_iter().find(|(name, _)| name == "container").unwrap();
    let mut draft = Draft::read(text.as_bytes(), None);
    // The arguments are the field, its value, and the flag that is shown as the value's origin.
    // `set_words` takes a list as the value.
    draft.set("nodes", "2", "--nodes");
    draft.set("env.LR", "1e-3", "--set env.LR");
    draft.set_words("args", &["--note", "yes"], "--");
    let spec = draft.validate().unwrap();
    let resolved_text = draft.resolved_yaml(&spec);
    assert_golden("resolved.txt", &resolved_text);
    assert_eq!(parse_valid(&resolved_text), spec);
}

#[test]
fn recipes_parse_to_the_expected_values() {
    let recipe = |recipe_name: &str| {
        let (_, text) = recipes().into_iter().find(|(name, _)| name == recipe_name).unwrap();
        parse_valid(&text)
    };
    let torch_spec = recipe("torch");
    assert_eq!((torch_spec.name(), torch_spec.nodes.max()), ("llama-ft", 4));
    assert_eq!(torch_spec.resources.gpu_request().count, GpuQuantity::Whole(8));
    let two_days_ms = 172_800_000;
    assert_eq!(torch_spec.time_limit.unwrap().ms(), two_days_ms);
    let sweep_spec = recipe("sweep");
    assert_eq!(sweep_spec.task_count(), Some(30));
    let task_index = 13;
    let task_parameters = sweep_spec.sweep.as_ref().unwrap().task_params(task_index);
    let task_parameters: Vec<String> =
        task_parameters.iter().map(|(name, value)| format!("{name}={value}")).collect();
    assert_eq!(task_parameters, ["lr=3e-4", "seed=3"]);
    let array_spec = recipe("array");
    // A whole GPU has 10,000 parts.
    let quarter_gpu = GpuQuantity::Part(2_500);
    assert_eq!(array_spec.resources.gpu_request().count, quarter_gpu);
    assert_eq!(array_spec.task_count(), Some(200));
    assert_eq!(array_spec.array.as_ref().unwrap().max_running.unwrap().get(), 16);
}

#[test]
fn unnamed_job_is_named_after_its_file_or_program() {
    for (file, command, name) in [
        (Some("jobs/Digits_DDP.v2.yaml"), "python3 train.py", "digits-ddp-v2"),
        (Some(".yaml"), "python3 train.py", "yaml"),
        (None, "python3 -u src/train_bert.py --lr 3", "train-bert"),
        (None, "LR=3 /opt/bin/solver", "solver"),
        (None, "python3", "python3"),
        (None, "./shard.py data", "shard"),
        (None, "python3.13t train.py", "train"),
        (None, "julia-1.9 fit.jl", "fit"),
        (None, "[bash, -c, 'exit $((3 * YARD_RANK))']", "exit"),
        (None, "[sh, -c, 'A=1 ./solve.sh --fast; sleep 1']", "solve"),
        (None, "???", "job"),
    ] {
        let text = if command.starts_with('[') {
            format!("command: {command}")
        } else {
            format!("command: {command:?}")
        };
        let spec = Draft::read(text.as_bytes(), file).validate().unwrap();
        assert_eq!(spec.name(), name, "{command}");
    }
}

#[test]
fn flags_override_the_file_and_errors_name_the_flag() {
    let mut draft = Draft::read(b"nodes: nonsense\ncommand: a\nisolation: strict", Some("j.yaml"));
    draft.set("nodes", "8", "--nodes");
    draft.set("resources.gpus", "h100:8", "--gpus");
    draft.set("mounts", "[{name: a, path: /a}]", "--mount");
    draft.set("mounts[0].path", "/b", "--set mounts[0].path");
    draft.set("env.GREETING", "yes", "--env");
    let spec = draft.validate().unwrap();
    assert_eq!(spec.nodes.min(), 8);
    assert_eq!(spec.mounts[0].path.as_str(), "/b");
    for after_field in ["after: 7", "after: [7]"] {
        let text = format!("command: a\n{after_field}\narray: [1, 2]");
        let mut draft = Draft::read(text.as_bytes(), None);
        draft.set("after.any", "8", "--set");
        draft.set("array.max_running", "1", "--set");
        let json = draft.validate().unwrap().to_json();
        assert!(json.contains(r#""after":{"ok":[7],"any":[8]}"#), "{json}");
        assert!(json.contains(r#""array":{"indices":"1-2","max_running":1}"#), "{json}");
    }
    draft.set("isolation.lease", "60s", "--lease");
    draft.set("resources.gpu", "1", "--set resources.gpu");
    draft.set("a..b", "1", "--set a..b");
    draft.set("mounts[7].path", "/b", "--set mounts[7].path");
    let problems = draft.validate().unwrap_err();
    assert_golden("flags.txt", &problems.to_string());
}

#[test]
fn yard_directives_must_be_at_the_top_of_a_script() {
    let script = "#!/bin/bash\n#YARD nodes=4\n#YARD resources.gpus = h100:8\n# talk\n\necho\n";
    let mut draft = Draft::read_script(script.as_bytes(), Some("train.sh"));
    draft.set("command", "./train.sh", "script");
    let spec = draft.validate().unwrap();
    assert_eq!((spec.name(), spec.nodes.min()), ("train", 4));
    let script_with_late_directives = "echo\n#YARD nodes=4\n#YARDnodes=4\n";
    let mut draft = Draft::read_script(script_with_late_directives.as_bytes(), Some("train.sh"));
    draft.set("command", "./train.sh", "script");
    let problems = draft.validate().unwrap_err();
    let lines: Vec<u32> = problems.list().iter().map(|problem| problem.at.line).collect();
    assert_eq!(lines, [2, 3]);
}

#[test]
fn modified_fields_are_validated_again() {
    let spec = parse_valid("{command: a, nodes: 4}");
    let mut fields: JobFields = (*spec).clone();
    fields.hold = true;
    assert!(JobSpec::from_fields(&fields).unwrap().hold);
    fields.command = None;
    assert!(JobSpec::from_fields(&fields).is_err());
}

#[test]
fn job_that_is_too_large_to_store_is_rejected() {
    let mut draft = Draft::read(b"command: a", None);
    for name in ["env.A", "env.B"] {
        draft.set(name, &"x".repeat(SPEC_BYTES_MAX / 2), "--env");
    }
    let problems = draft.validate().unwrap_err();
    assert_eq!(problems.list()[0].error_code(), Some(ErrorCode::FileTooLarge));
    draft.set("env.B", "[1]", "--env");
    assert_eq!(draft.validate().unwrap().env.len(), 2);
}
