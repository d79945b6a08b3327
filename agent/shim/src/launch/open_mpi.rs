//! Finds the PMIx library for a job's Open MPI, without running anything. With that library the
//! shims start the ranks themselves ([`crate::pmix`]), and need no `mpirun`.
//!
//! Every build of Open MPI 5 can start this way. Version 4.1 can only if it was built against the
//! system's PMIx, as in Linux distributions. Such a build is recognized by two of its plugins (MCA
//! components). Other builds must use `mpirun`: without it, each rank would assume a world size of
//! 1 and train alone.

use super::mpi_kind::PathLookupContext;
use std::env::consts::ARCH;
use std::path::{Path, PathBuf};
use yard_agent_base::elf;
use yard_agent_base::search_path::candidate_paths;
use yard_agent_sys::is_supported_pmix;

const MPI_LIBRARY: &str = "libmpi.so.40";
const PMIX_LIBRARY: &str = "libpmix.so.2";
/// The MCA components that Open MPI 4.1 needs: one for an external PMIx library, and one for ranks
/// that `mpirun` did not start.
const VERSION_4_COMPONENTS: [&str; 2] = ["mca_pmix_ext3x.so", "mca_schizo_jsm.so"];
/// The directories of MCA components, relative to an installation's library directory.
const COMPONENT_DIRECTORIES: [&str; 2] = ["openmpi", "openmpi/lib/openmpi3"];

/// An Open MPI installation whose ranks can use the shim's PMIx server instead of `mpirun`. Paths
/// are as the job sees them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PmixCompatibleOpenMpi {
    /// The Open MPI library.
    pub(crate) mpi_library: PathBuf,
    /// The matching PMIx library.
    pub(crate) pmix_library: PathBuf,
}

/// Finds the job's Open MPI and PMIx libraries. `program` is `Some` if the job's executable links
/// Open MPI. The executable's run path is then searched too.
///
/// Returns `None` if the installation needs `mpirun`, a library is missing, or the PMIx version is
/// not supported. Also returns `None` if the lookup reaches a directory on a volume, which only the
/// job can see.
pub(super) fn find_pmix_compatible_open_mpi(
    program: Option<&Path>,
    context: PathLookupContext<'_>,
) -> Option<PmixCompatibleOpenMpi> {
    // Maps a path as the job sees it to the path at which the shim can open it, and resolves
    // symlinks.
    let to_shim_path = context.to_shim_path;
    let is_file = |path: &Path| to_shim_path(path).is_some_and(|file| file.is_file());
    // List the directories in the search order of the dynamic loader.
    let library_path_directories =
        context.library_path.split(':').filter(|dir| dir.starts_with('/')).map(PathBuf::from);
    let run_path = program
        .and_then(|program| Some(elf::run_path_directories(program, &to_shim_path(program)?)));
    let directories = library_path_directories
        .chain(run_path.unwrap_or_default())
        .chain(library_directories(&installation_prefix(context)?));
    let mut directory_and_library = None;
    for directory in directories {
        let library = to_shim_path(&directory.join(MPI_LIBRARY))?;
        if library.is_file() {
            directory_and_library = Some((directory, library));
            break;
        }
    }
    let (directory, library) = directory_and_library?;
    // Open MPI 5 links the PMIx library directly. Version 4.1 loads it through a component.
    let links_pmix = elf::needed_libraries(&library).iter().any(|name| name == PMIX_LIBRARY);
    let has_components = |dir: &&str| {
        VERSION_4_COMPONENTS.iter().all(|component| is_file(&directory.join(dir).join(component)))
    };
    if !links_pmix && !COMPONENT_DIRECTORIES.iter().any(has_components) {
        return None;
    }
    let bundled_directories = [directory.clone(), directory.join("openmpi")];
    let mut candidates =
        bundled_directories.into_iter().chain(library_directories(Path::new("/usr")));
    let pmix_library = candidates.find(|dir| is_file(&dir.join(PMIX_LIBRARY)))?.join(PMIX_LIBRARY);
    is_supported_pmix(&to_shim_path(&pmix_library)?)
        .then(|| PmixCompatibleOpenMpi { mpi_library: directory.join(MPI_LIBRARY), pmix_library })
}

