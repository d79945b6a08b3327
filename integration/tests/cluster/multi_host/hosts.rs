//! Machines that run jobs: agents in namespaces of their own, on one network.
//!
//! What MPI and others take for "the same machine" is different on each: the host name, the
//! address, shared memory, process ids and the boot id. Machines can be switched off and on, and
//! frozen; [`Network`] cuts their links.

use crate::world::network::Network;
use crate::world::process::{Process, started_with};
use crate::world::yard::{Running, Yard};
use crate::world::{Home, await_some, await_true, private_folder};
use serde_json::Value;
use std::fs;
use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::Command;
use tokio::runtime::Builder;
use tonic::body::Body;
use tonic::codegen::{Body as _, Service, http};
use yard_runtime::identity::{Identity, PrincipalKind};
use yard_runtime::tls::{ClientTls, Expect, channel};

/// The machine of the first coordinator.
pub(crate) const COORDINATOR: u8 = 1;
/// The machine of the user: that of the test itself.
pub(crate) const USER: u8 = 2;
/// That of the first host.
const FIRST: u8 = 3;
/// Applies unless the settings begin with a `cgroup`, in which `NODE` stands for the host's name.
const NO_CGROUP: &str = "cgroup = \"none\"";
/// Where coordinators listen.
const PORT: u16 = 7100;

/// The first process of a host: it names the machine, which knows its own name and no other, gives
/// it shared memory and a boot id of its own, and starts the agent again whenever that ends.
const INIT: &str = r#"
hostname "$0" && mount -t tmpfs tmpfs /dev/shm || exit 1
cat /proc/sys/kernel/random/uuid >/dev/shm/boot &&
  mount --bind /dev/shm/boot /proc/sys/kernel/random/boot_id || exit 1
printf '127.0.0.1 localhost\n%s %s\n' "$1" "$0" >/dev/shm/names &&
  mount --bind /dev/shm/names /etc/hosts && shift || exit 1
while :; do "$@"; sleep 0.1; done
"#;
/// Runs a program that adds its log to the file `$0`.
const LOGGED: &str = r#"exec "$@" 2>>"$0""#;
/// Lines of each log that a test shows when it fails.
const LINES_SHOWN: usize = 25;

/// A cluster of hosts `n1`, `n2` and so on, and of coordinators that are counted from 1, too.
pub(crate) struct Hosts {
    running: Vec<Option<Running>>,
    coordinators: Vec<Option<Running>>,
    pub(crate) home: Home,
    pub(crate) network: Network,
}

impl Hosts {
    /// Starts so many, and waits until they are up. They have a lease of one minute, so that a busy
    /// machine loses none of them.
    pub(crate) fn start(count: u8) -> Hosts {
        Hosts::start_with(count, "")
    }

    /// Starts them with further lines in the settings of each agent.
    pub(crate) fn start_with(count: u8, settings: &str) -> Hosts {
        let hosts = Hosts::launch(1, "longest_lease_ms = 60000\n", count, settings);
        hosts.yard(&["pool", "set", "default", "--lease", "1m"]).ok();
        hosts
    }

    /// Starts them with the default lease of 3 seconds, for tests in which hosts are lost.
    pub(crate) fn start_with_short_lease(count: u8) -> Hosts {
        Hosts::start_under(1, count, "")
    }

    /// The same under so many coordinators, each on a machine of its own.
    pub(crate) fn start_under(members: u8, count: u8, settings: &str) -> Hosts {
        Hosts::launch(members, "", count, settings)
    }

    fn launch(members: u8, member_settings: &str, count: u8, settings: &str) -> Hosts {
        let network = Network::new(USER + count + members - 1);
        let home = Home::new();
        network.enter(USER);
        private_folder(&home.path("config"));
        let none = |count| (0..count).map(|_| None).collect();
        let mut hosts = Hosts { running: none(count), coordinators: none(members), home, network };
        for member in hosts.members() {
            hosts.admit(member, member_settings);
        }
        hosts.await_coordinators();
        for number in hosts.numbers() {
            hosts.join(number, settings);
        }
        for number in hosts.numbers() {
            // A node is up from its join, which tells the boot of the test's machine and no
            // capabilities. What is placed before its agent tells another boot is lost.
            await_true(&format!("the agent of n{number} is heard"), || {
                let node = hosts.node(number);
                node["state"] == "Up" && node["capabilities"].get(0).is_some()
            });
        }
        hosts
    }

