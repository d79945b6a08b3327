//! The settings of a job, other than its toolkit.

use super::cluster::Facts;
use super::source::Field;
use super::{Import, expanding, name, toolkit, volumes};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::path::Path;
use yard_common::environment::BATCH_AI_MOUNT_ROOT;
use yard_common::spec::confidential::is_confidential;
use yard_common::spec::time::DurationMs;
use yard_present::text::quoted;

/// An output needs an absolute path, so its volume is also mounted below this one.
const OUTPUT_ROOT: &str = "/mnt/outputs";

pub(super) fn translate(
    job: &Field<'_>,
    pool: Option<&str>,
    facts: &Facts,
    out: &mut Import,
) -> Result<(), String> {
    out.set("name", job.get("name").text().map(|it| name(&it)));
    out.set("experiment", job.get("experimentName").text().map(|it| name(&it)));
    out.set("pool", pool);
    let priority =
        job.get("schedulingPriority").choice(&["low", "normal", "high"].map(|it| (it, it)))?;
    out.set("priority", priority.map(String::from).or_else(|| job.get("priority").text()));
    let limit = job.get("constraints.maxWallClockTime");
    let seconds = limit.text().map(|it| {
        seconds(&it)
            .ok_or_else(|| limit.invalid("a duration of at most 400d, such as PT2H or 1.12:00:00"))
    });
    out.set("time_limit", seconds.transpose()?.map(|it| format!("{it}s")));
    // Shell lines for what a job file cannot express.
    let mut prelude = String::new();
    if job.get("containerSettings").exists() {
        image(job, out)?;
    } else {
        // The directory of the submission does not exist on a VM.
        out.set("workdir", "/");
        prelude += "cd \"$AZ_BATCHAI_JOB_TEMP\"; ";
    }
    let mounts = volumes::translate(&job.get("mountVolumes"), out)?;
    prelude += &directories(job, facts, &mounts, out)?;
    prelude += &variables(job, out)?;
    out.set(
        "prepare",
        job.get("jobPreparation.commandLine").text().map(|it| format!("{prelude}{it}")),
    );
    toolkit::translate(job, &prelude, facts.gpus, out)?;
    out.skip(
        &job.get("stdOutErrPathPrefix"),
        "logs are not written there; read them with `yard logs`",
    );
    if facts.mounts.is_empty()
        && out.fields.iter().any(|(_, it)| it.to_string().contains("AZ_BATCHAI_MOUNT_ROOT"))
    {
        out.notes.push(
            "$AZ_BATCHAI_MOUNT_ROOT: the job uses the cluster's volumes; add their cluster.json"
                .into(),
        );
    }
    Ok(())
}

fn image(job: &Field<'_>, out: &mut Import) -> Result<(), String> {
    let registry = job.get("containerSettings.imageSourceRegistry");
    let mut reference = registry.get("image").required()?;
    let host_of = |it: &str| {
        it.split_once('/').map(|it| it.0.to_string()).filter(|it| it.contains(['.', ':']))
    };
    if let Some(server) = registry.get("serverUrl").text().filter(|_| host_of(&reference).is_none())
    {
        let host = server.rsplit("://").next().and_then(|it| it.split('/').next());
        reference = format!("{}/{reference}", host.unwrap_or_default());
    }
    let host = host_of(&reference).unwrap_or("docker.io".into());
    let login = registry
        .get("credentials")
        .take()
        .then(|| out.secret(&host, "USER:PASSWORD of the registry"));
    let shm = job.get("containerSettings.shmSize");
    let size = shm
        .text()
        .map(|it| docker_size(&it).ok_or_else(|| shm.invalid("a size such as 16g")))
        .transpose()?;
    let prepare = job.get("jobPreparation.commandLine");
    if prepare.text().is_some_and(|it| it.contains("apt ") || it.contains("apt-get ")) {
        out.note(
            &prepare,
            "apt cannot switch users in a container; install these packages in the image",
        );
    }
    // Batch AI ran containers as root, which preparation commands rely on.
    out.set("image", json!({"ref": reference, "login": login, "shm_size": size, "root": true}));
    Ok(())
}

/// Sets `inputs`, `outputs` and `mounts`, and returns the lines that they need before a command.
fn directories(
    job: &Field<'_>,
    facts: &Facts,
    mounts: &[volumes::Mount],
    out: &mut Import,
) -> Result<String, String> {
    let mut prelude = String::new();
    let mut points: BTreeMap<_, _> =
        mounts.iter().map(|it| (it.path.clone(), &it.volume)).collect();
    for (list, key, field, kind) in [
        ("inputDirectories", "path", "inputs", "INPUT"),
        ("outputDirectories", "pathPrefix", "outputs", "OUTPUT"),
    ] {
        let mut all = Map::new();
        for entry in job.get(list).items() {
            let id = entry.get("id").required()?;
            let text = entry.get(key).required()?;
            let variable = format!("AZ_BATCHAI_{kind}_{id}");
            let value = match (path(&text, facts, mounts), kind) {
                (Some(path), "INPUT") => json!({"path": path}),
                (Some(path), _) => {
                    for mount in mounts.iter().filter(|it| Path::new(&path).starts_with(&it.path)) {
                        points.insert(format!("{OUTPUT_ROOT}/{}", mount.path), &mount.volume);
                    }
                    let path = Path::new(OUTPUT_ROOT).join(path);
                    match entry.get("pathSuffix").text() {
                        Some(suffix) => json!({"under": path, "suffix": suffix.trim_matches('/')}),
                        None => json!({"under": path}),
                    }
                }
                (None, "INPUT") => {
                    prelude += &export(&variable, &text);
                    continue;
                }
                (None, _) => {
                    entry.get("pathSuffix").take();
                    out.note(
                        &entry,
                        &format!(
                            "{text} is on no known volume, so get this output with `yard files get`"
                        ),
                    );
                    json!({})
                }
            };
            if variable != variable.to_uppercase() {
                prelude += &export(&variable, &format!("${}", variable.to_uppercase()));
            }
            if all.insert(id.to_lowercase(), value).is_some() {
                return Err(entry.get("id").invalid("an id that no other directory has"));
            }
        }
        out.set(field, all);
    }
    out.set(
        "mounts",
        Value::from_iter(points.iter().map(|(path, name)| json!({"name": name, "path": path}))),
    );
    Ok(prelude)
}

