//! CUDA forward compatibility: whether ranks use the `libcuda` of their image instead of the
//! node's.
//!
//! The image's library is used only if it is newer than the node's driver, and its ELF note, if it
//! has one, lists the driver's branch (major version). The `enable-cuda-compat` hook of NVIDIA's
//! container toolkit has the same rule. On consumer GPUs, the image's library is never used.

use super::tree::ImageTree;
use serde::Deserialize;
use yard_agent_base::elf;

/// The directories in which images ship a newer `libcuda`, for nodes with older drivers.
const COMPAT_DIRECTORIES: [&str; 2] = ["/usr/local/cuda/compat", "/usr/local/cuda/compat/lib.real"];
/// GPU models without forward compatibility: CUDA fails on them with error 804.
const CONSUMER_MODELS: [&str; 4] = ["GeForce", "TITAN", "Quadro", "RTX"];
/// The ELF section in which the library lists the driver branches that it supports.
const NOTE_SECTION: &str = ".note.cuda.fwd_compatibility";
/// The size of the header of an ELF note.
const NOTE_HEADER_BYTES: usize = 12;

/// The compatibility library of an image.
#[derive(Debug)]
pub(super) struct CompatLibrary {
    directory: &'static str,
    /// The driver branch (major version) that the library belongs to, such as 575.
    branch: u32,
    /// The driver branches that the library supports; `None` if it lists none, for example because
    /// it is too old to have the ELF note.
    supported_branches: Option<Vec<u32>>,
}

/// Which `libcuda` ranks use.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LibcudaChoice {
    /// The node's `libcuda`, which is new enough.
    Node,
    /// The image's `libcuda`, which is in this directory.
    Image(&'static str),
    /// The node's `libcuda`, because the image's newer one cannot be used. The field is the reason.
    NodeAsFallback(String),
}

/// The JSON in the library's ELF note.
#[derive(Deserialize)]
struct Note {
    #[serde(rename = "driver", alias = "Driver")]
    supported_branches: Vec<u32>,
}

impl CompatLibrary {
    /// Finds the newest compatibility library in an image.
    pub(super) fn find(tree: &ImageTree) -> Option<CompatLibrary> {
        // Reverse the directories so that the first one wins a tie: `max_by_key` returns the last
        // of several equal elements.
        let files = COMPAT_DIRECTORIES.into_iter().rev().flat_map(|directory| {
            tree.list_directory(directory).into_iter().map(move |name| (directory, name))
        });
        let candidates = files.filter_map(|(directory, name)| {
            Some((parse_branch(name.strip_prefix("libcuda.so.")?)?, directory, name))
        });
        let (branch, directory, name) = candidates.max_by_key(|(branch, ..)| *branch)?;
        let file = tree.open_file(&format!("{directory}/{name}"));
        let note = file.and_then(|file| elf::read_section(file, NOTE_SECTION));
        Some(CompatLibrary {
            directory,
            branch,
            supported_branches: note.and_then(|note| parse_supported_branches(&note)),
        })
    }

    /// Selects the `libcuda` to use. `version_text` is the text of `/proc/driver/nvidia/version`,
    /// and `models` are the model names of the job's GPUs.
    pub(super) fn choose_libcuda(&self, version_text: &str, models: &[&str]) -> LibcudaChoice {
        let node_branch = version_text.split_whitespace().find_map(parse_branch);
        let Some(node_branch) = node_branch.filter(|node_branch| *node_branch < self.branch) else {
            return LibcudaChoice::Node;
        };
        let is_consumer = |model: &&&str| CONSUMER_MODELS.iter().any(|word| model.contains(word));
        if let Some(model) = models.iter().find(is_consumer) {
            return LibcudaChoice::NodeAsFallback(format!(
                "a {model} does not support CUDA forward compatibility"
            ));
        }
        match &self.supported_branches {
            Some(supported_branches) if !supported_branches.contains(&node_branch) => {
                let supported_branches: Vec<String> =
                    supported_branches.iter().map(u32::to_string).collect();
                LibcudaChoice::NodeAsFallback(format!(
                    "its compatibility library supports the drivers {}, but not {node_branch}",
                    supported_branches.join(", ")
                ))
            }
            Some(_) | None => LibcudaChoice::Image(self.directory),
        }
    }
}

