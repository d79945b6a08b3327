//! What agents are told to carry out: `launch/*.txt` hold a job file, `----`, and the launch spec
//! of each node of its gang, once for neighbours that have the same. What a job has in common with
//! that of `plain.txt` stands there alone.
//!
//! `UPDATE=1` writes down what comes of the jobs now, to be read as a diff.

// These tests read files and one environment variable; core itself may not.
#![allow(clippy::disallowed_methods)]

use std::path::{Path, PathBuf};
use yard_common::Amounts;
use yard_common::spec::JobSpec;
use yard_core::job::{self, Context};
use yard_core::launch::{
    Gang, GangNode, LAUNCHERS, LaunchSpec, Network, Program, Route, Sources, Starter, Starts,
    Variable, Word, Wrapper, compile,
};

const BREAK: &str = "----\n";
/// Of the nodes of a gang.
const ADDRESSES: [&str; 5] = ["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4", "10.0.0.5"];

fn files() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/launch");
    let entries = std::fs::read_dir(&folder).expect("tests/launch can be read");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    paths
}

/// The nodes that a job gets when it gets as few as it can do with.
fn gang(spec: &JobSpec) -> Vec<GangNode<'static>> {
    let plan = job::compile(spec, &Context::NONE);
    let node = |(group, of): (usize, &job::Group)| {
        let group = u8::try_from(group).unwrap();
        let node = GangNode { group, address: "", ranks: of.ranks_per_node };
        std::iter::repeat_n(node, of.nodes_min as usize)
    };
    let nodes = plan.shape.groups.iter().enumerate().flat_map(node);
    nodes.zip(ADDRESSES).map(|(node, address)| GangNode { address, ..node }).collect()
}

/// The launch specs of a job, without the settings that are usual.
fn told(yaml: &str, usual: &[String]) -> String {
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
    let all: Vec<(usize, LaunchSpec)> = (0..nodes.len()).map(|at| (at, launch(at))).collect();
    let mut out = String::new();
    for alike in all.chunk_by(|(_, a), (_, b)| a == b) {
        let ((first, launch), (last, _)) = (&alike[0], &alike[alike.len() - 1]);
        let (what, settings) = text(launch);
        let settings = settings.iter().filter(|line| !usual.contains(line));
        let settings: String = settings.map(|line| format!("  {line}\n")).collect();
        out += &format!("nodes {first} to {last}\n{what}{settings}");
        let bytes = minicbor::to_vec(launch).unwrap();
        assert_eq!(minicbor::decode::<LaunchSpec>(&bytes).unwrap(), *launch);
    }
    out
}

/// A launch spec for people: what is started, and settings in a line each. A field that is new does
/// not compile before it is shown.
fn text(launch: &LaunchSpec) -> (String, Vec<String>) {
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
        // They come from the job, and are the same whoever launches it.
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
    let mut what = starts_of(starts);
    what += &format!("  program\n{}", program_of(program));
    if let Some(prepare) = prepare {
        what += &format!("  prepare {} ms\n{}", prepare.timeout_ms, program_of(&prepare.program));
    }
    for Wrapper { name, text } in wrappers {
        let lines: String = text.lines().map(|line| format!("    {line}\n")).collect();
        what += &format!("  wrapper {name}\n{lines}");
    }
    what += &set("variables", variables);
    what += &set("env", env);
    let python = python.as_ref().map_or(String::new(), |it| format!(" {it:?}"));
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
    (what, settings)
}

fn starts_of(starts: &Starts) -> String {
    match starts {
        Starts::Ranks | Starts::FirstRank => format!("  starts {starts:?}\n"),
        Starts::Program(Starter { words, variables, mpi }) => {
            let (words, variables) = (words_of(words), set("with", variables));
            format!("  starts a program\n{words}{variables}  {mpi:?}\n")
        }
    }
}

fn program_of(program: &Program) -> String {
    let script = program.script.as_ref();
    let script =
        script.map(|one| format!("    {:?} .{}: {:?}\n", one.reader, one.extension, one.text));
    words_of(&program.words) + &script.unwrap_or_default()
}

fn words_of(words: &[Word]) -> String {
    words.iter().map(|word| format!("    {word:?}\n")).collect()
}

fn set(what: &str, variables: &[Variable]) -> String {
    let lines = variables.iter().map(|one| format!("    {}={}\n", one.name, one.value));
    let lines: String = lines.collect();
    if lines.is_empty() { lines } else { format!("  {what}\n{lines}") }
}

#[test]
fn jobs_become_what_was_written_down() {
    let update = std::env::var_os("UPDATE").is_some();
    let plain = JobSpec::from_yaml("command: a").unwrap();
    let node = [GangNode { group: 0, address: "a", ranks: 1 }];
    let gang = Gang::new(&node, 0, Amounts::ZERO);
    let (_, usual) = text(&compile(&plain, &gang, &Sources::NONE).unwrap());
    for path in files() {
        let usual = if path.ends_with("plain.txt") { &[][..] } else { &usual };
        let text = std::fs::read_to_string(&path).unwrap();
        let (yaml, then) = text.split_once(BREAK).unwrap_or((&text, ""));
        let now = told(yaml, usual);
        if update {
            std::fs::write(&path, format!("{yaml}{BREAK}{now}")).unwrap();
            continue;
        }
        let differs = then.lines().zip(now.lines()).find(|(then, now)| then != now);
        assert!(then == now, "{}: {differs:?}\n{now}", path.display());
    }
}

#[test]
fn every_launcher_is_written_down() {
    let paths = files();
    for launcher in LAUNCHERS {
        let name = format!("{}.txt", launcher.launch);
        assert!(paths.iter().any(|path| path.ends_with(&name)), "tests/launch has no {name}");
    }
}
