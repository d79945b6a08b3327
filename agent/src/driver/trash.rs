//! The trash: a process of its own empties it, and what cannot be removed is reported.
//!
//! **Invariant:** what a job left cannot stop an agent again and again. The process marks what it
//! works on. If it dies or hangs over that, or the agent or the machine was stopped meanwhile, and
//! that twice, it is set aside, people are told, and nobody touches it until they ask for it.

use crate::limits::{CONDITION_BYTES_MAX, SWEEP_AGAIN_MS, SWEEP_SILENT_MS};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::rename;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use yard_agent_base::tree::{AGAIN, ASIDE, NOW, is_free};
use yard_agent_sys::wall_ms;

/// How long a process that was killed may take to end; one that hangs is left to the kernel.
const END: Duration = Duration::from_secs(1);
/// Bytes of a line of the process; what is longer is none.
const LINE_BYTES_MAX: usize = 1_024;
/// Why something is set aside that an earlier agent worked on.
const STOPPED: &str = "the agent or the node stopped during its removal";
/// Words that the thread is woken with.
const MORE: u8 = b'm';
const ALL: u8 = b'a';

/// What is left of jobs and does not go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Litter {
    /// Since when, by the machine's clock, in milliseconds since 1970.
    pub since_wall_ms: u64,
    /// What, and why, for people.
    pub why: String,
}

/// The thread that looks after the process. It ends when this is dropped.
#[derive(Debug)]
pub(super) struct Sweeper {
    wake: Option<UnixStream>,
    thread: Option<JoinHandle<()>>,
    elsewhere: Elsewhere,
}

/// What does not go and could not be moved into the trash, by its path, and why.
type Elsewhere = Arc<Mutex<BTreeMap<String, String>>>;

impl Sweeper {
    /// Begins with what an earlier agent did not get to.
    pub(super) fn start(
        program: PathBuf,
        trash: PathBuf,
        told: watch::Sender<Option<Litter>>,
    ) -> io::Result<Sweeper> {
        let (wake, woken) = UnixStream::pair()?;
        wake.set_nonblocking(true)?;
        let elsewhere = Elsewhere::default();
        let watcher = Watcher {
            elsewhere: elsewhere.clone(),
            program,
            trash,
            told,
            woken,
            aside: BTreeMap::new(),
            refused: BTreeMap::new(),
            wanted: true,
            again: None,
            running: None,
        };
        let named = std::thread::Builder::new().name("yard-sweep".into());
        let thread = named.spawn(move || watcher.run())?;
        Ok(Sweeper { wake: Some(wake), thread: Some(thread), elsewhere })
    }

    /// There is something more in the trash.
    pub(super) fn more(&self) {
        self.say(MORE);
    }

    /// People have looked at it: what was set aside is tried again too.
    pub(super) fn all(&self) {
        self.say(ALL);
    }

    /// All that does not go and is not in the trash, and why.
    pub(super) fn stays(&self, all: &BTreeMap<PathBuf, String>) {
        let named = |(at, why): (&PathBuf, &String)| (at.display().to_string(), why.clone());
        let all: BTreeMap<String, String> = all.iter().map(named).collect();
        let mut elsewhere = self.elsewhere.lock().unwrap_or_else(PoisonError::into_inner);
        if *elsewhere != all {
            *elsewhere = all;
            drop(elsewhere);
            self.say(MORE);
        }
    }

    fn say(&self, word: u8) {
        // Where there is no room, it is woken anyway.
        let _ = self.wake.as_ref().map(|mut wake| wake.write(&[word]));
    }
}

