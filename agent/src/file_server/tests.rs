//! A real server, started by the keeper of an agent and asked by a client of its own.

use super::*;
use std::net::TcpListener;
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Longer than anything takes that works.
const PATIENCE: Duration = Duration::from_secs(60);

/// A node, with an agent that comes and goes.
struct Lab {
    folder: TempDir,
    port: u16,
    _reserved: TcpSocket,
    agent: Option<Agent>,
}

struct Agent {
    wanted: watch::Sender<Option<Wanted>>,
    told: watch::Receiver<Vec<v1::ServedDirectory>>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Lab {
    fn new() -> Lab {
        // A test that cannot run here fails, and says what to do.
        assert_eq!(find_program().err(), None, "this test serves files");
        // The socket stays bound without listening, so the kernel gives the port to nobody else.
        let reserved = TcpSocket::new_v4().unwrap();
        reserved.set_reuseaddr(true).unwrap();
        reserved.bind(([0, 0, 0, 0], 0).into()).unwrap();
        let port = reserved.local_addr().unwrap().port();
        Lab { folder: tempfile::tempdir().unwrap(), port, _reserved: reserved, agent: None }
    }

    fn paths(&self) -> Paths {
        Paths::new(self.folder.path().join("agent"))
    }

    /// Starts an agent that has heard nothing yet.
    fn start(&mut self) {
        let (wanted, heard) = watch::channel(None);
        let (tell, told) = watch::channel(Vec::new());
        let peer_port = Ok(self.port - 1);
        let keeper = Keeper::new(&self.paths(), Support::none(), &peer_port, heard, tell);
        let stop = CancellationToken::new();
        let task = tokio::spawn(keeper.run(stop.clone()));
        self.agent = Some(Agent { wanted, told, stop, task });
    }

    async fn stop(&mut self) {
        let agent = self.agent.take().unwrap();
        agent.stop.cancel();
        agent.task.await.unwrap();
    }

    fn export(&self, number: u16, name: &str) -> Export {
        let directory = self.folder.path().join(name).to_string_lossy().into_owned().into();
        Export { number, name: name.into(), directory, read_only: false }
    }

    /// The leader says what is wanted.
    fn say(&self, exports: Vec<Export>, clients: &[&str]) {
        let clients = clients.iter().copied().map(String::from).collect();
        self.agent.as_ref().unwrap().wanted.send_replace(Some(Wanted { exports, clients }));
    }

    /// Waits until it is told of each export as it should be: `starts` is no answer.
    async fn told(&mut self, problems: &[&str]) {
        let told = &mut self.agent.as_mut().unwrap().told;
        let is_it = |all: &Vec<v1::ServedDirectory>| {
            let each = all.iter().zip(problems);
            let fits = |(one, problem): (&v1::ServedDirectory, &&str)| match *problem {
                "" => one.problem.is_empty() && one.bytes > 0,
                problem => one.problem.contains(problem),
            };
            all.len() == problems.len() && each.into_iter().all(fits)
        };
        let found = timeout(PATIENCE, told.wait_for(is_it)).await.map(drop);
        assert!(found.is_ok(), "{problems:?} is not told: {:?}", *told.borrow());
    }

    fn pid(&self) -> Option<i32> {
        Server::new(&self.paths(), Support::none()).find()
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        kill(&self.paths());
    }
}

#[tokio::test]
async fn a_directory_is_served_whatever_becomes_of_agent_and_server_as_root() {
    let mut lab = Lab::new();
    let (data, more) = (lab.export(7, "data"), lab.export(8, "more"));
    make_ready(Path::new(&*data.directory), lab.paths().root()).unwrap();
    lab.start();
    lab.say(vec![data.clone()], &["10.0.0.0/24"]);
    lab.told(&[""]).await;
    let first = lab.pid().unwrap();
    // A node that was replaced has no such directory, and nobody makes another one.
    lab.say(vec![data.clone(), more.clone()], &["10.0.0.0/24"]);
    lab.told(&["", "is its disk mounted"]).await;
    make_ready(Path::new(&*more.directory), lab.paths().root()).unwrap();
    lab.say(vec![data.clone(), more.clone()], &["10.0.0.0/24", "10.0.1.7"]);
    lab.told(&["", ""]).await;
    assert_eq!(lab.pid(), Some(first), "the server goes on");
    lab.stop().await;
    assert_eq!(lab.pid(), Some(first), "it outlives the agent");
    lab.start();
    // Before anybody has said what is wanted, nothing changes.
    tokio::task::yield_now().await;
    lab.say(vec![data.clone(), more], &["10.0.0.0/24"]);
    lab.told(&["", ""]).await;
    assert_eq!(lab.pid(), Some(first));
    // One that an earlier agent had started dies.
    process::kill_all(&[first]);
    let told = &mut lab.agent.as_mut().unwrap().told;
    timeout(PATIENCE, told.wait_for(|all| !all[0].problem.is_empty())).await.unwrap().unwrap();
    lab.told(&["", ""]).await;
    assert!(lab.pid().is_some_and(|pid| pid != first));
    lab.say(Vec::new(), &[]);
    lab.told(&[]).await;
    assert_eq!(lab.pid(), None);
    assert!(Path::new(&*data.directory).exists(), "files stay");
    lab.stop().await;
}

#[tokio::test]
async fn why_nothing_is_served_is_told_as_root() {
    let mut lab = Lab::new();
    let data = lab.export(7, "data");
    make_ready(Path::new(&*data.directory), lab.paths().root()).unwrap();
    let taken = TcpListener::bind(("0.0.0.0", lab.port)).unwrap();
    lab.start();
    lab.say(vec![data], &[]);
    lab.told(&[&format!("port {} is in use by another program", lab.port)]).await;
    let conditions: Vec<_> = conditions(&lab.agent.as_ref().unwrap().told.borrow()).collect();
    assert!(conditions[0].why.contains("is not served to other nodes: port"), "{conditions:?}");
    drop(taken);
    lab.told(&[""]).await;
    lab.stop().await;
}
