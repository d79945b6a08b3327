//! Translates the job and cluster files of Azure Batch AI. It does no I/O.
//!
//! - `source`: the input, and which of its settings were used
//! - `job`, `toolkit`: the job file, and its command
//! - `cluster`, `volumes`: the commands that create the pool and the volumes
//!
//! **Invariants.** Every setting is translated or named in a note. Fields for credentials never
//! appear in the result.

mod cluster;
mod job;
mod source;
#[cfg(test)]
mod tests;
mod toolkit;
mod volumes;

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, json};
use source::{Field, Source};
use yard_common::spec::JobSpec;
use yard_present::json::to_value;
use yard_present::output::{Item, yaml};
use yard_present::text;

/// The result of an import.
#[derive(Debug, Default)]
pub struct Import {
    /// The fields of the job file, in the order in which they are printed.
    fields: Vec<(&'static str, Value)>,
    /// Shell commands that create what the job needs.
    pub commands: Vec<String>,
    /// The settings that have no equivalent, or that need attention.
    pub notes: Vec<String>,
}

/// The JSON of `yard import batchai`.
#[derive(Serialize, JsonSchema)]
struct ImportedJob {
    /// The fields of the job file.
    job: Value,
    /// The commands to run before submitting the job.
    commands: Vec<String>,
    /// Notes about the translation, for people.
    notes: Vec<String>,
}

/// Translates a job file, and optionally the file of its cluster. `provider` is the name of the
/// service that will create the pool's VMs.
///
/// # Errors
/// Names the setting that is missing or invalid.
pub fn import(job: Value, cluster: Option<Value>, provider: &str) -> Result<Import, String> {
    if !cluster.iter().chain([&job]).all(Value::is_object) {
        return Err("each file must be one JSON object; for a list, use `jq '.[0]'`".into());
    }
    let job = Source::new(job);
    let cluster = cluster.map(Source::new);
    let mut out = Import::default();
    let job = job.root();
    let cluster = cluster.as_ref().map(Source::root);
    if job.get("vmSize").exists() {
        return Err("the first file describes a cluster; name the job file first".into());
    }
    let named = job.get("cluster.id").text().map(|id| last_segment(&id).to_string());
    let own = cluster
        .as_ref()
        .map(|it| it.get("name").text().or(named.clone()).unwrap_or("batchai".into()));
    let pool = own.or(named).map(|it| name(&it));
    let mut facts = cluster::Facts::default();
    if let (Some(cluster), Some(pool)) = (&cluster, &pool) {
        facts = cluster::translate(cluster, pool, provider, &mut out)?;
    }
    job::translate(&job, pool.as_deref(), &facts, &mut out)?;
    for path in std::iter::once(job).chain(cluster).flat_map(|it| it.unread()) {
        out.notes.push(format!("{path}: not imported, because it has no equivalent"));
    }
    JobSpec::from_yaml(&out.job_file())
        .map_err(|it| format!("the translated job is invalid: {it}"))?;
    Ok(out)
}

impl Import {
    /// Adds a field, unless it is null or empty.
    fn set(&mut self, key: &'static str, value: impl Into<Value>) {
        let mut value = value.into();
        value.as_object_mut().into_iter().for_each(|it| it.retain(|_, value| !value.is_null()));
        if ![Value::Null, json!({}), json!([])].contains(&value) {
            self.fields.push((key, value));
        }
    }

    fn command(&mut self, line: String) {
        if !self.commands.contains(&line) {
            self.commands.push(line);
        }
    }

    fn note(&mut self, field: &Field<'_>, text: &str) {
        self.notes.push(format!("{}: {text}", field.path));
    }

    /// Adds a note if a setting that has no equivalent is present.
    fn skip(&mut self, field: &Field<'_>, text: &str) {
        if field.take() {
            self.note(field, text);
        }
    }

    /// Adds the command that asks for a secret, and returns the secret's name.
    fn secret(&mut self, stem: &str, what: &str) -> String {
        let secret = name(stem);
        self.command(format!("yard secret set {secret}  # {what}"));
        secret
    }

    /// The job file, with the commands and the notes as comments.
    #[must_use]
    pub fn job_file(&self) -> String {
        let mut file = String::from("# Imported from Azure Batch AI.\n");
        for (title, entries) in
            [("Run these commands once", &self.commands), ("Notes", &self.notes)]
        {
            if !entries.is_empty() {
                file += &format!("#\n# {title}:\n");
            }
            file.extend(
                entries
                    .iter()
                    .flat_map(|it| it.lines())
                    .map(|it| format!("#   {}\n", text::harmless(it))),
            );
        }
        file.extend(self.fields.iter().map(|(key, value)| yaml(&json!({*key: value}))));
        file
    }

    /// The output of `yard import batchai`.
    #[must_use]
    pub fn item(&self) -> Item {
        let job = Value::from_iter(self.fields.iter().cloned());
        let name = job["name"].as_str().unwrap_or_default().into();
        Item::new(
            "Import",
            name,
            to_value(ImportedJob {
                job,
                commands: self.commands.clone(),
                notes: self.notes.clone(),
            }),
            self.job_file(),
        )
    }
}

/// A valid name that resembles the text.
fn name(text: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
    let name = words.collect::<Vec<_>>().join("-").to_lowercase();
    // Long names differ at their end.
    name[name.len().saturating_sub(yard_common::limits::NAME_BYTES_MAX)..]
        .trim_start_matches('-')
        .into()
}

fn last_segment(path: &str) -> &str {
    path.trim_end_matches('/').rsplit('/').next().unwrap_or(path)
}

/// A shell word in which variables are expanded, as Batch AI did in paths and values.
fn expanding(text: &str) -> String {
    let escaped =
        text.replace('\\', "\\\\").replace('"', "\\\"").replace('`', "\\`").replace("$(", "\\$(");
    if text.contains('$') { format!("\"{escaped}\"") } else { text::quoted(text) }
}
