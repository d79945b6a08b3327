//! Translates the `--container-*` options of NVIDIA's Pyxis plugin. No I/O.

use crate::failure::Failure;
use crate::options::Options;
use crate::syntax::list;
use std::path::Path;
use yard_steps::client::parse_mount;
use yard_steps::protocol::Image;

/// The image of a step, if it has one. Relative paths start at `directory`.
pub(super) fn image(options: &Options, directory: &Path) -> Result<Option<Image>, Failure> {
    let Some(reference) = options.text("container-image") else {
        let mut names = ["container-mounts", "container-workdir", "container-env"].into_iter();
        return match names.find(|name| options.has(name)) {
            Some(name) => {
                Err(Failure::invalid_option(format!("--{name} requires --container-image")))
            }
            None => Ok(None),
        };
    };
    let items = |name| list(options.text(name).unwrap_or_default());
    let mounts = items("container-mounts").map(|text| parse_mount(text, directory));
    Ok(Some(Image {
        reference: translate_reference(reference, directory),
        mounts: mounts.collect::<Result<_, _>>().map_err(Failure::invalid_option)?,
        mounts_home: options.has("container-mount-home"),
        runs_as_root: options.has("container-remap-root"),
        uses_entrypoint: options.has("container-entrypoint"),
        uses_image_workdir: !options.has("container-workdir") && !options.has("chdir"),
        kept_variables: items("container-env").map(String::from).collect(),
    }))
}

/// Translates an image reference from the syntax of Enroot, the container runtime that Pyxis uses:
/// `[docker://][USER@][REGISTRY#]IMAGE[:TAG]`, or the path of a file.
fn translate_reference(reference: &str, directory: &Path) -> String {
    let is_file =
        [".sqsh", ".squashfs", ".sqfs", ".tar"].iter().any(|suffix| reference.ends_with(suffix));
    if is_file && !reference.contains(':') {
        let path: std::path::PathBuf = directory.join(reference).components().collect();
        return path.to_string_lossy().into_owned();
    }
    let reference = reference.trim_start_matches("docker://");
    match reference.split_once('#') {
        Some((registry, name)) => {
            format!("{}/{name}", registry.rsplit('@').next().unwrap_or(registry))
        }
        None => reference.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enroot_references_are_translated() {
        for (reference, expected) in [
            ("docker://ann@registry.example#team/torch:2", "registry.example/team/torch:2"),
            ("ubuntu@sha256:00", "ubuntu@sha256:00"),
            ("./torch.sqsh", "/project/torch.sqsh"),
        ] {
            assert_eq!(translate_reference(reference, Path::new("/project")), expected);
        }
    }
}
