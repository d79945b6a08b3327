//! Which MPI the ranks of a job use, found out without running anything: whoever starts them must
//! be of the same family, or each of them is a world of its own.
//!
//! What the job says comes first, then what its program is linked against, then whose `mpirun` its
//! `PATH` has: that is what a Python with MPI was made for, as a rule.

use super::open_mpi::{self, Served};
use std::path::{Path, PathBuf};
use yard_agent_base::elf;
use yard_agent_base::prepare_error::MpiError;
use yard_agent_base::search_path::paths;
use yard_core::launch::MpiKind;

/// Words that are looked at.
const WORDS_MAX: usize = 64;

/// The error for a program that has a library of one MPI family and is started for another.
pub(crate) fn mismatch(program: PathBuf, library: String, has: MpiKind, gets: MpiKind) -> MpiError {
    MpiError::Other { program, library, built: name(has), word: word(has), started: name(gets) }
}

/// What was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DetectedMpi {
    pub(crate) kind: MpiKind,
    /// Whether the program itself says so. What it loads later may be another.
    pub(crate) is_sure: bool,
    /// The libraries by which its ranks can be served without its `mpirun`, if it is Open MPI.
    pub(crate) served: Option<Served>,
}

/// Where a program is looked for.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    /// Its `PATH`.
    pub(super) path: &'a str,
    /// Its `LD_LIBRARY_PATH`.
    pub(super) libraries: &'a str,
    /// The directory that it starts in.
    pub(super) directory: &'a Path,
    /// Where this process finds what the program finds at a path, if it does.
    pub(super) outside: &'a dyn Fn(&Path) -> Option<PathBuf>,
}

/// The MPI of a program with these words.
///
/// # Errors
/// If the job and its program disagree.
pub(super) fn find(
    wanted: Option<MpiKind>,
    words: &[String],
    place: Place<'_>,
) -> Result<DetectedMpi, MpiError> {
    let linked = programs(words, place).find_map(|program| {
        let mut libraries = elf::needed(&(place.outside)(&program)?).into_iter();
        let (library, kind) = libraries.find_map(|library| {
            let kind = of_library(&library)?;
            Some((library, kind))
        })?;
        Some((program, library, kind))
    });
    let (kind, program) = match (wanted, linked) {
        (Some(wanted), Some((program, library, kind))) if kind != wanted => {
            return Err(mismatch(program, library, kind, wanted));
        }
        (_, Some((program, _, kind))) => (kind, Some(program)),
        // Without any `mpirun` there is an error that says so.
        (wanted, None) => (wanted.or_else(|| starter(place)).unwrap_or(MpiKind::Openmpi), None),
    };
    let served = match kind {
        MpiKind::Openmpi => open_mpi::find(program.as_deref(), place),
        MpiKind::Mpich => None,
    };
    Ok(DetectedMpi { kind, is_sure: program.is_some(), served })
}

/// The family of a library, if it is MPI. All of MPICH's relatives have the same numbers.
pub(crate) fn of_library(name: &str) -> Option<MpiKind> {
    // Those of Fortran and C++ stand beside it.
    let (_, version) = name.strip_prefix("libmpi")?.split_once(".so.")?;
    match version.split('.').next()? {
        "12" => Some(MpiKind::Mpich),
        "20" | "40" => Some(MpiKind::Openmpi),
        // Such as `libmpi_abi.so.1`, which both have.
        _ => None,
    }
}

/// The family as people know it.
fn name(kind: MpiKind) -> &'static str {
    match kind {
        MpiKind::Openmpi => "Open MPI",
        MpiKind::Mpich => "MPICH",
    }
}

/// The family that a job file means.
pub(crate) fn of_word(word: &str) -> Option<MpiKind> {
    [MpiKind::Openmpi, MpiKind::Mpich].into_iter().find(|kind| self::word(*kind) == word)
}

/// The family as job files have it.
pub(super) fn word(kind: MpiKind) -> &'static str {
    match kind {
        MpiKind::Openmpi => "openmpi",
        MpiKind::Mpich => "mpich",
    }
}

/// The files that words name, in their order: one of them is the program that becomes a rank,
/// behind others such as `env`, or within a line for a shell.
fn programs<'a>(words: &'a [String], place: Place<'a>) -> impl Iterator<Item = PathBuf> + 'a {
    let ends = |c: char| c.is_whitespace() || ";&|()'\"".contains(c);
    let parts = words.iter().flat_map(move |word| word.split(ends));
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-+./".contains(c);
    let names = parts.filter(move |part| !part.is_empty() && part.chars().all(is_plain));
    names.take(WORDS_MAX).filter_map(move |name| {
        let files = paths(name, place.path).into_iter();
        let mut files = files.map(|file| place.directory.join(file));
        files.find(|file| (place.outside)(file).is_some_and(|file| file.is_file()))
    })
}