    /// The numbers of the hosts.
    pub(crate) fn numbers(&self) -> RangeInclusive<u8> {
        1..=self.running.len() as u8
    }

    /// The numbers of the coordinators.
    pub(crate) fn members(&self) -> RangeInclusive<u8> {
        1..=self.coordinators.len() as u8
    }

    /// The number of a coordinator's machine in the network: further ones come after the hosts.
    pub(crate) fn member_machine(&self, member: u8) -> u8 {
        if member == 1 { COORDINATOR } else { USER + self.numbers().end() + member - 1 }
    }

    fn address(&self, member: u8) -> String {
        format!("{}:{PORT}", Network::address(self.member_machine(member)))
    }

    /// Makes a machine a coordinator, and starts it.
    fn admit(&mut self, member: u8, settings: &str) {
        let folder = self.home.path(&format!("m{member}"));
        let own = self.address(member);
        let text = format!("folder = {folder:?}\nlisten = {own:?}\n{settings}");
        fs::write(folder.with_extension("toml"), text).expect("a file can be written");
        if member == 1 {
            self.coordinator_does(1, &["init", &own, "--name", "hosts"]).ok();
        } else {
            let token = self.yard(&["cluster", "token"]).ok().out;
            let join = ["join", &self.address(1), "-", "--address", &own];
            self.coordinator_does(member, &join).input(&token).ok();
        }
        self.start_coordinator(member);
        await_true("a coordinator leads", || self.yard(&["cluster", "status"]).run().code == 0);
    }

    /// A verb of a coordinator on its machine.
    fn coordinator_does(&self, member: u8, words: &[&str]) -> Yard {
        let file = self.home.path(&format!("m{member}.toml")).display().to_string();
        let words = [&["coordinator"], words, &["--config", &file]].concat();
        let within = self.network.within(self.member_machine(member));
        self.home.yard(&words).within(&within.each_ref().map(String::as_str))
    }

    /// Starts a daemon with its log in a file, which outlasts it.
    fn spawn(&self, daemon: Yard, name: &str) -> Option<Running> {
        let log = self.home.path(&format!("{name}.log")).display().to_string();
        Some(daemon.within(&["sh", "-c", LOGGED, &log]).spawn())
    }

    /// Starts a coordinator, also after [`Hosts::kill_coordinator`].
    pub(crate) fn start_coordinator(&mut self, member: u8) {
        let running = self.spawn(self.coordinator_does(member, &["run"]), &format!("m{member}"));
        self.coordinators[usize::from(member) - 1] = running;
    }

    /// Kills a coordinator. Its machine stays, and tells those who were connected.
    pub(crate) fn kill_coordinator(&mut self, member: u8) {
        self.coordinators[usize::from(member) - 1] = None;
    }

    /// Switches the machine of a coordinator off.
    pub(crate) fn switch_coordinator_off(&mut self, member: u8) {
        self.network.unplug(self.member_machine(member));
        self.kill_coordinator(member);
    }

    /// Switches it on again.
    pub(crate) fn switch_coordinator_on(&mut self, member: u8) {
        self.network.replace(self.member_machine(member));
        self.start_coordinator(member);
    }

    /// Waits until all coordinators vote and have everything; the one that leads.
    pub(crate) fn await_coordinators(&self) -> u8 {
        await_some("all coordinators are up to date", || {
            let ran = self.yard(&["cluster", "status", "-o", "json"]).run();
            let status = (ran.code == 0).then(|| ran.json())?;
            let is_fine = |member: &&Value| {
                let votes = member["role"] == "Leader" || member["role"] == "Follower";
                votes && member["reachable"] == true && member["lag_entries"] == 0
            };
            let fine = status["members"].as_array()?.iter().filter(is_fine).count();
            let leader = u8::try_from(status["leader"].as_u64()?).ok()?;
            (fine == self.coordinators.len()).then_some(leader)
        })
    }

