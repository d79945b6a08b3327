//! The requests with which the agent and its shims start the hidden subcommands of `yard`.
//!
//! A request is the process's command line, which every user can read. So secrets and bulk data are
//! passed on standard input instead.
//!
//! **Invariant:** the command lines that an agent of 0.26.0 uses stay valid. That agent starts the
//! installed program, which an upgrade replaces before it restarts the agent. Other processes must
//! recognize `shim` too.

use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use yard_core::launch::MpiKind;

/// The executable of the running process, even if its file has since been replaced.
pub const OWN_EXECUTABLE: &str = "/proc/self/exe";

/// A sub-program and its arguments. Each `account` is a result of
/// [`crate::account::encode_account_argument`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Subprogram {
    /// Bind-mounts a job's volumes in its mount namespace.
    BindVolumes,
    /// Checks that `path` exists, or is a mount point. A relative path is the name of a program in
    /// `search_path`.
    CheckPath { account: String, must_be_mounted: bool, search_path: String, path: String },
    /// Moves the files of managed checkpoints into archives and back.
    CheckpointArchive { account: String },
    /// Chooses the checkpoint to resume from.
    ChooseCheckpoint,
    /// Moves the outputs of the assignment in `shim_dir` to `destination`.
    CollectOutputs { shim_dir: PathBuf, destination: String },
    /// Copies inputs into the cache of the job's user.
    CopyInputs,
    /// Copies inputs into the cache that all users share.
    CopyPublicInputs,
    /// Creates an attempt's `subdirectory` of `logs.dir`. Errors name the `node`.
    CreateLogDirectory { directory: String, subdirectory: String, node: String },
    /// Reads or writes the files of a volume.
    FileAccess,
    /// Checks that a job's inputs exist.
    FindInputs,
    /// Flushes the results at `paths` to disk.
    FlushResults { account: String, paths: Vec<PathBuf> },
    /// Reports the metrics that a job writes to files.
    FollowMetrics,
    /// Creates a user namespace, and keeps it alive until standard input closes.
    HoldUserNamespace,
    /// Joins `cgroups`, and reads registries and image files.
    ImageReader { cgroups: Vec<PathBuf> },
    /// Builds the root file system that `request_file` describes.
    ImageRoot { request_file: PathBuf },
    /// Samples and stores the stacks of a gang that has failed.
    KeepStacks,
    /// Mounts, probes, flushes or releases a volume, and kills itself after `time_limit_s`.
    MountVolume { time_limit_s: u64 },
    /// Checks that the ranks load an MPI of this `kind`, and this `library` if there is one.
    MpiWatch { kind: MpiKind, library: Option<PathBuf> },
    /// Checks that the node at `node_rank` can reach all nodes in the file `table`.
    NetworkCheck { node_rank: usize, table: PathBuf },
    /// Prints the archive of `directory`, or else of each directory that its input names.
    Pack { account: String, directory: Option<PathBuf> },
    /// Serves PMIx with this `library`.
    PmixServer { library: PathBuf },
    /// Installs the packages of the assignment in a spare's `directory`.
    PrefetchPackages { directory: PathBuf },
    /// Completes the directory `files` to a copy of a Python `environment`.
    PythonCopy { environment: PathBuf, files: PathBuf },
    /// Creates a job's Python environment, or finds it in the cache.
    PythonPackages,
    /// Restores `checkpoint.path`. With an `account`, the process starts as root.
    RestoreSnapshot { shim_dir: PathBuf, account: Option<String> },
    /// Records the lengths of a job's metric files before the ranks start.
    SaveMetricBaseline,
    /// Writes the secrets with these `names` into `directory`.
    SecretFiles { directory: PathBuf, names: Vec<String> },
    /// Joins `cgroups`, and runs one assignment.
    Shim { cgroups: Vec<PathBuf> },
    /// Empties the directory `trash`.
    Sweep { trash: PathBuf },
    /// Unpacks a job's code into `directory`.
    Unpack { directory: PathBuf },
    /// Reports the checkpoints that appear in a job's directory.
    WatchCheckpoints,
    /// Writes exported logs to a user's directory.
    WriteLogs,
}

impl Subprogram {
    /// The command that runs the sub-program from `executable`: in `/`, without variables, and
    /// without input.
    #[must_use]
    pub fn command(&self, executable: &Path) -> Command {
        let mut command = Command::new(executable);
        if executable == Path::new(OWN_EXECUTABLE) {
            command.arg0("yard");
        }
        command.args(self.arguments()).env_clear().current_dir("/").stdin(Stdio::null());
        command
    }

