//! The process that reads and writes files as somebody else: `yard file-access`, with its order as
//! the first frame of standard input. What it finds it says on standard output, in the messages
//! that the agent hands on.
//!
//! **Invariants:** it has one thread, and is the user whose files they are before it looks at any
//! path that is not the agent's own. A file has its name once all of it is there and its hash is
//! right; until then it lies beside, and an upload that broke off goes on behind it.

use super::DataError;
use super::files::{Reading, entries};
use super::safe_open::{Maker, Root};
use bytes::Bytes;
use minicbor::{Decode, Encode};
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat, renameat};
use nix::sys::stat::{Mode, fchmod, mkdirat, umask};
use nix::unistd::{UnlinkatFlags, geteuid, unlinkat};
use prost::Message;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use yard_agent_sys::{Identity, become_user};
use yard_common::limits::{INTERNAL_FRAME_BYTES_MAX, LOG_READ_BYTES_MAX};
use yard_proto::internal::agent_data::What as Said;
use yard_proto::internal::{AgentData, FileData};
use yard_proto::v1::write_files_request::What as Input;
use yard_proto::v1::write_files_response::What as Written;
use yard_proto::v1::{FileBegin, FileStored, WriteFilesRequest, WriteFilesResponse};
use yard_runtime::digest::{Hash, Sha256, hex};

/// Between two looks at a file that is followed.
const LOOK: Duration = Duration::from_millis(250);
/// How often it shows that it lives while nothing comes.
const BEAT: Duration = Duration::from_secs(5);
/// Of directories and files that it makes, others may read what their owner lets them.
const MASK: u32 = 0o022;
/// The id of an upload.
const ID_BYTES: usize = 16;

/// What is to be done.
#[derive(Encode, Decode)]
pub(super) struct Order {
    #[n(0)]
    pub(super) place: Place,
    /// User, main group and all groups; none: whoever has the directory, or nobody else.
    #[n(1)]
    pub(super) identity: Option<(u32, u32, Vec<u32>)>,
    #[n(2)]
    pub(super) task: Task,
}

