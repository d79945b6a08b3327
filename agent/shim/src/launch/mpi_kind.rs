//! Detects a job's kind of MPI, without running anything. There are two kinds: Open MPI, and MPICH
//! with its derivatives. The launcher must match the kind, or each rank would run as a separate MPI
//! job of size 1.
//!
//! The kind comes from the job's setting, or from the library that its program is linked against;
//! if both exist, they must agree. The fallback is the `mpirun` on the job's `PATH`, which usually
//! belongs to the MPI that a Python binding was built for.

use super::open_mpi::{self, PmixCompatibleOpenMpi};
use std::path::{Path, PathBuf};
use yard_agent_base::elf;
use yard_agent_base::prepare_error::MpiError;
use yard_agent_base::search_path::candidate_paths;
use yard_core::launch::{MpiKind, without_strict_shell_prefix};

/// The maximum number of words of a command that are tried as program names.
const PROGRAM_CANDIDATES_MAX: usize = 64;

/// The error for a program that is linked against one kind of MPI, but is launched as the other.
pub(crate) fn kind_mismatch_error(
    program: PathBuf,
    library: String,
    linked_kind: MpiKind,
    launched_kind: MpiKind,
) -> MpiError {
    MpiError::WrongImplementation {
        program,
        library,
        linked_mpi: display_name(linked_kind),
        option_value: name_in_job_files(linked_kind),
        launched_mpi: display_name(launched_kind),
    }
}

/// The result of MPI detection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DetectedMpi {
    pub(crate) kind: MpiKind,
    /// Whether `kind` is certain to suit the program. [`detect`] sets this if the program is linked
    /// against this MPI. Its caller also sets it for a job with only one rank, which works with any
    /// MPI.
    pub(crate) is_certain: bool,
    /// For Open MPI, the libraries with which the shim can start the ranks without `mpirun`.
    pub(crate) pmix_compatible_open_mpi: Option<PmixCompatibleOpenMpi>,
}

/// The environment in which a job's programs and libraries are resolved.
#[derive(Clone, Copy)]
pub(super) struct PathLookupContext<'a> {
    /// The job's `PATH`.
    pub(super) search_path: &'a str,
    /// The job's `LD_LIBRARY_PATH`.
    pub(super) library_path: &'a str,
    /// The job's working directory.
    pub(super) workdir: &'a Path,
    /// Maps a path of the job to the shim's path for it; `None` if the shim cannot reach it.
    pub(super) to_shim_path: &'a dyn Fn(&Path) -> Option<PathBuf>,
}

/// Detects the MPI of a command.
///
/// # Errors
/// If the program is linked against another kind of MPI than `required_kind`.
pub(super) fn detect(
    required_kind: Option<MpiKind>,
    arguments: &[String],
    context: PathLookupContext<'_>,
) -> Result<DetectedMpi, MpiError> {
    let linked_program = files_named_in_command(arguments, context).find_map(|program| {
        let mut libraries = elf::needed_libraries(&(context.to_shim_path)(&program)?).into_iter();
        let (library, kind) = libraries.find_map(|library| {
            let kind = kind_of_library(&library)?;
            Some((library, kind))
        })?;
        Some((program, library, kind))
    });
    let (kind, program) = match (required_kind, linked_program) {
        (Some(required_kind), Some((program, library, kind))) if kind != required_kind => {
            return Err(kind_mismatch_error(program, library, kind, required_kind));
        }
        (_, Some((program, _, kind))) => (kind, Some(program)),
        // Default to Open MPI. If it is not installed, the launch then reports that `mpirun` is
        // missing.
        (required_kind, None) => {
            (required_kind.or_else(|| mpirun_kind(context)).unwrap_or(MpiKind::Openmpi), None)
        }
    };
    let pmix_compatible_open_mpi = match kind {
        MpiKind::Openmpi => open_mpi::find_pmix_compatible_open_mpi(program.as_deref(), context),
        MpiKind::Mpich => None,
    };
    Ok(DetectedMpi { kind, is_certain: program.is_some(), pmix_compatible_open_mpi })
}

/// The kind of an MPI library, by its soname version. All MPICH derivatives share one version.
pub(crate) fn kind_of_library(name: &str) -> Option<MpiKind> {
    // Also matches the Fortran and C++ libraries, such as `libmpi_mpifh`.
    let (_, version) = name.strip_prefix("libmpi")?.split_once(".so.")?;
    match version.split('.').next()? {
        "12" => Some(MpiKind::Mpich),
        "20" | "40" => Some(MpiKind::Openmpi),
        // For example `libmpi_abi.so.1`, which both kinds have.
        _ => None,
    }
}

fn display_name(kind: MpiKind) -> &'static str {
    match kind {
        MpiKind::Openmpi => "Open MPI",
        MpiKind::Mpich => "MPICH",
    }
}

/// The name of a kind of MPI, as job files spell it.
fn name_in_job_files(kind: MpiKind) -> &'static str {
    match kind {
        MpiKind::Openmpi => "openmpi",
        MpiKind::Mpich => "mpich",
    }
}

