//! Finds the PMIx library for a job's Open MPI, without running anything. With that library the
//! shims start the ranks themselves ([`crate::pmix`]), and need no `mpirun`.
//!
//! Open MPI 5 works with any PMIx library. Version 4.1 does if it was built against the system's
//! PMIx, as distributions build it; two MCA components show that. Other builds must use `mpirun`,
//! or each rank would assume a world size of 1 and train alone.

use super::mpi_kind::SearchContext;
use std::env::consts::ARCH;
use std::path::{Path, PathBuf};
use yard_agent_base::elf;
use yard_agent_base::search_path::paths;
use yard_agent_sys::is_known_pmix;

const MPI: &str = "libmpi.so.40";
const PMIX: &str = "libpmix.so.2";
/// The MCA components for an external PMIx library, and for ranks that `mpirun` did not start.
const COMPONENTS: [&str; 2] = ["mca_pmix_ext3x.so", "mca_schizo_jsm.so"];
/// The directories of MCA components, relative to an installation's library directory.
const COMPONENT_DIRECTORIES: [&str; 2] = ["openmpi", "openmpi/lib/openmpi3"];

/// An Open MPI installation whose ranks the shim can serve. Paths are as the job sees them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Served {
    /// The Open MPI library.
    pub(crate) mpi: PathBuf,
    /// The matching PMIx library.
    pub(crate) pmix: PathBuf,
}

/// Finds the job's Open MPI and PMIx libraries. `program` is linked against Open MPI, if given.
/// Also returns `None` if an earlier search directory is on a volume, which only the job can see.
pub(super) fn find(program: Option<&Path>, context: SearchContext<'_>) -> Option<Served> {
    let outside = context.outside;
    let has = |path: &Path| outside(path).is_some_and(|file| file.is_file());
    // In the search order of the dynamic loader.
    let named = context.libraries.split(':').filter(|dir| dir.starts_with('/')).map(PathBuf::from);
    let linked = program.and_then(|program| Some(elf::run_path(program, &outside(program)?)));
    let directories = named.chain(linked.unwrap_or_default()).chain(libraries(&prefix(context)?));
    let mut located = None;
    for directory in directories {
        let library = outside(&directory.join(MPI))?;
        if library.is_file() {
            located = Some((directory, library));
            break;
        }
    }
    let (directory, library) = located?;
    let links_pmix = elf::needed(&library).iter().any(|name| name == PMIX);
    let has_components =
        |dir: &&str| COMPONENTS.iter().all(|component| has(&directory.join(dir).join(component)));
    if !links_pmix && !COMPONENT_DIRECTORIES.iter().any(has_components) {
        return None;
    }
    let bundled = [directory.clone(), directory.join("openmpi")];
    let mut candidates = bundled.into_iter().chain(libraries(Path::new("/usr")));
    let pmix = candidates.find(|dir| has(&dir.join(PMIX)))?.join(PMIX);
    is_known_pmix(&outside(&pmix)?).then(|| Served { mpi: directory.join(MPI), pmix })
}

/// The installation prefix of the first `mpirun` on the job's `PATH`, or `/usr` without one.
fn prefix(context: SearchContext<'_>) -> Option<PathBuf> {
    for path in paths("mpirun", context.path) {
        let file = (context.outside)(Path::new(&path))?;
        if file.is_file() {
            // A symlink in /usr/bin leads to the selected installation. Other paths are used
            // unresolved.
            let mpirun = if path.starts_with("/usr/bin/") { file } else { path.into() };
            return Some(mpirun.parent()?.parent()?.to_path_buf());
        }
    }
    Some("/usr".into())
}

