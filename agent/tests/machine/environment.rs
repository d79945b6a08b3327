//! What processes of jobs find in their environment, by launcher: `environment.txt` holds it all.
//! Of what is no plain rank, only what differs from one stands there; `-NAME`: it has none.
//!
//! `UPDATE=1` writes down what they find now, to be read as a diff.

use crate::machine::world::{Node, Root, assignment, id, one, variables, wanted};
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use yard_agent::driver::Options;
use yard_agent_base::cgroup::GrantedGpu;
use yard_agent_base::logs::{Kind, Writer};
use yard_agent_shim::launch::TaskParams;
use yard_core::agent::DesiredPhase;

/// What differs between machines.
const OF_MACHINE: [&str; 5] = ["HOME", "LOGNAME", "SHELL", "USER", "OMPI_MCA_mtl"];

/// Stands in for a launcher's program: says how it was called and what it found; starts nothing.
const PROGRAM: &str = "#!/bin/sh\n\
    for word; do at=$((at + 1)); printf 'word %02d=%s\\n' $at \"$word\"; done\n\
    tr '\\0' '\\n' </proc/$$/environ\n";

/// What the command and `prepare` of a job find.
async fn found(launch: &str, writer: Writer) -> [BTreeMap<String, String>; 2] {
    // More than one it starts itself.
    let ranks = if launch == "custom" { 1 } else { 2 };
    let tools = tempfile::tempdir().unwrap();
    let program = tools.path().join("mpirun");
    std::fs::write(&program, PROGRAM).unwrap();
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", tools.path().display(), Options::JOB_PATH);
    let mut node = Node::with(Root::new(), "n1", |options| options.job_path = path).await;
    let mut detail = assignment(&format!(
        "command: [env]\nprepare: [env]\nlaunch: {launch}\nranks_per_node: {ranks}\n\
         env: {{OWN: '${{HOME}}'}}\ncheckpoint: {{dir: /share/checkpoints}}\n\
         resources: {{gpus: {{count: 2, visible: rank}}}}"
    ));
    let gpu = |index: u32| GrantedGpu { uuid: format!("GPU-{index}"), index };
    detail.gpus = (0..2).map(gpu).collect();
    detail.params = vec![TaskParams { task: 0, params: vec![("lr".into(), "0.1".into())] }];
    node.desire(vec![wanted(1, one(), DesiredPhase::Run)], vec![(id(1), detail)]).await;
    node.until(|heard| heard.is_reaped(id(1))).await;
    let own = [(tools.path(), "<TOOLS>"), (node.root.path(), "<ROOT>")];
    [writer, Writer::Prepare].map(|writer| told(&node.output(0, writer, Kind::Out), &own))
}

/// What is the same whenever and wherever it runs.
fn told(output: &str, own: &[(&Path, &str)]) -> BTreeMap<String, String> {
    let mut output = output.to_string();
    for (path, name) in own {
        output = output.replace(&path.display().to_string(), name);
    }
    let mut all = variables(&output);
    all.retain(|name, _| !OF_MACHINE.contains(&name.as_str()));
    // It is another one where somebody has the usual one.
    if let Some(port) = all.get("MASTER_PORT").cloned() {
        all.values_mut().for_each(|value| *value = value.replace(&port, "<PORT>"));
    }
    all
}

#[tokio::test]
async fn what_jobs_find_is_what_was_written_down() {
    let mut now = String::new();
    let mut usual = BTreeMap::new();
    for (launch, writer) in [
        ("plain", Writer::Rank(1)),
        ("torch", Writer::Rank(1)),
        ("mpi", Writer::Launcher),
        ("custom", Writer::Rank(0)),
    ] {
        for (what, all) in ["command", "prepare"].into_iter().zip(found(launch, writer).await) {
            assert!(!all.is_empty(), "{launch}, {what}: it has said nothing");
            now += &format!("{launch}, {what}\n");
            for (name, value) in all.iter().filter(|(name, value)| usual.get(*name) != Some(*value))
            {
                now += &format!("  {name}={value}\n");
            }
            let gone = usual.keys().filter(|name| !all.contains_key(*name));
            gone.for_each(|name| now += &format!("  -{name}\n"));
            if usual.is_empty() {
                usual = all;
            }
        }
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/machine/environment.txt");
    if std::env::var_os("UPDATE").is_some() {
        return std::fs::write(&path, &now).unwrap();
    }
    let then = include_str!("environment.txt");
    let differs = then.lines().zip(now.lines()).find(|(then, now)| then != now);
    assert!(then == now, "{}: {differs:?}\n{now}", path.display());
}
