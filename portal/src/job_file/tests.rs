use super::form::{FormValues, OTHER_FIELDS};
use super::*;
use yard_common::limits::SPEC_ENTRIES_MAX;

const JOB_FILES: [&str; 12] = [
    include_str!("../../../common/tests/spec/recipes/alternatives.yaml"),
    include_str!("../../../common/tests/spec/recipes/array.yaml"),
    include_str!("../../../common/tests/spec/recipes/container.yaml"),
    include_str!("../../../common/tests/spec/recipes/elastic.yaml"),
    include_str!("../../../common/tests/spec/recipes/mpi.yaml"),
    include_str!("../../../common/tests/spec/recipes/tensorflow.yaml"),
    r#"{command: a, sweep: {z: [1, 3.10, 1e-4], a: ["10", true, x], m: 0..2}}"#,
    r#"{command: a, array: {each: [{n: 1.50, s: "007"}, {n: 2, s: "1"}], indices: 1}}"#,
    r#"{command: a, search: {lr: log 1e-4..1e-1, o: [null, "8", [1, 2]], w: [16, 32], samples: 3,
        metric: loss, goal: min}}"#,
    r#"{command: [python3, -c, "print('a b')", "", "no", '\d'], experiment: "none", retry: 3}"#,
    r#"{command: "[ -f a ] && b\n  \n\tc\n", env: {A: " 1 ", B: "", C: "a\nb", D: "null"}}"#,
    r#"{command: "true", outputs: {m: {}, p: {path: out}}, image: debian, resources: {gpus: [a:1]},
        mounts: [{name: d, path: /d, read_only: true}], notify: [{on: [failed], webhook: w}]}"#,
];

/// Fills the form from a job file, and converts the form back to a job file.
fn through_form(root: Node) -> Node {
    FormValues::from_job_file(root).to_job_file().unwrap()
}

fn form(values: &[[&str; 2]]) -> FormValues {
    FormValues::read(|name| {
        values.iter().find(|[key, _]| *key == name).map_or("", |[_, value]| value).into()
    })
}

#[test]
fn a_job_is_the_same_after_cloning_and_after_the_form() {
    for yaml in JOB_FILES {
        let spec = JobSpec::from_yaml(yaml).unwrap();
        for root in [parse(yaml).unwrap(), from_canonical(&spec.to_json()).unwrap()] {
            for printed in [to_yaml(&root), to_yaml(&through_form(root))] {
                assert_eq!(JobSpec::from_yaml(&printed).as_ref(), Ok(&spec), "{printed}");
            }
        }
    }
}

#[test]
fn any_text_is_printed_so_that_the_job_file_parser_reads_it_back() {
    let pieces =
        ["", "a", " ", "\n", "\t", ":", "#", "-", "0", "1", "_", ".", "\"", "on", "\u{85}"];
    let pairs = pieces.map(|first| pieces.map(|second| format!("{first}{second}"))).concat();
    for value in pairs.iter().flat_map(|pair| pieces.map(|third| format!("{pair}{third}"))) {
        let arguments = node(Value::List(vec![text(&value)]));
        let variables = mapping([("A", text(&value))]);
        let root = mapping([("command", text("a")), ("args", arguments), ("env", variables)]);
        let yaml = to_yaml(&root);
        let spec = JobSpec::from_yaml(&yaml).unwrap_or_else(|error| panic!("{yaml}{error}"));
        assert_eq!(spec.args[0].as_str(), value);
        assert_eq!(spec.env.values().next().unwrap().as_str(), value);
    }
}

#[test]
fn strings_that_look_like_numbers_keep_their_quotes_in_a_clone_and_in_the_form() {
    let yaml = "command: a\nnodes: 2\nenv:\n  A: \"1.50\"\n  B: \"1e3\"\n  C: \"2027-01-31\"\n";
    let root = from_canonical(&JobSpec::from_yaml(yaml).unwrap().to_json()).unwrap();
    for printed in [to_yaml(&root), to_yaml(&through_form(root))] {
        assert!(yaml.lines().all(|line| printed.lines().any(|it| it == line)), "{printed}");
    }
}