    fn settings(&self, number: u8) -> PathBuf {
        self.home.path(&format!("n{number}.toml"))
    }

    /// Makes a machine a node, and starts it.
    fn join(&mut self, number: u8, settings: &str) {
        let name = format!("n{number}");
        let at = self.machine(number);
        let settings = if settings.starts_with("cgroup") {
            settings.replacen("NODE", &name, 1)
        } else {
            format!("{NO_CGROUP}\n{settings}")
        };
        let text = format!(
            "directory = {:?}\naddress = {:?}\njobs_as_agent = true\n{settings}",
            self.home.path(&format!("{name}/agent")),
            Network::address(at)
        );
        private_folder(&self.home.path(&name));
        fs::write(self.settings(number), text).expect("a file can be written");
        let file = self.settings(number).display().to_string();
        let within = self.network.within(at);
        let within = within.each_ref().map(String::as_str);
        let token = self.yard(&["node", "invite"]).ok().out;
        let join = ["agent", "join", &self.address(1), "-", "--name", &name, "--config", &file];
        self.yard(&join).within(&within).input(&token).ok();
        self.boot(number);
    }

    fn boot(&mut self, number: u8) {
        let name = format!("n{number}");
        let at = self.machine(number);
        let file = self.settings(number).display().to_string();
        let within = self.network.within(at);
        let within = within.each_ref().map(String::as_str);
        let apart = ["--uts", "--ipc", "--mount", "--pid", "--fork", "--kill-child"];
        let address = Network::address(at);
        let init = ["--mount-proc", "sh", "-c", INIT, &name, &address];
        // `ip netns exec` mounts a new /sys, which has no cgroups.
        let network = format!("--net=/run/netns/{}", self.network.namespace(at));
        let has_cgroup = fs::read_to_string(&file).is_ok_and(|text| !text.contains(NO_CGROUP));
        let within = if has_cgroup { &["nsenter", &network] } else { &within[..] };
        let within = [within, &["unshare"], &apart, &init].concat();
        let run = self.yard(&["agent", "run", "--config", &file]).within(&within);
        self.running[usize::from(number) - 1] = self.spawn(run, &name);
    }

    /// The number of a host's machine in the network.
    pub(crate) fn machine(&self, number: u8) -> u8 {
        FIRST + number - 1
    }

    /// Whether the coordinator hears a host.
    pub(crate) fn is_up(&self, number: u8) -> bool {
        self.node(number)["state"] == "Up"
    }

    /// What the coordinator knows of a host; null: it does not say.
    fn node(&self, number: u8) -> Value {
        let shown = self.yard(&["node", "show", &format!("n{number}"), "-o", "json"]).run();
        if shown.code == 0 { shown.json() } else { Value::Null }
    }

    /// The agent of a host.
    pub(crate) fn agent(&self, number: u8) -> Process {
        let file = self.settings(number);
        let program = crate::world::yard::program();
        let begins = program.display().to_string();
        await_some(&format!("n{number} has an agent"), || {
            started_with(&file).into_iter().find(|process| process.words().starts_with(&begins))
        })
    }

    /// From now on a host lacks a program.
    pub(crate) fn hide(&self, number: u8, program: &str) {
        self.cover(number, program, Path::new("/dev/null"));
    }

    /// From now on a host has another file in the place of a program.
    pub(crate) fn cover(&self, number: u8, program: &str, by: &Path) {
        let agent = self.agent(number).pid.to_string();
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--target", &agent, "mount", "--bind"]).arg(by).arg(program);
        assert!(command.status().expect("nsenter is installed").success());
    }

    /// All processes of a host.
    pub(crate) fn processes(&self, number: u8) -> Vec<Process> {
        tree_of(self.running[usize::from(number) - 1].as_ref())
    }

    /// Switches a host off: nothing of it goes on, and nothing says goodbye. The link goes first,
    /// since the kernel would close the connections of the dead.
    pub(crate) fn switch_off(&mut self, number: u8) {
        self.network.unplug(self.machine(number));
        self.running[usize::from(number) - 1] = None;
    }

