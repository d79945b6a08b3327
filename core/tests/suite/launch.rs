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
use yard_core::compile::{CompileContext, compile as compile_job};
use yard_core::launch::{
    Argument, DataSources, Gang, GangNode, LAUNCHERS, LaunchSpec, Network, Program, Route,
    StartMode, StarterProgram, Variable, Wrapper, compile as compile_launch_spec,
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
fn gang_nodes(job_spec: &JobSpec) -> Vec<GangNode<'static>> {
    let compiled = compile_job(job_spec, &CompileContext::EMPTY);
    let nodes_of_group = |(group_index, group): (usize, &yard_core::job::Group)| {
        let group_index = u8::try_from(group_index).unwrap();
        let node = GangNode { group_index, address: "", rank_count: group.ranks_per_node };
        std::iter::repeat_n(node, group.nodes_min as usize)
    };
    let nodes = compiled.shape.groups.iter().enumerate().flat_map(nodes_of_group);
    nodes.zip(ADDRESSES).map(|(node, address)| GangNode { address, ..node }).collect()
}

/// Renders the launch specs of a job, omitting the lines in `default_setting_lines`.
fn render_job(yaml: &str, default_setting_lines: &[String]) -> String {
    let job_spec = JobSpec::from_yaml(yaml).unwrap_or_else(|problems| panic!("{problems}\n{yaml}"));
    let nodes = gang_nodes(&job_spec);
    let amounts = Amounts { cpu_milli: 8_000, ..Amounts::ZERO };
    let route_to = |node: &GangNode<'_>| Route {
        address: node.address.into(),
        interface: Some("eth1".into()),
        rdma_device: None,
    };
    let subnet = Some("10.0.0.0/24".into());
    let network = Network { subnet, routes: nodes.iter().map(route_to).collect() };
    let compile_for_node = |node_index| {
        let gang = Gang { network: Some(&network), ..Gang::new(&nodes, node_index, amounts) };
        compile_launch_spec(&job_spec, &gang, &DataSources::NONE).unwrap()
    };
    let specs_by_node: Vec<(usize, LaunchSpec)> =
        (0..nodes.len()).map(|node_index| (node_index, compile_for_node(node_index))).collect();
    let mut text = String::new();
    for equal_specs in specs_by_node.chunk_by(|(_, left), (_, right)| left == right) {
        let (first_node, launch_spec) = &equal_specs[0];
        let (last_node, _) = &equal_specs[equal_specs.len() - 1];
        let (processes, settings) = render_spec(launch_spec);
        let settings = settings.iter().filter(|line| !default_setting_lines.contains(line));
        let settings: String = settings.map(|line| format!("  {line}\n")).collect();
        text += &format!("nodes {first_node} to {last_node}\n{processes}{settings}");
        // The spec must also survive an encoding round trip.
        let bytes = minicbor::to_vec(launch_spec).unwrap();
        assert_eq!(minicbor::decode::<LaunchSpec>(&bytes).unwrap(), *launch_spec);
    }
    text
}

/// Renders a launch spec: a description of the processes, and one line per setting. A new field
/// causes a compile error until it is handled here.
fn render_spec(launch_spec: &LaunchSpec) -> (String, Vec<String>) {
    let LaunchSpec {
        // `render_processes` renders these.
        start_mode: _,
        program: _,
        prepare: _,
        wrappers: _,
        launcher_variables: _,
        env: _,
        // The fields that are rendered as settings.
        workdir,
        umask,
        limits,
        stop,
        checkpoint,
        logs,
        gpu_visibility,
        rendezvous_port,
        exits_with_retry_rule,
        stall_threshold_ms,
        exec_shell,
        has_preflight_check,
        code,
        package_file,
        python_options,
        mounts,
        inputs,
        outputs,
        secrets,
        prepare_timeout_ms,
        // Not rendered: these come from the job, and are the same for all launchers.
        locality: _,
        image: _,
        // Not rendered: the launcher's variables already show the chosen network.
        interface: _,
        gang_devices: _,
        // Not rendered: these come from the job too.
        metrics: _,
        tracker: _,
        trial: _,
        worker: _,
        auto_resume_marker: _,
        steps_marker: _,
        vm_shared_paths: _,
    } = launch_spec;
    let processes = render_processes(launch_spec);
    let python_options =
        python_options.as_ref().map_or(String::new(), |options| format!(" {options:?}"));
    let settings = vec![
        format!("workdir {workdir:?}"),
        format!("umask {umask:03o}"),
        format!("{limits:?}"),
        format!("{stop:?}"),
        format!("checkpoint {checkpoint:?}"),
        format!("{logs:?}"),
        format!("{gpu_visibility:?}"),
        format!("port {rendezvous_port:?}"),
        format!("expected {exits_with_retry_rule:?}"),
        format!("silence_ms {stall_threshold_ms:?}"),
        format!("shell {exec_shell}"),
        format!("preflight {has_preflight_check}"),
        format!("code {code:?}"),
        format!("packages {package_file:?}{python_options}"),
        format!("mounts {mounts:?}"),
        format!("inputs {inputs:?}"),
        format!("outputs {outputs:?}"),
        format!("secrets {secrets:?}"),
        format!("prepare_ms {prepare_timeout_ms:?}"),
    ];
    (processes, settings)
}