/// A path without variables; none: it is neither on one of the volumes nor a plain absolute path.
fn path(text: &str, facts: &Facts, mounts: &[volumes::Mount]) -> Option<String> {
    let (root, rest) =
        text.trim_end_matches('/').split_once('/').filter(|it| !it.1.contains('$'))?;
    let is_on = |mount: &String| Path::new(rest).starts_with(mount);
    match root.trim_matches(['$', '{', '}']) {
        "" => Some(text.into()),
        "AZ_BATCHAI_JOB_MOUNT_ROOT" if mounts.iter().any(|it| is_on(&it.path)) => Some(rest.into()),
        "AZ_BATCHAI_MOUNT_ROOT" if facts.mounts.iter().any(is_on) => {
            Some(format!("{BATCH_AI_MOUNT_ROOT}/{rest}"))
        }
        _ => None,
    }
}

/// Sets `env` and `secrets`, and returns the lines for values that refer to other variables.
fn variables(job: &Field<'_>, out: &mut Import) -> Result<String, String> {
    let mut expanded = Vec::new();
    let mut env = Map::new();
    let mut secrets = Map::new();
    for entry in job.get("environmentVariables").items() {
        let name = entry.get("name").required()?;
        let value = entry.get("value").text().unwrap_or_default();
        let is_variable =
            |rest: &str| rest.starts_with(|c: char| c.is_ascii_uppercase() || c == '{');
        if is_confidential(&name) {
            let secret = out.secret(&name, "the value of this secret variable");
            out.note(&entry, &format!("{name} looks like a credential, so it is now a secret"));
            secrets.insert(name, json!({"secret": secret, "as": "env"}));
        } else if value.contains('$') && value.split('$').skip(1).all(is_variable) {
            out.note(&entry, &format!("the shell expands the variables in {name}"));
            expanded.push((name, value));
        } else {
            if value.contains('$') {
                out.note(&entry, &format!("the $ in {name} is taken literally"));
            }
            env.insert(name, value.into());
        }
    }
    for entry in job.get("secrets").items().iter().filter(|it| it.take()) {
        let name = entry.get("name").required()?;
        let secret = out.secret(&name, "the value of this secret variable");
        secrets.insert(name, json!({"secret": secret, "as": "env"}));
    }
    out.set("env", env);
    out.set("secrets", secrets);
    let mut prelude = String::new();
    while !expanded.is_empty() {
        // A variable follows those that it uses.
        let is_ready = |(name, value): &(String, String)| {
            let mut words = value.split(|c: char| !c.is_alphanumeric() && c != '_');
            words.all(|word| word == name || expanded.iter().all(|it| it.0 != word))
        };
        let (name, value) = expanded.remove(expanded.iter().position(is_ready).unwrap_or(0));
        prelude += &export(&name, &value);
    }
    Ok(prelude)
}

fn export(name: &str, value: &str) -> String {
    format!("export {}={}; ", quoted(name), expanding(value))
}

/// Docker's units are binary, however they are written.
fn docker_size(text: &str) -> Option<String> {
    let text = text.to_uppercase();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let number: f64 = number.trim().parse().ok()?;
    match unit.trim_end_matches(['I', 'B']) {
        "" => Some(format!("{number}B")),
        unit @ ("K" | "M" | "G" | "T") => Some(format!("{number}{unit}iB")),
        _ => None,
    }
}

/// Reads `P1DT2H` (ISO 8601), `1.02:00:00` (.NET) or `1 day, 2:00:00` (Azure's CLI).
pub(super) fn seconds(text: &str) -> Option<u64> {
    // A job file has no `.` after the days, and limits each field. ISO 8601 has neither problem.
    let has_no_fraction = text.rfind('.') < text.find(':');
    let fields: Vec<&str> =
        text.split([':', '.', ' ']).filter(|field| !field.starts_with("day")).collect();
    let text = match fields[..] {
        [days, hours, minutes, seconds] if has_no_fraction => {
            format!("P{days}DT{hours}H{minutes}M{seconds}S")
        }
        [hours, minutes, seconds] if has_no_fraction => format!("PT{hours}H{minutes}M{seconds}S"),
        _ => text.into(),
    };
    Some(text.parse::<DurationMs>().ok()?.ms().div_ceil(1_000))
}
