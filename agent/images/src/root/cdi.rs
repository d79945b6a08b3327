//! The Container Device Interface: spec files in which a device's vendor lists the files, variables
//! and hooks that a container needs to use it (CDI 1.0, `SPEC.md`).

use super::tree::Bind;
use super::{ImageFailure, to_node_error};
use saphyr_parser::{Event, Parser};
use serde::Deserialize;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The only CDI `kind` that is supported.
const GPU_KIND: &str = "nvidia.com/gpu";
/// The hook stages that run before `pivot_root`.
const STAGES_BEFORE_PIVOT: [&str; 3] = ["prestart", "createRuntime", "createContainer"];
/// Hooks of NVIDIA's toolkit that are skipped:
///
/// - `enable-cuda-compat` does not check whether the GPU model supports forward compatibility. The
///   `compat` module makes that decision instead.
/// - `disable-device-node-modification` fails without `/proc`, which is not mounted while hooks
///   run. It only keeps the driver's libraries from creating devices, which ranks cannot do anyway.
const SKIPPED_HOOKS: [&str; 2] = ["enable-cuda-compat", "disable-device-node-modification"];

/// A CDI spec file, reduced to the fields that are used.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Spec {
    kind: String,
    devices: Vec<Device>,
    #[serde(default)]
    container_edits: ContainerEdits,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Device {
    name: String,
    container_edits: ContainerEdits,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ContainerEdits {
    env: Vec<String>,
    device_nodes: Vec<DeviceNode>,
    mounts: Vec<Mount>,
    hooks: Vec<Hook>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct DeviceNode {
    path: PathBuf,
    host_path: Option<PathBuf>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mount {
    host_path: PathBuf,
    container_path: PathBuf,
    #[serde(default)]
    options: Vec<String>,
}

/// A program on the node that completes the setup of a container.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Hook {
    /// The stage of the container's lifecycle at which the hook runs, such as `createContainer`.
    #[serde(rename = "hookName")]
    stage: String,
    path: String,
    #[serde(default)]
    args: Vec<String>,
    #[serde(default)]
    env: Vec<String>,
}

/// A file, directory or device of the node to bind-mount in the container.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FileMount {
    /// The path on the node.
    pub(super) source: PathBuf,
    /// The path in the container.
    pub(super) target: PathBuf,
    pub(super) is_read_only: bool,
}

/// The files, variables and hooks to add to a container. They are merged from the
/// [`ContainerEdits`] of a spec or, if the node has no spec, located by the `gpus` module.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct MergedEdits {
    pub(super) files: Vec<FileMount>,
    pub(super) env: Vec<(String, String)>,
    pub(super) hooks: Vec<Hook>,
}

/// Reads the GPU specs in these directories, and returns each with its path. Specs of later
/// directories come first. A spec that cannot be parsed is returned as an error message.
pub(super) fn read_specs(directories: &[String]) -> Vec<(PathBuf, Result<Spec, String>)> {
    let paths = directories.iter().rev().flat_map(|directory| {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
        paths.sort();
        paths
    });
    let has_spec_extension = |path: &PathBuf| {
        path.extension().is_some_and(|extension| extension == "json" || extension == "yaml")
    };
    let mut specs = Vec::new();
    for path in paths.filter(has_spec_extension) {
        let Ok(text) = fs::read_to_string(&path) else { continue };
        if !text.contains(GPU_KIND) {
            continue;
        }
        let spec = parse_spec(&text);
        let is_other_kind = spec.as_ref().is_ok_and(|spec| spec.kind != GPU_KIND);
        if !is_other_kind {
            specs.push((path, spec));
        }
    }
    specs
}

