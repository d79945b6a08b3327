//! Translates the settings of a Batch AI job into job fields. The module `toolkit` translates the
//! settings of its toolkit, such as PyTorch.

use super::cluster::ClusterProperties;
use super::source::Field;
use super::{Import, quote_with_expansion, to_valid_name, toolkit, volumes};
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use yard_common::environment::BATCH_AI_MOUNT_ROOT;
use yard_common::spec::confidential::is_confidential;
use yard_common::spec::time::DurationMs;
use yard_present::text::shell_quote;

/// The directory below which an output's volume is mounted a second time, because an output needs
/// an absolute path.
const OUTPUT_ROOT: &str = "/mnt/outputs";

/// Translates `job`, the job's object in the Batch AI file. Adds the resulting fields to `import`,
/// with the commands and notes that they need.
pub(super) fn translate(
    job: &Field<'_>,
    pool: Option<&str>,
    cluster: &ClusterProperties,
    import: &mut Import,
) -> Result<(), String> {
    import.set_field("name", job.get("name").read_text().map(|text| to_valid_name(&text)));
    import.set_field(
        "experiment",
        job.get("experimentName").read_text().map(|text| to_valid_name(&text)),
    );
    import.set_field("pool", pool);
    // The priority levels have the same names in a job file.
    let priority_translations = ["low", "normal", "high"].map(|level| (level, level));
    let priority = job.get("schedulingPriority").read_choice(&priority_translations)?;
    import.set_field(
        "priority",
        priority.map(String::from).or_else(|| job.get("priority").read_text()),
    );
    let time_limit = job.get("constraints.maxWallClockTime");
    let time_limit_s = time_limit.read_text().map(|text| {
        parse_duration_s(&text).ok_or_else(|| {
            time_limit
                .invalid_value_message("a duration of at most 400d, such as PT2H or 1.12:00:00")
        })
    });
    import.set_field("time_limit", time_limit_s.transpose()?.map(|limit_s| format!("{limit_s}s")));
    // Shell statements that precede each command, for settings that a job file cannot express.
    let mut prelude = String::new();
    if job.get("containerSettings").exists() {
        translate_image(job, import)?;
    } else {
        // By default, a job runs in the directory from which it was submitted. That directory does
        // not exist on a VM, so the job starts in `/` and changes to its temporary directory.
        import.set_field("workdir", "/");
        prelude += "cd \"$AZ_BATCHAI_JOB_TEMP\"; ";
    }
    let mounts = volumes::translate(&job.get("mountVolumes"), import)?;
    prelude += &translate_directories(job, cluster, &mounts, import)?;
    prelude += &translate_variables(job, import)?;
    import.set_field(
        "prepare",
        job.get("jobPreparation.commandLine")
            .read_text()
            .map(|command| format!("{prelude}{command}")),
    );
    toolkit::translate(job, &prelude, cluster.gpus_per_node, import)?;
    import.note_unsupported(
        &job.get("stdOutErrPathPrefix"),
        "logs are not written there; read them with `yard logs`",
    );
    let mentions_cluster_mounts =
        |(_, value): &(&str, Value)| value.to_string().contains("AZ_BATCHAI_MOUNT_ROOT");
    if cluster.mount_paths.is_empty() && import.fields.iter().any(mentions_cluster_mounts) {
        import.notes.push(
            "$AZ_BATCHAI_MOUNT_ROOT: the job uses the cluster's volumes; add their cluster.json"
                .into(),
        );
    }
    note_undeclared_directories(job, import);
    Ok(())
}

/// Adds a note for each directory's variable that the job uses without declaring the directory. The
/// shell would expand that variable to nothing.
fn note_undeclared_directories(job: &Field<'_>, import: &mut Import) {
    let text: String = import.fields.iter().map(|(_, value)| format!("{value} ")).collect();
    let words: BTreeSet<&str> = text.split(|c: char| !c.is_alphanumeric() && c != '_').collect();
    for (list_key, field, prefix) in [
        ("inputDirectories", "inputs", "AZ_BATCHAI_INPUT_"),
        ("outputDirectories", "outputs", "AZ_BATCHAI_OUTPUT_"),
    ] {
        let entries = job.get(list_key).items();
        let declared_ids: Vec<String> =
            entries.iter().filter_map(|entry| entry.get("id").read_text()).collect();
        for id in words.iter().filter_map(|word| word.strip_prefix(prefix)) {
            if !declared_ids.iter().any(|declared| declared.eq_ignore_ascii_case(id)) {
                import.notes.push(format!(
                    "${prefix}{id}: the job uses this variable, but {list_key} has no {id}, so it \
                     is empty; add {field}: {{{}: PATH}}",
                    id.to_lowercase()
                ));
            }
        }
    }
}

