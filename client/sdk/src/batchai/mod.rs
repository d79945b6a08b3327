//! Translates the job and cluster files of Azure Batch AI. The module does no I/O.
//!
//! - `source`: the input, and which of its settings were used
//! - `job`: the resulting job file; `toolkit`: its launcher and command
//! - `cluster`, `volumes`: the commands that create the pool and the volumes
//!
//! **Invariants.** Every setting is either translated or named in a note. The values of credential
//! fields never appear in the result.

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
use source::{Field, SourceFile};
use yard_common::spec::JobSpec;
use yard_present::json::to_value;
use yard_present::output::{Item, render_yaml};
use yard_present::text;

/// The result of an import.
#[derive(Debug, Default)]
pub struct Import {
    /// The fields of the job file, in the order in which they are printed.
    fields: Vec<(&'static str, Value)>,
    /// Shell commands that create the pool, volumes and secrets that the job needs.
    pub commands: Vec<String>,
    /// Notes about settings that have no equivalent, or that need attention.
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

/// Translates the JSON of a Batch AI job, and optionally that of its cluster, into a job file and
/// setup commands. `provider` is the name of the service that will create the pool's VMs.
///
/// # Errors
/// Returns a message that names the missing or invalid setting.
pub fn import(job: Value, cluster: Option<Value>, provider: &str) -> Result<Import, String> {
    if !cluster.iter().chain([&job]).all(Value::is_object) {
        return Err("each file must be one JSON object; for a list, use `jq '.[0]'`".into());
    }
    let job_source = SourceFile::new(job);
    let cluster_source = cluster.map(SourceFile::new);
    let mut imported = Import::default();
    let job = job_source.root();
    let cluster = cluster_source.as_ref().map(SourceFile::root);
    if job.get("vmSize").exists() {
        return Err("the first file describes a cluster; name the job file first".into());
    }
    let referenced_cluster_name =
        job.get("cluster.id").read_text().map(|id| last_segment(&id).to_string());
    let cluster_name = cluster.as_ref().map(|cluster| {
        cluster
            .get("name")
            .read_text()
            .or(referenced_cluster_name.clone())
            .unwrap_or("batchai".into())
    });
    let pool = cluster_name.or(referenced_cluster_name).map(|text| to_valid_name(&text));
    let mut cluster_properties = cluster::ClusterProperties::default();
    if let (Some(cluster), Some(pool)) = (&cluster, &pool) {
        cluster_properties = cluster::translate(cluster, pool, provider, &mut imported)?;
    }
    job::translate(&job, pool.as_deref(), &cluster_properties, &mut imported)?;
    for path in std::iter::once(job).chain(cluster).flat_map(|file| file.unread_paths()) {
        imported.notes.push(format!("{path}: not imported, because it has no equivalent"));
    }
    JobSpec::from_yaml(&imported.job_file())
        .map_err(|error| format!("the translated job is invalid: {error}"))?;
    Ok(imported)
}

impl Import {
    /// Adds a field to the job file, unless its value is null or empty. The null entries of an
    /// object are dropped first.
    fn set_field(&mut self, key: &'static str, value: impl Into<Value>) {
        let mut value = value.into();
        if let Some(object) = value.as_object_mut() {
            object.retain(|_, entry_value| !entry_value.is_null());
        }
        if ![Value::Null, json!({}), json!([])].contains(&value) {
            self.fields.push((key, value));
        }
    }

    fn add_command(&mut self, line: String) {
        if !self.commands.contains(&line) {
            self.commands.push(line);
        }
    }

    fn add_note(&mut self, field: &Field<'_>, text: &str) {
        self.notes.push(format!("{}: {text}", field.path));
    }

    /// For a setting that has no equivalent: marks it as read, and adds a note if it is present.
    fn note_unsupported(&mut self, field: &Field<'_>, text: &str) {
        if field.mark_read_and_check_exists() {
            self.add_note(field, text);
        }
    }

    /// Adds the command that prompts for a secret, and returns the secret's name, which is derived
    /// from `raw_name`.
    fn add_secret(&mut self, raw_name: &str, description: &str) -> String {
        let secret = to_valid_name(raw_name);
        self.add_command(format!("yard secret set {secret} --workspace default  # {description}"));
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
                    .flat_map(|entry| entry.lines())
                    .map(|line| format!("#   {}\n", text::sanitize(line))),
            );
        }
        file.extend(self.fields.iter().map(|(key, value)| render_yaml(&json!({*key: value}))));
        file
    }

    /// The result of `yard import batchai`, as text and JSON.
    #[must_use]
    pub fn to_output_item(&self) -> Item {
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

/// Converts a text to a valid name for a job, pool, volume or secret.
fn to_valid_name(text: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let name = words.collect::<Vec<_>>().join("-").to_lowercase();
    // Truncate from the start, since long names tend to differ only at their end.
    name[name.len().saturating_sub(yard_common::limits::NAME_BYTES_MAX)..]
        .trim_start_matches('-')
        .into()
}

fn last_segment(path: &str) -> &str {
    path.trim_end_matches('/').rsplit('/').next().unwrap_or(path)
}

/// Quotes a text as one shell word. Variables in it are still expanded, as they were in Batch AI's
/// paths and values, but command substitution is escaped.
fn quote_with_expansion(text: &str) -> String {
    let escaped =
        text.replace('\\', "\\\\").replace('"', "\\\"").replace('`', "\\`").replace("$(", "\\$(");
    if text.contains('$') { format!("\"{escaped}\"") } else { text::shell_quote(text) }
}