/// Parses a spec as YAML, which includes JSON. Only strings are needed, so every scalar is read as
/// a string.
fn parse_spec(text: &str) -> Result<Spec, String> {
    // The stack of open collections; the bottom one collects the file's documents. A mapping is
    // paired with its latest key, until that key's value has been parsed.
    let mut stack: Vec<(Value, Option<String>)> = vec![(json!([]), None)];
    for event in Parser::new_from_str(text) {
        let (event, _span) = event.map_err(|error| error.to_string())?;
        let value = match event {
            Event::Scalar(text, ..) => Value::String(text.into_owned()),
            Event::SequenceStart(..) => {
                stack.push((json!([]), None));
                continue;
            }
            Event::MappingStart(..) => {
                stack.push((json!({}), None));
                continue;
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let (collection, _) = stack.pop().unwrap_or_default();
                collection
            }
            _ => continue,
        };
        match stack.last_mut() {
            Some((Value::Array(items), _)) => items.push(value),
            Some((Value::Object(fields), pending_key)) => match pending_key.take() {
                // Omit a field whose value is null, so that it gets its default.
                Some(_) if value == "null" => {}
                Some(key) => drop(fields.insert(key, value)),
                None => *pending_key = Some(value.as_str().unwrap_or_default().into()),
            },
            _ => {}
        }
    }
    let (mut documents, _) = stack.pop().unwrap_or_default();
    let first_document = documents.get_mut(0).map(Value::take);
    serde_json::from_value(first_document.unwrap_or_default()).map_err(|error| error.to_string())
}

impl Spec {
    /// The edits for exactly these GPUs, or `None` if the spec lacks one of them. Each GPU is given
    /// as its UUID and the minor number of its device file, and is matched by either. Specs also
    /// name GPUs by index, but indexes change with the PCI bus order, so they are never matched.
    pub(super) fn edits_for(&self, gpus: &[(&str, Option<u32>)]) -> Option<MergedEdits> {
        let find_device = |(uuid, minor): &(&str, Option<u32>)| {
            let by_uuid = self.devices.iter().find(|device| device.name == *uuid);
            by_uuid.or_else(|| {
                let gpu_file = PathBuf::from(format!("/dev/nvidia{}", (*minor)?));
                self.devices.iter().find(|device| device.is_whole_gpu(&gpu_file))
            })
        };
        let devices = gpus.iter().map(find_device).collect::<Option<Vec<_>>>()?;
        let mut edits = MergedEdits::default();
        edits.merge(&self.container_edits);
        devices.iter().for_each(|device| edits.merge(&device.container_edits));
        Some(edits)
    }
}

impl Device {
    /// Whether this entry describes exactly one whole GPU, the one with the device file `gpu_file`,
    /// rather than a MIG instance or several GPUs.
    fn is_whole_gpu(&self, gpu_file: &Path) -> bool {
        let paths = self.container_edits.device_nodes.iter().map(|device_node| &*device_node.path);
        let gpu_paths = paths.filter(|path| path.to_string_lossy().starts_with("/dev/nvidia"));
        gpu_paths.eq([gpu_file])
    }
}

impl MergedEdits {
    /// Adds the edits of a spec or of one of its devices. The first mount for each target wins.
    fn merge(&mut self, spec_edits: &ContainerEdits) {
        let devices =
            spec_edits.device_nodes.iter().map(|DeviceNode { path, host_path }| FileMount {
                source: host_path.as_ref().unwrap_or(path).clone(),
                target: path.clone(),
                is_read_only: false,
            });
        let mounts =
            spec_edits.mounts.iter().map(|Mount { host_path, container_path, options }| {
                FileMount {
                    source: host_path.clone(),
                    target: container_path.clone(),
                    is_read_only: options.iter().any(|option| option == "ro"),
                }
            });
        for file in devices.chain(mounts) {
            if self.files.iter().all(|existing| existing.target != file.target) {
                self.files.push(file);
            }
        }
        let env = spec_edits.env.iter().filter_map(|variable| variable.split_once('='));
        self.env.extend(env.map(|(name, value)| (name.into(), value.into())));
        let should_run = |hook: &&Hook| {
            STAGES_BEFORE_PIVOT.contains(&&*hook.stage)
                && hook.args.iter().all(|argument| !SKIPPED_HOOKS.contains(&&**argument))
        };
        self.hooks.extend(spec_edits.hooks.iter().filter(should_run).cloned());
    }

    /// Opens the files as detached bind mounts.
    pub(super) fn open_binds(&self) -> Result<Vec<Bind>, ImageFailure> {
        let open_bind = |FileMount { source, target, is_read_only }: &FileMount| {
            let action = format!(
                "open {} (after a driver upgrade, run `nvidia-ctk cdi generate`)",
                source.display()
            );
            Bind::of_trusted_path(source, target, *is_read_only).map_err(to_node_error(&action))
        };
        self.files.iter().map(open_bind).collect()
    }
}

