//! Conda environment files. Conda installs the conda packages of such a file. The file's `pip:`
//! list is installed like a requirements file, so that the node's package index and the job's own
//! Python projects are handled the same way in both.

use super::index::Variables;
use super::{Activation, PackageFailure};
use std::path::Path;
use std::process::{Command, Stdio};
use yard_common::spec::python::parse_conda_file;
use yard_common::spec::tree::{Node, Value};

/// A shell script that runs the activation scripts of the packages, as `conda activate` does, and
/// prints the resulting environment.
const ACTIVATE_SCRIPT: &str = r#"for script in "$CONDA_PREFIX"/etc/conda/activate.d/*.sh; do
    [ ! -e "$script" ] || . "$script" >&2
done
exec env -0"#;
/// Variables that the shell sets for itself.
const SHELL_VARIABLES: [&str; 4] = ["_", "SHLVL", "PWD", "OLDPWD"];

/// A parsed conda environment file. The file's keys `name` and `prefix` are ignored, since they do
/// not apply to a job.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CondaFile {
    channels: Vec<String>,
    packages: Vec<String>,
    /// The lines of its `pip:` list.
    pub(super) pip_lines: Vec<String>,
    variables: Vec<(String, String)>,
}

impl CondaFile {
    /// Parses `text`, the contents of the file `file_name`. `needs_pip` is whether pip will run
    /// even if the file has no `pip:` list.
    pub(super) fn parse(
        file_name: &str,
        text: &str,
        needs_pip: bool,
    ) -> Result<CondaFile, PackageFailure> {
        let root = parse_conda_file(text)
            .map_err(|reason| PackageFailure::job_error(format!("{file_name} {reason}")))?;
        let error_at = |yaml_node: &Node, reason: &str| {
            PackageFailure::job_error(format!("{file_name} line {}: {reason}", yaml_node.at.line))
        };
        let scalar_value = |yaml_node: &Node| match &yaml_node.value {
            Value::Scalar(text, _) => Ok(text.clone()),
            _ => Err(error_at(yaml_node, "expected a single value")),
        };
        let list_values = |yaml_node: &Node| match &yaml_node.value {
            Value::List(items) => items.iter().map(scalar_value).collect::<Result<Vec<_>, _>>(),
            _ if yaml_node.is_null() => Ok(Vec::new()),
            _ => Err(error_at(yaml_node, "expected a list; start each item with a dash")),
        };
        let Some(Value::List(items)) = root.get("dependencies").map(|yaml_node| &yaml_node.value)
        else {
            let message =
                format!("{file_name} is not a conda environment file: it lists no dependencies");
            return Err(PackageFailure::job_error(message));
        };
        let channels = root.get("channels").map_or(Ok(Vec::new()), list_values)?;
        let mut conda_file = CondaFile { channels, ..CondaFile::default() };
        for item in items {
            let Value::Map(entries) = &item.value else {
                conda_file.packages.push(scalar_value(item)?);
                continue;
            };
            for (key, yaml_node) in entries {
                match &*key.text {
                    "pip" => conda_file.pip_lines.extend(list_values(yaml_node)?),
                    "sel(linux)" | "sel(unix)" => {
                        conda_file.packages.push(scalar_value(yaml_node)?)
                    }
                    "sel(osx)" | "sel(win)" => {}
                    unknown_key => {
                        return Err(error_at(
                            item,
                            &format!("unknown key {unknown_key}; did you mean pip?"),
                        ));
                    }
                }
            }
        }
        if let Some(Value::Map(entries)) = root.get("variables").map(|yaml_node| &yaml_node.value) {
            for (key, yaml_node) in entries {
                conda_file.variables.push((key.text.clone(), scalar_value(yaml_node)?));
            }
        }
        if needs_pip || !conda_file.pip_lines.is_empty() {
            let is_pip = |spec: &String| {
                let rest = spec.rsplit("::").next().and_then(|spec| spec.strip_prefix("pip"));
                rest.is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '=', '<', '>']))
            };
            if !conda_file.packages.iter().any(is_pip) {
                conda_file.packages.push("pip".into());
            }
        }
        Ok(conda_file)
    }

    /// The environment file to pass to conda, without the `pip:` list, and with the job's pins.
    pub(super) fn to_yaml_without_pip_list(&self, pins: &[String]) -> String {
        let json_list = |items: &[String]| serde_json::Value::from(items);
        let channels = if self.channels.is_empty() {
            String::new()
        } else {
            format!("channels: {}\n", json_list(&self.channels))
        };
        format!("{channels}dependencies: {}\n", json_list(&[&self.packages, pins].concat()))
    }

    /// Computes the changes that `conda activate` would make to the job's variables.
    pub(super) fn compute_activation(
        &self,
        prefix: &Path,
        job_variables: &Variables,
    ) -> Result<Activation, PackageFailure> {
        let mut initial_variables = job_variables.clone();
        let search_path = format!(
            "{}/bin:{}",
            prefix.display(),
            job_variables.get("PATH").map_or("", |value| value)
        );
        initial_variables.insert("PATH".into(), search_path.clone());
        initial_variables.insert("CONDA_PREFIX".into(), prefix.display().to_string());
        let mut shell = Command::new("bash");
        shell
            .args(["-c", ACTIVATE_SCRIPT])
            .env_clear()
            .envs(self.variables.clone())
            .envs(&initial_variables);
        // Unlike a virtual environment, a conda environment would prefer the packages in
        // `~/.local`, so disable those.
        shell.env(
            "PYTHONNOUSERSITE",
            job_variables.get("PYTHONNOUSERSITE").map_or("1", |value| value),
        );
        let output = shell.stdin(Stdio::null()).stderr(Stdio::inherit()).output();
        let output =
            output.map_err(|error| PackageFailure::node_error(format!("bash: {error}")))?;
        if !output.status.success() {
            let message =
                format!("an activation script of a conda package failed: {}", output.status);
            return Err(PackageFailure::job_error(message));
        }
        let mut activation = Activation { is_conda: true, ..Activation::default() };
        let activated_variables = String::from_utf8_lossy(&output.stdout);
        for (name, value) in activated_variables.split('\0').filter_map(|pair| pair.split_once('='))
        {
            if name == "PATH" {
                let added_entries = value
                    .split(':')
                    .filter(|entry| search_path.split(':').all(|old_entry| old_entry != *entry));
                activation.path_entries.extend(added_entries.map(String::from));
            } else if !SHELL_VARIABLES.contains(&name)
                && initial_variables.get(name).is_none_or(|old_value| old_value != value)
            {
                activation.variables.push((name.into(), value.into()));
            }
        }
        Ok(activation)
    }
}