/// Renders how the processes are started, their programs and their environment.
fn render_processes(launch_spec: &LaunchSpec) -> String {
    let mut text = render_start_mode(&launch_spec.start_mode);
    text += &format!("  program\n{}", render_program(&launch_spec.program));
    if let Some(prepare) = &launch_spec.prepare {
        let program = render_program(&prepare.program);
        text += &format!("  prepare {} ms\n{}", prepare.timeout_ms, program);
    }
    for Wrapper { name, text: script } in &launch_spec.wrappers {
        let lines: String = script.lines().map(|line| format!("    {line}\n")).collect();
        text += &format!("  wrapper {name}\n{lines}");
    }
    text += &render_variables("variables", &launch_spec.launcher_variables);
    text += &render_variables("env", &launch_spec.env);
    text
}

fn render_start_mode(start_mode: &StartMode) -> String {
    match start_mode {
        StartMode::Ranks | StartMode::FirstRank => format!("  starts {start_mode:?}\n"),
        StartMode::Program(StarterProgram { arguments, variables, mpi }) => {
            let arguments = render_arguments(arguments);
            let variables = render_variables("with", variables);
            format!("  starts a program\n{arguments}{variables}  {mpi:?}\n")
        }
    }
}

fn render_program(program: &Program) -> String {
    let script = program.script.as_ref();
    let script = script.map(|script| {
        format!("    {:?} .{}: {:?}\n", script.interpreter_kind, script.extension, script.text)
    });
    render_arguments(&program.arguments) + &script.unwrap_or_default()
}

fn render_arguments(arguments: &[Argument]) -> String {
    arguments.iter().map(|argument| format!("    {argument:?}\n")).collect()
}

fn render_variables(heading: &str, variables: &[Variable]) -> String {
    let lines =
        variables.iter().map(|variable| format!("    {}={}\n", variable.name, variable.value));
    let lines: String = lines.collect();
    if lines.is_empty() { lines } else { format!("  {heading}\n{lines}") }
}

#[test]
fn launch_specs_match_the_golden_files() {
    let should_update = std::env::var_os("UPDATE").is_some();
    let plain_job = JobSpec::from_yaml("command: a").unwrap();
    let nodes = [GangNode { group_index: 0, address: "a", rank_count: 1 }];
    let gang = Gang::new(&nodes, 0, Amounts::ZERO);
    let (_, default_settings) =
        render_spec(&compile_launch_spec(&plain_job, &gang, &DataSources::NONE).unwrap());
    for path in golden_files() {
        let default_settings =
            if path.ends_with("plain.txt") { &[][..] } else { &default_settings };
        let text = std::fs::read_to_string(&path).unwrap();
        let (yaml, expected) = text.split_once(SEPARATOR).unwrap_or((&text, ""));
        let actual = render_job(yaml, default_settings);
        if should_update {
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
        let launcher_name = &launcher.launch;
        let name = format!("{launcher_name}.txt");
        assert!(paths.iter().any(|path| path.ends_with(&name)), "tests/launch has no {name}");
    }
}
