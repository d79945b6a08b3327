//! Tests parameter files in the forms in which spreadsheets, scripts and people write them. Also
//! tests that flags and job files accept numbers with an exponent.

use yard_common::Diagnostic;
use yard_common::spec::{Draft, JobSpec};

/// Returns the job for a parameter file, and the notes on how the file was interpreted.
fn read_parameter_file(
    file_name: &str,
    bytes: &[u8],
) -> Result<(JobSpec, Vec<String>), Vec<Diagnostic>> {
    let mut draft = Draft::empty();
    draft.set("command", "a", "--command");
    // Each row of the file becomes one task.
    draft.set_rows(bytes, file_name);
    let spec = draft.validate().map_err(|problems| problems.list().to_vec())?;
    Ok((spec, draft.notes().to_vec()))
}

/// The parameters of each task, formatted as `lr=1e-4 layers=12`.
fn formatted_rows(file_name: &str, bytes: &[u8]) -> Vec<String> {
    let (spec, _) = read_parameter_file(file_name, bytes)
        .unwrap_or_else(|problems| panic!("{}\n{problems:?}", String::from_utf8_lossy(bytes)));
    let format_row = |task_index| {
        let values = spec.parameters(task_index).into_iter();
        values.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
    };
    (0..spec.task_count().unwrap()).map(format_row).collect()
}

/// Parses a parameter file that must have exactly one problem. Returns the problem's location, and
/// a string that joins its message, suggestion and fix.
fn expect_one_problem(text: &str) -> (String, String) {
    let problems =
        read_parameter_file("p.csv", text.as_bytes()).map(|(spec, _)| spec.to_json()).unwrap_err();
    assert_eq!(problems.len(), 1, "{text:?}: {problems:?}");
    let Diagnostic { at: location, message, nearest: suggestion, fix, .. } = &problems[0];
    let suggestion = suggestion.as_deref().unwrap_or_default();
    (location.to_string(), format!("{message} / {suggestion} / {fix}"))
}

#[test]
fn all_csv_dialects_give_the_same_rows() {
    let expected_rows = ["lr=1e-4 layers=12", "lr=3e-4 layers=24"];
    for text in [
        "lr,layers\n1e-4,12\n3e-4,24\n",
        "lr,layers\r\n1e-4,12\r\n3e-4,24",
        "lr,layers\r1e-4,12\r3e-4,24\r",
        "\u{feff}lr;layers\r\n1e-4;12\r\n3e-4;24\r\n",
        "lr\tlayers\n1e-4\t12\n3e-4\t24\n",
        "sep=;\r\nlr;layers\r\n1e-4;12\r\n3e-4;24\r\n",
        "\"sep=|\"\nlr|layers\n1e-4|12\n3e-4|24\n",
        "lr, layers \n1e-4 , 12\n 3e-4,\t24\n",
        "\"lr\", \"layers\"\n\"1e-4\", \"12\"\n\"3e-4\" ,24\n",
        "lr,layers,,\n1e-4,12,,\n,,,\n3e-4,24,,\n,,,\n",
        ",lr,layers\n,1e-4,12\n,3e-4,24\n",
        "\n   \n# exported on Monday\nlr,layers\n1e-4,12\n   \n3e-4,24\n\n\n",
        "lr,layers\n1e-4,12,\n3e-4,24,\n",
        "```csv\nlr,layers\n1e-4,12\n3e-4,24\n```\n",
    ] {
        for file_name in ["p.csv", "p.txt", "-"] {
            assert_eq!(formatted_rows(file_name, text.as_bytes()), expected_rows, "{text:?}");
        }
        // Excel's "Unicode Text" format is UTF-16.
        let utf16: Vec<u8> =
            format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(formatted_rows("p.txt", &utf16), expected_rows, "{text:?}");
    }
}

