//! Tests of building jobs from job files, scripts, commands and flags. The contents of job files
//! and parameter files are passed in memory.

use super::*;
use crate::error::ErrorKind;

fn job_source(file: Option<&str>, words: &[&str]) -> JobSource {
    JobSource {
        file: file.map(PathBuf::from),
        words: words.iter().map(|word| (*word).to_string()).collect(),
        ..JobSource::default()
    }
}

/// A `load_rows` function for tests whose job has no parameter file (`--each`, a file with one row
/// of parameters per task).
fn panic_on_parameter_file(path: &Path) -> Result<Vec<u8>, Error> {
    panic!("unexpected read of {}", path.display())
}

fn try_prepare(source: &JobSource, content: Option<&[u8]>) -> Result<PreparedJob, Error> {
    try_prepare_with_rows(source, content, panic_on_parameter_file)
}

fn try_prepare_with_rows(
    source: &JobSource,
    content: Option<&[u8]>,
    load_rows: impl Fn(&Path) -> Result<Vec<u8>, Error>,
) -> Result<PreparedJob, Error> {
    build_unchecked_job(source, content, load_rows)?.check()
}

fn prepare_job(source: &JobSource, content: &str) -> PreparedJob {
    try_prepare(source, Some(content.as_bytes())).unwrap()
}

fn spec_json(prepared: &PreparedJob) -> String {
    prepared.spec.to_json()
}

#[test]
fn command_and_flags_define_a_job() {
    let mut source = job_source(None, &["python3", "train.py", "--lr", "1e-4", "[x]"]);
    source.fields.nodes = Some("2".into());
    source.fields.gpus = Some("h100:8".into());
    source.fields.env = vec!["A=b=c".into()];
    source.set = vec!["resources.memory=64GiB".into(), "labels.team=x".into()];
    let prepared = try_prepare(&source, None).unwrap();
    let text = spec_json(&prepared);
    for part in [
        r#""name":"train""#,
        r#""labels":{"team":"x"}"#,
        r#""nodes":2"#,
        r#""command":["python3","train.py","--lr","1e-4","[x]"]"#,
        r#""env":{"A":"b=c"}"#,
        r#""memory":"64GiB""#,
    ] {
        assert!(text.contains(part), "{part} is not in {text}");
    }
    let annotated_spec = &prepared.resolved;
    assert!(annotated_spec.contains("nodes: 2") && annotated_spec.contains("# --nodes"));
}

