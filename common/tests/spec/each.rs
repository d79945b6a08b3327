//! Tests how parameter files become the rows of `array.each`, and how their errors are reported.

use yard_common::Diagnostic;
use yard_common::ErrorCode;
use yard_common::limits::{ARRAY_EACH_ROWS_MAX, SPEC_BYTES_MAX};
use yard_common::spec::parameter::params_variable_value;
use yard_common::spec::{Draft, JobSpec};

fn draft_with_rows(array_flag: Option<&str>, file_name: &str, bytes: &[u8]) -> Draft {
    let mut draft = Draft::empty();
    draft.set("command", "a", "--command");
    if let Some(array_flag) = array_flag {
        draft.set("array", array_flag, "--array");
    }
    draft.set_rows(bytes, file_name);
    draft
}

fn spec_with_rows(file_name: &str, text: &str) -> JobSpec {
    let spec = draft_with_rows(None, file_name, text.as_bytes()).validate();
    spec.unwrap_or_else(|problems| panic!("{text}\n{problems}"))
}

fn parameter_file_problems(file_name: &str, bytes: &[u8]) -> Vec<Diagnostic> {
    draft_with_rows(None, file_name, bytes).validate().unwrap_err().list().to_vec()
}

/// Formats each problem as `LOCATION FIELD`. The space remains even if the problem names no field.
fn locations_and_fields(problems: &[Diagnostic]) -> Vec<String> {
    problems.iter().map(|problem| format!("{} {}", problem.at, problem.field)).collect()
}