/// The conda packages of an environment, as `name=version=build`.
pub(super) fn installed_packages(prefix: &Path) -> Vec<String> {
    let records = std::fs::read_dir(prefix.join("conda-meta")).into_iter().flatten().flatten();
    let to_spec = |record: std::fs::DirEntry| {
        let file_name = record.file_name().into_string().ok()?;
        let (rest, build) = file_name.strip_suffix(".json")?.rsplit_once('-')?;
        rest.rsplit_once('-').map(|(name, version)| format!("{name}={version}={build}"))
    };
    let mut specs: Vec<String> = records.filter_map(to_spec).collect();
    specs.sort();
    specs
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENVIRONMENT_FILE: &str = "name: mine\nchannels:\n  - conda-forge\n\
        dependencies:\n  - python=3.10\n  \
        - sel(win): pywin32\n  - pip:\n      - -e .\nvariables:\n  A: 1\n  B: 2\nprefix: C:\\e\n";

    #[test]
    fn the_file_for_conda_omits_the_pip_list() {
        let needs_pip = false;
        let file = CondaFile::parse("e.yml", ENVIRONMENT_FILE, needs_pip).unwrap();
        let expected_text =
            "channels: [\"conda-forge\"]\ndependencies: [\"python=3.10\",\"pip\"]\n";
        assert_eq!(
            (&*file.to_yaml_without_pip_list(&[]), &*file.pip_lines),
            (expected_text, &["-e .".to_string()][..])
        );
    }

    #[test]
    fn an_invalid_environment_file_is_refused_with_the_location_of_the_error() {
        for (text, expected_prefix) in [
            ("command: a", "e.yml is not a conda environment file"),
            ("dependencies:\n  - npm: [a]", "e.yml line 2: unknown key npm"),
            ("dependencies:\n  - pip: six", "e.yml line 2: expected a list"),
            ("dependencies:\n\t- a", "e.yml line 2: "),
        ] {
            let needs_pip = false;
            let failure = CondaFile::parse("e.yml", text, needs_pip).unwrap_err();
            assert!(
                failure.is_job_error() && failure.message.starts_with(expected_prefix),
                "{failure:?}"
            );
        }
    }

    #[test]
    fn activation_runs_the_scripts_of_packages_and_keeps_the_jobs_variables() {
        let prefix = tempfile::tempdir().unwrap();
        let scripts = prefix.path().join("etc/conda/activate.d");
        std::fs::create_dir_all(&scripts).unwrap();
        std::fs::write(scripts.join("a.sh"), "export CC=cc$A PATH=/nvvm:$PATH").unwrap();
        let job_variables = [("PATH", "/usr/bin:/bin"), ("B", "job")]
            .map(|(name, value)| (name.into(), value.into()));
        let needs_pip = false;
        let file = CondaFile::parse("e.yml", ENVIRONMENT_FILE, needs_pip).unwrap();
        let mut activation = file.compute_activation(prefix.path(), &job_variables.into()).unwrap();
        activation.variables.sort();
        let expected = [("A", "1"), ("CC", "cc1"), ("PYTHONNOUSERSITE", "1")];
        assert_eq!(activation.variables, expected.map(|(name, value)| (name.into(), value.into())));
        assert_eq!(activation.path_entries, ["/nvvm"]);
    }
}
