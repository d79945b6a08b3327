//! A node whose disk is full, of bytes or of inodes: what runs there goes on to its own end, and
//! what is new runs elsewhere.

use crate::world::gate::Gate;
use crate::world::guard::Guard;
use crate::world::yard::Running;
use crate::world::{Cluster, await_true, need_root, private_folder};
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;

/// The node that has the small disk; the other one is `n1`.
const NODE: &str = "small";
/// Jobs that run there all the time.
const RUNNING: usize = 10;

/// What there is none of.
#[derive(Clone, Copy, Debug)]
enum Lack {
    Bytes,
    Inodes,
}

/// When the disk is filled, and what happens then.
#[derive(Clone, Copy, Debug)]
enum Moment {
    /// As a job comes, before it has a process.
    Prepares,
    /// Beside one that then ends by itself.
    Ends,
    /// One is cancelled then.
    Cancelled,
    /// The time limit of one is over then.
    TimedOut,
    /// The agent is killed then, and starts again.
    AgentKilled,
    /// While there is no agent.
    AgentAway,
    /// The agent leaves then in order, and comes back.
    AgentLeaves,
    /// The coordinator is killed then, and starts again.
    CoordinatorKilled,
    /// Twice in a row, with room for a moment.
    Twice,
    /// Just as there is room again, something new comes.
    Again,
}

const MOMENTS: [Moment; 10] = [
    Moment::Prepares,
    Moment::Ends,
    Moment::Cancelled,
    Moment::TimedOut,
    Moment::AgentKilled,
    Moment::AgentAway,
    Moment::AgentLeaves,
    Moment::CoordinatorKilled,
    Moment::Twice,
    Moment::Again,
];

/// A cluster of two nodes, one of which has a small disk of its own.
struct Small {
    cluster: Cluster,
    agent: Option<Running>,
    _guard: Guard,
}

fn run(words: &[&str]) -> bool {
    let ran = Command::new(words[0]).args(&words[1..]).output();
    ran.is_ok_and(|ran| ran.status.success())
}

impl Small {
    fn start() -> Small {
        let cluster = Cluster::start(1);
        let disks = cluster.home.path("disks");
        private_folder(&disks.join(NODE));
        let guard = Guard::of_mounts(disks.as_os_str());
        let small = Small { cluster, agent: None, _guard: guard };
        small.mount();
        let address = small.cluster.port.address();
        let text = format!(
            "directory = {:?}\naddress = \"127.0.0.1\"\ncgroup = \"none\"\ngpus = false\n\
             jobs_as_agent = true\nlisten = \"none\"\n",
            small.disk().join("agent")
        );
        fs::write(small.settings(), text).expect("a file can be written");
        let token = small.cluster.yard(&["node", "invite"]).ok().out;
        let settings = small.settings().display().to_string();
        let join = ["agent", "join", &address, "-", "--name", NODE, "--config", &settings];
        small.cluster.yard(&join).input(&token).ok();
        small
    }

    /// An ext4 of which nothing is reserved for root.
    fn mount(&self) {
        let image = self.cluster.home.path("image");
        let disk = self.disk();
        let image = image.display().to_string();
        let disk = disk.display().to_string();
        File::create(&image).and_then(|file| file.set_len(64 << 20)).expect("an image");
        let made = run(&["mkfs.ext4", "-q", "-m", "0", "-N", "2000", &image]);
        assert!(made, "this test needs mkfs.ext4: apt-get install e2fsprogs");
        let mounted = run(&["mount", "-o", "loop", &image, &disk]);
        assert!(mounted, "this test needs a loop device: modprobe loop");
    }

    fn disk(&self) -> PathBuf {
        self.cluster.home.path("disks").join(NODE)
    }

    fn settings(&self) -> PathBuf {
        self.cluster.home.path("small.toml")
    }

    fn start_agent(&mut self) {
        let settings = self.settings().display().to_string();
        let words = ["agent", "run", "--config", &settings];
        self.agent = Some(self.cluster.yard(&words).spawn());
        await_true("the node is up", || {
            let node = self.cluster.json(&["node", "show", NODE]);
            node["state"] == "Up" && node["silent_ms"].as_u64().is_some_and(|ms| ms < 2_000)
        });
    }

    /// Stops the agent as a service manager does, or kills it.
    fn stop_agent(&mut self, in_order: bool) {
        let Some(agent) = self.agent.take() else { return };
        if in_order {
            assert!(run(&["kill", &agent.id().to_string()]));
            let ended = agent.end();
            assert_eq!(ended.code, 0, "{ended}");
        }
    }

    /// Takes all that is left of the disk.
    fn fill(&self, lack: Lack) {
        let filler = self.disk().join("filler");
        fs::create_dir(&filler).expect("there is room for a folder");
        if let Lack::Inodes = lack {
            let mut names = (0..).map(|nth: u32| filler.join(nth.to_string()));
            while names.next().is_some_and(|name| File::create(name).is_ok()) {}
            return;
        }
        let mut file = File::create(filler.join("zeros")).expect("there is room for a file");
        for len in [1 << 20, 4_096, 512] {
            while file.write_all(&vec![0; len]).is_ok() {}
        }
    }

    fn free(&self) {
        fs::remove_dir_all(self.disk().join("filler")).expect("it can be removed");
    }