/// The directory that all paths are below.
#[derive(Encode, Decode)]
pub(super) enum Place {
    /// Of an attempt: only the agent can change the way there.
    #[n(0)]
    Attempt(#[n(0)] String),
    /// Where a volume is mounted, in a place that only root gets to.
    #[n(1)]
    Volume(#[n(0)] String),
    /// One of this node, which the user must be able to reach.
    #[n(2)]
    Local(#[n(0)] String),
}

#[derive(Encode, Decode)]
pub(super) enum Task {
    #[n(0)]
    List {
        #[n(0)]
        path: String,
        #[n(1)]
        after: String,
        #[n(2)]
        count_max: u32,
    },
    #[n(1)]
    Read {
        #[n(0)]
        path: String,
        #[n(1)]
        offset: u64,
        /// 0: to the end.
        #[n(2)]
        len: u64,
        #[n(3)]
        follow: bool,
    },
    /// Files follow.
    #[n(2)]
    Write(#[n(0)] String),
}

/// Runs it.
#[must_use]
pub(crate) fn main() -> ExitCode {
    umask(Mode::from_bits_truncate(MASK));
    let (mut input, mut output) = (io::stdin().lock(), io::stdout().lock());
    let order = read_frame(&mut input).and_then(|bytes| {
        let bytes = bytes.ok_or(io::ErrorKind::UnexpectedEof)?;
        minicbor::decode::<Order>(&bytes).map_err(io::Error::other)
    });
    let done = match order {
        Ok(order) => order.carry_out(&mut input, &mut output),
        Err(error) => Err(DataError::io(error.to_string()).into()),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(Broken::Task(DataError { kind, message })) => {
            let error = yard_proto::internal::DataError { kind: kind.into(), message };
            match say(&mut output, Said::Error(error)) {
                Ok(()) => ExitCode::SUCCESS,
                Err(_) => ExitCode::FAILURE,
            }
        }
        // Nobody listens any more.
        Err(Broken::Agent) => ExitCode::FAILURE,
    }
}

/// Why it did not come to an end.
enum Broken {
    Task(DataError),
    /// The agent is gone, or has given it up.
    Agent,
}

impl From<DataError> for Broken {
    fn from(error: DataError) -> Broken {
        Broken::Task(error)
    }
}

impl From<io::Error> for Broken {
    fn from(_: io::Error) -> Broken {
        Broken::Agent
    }
}

/// A message with its length before it; none: there are no more.
pub(super) fn read_frame(from: &mut dyn Read) -> io::Result<Option<Vec<u8>>> {
    let mut len = [0; 4];
    let begun = from.read(&mut len)?;
    if begun == 0 {
        return Ok(None);
    }
    from.read_exact(&mut len[begun..])?;
    let len = u32::from_le_bytes(len) as usize;
    if len > INTERNAL_FRAME_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut bytes = vec![0; len];
    from.read_exact(&mut bytes)?;
    Ok(Some(bytes))
}

/// The same as bytes.
pub(super) fn frame(message: &[u8]) -> Vec<u8> {
    let len = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [&len.to_le_bytes()[..], message].concat()
}

fn say(to: &mut dyn Write, what: Said) -> io::Result<()> {
    to.write_all(&frame(&AgentData { what: Some(what) }.encode_to_vec()))?;
    to.flush()
}

impl Order {
    fn carry_out(self, input: &mut dyn Read, output: &mut dyn Write) -> Result<(), Broken> {
        let (root, is_volume) = open(self.place, self.identity)?;
        match self.task {
            Task::List { path, after, count_max } => {
                let list = entries(&root.directory(&path)?, &after, count_max as usize)?;
                Ok(say(output, Said::Files(list))?)
            }
            Task::Read { path, offset, len, follow } => {
                read(Reading::open(root, path, offset)?, len, follow, output)
            }
            Task::Write(path) => Writer { root, path, is_volume, file: None }.run(input, output),
        }
    }
}

/// Opens the directory, and becomes the user: before that where only root gets to it, after it
/// where the user must. Returns whether it is a volume.
fn open(place: Place, identity: Option<(u32, u32, Vec<u32>)>) -> Result<(Root, bool), DataError> {
    let become_it = |identity: Option<(u32, u32, Vec<u32>)>| {
        let Some((uid, gid, groups)) = identity.filter(|_| geteuid().is_root()) else {
            return Ok(());
        };
        let became = become_user(&Identity { uid, gid, groups });
        became.map_err(|error| DataError::io(format!("cannot switch to user {uid}: {error}")))
    };
    match place {
        Place::Attempt(at) => {
            let root = Root::open(at.as_ref(), Maker::Agent)?;
            let found = root.directory("")?.metadata();
            let found = found.map_err(|error| DataError::io(error.to_string()))?;
            let (uid, gid) = (found.uid(), found.gid());
            // It is root's until all is prepared, and the job could change the way below it.
            if identity.as_ref().is_some_and(|(wanted, ..)| *wanted != uid) {
                return Err(DataError::busy(
                    "the job's directory is still being prepared; try again later",
                ));
            }
            become_it(identity.or((uid != 0).then(|| (uid, gid, vec![gid]))))?;
            Ok((root, false))
        }
        Place::Volume(at) => {
            let root = Root::of_volume(at.as_ref())?;
            become_it(identity)?;
            Ok((root, true))
        }
        Place::Local(at) => {
            become_it(identity)?;
            Ok((Root::of_volume(at.as_ref())?, true))
        }
    }
}

fn read(
    mut reading: Reading,
    len: u64,
    follow: bool,
    output: &mut dyn Write,
) -> Result<(), Broken> {
    let end = if len == 0 { u64::MAX } else { reading.offset.saturating_add(len) };
    let (mut is_first, mut said) = (true, Instant::now());
    loop {
        let left = usize::try_from(end.saturating_sub(reading.offset)).unwrap_or(usize::MAX);
        let offset = reading.offset;
        let (data, size_bytes) = reading.piece(left.min(LOG_READ_BYTES_MAX))?;
        let is_empty = data.is_empty();
        if !is_empty || is_first {
            say(output, Said::File(FileData { offset, data: data.into(), size_bytes }))?;
            (is_first, said) = (false, Instant::now());
        }
        match (is_empty || reading.offset >= end, follow) {
            (false, _) => {}
            (true, false) => return Ok(()),
            (true, true) => {
                if said.elapsed() >= BEAT {
                    output.write_all(&frame(&[])).and_then(|()| output.flush())?;
                    said = Instant::now();
                }
                std::thread::sleep(LOOK);
                reading.look_again()?;
            }
        }
    }
}

/// Writes files below a directory.
struct Writer {
    root: Root,
    /// The directory, below the root.
    path: String,
    is_volume: bool,
    file: Option<Part>,
}

/// A file that is not whole yet.
struct Part {
    above: File,
    /// What it is called until it is whole, and afterwards.
    names: [String; 2],
    /// As it was asked for.
    shown: String,
    file: File,
    hash: Sha256,
    mode: u32,
}

impl Writer {
    fn run(mut self, input: &mut dyn Read, output: &mut dyn Write) -> Result<(), Broken> {
        let mut written =
            |what| say(output, Said::FileWritten(WriteFilesResponse { what: Some(what) }));
        // One that breaks off leaves what it has brought, for the next one.
        while let Some(bytes) = read_frame(input)? {
            let message = WriteFilesRequest::decode(&*bytes).map_err(io::Error::other)?;
            match message.what {
                Some(Input::Begin(begin)) if begin.is_directory => {
                    self.make_directory(&begin)?;
                    written(Written::Stored(FileStored {}))?;
                }
                Some(Input::Begin(begin)) => written(Written::Offset(self.begin(&begin)?))?,
                Some(Input::Data(data)) => self.write(&data)?,
                Some(Input::End(end)) => {
                    self.end(&end.sha256)?;
                    written(Written::Stored(FileStored {}))?;
                }
                // Of a later version, or what came before.
                Some(Input::Directory(_)) | None => {}
            }
        }
        Ok(())
    }

    /// The directory that something is in, and its name there.
    fn place(&self, path: &str) -> Result<(File, String, String), DataError> {
        let whole = [self.path.trim_matches('/'), path.trim_matches('/')];
        let whole: Vec<&str> = whole.into_iter().filter(|part| !part.is_empty()).collect();
        let whole = whole.join("/");
        let (above, name) = whole.rsplit_once('/').unwrap_or(("", &whole));
        if matches!(name, "" | "." | "..") {
            return Err(DataError::not_allowed(format!("{path:?} is not a file name")));
        }
        let name = name.to_string();
        Ok((self.root.directory(above)?, name, whole))
    }

    fn make_directory(&self, begin: &FileBegin) -> Result<(), DataError> {
        let (above, name, shown) = self.place(&begin.path)?;
        let mode = if begin.is_private { 0o700 } else { 0o777 };
        match mkdirat(&above, &*name, Mode::from_bits_truncate(mode)) {
            Ok(()) => Ok(()),
            // A file of this name is no directory.
            Err(Errno::EEXIST) => self.root.directory(&shown).map(drop),
            Err(errno) => Err(failed(&shown, errno)),
        }
    }

    /// Begins a file, or goes on with one. Returns how much of it is there.
    fn begin(&mut self, begin: &FileBegin) -> Result<u64, DataError> {
        if begin.id.len() != ID_BYTES {
            return Err(DataError::not_allowed(format!(
                "an upload id must be {ID_BYTES} bytes long"
            )));
        }
        let (above, name, shown) = self.place(&begin.path)?;
        let id: String = begin.id.iter().map(|byte| format!("{byte:02x}")).collect();
        let part = format!(".yard-{id}.part");
        let flags = OFlag::O_RDWR | OFlag::O_CREAT | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
        let mode = Mode::from_bits_truncate(0o600);
        let opened = openat(&above, &*part, flags | OFlag::O_CLOEXEC, mode);
        let mut file = File::from(opened.map_err(|errno| failed(&shown, errno))?);
        if !file.metadata().is_ok_and(|found| found.is_file()) {
            return Err(DataError::not_allowed(format!("{part} is not a regular file")));
        }
        // Not every server knows locks.
        if let Err(std::fs::TryLockError::WouldBlock) = file.try_lock() {
            return Err(DataError::busy(format!("{shown} is already being written")));
        }
        let (mut hash, mut len) = (Sha256::default(), 0);
        let mut piece = vec![0; LOG_READ_BYTES_MAX];
        loop {
            match file.read(&mut piece).map_err(|error| io_failed(&shown, &error))? {
                0 => break,
                read => {
                    hash.update(&piece[..read]);
                    len += read as u64;
                }
            }
        }
        let mode = if begin.is_executable { 0o777 } else { 0o666 };
        let mode = if begin.is_private { mode & 0o700 } else { mode };
        self.file = Some(Part { above, names: [part, name], shown, file, hash, mode });
        Ok(len)
    }

    fn write(&mut self, data: &Bytes) -> Result<(), DataError> {
        let part =
            self.file.as_mut().ok_or_else(|| DataError::not_allowed("no upload is in progress"))?;
        part.hash.update(data);
        part.file.write_all(data).map_err(|error| io_failed(&part.shown, &error))
    }

    /// Gives a file its name, if it is what was sent.
    fn end(&mut self, sha256: &[u8]) -> Result<(), DataError> {
        let part =
            self.file.take().ok_or_else(|| DataError::not_allowed("no upload is in progress"))?;
        let Part { above, names: [part, name], shown, file, hash, mode } = part;
        let found: Hash = hash.finish();
        if found[..] != *sha256 {
            let _ = unlinkat(&above, &*part, UnlinkatFlags::NoRemoveDir);
            let found = hex(&found);
            return Err(DataError::io(format!(
                "{shown} was damaged in transit: its SHA-256 is {found}"
            )));
        }
        let mode = Mode::from_bits_truncate(mode & !MASK);
        fchmod(file.as_fd(), mode).or_else(|errno| match errno {
            // Some servers have no modes.
            Errno::EPERM | Errno::EOPNOTSUPP | Errno::ENOSYS => Ok(()),
            errno => Err(failed(&shown, errno)),
        })?;
        if self.is_volume {
            // What a server has not taken, it says now or never.
            file.sync_all().map_err(|error| io_failed(&shown, &error))?;
        }
        drop(file);
        renameat(&above, &*part, &above, &*name).map_err(|errno| {
            let _ = unlinkat(&above, &*part, UnlinkatFlags::NoRemoveDir);
            match errno {
                Errno::EISDIR | Errno::ENOTEMPTY | Errno::EEXIST => {
                    DataError::not_allowed(format!("{shown} is a directory"))
                }
                errno => failed(&shown, errno),
            }
        })
    }
}

fn failed(shown: &str, errno: Errno) -> DataError {
    match errno {
        Errno::EACCES | Errno::EPERM => {
            DataError::not_allowed(format!("cannot write {shown}: permission denied"))
        }
        Errno::EROFS => DataError::not_allowed(format!("{shown}: the volume is read-only")),
        Errno::ENOSPC | Errno::EDQUOT => DataError::limit(format!("{shown}: {}", errno.desc())),
        errno => DataError::io(format!("cannot write {shown}: {}", errno.desc())),
    }
}

fn io_failed(shown: &str, error: &io::Error) -> DataError {
    let errno = error.raw_os_error().map(Errno::from_raw);
    errno.map_or_else(|| DataError::io(format!("{shown}: {error}")), |errno| failed(shown, errno))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use yard_proto::internal::DataErrorKind;

    /// What the process says to these messages in a directory.
    fn write(at: &std::path::Path, messages: &[Input]) -> Result<Vec<Written>, DataErrorKind> {
        let message =
            |what: &Input| frame(&WriteFilesRequest { what: Some(what.clone()) }.encode_to_vec());
        let input: Vec<u8> = messages.iter().flat_map(message).collect();
        let order = Order {
            place: Place::Attempt(at.display().to_string()),
            identity: None,
            task: Task::Write(String::new()),
        };
        let mut output = Vec::new();
        match order.carry_out(&mut &*input, &mut output) {
            Ok(()) => {}
            Err(Broken::Task(error)) => return Err(error.kind),
            Err(Broken::Agent) => panic!("it broke off"),
        }
        let (mut output, mut said) = (&*output, Vec::new());
        while let Some(bytes) = read_frame(&mut output).unwrap() {
            match AgentData::decode(&*bytes).unwrap().what {
                Some(Said::FileWritten(WriteFilesResponse { what: Some(what) })) => said.push(what),
                other => panic!("{other:?}"),
            }
        }
        Ok(said)
    }

    fn begin(path: &str) -> Input {
        Input::Begin(FileBegin { path: path.into(), id: vec![7; 16].into(), ..Default::default() })
    }

    fn data(text: &'static str) -> Input {
        Input::Data(Bytes::from_static(text.as_bytes()))
    }

    fn end(text: &str) -> Input {
        let mut hash = Sha256::default();
        hash.update(text.as_bytes());
        Input::End(yard_proto::v1::FileEnd { sha256: hash.finish().to_vec().into() })
    }

    #[test]
    fn a_file_that_broke_off_goes_on_and_appears_whole() {
        let place = tempfile::tempdir().unwrap();
        let at = place.path().join("root");
        std::fs::create_dir(&at).unwrap();
        assert_eq!(write(&at, &[begin("a"), data("abc")]), Ok(vec![Written::Offset(0)]));
        assert!(!at.join("a").exists());
        let stored = Written::Stored(FileStored {});
        let rest = [begin("a"), data("de"), end("abcde")];
        assert_eq!(write(&at, &rest), Ok(vec![Written::Offset(3), stored]));
        assert_eq!(std::fs::read_to_string(at.join("a")).unwrap(), "abcde");
        assert_eq!(at.join("a").metadata().unwrap().permissions().mode() & 0o777, 0o644);
        let (path, id) = ("b".into(), vec![8; 16].into());
        let private = FileBegin { path, id, is_private: true, ..FileBegin::default() };
        write(&at, &[Input::Begin(private), end("")]).unwrap();
        assert_eq!(at.join("b").metadata().unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::remove_file(at.join("b")).unwrap();
        // Another content is another file, whatever was there.
        let damaged = [begin("a"), data("xy"), end("x")];
        assert_eq!(write(&at, &damaged), Err(DataErrorKind::Io));
        assert_eq!(std::fs::read_to_string(at.join("a")).unwrap(), "abcde");
        assert_eq!(std::fs::read_dir(&at).unwrap().count(), 1, "nothing is left beside it");
    }

    #[test]
    fn nothing_is_written_elsewhere() {
        let place = tempfile::tempdir().unwrap();
        let at = place.path().join("root");
        std::fs::create_dir_all(at.join("sub")).unwrap();
        symlink(place.path(), at.join("out")).unwrap();
        symlink("sub", at.join("dir")).unwrap();
        for path in ["../a", "out/a", "dir/a", "sub/../../a", "", "..", "sub/.."] {
            assert_eq!(write(&at, &[begin(path)]), Err(DataErrorKind::NotAllowed), "{path:?}");
        }
        assert_eq!(write(&at, &[begin("none/a")]), Err(DataErrorKind::NotFound));
        assert_eq!(write(&at, &[begin("sub"), end("")]), Err(DataErrorKind::NotAllowed));
        // A link in the place of a file is replaced, and not followed.
        std::fs::write(place.path().join("kept"), "kept").unwrap();
        symlink("../kept", at.join("link")).unwrap();
        write(&at, &[begin("link"), data("new"), end("new")]).unwrap();
        assert_eq!(std::fs::read_to_string(at.join("link")).unwrap(), "new");
        assert_eq!(std::fs::read_to_string(place.path().join("kept")).unwrap(), "kept");
    }
}