/// The driver branch of a version: 575 for `575.57.08`.
fn parse_branch(version: &str) -> Option<u32> {
    let (major, _) = version.split_once('.')?;
    major.parse().ok()
}

/// Parses the driver branches in an ELF note, which consists of a header, the vendor's name,
/// padding, and JSON.
fn parse_supported_branches(note: &[u8]) -> Option<Vec<u32>> {
    let text = String::from_utf8_lossy(note.get(NOTE_HEADER_BYTES..)?);
    let json = text.strip_prefix("NVIDIA Corporation")?.trim_matches('\0');
    let note: Note = serde_json::from_str(json).ok()?;
    Some(note.supported_branches).filter(|branches| !branches.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The content of the ELF note of `libcuda.so.575.57.08`, as in the test data of NVIDIA's
    /// container toolkit.
    const NOTE_JSON: &str = r#"{"format":1,"CUDA version":"12.9","driver":[535,550,560,565,570,575],
        "device":[1,2,7,8,9,10,11,12,13,14]}"#;

    /// Creates an image that is laid out like NVIDIA's CUDA images, whose compatibility library has
    /// this ELF note. Returns the library as `CompatLibrary::find` detects it.
    fn library_with_note(note: &[u8]) -> CompatLibrary {
        let image = tempfile::tempdir().unwrap();
        let usr_local = image.path().join("usr/local");
        std::fs::create_dir_all(usr_local.join("cuda-12.9/compat")).unwrap();
        std::os::unix::fs::symlink("/usr/local/cuda-12.9", usr_local.join("cuda")).unwrap();
        std::fs::write(usr_local.join("note"), note).unwrap();
        let objcopy_status = std::process::Command::new("objcopy")
            .args(["--add-section", &format!("{NOTE_SECTION}=note"), "/bin/sh"])
            .arg("cuda-12.9/compat/libcuda.so.575.57.08")
            .current_dir(usr_local)
            .status();
        assert!(objcopy_status.unwrap().success());
        CompatLibrary::find(&ImageTree::of_directory(image.path())).unwrap()
    }

    fn choose_libcuda_for(note_json: &str, driver_version: &str, model: &str) -> LibcudaChoice {
        // Fill the header with `{`, which the parser must not mistake for the start of the JSON.
        let note = [
            &[b'{'; NOTE_HEADER_BYTES][..],
            b"NVIDIA Corporation\0\0",
            note_json.as_bytes(),
            b"\0\0",
        ]
        .concat();
        let library = library_with_note(&note);
        let version_text =
            format!("NVRM version: NVIDIA UNIX x86_64 Kernel Module  {driver_version}  Tue");
        library.choose_libcuda(&version_text, &[model])
    }

    #[test]
    fn the_compat_library_is_used_only_on_older_drivers_that_it_lists() {
        let choice_on_driver = |version| choose_libcuda_for(NOTE_JSON, version, "NVIDIA H100");
        assert_eq!(choice_on_driver("550.54.15"), LibcudaChoice::Image(COMPAT_DIRECTORIES[0]));
        assert_eq!(
            [choice_on_driver("575.51.03"), choice_on_driver("580.65.06"), choice_on_driver("")],
            [const { LibcudaChoice::Node }; 3]
        );
        for version in ["525.60.13", "545.23.06", "555.42.06"] {
            let LibcudaChoice::NodeAsFallback(reason) = choice_on_driver(version) else {
                panic!("{version}")
            };
            assert!(reason.ends_with(&format!("570, 575, but not {}", &version[..3])), "{reason}");
        }
        assert!(matches!(
            choose_libcuda_for(NOTE_JSON, "550.1", "GeForce RTX 4090"),
            LibcudaChoice::NodeAsFallback(_)
        ));
    }

    #[test]
    fn a_library_that_lists_no_branches_is_used_on_any_older_driver() {
        for json in ["", "{", r#"{"format":1,"CUDA version":"13.2"}"#] {
            assert_eq!(
                choose_libcuda_for(json, "555.42.06", "NVIDIA H100"),
                LibcudaChoice::Image(COMPAT_DIRECTORIES[0])
            );
        }
    }
}