    /// The command line after the program's name.
    #[must_use]
    pub fn arguments(&self) -> Vec<OsString> {
        const NONE: [&str; 0] = [];
        match self {
            Self::BindVolumes => line(&[&"bind-volumes"], NONE),
            Self::CheckPath { account, must_be_mounted, search_path, path } => {
                let flag = if *must_be_mounted { "mounted" } else { "" };
                line(&[&"look", account, &flag, search_path, path], NONE)
            }
            Self::CheckpointArchive { account } => line(&[&"checkpoint-archive", account], NONE),
            Self::ChooseCheckpoint => line(&[&"checkpoint-files", &"resume"], NONE),
            Self::CollectOutputs { shim_dir, destination } => {
                line(&[&"collect-outputs", shim_dir, destination], NONE)
            }
            Self::CopyInputs => line(&[&"copy-inputs"], NONE),
            Self::CopyPublicInputs => line(&[&"copy-public-inputs"], NONE),
            Self::CreateLogDirectory { directory, subdirectory, node } => {
                line(&[&"deliver", directory, subdirectory, node], NONE)
            }
            Self::FileAccess => line(&[&"file-access"], NONE),
            Self::FindInputs => line(&[&"find-inputs"], NONE),
            Self::FlushResults { account, paths } => line(&[&"flush-results", account], paths),
            Self::FollowMetrics => line(&[&"read-metrics", &"follow"], NONE),
            Self::HoldUserNamespace => line(&[&"image-root"], NONE),
            Self::ImageReader { cgroups } => line(&[&"image-reader"], cgroups),
            Self::ImageRoot { request_file } => line(&[&"image-root", request_file], NONE),
            Self::KeepStacks => line(&[&"keep-stacks"], NONE),
            Self::MountVolume { time_limit_s } => {
                line(&[&"mount-volume", &time_limit_s.to_string()], NONE)
            }
            Self::MpiWatch { kind, library } => match kind {
                MpiKind::Openmpi => line(&[&"mpi-watch", &"openmpi"], library),
                MpiKind::Mpich => line(&[&"mpi-watch", &"mpich"], library),
            },
            Self::NetworkCheck { node_rank, table } => {
                line(&[&"network-check", &node_rank.to_string(), table], NONE)
            }
            Self::Pack { account, directory } => line(&[&"pack", account], directory),
            Self::PmixServer { library } => line(&[&"pmix-server", library], NONE),
            Self::PrefetchPackages { directory } => line(&[&"prefetch-packages", directory], NONE),
            Self::PythonCopy { environment, files } => {
                line(&[&"python-copy", environment, files], NONE)
            }
            Self::PythonPackages => line(&[&"python-packages"], NONE),
            Self::RestoreSnapshot { shim_dir, account } => {
                line(&[&"checkpoint-files", &"restore", shim_dir], account)
            }
            Self::SaveMetricBaseline => line(&[&"read-metrics", &"baseline"], NONE),
            Self::SecretFiles { directory, names } => line(&[&"secret-files", directory], names),
            Self::Shim { cgroups } => line(&[&"shim"], cgroups),
            Self::Sweep { trash } => line(&[&"sweep", trash], NONE),
            Self::Unpack { directory } => line(&[&"unpack", directory], NONE),
            Self::WatchCheckpoints => line(&[&"checkpoint-files", &"watch"], NONE),
            Self::WriteLogs => line(&[&"deliver"], NONE),
        }
    }

