//! The job fields that a batch script sets in `#YARD` lines.

use crate::failure::Failure;
use crate::job;
use crate::options::{Options, directives};
use serde_json::{Map, Value};
use yard_common::spec::Draft;
use yard_sdk::draft::{JobSource, read_with};

/// The top-level fields that a Slurm job may set, except for their parts in [`IGNORED`].
const ALLOWED: &str = "auto_resume checkpoint experiment inputs isolation labels limits logs \
    metrics mounts notify outputs place pool preemptible preflight prepare prepare_timeout retry \
    secrets skip_checks spares spot stall stop tracker version";
/// Fields that Slurm's options or the script's supervisor determine, with the fix for each. They
/// are not refused, since one script may serve both `sbatch` and `yard submit`.
const IGNORED: [(&str, &str); 23] = [
    ("name", "use #SBATCH --job-name"),
    ("workspace", "use #SBATCH --account"),
    ("queue", "use #SBATCH --partition"),
    ("priority", "use #SBATCH --nice"),
    ("time_limit", "use #SBATCH --time"),
    ("not_before", "use #SBATCH --begin"),
    ("after singleton", "use #SBATCH --dependency"),
    ("hold", "use #SBATCH --hold"),
    ("nodes regrow_after", "use #SBATCH --nodes"),
    ("ranks_per_node", "use #SBATCH --ntasks-per-node"),
    ("resources any_of", "use #SBATCH --cpus-per-task, --mem and --gres"),
    ("exclusive", "use #SBATCH --exclusive"),
    ("place.labels", "use #SBATCH --constraint"),
    ("place.only_nodes place.exclude_nodes", "use #SBATCH --nodelist and --exclude"),
    ("workdir", "use #SBATCH --chdir"),
    ("array sweep", "use #SBATCH --array"),
    ("env inherit_env umask", "a job inherits the environment and the umask of sbatch"),
    ("image", "use srun --container-image"),
    ("launch launch_options roles command args shell", "the script starts its tasks with srun"),
    ("stop.signal stop.to", "the script always gets TERM; see #SBATCH --signal"),
    ("checkpoint.signal", "use #SBATCH --signal, or check for $YARD_CHECKPOINT_REQUEST"),
    ("checkpoint.path", "use checkpoint.dir, or save to $YARD_CHECKPOINT_DIR"),
    (
        "annotations code python search batch retry_of",
        "submit the script with `yard submit` instead",
    ),
];

/// Validated fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NativeFields {
    fields: Map<String, Value>,
    pub(crate) warnings: Vec<String>,
}

impl NativeFields {
    /// Reads the lines with the parser of `yard submit`. `file_name` is for messages.
    pub(crate) fn read(
        script: &str,
        file_name: &str,
        options: &Options,
    ) -> Result<NativeFields, Failure> {
        if !directives::header(script).any(|line| line.starts_with("#YARD")) {
            return Ok(NativeFields::default());
        }
        // The parser gets neither the `#SBATCH` lines nor the commands, which it would warn about.
        // The line numbers remain.
        let mut warnings = Vec::new();
        let mut lines = Vec::new();
        for (number, line) in (1..).zip(directives::header(script)).skip(1) {
            let conflict = find_conflict(line, options);
            lines.push(if conflict.is_some() || line.starts_with("#SBATCH") { "" } else { line });
            warnings.extend(conflict.map(|(field, fix)| {
                format!(
                    "{file_name}:{number}: this #YARD line is ignored, since it sets {field}; {fix}"
                )
            }));
        }
        let header = script_with_header(&lines.join("\n"));
        let draft = Draft::read_script(header.as_bytes(), Some(file_name));
        let source = JobSource::file(file_name).set("launch", "steps");
        let job = read_with(&source, |_| Ok(header.clone().into_bytes()))?;
        let job = job.check()?;
        let mut fields: Map<String, Value> = serde_json::from_str(&job.canonical_json())
            .map_err(|error| Failure::io("read the #YARD lines", &error))?;
        fields.retain(|key, _| draft.has(key) && ALLOWED.split_whitespace().any(|ok| ok == key));
        warnings.extend(job.warnings);
        Ok(NativeFields { fields, warnings })
    }

