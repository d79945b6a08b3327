//! The example of the Rust SDK, built from its own source file, against a real cluster.

use crate::world::yard::Yard;
use crate::world::{Cluster, Home};
use std::fs;
use std::path::Path;

fn example(home: &Home) -> Yard {
    home.yard_of::<&str>(Path::new(env!("CARGO_BIN_EXE_yard-sdk-example")), &[])
}

#[test]
fn the_example_uploads_code_prints_logs_and_downloads_the_output() {
    let cluster = Cluster::start(1);
    let work = cluster.home.work();
    let write = |name: &str, text: &str| fs::write(work.join(name), text).expect("there is room");

    write("train.py", "print('diverged')\nraise SystemExit(3)\n");
    let failed = example(&cluster.home).exits(1);
    assert_eq!(failed.out, "diverged\n");
    failed.says(&["JobFailed", "Exited(3)"]);
    assert!(!work.join("model").exists());

    let script = "import os, pathlib\n\
                  pathlib.Path(os.environ['YARD_OUTPUT_MODEL'], 'weights').write_text('42')\n\
                  print('trained in', os.getcwd())\n";
    write("train.py", script);
    let ran = example(&cluster.home).ok();
    let directory = ran.out.strip_prefix("trained in ").expect("the logs are printed");
    assert_ne!(Path::new(directory.trim_end()), work, "the job runs the uploaded copy");
    assert_eq!(ran.err, "", "the SDK prints nothing");
    assert_eq!(fs::read_to_string(work.join("model/weights")).expect("it is downloaded"), "42");
}

#[test]
fn without_a_context_the_error_has_a_fix() {
    example(&Home::new()).exits(1).says(&["Unreachable", "yard login"]);
}