/// The files that a command names, in order. The MPI program is one of them: it may follow a
/// wrapper such as `env`, or be part of a shell command line.
fn files_named_in_command<'a>(
    arguments: &'a [String],
    context: PathLookupContext<'a>,
) -> impl Iterator<Item = PathBuf> + 'a {
    let is_separator =
        |character: char| character.is_whitespace() || ";&|()'\"".contains(character);
    let texts = arguments.iter().map(|argument| without_strict_shell_prefix(argument));
    let parts = texts.flat_map(move |argument| argument.split(is_separator));
    let is_file_name_character =
        |character: char| character.is_ascii_alphanumeric() || "_-+./".contains(character);
    let names =
        parts.filter(move |part| !part.is_empty() && part.chars().all(is_file_name_character));
    names.take(PROGRAM_CANDIDATES_MAX).filter_map(move |name| {
        let files = candidate_paths(name, context.search_path).into_iter();
        let mut files = files.map(|file| context.workdir.join(file));
        files.find(|file| (context.to_shim_path)(file).is_some_and(|file| file.is_file()))
    })
}

/// The kind of the `mpirun` or `mpiexec` on the job's `PATH`.
fn mpirun_kind(context: PathLookupContext<'_>) -> Option<MpiKind> {
    let mut files = ["mpirun", "mpiexec"]
        .into_iter()
        .flat_map(|name| candidate_paths(name, context.search_path));
    files.find_map(|file| {
        // If several MPIs are installed, `mpirun` is a symlink to the selected one.
        let file = (context.to_shim_path)(Path::new(&file)).filter(|file| file.is_file())?;
        let file = if file.is_symlink() { file.canonicalize().ok()? } else { file };
        let name = file.file_name()?.to_string_lossy().into_owned();
        let has_sibling = |sibling: &str| file.with_file_name(sibling).is_file();
        if ["orterun", "prterun", "prte"].contains(&&*name) || name.contains("openmpi") {
            Some(MpiKind::Openmpi)
        } else if name.contains("hydra") || name.contains("mpich") {
            Some(MpiKind::Mpich)
        } else if has_sibling("ompi_info") {
            Some(MpiKind::Openmpi)
        } else if has_sibling("mpiexec.hydra") {
            Some(MpiKind::Mpich)
        } else {
            None
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    #[test]
    fn the_mpi_kind_is_detected_by_library_version() {
        let open_mpi = Some(MpiKind::Openmpi);
        let mpich = Some(MpiKind::Mpich);
        for (library, kind) in [
            ("libmpi.so.40", open_mpi),
            ("libmpi_mpifh.so.40", open_mpi),
            ("libmpi.so.40.30.4", open_mpi),
            ("libmpi.so.12", mpich),
            ("libmpich.so.12", mpich),
            ("libmpichfort.so.12", mpich),
            // Both kinds have this library.
            ("libmpi_abi.so.1", None),
            ("libmpi.so", None),
            ("libmpfr.so.6", None),
        ] {
            assert_eq!(kind_of_library(library), kind, "{library}");
        }
    }

    #[test]
    fn programs_are_found_wherever_a_command_names_them() {
        let directory = tempfile::tempdir().unwrap();
        let train = directory.path().join("train");
        fs::write(&train, "").unwrap();
        // In `line`, commas separate the arguments.
        let finds_train = |line: &str| {
            let arguments: Vec<String> = line.split(',').map(String::from).collect();
            let search_path = directory.path().display().to_string();
            let to_shim_path = &|path: &Path| Some(path.to_path_buf());
            let context = PathLookupContext {
                search_path: &search_path,
                library_path: "",
                workdir: directory.path(),
                to_shim_path,
            };
            files_named_in_command(&arguments, context).collect::<Vec<_>>() == [train.clone()]
        };
        for line in ["train,-x", "./train", "bash,-c,cd x && train --rank 1 > out", "env,A=1,train"]
        {
            assert!(finds_train(line), "{line}");
        }
        for line in ["bash,-c,$HOME/train", "python3,-m,trainer", ""] {
            assert!(!finds_train(line), "{line}");
        }
    }

    #[test]
    fn a_program_without_an_mpi_library_gets_the_kind_of_the_mpirun_on_the_path() {
        let directory = tempfile::tempdir().unwrap();
        let path_of = |name: &str| directory.path().join(name);
        let search_path = directory.path().display().to_string();
        let detect_kind = |required_kind| {
            let to_shim_path = &|path: &Path| Some(path.to_path_buf());
            let context = PathLookupContext {
                search_path: &search_path,
                library_path: "",
                workdir: Path::new("/"),
                to_shim_path,
            };
            let detected = detect(required_kind, &["python3".into()], context)?;
            assert!(!detected.is_certain);
            Ok::<_, MpiError>(detected.kind)
        };
        assert_eq!(detect_kind(None), Ok(MpiKind::Openmpi));
        assert_eq!(detect_kind(Some(MpiKind::Mpich)), Ok(MpiKind::Mpich));
        fs::write(path_of("orterun"), "").unwrap();
        fs::write(path_of("mpiexec.hydra"), "").unwrap();
        for (program, kind) in [("orterun", MpiKind::Openmpi), ("mpiexec.hydra", MpiKind::Mpich)] {
            symlink(program, path_of("mpirun")).unwrap();
            assert_eq!(detect_kind(None), Ok(kind));
            fs::remove_file(path_of("mpirun")).unwrap();
        }
        // In Python packages, which cannot contain symlinks, `mpirun` is a regular file.
        fs::write(path_of("mpirun"), "").unwrap();
        assert_eq!(detect_kind(None), Ok(MpiKind::Mpich));
        fs::write(path_of("ompi_info"), "").unwrap();
        assert_eq!(detect_kind(None), Ok(MpiKind::Openmpi));
    }
}
