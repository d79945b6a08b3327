//! Tests the job-file fields `search` (hyperparameter search) and `batch` (batch scoring).

use yard_common::spec::JobSpec;

fn job_with_search(fields: &str) -> String {
    format!("command: a\nsearch: {{metric: loss, goal: min, {fields}}}\n")
}

#[test]
fn parameters_keep_their_names_and_distributions() {
    // `+opt.lr` is a name in Hydra's syntax. The parameter `seed` is under `params`, because
    // `search` has a field of that name.
    let fields = "+opt.lr: LOG 1e-5 .. 1e-1, b: int 0..1, c: uniform 0..1, d: log 2..64, \
                  params: {seed: [1]}";
    let spec =
        JobSpec::from_yaml(&job_with_search(&format!("{fields}, seed: 7, samples: 60"))).unwrap();
    let json = spec.to_json();
    for expected_fragment in [
        r#""+opt.lr":"log 1e-5..0.1","b":"int 0..1","c":"0.0..1.0""#,
        r#""d":"log 2..64","seed":["1"]"#,
    ] {
        assert!(json.contains(expected_fragment), "{json}");
    }
    assert_eq!((spec.task_count(), JobSpec::from_json(&json).unwrap()), (Some(60), spec));
}

#[test]
fn each_mistake_causes_one_problem_with_its_fix() {
    let too_many_params: Vec<_> = (0..33).map(|index| format!("p{index}: [1]")).collect();
    for (yaml, expected_fix) in [
        (job_with_search("samples: 3"), "add one"),
        (job_with_search("a: 0.1..0.2"), "add samples"),
        (job_with_search("a: [1], method: tpe"), "add samples"),
        (job_with_search("a: 1..2001"), "random search"),
        (job_with_search("a: 0.1..0.2, sample: 9"), "write samples"),
        (job_with_search("a: [1], seed: [1, 2]"), "params: {seed"),
        (job_with_search("a: {min: 1}"), "log 1e-5..1e-1"),
        (job_with_search("a: 0..1"), "0.0..1.0"),
        (job_with_search("a: 0...5"), "0.0..0.5"),
        (job_with_search("a: 2..1"), "lower end first"),
        (job_with_search("a: log 0..5"), "1e-8"),
        (job_with_search("a: 0..inf"), "1e-4"),
        (job_with_search("a.b: [1], a-b: [2]"), "rename one"),
        (job_with_search(&too_many_params.join(", ")), "remove some"),
        (job_with_search(&format!("a: [{}], samples: 2000", "x".repeat(999))), "shorter values"),
        (job_with_search("a: [1], early_stop: asha"), "min_steps"),
        (job_with_search("a: [1], early_stop: {min_steps: 1, pause: true}"), "add checkpoint"),
        (job_with_search("a: [1], max_gpu_hours: 5"), "resources.gpus"),
        (job_with_search("a: [1]") + "array: 0-3", "keep one"),
        ("command: a\nnodes: 4\nbatch: {items: /a, output: /b}".into(), "batch.workers"),
        ("command: a\nbatch: {items: a}\noutputs: [Results]".into(), "rename this output"),
        ("command: a\nbatch: {items: $YARD_INPUT_DATA/a}".into(), "add that input"),
        ("command: a\nbatch: {items: '${YARD_CODE_DIR}'}".into(), "add code"),
    ] {
        let problems = JobSpec::from_yaml(&yaml).unwrap_err();
        assert!(
            matches!(problems.list(), [problem] if problem.fix.contains(expected_fix)),
            "{yaml}: {problems:?}"
        );
    }
}

#[test]
fn a_batch_without_an_output_path_gets_an_output_named_results() {
    let output_names = |yaml: &str| -> Vec<String> {
        let spec = JobSpec::from_yaml(yaml).unwrap();
        assert_eq!(JobSpec::from_json(&spec.to_json()).unwrap(), spec);
        spec.outputs.0.keys().map(ToString::to_string).collect()
    };
    assert_eq!(output_names("command: a\nbatch: {items: a}\noutputs: [b]"), ["b", "results"]);
    assert!(output_names("command: a\nbatch: {items: a, output: /b}").is_empty());
}
