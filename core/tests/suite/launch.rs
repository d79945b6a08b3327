//! Golden tests of launch specs. Each `launch/*.txt` holds a job file, `----`, and the launch spec
//! of each node of the gang. Consecutive nodes with equal specs are listed once. Default settings
//! appear only in `plain.txt`.
//!
//! `UPDATE=1` rewrites the files with the current results; review the diff.

// These tests read files and one environment variable; core itself may not.
#![allow(clippy::disallowed_methods)]

use std::path::{Path, PathBuf};
use yard_common::Amounts;
use yard_common::spec::JobSpec;
use yard_core::compile::{self, Context};
use yard_core::launch::{
    Gang, GangNode, LAUNCHERS, LaunchSpec, Network, Program, Route, Sources, Starter, Starts,
    Variable, Word, Wrapper, compile,
};

const SEPARATOR: &str = "----\n";
/// The addresses of a gang's nodes.
const ADDRESSES: [&str; 5] = ["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4", "10.0.0.5"];

fn golden_files() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/launch");
    let entries = std::fs::read_dir(&directory).expect("tests/launch can be read");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    paths
}

/// The nodes of a job's gang at its minimum size.
fn gang(spec: &JobSpec) -> Vec<GangNode<'static>> {
    let plan = compile::compile(spec, &Context::NONE);
    let node = |(group, requested): (usize, &yard_core::job::Group)| {
        let group = u8::try_from(group).unwrap();
        let node = GangNode { group, address: "", ranks: requested.ranks_per_node };
        std::iter::repeat_n(node, requested.nodes_min as usize)
    };
    let nodes = plan.shape.groups.iter().enumerate().flat_map(node);
    nodes.zip(ADDRESSES).map(|(node, address)| GangNode { address, ..node }).collect()
}

/// Renders the launch specs of a job, omitting the settings in `defaults`.
fn render_job(yaml: &str, defaults: &[String]) -> String {
    let spec = JobSpec::from_yaml(yaml).unwrap_or_else(|problems| panic!("{problems}\n{yaml}"));
    let nodes = gang(&spec);
    let amounts = Amounts { cpu_milli: 8_000, ..Amounts::ZERO };
    let route = |node: &GangNode<'_>| Route {
        address: node.address.into(),
        interface: Some("eth1".into()),
        rdma: None,
    };
    let subnet = Some("10.0.0.0/24".into());
    let network = Network { subnet, routes: nodes.iter().map(route).collect() };
    let gang = |here| Gang { network: Some(&network), ..Gang::new(&nodes, here, amounts) };
    let launch = |here| compile(&spec, &gang(here), &Sources::NONE).unwrap();
    let specs: Vec<(usize, LaunchSpec)> =
        (0..nodes.len()).map(|index| (index, launch(index))).collect();
    let mut out = String::new();
    for equal_specs in specs.chunk_by(|(_, a), (_, b)| a == b) {
        let (first, launch) = &equal_specs[0];
        let (last, _) = &equal_specs[equal_specs.len() - 1];
        let (processes, settings) = render_spec(launch);
        let settings = settings.iter().filter(|line| !defaults.contains(line));
        let settings: String = settings.map(|line| format!("  {line}\n")).collect();
        out += &format!("nodes {first} to {last}\n{processes}{settings}");
        let bytes = minicbor::to_vec(launch).unwrap();
        assert_eq!(minicbor::decode::<LaunchSpec>(&bytes).unwrap(), *launch);
    }
    out
}

