//! Tests typed parameters, and the spellings of search spaces.

use yard_common::spec::parameter::ParamValue;
use yard_common::spec::search::{Distribution, Pass};
use yard_common::spec::{Draft, JobSpec};

fn search_yaml(fields: &str) -> String {
    format!("command: a\nsearch: {{metric: loss, goal: min, samples: 1, {fields}}}\n")
}

/// Parses a valid job. Also checks that its stored JSON gives the same job, that its resolved YAML
/// gives the same parameters, and that its JSON for agents is valid.
fn parse(yaml: &str) -> JobSpec {
    let draft = Draft::read(yaml.as_bytes(), /* file */ None);
    let spec = draft.validate().unwrap_or_else(|error| panic!("{yaml}{error}"));
    assert_eq!(JobSpec::from_json(&spec.to_json()).unwrap(), spec, "{yaml}");
    let printed_spec = JobSpec::from_yaml(&draft.resolved_yaml(&spec)).unwrap();
    assert_eq!((&printed_spec.search, &printed_spec.sweep), (&spec.search, &spec.sweep), "{yaml}");
    assert!(JobSpec::from_json(&spec.to_json_for_agents()).is_ok(), "{yaml}");
    spec
}

/// The choices of the first parameter of a search.
fn choices(spec: &JobSpec) -> Vec<ParamValue> {
    let param = &spec.search.as_ref().unwrap().params[0];
    let Distribution::Choice(texts) = &param.distribution else { panic!("{param:?}") };
    texts.iter().map(|text| param.typed_value(text.as_str())).collect()
}

fn warnings(fields: &str) -> String {
    let draft = Draft::read(search_yaml(fields).as_bytes(), /* file */ None);
    draft.warnings().iter().map(ToString::to_string).collect()
}

#[test]
fn values_keep_their_types_in_searches_and_sweeps() {
    let list =
        r#"[10, '10', 3.10, 1e-4, .5, true, 'true', null, 'null', [64, .5], {a: "b,c"}, '']"#;
    let json = r#"[10,"10",3.10,1e-4,0.5,true,"true",null,"null",[64,0.5],{"a":"b,c"},""]"#;
    let search = parse(&search_yaml(&format!("x: {list}")));
    assert_eq!(ParamValue::List(choices(&search)).to_json(), json);
    let sweep = parse(&format!("command: a\nsweep: {{x: {list}}}"));
    let rows = format!("command: a\narray: {{each: {}}}", sweep.parameter_rows_json());
    for spec in [sweep, parse(&rows)] {
        let values = (0..12).map(|task| spec.typed_parameters(task).remove(0).1).collect();
        assert_eq!(ParamValue::List(values).to_json(), json);
    }
}

#[test]
fn a_quoted_boolean_stays_a_string_when_a_sweep_becomes_an_array() {
    let sweep = parse("command: a\nsweep: {x: ['False']}");
    let array = parse(&format!("command: a\narray: {{each: {}}}", sweep.parameter_rows_json()));
    // This would be `Some` if the value had become a Boolean.
    assert_eq!(array.row_with_booleans(0), None);
}

