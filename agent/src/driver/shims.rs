//! The driver's side of one shim: its process, the connection to it, and what it was told.

use super::standby::{Process, StandbyShims};
use super::unresponsive::{KillProgress, KillTarget};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Child;
use yard_agent_base::shim_dir::{LOCK, LOG, SOCKET};
use yard_agent_base::wire::{Wire, WireError, short_path};
use yard_agent_shim::shim::assign_standby;
use yard_agent_shim::shim::message::{FromShim, ToShim};
use yard_agent_sys::boot_ms;
use yard_common::ExitCause;
use yard_core::agent::{AssignmentId, Permit};

/// One shim.
#[derive(Debug)]
pub(super) struct Shim {
    directory: PathBuf,
    wire: Option<Wire>,
    child: Option<Child>,
    /// The connection is lost, and it is not known whether the shim is.
    pub(super) in_doubt: bool,
    /// It does not live.
    pub(super) is_dead: bool,
    /// What it was told, and is told again when it comes back.
    start: Option<u32>,
    cut: Option<u32>,
    stop: bool,
    kill: bool,
    time_limit_ms: Option<u64>,
    ask_before_stop: Option<(ExitCause, u64)>,
    published: Option<u64>,
    permit: Option<Permit>,
    /// How long it has taken to end everything; none: it was not told to, or has.
    end: Option<KillProgress>,
    /// It has ended everything, and waits to be let go.
    is_done: bool,
    /// Ends that it was told are on disk.
    pub(super) saved: u32,
    /// Processes that it killed and that do not end, for people.
    pub(super) stuck: Option<String>,
    /// The step of preparing that takes its time, and since when, in UTC milliseconds.
    pub(super) preparing: Option<(String, u64)>,
}

impl Shim {
    fn new(directory: PathBuf) -> Shim {
        Shim {
            directory,
            wire: None,
            child: None,
            in_doubt: false,
            is_dead: false,
            start: None,
            cut: None,
            stop: false,
            kill: false,
            time_limit_ms: None,
            ask_before_stop: None,
            published: None,
            permit: None,
            end: None,
            is_done: false,
            saved: 0,
            stuck: None,
            preparing: None,
        }
    }