#[test]
fn flags_and_arguments_override_the_job_file() {
    let mut source = job_source(Some("job.yaml"), &["--lr", "3"]);
    source.array = Some("0-9%2".into());
    source.fields.priority = Some("high".into());
    let prepared = prepare_job(&source, "command: python3 a.py\npriority: low\nargs: [x]\n");
    let text = spec_json(&prepared);
    assert!(text.contains(r#""priority":500"#) || text.contains(r#""priority":"high""#), "{text}");
    assert!(text.contains(r#""args":["--lr","3"]"#), "{text}");
    assert_eq!(prepared.spec.task_count(), Some(10));
    assert_eq!(prepared.file_name, "job.yaml");
}

#[test]
fn all_problems_are_reported_with_their_source_lines() {
    let mut source = job_source(Some("job.yaml"), &[]);
    source.fields.memory = Some("64".into());
    let text = "command: x\nndoes: 2\npriority: 2000\n";
    let error = try_prepare(&source, Some(text.as_bytes())).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Invalid);
    assert!(error.message.starts_with("3 problems in the job\n"), "{}", error.message);
    for part in ["job.yaml:2:1  ndoes", "  2 | ndoes: 2", "  3 | priority: 2000", "--memory  "] {
        assert!(error.message.contains(part), "{part}: {}", error.message);
    }
}

#[test]
fn a_problem_is_reported_with_its_position() {
    let text = "ndoes: 4\nimage: debian:13\ncommand: x\n";
    let unchecked = build_unchecked_job(
        &job_source(Some("job.yaml"), &[]),
        Some(text.as_bytes()),
        panic_on_parameter_file,
    )
    .unwrap();
    let message = unchecked.check().unwrap_err().message;
    assert!(message.starts_with("1 problem in the job\n"), "{message}");
    assert!(message.contains("job.yaml:1:1  ndoes"), "{message}");
}

#[test]
fn script_becomes_the_command_and_its_shebang_selects_the_interpreter() {
    let script = "#!/usr/bin/env python3\n#YARD time_limit=2h\n#SBATCH --mem=3\nprint('\"hi\"')\n";
    let prepared = prepare_job(&job_source(Some("train.py"), &[]), script);
    let text = spec_json(&prepared);
    assert!(text.contains(r#""shell":["/usr/bin/env","python3","-c"]"#), "{text}");
    assert!(text.contains(r##""command":"#!/usr/bin/env python3\n#YARD"##), "{text}");
    assert!(text.contains(r#""time_limit":"2h""#) && text.contains(r#""name":"train""#), "{text}");
    assert!(!text.contains("launch"), "a single node needs no launcher: {text}");
    assert_eq!(prepared.warnings.len(), 1);
    assert!(prepared.warnings[0].contains("1 #SBATCH line is ignored"));
    let gang = prepare_job(&job_source(Some("a.sh"), &[]), "#!/bin/bash\n#YARD nodes=4\nsrun x\n");
    assert!(spec_json(&gang).contains(r#""launch":"custom""#));
    let mpi = prepare_job(
        &job_source(Some("a.sh"), &[]),
        "#!/bin/bash\n#YARD nodes=4\n#YARD launch=mpi\nx\n",
    );
    assert!(spec_json(&mpi).contains(r#""launch":"mpi""#));
    // An explicit `launch=plain` is respected. The JSON omits the field, because `plain` is the
    // default.
    let script = "#!/bin/bash\n#YARD nodes=4\n#YARD launch=plain\nx\n";
    let plain = prepare_job(&job_source(Some("a.sh"), &[]), script);
    assert!(!spec_json(&plain).contains(r#""launch":"#), "{}", spec_json(&plain));
    let mut source_with_flag = job_source(Some("a.sh"), &[]);
    source_with_flag.fields.launch = Some("plain".into());
    let plain = prepare_job(&source_with_flag, "#!/bin/bash\n#YARD nodes=4\nx\n");
    assert!(!spec_json(&plain).contains(r#""launch":"#), "{}", spec_json(&plain));
}

#[test]
fn script_may_have_a_bom_crlf_line_endings_or_utf16_encoding() {
    let script = "#!/bin/bash\n#YARD nodes=2\necho größe\n";
    let expected = spec_json(&prepare_job(&job_source(Some("a"), &[]), script));
    let with_bom_and_crlf = format!("\u{feff}{}", script.replace('\n', "\r\n"));
    let utf16: Vec<u8> = with_bom_and_crlf.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [with_bom_and_crlf.as_bytes(), &utf16] {
        assert_eq!(
            spec_json(&try_prepare(&job_source(Some("a"), &[]), Some(bytes)).unwrap()),
            expected
        );
    }
    let error =
        try_prepare(&job_source(Some("a.sh"), &[]), Some(b"echo gr\xf6\xdfe\n")).unwrap_err();
    assert!(error.message.contains("a.sh:1:8  [Y1001]"), "{}", error.message);
}

#[test]
fn script_without_shebang_runs_under_bash_unless_its_extension_selects_an_interpreter() {
    for name in ["a.sh", "a.slurm", "a", "-"] {
        let prepared = prepare_job(&job_source(Some(name), &[]), "#YARD nodes=1\necho\n");
        assert!(spec_json(&prepared).contains("#YARD nodes=1"), "{name}: {}", spec_json(&prepared));
    }
    for (name, shell) in [
        ("train.py", r#""shell":["/usr/bin/env","python3","-c"]"#),
        ("dir.d/a.R", r#""shell":["/usr/bin/env","Rscript","-e"]"#),
        ("a.pl", r#""shell":["/usr/bin/env","perl","-e"]"#),
    ] {
        let prepared = prepare_job(&job_source(Some(name), &[]), "#YARD nodes=1\n");
        assert!(spec_json(&prepared).contains(shell), "{name}: {}", spec_json(&prepared));
    }
}

#[test]
fn option_value_in_a_shebang_is_not_the_interpreter() {
    let source = job_source(Some("a"), &[]);
    for line in ["/usr/bin/env -S bash -euo pipefail", "/usr/bin/env -S python3 -W ignore"] {
        let prepared = prepare_job(&source, &format!("#!{line}\nx\n"));
        let shell = prepared.spec.shell_command();
        assert_eq!(shell.join(" "), format!("{line} -c"));
    }
    // Here the script is an argument of another script.
    assert!(try_prepare(&source, Some(b"#!/bin/bash wrapper.sh\nx\n")).is_err());
}

#[test]
fn script_for_an_unknown_interpreter_is_refused() {
    let source = job_source(Some("a.awk"), &[]);
    let error = try_prepare(&source, Some(b"#!/usr/bin/awk -f\n{}\n")).unwrap_err();
    assert!(error.message.contains("awk") && error.fix.contains("yard submit -- awk"));
}

#[test]
fn yaml_that_begins_with_a_comment_is_not_a_script() {
    let prepared = prepare_job(&job_source(Some("job.yaml"), &[]), "#!yaml\ncommand: x\n");
    assert!(spec_json(&prepared).contains(r#""command":"x""#));
    let prepared = prepare_job(&job_source(Some("-"), &[]), "# a job\ncommand: train\n");
    assert_eq!(prepared.spec.name(), "train");
}

#[test]
fn set_flag_requires_an_equals_sign() {
    let mut source = job_source(None, &["x"]);
    source.set = vec!["nodes".into()];
    let error = try_prepare(&source, None).unwrap_err();
    assert_eq!((error.kind, error.fix.as_str()), (ErrorKind::Invalid, "write --set NAME=VALUE"));
}

#[test]
fn parameter_file_creates_one_task_per_row() {
    let mut source_with_flags = job_source(None, &["train", "--lr", "${YARD_PARAM_LR}"]);
    source_with_flags.each = Some("p.csv".into());
    source_with_flags.array = Some("%2".into());
    let load_rows = |path: &Path| {
        assert_eq!(path, Path::new("p.csv"));
        Ok(b"lr,name\n1e-4,\"a, b\"\n3e-4,\n".to_vec())
    };
    let prepared = try_prepare_with_rows(&source_with_flags, None, load_rows).unwrap();
    assert_eq!(prepared.spec.task_count(), Some(2));
    assert_eq!(prepared.spec.parameters(0), [("lr", "1e-4".into()), ("name", "a, b".into())]);
    let rows = r#""array":{"max_running":2,"each":[{"lr":"1e-4","name":"a, b"},{"lr":"3e-4""#;
    assert!(spec_json(&prepared).contains(rows), "{}", spec_json(&prepared));
    // In a job file, the path of a parameter file is relative to the job file's directory.
    let job_file_source = job_source(Some("dir/job.yaml"), &[]);
    let load_rows = |path: &Path| {
        assert_eq!(path, Path::new("dir/p.jsonl"));
        Ok(b"{\"lr\": 1}\n\n{\"lr\": 2}\n".to_vec())
    };
    let content = b"command: x\narray: { each: p.jsonl, indices: 1 }\n";
    let prepared = try_prepare_with_rows(&job_file_source, Some(content), load_rows).unwrap();
    assert_eq!(prepared.spec.task_count(), Some(1));
    assert_eq!(prepared.spec.parameters(1), [("lr", "2".into())]);
}

#[test]
fn array_flag_merges_with_array_fields_from_set_and_the_job_file() {
    let mut source_with_flags = job_source(Some("job.yaml"), &[]);
    source_with_flags.array = Some("0-11%1".into());
    source_with_flags.set = vec!["array.max_failures=2".into()];
    let prepared = prepare_job(&source_with_flags, "command: x\n");
    let array = r#""array":{"indices":"0-11","max_running":1,"max_failures":2}"#;
    assert!(spec_json(&prepared).contains(array), "{}", spec_json(&prepared));
    source_with_flags.set.clear();
    let prepared =
        prepare_job(&source_with_flags, "command: x\narray: { indices: 5, max_failures: 2 }\n");
    assert!(spec_json(&prepared).contains(array), "{}", spec_json(&prepared));
}

#[test]
fn parameter_file_problems_are_reported_with_those_of_the_job_file() {
    let mut source = job_source(Some("job.yaml"), &[]);
    source.each = Some("p.jsonl".into());
    let rows = b"{\"lr\": 1}\n{\"lr\": \"\\u0000\"}\n{\"l r\": 1}\n{\"lr\" 1}\n{\"seed\": 1}\n";
    let error =
        try_prepare_with_rows(&source, Some(b"command: x\nndoes: 2\n"), |_| Ok(rows.to_vec()))
            .unwrap_err();
    assert_eq!(error.kind, ErrorKind::Invalid);
    for part in ["job.yaml:2:1  ndoes", "p.jsonl:2:8  array.each[1].lr", "p.jsonl:3", "p.jsonl:4"] {
        assert!(error.message.contains(part), "{part}: {}", error.message);
    }
    source.file = Some("-".into());
    source.each = Some("-".into());
    let error = try_prepare(&source, Some(b"command: x\n")).unwrap_err();
    assert!(error.message.contains("standard input"), "{}", error.message);
}

#[test]
fn relative_workdir_is_made_absolute_and_windows_paths_are_refused() {
    let prepare_with_workdir = |workdir: &str| {
        let mut source = job_source(None, &["a"]);
        source.fields.workdir = Some(workdir.into());
        let unchecked = build_unchecked_job(&source, None, panic_on_parameter_file).unwrap();
        unchecked.apply_submit_context(SubmitContext::in_directory("/nowhere/ann")).unwrap().check()
    };
    assert!(
        spec_json(&prepare_with_workdir("exp").unwrap())
            .contains(r#""workdir":"/nowhere/ann/exp""#)
    );
    for windows_path in [r"C:\Users\ann", "c:/Users/ann", r"\\nas\ann"] {
        let error = prepare_with_workdir(windows_path).unwrap_err();
        assert!(error.message.contains("[Y1015]"), "{}", error.message);
    }
}

#[test]
fn only_the_submitters_own_values_are_exempt_from_the_check_of_variables() {
    let mut context = SubmitContext::in_directory("/nowhere/ann");
    context.variables = vec![("OWN".into(), "~/$A".into()), ("OTHER".into(), "/b".into())];
    let check = |env: &str| {
        let text = format!("command: x\nenv: {{{env}}}");
        let source = job_source(Some("a.yaml"), &[]);
        let job = build_unchecked_job(&source, Some(text.as_bytes()), panic_on_parameter_file);
        job.unwrap().apply_submit_context(context.clone()).unwrap().check()
    };
    let prepared = check("OWN: ~/$A").unwrap();
    assert!(spec_json(&prepared).contains(r#""OWN":"~/$A""#) && prepared.warnings.is_empty());
    let error = check("OWN: ~/$A, OTHER: ~/b").unwrap_err();
    assert_eq!(error.problems[0].message, "~ and variables are not replaced in env: OTHER");
}

#[test]
fn inherited_variables_are_sent_as_ordinary_env_entries() {
    let shell_variables = [("LANG", "C"), ("LR", "1"), ("PATH", "~/own"), ("PYTHONPATH", "/lib")];
    let variables =
        shell_variables.map(|(name, value)| (name.to_string(), value.to_string())).to_vec();
    let mut context = SubmitContext::in_directory("/nowhere/ann");
    context.variables = variables;
    context.python_envs = vec![("VIRTUAL_ENV", "/v".to_string())];
    let sent_env = |file: &str, text: &str| {
        let unchecked = build_unchecked_job(
            &job_source(Some(file), &[]),
            Some(text.as_bytes()),
            panic_on_parameter_file,
        )
        .unwrap();
        let prepared = unchecked.apply_submit_context(context.clone()).unwrap().check().unwrap();
        let env = prepared.spec.env.iter().map(|(name, value)| format!("{name}={value}"));
        assert!(!spec_json(&prepared).contains(r#""inherit_env":"#), "{}", spec_json(&prepared));
        env.collect::<Vec<_>>().join(" ")
    };
    assert_eq!(
        sent_env("a.yaml", "command: x\ninherit_env: [LANG, UNSET_VARIABLE]"),
        "LANG=C VIRTUAL_ENV=/v"
    );
    assert_eq!(
        sent_env("a.yaml", "command: x\ninherit_env: [LR]\nenv: {LR: 2}"),
        "LR=2 VIRTUAL_ENV=/v"
    );
    // An inherited `PATH` already includes the virtual environment, so `VIRTUAL_ENV` is omitted.
    assert_eq!(sent_env("a.yaml", "command: x\ninherit_env: [PATH]"), "PATH=~/own");
    assert_eq!(sent_env("a.yaml", "command: x\nenv: {CONDA_PREFIX: /c}"), "CONDA_PREFIX=/c");
    let script = "#!/usr/bin/env python3\n#YARD inherit_env=[all]\n";
    let expected_env = "LANG=C LR=1 PYTHONPATH=/nowhere/ann/src:/lib VIRTUAL_ENV=/v";
    assert_eq!(sent_env("src/a.py", script), expected_env);
}

#[test]
fn python_script_inside_the_code_runs_from_its_uploaded_path() {
    let json_for_script = |file: &str| {
        let mut source = job_source(Some(file), &["--lr", "1"]);
        source.fields.code = Some(".".into());
        let unchecked =
            build_unchecked_job(&source, Some(b"print(__file__)\n"), panic_on_parameter_file)
                .unwrap();
        let context = SubmitContext::in_directory("/nowhere/ann");
        spec_json(&unchecked.apply_submit_context(context).unwrap().check().unwrap())
    };
    let expected_command = r#""command":["/usr/bin/env","python3","${YARD_CODE_DIR}/src/a.py"]"#;
    assert!(
        json_for_script("src/a.py").contains(expected_command),
        "{}",
        json_for_script("src/a.py")
    );
    // A script outside the code directory is not uploaded, so its text becomes the command.
    let text = json_for_script("/elsewhere/a.py");
    assert!(text.contains(r#""command":"print(__file__)"#), "{text}");
}

#[test]
fn single_argument_with_white_space_is_a_shell_command_line() {
    for (words, command) in [
        (&["hostname; echo $YARD_RANK"][..], r#""command":"hostname; echo $YARD_RANK""#),
        (&["a\tb"], r#""command":"a\tb""#),
        (&["hostname"], r#""command":["hostname"]"#),
        (&["echo", "a b"], r#""command":["echo","a b"]"#),
        (&["/opt/my program", "x"], r#""command":["/opt/my program","x"]"#),
    ] {
        let prepared = try_prepare(&job_source(None, words), None).unwrap();
        assert!(spec_json(&prepared).contains(command), "{command}: {}", spec_json(&prepared));
    }
    // With a job file, the same text is an argument of the file's command.
    let prepared = prepare_job(&job_source(Some("job.yaml"), &["a b"]), "command: x\n");
    assert!(spec_json(&prepared).contains(r#""args":["a b"]"#), "{}", spec_json(&prepared));
}

#[test]
fn flags_add_outputs_packages_and_secrets_to_the_file() {
    let mut source = job_source(Some("job.yaml"), &[]);
    source.fields.outputs = ["logs", "ck=/data/ck", "/runs/best-model/"].map(String::from).into();
    source.fields.python = Some("requirements.txt".into());
    source.fields.secret = vec!["HF_TOKEN=hub".into()];
    for outputs in ["[model]", "model", "{model: {}}"] {
        let prepared = prepare_job(&source, &format!("command: x\ncode: .\noutputs: {outputs}"));
        for part in [
            r#""best_model":{"path":"/runs/best-model"},"ck":{"path":"/data/ck"},"logs":{}"#,
            r#""model":{}"#,
            r#""python":"requirements.txt""#,
            r#""HF_TOKEN":{"secret":"hub","as":"env"}"#,
        ] {
            assert!(
                spec_json(&prepared).contains(part),
                "{part} is not in {}",
                spec_json(&prepared)
            );
        }
        assert_eq!(prepared.warnings, Vec::<String>::new());
    }
    let script = "#YARD --secret A=hub\n#YARD --outputs a\n#YARD --outputs b=/b\nx";
    let text = spec_json(&prepare_job(&job_source(Some("a.sh"), &[]), script));
    assert!(text.contains(r#""as":"env""#) && text.contains(r#""a":{},"b":{"path""#), "{text}");

    source.fields.secret = vec!["X".into()];
    source.fields.outputs = vec!["/a/out".into(), "/b/out".into()];
    let error = try_prepare(&source, Some(b"command: x\ncode: .")).unwrap_err();
    for part in ["--secret VARIABLE=SECRET", "two outputs are named out"] {
        assert!(error.message.contains(part), "{}", error.message);
    }
}

#[test]
fn a_single_output_needs_no_brackets() {
    let mut source = job_source(None, &["train", "${YARD_OUTPUT_MODEL}"]);
    source.set = vec!["outputs=model".into()];
    assert!(spec_json(&try_prepare(&source, None).unwrap()).contains(r#""outputs":{"model":{}}"#));
}

#[test]
fn dots_in_parameter_names_become_underscores() {
    let mut source = job_source(Some("job.yaml"), &[]);
    let command = "command: [train, '${YARD_PARAM_MODEL_LR}']";
    let sweep = prepare_job(&source, &format!("{command}\nsweep: {{model.lr: [1, 2]}}"));
    assert_eq!(sweep.spec.parameters(1), [("model_lr", "2".into())]);
    let clashing_names = format!("{command}\nsweep: {{model.lr: [1], model_lr: [2]}}");
    assert!(try_prepare(&source, Some(clashing_names.as_bytes())).is_err());
    source.each = Some("p.csv".into());
    let prepare_with_csv =
        |text: &str| try_prepare_with_rows(&source, Some(command.as_bytes()), |_| Ok(text.into()));
    let prepared = prepare_with_csv("model.lr\n0.1\n").unwrap();
    let parameters = prepared.spec.parameters(0);
    let (first_name, _) = &parameters[0];
    assert_eq!(*first_name, "model_lr");
    let missing_header_error = prepare_with_csv("cat.jpg,cat\ndog.png,dog\n").unwrap_err();
    assert!(missing_header_error.message.contains("cat.jpg is not a valid parameter name"));
}

#[test]
fn grouped_rows_become_one_file_for_each_task() {
    let mut source = job_source(None, &["score", "${YARD_INPUT_ROWS}"]);
    source.each = Some("p.csv".into());
    source.rows_per_task = 2.try_into().ok();
    let prepare_grouped = |source: &JobSource| {
        let unchecked =
            build_unchecked_job(source, None, |_| Ok(b"a,b\n1,x\n2,y\n3,z\n".to_vec()))?;
        unchecked.apply_submit_context(SubmitContext::in_directory("/nowhere/ann"))?.check()
    };
    let prepared = prepare_grouped(&source).unwrap();
    let generated_files = &prepared.generated;
    assert_eq!((prepared.spec.task_count(), generated_files.len()), (Some(2), 2));
    assert_eq!(generated_files[Path::new(".yard-rows/1.jsonl")], b"{\"a\":\"3\",\"b\":\"z\"}\n");
    assert!(
        prepared.code.is_none() && spec_json(&prepared).contains(r#""workdir":"/nowhere/ann""#)
    );
    source.array = Some("2".into());
    assert!(prepare_grouped(&source).unwrap_err().message.contains("creates tasks 0 to 1"));
}

#[test]
fn a_script_that_hides_a_failure_gets_a_warning_however_it_is_run() {
    let script = "#!/bin/bash\npython3 train.py\necho done\n";
    assert!(
        prepare_job(&job_source(Some("a.sh"), &[]), script).warnings[0]
            .contains("`python3 train.py` fails")
    );
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("a.sh"), script).unwrap();
    let unchecked =
        build_unchecked_job(&job_source(None, &["bash", "a.sh"]), None, panic_on_parameter_file)
            .unwrap();
    let context = SubmitContext::in_directory(directory.path().to_str().unwrap());
    let prepared = unchecked.apply_submit_context(context).unwrap().check().unwrap();
    assert!(prepared.warnings[0].contains("in a.sh fails"), "{:?}", prepared.warnings);
}