    /// Submits a job that only the small node may run.
    fn submit_there(&self, flags: &[&str], gate: &Gate) -> u64 {
        let only = format!("place.only_nodes=[{NODE}]");
        gate.submit(&self.cluster, &[&["--set", &only], flags].concat())
    }

    /// Submits a job as only the small node is in use; it may then run where it likes.
    fn submit_new(&self) -> u64 {
        self.cluster.yard(&["node", "drain", "n1"]).ok();
        let new = self.cluster.submit(&["--set", "retry.backoff=1s..1s", "--", "true"]);
        // Placed there, unless the node has said that it takes nothing.
        await_true("it is placed, or waits", || {
            end_of(&self.cluster, new).1 > 0 || self.is_short()
        });
        self.cluster.yard(&["node", "undrain", "n1"]).ok();
        new
    }

    fn is_short(&self) -> bool {
        let node = self.cluster.json(&["node", "show", NODE]);
        node.to_string().contains("DiskPressure")
    }
}

impl Drop for Small {
    fn drop(&mut self) {
        drop(self.agent.take());
        run(&["umount", "-l", &self.disk().display().to_string()]);
    }
}

/// The last cause of a job's end, and how many attempts it had.
fn end_of(cluster: &Cluster, job: u64) -> (String, usize) {
    let attempts = cluster.json(&["show", &job.to_string(), "--attempts"]);
    let items = attempts["items"].as_array().cloned().unwrap_or_default();
    let kind = items.first().map(|last| last["cause"]["kind"].as_str().unwrap_or("").to_string());
    (kind.unwrap_or_default(), items.len())
}

impl Small {
    /// One moment. All that happens in it must come out as if there were room.
    fn live(&mut self, nth: usize, moment: Moment, lack: Lack) {
        let what = format!("{nth}: {moment:?}, no {lack:?}");
        let gate = Gate::new(&self.cluster, &format!("moment-{nth}"));
        let flags: &[&str] =
            if let Moment::TimedOut = moment { &["--time-limit", "4s"] } else { &[] };
        let beside = self.submit_there(flags, &gate);
        gate.starts(0, 1);
        let mut new = Vec::new();
        match moment {
            Moment::AgentAway => self.stop_agent(false),
            Moment::Prepares => new.push(self.submit_new()),
            _ => {}
        }
        self.fill(lack);
        match moment {
            Moment::AgentKilled | Moment::AgentLeaves => {
                self.stop_agent(matches!(moment, Moment::AgentLeaves));
                self.start_agent();
            }
            Moment::AgentAway => self.start_agent(),
            Moment::CoordinatorKilled => {
                self.cluster.kill(crate::world::COORDINATOR);
                self.cluster.start_again();
            }
            Moment::Twice => {
                self.free();
                self.fill(lack);
            }
            Moment::Prepares
            | Moment::Ends
            | Moment::Cancelled
            | Moment::TimedOut
            | Moment::Again => {}
        }
        new.push(self.submit_new());
        let expected = match moment {
            Moment::Cancelled => {
                self.cluster.yard(&["cancel", &beside.to_string()]).ok();
                "Cancelled"
            }
            Moment::TimedOut => "TimedOut",
            _ => {
                gate.open(0);
                "Exited"
            }
        };
        self.cluster.wait(beside);
        assert_eq!(end_of(&self.cluster, beside), (expected.to_string(), 1), "{what}");
        await_true(&format!("the node says so ({what})"), || self.is_short());
        for job in &new {
            assert_eq!(self.cluster.wait(*job), 0, "{what}");
        }
        self.free();
        if let Moment::Again = moment {
            assert_eq!(self.cluster.wait(self.submit_new()), 0, "{what}");
        }
        await_true(&format!("there is room again ({what})"), || !self.is_short());
        // What failed there may have taken it out of use.
        self.cluster.yard(&["node", "undrain", NODE]).run();
    }
}

/// `YARD_ALL_MOMENTS=1`: all of them, by bytes and by inodes.
#[test]
fn whenever_a_disk_is_full_nothing_is_lost_as_root() {
    need_root();
    let mut small = Small::start();
    small.start_agent();
    let long = Gate::new(&small.cluster, "long");
    let jobs: Vec<u64> = (0..RUNNING).map(|_| small.submit_there(&[], &long)).collect();
    let pids = long.starts(0, RUNNING);
    let lacks = [Lack::Bytes, Lack::Inodes];
    let all = MOMENTS.iter().flat_map(|moment| lacks.map(|lack| (*moment, lack)));
    let step = if std::env::var_os("YARD_ALL_MOMENTS").is_some() { 1 } else { 7 };
    for (nth, (moment, lack)) in all.enumerate().step_by(step) {
        small.live(nth, moment, lack);
        for job in &jobs {
            assert_eq!(small.cluster.job(*job)["state"], "Running", "{nth}: {moment:?} {lack:?}");
        }
    }
    assert_eq!(long.starts(0, RUNNING), pids, "none was started again");
    long.open(7);
    for job in jobs {
        small.cluster.wait(job);
        assert_eq!(end_of(&small.cluster, job), ("Exited".into(), 1));
    }
    await_true("nothing is left there", || {
        fs::read_dir(small.disk().join("agent/shims")).is_ok_and(|mut left| left.next().is_none())
    });
    small.stop_agent(true);
}