#[test]
fn only_fields_without_their_own_form_input_are_shown_as_yaml() {
    let values = FormValues::from_job_file(parse(JOB_FILES[11]).unwrap());
    let names = ["outputs", "mounts", "notify", "image.ref", OTHER_FIELDS];
    let expected = ["m\np=out", "d:/d:ro", "w: failed", "debian", ""];
    assert_eq!(names.map(|name| values.get(name)), expected);
    let values = FormValues::from_job_file(parse("nodez: 2\nresources: {cpus: 1, x: 2}").unwrap());
    assert_eq!(values.get(OTHER_FIELDS), "nodez: 2\nresources:\n  x: 2\n");
}

#[test]
fn a_multi_line_variable_is_shown_as_yaml_and_the_others_stay_in_the_env_input() {
    let values = FormValues::from_job_file(parse(r#"env: {A: a, B: "b\nX=x", C: c}"#).unwrap());
    assert_eq!(values.get("env"), "A=a\nC=c");
    assert_eq!(values.get(OTHER_FIELDS), "env:\n  B: |-\n    b\n    X=x\n");
}

#[test]
fn malformed_and_conflicting_inputs_are_reported_at_their_input() {
    for (values, expected_input) in [
        (form(&[["env", "A=1\nhunter2"]]), "env"),
        (form(&[["resources.gpus", "[a"]]), "resources.gpus"),
        (form(&[["nodes", "2"], [OTHER_FIELDS, "nodes: 3"]]), "nodes"),
        (form(&[["retry.infra", "2"], [OTHER_FIELDS, "retry: none"]]), "retry.infra"),
        (form(&[[OTHER_FIELDS, "a: ["]]), OTHER_FIELDS),
    ] {
        let error = values.to_job_file().unwrap_err();
        assert_eq!(values.input_of(&error.problems[0]), expected_input);
        assert!(!error.message.contains("hunter2"));
    }
}

#[test]
fn an_input_has_a_limited_number_of_lines() {
    let variables = |count| (0..count).map(|index| format!("V{index}=1\n")).collect::<Vec<_>>();
    let convert = |count| form(&[["env", &variables(count).concat()]]).to_job_file();
    assert!(convert(SPEC_ENTRIES_MAX).is_ok());
    let error = convert(SPEC_ENTRIES_MAX + 1).unwrap_err();
    assert_eq!(error.problems[0].message, format!("cannot read line {}", SPEC_ENTRIES_MAX + 1));
}

#[test]
fn a_field_is_located_by_its_path() {
    let root = parse("command: a\nmounts:\n  - name: a\n  - name: b\n    path: c\n").unwrap();
    let lines = ["mounts[1].path", "mounts[0].path", "queue"].map(|field| line_of(&root, field));
    assert_eq!(lines, [5, 3, 0]);
}

#[test]
fn edits_are_kept_when_a_clone_gets_other_tasks() {
    let rebased = |edited, old, new| {
        let mut root = parse(edited).unwrap();
        let replaced_paths = rebase(&mut root, &parse(old).unwrap(), &parse(new).unwrap());
        (yaml::to_flow_style(&root), replaced_paths.join(" "))
    };
    let one_task = "{name: a, nodes: 1, array: {indices: 3}}";
    assert_eq!(
        rebased("{nodes: 2, array: {indices: 3}}", one_task, "{name: a, nodes: 1, sweep: {z: 1}}"),
        ("{nodes: 2, sweep: {z: 1}}".into(), String::new())
    );
    let all_tasks = "{name: a, nodes: 1, array: {indices: 0-9}}";
    assert_eq!(
        rebased("{array: {indices: 4, max_running: 2}}", one_task, all_tasks),
        ("{array: {max_running: 2, indices: 0-9}}".into(), "array.indices".into())
    );
}