    /// The inverse of [`Self::arguments`]; `None` for any other command line.
    #[must_use]
    pub fn parse(arguments: &[OsString]) -> Option<Subprogram> {
        let texts: Vec<_> = arguments.iter().map(|argument| argument.to_string_lossy()).collect();
        let texts: Vec<&str> = texts.iter().map(AsRef::as_ref).collect();
        // Paths need not be UTF-8, so they are taken from `arguments`.
        let path = |index: usize| PathBuf::from(&arguments[index]);
        let paths_from = |index: usize| arguments[index..].iter().map(PathBuf::from).collect();

        let mpi_watch = |kind| Self::MpiWatch { kind, library: arguments.get(2).map(Into::into) };
        Some(match texts[..] {
            ["bind-volumes"] => Self::BindVolumes,
            ["checkpoint-archive", account] => Self::CheckpointArchive { account: account.into() },
            ["checkpoint-files", "restore", _, ref account @ ..] => Self::RestoreSnapshot {
                shim_dir: path(2),
                account: account.first().map(ToString::to_string),
            },
            ["checkpoint-files", "resume"] => Self::ChooseCheckpoint,
            ["checkpoint-files", "watch"] => Self::WatchCheckpoints,
            ["collect-outputs", _, destination] => {
                Self::CollectOutputs { shim_dir: path(1), destination: destination.into() }
            }
            ["copy-inputs"] => Self::CopyInputs,
            ["copy-public-inputs"] => Self::CopyPublicInputs,
            ["deliver"] => Self::WriteLogs,
            ["deliver", directory, subdirectory, node] => Self::CreateLogDirectory {
                directory: directory.into(),
                subdirectory: subdirectory.into(),
                node: node.into(),
            },
            ["file-access"] => Self::FileAccess,
            ["find-inputs"] => Self::FindInputs,
            ["flush-results", account, ..] => {
                Self::FlushResults { account: account.into(), paths: paths_from(2) }
            }
            ["image-reader", ..] => Self::ImageReader { cgroups: paths_from(1) },
            ["image-root"] => Self::HoldUserNamespace,
            ["image-root", _] => Self::ImageRoot { request_file: path(1) },
            ["keep-stacks"] => Self::KeepStacks,
            ["look", account, flag, search_path, path] => Self::CheckPath {
                account: account.into(),
                must_be_mounted: !flag.is_empty(),
                search_path: search_path.into(),
                path: path.into(),
            },
            ["mount-volume", seconds] => Self::MountVolume { time_limit_s: seconds.parse().ok()? },
            ["mpi-watch", "mpich", ..] => mpi_watch(MpiKind::Mpich),
            ["mpi-watch", "openmpi", ..] => mpi_watch(MpiKind::Openmpi),
            ["network-check", node_rank, _] => {
                Self::NetworkCheck { node_rank: node_rank.parse().ok()?, table: path(2) }
            }
            ["pack", account] => Self::Pack { account: account.into(), directory: None },
            ["pack", account, _] | ["pack", account, _, "evacuate", ..] => {
                Self::Pack { account: account.into(), directory: Some(path(2)) }
            }
            ["pmix-server", _] => Self::PmixServer { library: path(1) },
            ["prefetch-packages", _] => Self::PrefetchPackages { directory: path(1) },
            ["python-copy", _, _] => Self::PythonCopy { environment: path(1), files: path(2) },
            ["python-packages"] => Self::PythonPackages,
            ["read-metrics", "baseline"] => Self::SaveMetricBaseline,
            ["read-metrics", "follow"] => Self::FollowMetrics,
            ["secret-files", _, ref names @ ..] => Self::SecretFiles {
                directory: path(1),
                names: names.iter().map(ToString::to_string).collect(),
            },
            ["shim", ..] => Self::Shim { cgroups: paths_from(1) },
            ["sweep", _] => Self::Sweep { trash: path(1) },
            ["unpack", _] => Self::Unpack { directory: path(1) },
            _ => return None,
        })
    }
}

/// Joins the fixed arguments of a command line and those of variable number.
fn line(
    fixed: &[&dyn AsRef<OsStr>],
    rest: impl IntoIterator<Item = impl AsRef<OsStr>>,
) -> Vec<OsString> {
    let fixed = fixed.iter().map(|argument| (*argument).as_ref().to_os_string());
    fixed.chain(rest.into_iter().map(|argument| argument.as_ref().to_os_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::ffi::OsStringExt;

    fn split(text: &str) -> Vec<OsString> {
        text.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn each_command_line_is_parsed_and_written_back() {
        let of_released_agent = "checkpoint-archive ann:docker|collect-outputs /s /d|deliver|\
            file-access|image-reader|image-reader /c|image-root /r|look ann mounted /bin /p|\
            look   /bin python|mount-volume 70|pack  /d|\
            prefetch-packages /d|shim|shim /a /b|sweep /t";
        let others = "bind-volumes|checkpoint-files restore /s|checkpoint-files restore /s ann|\
            checkpoint-files resume|checkpoint-files watch|copy-inputs|copy-public-inputs|\
            deliver /d 1/a n1|find-inputs|flush-results ann /a /b|image-root|keep-stacks|\
            mpi-watch mpich|mpi-watch openmpi /l|network-check 3 /t|pmix-server /l|pack ann|\
            python-packages|read-metrics baseline|read-metrics follow|secret-files /d a b|\
            unpack /d";
        for text in ["pack ann /d evacuate", "pack ann /d evacuate chunks"] {
            assert_eq!(Subprogram::parse(&split(text)), Subprogram::parse(&split("pack ann /d")));
        }
        for arguments in of_released_agent.split('|').chain(others.split('|')).map(split) {
            let written = Subprogram::parse(&arguments).map(|request| request.arguments());
            assert_eq!(written, Some(arguments));
        }
    }

    #[test]
    fn other_command_lines_are_not_sub_programs() {
        for text in ["", "submit job.yaml", "sweep", "sweep a b", "mount-volume x", "pack a b c"] {
            assert_eq!(Subprogram::parse(&split(text)), None, "{text}");
        }
    }

    #[test]
    fn a_path_need_not_be_utf8() {
        let request = Subprogram::Shim { cgroups: vec![OsString::from_vec(vec![0xff]).into()] };
        assert_eq!(Subprogram::parse(&request.arguments()), Some(request));
    }
}