/// Renders a launch spec: a description of the processes, and one line per setting. A new field
/// causes a compile error until it is handled here.
fn render_spec(launch: &LaunchSpec) -> (String, Vec<String>) {
    let LaunchSpec {
        starts,
        program,
        prepare,
        variables,
        env,
        workdir,
        umask,
        limits,
        stop,
        checkpoint,
        output,
        gpus,
        port,
        expected,
        silence_ms,
        shell,
        preflight,
        wrappers,
        code,
        packages,
        python,
        mounts,
        inputs,
        outputs,
        secrets,
        prepare_ms,
        // These come from the job, and are the same for all launchers.
        locality: _,
        image: _,
        // The variables show the same network.
        interface: _,
        gang_devices: _,
        metrics: _,
        tracker: _,
        trial: _,
        worker: _,
    } = launch;
    let mut text = render_starts(starts);
    text += &format!("  program\n{}", render_program(program));
    if let Some(step) = prepare {
        text += &format!("  prepare {} ms\n{}", step.timeout_ms, render_program(&step.program));
    }
    for Wrapper { name, text: script } in wrappers {
        let lines: String = script.lines().map(|line| format!("    {line}\n")).collect();
        text += &format!("  wrapper {name}\n{lines}");
    }
    text += &render_variables("variables", variables);
    text += &render_variables("env", env);
    let python = python.as_ref().map_or(String::new(), |python| format!(" {python:?}"));
    let settings = vec![
        format!("workdir {workdir:?}"),
        format!("umask {umask:03o}"),
        format!("{limits:?}"),
        format!("{stop:?}"),
        format!("checkpoint {checkpoint:?}"),
        format!("{output:?}"),
        format!("{gpus:?}"),
        format!("port {port:?}"),
        format!("expected {expected:?}"),
        format!("silence_ms {silence_ms:?}"),
        format!("shell {shell}"),
        format!("preflight {preflight}"),
        format!("code {code:?}"),
        format!("packages {packages:?}{python}"),
        format!("mounts {mounts:?}"),
        format!("inputs {inputs:?}"),
        format!("outputs {outputs:?}"),
        format!("secrets {secrets:?}"),
        format!("prepare_ms {prepare_ms:?}"),
    ];
    (text, settings)
}

fn render_starts(starts: &Starts) -> String {
    match starts {
        Starts::Ranks | Starts::FirstRank => format!("  starts {starts:?}\n"),
        Starts::Program(Starter { words, variables, mpi }) => {
            let words = render_words(words);
            let variables = render_variables("with", variables);
            format!("  starts a program\n{words}{variables}  {mpi:?}\n")
        }
    }
}

fn render_program(program: &Program) -> String {
    let script = program.script.as_ref();
    let script = script.map(|script| {
        format!("    {:?} .{}: {:?}\n", script.reader, script.extension, script.text)
    });
    render_words(&program.words) + &script.unwrap_or_default()
}

fn render_words(words: &[Word]) -> String {
    words.iter().map(|word| format!("    {word:?}\n")).collect()
}

fn render_variables(heading: &str, variables: &[Variable]) -> String {
    let lines =
        variables.iter().map(|variable| format!("    {}={}\n", variable.name, variable.value));
    let lines: String = lines.collect();
    if lines.is_empty() { lines } else { format!("  {heading}\n{lines}") }
}

#[test]
fn launch_specs_match_the_golden_files() {
    let update = std::env::var_os("UPDATE").is_some();
    let plain = JobSpec::from_yaml("command: a").unwrap();
    let node = [GangNode { group: 0, address: "a", ranks: 1 }];
    let gang = Gang::new(&node, 0, Amounts::ZERO);
    let (_, defaults) = render_spec(&compile(&plain, &gang, &Sources::NONE).unwrap());
    for path in golden_files() {
        let defaults = if path.ends_with("plain.txt") { &[][..] } else { &defaults };
        let text = std::fs::read_to_string(&path).unwrap();
        let (yaml, expected) = text.split_once(SEPARATOR).unwrap_or((&text, ""));
        let actual = render_job(yaml, defaults);
        if update {
            std::fs::write(&path, format!("{yaml}{SEPARATOR}{actual}")).unwrap();
            continue;
        }
        let first_difference =
            expected.lines().zip(actual.lines()).find(|(expected, actual)| expected != actual);
        assert!(expected == actual, "{}: {first_difference:?}\n{actual}", path.display());
    }
}

#[test]
fn every_launcher_has_a_golden_file() {
    let paths = golden_files();
    for launcher in LAUNCHERS {
        let name = format!("{}.txt", launcher.launch);
        assert!(paths.iter().any(|path| path.ends_with(&name)), "tests/launch has no {name}");
    }
}
