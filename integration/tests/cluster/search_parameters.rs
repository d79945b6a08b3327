//! How the parameters of searches and sweeps reach the program and the results.
#![allow(clippy::unwrap_used)]

use crate::metrics::{json_items, run_script_job};
use crate::world::Cluster;
use serde_json::{Value, json};
use std::fs;

#[test]
fn typed_values_reach_the_program_and_the_results() {
    let cluster = Cluster::start(1);
    let params = "a: [true], b: [false], c: [null], d: [[64, 8]], e: ['10', 10], f.G: [3.10], \
                  h: ['x, \"y\"']";
    let script =
        r#"yard report mAP=-$YARD_TASK_INDEX; echo "$YARD_PARAMS"; printf '<%s>' "$YARD_PARAM_E""#;
    for (pass_mode, expected_arguments) in [
        ("flags", r#"<--a=true><--b=false><--d=[64,8]><--e=10><--f.G=3.10><--h=x, "y">"#),
        ("argparse", r#"<--a><--d><64><8><--e=10><--f.G=3.10><--h=x, "y">"#),
        ("hydra", r#"<a=true><b=false><c=null><d=[64,8]><e='10'><f.G=3.10><h='x, "y"'>"#),
    ] {
        let fields = format!(
            "search: {{{params}, metric: mAP, goal: maximize, pass: {pass_mode}}}\n\
             skip_checks: [parameters, arguments]"
        );
        let job = run_script_job(&cluster, &fields, script);
        let logs = cluster.yard(&["logs", &format!("{job}[0]")]).run_ok().stdout;
        let (params_json, arguments) = logs.split_once('\n').unwrap();
        // The arguments are appended to the script's `printf`, after `$YARD_PARAM_E`, which is 10.
        assert_eq!(arguments.trim_end(), format!("<10>{expected_arguments}"));
        let expected = json!({
            "a": true, "b": false, "c": null, "d": [64, 8], "e": "10", "f.G": 3.1, "h": "x, \"y\"",
        });
        assert_eq!(serde_json::from_str::<Value>(params_json).unwrap(), expected);
        let results = json_items(&cluster, &["results", &job]);
        assert_eq!(results[0]["typed_parameters"], expected);
        assert_eq!(results[1]["typed_parameters"]["e"], 10);
        assert_eq!(cluster.json(&["show", &job])["search"]["best"]["typed_parameters"], expected);
        let csv = cluster.yard(&["results", &job, "-ocsv"]).run_ok().stdout;
        assert!(csv.starts_with("job,task,state,mAP,step,a,b,c,d,e,f.G,h\n"), "{csv}");
    }
}

#[test]
fn a_sweep_keeps_its_types_even_in_a_retry() {
    let cluster = Cluster::start(1);
    let fields = "sweep: {C: ['10', null, [1]], lr: [1e-4]}";
    let job = run_script_job(&cluster, fields, r#"echo "$YARD_PARAMS"; yard report mAP=1"#);
    let retry = cluster.json(&["retry", &format!("{job}[0]")])["id"].to_string();
    cluster.yard(&["wait", &retry]).run_ok();
    for job in [&job, &retry] {
        let logs = cluster.yard(&["logs", &format!("{job}[0]")]).run_ok().stdout;
        assert_eq!(logs, "{\"C\":\"10\",\"lr\":1e-4}\n");
        let results = json_items(&cluster, &["results", job]);
        assert_eq!(results[0]["typed_parameters"], json!({"C": "10", "lr": 1e-4}));
    }
    let csv = cluster.yard(&["results", &job, "-ocsv"]).run_ok().stdout;
    let header = csv.lines().next().unwrap();
    assert!(header.starts_with("task,C,lr,state,") && header.contains(",mAP,"), "{csv}");
}

#[test]
fn a_retry_of_a_sweep_gives_each_task_the_same_parameters() {
    let cluster = Cluster::start(1);
    let job = run_script_job(&cluster, "sweep: {seed: [1, 2], batch: [8, 16]}", "true");
    let retry = cluster.json(&["retry", &job])["id"].to_string();
    let parameters_of_task_1 =
        |job: &str| json_items(&cluster, &["results", job])[1]["typed_parameters"].clone();
    assert!(parameters_of_task_1(&job).is_object());
    assert_eq!(parameters_of_task_1(&retry), parameters_of_task_1(&job));
}

#[test]
fn parameters_that_would_not_reach_the_program_are_refused() {
    let cluster = Cluster::start(1);
    for (name, text) in [
        ("train.py", "import argparse"),
        ("typo.py", "os.environ.get('YARD_PARAM_lr', 1)"),
        ("partial.py", "os.environ['YARD_PARAM_LR']"),
        ("importer.py", "from settings import values"),
        ("settings.py", "values = json.loads(os.environ['YARD_PARAMS'])"),
        ("drops.sh", "# \"$@\"\necho \"$@\"\npython3 train.py"),
        ("outer.sh", "exec bash drops.sh \"$@\""),
        ("forwards.sh", "python3 train.py \"$@\""),
        ("parses.sh", ". utils/parse_options.sh\npython3 train.py"),
        ("runs_importer.sh", "python3 importer.py"),
    ] {
        fs::write(cluster.home.work_dir().join(name), text).unwrap();
    }
    // An empty `expected_error` means that the job must be accepted.
    for (pass_mode, flags, command, expected_error) in [
        ("flags", "--code .", &["bash", "drops.sh"][..], "in drops.sh, write \"$@\""),
        ("hydra", "", &["cd . && sh outer.sh"], "in drops.sh, write \"$@\""),
        ("flags", "--code .", &["bash -c \"python3 train.py\""], "after -c"),
        ("env", "--code .", &["python3", "train.py"], "no parameter reaches the program"),
        ("env", "", &["python3", "typo.py"], "write YARD_PARAM_LR"),
        ("env", "--code .", &["python3", "partial.py"], "YARD_PARAM_WD has no effect"),
        ("flags", "--code .", &["bash", "forwards.sh"], ""),
        // This script drops its arguments, but `settings.py` reads `YARD_PARAMS`.
        ("flags", "--code .", &["bash", "runs_importer.sh"], ""),
        ("flags", "--code .", &["bash", "parses.sh"], ""),
        ("env", "", &["python3", "importer.py"], ""),
        ("env", "--code . --image ubuntu", &["/opt/bin/fit"], ""),
    ] {
        let search =
            format!("search={{lr: [1, 2], wd: [1], pass: {pass_mode}, metric: m, goal: min}}");
        let flags: Vec<&str> = flags.split_whitespace().collect();
        let arguments = [&["submit", "--dry-run", "--set", &search][..], &flags, &["--"], command];
        let result = cluster.yard(&arguments.concat()).run();
        result.assert_stderr_has(&[expected_error]);
        assert_eq!(result.exit_code == 0, expected_error.is_empty(), "{result}");
    }
}
