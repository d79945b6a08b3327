//! Copies programs into `PROGRAMS_DIR` on the hosts, from where they are installed later.

use super::change;
use crate::program::Program;
use crate::ssh::RemoteError;
use crate::version::Version;
use crate::{Deployment, Error};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use yard_present::text;

/// The directory that `paths.sh` names `$programs`.
pub(crate) const PROGRAMS_DIR: &str = "/usr/local/lib/yard-deploy";

/// A file that belongs in the directory of a stored program.
struct ProgramFile<'a> {
    name: &'static str,
    path: &'a Path,
    sha256: &'a str,
}

/// Stores a program on each host whose index is a key of `programs`. Returns the version that the
/// program reports on each of them.
pub(crate) fn upload_programs(
    deployment: &Deployment<'_>,
    programs: &BTreeMap<usize, &Program>,
) -> Result<Vec<Version>, Error> {
    let needs_upload = |index: usize| {
        let installation = &deployment.states[index].installation;
        !installation.stored_programs.contains(&programs[&index].sha256)
    };
    let indices: Vec<usize> = programs.keys().copied().collect();
    let indices_needing_upload: Vec<usize> =
        indices.iter().copied().filter(|index| needs_upload(*index)).collect();
    if !indices_needing_upload.is_empty() {
        let hosts = text::count(indices_needing_upload.len() as u64, "host");
        deployment.console.step(&format!("uploading the program to {hosts}"));
    }
    let mut compressed_files: BTreeMap<&str, CompressedFile> = BTreeMap::new();
    let mut total_bytes = 0;
    for program_file in
        indices_needing_upload.iter().flat_map(|index| program_files(programs[index]))
    {
        if !compressed_files.contains_key(program_file.sha256) {
            compressed_files.insert(program_file.sha256, compress(&program_file)?);
        }
        total_bytes += compressed_files[program_file.sha256].size_bytes;
    }
    let sent_bytes = AtomicU64::new(0);
    let report_progress = |byte_count: u64| {
        let sent_before = sent_bytes.fetch_add(byte_count, Ordering::Relaxed);
        let sent = sent_before + byte_count;
        let has_reached_next_mib = sent >> 20 != sent_before >> 20;
        if has_reached_next_mib {
            let line = format!("{} of {}", text::bytes(sent), text::bytes(total_bytes));
            (deployment.console.show_progress)(&line);
        }
    };
    deployment.on_hosts("upload the program", &indices, |index| {
        let connection = &deployment.connections[index];
        let directory = format!("{PROGRAMS_DIR}/{}", programs[&index].sha256);
        let mut script = String::new();
        if needs_upload(index) {
            change(connection, "prepare_upload")?;
            for program_file in program_files(programs[&index]) {
                // The name includes the pid, because an interrupted deployment may still be writing
                // its own upload.
                let upload_path =
                    format!("{PROGRAMS_DIR}/.upload-{}-{}", std::process::id(), program_file.name);
                let file = &compressed_files[program_file.sha256].file;
                let reader = CountingReader { file, offset: 0, on_read: &report_progress };
                connection.upload(reader, &upload_path)?;
                script += &format!(
                    "unpack {upload_path} {} {directory}/{}\n",
                    program_file.sha256, program_file.name
                );
            }
        }
        let output = change(connection, &format!("{script}{directory}/yard --version"))?;
        Version::parse(&output).ok_or_else(|| {
            RemoteError(format!("the program is not yard: its version is {:?}", output.trim()))
        })
    })
}

/// The files to upload for a program. `yard` comes last, because its presence marks a complete
/// directory.
fn program_files(program: &Program) -> Vec<ProgramFile<'_>> {
    let companions =
        program.companions.iter().map(|(name, path, sha256)| ProgramFile { name, path, sha256 });
    let yard = ProgramFile { name: "yard", path: &program.path, sha256: &program.sha256 };
    companions.chain([yard]).collect()
}

/// A temporary gzip file. It has no name, so an interrupted run leaves no large file behind.
struct CompressedFile {
    file: File,
    size_bytes: u64,
}

/// Compresses a file once, rather than in each SSH connection.
fn compress(program_file: &ProgramFile<'_>) -> Result<CompressedFile, Error> {
    let run_gzip = || {
        let file = tempfile::tempfile()?;
        let mut gzip = Command::new("gzip");
        gzip.arg("-1").stdin(File::open(program_file.path)?).stdout(file.try_clone()?);
        match gzip.status()? {
            status if status.success() => {
                Ok(CompressedFile { size_bytes: file.metadata()?.len(), file })
            }
            status => Err(io::Error::other(status.to_string())),
        }
    };
    run_gzip().map_err(|error| {
        let message = format!("cannot compress {} with gzip: {error}", program_file.path.display());
        Error::failed(message, "check that gzip is installed, and that /tmp has free space")
    })
}

/// Reads a file that other threads also read, and reports its progress.
struct CountingReader<'a> {
    file: &'a File,
    offset: u64,
    on_read: &'a (dyn Fn(u64) + Sync),
}

impl Read for CountingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let byte_count = self.file.read_at(buffer, self.offset)?;
        self.offset += byte_count as u64;
        (self.on_read)(byte_count as u64);
        Ok(byte_count)
    }
}
