//! Translates the settings of a Batch AI toolkit, such as PyTorch or CNTK, into a launcher, a
//! number of ranks and a command.

use super::source::Field;
use super::{Import, quote_with_expansion};
use serde_json::{Value, json};

/// The memory that each rank of a distributed TensorFlow job requests.
const MEMORY_GIB_PER_RANK: u32 = 8;

/// The key of each toolkit's settings, with the launcher that replaces it.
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

/// Adds the fields for the job's toolkit to `import`. The shell statements in `prelude` precede
/// each command. `gpus_per_node` is `None` if it is not known.
pub(super) fn translate(
    job: &Field<'_>,
    prelude: &str,
    gpus_per_node: Option<u32>,
    import: &mut Import,
) -> Result<(), String> {
    let mut present_toolkits = TOOLKITS.iter().filter(|(key, _)| job.get(key).exists());
    let (Some(&(key, launcher)), None) = (present_toolkits.next(), present_toolkits.next()) else {
        return Err(format!(
            "the job needs exactly one of {}",
            TOOLKITS.map(|(key, _)| key).join(", ")
        ));
    };
    let toolkit = job.get(key);
    let node_count = job.get("nodeCount").read_count(/* min */ 1, /* default */ 1)?;
    let program = base_command(&toolkit, launcher)?;
    // The arguments are taken from the first of these keys that is set.
    let build_command = |argument_keys: &[&str]| {
        let args =
            argument_keys.iter().find_map(|key| toolkit.get(key).read_text()).unwrap_or_default();
        format!("{prelude}{program} {args}").trim_end().to_string()
    };
    import.set_field("launch", launcher);
    if gpus_per_node.is_none() {
        import.notes.push(
            "resources.gpus: the VMs' GPUs are not known, so each process requests one".into(),
        );
    }
    let count_field =
        toolkit.get(if launcher == "tensorflow" { "workerCount" } else { "processCount" });
    let process_count = if matches!(launcher, "custom" | "caffe2") {
        node_count
    } else {
        count_field.read_count(/* min */ 1, /* default */ node_count)?
    };
    if launcher == "tensorflow" {
        let default_count = u32::from(process_count > 1);
        let server_field = toolkit.get("parameterServerCount");
        let server_count = server_field.read_count(/* min */ 0, default_count)?;
        if process_count + server_count > 1 {
            let roles = tensorflow_roles(
                node_count,
                process_count,
                server_count,
                gpus_per_node,
                &build_command,
            );
            import.set_field("roles", roles);
            let note = "the roles share nodes; fit their nodes and resources to your VMs";
            import.add_note(&toolkit, note);
            return Ok(());
        }
    }
    let used_node_count = largest_divisor(process_count, node_count);
    if used_node_count < node_count {
        import.add_note(
            &count_field,
            &format!(
                "all nodes run equally many ranks, so the job uses {used_node_count} of \
                 {node_count} nodes"
            ),
        );
    }
    import.set_field("nodes", used_node_count);
    let ranks_per_node = process_count / used_node_count;
    import.set_field("ranks_per_node", (launcher != "custom").then_some(ranks_per_node));
    import.set_field("exclusive", true);
    import.set_field("resources", json!({"gpus": gpus_per_node.unwrap_or(ranks_per_node)}));
    if launcher == "torch" {
        let backend = toolkit
            .get("communicationBackend")
            .read_choice(&["gloo", "nccl", "mpi", "tcp"].map(|name| (name, name)))?;
        import.set_field("launch_options", json!({"backend": backend}));
    }
    import.set_field("command", build_command(&["commandLineArgs", "masterCommandLineArgs"]));
    Ok(())
}

/// The toolkit's command without the user's arguments.
fn base_command(toolkit: &Field<'_>, launcher: &str) -> Result<String, String> {
    let quoted_path =
        |key| toolkit.get(key).read_required_text().map(|path| quote_with_expansion(&path));
    let has_config = toolkit.get("configFilePath").exists();
    // The script's language follows from which path is set. Mark `languageType` as read, so that
    // the user is not warned that it was ignored.
    toolkit.get("languageType").mark_read_and_check_exists();
    Ok(match launcher {
        "mpi" | "custom" => toolkit.get("commandLine").read_required_text()?,
        "cntk" if has_config => format!("cntk configFile={}", quoted_path("configFilePath")?),
        "caffe" if has_config => format!("caffe train --solver={}", quoted_path("configFilePath")?),
        _ => format!(
            "{} {}",
            quoted_path("pythonInterpreterPath").unwrap_or("python".into()),
            quoted_path("pythonScriptFilePath")?
        ),
    })
}

/// The roles of a distributed TensorFlow job: a master, workers and parameter servers.
/// `worker_count` includes the master.
fn tensorflow_roles(
    node_count: u32,
    worker_count: u32,
    parameter_server_count: u32,
    gpus_per_node: Option<u32>,
    build_command: &dyn Fn(&[&str]) -> String,
) -> Vec<Value> {
    let workers_per_node_max = worker_count.div_ceil(node_count);
    // The workers of a node divide its GPUs, but each gets at least one if the node has any.
    let gpus_per_worker =
        gpus_per_node.map_or(1, |gpus| (gpus / workers_per_node_max).max(gpus.min(1)));
    // The role `worker` has all workers except the master. Each of its nodes must run the same
    // number of ranks.
    let worker_ranks_per_node = largest_divisor(worker_count - 1, workers_per_node_max);
    // Each role's name, node count, ranks per node, GPUs per rank, and the key of its arguments.
    let roles = [
        ("master", 1, 1, gpus_per_worker, "masterCommandLineArgs"),
        (
            "worker",
            (worker_count - 1) / worker_ranks_per_node,
            worker_ranks_per_node,
            gpus_per_worker,
            "workerCommandLineArgs",
        ),
        ("ps", parameter_server_count, 1, 0, "parameterServerCommandLineArgs"),
    ];
    let roles = roles.into_iter().filter(|(_, node_count, ..)| *node_count > 0);
    let roles = roles.map(|(name, node_count, ranks_per_node, gpus_per_rank, arguments_key)| {
        // CPUs and memory are set explicitly. By default, a role with all GPUs of a node would also
        // get all its CPUs and memory, and no parameter server would fit next to it.
        let resources = json!({
            "gpus": gpus_per_rank * ranks_per_node,
            "cpus": ranks_per_node,
            "memory": format!("{}GiB", MEMORY_GIB_PER_RANK * ranks_per_node),
        });
        json!({
            "name": name,
            "nodes": node_count,
            "ranks_per_node": ranks_per_node,
            "resources": resources,
            // The master's exit ends the job, and decides its outcome.
            "decides": name == "master",
            "command": build_command(&[arguments_key, "masterCommandLineArgs"]),
        })
    });
    roles.collect()
}

/// The largest divisor of `number` that is at most `max`.
fn largest_divisor(number: u32, max: u32) -> u32 {
    (1..=max).rfind(|divisor| number.is_multiple_of(*divisor)).unwrap_or(1)
}