/// The node's own PMIx library, if it has a supported one.
pub(super) fn system_pmix_library() -> Option<PathBuf> {
    let prefixes = ["/usr", "/usr/local"].map(Path::new);
    let directories = prefixes.into_iter().flat_map(library_directories);
    directories.map(|directory| directory.join(PMIX_LIBRARY)).find(|path| is_supported_pmix(path))
}

/// The installation prefix of the first `mpirun` on the job's `PATH`, or `/usr` if there is no
/// `mpirun`. `None` if the search reaches a directory on a volume.
fn installation_prefix(context: PathLookupContext<'_>) -> Option<PathBuf> {
    for path in candidate_paths("mpirun", context.search_path) {
        let resolved_path = (context.to_shim_path)(Path::new(&path))?;
        if resolved_path.is_file() {
            // `/usr/bin/mpirun` is a symlink into the selected installation, so use its target,
            // which `to_shim_path` returns. Elsewhere, keep the path as the job sees it.
            let mpirun = if path.starts_with("/usr/bin/") { resolved_path } else { path.into() };
            return Some(mpirun.parent()?.parent()?.to_path_buf());
        }
    }
    Some("/usr".into())
}

/// The possible library directories of an installation.
fn library_directories(prefix: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let multiarch = format!("lib/{ARCH}-linux-gnu");
    [&*multiarch, "lib64", "lib"].map(|dir| prefix.join(dir)).into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// Creates an installation that consists of these empty files.
    fn create_empty_files(root: &Path, files: &[&str]) {
        for file in files {
            let path = root.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
    }

    fn find_pmix_library(root: &Path, library_path: &str) -> Option<String> {
        let path = root.join("bin").display().to_string();
        let to_shim_path =
            &|path: &Path| (!path.starts_with("/volume")).then(|| path.to_path_buf());
        let context = PathLookupContext {
            search_path: &path,
            library_path,
            workdir: Path::new("/"),
            to_shim_path,
        };
        let library = find_pmix_compatible_open_mpi(None, context)?.pmix_library;
        Some(library.strip_prefix(root).unwrap_or(&library).display().to_string())
    }

    #[test]
    fn only_open_mpi_built_for_an_external_pmix_is_compatible() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        create_empty_files(root, &["bin/mpirun"]);
        assert_eq!(find_pmix_library(root, ""), None, "the mpirun is not Open MPI's");
        create_empty_files(
            root,
            &["lib/libmpi.so.40", "lib/libpmix.so.2", "lib/openmpi/mca_pmix_pmix3x.so"],
        );
        assert_eq!(find_pmix_library(root, ""), None, "it has an embedded PMIx");
        create_empty_files(root, &["lib/openmpi/mca_pmix_ext3x.so"]);
        assert_eq!(find_pmix_library(root, ""), None, "4.0 works only under mpirun");
        create_empty_files(root, &["lib/openmpi/mca_schizo_jsm.so"]);
        for (text, is_supported_version) in [
            ("", false),
            ("O OpenPMIx 4.0.0 (PMIx Standard)", false),
            ("OpenPMIx 3.2.3", false),
            ("O OpenPMIx 4.2.2rc2 (PMIx Standard: 4.2)\0", true),
        ] {
            fs::write(root.join("lib/libpmix.so.2"), text).unwrap();
            assert_eq!(find_pmix_library(root, "").is_some(), is_supported_version, "{text}");
        }
        assert_eq!(find_pmix_library(root, "").unwrap(), "lib/libpmix.so.2");
        let other_installation = tempfile::tempdir().unwrap();
        create_empty_files(other_installation.path(), &["libmpi.so.40"]);
        assert_eq!(
            find_pmix_library(root, &other_installation.path().display().to_string()),
            None,
            "the library on LD_LIBRARY_PATH is loaded first"
        );
        assert_eq!(find_pmix_library(root, "/volume/lib"), None, "a volume cannot be searched");
    }

    /// An ELF file without code. `entries` are its dynamic entries, each a tag and a string.
    fn elf_file(entries: &[(u64, &str)]) -> Vec<u8> {
        const PT_LOAD: u64 = 1;
        const PT_DYNAMIC: u64 = 2;
        const DT_NULL: u64 = 0;
        const DT_STRTAB: u64 = 5;
        const ELF_HEADER_BYTES: usize = 64;
        const PROGRAM_HEADER_BYTES: usize = 56;
        const TABLE_OFFSET: usize = 1_024;
        const STRINGS_OFFSET: u64 = 4_096;
        let mut table = vec![DT_STRTAB, STRINGS_OFFSET];
        let mut strings = vec![0];
        for (tag, text) in entries {
            table.extend([*tag, strings.len() as u64]);
            strings.extend([text.as_bytes(), b"\0"].concat());
        }
        table.extend([DT_NULL, 0]);
        let mut file = vec![0; STRINGS_OFFSET as usize];
        let mut write_field = |offset: usize, value: u64, width: usize| {
            file[offset..offset + width].copy_from_slice(&value.to_le_bytes()[..width]);
        };
        write_field(0, u64::from_le_bytes(*b"\x7fELF\x02\x01\x01\0"), 8); // e_ident
        write_field(32, ELF_HEADER_BYTES as u64, 8); // e_phoff
        write_field(54, PROGRAM_HEADER_BYTES as u64, 2); // e_phentsize
        write_field(56, 2, 2); // e_phnum
        // Two program headers follow the ELF header: the whole file, and the dynamic table.
        let file_len = STRINGS_OFFSET + strings.len() as u64;
        let table_len = 8 * table.len() as u64;
        let segments = [(PT_LOAD, 0, file_len), (PT_DYNAMIC, TABLE_OFFSET as u64, table_len)];
        for (index, (segment_type, segment_offset, segment_len)) in segments.into_iter().enumerate()
        {
            let header_offset = ELF_HEADER_BYTES + index * PROGRAM_HEADER_BYTES;
            write_field(header_offset, segment_type, 4); // p_type
            write_field(header_offset + 8, segment_offset, 8); // p_offset
            write_field(header_offset + 16, segment_offset, 8); // p_vaddr
            write_field(header_offset + 32, segment_len, 8); // p_filesz
        }
        for (index, value) in table.iter().enumerate() {
            write_field(TABLE_OFFSET + 8 * index, *value, 8);
        }
        file.extend(strings);
        file
    }

    #[yard_test::needs("Open MPI")]
    #[test]
    fn the_runpath_of_a_program_selects_its_installation() {
        const DT_RUNPATH: u64 = 29;
        let directory = tempfile::tempdir().unwrap();
        create_empty_files(directory.path(), &["own/libmpi.so.40", "bin/mpirun"]);
        let program = directory.path().join("bin/solve");
        fs::write(&program, elf_file(&[(DT_RUNPATH, "/nowhere:$ORIGIN/../own")])).unwrap();
        let run_path_directory = directory.path().join("bin/../own");
        assert_eq!(
            elf::run_path_directories(&program, &program),
            [Path::new("/nowhere"), &run_path_directory]
        );
        let search_path = "/usr/bin";
        let to_shim_path = &|path: &Path| Some(path.to_path_buf());
        let context = PathLookupContext {
            search_path,
            library_path: "",
            workdir: Path::new("/"),
            to_shim_path,
        };
        assert_eq!(
            find_pmix_compatible_open_mpi(Some(&program), context),
            None,
            "its MPI lacks the components"
        );
        assert!(
            find_pmix_compatible_open_mpi(None, context).is_some(),
            "Debian's Open MPI has the components; install it with apt-get install openmpi-bin"
        );
    }

    #[test]
    fn a_long_runpath_is_read_completely() {
        const DT_RUNPATH: u64 = 29;
        let run_path: Vec<String> =
            (0..500).map(|index| format!("/opt/spack/package-{index}/lib")).collect();
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join("solve");
        fs::write(&program, elf_file(&[(DT_RUNPATH, run_path.join(":").as_str())])).unwrap();
        let expected: Vec<_> = run_path.iter().map(Path::new).collect();
        assert_eq!(elf::run_path_directories(&program, &program), expected);
    }
}