impl Hook {
    /// Runs the hook for the container at `root`. The OCI configuration and state that the hook
    /// reads are written to the directory `oci_bundle`.
    ///
    /// The hook gets only the variables from the CDI spec, and its working directory is outside the
    /// image: otherwise an image's `LD_PRELOAD` would run as root (CVE-2025-23266).
    pub(super) fn run(&self, oci_bundle: &Path, root: &Path) -> Result<(), ImageFailure> {
        let action = format!("run the CDI hook {}", self.path);
        let oci_version = "1.0.2";
        let config =
            json!({"ociVersion": oci_version, "root": {"path": root}, "process": {"cwd": "/"}});
        let id = oci_bundle.to_string_lossy();
        let pid = std::process::id();
        let state = json!({
            "ociVersion": oci_version, "id": id, "status": "creating", "pid": pid,
            "bundle": oci_bundle,
        });
        let state_file = fs::write(oci_bundle.join("config.json"), config.to_string())
            .and_then(|()| fs::write(oci_bundle.join("state.json"), state.to_string()))
            .and_then(|()| File::open(oci_bundle.join("state.json")));
        let mut command = Command::new(&self.path);
        if let Some((program_name, arguments)) = self.args.split_first() {
            std::os::unix::process::CommandExt::arg0(&mut command, program_name).args(arguments);
        }
        command.env_clear().envs(self.env.iter().filter_map(|variable| variable.split_once('=')));
        command
            .current_dir("/")
            .stdin(state_file.map_err(to_node_error(&action))?)
            .stdout(Stdio::null());
        match command.status().map_err(to_node_error(&action))? {
            status if status.success() => Ok(()),
            status => Err(ImageFailure::node_error(format!("the node cannot {action}: {status}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A spec in the form that `nvidia-ctk cdi generate` writes.
    const SPEC: &str = "---
cdiVersion: 0.5.0
kind: nvidia.com/gpu
containerEdits:
  env: [NVIDIA_VISIBLE_DEVICES=void]
  deviceNodes: [{path: /dev/nvidiactl, major: 195}]
  mounts:
  - {hostPath: /host/libcuda.so.570.1, containerPath: /lib/libcuda.so.570.1, options: [ro, bind]}
  hooks:
  - {hookName: createContainer, path: /bin/hook, args: [hook, update-ldcache], env: null}
  - {hookName: createContainer, path: /bin/hook, args: [hook, enable-cuda-compat]}
  - {hookName: createContainer, path: /bin/hook, args: [hook, disable-device-node-modification]}
devices:
- name: all
  containerEdits: {deviceNodes: [{path: /dev/nvidia1}, {path: /dev/nvidia2}]}
- name: \"1:0\"
  containerEdits: {deviceNodes: [{path: /dev/nvidia1}, {path: /dev/nvidia-caps/nvidia-cap12}]}
- name: 0
  containerEdits: {deviceNodes: [{path: /dev/nvidia1}, {path: /dev/dri/card1}]}
- name: MIG-a
  containerEdits: {deviceNodes: [{path: /dev/nvidia2}, {path: /dev/nvidia-caps/nvidia-cap21}]}
";

    /// The names of the files that `SPEC` mounts for these GPUs, without those that every container
    /// gets.
    fn gpu_file_names(gpus: &[(&str, Option<u32>)]) -> Option<String> {
        let common_file_count = 2;
        let edits = parse_spec(SPEC).unwrap().edits_for(gpus)?;
        let names =
            edits.files.iter().map(|file| file.target.file_name().unwrap().to_str().unwrap());
        Some(names.skip(common_file_count).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn a_container_gets_the_devices_of_its_gpus_and_no_others() {
        assert_eq!(gpu_file_names(&[("GPU-b", Some(1))]).unwrap(), "nvidia1 card1");
        assert_eq!(gpu_file_names(&[("MIG-a", None)]).unwrap(), "nvidia2 nvidia-cap21");
        assert_eq!(gpu_file_names(&[("GPU-b", Some(1)), ("GPU-c", Some(2))]), None);
        let edits = parse_spec(SPEC).unwrap().edits_for(&[("MIG-a", None)]).unwrap();
        let libcuda = FileMount {
            source: "/host/libcuda.so.570.1".into(),
            target: "/lib/libcuda.so.570.1".into(),
            is_read_only: true,
        };
        assert_eq!(edits.files[1], libcuda);
        let hook_subcommands: Vec<&str> = edits.hooks.iter().map(|hook| &*hook.args[1]).collect();
        assert_eq!(hook_subcommands, ["update-ldcache"]);
    }
}