#[test]
fn a_job_stored_without_types_infers_only_numbers_and_booleans() {
    let stored_job = |values: &str| {
        let search =
            format!(r#""params":{{"x":{values}}},"metric":"m","goal":"min","pass":"hydra""#);
        JobSpec::from_json(&format!(r#"{{"command":"a","search":{{{search}}}}}"#))
    };
    let spec = stored_job(r#"["10","true","null","[a,b]"]"#).unwrap();
    assert!(!spec.needs_parameter_types());
    assert_eq!(ParamValue::List(choices(&spec)).to_json(), r#"[10,true,"null","[a,b]"]"#);
    assert!(stored_job(r#"["a,b"]"#).is_err());
}

#[test]
fn only_values_that_text_cannot_express_are_stored_with_types() {
    for (fields, needs_types) in [
        ("x: [1, 1e-4, true, adam, 'a,b'], y: 0.1..0.5 by 0.1, pass: flags", false),
        (r#"x: [1, a b, "[1,2]"], pass: hydra"#, false),
        ("x: ['3.10']", true),
        ("x: ['a,b'], pass: hydra", true),
        ("x: [null]", true),
        ("x: [1], pass: argparse", true),
    ] {
        assert_eq!(parse(&search_yaml(fields)).needs_parameter_types(), needs_types, "{fields}");
    }
}

#[test]
fn strings_are_quoted_for_hydra() {
    for (json, expected) in [
        (r#""adam/v1.2 b""#, "adam/v1.2 b"),
        (r#""1_2""#, "'1_2'"),
        (r#""1_000""#, "1_000"),
        (r#""True""#, "True"),
        (r#"["True"]"#, "['True']"),
        (r#""""#, "''"),
        (r#"" a""#, "' a'"),
        (r#""it's \"a\", b=é""#, r#"'it\'s "a", b=é'"#),
        (r#""a\\b\\'c\\""#, r"'a\b\\\'c\\'"),
        (r#""[INST] a [/INST]""#, "'[INST] a [/INST]'"),
        (r#""{question}""#, "'{question}'"),
        (r#""[a,b]""#, "[a,b]"),
        (r#""a\\,b""#, r"a\,b"),
        (r#""a\\,b,c""#, r"'a\,b,c'"),
        (r#""'a,b'""#, "'a,b'"),
        (r#"[1,"1",null,{"a b":"[c]"}]"#, r"[1,'1',null,{a\ b:'[c]'}]"),
    ] {
        let arguments = ParamValue::from_json(json).unwrap().to_arguments("x", Pass::Hydra);
        assert_eq!(arguments, [format!("x={expected}")], "{json}");
    }
}

#[test]
fn the_spellings_of_other_tools_become_lists_and_ranges() {
    for (spelling, meaning) in [
        ("16..64 by 16", "[16, 32, 48, 64]"),
        ("-0.2..0.35 by 0.1", "[-0.2, -0.1, 0.0, 0.1, 0.2, 0.3]"),
        ("1e-5..3e-5 step 1e-5", "[1e-5, 2e-5, 3e-5]"),
        ("{min: 0, max: 1, step: 0.5}", "[0.0, 0.5, 1.0]"),
        ("{min: 2, max: 8}", "2..8"),
        ("{low: 1e-5, high: 0.1, log: true}", "log 1e-5..0.1"),
        ("{distribution: log_uniform_values, min: 1, max: 10}", "log 1.0..10.0"),
        ("{distribution: uniform, min: 0, max: 1}", "0.0..1.0"),
        ("{distribution: q_uniform, min: 8, max: 24, q: 8}", "[8, 16, 24]"),
        ("{distribution: categorical, values: [a, '1']}", "[a, '1']"),
        ("{value: [1, 2]}", "[[1, 2]]"),
        ("loguniform(1e-5, 1e-1)", "log 1e-5..0.1"),
        ("tune.uniform(0, 1)", "0.0..1.0"),
        ("uniform(0., .5)", "0.0..0.5"),
        ("quniform(0, .5, .25)", "[0.0, 0.25, 0.5]"),
        ("choice(adam, 1, true)", "[adam, 1, true]"),
        (r#""choice(['a,b', '1'])""#, "['a,b', '1']"),
        ("range(0, 6, 2)", "[0, 2, 4]"),
        ("range(0, 0.3, 0.1)", "[0.0, 0.1, 0.2]"),
        ("range(5)", "0..4"),
        ("10", "[10]"),
        ("null", "[null]"),
        ("../data/v1-2", "[../data/v1-2]"),
    ] {
        let [spec, expected] = [spelling, meaning]
            .map(|values| parse(&search_yaml(&format!("params: {{x: {values}, y: {values}}}"))));
        assert_eq!(spec, expected, "{spelling}");
    }
    let [long_goal, short_goal] =
        ["maximize", "max"].map(|goal| parse(&search_yaml("x: [1]").replace("min", goal)));
    assert_eq!(long_goal, short_goal);
    assert_eq!(parse("command: a\nsweep: {x: 0.1..0.3 by 0.1}").parameters(2)[0].1, "0.3");
}

#[test]
fn a_text_with_an_ellipsis_is_one_value_of_a_sweep() {
    let spec = parse("command: a\nsweep: {prompt: Think... step by step}");
    assert_eq!(spec.parameters(0)[0].1, "Think... step by step");
}

#[test]
fn an_ambiguous_or_mistyped_search_space_is_rejected_with_a_fix() {
    for (fields, expected_fix) in [
        ("x: randint(1, 5)", "int 1..5 to include 5, or int 1..4"),
        ("x: {distribution: log_uniform, min: -9.21034, max: 0}", "log 1.000e-4..1.000e0"),
        ("x: log_uniform(1e-5, 0.1)", "log 1e-5..0.1 for values"),
        ("x: quniform(1, 10, 4)", "1..10 by 4"),
        ("x: normal(0, 1)", "log 1e-5..1e-1"),
        ("x: {min: 1, max: 9, stpe: 2}", "with step or log"),
        ("x: log 1..8 by 2", "list the values"),
        ("x: 0..1 by 0.0001", "larger step"),
        ("x: 1..9 by 0", "positive"),
        ("x: [[no]]", "\"no\""),
        ("params: {x: 0.1-0.5}", "0.0..0.5"),
        ("params: {x: 'adam,sgd'}", "[4, 8]"),
        ("params: {x: log 1e-5 1e-1}", "log 1e-5..1e-1"),
        ("x: [1], sample: 8", "write samples"),
        ("x: [1], max_trials: 8", "write samples"),
        ("x: [1], early_stopping: {min_steps: 1}", "write early_stop"),
        ("x: [1], seed: {values: [1, 2]}", "params: {seed"),
    ] {
        let problems = JobSpec::from_yaml(&search_yaml(fields)).unwrap_err();
        assert!(
            matches!(problems.list(), [problem] if problem.fix.contains(expected_fix)),
            "{fields}: {problems:?}"
        );
    }
}

#[test]
fn values_that_may_be_misread_get_a_warning() {
    for (fields, expected) in [
        ("amp: [true, false], pass: flags", "pass: argparse"),
        ("depth: [None, 5]", "gets the string None"),
        ("lr: [log 1e-5..1e-3]", "gets the string log 1e-5..1e-3"),
        ("x: [1], timeout: 60", "timeout is not a setting"),
        ("lr: ['1e-4'], pass: hydra", "as a number, a Boolean or null"),
        ("amp: ['True', 'False'], pass: hydra", "as a number, a Boolean or null"),
        ("amp: ['false'], pass: hydra", "as a number, a Boolean or null"),
        ("steps: ['10_000'], pass: hydra", "as a number, a Boolean or null"),
        ("token: ['[CLS]'], pass: hydra", "as a list"),
    ] {
        assert!(warnings(fields).contains(expected), "{fields}: {}", warnings(fields));
    }
    for fields in [
        "amp: [true, false], pass: argparse",
        "amp: ['true', 'false'], pass: flags",
        "params: {timeout: 60}",
        "norm: ['None', none], data: [../a]",
        "version: ['10', '3.10'], lr: [1e-4], pass: hydra",
    ] {
        assert_eq!(warnings(fields), "", "{fields}");
    }
}
