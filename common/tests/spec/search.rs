//! Tests the `search` and `batch` fields.

use yard_common::spec::JobSpec;

fn search(fields: &str) -> String {
    format!("command: a\nsearch: {{metric: loss, goal: min, {fields}}}\n")
}

#[test]
fn parameters_keep_their_names_and_distributions() {
    let fields = "+opt.lr: LOG 1e-5 .. 1e-1, b: int 0..1, c: uniform 0..1, d: log 2..64, \
                  params: {seed: [1]}";
    let spec = JobSpec::from_yaml(&search(&format!("{fields}, seed: 7, samples: 60"))).unwrap();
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
fn each_mistake_is_one_error_with_its_fix() {
    let too_many_params: Vec<_> = (0..33).map(|index| format!("p{index}: [1]")).collect();
    for (yaml, fix) in [
        (search("samples: 3"), "add one"),
        (search("a: 0.1..0.2"), "add samples"),
        (search("a: [1], method: tpe"), "add samples"),
        (search("a: 1..2001"), "random search"),
        (search("a: 0.1..0.2, sample: 9"), "write samples"),
        (search("a: [1], seed: [1, 2]"), "params: {seed"),
        (search("a: {min: 1, max: 2}"), "log 1e-5..1e-1"),
        (search("a: ['1,2'], pass: hydra"), "for a list"),
        (search("a: 0..1"), "0.0..1.0"),
        (search("a: 0...5"), "0.0..0.5"),
        (search("a: 2..1"), "lower end first"),
        (search("a: log 0..5"), "1e-8"),
        (search("a: 0..inf"), "1e-4"),
        (search("a.b: [1], a-b: [2]"), "rename one"),
        (search(&too_many_params.join(", ")), "remove some"),
        (search(&format!("a: [{}], samples: 2000", "x".repeat(999))), "shorter values"),
        (search("a: [1], early_stop: asha"), "min_steps"),
        (search("a: [1], early_stop: {min_steps: 1, pause: true}"), "add checkpoint"),
        (search("a: [1], max_gpu_hours: 5"), "resources.gpus"),
        (search("a: [1]") + "array: 0-3", "keep one"),
        ("command: a\nnodes: 4\nbatch: {items: /a, output: /b}".into(), "batch.workers"),
    ] {
        let problems = JobSpec::from_yaml(&yaml).unwrap_err();
        assert!(
            matches!(problems.list(), [problem] if problem.fix.contains(fix)),
            "{yaml}: {problems:?}"
        );
    }
}
