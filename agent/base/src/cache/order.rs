//! What a step tells its program, and what the program answers: a file of the shim's directory,
//! which the program has as its standard input. The job finds it by no other way.

use super::{Kind, is_key};
use crate::paths::Paths;
use crate::prepare_error::PrepareError;
use minicbor::{Decode, Encode};
use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Bytes of an answer: far more than it takes to name an entry for each input.
const ANSWER_BYTES_MAX: u64 = 256 * 1024;

/// Writes an order into the directory of a shim. Returns what the program gets as its input.
pub fn ask(home: &Path, kind: Kind, order: &impl Encode<()>) -> Result<File, PrepareError> {
    let path = home.join(kind.name());
    let bytes = minicbor::to_vec(order).expect("writing to memory does not fail");
    let mut options = OpenOptions::new();
    let file = options.read(true).write(true).create(true).truncate(true).mode(0o600).open(&path);
    let written = file.and_then(|mut file| file.write_all(&bytes).map(|()| file));
    written.map_err(|source| PrepareError::Scratch { path, source })
}

/// What this program is to do, and where it answers.
pub fn take_order<T: for<'b> Decode<'b, ()>>() -> io::Result<(T, Answer)> {
    let mut file = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    let order = minicbor::decode(&bytes).map_err(io::Error::other)?;
    Ok((order, Answer { file, is_empty: true }))
}

/// What a program answers, line by line.
#[derive(Debug)]
pub struct Answer {
    file: File,
    is_empty: bool,
}

impl Answer {
    /// Answers one thing more. An entry that is named, by its key, is left alone by the agent from
    /// now on: its lock is held meanwhile.
    pub fn add(&mut self, line: &str) -> io::Result<()> {
        if std::mem::take(&mut self.is_empty) {
            self.file.set_len(0)?;
            self.file.rewind()?;
        }
        self.file.write_all(format!("{line}\n").as_bytes())
    }
}

/// What a program has answered: it ran as the job's user, who may have written anything.
pub fn answers(home: &Path, kind: Kind) -> Vec<String> {
    read(home, kind).unwrap_or_default()
}

fn read(home: &Path, kind: Kind) -> io::Result<Vec<String>> {
    let mut text = Vec::new();
    match File::open(home.join(kind.name())) {
        Ok(file) => drop(file.take(ANSWER_BYTES_MAX).read_to_end(&mut text)?),
        Err(error) if is_none(&error) => {}
        Err(error) => return Err(error),
    }
    // An order is no text.
    let text = String::from_utf8(text).unwrap_or_default();
    Ok(text.lines().map(str::to_string).collect())
}

/// All entries that assignments of this node use. Whatever cannot be read may name any of them.
pub fn in_use(paths: &Paths) -> io::Result<BTreeSet<String>> {
    let mut named = BTreeSet::new();
    let homes = match std::fs::read_dir(paths.shims()) {
        Err(error) if is_none(&error) => return Ok(named),
        homes => homes?,
    };
    for home in homes {
        let home = home?.path();
        for kind in Kind::ALL {
            named.extend(read(&home, kind)?.into_iter().filter(|line| is_key(line)));
        }
    }
    Ok(named)
}

/// Whether there is nothing to read.
fn is_none(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_is_no_answer() {
        let home = tempfile::tempdir().unwrap();
        let order = ("/cache/packages/1000", vec![200u8; 32]);
        let file = ask(home.path(), Kind::Packages, &order).unwrap();
        assert!(!answers(home.path(), Kind::Packages).iter().any(|line| is_key(line)));
        let mut answer = Answer { file, is_empty: true };
        let key = super::super::key([&b"a"[..]]);
        answer.add(&key).unwrap();
        answer.add("../../../etc").unwrap();
        assert_eq!(answers(home.path(), Kind::Packages), [&*key, "../../../etc"]);
        assert!(is_key(&key) && !is_key("../../../etc"));
        assert_eq!(answers(home.path(), Kind::Inputs), [""; 0]);
    }
}