    /// Switches it on again: it has its disk, and a new boot id.
    pub(crate) fn switch_on(&mut self, number: u8) {
        self.network.replace(self.machine(number));
        self.boot(number);
    }

    /// Freezes a machine of the network, as a hypervisor does: nothing runs on it, its kernel
    /// answers nobody, and its clock goes on.
    pub(crate) fn freeze(&self, machine: u8) {
        let mut frozen = Vec::new();
        // Until none has started another one meanwhile.
        loop {
            let all = self.processes_at(machine);
            if all.iter().all(|process| frozen.contains(process)) {
                break;
            }
            all.iter().for_each(|process| process.freeze());
            frozen = all;
        }
        self.network.forwards(machine, false);
    }

    /// Lets it go on.
    pub(crate) fn thaw(&self, machine: u8) {
        self.network.forwards(machine, true);
        // Children first: `unshare` stops itself when it finds its child stopped.
        self.processes_at(machine).into_iter().rev().for_each(Process::thaw);
    }

    fn processes_at(&self, machine: u8) -> Vec<Process> {
        match self.members().find(|member| self.member_machine(*member) == machine) {
            Some(member) => tree_of(self.coordinators[usize::from(member) - 1].as_ref()),
            None => self.processes(machine - FIRST + 1),
        }
    }

    /// From now on a host throws packets away, as by a rule of `ip`.
    pub(crate) fn throws_away(&self, number: u8, what: &str) {
        let at = self.network.namespace(self.machine(number));
        let rule = ["-n", &at, "rule", "add", "pref", "1"];
        let words = rule.into_iter().chain(what.split(' ')).chain(["blackhole"]);
        let ran = Command::new("ip").args(words).output().expect("ip is installed");
        assert!(ran.status.success(), "{what}: {}", String::from_utf8_lossy(&ran.stderr));
    }

    /// `yard` as the user.
    pub(crate) fn yard(&self, words: &[&str]) -> Yard {
        self.home.yard(words)
    }

    /// A figure of the coordinator's `/metrics`; 0: there is none of this name.
    pub(crate) fn metric(&self, name: &str) -> u64 {
        let identity = Identity::load(&self.home.path("config/yard/contexts/hosts"));
        let tls = ClientTls::new(&identity.expect("`init` made the administrator"));
        let member = Expect::Any(PrincipalKind::Member);
        let runtime = Builder::new_current_thread().enable_all().build().expect("it can start");
        let text = runtime.block_on(async {
            let tls = tls.expect("the certificate is good");
            let mut channel = channel(&self.address(1), &tls, member).expect("it is an address");
            let request = http::Request::get("/metrics").body(Body::empty()).expect("it is legal");
            poll_fn(|cx| channel.poll_ready(cx)).await.expect("the coordinator answers");
            let answer = channel.call(request).await.expect("the coordinator answers");
            let mut body = answer.into_body();
            let mut text = Vec::new();
            while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
                let data = frame.expect("it comes to its end").into_data();
                text.extend_from_slice(&data.unwrap_or_default());
            }
            String::from_utf8(text).expect("it is text")
        });
        let found = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        found.map_or(0, |value| value.parse().expect("a number"))
    }

    /// Runs a job file to its end, with its output.
    pub(crate) fn run(&self, job: &str) -> Yard {
        let file = self.home.work().join("job.yaml");
        fs::write(&file, job).expect("a file can be written");
        self.yard(&["run", "job.yaml"])
    }
}

impl Drop for Hosts {
    /// Shows the end of each log, for a test that fails.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let members = self.members().map(|member| format!("m{member}"));
        for name in members.chain(self.numbers().map(|number| format!("n{number}"))) {
            let log = fs::read_to_string(self.home.path(&format!("{name}.log")));
            let lines: Vec<&str> = log.iter().flat_map(|log| log.lines()).collect();
            let last = &lines[lines.len().saturating_sub(LINES_SHOWN)..];
            eprintln!("--- {name}\n{}", last.join("\n"));
        }
    }
}

fn tree_of(running: Option<&Running>) -> Vec<Process> {
    let first = running.and_then(|running| Process::find(running.id().cast_signed()));
    first.map_or(Vec::new(), Process::tree)
}