#[test]
fn json_lists_and_json_lines_give_the_same_rows() {
    let expected_rows = ["lr=1e-4 layers=12", "lr=3e-4 layers=24"];
    for text in [
        "{\"lr\":1e-4,\"layers\":12}\n{\"lr\":3e-4,\"layers\":24}\n",
        "[{\"lr\":1e-4,\"layers\":12},{\"lr\":3e-4,\"layers\":24}]",
        "[\n  {\n    \"lr\": 1e-4,\n    \"layers\": 12\n  },\n  \
         {\"lr\": \"3e-4\", \"layers\": 24}\n]\n",
        // Hand-written JSON, with comments and trailing commas.
        "// sweep 3\n[{\"lr\":1e-4,\"layers\":12,},\n{\"lr\":3e-4,\"layers\":24}, # best\n]\n",
        "// sweep 3\n{\"lr\":1e-4,\"layers\":12,}\n\n// best\n{\"lr\":3e-4,\"layers\":24}\n",
    ] {
        for file_name in ["p.json", "p.jsonl", "p", "-"] {
            assert_eq!(formatted_rows(file_name, text.as_bytes()), expected_rows, "{text}");
        }
    }
    assert_eq!(formatted_rows("p.json", b"{\n  \"lr\": 1\n}\n"), ["lr=1"]);
    for (text, expected_location, expected_text) in [
        ("{\"lr\":NaN}", "p.csv:1:7", "NaN is not valid JSON; write \"nan\""),
        ("{\"lr\":{\"0\":1},\"n\":{\"0\":2}}", "p.csv:1:1", "orient=\"records\""),
        ("[{\"l r\":1},\n{\"l r\":2}]", "p.csv:1:3", "l_r"),
    ] {
        let (location, message) = expect_one_problem(text);
        assert!(
            location == expected_location && message.contains(expected_text),
            "{text}: {location} {message}"
        );
    }
}

#[test]
fn quoted_values_are_kept_verbatim() {
    let text = "a,b\r\n\" x, \"\"y\"\"\",\"two\r\nlines\"\r\n\"\",\"\"\r\n";
    assert_eq!(formatted_rows("p.csv", text.as_bytes()), ["a= x, \"y\" b=two\nlines", "a= b="]);
    // In a table with one column, an empty line is skipped, but `""` is a row.
    assert_eq!(formatted_rows("p.csv", b"a\n1\n\n\"\"\n"), ["a=1", "a="]);
}

#[test]
fn decimal_commas_become_points_unless_ambiguous() {
    let (spec, notes) =
        read_parameter_file("p.csv", b"lr;n\r\n0,0001;12\r\n-1,5e3;\"64,32\"\r\n").unwrap();
    assert_eq!(spec.parameters(0), [("lr", "0.0001".into()), ("n", "12".into())]);
    assert_eq!(spec.parameters(1), [("lr", "-1.5e3".into()), ("n", "64,32".into())]);
    assert!(notes[0].contains("0,0001 in line 2 is 0.0001"), "{notes:?}");
    // Lists, versions and addresses are not decimal numbers.
    let text = b"a;b;c\n64,32,16;1.2.3;10.0.0.1\n";
    assert_eq!(formatted_rows("p.csv", text), ["a=64,32,16 b=1.2.3 c=10.0.0.1"]);
    for (text, expected_location) in [
        ("lr;layers\n0.1;64,32\n", "p.csv:2:5"),
        ("lr\tn\n0,1\t12\n", "p.csv:2:1"),
        ("lr;n\n1.234,5;12\n", "p.csv:2:1"),
        ("lr;n\n1\u{a0}234,5;12\n", "p.csv:2:1"),
    ] {
        let (location, message) = expect_one_problem(text);
        assert!(
            location == expected_location && message.contains("decimal point"),
            "{text}: {location} {message}"
        );
    }
}

#[test]
fn table_errors_are_reported_once_with_their_location() {
    for (text, expected_location, expected_text) in [
        ("Batch Size\n1\n2\n3\n", "p.csv:1:1", "Batch_Size"),
        (",lr,layers\n0,1e-4,12\n1,3e-4,12\n", "p.csv:1:1", "index=False"),
        ("My sweep,,\n,,\nlr,layers,note\n1e-4,12,a\n", "p.csv:1:1", "title"),
        ("My sweep\nlr;layers\n1e-4;12\n", "p.csv:1:1", "title"),
        ("1e-4\n3e-4\n", "p.csv:1:1", "is a value"),
        ("/data/a.txt\n/data/b.txt\n", "p.csv:1:1", "is a value"),
        ("lr layers\n1e-4 12\n", "p.csv:1:1", "commas"),
        ("lr,layers;n\n1,2;3\n", "p.csv:1:1", "separate all columns by commas"),
        ("lr,LR\n1,2\n1,2\n", "p.csv:1:4", "one variable"),
        ("lr\n0,0001\n0,0003\n", "p.csv:2", "decimal point"),
        ("lr,n\n1\n2\n", "p.csv:2", "a value for each column"),
        ("lr,n\n1,2\n1,2,3\n1,2,3\n", "p.csv:3", "3 values"),
        ("PK\u{3}\u{4}\0xl/workbook.xml", "p.csv:1:5", "workbook"),
        ("", "p.csv", "no row"),
    ] {
        let (location, message) = expect_one_problem(text);
        assert!(
            location == expected_location && message.contains(expected_text),
            "{text}: {location} {message}"
        );
    }
    let empty_file_problems = read_parameter_file("p.jsonl", b"\n").unwrap_err();
    assert_eq!(empty_file_problems[0].message, "the file has no rows");
}