    /// The variables that `secrets` sets.
    pub(super) fn secret_names(&self) -> Vec<String> {
        let secrets = self.fields.get("secrets").and_then(Value::as_object);
        secrets.into_iter().flat_map(Map::keys).cloned().collect()
    }

    /// Adds the fields to a job file. A mapping that it has already, such as `place`, is extended.
    pub(super) fn add_to(self, job_file: &mut Value) {
        if self.fields.contains_key("checkpoint") {
            job_file["command"] = job::command(job::Action::RunWithCheckpoint).into();
        }
        for (key, value) in self.fields {
            match (&mut job_file[&key], value) {
                (Value::Object(existing), Value::Object(added)) => existing.extend(added),
                (existing, value) => *existing = value,
            }
        }
    }
}

fn script_with_header(lines: &str) -> String {
    format!("#!/bin/sh\n{lines}\ntrue\n")
}

/// The field of a line that cannot apply to this job, and the fix.
fn find_conflict(line: &str, options: &Options) -> Option<(&'static str, &'static str)> {
    let draft = Draft::read_script(script_with_header(line).as_bytes(), None);
    if draft.text("tracker") == Some("mlflow") {
        return Some(("tracker=mlflow", "export MLFLOW_RUN_ID in the script"));
    }
    let restarts =
        options.has("no-requeue").then_some(("retry auto_resume", "remove --no-requeue"));
    IGNORED
        .into_iter()
        .chain(restarts)
        .find_map(|(paths, fix)| Some((paths.split(' ').find(|path| draft.has_path(path))?, fix)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::program::Program;
    use serde_json::json;

    fn read(lines: &str, options: &str) -> Result<NativeFields, String> {
        let script = format!("#!/bin/bash\n#SBATCH -N2\n{lines}\nsrun x\n");
        let options = Options::from_text(Program::Sbatch, options);
        NativeFields::read(&script, "job.sh", &options).map_err(|failure| failure.render("sbatch"))
    }

    #[test]
    fn fields_extend_the_job_file() {
        let lines = "#YARD auto_resume=true\n#YARD place.within=rack\n#YARD --secret A=hub";
        let fields = read(lines, "").unwrap();
        assert_eq!((fields.secret_names(), fields.warnings.len()), (vec!["A".into()], 0));
        let mut job_file = json!({"place": {"only_nodes": ["a"]}});
        fields.add_to(&mut job_file);
        assert_eq!(job_file["place"], json!({"only_nodes": ["a"], "within": "rack"}));
        assert_eq!((&job_file["auto_resume"], &job_file["launch"]), (&json!(true), &Value::Null));
    }

    #[test]
    fn conflicting_fields_are_ignored_by_name_and_invalid_ones_refused() {
        for (line, options, field) in [
            ("#YARD nodes=1", "", "nodes"),
            ("#YARD stop={signal: USR1}", "", "stop.signal"),
            ("#YARD retry.user=2", "--no-requeue", "retry"),
        ] {
            let read = read(&format!("{line}\n#YARD spot=true"), options).unwrap();
            let expected = format!("job.sh:3: this #YARD line is ignored, since it sets {field};");
            assert!(read.warnings[0].starts_with(&expected), "{:?}", read.warnings);
            assert_eq!(Vec::from_iter(read.fields.keys()), ["spot"]);
        }
        assert!(read("#YARD auto_resum=true", "").unwrap_err().contains("job.sh:3"));
    }

    #[test]
    fn every_field_of_a_job_is_allowed_or_ignored() {
        let schema: Value = serde_json::from_str(&yard_common::spec::json_schema()).unwrap();
        let lists = IGNORED.map(|(paths, _)| paths).into_iter().chain([ALLOWED]);
        let known: Vec<&str> = lists.flat_map(str::split_whitespace).collect();
        for field in schema["properties"].as_object().unwrap().keys() {
            assert!(known.contains(&field.as_str()), "{field}");
        }
    }
}
