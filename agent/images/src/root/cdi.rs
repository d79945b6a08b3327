//! The Container Device Interface: spec files in which a device's vendor lists the files, variables
//! and hooks that a container needs to use it (CDI 1.0, `SPEC.md`).

use super::tree::Bind;
use super::{Failure, step};
use saphyr_parser::{Event, Parser};
use serde::Deserialize;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The CDI kind of the devices that are supported.
const KIND: &str = "nvidia.com/gpu";
/// The hook stages that run before `pivot_root`.
const BEFORE_PIVOT: [&str; 3] = ["prestart", "createRuntime", "createContainer"];
/// Hooks that are skipped. The first does not check whether the GPU model supports forward
/// compatibility; `gpus` decides that. The second fails without `/proc`, which hooks do not get,
/// and only keeps the driver's libraries from creating devices, which ranks cannot do anyway.
const SKIPPED_HOOKS: [&str; 2] = ["enable-cuda-compat", "disable-device-node-modification"];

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
    #[serde(rename = "hookName")]
    name: String,
    path: String,
    #[serde(default)]
    args: Vec<String>,
    #[serde(default)]
    env: Vec<String>,
}

/// The files, variables and hooks to add to a container.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Edits {
    /// The path on the node, the path in the container, and whether the mount is read-only.
    pub(super) files: Vec<(PathBuf, PathBuf, bool)>,
    pub(super) env: Vec<(String, String)>,
    pub(super) hooks: Vec<Hook>,
}

/// Reads the GPU specs in these directories. Specs of later directories come first.
pub(super) fn read(directories: &[String]) -> Vec<(PathBuf, Result<Spec, String>)> {
    let files = directories.iter().rev().flat_map(|directory| {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
        paths.sort();
        paths
    });
    let is_spec = |path: &PathBuf| {
        path.extension().is_some_and(|extension| extension == "json" || extension == "yaml")
    };
    let texts =
        files.filter(is_spec).filter_map(|path| Some((fs::read_to_string(&path).ok()?, path)));
    let specs =
        texts.filter(|(text, _)| text.contains(KIND)).map(|(text, path)| (path, parse(&text)));
    specs.filter(|(_, spec)| !spec.as_ref().is_ok_and(|spec| spec.kind != KIND)).collect()
}

/// Parses a spec as YAML, which includes JSON. Only strings are needed, so every scalar is read as
/// one.
fn parse(text: &str) -> Result<Spec, String> {
    // The stack of open collections. A mapping also has the key that awaits its value.
    let mut stack: Vec<(Value, Option<String>)> = vec![(json!([]), None)];
    for event in Parser::new_from_str(text) {
        let value = match event.map_err(|error| error.to_string())?.0 {
            Event::Scalar(text, ..) => Value::String(text.into_owned()),
            Event::SequenceStart(..) => {
                stack.push((json!([]), None));
                continue;
            }
            Event::MappingStart(..) => {
                stack.push((json!({}), None));
                continue;
            }
            Event::SequenceEnd | Event::MappingEnd => stack.pop().unwrap_or_default().0,
            _ => continue,
        };
        match stack.last_mut() {
            Some((Value::Array(items), _)) => items.push(value),
            Some((Value::Object(fields), key)) => match key.take() {
                Some(_) if value == "null" => {}
                Some(key) => drop(fields.insert(key, value)),
                None => *key = Some(value.as_str().unwrap_or_default().into()),
            },
            _ => {}
        }
    }
    let first = stack.pop().unwrap_or_default().0.get_mut(0).map(Value::take);
    serde_json::from_value(first.unwrap_or_default()).map_err(|error| error.to_string())
}

impl Spec {
    /// The edits for exactly these GPUs, or `None` if the spec lacks one of them. A GPU is matched
    /// by its UUID or by the minor number of its device file, since index names change with the bus
    /// order.
    pub(super) fn edits(&self, gpus: &[(&str, Option<u32>)]) -> Option<Edits> {
        let find = |(uuid, minor): &(&str, Option<u32>)| {
            let by_name = self.devices.iter().find(|device| device.name == *uuid);
            by_name.or_else(|| {
                let gpu_file = PathBuf::from(format!("/dev/nvidia{}", (*minor)?));
                self.devices.iter().find(|device| device.is_whole_gpu(&gpu_file))
            })
        };
        let devices = gpus.iter().map(find).collect::<Option<Vec<_>>>()?;
        let mut edits = Edits::default();
        edits.add(&self.container_edits);
        devices.iter().for_each(|device| edits.add(&device.container_edits));
        Some(edits)
    }
}