#[test]
fn headerless_lists_and_comment_like_rows_cause_notes() {
    let (spec, notes) = read_parameter_file("p.txt", b"alpha\nbeta\ngamma\n").unwrap();
    assert_eq!(spec.task_count(), Some(2));
    assert!(notes[0].starts_with("2 tasks, each with YARD_PARAM_ALPHA"), "{notes:?}");
    let (_, notes) = read_parameter_file("p.csv", b"lr,n\n1,2\n#3,4\n").unwrap();
    assert_eq!(notes, ["line 3 begins with #, but is read as a row, not a comment"]);
}

#[test]
fn spreadsheet_residue_does_not_silently_become_a_task() {
    for (text, expected_note) in [
        (
            "lr,time\n-,s\n0.1,60\n0.2,90\n",
            Some("line 2 becomes a task, but looks like a row of units"),
        ),
        ("name;mass\n;[kg]\na;0,5\n", Some("line 2 becomes a task")),
        ("lr,n\n1,2\nlr,n\n3,4\n", Some("line 3 repeats the header")),
        ("id,a,n\nx,0.25,800\ny,0.5,1000\nz,0.001,20000\nTotal,0.751,21800\n", Some("line 5")),
        ("id,a,n\nx,0.1,8\ny,0.2,8\nz,0.7,8\nMittel,0.33,8\n", Some("line 5")),
        ("a,n\n1,10\n2,20\n3,30\n6,60\n", Some("line 5")),
        ("id,a,n\nx,1,10\ny,4,30\nSubtotal,5,40\nz,2,20\n", Some("line 4")),
        ("lr,n\n0.1,10\n0.2,35\nTotal,45\n", Some("line 4")),
        ("lr,n\n0.1,10\n0.2,35\nSource: Ann,\n", Some("line 4")),
        ("n,lr\n1,0.1\n2,#DIV/0!\n", Some("line 3")),
        ("n,lr\n1,0.1\n2,n/a\n3,0.5\n4,0.7\n", Some("line 3")),
        ("id,seed,fold,n\na,1,1,8\nb,2,2,8\nc,3,3,8\n", None),
        ("id,seed\na,0\nb,1\nc,2\nd,3\n", None),
        ("seed\n1\n3\n4\n", None),
        ("a,b\n1,1\n1,3\n3,1\n3,3\n", None),
        ("depth,model\nNone,a\n3,b\n", None),
        ("size,n\nlarge,1\n3,2\n", None),
        ("model,data\na,b\nc,d\n", None),
    ] {
        let (_, notes) = read_parameter_file("p.csv", text.as_bytes()).unwrap();
        let task_note = notes.iter().find(|note| note.contains("becomes a task"));
        assert_eq!(task_note.is_some(), expected_note.is_some(), "{text:?}: {notes:?}");
        assert!(
            task_note.zip(expected_note).is_none_or(|(note, fragment)| note.contains(fragment)),
            "{notes:?}"
        );
    }
}

#[test]
fn numbers_with_an_exponent_are_accepted_in_flags_and_job_files() {
    let json_from_flags = |cpus: &str, gpus: &str, nodes: &str| {
        let mut draft = Draft::empty();
        draft.set("command", "a", "--command");
        draft.set("resources.cpus", cpus, "--cpus");
        draft.set("resources.gpus", gpus, "--gpus");
        draft.set("nodes", nodes, "--nodes");
        draft.validate().map_err(|problems| problems.list().to_vec()).unwrap().to_json()
    };
    assert_eq!(json_from_flags("5E-01", "2.5e-1", "1e0"), json_from_flags("0.5", "0.25", "1"));
    assert_eq!(json_from_flags("1.6E+1", "8E0", "1e1"), json_from_flags("16", "8", "10"));
    let job_file = br#"{"command": "a", "nodes": 1e0, "resources": {"cpus": 5E-01, "gpus": 8E0}}"#;
    let spec_from_file = Draft::read(job_file, Some("a.json")).validate();
    let spec_from_file = spec_from_file.map_err(|problems| problems.list().to_vec()).unwrap();
    assert_eq!(spec_from_file.to_json(), json_from_flags("0.5", "8", "1"));
}