/// The family of the program that would start the ranks by itself.
fn starter(place: Place<'_>) -> Option<MpiKind> {
    let mut files = ["mpirun", "mpiexec"].into_iter().flat_map(|name| paths(name, place.path));
    files.find_map(|file| {
        // Where several are installed, it is a link to the one that was chosen.
        let file = (place.outside)(Path::new(&file)).filter(|file| file.is_file())?;
        let file = if file.is_symlink() { file.canonicalize().ok()? } else { file };
        let name = file.file_name()?.to_string_lossy().into_owned();
        let has = |sibling: &str| file.with_file_name(sibling).is_file();
        match () {
            () if ["orterun", "prterun", "prte"].contains(&&*name) => Some(MpiKind::Openmpi),
            () if name.contains("openmpi") => Some(MpiKind::Openmpi),
            () if name.contains("hydra") || name.contains("mpich") => Some(MpiKind::Mpich),
            () if has("ompi_info") => Some(MpiKind::Openmpi),
            () if has("mpiexec.hydra") => Some(MpiKind::Mpich),
            () => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    #[test]
    fn families_are_known_by_their_libraries() {
        let (open, mpich) = (Some(MpiKind::Openmpi), Some(MpiKind::Mpich));
        for (library, kind) in [
            ("libmpi.so.40", open),
            ("libmpi_mpifh.so.40", open),
            ("libmpi.so.40.30.4", open),
            ("libmpi.so.12", mpich),
            ("libmpich.so.12", mpich),
            ("libmpichfort.so.12", mpich),
            // Of both.
            ("libmpi_abi.so.1", None),
            ("libmpi.so", None),
            ("libmpfr.so.6", None),
        ] {
            assert_eq!(of_library(library), kind, "{library}");
        }
    }

    #[test]
    fn programs_are_found_wherever_a_command_names_them() {
        let place = tempfile::tempdir().unwrap();
        let train = place.path().join("train");
        fs::write(&train, "").unwrap();
        let found = |line: &str| {
            let words: Vec<String> = line.split('/').map(|word| word.replace('%', "/")).collect();
            let path = place.path().display().to_string();
            let outside = &|path: &Path| Some(path.to_path_buf());
            let place = Place { path: &path, libraries: "", directory: place.path(), outside };
            programs(&words, place).collect::<Vec<_>>() == [train.clone()]
        };
        for line in ["train/-x", ".%train", "bash/-c/cd x && train --rank 1 > out", "env/A=1/train"]
        {
            assert!(found(line), "{line}");
        }
        for line in ["bash/-c/$HOME%train", "python3/-m/trainer", ""] {
            assert!(!found(line), "{line}");
        }
    }

    #[test]
    fn without_a_program_that_tells_it_is_the_mpi_of_the_path() {
        let place = tempfile::tempdir().unwrap();
        let at = |name: &str| place.path().join(name);
        let path = place.path().display().to_string();
        let found = |wanted| {
            let outside = &|path: &Path| Some(path.to_path_buf());
            let place = Place { path: &path, libraries: "", directory: Path::new("/"), outside };
            let found = find(wanted, &["python3".into()], place)?;
            assert!(!found.is_sure);
            Ok::<_, MpiError>(found.kind)
        };
        assert_eq!(found(None), Ok(MpiKind::Openmpi));
        assert_eq!(found(Some(MpiKind::Mpich)), Ok(MpiKind::Mpich));
        fs::write(at("orterun"), "").unwrap();
        fs::write(at("mpiexec.hydra"), "").unwrap();
        for (program, kind) in [("orterun", MpiKind::Openmpi), ("mpiexec.hydra", MpiKind::Mpich)] {
            symlink(program, at("mpirun")).unwrap();
            assert_eq!(found(None), Ok(kind));
            fs::remove_file(at("mpirun")).unwrap();
        }
        // As packages of Python have it, which know no links.
        fs::write(at("mpirun"), "").unwrap();
        assert_eq!(found(None), Ok(MpiKind::Mpich));
        fs::write(at("ompi_info"), "").unwrap();
        assert_eq!(found(None), Ok(MpiKind::Openmpi));
    }
}