impl Device {
    /// Whether this entry is exactly the whole GPU with the device file `gpu_file`.
    fn is_whole_gpu(&self, gpu_file: &Path) -> bool {
        let paths = self.container_edits.device_nodes.iter().map(|node| &*node.path);
        let gpu_paths = paths.filter(|path| path.to_string_lossy().starts_with("/dev/nvidia"));
        gpu_paths.eq([gpu_file])
    }
}

impl Edits {
    fn add(&mut self, listed: &ContainerEdits) {
        let devices = listed.device_nodes.iter().map(|DeviceNode { path, host_path }| {
            (host_path.as_ref().unwrap_or(path).clone(), path.clone(), false)
        });
        let mounts = listed.mounts.iter().map(|Mount { host_path, container_path, options }| {
            (host_path.clone(), container_path.clone(), options.iter().any(|option| option == "ro"))
        });
        for file in devices.chain(mounts) {
            if self.files.iter().all(|known| known.1 != file.1) {
                self.files.push(file);
            }
        }
        let env = listed.env.iter().filter_map(|variable| variable.split_once('='));
        self.env.extend(env.map(|(name, value)| (name.into(), value.into())));
        let should_run = |hook: &&Hook| {
            BEFORE_PIVOT.contains(&&*hook.name)
                && hook.args.iter().all(|argument| !SKIPPED_HOOKS.contains(&&**argument))
        };
        self.hooks.extend(listed.hooks.iter().filter(should_run).cloned());
    }

    /// Opens the files as binds that are ready to be mounted.
    pub(super) fn binds(&self) -> Result<Vec<Bind>, Failure> {
        let bind = |(source, target, is_read_only): &(PathBuf, PathBuf, bool)| {
            let action = format!(
                "open {} (after a driver upgrade, run `nvidia-ctk cdi generate`)",
                source.display()
            );
            Bind::of(source, target, *is_read_only).map_err(step(&action))
        };
        self.files.iter().map(bind).collect()
    }
}

impl Hook {
    /// Runs the hook for the container at `root`. It gets only the variables from its spec, and
    /// starts outside the image: otherwise an image's `LD_PRELOAD` would run as root
    /// (CVE-2025-23266).
    pub(super) fn run(&self, bundle: &Path, root: &Path) -> Result<(), Failure> {
        let action = format!("run the CDI hook {}", self.path);
        let version = "1.0.2";
        let config =
            json!({"ociVersion": version, "root": {"path": root}, "process": {"cwd": "/"}});
        let id = bundle.to_string_lossy();
        let pid = std::process::id();
        let state = json!({
            "ociVersion": version, "id": id, "status": "creating", "pid": pid, "bundle": bundle,
        });
        let input = fs::write(bundle.join("config.json"), config.to_string())
            .and_then(|()| fs::write(bundle.join("state.json"), state.to_string()))
            .and_then(|()| File::open(bundle.join("state.json")));
        let mut command = Command::new(&self.path);
        if let Some((name, arguments)) = self.args.split_first() {
            std::os::unix::process::CommandExt::arg0(&mut command, name).args(arguments);
        }
        command.env_clear().envs(self.env.iter().filter_map(|variable| variable.split_once('=')));
        command.current_dir("/").stdin(input.map_err(step(&action))?).stdout(Stdio::null());
        match command.status().map_err(step(&action))? {
            status if status.success() => Ok(()),
            status => Err(Failure::of_node(format!("the node cannot {action}: {status}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In the form that `nvidia-ctk cdi generate` writes.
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

    fn files(gpus: &[(&str, Option<u32>)]) -> Option<String> {
        let edits = parse(SPEC).unwrap().edits(gpus)?;
        let names = edits.files.iter().map(|file| file.1.file_name().unwrap().to_str().unwrap());
        Some(names.skip(2).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn a_container_gets_the_devices_of_its_gpus_and_no_others() {
        assert_eq!(files(&[("GPU-b", Some(1))]).unwrap(), "nvidia1 card1");
        assert_eq!(files(&[("MIG-a", None)]).unwrap(), "nvidia2 nvidia-cap21");
        assert_eq!(files(&[("GPU-b", Some(1)), ("GPU-c", Some(2))]), None);
        let edits = parse(SPEC).unwrap().edits(&[("MIG-a", None)]).unwrap();
        assert_eq!(
            edits.files[1],
            ("/host/libcuda.so.570.1".into(), "/lib/libcuda.so.570.1".into(), true)
        );
        assert_eq!(
            edits.hooks.iter().map(|hook| &*hook.args[1]).collect::<Vec<_>>(),
            ["update-ldcache"]
        );
    }
}
