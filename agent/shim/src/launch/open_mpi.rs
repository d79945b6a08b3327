//! The PMIx library that goes with the Open MPI of a job, found out without running anything. With
//! it the nodes start the ranks by themselves ([`crate::pmix`]), and need no `mpirun`.
//!
//! Open MPI 5 works with any such library. Version 4.1 does where it was built for that of the
//! system, as distributions build it; it has two parts for it. Others are left to their `mpirun`:
//! their ranks would take themselves for worlds of one, and train alone.

use super::mpi_kind::Place;
use std::env::consts::ARCH;
use std::path::{Path, PathBuf};
use yard_agent_base::elf;
use yard_agent_base::search_path::paths;
use yard_agent_sys::is_known_pmix;

const MPI: &str = "libmpi.so.40";
const PMIX: &str = "libpmix.so.2";
/// For a PMIx library of the system, and for ranks that no `mpirun` has started.
const PARTS: [&str; 2] = ["mca_pmix_ext3x.so", "mca_schizo_jsm.so"];
/// Where an installation has such parts, below its libraries.
const PARTS_AT: [&str; 2] = ["openmpi", "openmpi/lib/openmpi3"];

/// An Open MPI whose ranks can be served, as the job finds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Served {
    /// The library of Open MPI.
    pub(crate) mpi: PathBuf,
    /// That of PMIx which goes with it.
    pub(crate) pmix: PathBuf,
}

/// Finds it. `program`: one that is linked against it. None as well if something that comes first
/// lies on a volume of the job, which only the job sees.
pub(super) fn find(program: Option<&Path>, place: Place<'_>) -> Option<Served> {
    let outside = place.outside;
    let has = |path: &Path| outside(path).is_some_and(|found| found.is_file());
    // In the order in which a program looks for its libraries.
    let named = place.libraries.split(':').filter(|at| at.starts_with('/')).map(PathBuf::from);
    let linked = program.and_then(|program| Some(elf::run_path(program, &outside(program)?)));
    let directories = named.chain(linked.unwrap_or_default()).chain(libraries(&prefix(place)?));
    let mut found = None;
    for directory in directories {
        let library = outside(&directory.join(MPI))?;
        if library.is_file() {
            found = Some((directory, library));
            break;
        }
    }
    let (directory, library) = found?;
    let speaks_it = elf::needed(&library).iter().any(|name| name == PMIX);
    let has_parts = |at: &&str| PARTS.iter().all(|part| has(&directory.join(at).join(part)));
    if !speaks_it && !PARTS_AT.iter().any(has_parts) {
        return None;
    }
    let own = [directory.clone(), directory.join("openmpi")];
    let mut places = own.into_iter().chain(libraries(Path::new("/usr")));
    let pmix = places.find(|at| has(&at.join(PMIX)))?.join(PMIX);
    is_known_pmix(&outside(&pmix)?).then(|| Served { mpi: directory.join(MPI), pmix })
}

/// Where the `mpirun` is installed that the job finds first; without one, that of the system.
fn prefix(place: Place<'_>) -> Option<PathBuf> {
    for path in paths("mpirun", place.path) {
        let file = (place.outside)(Path::new(&path))?;
        if file.is_file() {
            // A link of the system leads to the one that was chosen. Others lie where they are.
            let at = if path.starts_with("/usr/bin/") { file } else { path.into() };
            return Some(at.parent()?.parent()?.to_path_buf());
        }
    }
    Some("/usr".into())
}

/// Where an installation may have libraries.
fn libraries(prefix: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let of_debian = format!("lib/{ARCH}-linux-gnu");
    [&*of_debian, "lib64", "lib"].map(|at| prefix.join(at)).into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// An installation with these files, each of which is empty or a copy.
    fn install(root: &Path, files: &[&str]) {
        for file in files {
            let path = root.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
    }

    fn found(root: &Path, libraries: &str) -> Option<String> {
        let path = root.join("bin").display().to_string();
        let outside = &|path: &Path| (!path.starts_with("/volume")).then(|| path.to_path_buf());
        let place = Place { path: &path, libraries, directory: Path::new("/"), outside };
        let found = find(None, place)?.pmix;
        Some(found.strip_prefix(root).unwrap_or(&found).display().to_string())
    }

    #[test]
    fn only_what_was_built_for_a_library_of_its_own_is_served() {
        let place = tempfile::tempdir().unwrap();
        let root = place.path();
        install(root, &["bin/mpirun"]);
        assert_eq!(found(root, ""), None, "an mpirun of something else");
        install(root, &["lib/libmpi.so.40", "lib/libpmix.so.2", "lib/openmpi/mca_pmix_pmix3x.so"]);
        assert_eq!(found(root, ""), None, "it has one inside");
        install(root, &["lib/openmpi/mca_pmix_ext3x.so"]);
        assert_eq!(found(root, ""), None, "4.0 believes mpirun alone");
        install(root, &["lib/openmpi/mca_schizo_jsm.so"]);
        for (text, is_known) in [
            ("", false),
            ("O OpenPMIx 4.0.0 (PMIx Standard)", false),
            ("OpenPMIx 3.2.3", false),
            ("O OpenPMIx 4.2.2rc2 (PMIx Standard: 4.2)\0", true),
        ] {
            fs::write(root.join("lib/libpmix.so.2"), text).unwrap();
            assert_eq!(found(root, "").is_some(), is_known, "{text}");
        }
        assert_eq!(found(root, "").unwrap(), "lib/libpmix.so.2");
        let other = tempfile::tempdir().unwrap();
        install(other.path(), &["libmpi.so.40"]);
        assert_eq!(found(root, &other.path().display().to_string()), None, "it is loaded first");
        assert_eq!(found(root, "/volume/lib"), None, "who knows what is there");
    }

    /// An ELF file with these dynamic entries, by tag and text, and no code.
    fn elf_file(entries: &[(u64, &str)]) -> Vec<u8> {
        // `PT_LOAD`, `PT_DYNAMIC`, `DT_NULL` and `DT_STRTAB`.
        const LOAD: u64 = 1;
        const DYNAMIC: u64 = 2;
        const END: u64 = 0;
        const STRINGS: u64 = 5;
        const STRINGS_AT: u64 = 4_096;
        let (mut table, mut strings) = (vec![STRINGS, STRINGS_AT], vec![0]);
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
        // Two segments behind the header: all of the file, and the table.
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
    fn a_program_knows_its_own_installation() {
        let place = tempfile::tempdir().unwrap();
        install(place.path(), &["own/libmpi.so.40", "bin/mpirun"]);
        let program = place.path().join("bin/solve");
        fs::write(&program, elf_file(&[(29, "/nowhere:$ORIGIN/../own")])).unwrap();
        let own = place.path().join("bin/../own");
        assert_eq!(elf::run_path(&program, &program), [Path::new("/nowhere"), &own]);
        let path = "/usr/bin";
        let outside = &|path: &Path| Some(path.to_path_buf());
        let place = Place { path, libraries: "", directory: Path::new("/"), outside };
        assert_eq!(find(Some(&program), place), None, "its own has no parts for it");
        assert!(find(None, place).is_some(), "Debian's does; as root: apt-get install openmpi-bin");
    }
}
