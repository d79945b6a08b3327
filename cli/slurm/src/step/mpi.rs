//! Chooses the protocol by which the ranks of an MPI program find each other.

use crate::failure::Failure;
use crate::options::Options;
use aho_corasick::AhoCorasick;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use yard_steps::protocol::MpiProtocol;

/// The values of `--mpi`, as `--mpi=list` prints them.
pub(crate) const MPI_TYPES: &str = "MPI plugin types are...\n\tnone\n\tpmi2\n\tpmix\n";
/// How much of a program is searched. The names of its libraries are near the start of the file.
const SEARCHED_BYTES_MAX: u64 = 2 << 20;
/// How many arguments of a command, from its start, are checked for an MPI program.
const SEARCHED_ARGUMENTS_MAX: usize = 16;
const LAUNCHERS: [&str; 4] = ["mpirun", "mpiexec", "mpiexec.hydra", "orterun"];
/// The library names that identify Open MPI, and MPICH with its derivatives.
const LIBRARIES: [(&str, MpiProtocol); 3] = [
    ("libmpi.so.40\0", MpiProtocol::Pmix),
    ("libmpi.so.12\0", MpiProtocol::Pmi),
    ("libmpich.so.12\0", MpiProtocol::Pmi),
];

/// The protocol that `--mpi` names. Without that option, a program that is linked against MPI gets
/// its library's protocol. Many Slurm sites configure such a default. Without one, each rank of an
/// MPICH program would silently run as a separate MPI job of size 1.
pub(super) fn protocol(
    options: &Options,
    command: &[String],
    directory: &Path,
) -> Result<Option<MpiProtocol>, Failure> {
    let requested = options.parse("mpi", |name| match name {
        "none" => Some(None),
        "pmi2" => Some(Some(MpiProtocol::Pmi)),
        _ => name.starts_with("pmix").then_some(Some(MpiProtocol::Pmix)),
    });
    let requested = requested.map_err(|failure| failure.hint("use none, pmi2 or pmix"))?;
    // A program in a container image cannot be inspected from here.
    let runs_on_host = !options.has("container-image");
    // The MPI program may follow a wrapper such as `env` or `numactl`. The search stops at a
    // launcher such as `mpirun`, which provides the protocol to the program that it starts.
    let is_launcher = |word: &str| LAUNCHERS.iter().any(|launcher| word.ends_with(launcher));
    let words = command.iter().take(SEARCHED_ARGUMENTS_MAX);
    let mut words = words.take_while(|word| runs_on_host && !is_launcher(word));
    Ok(requested.unwrap_or_else(|| words.find_map(|word| linked_protocol(word, directory))))
}

/// The protocol of the MPI library that `program` is linked against, if any.
fn linked_protocol(program: &str, directory: &Path) -> Option<MpiProtocol> {
    let path =
        if program.contains('/') { directory.join(program) } else { which::which(program).ok()? };
    let mut file = path.is_file().then(|| File::open(path).ok())??;
    let mut magic = [0; 4];
    file.read_exact(&mut magic).ok().filter(|()| magic == *b"\x7fELF")?;
    let mut head = Vec::new();
    file.take(SEARCHED_BYTES_MAX).read_to_end(&mut head).ok()?;
    let searcher = AhoCorasick::new(LIBRARIES.map(|(name, _)| name)).ok()?;
    let found = searcher.find(&head)?;
    Some(LIBRARIES[found.pattern().as_usize()].1)
}