#[test]
fn capitalized_booleans_are_typed_but_keep_their_text() {
    let spec = spec_with_rows("p.csv", "a,b,c\nFalse,TRUE,1\nx,true,2\n");
    let json = params_variable_value(&spec.row_with_booleans(0).unwrap());
    assert_eq!(json.unwrap(), r#"{"a":false,"b":true,"c":1}"#);
    assert_eq!(spec.parameters(0)[0].1, "False");
    assert_eq!(spec.row_with_booleans(1), None, "only capitalized booleans need a conversion");
    assert!(!spec.needs_parameter_types());
}

#[test]
fn a_json_string_that_becomes_a_number_or_boolean_causes_a_note() {
    let notes = |text: &str| draft_with_rows(None, "p.json", text.as_bytes()).notes().concat();
    let note = notes(r#"[{"s":"10","t":"true"}]"#);
    assert!(note.contains("\"10\" in line 1") && note.contains("YARD_PARAM_S"), "{note}");
    assert_eq!(notes(r#"[{"s":10,"t":true,"u":"007"}]"#), "");
}

#[test]
fn a_row_takes_the_values_that_a_sweep_takes() {
    for value in ["[64, 64]", "[]", "null", r#"{"a": ["1", 0.50]}"#, r#"{"typed": true}"#] {
        let sweep = JobSpec::from_yaml(&format!("command: a\nsweep: {{x: [{value}]}}")).unwrap();
        let row = format!("{{\"x\": {value}}}");
        let draft = Draft::read(format!("command: a\narray: {{each: [{row}]}}").as_bytes(), None);
        let inline = draft.validate().unwrap();
        let printed = JobSpec::from_yaml(&draft.resolved_yaml(&inline)).unwrap();
        let from_list = spec_with_rows("p.json", &format!("[{row}]"));
        let from_lines = spec_with_rows("p.jsonl", &format!("{row}\n{row}"));
        for spec in [inline, printed, from_list, from_lines] {
            let spec = JobSpec::from_json(&spec.to_json()).unwrap();
            assert_eq!(spec.parameters(0), sweep.parameters(0));
            assert_eq!(spec.typed_parameters(0), sweep.typed_parameters(0));
        }
    }
    assert_eq!(spec_with_rows("p.jsonl", r#"{"dims": [64, 64]}"#).task_count(), Some(1));
    for table in [r#"{"a": [1, 2], "b": [3, 4]}"#, r#"{"name": "a", "trials": [{"a": 1}]}"#] {
        let problems = parameter_file_problems("p.json", table.as_bytes());
        assert!(problems[0].fix.contains("a list of rows"), "{problems:?}");
    }
}

#[test]
fn row_values_are_kept_verbatim() {
    let json_lines =
        "{\"lr\": 1e-4, \"ok\": true, \"s\": \"a b\"}\r\n\n{\"s\":\"\",\"ok\":false,\"lr\":2}\n";
    let csv = "lr,ok,s\r\n1e-4,true,a b\r\n\r\n2,false,\r\n";
    // The file name `-` stands for stdin, whose format is detected from the contents.
    for (file_name, text) in
        [("p.jsonl", json_lines), ("-", json_lines), ("p.csv", csv), ("-", csv)]
    {
        let spec = spec_with_rows(file_name, text);
        assert_eq!(spec.task_count(), Some(2), "{file_name}");
        let first_row = [("lr", "1e-4"), ("ok", "true"), ("s", "a b")];
        assert_eq!(spec.parameters(0), first_row.map(|(name, value)| (name, value.to_string())));
        assert!(spec.parameters(1).contains(&("lr", "2".to_string())));
        assert!(spec.parameters(1).contains(&("s", String::new())));
        assert_eq!(spec.parameters(2), []);
        assert_eq!(JobSpec::from_json(&spec.to_json()).unwrap(), spec);
    }
}

#[test]
fn csv_quoting_is_parsed_and_errors_have_a_location() {
    let spec = spec_with_rows("p.csv", "\"a\",b\n\"x, \"\"y\"\"\",\"two\nlines\"\n\"\",last");
    let expected = [("a", "x, \"y\"".to_string()), ("b", "two\nlines".to_string())];
    assert_eq!(spec.parameters(0), expected);
    assert_eq!(spec.parameters(1), [("a", String::new()), ("b", "last".to_string())]);
    for (text, expected) in [
        ("a,b\n1,2\n1,\"x\n", "p.csv:3 "),
        ("a,b\n1,x\"y\n", "p.csv:2 "),
        ("a,b\n\"1\"2,3\n", "p.csv:2 "),
        ("a,b\n1,\"x\ny\"\n1,2,3\n", "p.csv:4 "),
        ("a,a\n1,2\n", "p.csv:1:3 "),
        ("a,b\n", "p.csv "),
        ("", "p.csv "),
    ] {
        assert_eq!(
            locations_and_fields(&parameter_file_problems("p.csv", text.as_bytes())),
            [expected],
            "{text:?}"
        );
    }
}

#[test]
fn every_problem_in_a_parameter_file_has_its_line() {
    let text = "{\"lr\": 1}\n{\"lr\": [\"\\u0000\"]}\n{\"l r\": 1}\n\n\
                {\"lr\" 1}\n[1]\n{\"lr\": 1, \"lr\": 2}\n";
    let mut draft = draft_with_rows(None, "p.jsonl", text.as_bytes());
    draft.set("nodes", "x", "--nodes");
    let reported_problems = draft.validate().unwrap_err();
    let expected = [
        "--nodes nodes",
        "p.jsonl:2:9 array.each[1].lr[0]",
        "p.jsonl:3:2 array.each[2].l r",
        "p.jsonl:5:7 ",
        "p.jsonl:6:1 array.each[3]",
        "p.jsonl:7:11 lr",
    ];
    assert_eq!(locations_and_fields(reported_problems.list()), expected);
    assert!(
        reported_problems.list().iter().all(|problem| !problem.fix.is_empty()),
        "{reported_problems}"
    );
    let reported_problems = parameter_file_problems("p.jsonl", b"{\"a\": 1}\n\xff\n");
    assert_eq!(locations_and_fields(&reported_problems), ["p.jsonl:2:1 "]);
}

#[test]
fn array_flag_selects_rows_and_keeps_its_concurrency_limit() {
    let csv = b"lr\n1\n2\n3\n";
    let validate_with_array_flag =
        |array_flag| draft_with_rows(Some(array_flag), "p.csv", csv).validate();
    // As in Slurm, `%N` limits the number of tasks that run concurrently.
    let two_row_spec = validate_with_array_flag("1-2%1").unwrap();
    assert_eq!(two_row_spec.task_count(), Some(2));
    assert_eq!(two_row_spec.array.as_ref().unwrap().max_running.unwrap().get(), 1);
    let all_rows_spec = validate_with_array_flag("%2").unwrap();
    assert_eq!(all_rows_spec.task_count(), Some(3));
    assert_eq!(all_rows_spec.parameters(2), [("lr", "3".to_string())]);
    let out_of_range_problems = validate_with_array_flag("2-3").unwrap_err();
    assert_eq!(out_of_range_problems.list()[0].field, "array.indices");
    assert_eq!(out_of_range_problems.list()[0].error_code(), Some(ErrorCode::OutOfRange));
}

#[test]
fn rows_beyond_the_spec_limits_are_rejected_with_a_fix() {
    let csv_above_row_limit: String = std::iter::once("a\n".to_string())
        .chain((0..=ARRAY_EACH_ROWS_MAX).map(|row| format!("{row}\n")))
        .collect();
    // This file is just below the size limit, but the spec that contains it exceeds the limit.
    let csv_with_huge_row = format!("a\n{}\n", "x".repeat(SPEC_BYTES_MAX - 40));
    // The header and the maximum number of rows: within the row limit, but above the size limit.
    let csv_above_size_limit: String = csv_above_row_limit
        .lines()
        .take(ARRAY_EACH_ROWS_MAX + 1)
        .map(|line| format!("{line}\n"))
        .collect();
    for text in [csv_above_row_limit, csv_with_huge_row, csv_above_size_limit] {
        let reported_problems = parameter_file_problems("p.csv", text.as_bytes());
        assert_eq!(reported_problems.len(), 1, "{reported_problems:?}");
        assert_eq!(reported_problems[0].field, "array.each");
        assert!(
            reported_problems[0].fix.contains("YARD_TASK_INDEX"),
            "{}",
            reported_problems[0].fix
        );
    }
    // With the shortest possible rows, a file at the row limit fits into a spec and round-trips.
    let csv_of_empty_values = format!("a{}", "\n\"\"".repeat(ARRAY_EACH_ROWS_MAX));
    let spec = spec_with_rows("p.csv", &csv_of_empty_values);
    assert_eq!(JobSpec::from_json(&spec.to_json()).unwrap().task_count(), Some(20_000));
}