    /// Gives a process to an assignment. Its directory holds the details, and no record.
    pub(super) fn make(
        directory: PathBuf,
        id: AssignmentId,
        standby: &mut StandbyShims,
    ) -> io::Result<Shim> {
        let lock = open_lock(&directory)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::other("another shim is already running in the directory"));
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }
        let mut options = OpenOptions::new();
        options.append(true).create(true).mode(0o600);
        let log = options.open(directory.join(LOG))?;
        let Process { wire, child, .. } = loop {
            let process = standby.take(id)?;
            match assign_standby(process.wire.fd(), &directory, &lock, &log) {
                Ok(()) => break process,
                // It ended a moment ago; another one, then.
                Err(error) if process.stood_by => standby.lost(process, id, &error),
                Err(error) => return Err(error),
            }
        };
        Ok(Shim { wire: Some(wire), child: Some(child), ..Shim::new(directory) })
    }

    /// The shim of a directory that an earlier agent made.
    pub(super) fn found(directory: PathBuf) -> Shim {
        Shim { in_doubt: true, ..Shim::new(directory) }
    }

    /// A shim that never lived.
    pub(super) fn dead(directory: PathBuf) -> Shim {
        Shim { is_dead: true, ..Shim::new(directory) }
    }

    /// One that is yet to be made; it remembers what it is to be told.
    pub(super) fn waiting(directory: PathBuf) -> Shim {
        Shim::new(directory)
    }

    /// Takes over what the one before was to be told.
    pub(super) fn follow(&mut self, before: Option<Shim>) {
        let Some(before) = before else { return };
        // What was called back meanwhile was given back, and must not start.
        let len = before.start.map(|len| before.cut.map_or(len, |cut| len.min(cut)));
        (self.start, self.cut) = (len, before.cut);
        self.permit = before.permit;
        (self.stop, self.kill, self.saved) = (before.stop, before.kill, before.saved);
        self.repeat();
    }

    /// Where its files are.
    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// The connection.
    pub(super) fn wire(&self) -> Option<&Wire> {
        self.wire.as_ref()
    }

    /// Its process, if that is known.
    pub(super) fn pid(&self) -> Option<i32> {
        // Of the first connection both ends are ours. Who listens for the next ones is the shim.
        let listener = || getsockopt(&self.wire.as_ref()?.fd(), PeerCredentials).ok();
        match &self.child {
            Some(child) => i32::try_from(child.id()).ok(),
            None => listener().map(|listener| listener.pid()).filter(|pid| *pid > 0),
        }
    }

    /// What is to be done for it, if it was told to end everything and has not.
    pub(super) fn look_at_end(&mut self, now_ms: u64) -> Option<KillTarget> {
        self.end.as_mut().filter(|_| !self.is_dead)?.look(now_ms)
    }

    /// When to look at that next.
    pub(super) fn end_due_ms(&self) -> Option<u64> {
        self.end.as_ref().filter(|_| !self.is_dead).map(KillProgress::due_ms)
    }

    /// Whether its process is gone: nobody holds the lock.
    pub(super) fn lock_is_free(&self) -> bool {
        // It is not made here: on a full disk that fails, and a shim that never was would seem to
        // live.
        match OpenOptions::new().write(true).open(self.directory.join(LOCK)) {
            Ok(lock) => lock.try_lock().is_ok(),
            // Without its lock it never lived, and without its directory it has nothing to go on
            // with.
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    /// Connects again; the shim tells its state first.
    pub(super) fn connect(&mut self) -> io::Result<()> {
        let directory = File::open(&self.directory)?;
        let stream = UnixStream::connect(short_path(&directory, SOCKET))?;
        self.wire = Some(Wire::new(stream)?);
        self.in_doubt = false;
        self.repeat();
        Ok(())
    }

    /// What it says. The end of the connection puts it in doubt.
    pub(super) fn receive(&mut self) -> Vec<FromShim> {
        let Some(wire) = &mut self.wire else { return Vec::new() };
        let received: Result<Vec<FromShim>, WireError> = wire.flush().and_then(|()| wire.receive());
        let Ok(messages) = received else {
            self.lose();
            return Vec::new();
        };
        if messages.iter().any(is_done) {
            (self.is_done, self.end) = (true, None);
        }
        if let Some(end) = self.end.as_mut().filter(|_| !messages.is_empty()) {
            let tells = |message: &FromShim| matches!(message, FromShim::Stuck(_));
            end.hear(messages.iter().any(tells), boot_ms());
        }
        messages
    }

    fn lose(&mut self) {
        self.wire = None;
        self.in_doubt = true;
    }

    fn tell(&mut self, message: &ToShim) {
        if let Some(wire) = &mut self.wire
            && wire.send(message).is_err()
        {
            self.lose();
        }
    }

    pub(super) fn start(&mut self, len: u32) {
        self.start = Some(len);
        self.tell(&ToShim::Start(len));
    }

    pub(super) fn cut(&mut self, len: u32) {
        self.cut = Some(self.cut.map_or(len, |old| old.min(len)));
        self.tell(&ToShim::Cut(len));
    }

    pub(super) fn signal_stop(&mut self) {
        self.stop = true;
        self.tell(&ToShim::SignalStop);
    }

    pub(super) fn kill(&mut self) {
        self.kill = true;
        self.expect_end();
        self.tell(&ToShim::Kill);
    }

    /// It uses more of the disk than it may. Told again for as long as that is so.
    pub(super) fn tell_full(&mut self) {
        self.expect_end();
        self.tell(&ToShim::Full);
    }

    /// Of one that is done nothing more is heard.
    fn expect_end(&mut self) {
        if !self.is_done {
            self.end.get_or_insert_with(|| KillProgress::new(boot_ms()));
        }
    }

    pub(super) fn tell_saved(&mut self, ended: u32) {
        if ended > self.saved {
            self.saved = ended;
            self.tell(&ToShim::Saved(ended));
        }
    }

    pub(super) fn tell_time_limit(&mut self, limit_ms: Option<u64>) {
        if limit_ms != self.time_limit_ms {
            self.time_limit_ms = limit_ms;
            self.tell(&ToShim::TimeLimit(limit_ms));
        }
    }

    pub(super) fn ask_before_stop(&mut self, cause: ExitCause, signal_by_ms: u64) {
        if self.ask_before_stop.replace((cause, signal_by_ms)) != self.ask_before_stop {
            self.tell(&ToShim::AskBeforeStop(cause, signal_by_ms));
        }
    }

    pub(super) fn tell_published(&mut self, number: u64) {
        if self.published.replace(number) != Some(number) {
            self.tell(&ToShim::Published(number));
        }
    }

    pub(super) fn send_permit(&mut self, permit: &Permit) {
        if self.permit.as_ref() != Some(permit) {
            self.permit = Some(permit.clone());
            self.tell(&ToShim::Permit(permit.clone()));
        }
    }

    pub(super) fn tell_lease_moved(&mut self) {
        self.tell(&ToShim::LeaseMoved);
    }

    /// Lets it go. What is left of the process is still to be waited for.
    pub(super) fn leave(mut self) -> Option<Child> {
        self.tell(&ToShim::Leave);
        self.child
    }

    /// Tells again what may have been lost with a connection. All of it may be repeated.
    fn repeat(&mut self) {
        let orders = [
            self.start.map(ToShim::Start),
            self.cut.map(ToShim::Cut),
            self.ask_before_stop.map(|(cause, by_ms)| ToShim::AskBeforeStop(cause, by_ms)),
            self.published.map(ToShim::Published),
            self.permit.clone().map(ToShim::Permit),
            self.stop.then_some(ToShim::SignalStop),
            self.kill.then_some(ToShim::Kill),
            (self.saved > 0).then_some(ToShim::Saved(self.saved)),
            self.time_limit_ms.map(|limit_ms| ToShim::TimeLimit(Some(limit_ms))),
            Some(ToShim::LeaseMoved),
        ];
        for order in orders.into_iter().flatten() {
            self.tell(&order);
        }
    }

    /// Reaps the process if it has ended.
    pub(super) fn reap(&mut self) {
        if let Some(child) = &mut self.child
            && matches!(child.try_wait(), Ok(Some(_)))
        {
            self.child = None;
        }
    }
}

/// Whether a shim says that nothing is left of its assignment.
fn is_done(message: &FromShim) -> bool {
    match message {
        FromShim::Reaped => true,
        FromShim::State(state) => state.reaped,
        _ => false,
    }
}

fn open_lock(directory: &Path) -> io::Result<File> {
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(directory.join(LOCK))
}

/// Makes the directory of a shim: others may pass through, to the socket of the job.
pub(super) fn make_directory(path: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o711).create(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shim_that_is_done_is_not_waited_for() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let mut shim = Shim { wire: Some(Wire::new(ours).unwrap()), ..Shim::new("/none".into()) };
        shim.tell_full();
        assert!(shim.end_due_ms().is_some());
        Wire::new(theirs).unwrap().send(&FromShim::Reaped).unwrap();
        assert_eq!(shim.receive(), [FromShim::Reaped]);
        // What it leaves takes as much of the disk as before.
        shim.tell_full();
        assert_eq!(shim.end_due_ms(), None);
    }
}