/// The possible library directories of an installation.
fn libraries(prefix: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let multiarch = format!("lib/{ARCH}-linux-gnu");
    [&*multiarch, "lib64", "lib"].map(|dir| prefix.join(dir)).into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// Creates an installation that consists of these empty files.
    fn install(root: &Path, files: &[&str]) {
        for file in files {
            let path = root.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
    }

    fn pmix_library(root: &Path, libraries: &str) -> Option<String> {
        let path = root.join("bin").display().to_string();
        let outside = &|path: &Path| (!path.starts_with("/volume")).then(|| path.to_path_buf());
        let context = SearchContext { path: &path, libraries, directory: Path::new("/"), outside };
        let library = find(None, context)?.pmix;
        Some(library.strip_prefix(root).unwrap_or(&library).display().to_string())
    }

    #[test]
    fn only_open_mpi_built_for_an_external_pmix_is_served() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        install(root, &["bin/mpirun"]);
        assert_eq!(pmix_library(root, ""), None, "the mpirun is not Open MPI's");
        install(root, &["lib/libmpi.so.40", "lib/libpmix.so.2", "lib/openmpi/mca_pmix_pmix3x.so"]);
        assert_eq!(pmix_library(root, ""), None, "it has an embedded PMIx");
        install(root, &["lib/openmpi/mca_pmix_ext3x.so"]);
        assert_eq!(pmix_library(root, ""), None, "4.0 works only under mpirun");
        install(root, &["lib/openmpi/mca_schizo_jsm.so"]);
        for (text, is_known) in [
            ("", false),
            ("O OpenPMIx 4.0.0 (PMIx Standard)", false),
            ("OpenPMIx 3.2.3", false),
            ("O OpenPMIx 4.2.2rc2 (PMIx Standard: 4.2)\0", true),
        ] {
            fs::write(root.join("lib/libpmix.so.2"), text).unwrap();
            assert_eq!(pmix_library(root, "").is_some(), is_known, "{text}");
        }
        assert_eq!(pmix_library(root, "").unwrap(), "lib/libpmix.so.2");
        let other = tempfile::tempdir().unwrap();
        install(other.path(), &["libmpi.so.40"]);
        assert_eq!(
            pmix_library(root, &other.path().display().to_string()),
            None,
            "it is loaded first"
        );
        assert_eq!(pmix_library(root, "/volume/lib"), None, "a volume cannot be searched");
    }

    /// An ELF file with these dynamic entries, by tag and text, and no code.
    fn elf_file(entries: &[(u64, &str)]) -> Vec<u8> {
        // `PT_LOAD`, `PT_DYNAMIC`, `DT_NULL` and `DT_STRTAB`.
        const LOAD: u64 = 1;
        const DYNAMIC: u64 = 2;
        const END: u64 = 0;
        const STRINGS: u64 = 5;
        const STRINGS_AT: u64 = 4_096;
        let mut table = vec![STRINGS, STRINGS_AT];
        let mut strings = vec![0];
        for (tag, text) in entries {
            table.extend([*tag, strings.len() as u64]);
            strings.extend([text.as_bytes(), b"\0"].concat());
        }
        table.extend([END, 0]);
        let mut file = vec![0; STRINGS_AT as usize];
        let mut put = |at: usize, number: u64, bytes: usize| {
            file[at..at + bytes].copy_from_slice(&number.to_le_bytes()[..bytes]);
        };
        put(0, u64::from_le_bytes(*b"\x7fELF\x02\x01\0\0"), 8);
        // Two program headers follow the ELF header: the whole file, and the dynamic table.
        for (at, number, bytes) in [(32, 64, 8), (54, 56, 2), (56, 2, 2)] {
            put(at, number, bytes);
        }
        let len = STRINGS_AT + strings.len() as u64;
        for (at, kind, offset, len) in
            [(64, LOAD, 0, len), (120, DYNAMIC, 1_024, 8 * table.len() as u64)]
        {
            put(at, kind, 4);
            for (field, number) in [(8, offset), (16, offset), (32, len)] {
                put(at + field, number, 8);
            }
        }
        table.iter().enumerate().for_each(|(at, number)| put(1_024 + 8 * at, *number, 8));
        file.extend(strings);
        file
    }

    #[test]
    fn the_run_path_of_a_program_selects_its_installation() {
        let directory = tempfile::tempdir().unwrap();
        install(directory.path(), &["own/libmpi.so.40", "bin/mpirun"]);
        let program = directory.path().join("bin/solve");
        fs::write(&program, elf_file(&[(29, "/nowhere:$ORIGIN/../own")])).unwrap();
        let own = directory.path().join("bin/../own");
        assert_eq!(elf::run_path(&program, &program), [Path::new("/nowhere"), &own]);
        let path = "/usr/bin";
        let outside = &|path: &Path| Some(path.to_path_buf());
        let context = SearchContext { path, libraries: "", directory: Path::new("/"), outside };
        assert_eq!(find(Some(&program), context), None, "its MPI lacks the components");
        assert!(
            find(None, context).is_some(),
            "Debian's does; as root: apt-get install openmpi-bin"
        );
    }
}