impl Drop for Sweeper {
    fn drop(&mut self) {
        drop(self.wake.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// The process at work.
#[derive(Debug)]
struct Running {
    child: Child,
    out: ChildStdout,
    /// The line that it is writing.
    line: Vec<u8>,
    heard: Instant,
    /// What it says does not go, and why.
    refused: BTreeMap<String, String>,
}

#[derive(Debug)]
struct Watcher {
    elsewhere: Elsewhere,
    program: PathBuf,
    trash: PathBuf,
    told: watch::Sender<Option<Litter>>,
    woken: UnixStream,
    /// What was set aside, and why.
    aside: BTreeMap<String, String>,
    /// What else did not go.
    refused: BTreeMap<String, String>,
    /// Whether there may be something to remove.
    wanted: bool,
    /// When what did not go is tried again.
    again: Option<Instant>,
    running: Option<Running>,
}

impl Watcher {
    fn run(mut self) {
        for name in self.marked(ASIDE) {
            self.aside.insert(name, STOPPED.into());
        }
        self.mark_stopped();
        self.set_aside(STOPPED);
        loop {
            if self.running.is_none() && (self.wanted || self.again.is_some_and(is_past)) {
                self.begin();
            }
            self.publish();
            if !self.wait() {
                return self.end();
            }
        }
    }

    /// Starts the process, if there is anything for it.
    fn begin(&mut self) {
        (self.wanted, self.again) = (false, None);
        let names: BTreeSet<String> = self.names().collect();
        // People remove by hand what was set aside.
        self.aside.retain(|name, _| names.contains(name));
        if !self.aside.is_empty() {
            self.look_later();
        }
        if !names.iter().any(|name| is_free(name)) {
            self.refused.clear();
            return;
        }
        let mut command = Command::new(&self.program);
        command.arg("sweep").arg(&self.trash).env_clear().current_dir("/");
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        // What a terminal says to the agent is not for it.
        command.process_group(0);
        let begun = command.spawn().and_then(|mut child| {
            let out = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
            Ok((child, out))
        });
        match begun {
            Ok((child, out)) => {
                let (line, heard, refused) = (Vec::new(), Instant::now(), BTreeMap::new());
                self.running = Some(Running { child, out, line, heard, refused });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot remove leftover job files");
                self.look_later();
            }
        }
    }

    fn look_later(&mut self) {
        self.again = Some(Instant::now() + Duration::from_millis(SWEEP_AGAIN_MS));
    }

    /// Waits until something happens. False: the agent ends.
    fn wait(&mut self) -> bool {
        let silent = Duration::from_millis(SWEEP_SILENT_MS);
        let due = self.running.as_ref().map(|running| running.heard + silent).or(self.again);
        let timeout = due.map_or(PollTimeout::NONE, |due| {
            // Not a moment too early.
            let left = due.saturating_duration_since(Instant::now()).as_millis() + 1;
            PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX)
        });
        let mut fds = vec![PollFd::new(self.woken.as_fd(), PollFlags::POLLIN)];
        fds.extend(self.running.iter().map(|one| PollFd::new(one.out.as_fd(), PollFlags::POLLIN)));
        if poll(&mut fds, timeout).is_err() {
            // A signal; whatever there is shows the next time.
            return true;
        }
        let ready: Vec<bool> = fds.iter().map(|fd| fd.any() == Some(true)).collect();
        drop(fds);
        if ready.get(1) == Some(&true) {
            self.hear();
        } else if self.running.as_ref().is_some_and(|running| is_past(running.heard + silent)) {
            self.give_up();
        }
        !ready[0] || self.woken()
    }

    /// Somebody speaks to the thread. False: the agent ends.
    fn woken(&mut self) -> bool {
        let mut words = [0; 64];
        match self.woken.read(&mut words) {
            Ok(0) => return false,
            Ok(count) => {
                self.wanted = true;
                if words[..count].contains(&ALL) {
                    self.take_back();
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => return false,
        }
        true
    }

    /// Takes in what the process writes, and its end.
    fn hear(&mut self) {
        let Some(running) = &mut self.running else { return };
        let mut bytes = [0; 4_096];
        match running.out.read(&mut bytes) {
            Ok(0) => {}
            Ok(count) => return running.take(&bytes[..count]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return,
            Err(_) => {}
        }
        let Some(mut running) = self.running.take() else { return };
        self.refused = running.refused;
        match running.child.wait() {
            Ok(status) if status.success() => {}
            Ok(status) if is_asked_for(status) => {
                self.unmark();
                self.look_later();
            }
            Ok(status) => self.lose(&format!("the cleanup process exited: {status}")),
            Err(error) => self.lose(&format!("cannot wait for the cleanup process: {error}")),
        }
        if !self.refused.is_empty() {
            self.look_later();
        }
    }

    /// The process hangs. It is killed; whether that ends it is up to the kernel.
    fn give_up(&mut self) {
        let Some(mut running) = self.running.take() else { return };
        let _ = running.child.kill();
        self.refused = running.refused;
        let seconds = SWEEP_SILENT_MS / 1_000;
        self.lose(&format!("its removal has hung for {seconds} s"));
        // Whoever waits for one that hangs, hangs.
        let waits = std::thread::Builder::new().name("yard-sweep-end".into());
        let _ = waits.spawn(move || running.child.wait());
    }

    /// What the process worked on is set aside, and the next one goes on with the rest.
    fn lose(&mut self, why: &str) {
        match self.set_aside(why) {
            // It did not get to anything, and neither would the next one.
            0 => {
                tracing::warn!(why, "cannot remove leftover job files");
                self.look_later();
            }
            _ => self.wanted = true,
        }
    }

    /// What an earlier agent worked on when it or the machine was stopped is tried once more.
    fn mark_stopped(&self) {
        for name in self.marked(NOW) {
            let before = name.strip_suffix(NOW).unwrap_or(&name);
            if !before.ends_with(AGAIN) {
                let _ = rename(self.trash.join(&name), self.trash.join(format!("{before}{AGAIN}")));
            }
        }
    }

    /// Returns how much there was.
    fn set_aside(&mut self, why: &str) -> usize {
        let mut count = 0;
        for name in &self.marked(NOW) {
            let aside = format!("{}{ASIDE}", stem(name));
            if let Err(error) = rename(self.trash.join(name), self.trash.join(&aside)) {
                tracing::warn!(
                    %error,
                    name,
                    "cannot set aside leftover job files that block the cleanup"
                );
                continue;
            }
            tracing::warn!(
                name = aside,
                why,
                "set aside leftover job files that cannot be removed"
            );
            self.aside.insert(aside, why.into());
            count += 1;
        }
        count
    }

    /// What the process worked on is as it was before.
    fn unmark(&self) {
        for name in self.marked(NOW) {
            let _ = rename(self.trash.join(&name), self.trash.join(stem(&name)));
        }
    }

    /// What was set aside is as it was before.
    fn take_back(&mut self) {
        self.aside.clear();
        for name in self.marked(ASIDE) {
            let _ = rename(self.trash.join(&name), self.trash.join(stem(&name)));
        }
    }

    /// What is in the trash. Only the agent makes these names: they are text.
    fn names(&self) -> impl Iterator<Item = String> + use<> {
        let names = std::fs::read_dir(&self.trash).into_iter().flatten().flatten();
        names.filter_map(|entry| entry.file_name().into_string().ok())
    }

    /// What has this mark.
    fn marked(&self, mark: &str) -> Vec<String> {
        self.names().filter(|name| name.ends_with(mark)).collect()
    }

    /// Tells what does not go, if that is news.
    fn publish(&self) {
        let elsewhere = self.elsewhere.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let all = elsewhere.iter().chain(&self.aside).chain(&self.refused);
        let why = all.clone().next().map(|(name, why)| {
            let more = match all.count() {
                1 => String::new(),
                count => format!("; and {} more in that directory", count - 1),
            };
            // A whole path stays as it is.
            let at = self.trash.join(name);
            let text = format!("cannot remove leftover job files in {}: {why}{more}", at.display());
            text[..text.floor_char_boundary(CONDITION_BYTES_MAX)].to_string()
        });
        self.told.send_if_modified(|told| {
            if told.as_ref().map(|told| &told.why) == why.as_ref() {
                return false;
            }
            let since_wall_ms = told.as_ref().map_or_else(wall_ms, |told| told.since_wall_ms);
            *told = why.map(|why| Litter { since_wall_ms, why });
            true
        });
    }

    /// The agent ends, and the process with it. The next agent begins anew with what it worked on,
    /// unless it hangs over that.
    fn end(mut self) {
        let Some(mut running) = self.running.take() else { return };
        let _ = running.child.kill();
        let end = Instant::now() + END;
        while matches!(running.child.try_wait(), Ok(None)) {
            if Instant::now() > end {
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        self.unmark();
    }
}

impl Running {
    fn take(&mut self, bytes: &[u8]) {
        self.heard = Instant::now();
        for byte in bytes {
            if *byte != b'\n' {
                self.line.push(*byte);
                self.line.truncate(LINE_BYTES_MAX);
                continue;
            }
            let line = String::from_utf8_lossy(&std::mem::take(&mut self.line)).into_owned();
            if let Some((name, why)) = line.split_once(' ') {
                self.refused.insert(name.into(), why.into());
            }
        }
    }
}

/// A name without its marks.
fn stem(name: &str) -> &str {
    let name = name.strip_suffix(NOW).or_else(|| name.strip_suffix(ASIDE)).unwrap_or(name);
    name.strip_suffix(AGAIN).unwrap_or(name)
}

/// Whether somebody has ended the process, and not what it worked on.
fn is_asked_for(status: ExitStatus) -> bool {
    use nix::libc::{SIGHUP, SIGINT, SIGTERM};
    status.signal().is_some_and(|signal| [SIGHUP, SIGINT, SIGTERM].contains(&signal))
}

fn is_past(at: Instant) -> bool {
    at <= Instant::now()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    /// Removes what is there, one after the other. Something `bad` kills it, as long as nobody has
    /// mended that; something `slow` takes for ever. Over something `asked` somebody ends it, as a
    /// terminal does: it is in a group of its own.
    const SCRIPT: &str = "#!/bin/sh
read -r _ _ _ _ group _ </proc/$$/stat
[ $group = $$ ] || exit 1
cd \"$2\" || exit 1
for one in *; do
  case $one in *.now|*.aside|'*') continue;; esac
  /bin/mv $one $one.now
  [ -e $one.now/bad ] && [ ! -e ../mended ] && kill -9 $$
  [ -e $one.now/asked ] && : >../ended && kill -TERM $$
  [ -e $one.now/slow ] && exec /bin/sleep 1000
  [ -e $one.now/kept ] && /bin/mv $one.now $one && echo $one it is kept && continue
  /bin/rm -r $one.now
done
";

    struct Place(tempfile::TempDir);

    impl Place {
        fn new() -> Place {
            let place = Place(tempfile::tempdir().unwrap());
            fs::create_dir(place.trash()).unwrap();
            fs::write(place.program(), SCRIPT).unwrap();
            fs::set_permissions(place.program(), fs::Permissions::from_mode(0o755)).unwrap();
            place
        }

        fn trash(&self) -> PathBuf {
            self.0.path().join("trash")
        }

        fn program(&self) -> PathBuf {
            self.0.path().join("program")
        }

        /// Something in the trash, with a file in it; all at once, as the agent does it.
        fn left(&self, name: &str, file: &str) {
            let new = self.0.path().join("new");
            fs::create_dir(&new).unwrap();
            fs::write(new.join(file), "").unwrap();
            rename(new, self.trash().join(name)).unwrap();
        }

        fn names(&self) -> Vec<String> {
            let names = fs::read_dir(self.trash()).unwrap().flatten();
            let mut names: Vec<_> =
                names.map(|entry| entry.file_name().into_string().unwrap()).collect();
            names.sort();
            names
        }

        /// An agent starts.
        fn start(&self) -> (Sweeper, watch::Receiver<Option<Litter>>) {
            let (told, litter) = watch::channel(None);
            (Sweeper::start(self.program(), self.trash(), told).unwrap(), litter)
        }

        fn until(&self, names: &[&str]) {
            let end = Instant::now() + Duration::from_secs(30);
            while self.names() != names {
                assert!(Instant::now() < end, "{:?}, and not {names:?}", self.names());
                std::thread::sleep(Duration::from_millis(2));
            }
        }
    }

    fn why(litter: &mut watch::Receiver<Option<Litter>>, is_it: impl Fn(&str) -> bool) {
        let end = Instant::now() + Duration::from_secs(30);
        let text = |litter: &Option<Litter>| litter.as_ref().map(|one| one.why.clone());
        while !is_it(&text(&litter.borrow()).unwrap_or_default()) {
            assert!(Instant::now() < end, "{:?}", litter.borrow());
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    #[test]
    fn what_kills_whoever_removes_it_is_set_aside_until_people_ask() {
        let place = Place::new();
        place.left("1", "bad");
        place.left("2", "x");
        let (sweeper, mut litter) = place.start();
        place.until(&["1.aside"]);
        why(&mut litter, |why| why.contains("trash/1.aside") && why.contains("signal: 9"));
        drop(sweeper);
        let (sweeper, mut litter) = place.start();
        place.left("3", "x");
        sweeper.more();
        place.until(&["1.aside"]);
        why(&mut litter, |why| why.contains("trash/1.aside") && why.contains(STOPPED));
        fs::write(place.0.path().join("mended"), "").unwrap();
        sweeper.all();
        place.until(&[]);
        why(&mut litter, str::is_empty);
    }

    /// Most often a machine loses power, and the tree is as good as any.
    #[test]
    fn what_was_being_removed_at_two_stops_is_set_aside() {
        let place = Place::new();
        place.left("1.now", "slow");
        let (sweeper, litter) = place.start();
        place.until(&["1.again.now"]);
        assert_eq!(*litter.borrow(), None);
        drop(sweeper);
        place.until(&["1"]);
        place.left("2.now", "x");
        place.left("3.again.now", "x");
        fs::remove_dir_all(place.trash().join("1")).unwrap();
        let (_sweeper, mut litter) = place.start();
        place.until(&["3.aside"]);
        why(&mut litter, |why| why.contains(STOPPED));
    }

    #[test]
    fn a_process_that_is_asked_to_end_blames_nothing() {
        let place = Place::new();
        place.left("1", "asked");
        let (_sweeper, litter) = place.start();
        let end = Instant::now() + Duration::from_secs(30);
        while !place.0.path().join("ended").exists() {
            assert!(Instant::now() < end, "it has not begun");
            std::thread::sleep(Duration::from_millis(2));
        }
        place.until(&["1"]);
        assert_eq!(*litter.borrow(), None);
    }

    #[test]
    fn what_people_removed_by_hand_is_told_no_more() {
        let place = Place::new();
        place.left("1.aside", "x");
        let (sweeper, mut litter) = place.start();
        why(&mut litter, |why| why.contains("trash/1.aside"));
        fs::remove_dir_all(place.trash().join("1.aside")).unwrap();
        sweeper.more();
        why(&mut litter, str::is_empty);
    }

    #[test]
    fn an_agent_that_ends_leaves_the_rest_to_the_next_one() {
        let place = Place::new();
        place.left("1", "slow");
        let (sweeper, _litter) = place.start();
        place.until(&["1.now"]);
        drop(sweeper);
        assert_eq!(place.names(), ["1"]);
    }

    #[test]
    fn what_does_not_go_is_told_and_holds_up_nothing() {
        let place = Place::new();
        place.left("1", "kept");
        place.left("2", "x");
        let (_sweeper, mut litter) = place.start();
        place.until(&["1"]);
        why(&mut litter, |why| why.ends_with("trash/1: it is kept"));
    }
}