fn translate_image(job: &Field<'_>, import: &mut Import) -> Result<(), String> {
    let registry = job.get("containerSettings.imageSourceRegistry");
    let mut reference = registry.get("image").read_required_text()?;
    let host_of = |reference: &str| {
        let (first_component, _) = reference.split_once('/')?;
        first_component.contains(['.', ':']).then(|| first_component.to_string())
    };
    if let Some(server) =
        registry.get("serverUrl").read_text().filter(|_| host_of(&reference).is_none())
    {
        let host = server.rsplit("://").next().and_then(|address| address.split('/').next());
        reference = format!("{}/{reference}", host.unwrap_or_default());
    }
    let host = host_of(&reference).unwrap_or("docker.io".into());
    let login = registry
        .get("credentials")
        .mark_read_and_check_exists()
        .then(|| import.add_secret(&host, "USER:PASSWORD of the registry"));
    let shm_field = job.get("containerSettings.shmSize");
    let shm_size = shm_field
        .read_text()
        .map(|text| {
            translate_docker_size(&text)
                .ok_or_else(|| shm_field.invalid_value_message("a size such as 16g"))
        })
        .transpose()?;
    let prepare_field = job.get("jobPreparation.commandLine");
    if prepare_field
        .read_text()
        .is_some_and(|command| command.contains("apt ") || command.contains("apt-get "))
    {
        import.add_note(
            &prepare_field,
            "apt cannot switch users in a container; install these packages in the image",
        );
    }
    // Batch AI ran containers as root, and its jobs' preparation commands rely on that.
    import.set_field(
        "image",
        json!({"ref": reference, "login": login, "shm_size": shm_size, "root": true}),
    );
    Ok(())
}

/// Sets `inputs`, `outputs` and `mounts`. Returns the shell statements that must precede each
/// command to define the directories' Batch AI variables.
fn translate_directories(
    job: &Field<'_>,
    cluster: &ClusterProperties,
    mounts: &[volumes::Mount],
    import: &mut Import,
) -> Result<String, String> {
    let mut prelude = String::new();
    let mut volumes_by_path: BTreeMap<_, _> =
        mounts.iter().map(|mount| (mount.path.clone(), &mount.volume)).collect();
    for (list_key, path_key, target_field, direction) in [
        ("inputDirectories", "path", "inputs", "INPUT"),
        ("outputDirectories", "pathPrefix", "outputs", "OUTPUT"),
    ] {
        let mut entries = Map::new();
        for entry in job.get(list_key).items() {
            let id = entry.get("id").read_required_text()?;
            let path_text = entry.get(path_key).read_required_text()?;
            let variable = format!("AZ_BATCHAI_{direction}_{id}");
            let value = match (resolve_path(&path_text, cluster, mounts), direction) {
                (Some(path), "INPUT") => json!({"path": path}),
                (Some(path), _) => {
                    for mount in
                        mounts.iter().filter(|mount| Path::new(&path).starts_with(&mount.path))
                    {
                        volumes_by_path
                            .insert(format!("{OUTPUT_ROOT}/{}", mount.path), &mount.volume);
                    }
                    let path = Path::new(OUTPUT_ROOT).join(path);
                    match entry.get("pathSuffix").read_text() {
                        Some(suffix) => json!({"under": path, "suffix": suffix.trim_matches('/')}),
                        None => json!({"under": path}),
                    }
                }
                (None, "INPUT") => {
                    prelude += &export_statement(&variable, &path_text);
                    continue;
                }
                (None, _) => {
                    // Mark the suffix as read, so that it is not reported as an unknown setting.
                    entry.get("pathSuffix").mark_read_and_check_exists();
                    import.add_note(
                        &entry,
                        &format!(
                            "{path_text} is on no known volume, so get this output with \
                             `yard files get`"
                        ),
                    );
                    json!({})
                }
            };
            // Trainyard sets the variable with the id in upper case, while Batch AI kept the id's
            // case.
            if variable != variable.to_uppercase() {
                prelude += &export_statement(&variable, &format!("${}", variable.to_uppercase()));
            }
            if entries.insert(id.to_lowercase(), value).is_some() {
                return Err(entry
                    .get("id")
                    .invalid_value_message("an id that no other directory has"));
            }
        }
        import.set_field(target_field, entries);
    }
    import.set_field(
        "mounts",
        Value::from_iter(
            volumes_by_path.iter().map(|(path, name)| json!({"name": name, "path": path})),
        ),
    );
    Ok(prelude)
}

