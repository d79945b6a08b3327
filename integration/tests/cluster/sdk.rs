//! Runs the Rust SDK's example program, `client/sdk/examples/submit.rs`, against a real cluster.

use crate::world::yard::YardCommand;
use crate::world::{Cluster, Home};
use std::fs;
use std::path::Path;

fn example_command(home: &Home) -> YardCommand {
    home.yard_with_program::<&str>(Path::new(env!("CARGO_BIN_EXE_yard-sdk-example")), &[])
}

#[test]
fn the_example_uploads_code_prints_logs_and_downloads_the_output() {
    let cluster = Cluster::start(1);
    let workdir = cluster.home.work_dir();
    let write =
        |name: &str, text: &str| fs::write(workdir.join(name), text).expect("the disk has space");

    write("train.py", "print('diverged')\nraise SystemExit(3)\n");
    let failed_run = example_command(&cluster.home).run_expecting(1);
    assert_eq!(failed_run.stdout, "diverged\n");
    failed_run.assert_stderr_has(&["JobFailed", "Exited(3)"]);
    assert!(!workdir.join("model").exists());

    let script = "import os, pathlib\n\
                  pathlib.Path(os.environ['YARD_OUTPUT_MODEL'], 'weights').write_text('42')\n\
                  print('trained in', os.getcwd())\n";
    write("train.py", script);
    let result = example_command(&cluster.home).run_ok();
    let directory = result.stdout.strip_prefix("trained in ").expect("the logs are printed");
    assert_ne!(Path::new(directory.trim_end()), workdir, "the job runs the uploaded copy");
    assert_eq!(result.stderr, "", "the SDK prints nothing");
    assert_eq!(
        fs::read_to_string(workdir.join("model/weights")).expect("the output is downloaded"),
        "42"
    );
}

#[test]
fn missing_context_error_suggests_yard_login() {
    example_command(&Home::new())
        .run_expecting(1)
        .assert_stderr_has(&["Unreachable", "yard login"]);
}
