//! A toolkit's settings become a launcher, a number of ranks, and a command.

use super::source::Field;
use super::{Import, expanding};
use serde_json::{Value, json};

/// Each toolkit with its launcher.
const TOOLKITS: [(&str, &str); 9] = [
    ("pyTorchSettings", "torch"),
    ("tensorFlowSettings", "tensorflow"),
    ("horovodSettings", "horovod"),
    ("cntkSettings", "cntk"),
    ("chainerSettings", "chainer"),
    ("caffeSettings", "caffe"),
    ("caffe2Settings", "caffe2"),
    ("customMpiSettings", "mpi"),
    ("customToolkitSettings", "custom"),
];

/// `prelude` precedes each command. `gpus`: those of a node, if they are known.
pub(super) fn translate(
    job: &Field<'_>,
    prelude: &str,
    gpus: Option<u32>,
    out: &mut Import,
) -> Result<(), String> {
    let mut found = TOOLKITS.iter().filter(|(key, _)| job.get(key).exists());
    let (Some(&(key, launch)), None) = (found.next(), found.next()) else {
        return Err(format!("the job needs exactly one of {}", TOOLKITS.map(|it| it.0).join(", ")));
    };
    let toolkit = job.get(key);
    let nodes = job.get("nodeCount").count(1, 1)?;
    let program = program(&toolkit, launch)?;
    let command = |args: &[&str]| {
        let args = args.iter().find_map(|key| toolkit.get(key).text()).unwrap_or_default();
        format!("{prelude}{program} {args}").trim_end().to_string()
    };
    out.set("launch", launch);
    if gpus.is_none() {
        out.notes.push(
            "resources.gpus: the VMs' GPUs are not known, so each process requests one".into(),
        );
    }
    let count = toolkit.get(if launch == "tensorflow" { "workerCount" } else { "processCount" });
    let processes =
        if matches!(launch, "custom" | "caffe2") { nodes } else { count.count(1, nodes)? };
    if launch == "tensorflow" {
        let servers = toolkit.get("parameterServerCount").count(0, u32::from(processes > 1))?;
        if processes + servers > 1 {
            out.set("roles", roles(nodes, processes, servers, gpus, &command));
            out.note(&toolkit, "the roles share nodes; fit their nodes and resources to your VMs");
            return Ok(());
        }
    }
    let used = largest_divisor(processes, nodes);
    if used < nodes {
        out.note(
            &count,
            &format!("all nodes run equally many ranks, so the job uses {used} of {nodes} nodes"),
        );
    }
    out.set("nodes", used);
    out.set("ranks_per_node", (launch != "custom").then_some(processes / used));
    out.set("exclusive", true);
    out.set("resources", json!({"gpus": gpus.unwrap_or(processes / used)}));
    if launch == "torch" {
        let backend = toolkit
            .get("communicationBackend")
            .choice(&["gloo", "nccl", "mpi", "tcp"].map(|it| (it, it)))?;
        out.set("launch_options", json!({"backend": backend}));
    }
    out.set("command", command(&["commandLineArgs", "masterCommandLineArgs"]));
    Ok(())
}

fn program(toolkit: &Field<'_>, launch: &str) -> Result<String, String> {
    let (path, has_config) = (
        |key| toolkit.get(key).required().map(|it| expanding(&it)),
        toolkit.get("configFilePath").exists(),
    );
    // It follows from which path is set.
    toolkit.get("languageType").take();
    Ok(match launch {
        "mpi" | "custom" => toolkit.get("commandLine").required()?,
        "cntk" if has_config => format!("cntk configFile={}", path("configFilePath")?),
        "caffe" if has_config => format!("caffe train --solver={}", path("configFilePath")?),
        _ => format!(
            "{} {}",
            path("pythonInterpreterPath").unwrap_or("python".into()),
            path("pythonScriptFilePath")?
        ),
    })
}

/// The master is the first of the workers, and the job ends with it.
fn roles(
    nodes: u32,
    workers: u32,
    servers: u32,
    gpus: Option<u32>,
    command: &dyn Fn(&[&str]) -> String,
) -> Vec<Value> {
    let per_node = workers.div_ceil(nodes);
    let gpus = gpus.map_or(1, |all| (all / per_node).max(all.min(1)));
    let ranks = largest_divisor(workers - 1, per_node);
    let all = [
        ("master", 1, 1, gpus, "masterCommandLineArgs"),
        ("worker", (workers - 1) / ranks, ranks, gpus, "workerCommandLineArgs"),
        ("ps", servers, 1, 0, "parameterServerCommandLineArgs"),
    ];
    let roles =
        all.into_iter().filter(|role| role.1 > 0).map(|(name, nodes, ranks, gpus, args)| {
            // By default, a role with all GPUs of a node leaves no room for a parameter server.
            let resources =
                json!({"gpus": gpus * ranks, "cpus": ranks, "memory": format!("{}GiB", 8 * ranks)});
            json!({
                "name": name,
                "nodes": nodes,
                "ranks_per_node": ranks,
                "resources": resources,
                "decides": name == "master",
                "command": command(&[args, "masterCommandLineArgs"]),
            })
        });
    roles.collect()
}

fn largest_divisor(number: u32, max: u32) -> u32 {
    (1..=max).rfind(|it| number.is_multiple_of(*it)).unwrap_or(1)
}