/// Resolves `$AZ_BATCHAI_JOB_MOUNT_ROOT` or `$AZ_BATCHAI_MOUNT_ROOT` at the start of a path. The
/// result is relative for a volume of the job, and absolute otherwise. `None` if the path is
/// neither on a known volume nor a plain absolute path.
fn resolve_path(
    text: &str,
    cluster: &ClusterProperties,
    mounts: &[volumes::Mount],
) -> Option<String> {
    let (root, rest) =
        text.trim_end_matches('/').split_once('/').filter(|(_, rest)| !rest.contains('$'))?;
    let is_below = |mount_path: &String| Path::new(rest).starts_with(mount_path);
    match root.trim_matches(['$', '{', '}']) {
        // The path starts with `/`, so it is already absolute.
        "" => Some(text.into()),
        "AZ_BATCHAI_JOB_MOUNT_ROOT" if mounts.iter().any(|mount| is_below(&mount.path)) => {
            Some(rest.into())
        }
        "AZ_BATCHAI_MOUNT_ROOT" if cluster.mount_paths.iter().any(is_below) => {
            Some(format!("{BATCH_AI_MOUNT_ROOT}/{rest}"))
        }
        _ => None,
    }
}

/// Sets `env` and `secrets`, and returns the `export` statements for values that refer to other
/// variables.
fn translate_variables(job: &Field<'_>, import: &mut Import) -> Result<String, String> {
    let mut pending_exports = Vec::new();
    let mut env = Map::new();
    let mut secrets = Map::new();
    for entry in job.get("environmentVariables").items() {
        let name = entry.get("name").read_required_text()?;
        let value = entry.get("value").read_text().unwrap_or_default();
        let starts_with_variable =
            |rest: &str| rest.starts_with(|c: char| c.is_ascii_uppercase() || c == '{');
        if is_confidential(&name) {
            let secret = import.add_secret(&name, "the value of this secret variable");
            import.add_note(
                &entry,
                &format!("{name} looks like a credential, so it is now a secret"),
            );
            secrets.insert(name, json!({"secret": secret, "as": "env"}));
        } else if value.contains('$') && value.split('$').skip(1).all(starts_with_variable) {
            import.add_note(&entry, &format!("the shell expands the variables in {name}"));
            pending_exports.push((name, value));
        } else {
            if value.contains('$') {
                import.add_note(&entry, &format!("the $ in {name} is taken literally"));
            }
            env.insert(name, value.into());
        }
    }
    for entry in
        job.get("secrets").items().iter().filter(|entry| entry.mark_read_and_check_exists())
    {
        let name = entry.get("name").read_required_text()?;
        let secret = import.add_secret(&name, "the value of this secret variable");
        secrets.insert(name, json!({"secret": secret, "as": "env"}));
    }
    import.set_field("env", env);
    import.set_field("secrets", secrets);
    let mut prelude = String::new();
    while !pending_exports.is_empty() {
        // Export a variable only after the variables that its value refers to.
        let is_ready = |(name, value): &(String, String)| {
            let mut words = value.split(|c: char| !c.is_alphanumeric() && c != '_');
            words.all(|word| {
                word == name || pending_exports.iter().all(|(pending_name, _)| pending_name != word)
            })
        };
        // If the references form a cycle, no variable is ready, and the first one is exported.
        let (name, value) =
            pending_exports.remove(pending_exports.iter().position(is_ready).unwrap_or(0));
        prelude += &export_statement(&name, &value);
    }
    Ok(prelude)
}

fn export_statement(name: &str, value: &str) -> String {
    format!("export {}={}; ", shell_quote(name), quote_with_expansion(value))
}

/// Converts a Docker size such as `16g` to a job file's `16GiB`. Docker's units are binary, however
/// they are written.
fn translate_docker_size(text: &str) -> Option<String> {
    let text = text.to_uppercase();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let number: f64 = number.trim().parse().ok()?;
    match unit.trim_end_matches(['I', 'B']) {
        "" => Some(format!("{number}B")),
        unit @ ("K" | "M" | "G" | "T") => Some(format!("{number}{unit}iB")),
        _ => None,
    }
}

/// Parses a duration: `P1DT2H` (ISO 8601), `1.02:00:00` (.NET) or `1 day, 2:00:00` (Azure's CLI).
pub(super) fn parse_duration_s(text: &str) -> Option<u64> {
    // The job file's parser rejects a `.` after the days, and limits each field of `HH:MM:SS`. Its
    // ISO 8601 syntax has neither restriction, so the .NET and CLI formats are converted to
    // ISO 8601.
    //
    // A `.` after the first `:` starts a fraction of a second. Without any `.`, `rfind` returns
    // `None`, which compares as less than the position of the `:`.
    let has_whole_seconds = text.rfind('.') < text.find(':');
    let fields: Vec<&str> =
        text.split([':', '.', ' ']).filter(|field| !field.starts_with("day")).collect();
    let text = match fields[..] {
        [days, hours, minutes, seconds] if has_whole_seconds => {
            format!("P{days}DT{hours}H{minutes}M{seconds}S")
        }
        [hours, minutes, seconds] if has_whole_seconds => format!("PT{hours}H{minutes}M{seconds}S"),
        _ => text.into(),
    };
    Some(text.parse::<DurationMs>().ok()?.ms().div_ceil(1_000))
}
