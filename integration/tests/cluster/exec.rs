//! `yard exec` and `yard forward`: programs that run next to a job's ranks, and access to its
//! ports. Also `yard run --pty`, which runs a job on the user's terminal.

use crate::exit_code;
use crate::user::{User, invite};
use crate::world::gate::Gate;
use crate::world::process::{Process, await_pids, processes_mentioning_path};
use crate::world::{Cluster, SMALL_JOB, await_some, await_true};
use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::PathBuf;

/// Prints a process's user, groups, directory, umask, job variables, cgroup and open-file limit.
const DESCRIBE_PROCESS_SCRIPT: &str = "id -u; id -G; pwd; umask; \
    echo $YARD_RANK $YARD_JOB_ID $YARD_JOB_TEMP; \
                   cat /proc/self/cgroup; ulimit -n";

/// Starts a one-rank job that runs until the test opens its [`Gate`]. Returns the gate, the job's
/// id and the rank's process.
fn start_gated_job(cluster: &Cluster, name: &str) -> (Gate, String, Process) {
    let gate = Gate::new(cluster, name);
    let job = gate.submit(cluster, &[]).to_string();
    let rank = gate.await_process_of_rank(0);
    (gate, job, rank)
}

/// Runs a long `sleep` with `yard exec`. Returns the client and the `sleep` process.
fn exec_sleep(
    cluster: &Cluster,
    job: &str,
    pid_file_name: &str,
) -> (crate::world::yard::RunningCommand, Process) {
    let pid_file = cluster.home.path(pid_file_name);
    let script = format!("echo $$ > {}; exec sleep 1000", pid_file.display());
    let client = cluster.yard(&["exec", job, "--", "sh", "-c", &script]).spawn();
    let pid = await_pids(&pid_file, 1)[0];
    (client, Process::find(pid).expect("the process is running"))
}

#[test]
fn exec_runs_in_the_environment_of_the_rank() {
    let cluster = Cluster::start(1);
    let rank_description_file = cluster.home.path("who");
    let gate = Gate::new(&cluster, "who");
    let script = format!(
        "{{ {DESCRIBE_PROCESS_SCRIPT}; }} > {}; {}",
        rank_description_file.display(),
        gate.script()
    );
    let job = cluster.submit(&["--", "bash", "-c", &script]).to_string();
    let rank = gate.await_process_of_rank(0);
    let exec = |args: &[&str]| cluster.yard(&[&["exec", &job, "--"], args].concat());
    let description = exec(&["bash", "-c", DESCRIBE_PROCESS_SCRIPT]).run_ok();
    assert_eq!(
        description.stdout,
        fs::read_to_string(&rank_description_file).expect("the rank wrote the file"),
        "{description}"
    );
    assert_eq!(exec(&["sh", "-c", "echo out; echo err >&2"]).run_ok().stdout, "out\n");
    exec(&["sh", "-c", "exit 7"]).run_expecting(7);
    exec(&["sh", "-c", "kill -9 $$"]).run_expecting(137);
    // The client does not wait for a background process, even one that keeps writing.
    exec(&["sh", "-c", "yes & exit 4"]).run_expecting(4);
    exec(&["no-such-program"])
        .run_expecting(exit_code::NOT_FOUND)
        .assert_stderr_has(&["no-such-program did not start"]);
    // Large input and output arrive complete.
    let large_input = "0123456789abcdef\n".repeat(100_000);
    assert_eq!(exec(&["cat"]).input(&large_input).run_ok().stdout, large_input);
    // The default program is a shell.
    let result =
        cluster.yard(&["exec", &job]).input("echo $YARD_JOB_ID\nexit 3\n").run_expecting(3);
    assert_eq!(result.stdout, format!("{job}\n"));
    cluster
        .yard(&["exec", &job, "--rank", "1", "--", "true"])
        .run_expecting(exit_code::NOT_FOUND)
        .assert_stderr_has(&["rank"]);
    cluster
        .yard(&["exec", &job, "--attempt", "2", "--", "true"])
        .run_expecting(exit_code::NOT_FOUND);
    assert!(rank.is_alive());
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(job.parse().expect("an id")), 0);
    let result = exec(&["true"]).run();
    assert!(result.exit_code != 0 && result.stderr.contains("Succeeded"), "{result}");
}

#[test]
fn exec_with_tty_has_a_controlling_terminal() {
    let cluster = Cluster::start(1);
    let (gate, job, _) = start_gated_job(&cluster, "tty");
    let args = ["exec", &job, "-t", "--", "sh", "-c", "tty; stty size; exec 2>&1 ls /dev/tty"];
    let result = cluster.yard(&args).run_ok();
    let lines: Vec<&str> = result.stdout.lines().map(str::trim_end).collect();
    assert!(lines[0].starts_with("/dev/pts/"), "{result}");
    assert_eq!(&lines[1..], ["24 80", "/dev/tty"], "{result}");
    gate.open_with_exit_code(0);
}

#[test]
fn exec_program_exits_when_its_client_or_agent_is_killed_or_its_job_is_cancelled() {
    let cluster = Cluster::start(1);
    let (_gate, job, rank) = start_gated_job(&cluster, "leaves");
    // The client is killed.
    let (client, program) = exec_sleep(&cluster, &job, "first");
    Process::find(client.pid() as i32).expect("the process is running").kill();
    program.await_exit();
    // The client is killed while it has input pending that the program never reads.
    let pid_file = cluster.home.path("never-reads");
    let script = format!("echo $$ > {}; exec sleep 1000", pid_file.display());
    let input = "x".repeat(300_000);
    let args = ["exec", &job, "--", "sh", "-c", &script];
    let blocked_client = cluster.yard(&args).input(&input).spawn_with_background_input();
    let pid = await_pids(&pid_file, 1)[0];
    let program = Process::find(pid).expect("the process is running");
    Process::find(blocked_client.pid() as i32).expect("the process is running").kill();
    program.await_exit();
    // The agent, which relays the program's streams, is killed.
    let (client, program) = exec_sleep(&cluster, &job, "second");
    cluster.daemon("n1").kill();
    let result = client.wait();
    // The exit code is 1 if the connection broke before the client learned that the program
    // started.
    assert!(matches!(result.exit_code, 1 | exit_code::JOB_WITHOUT_EXIT_CODE), "{result}");
    program.await_exit();
    cluster.start_stopped_daemons();
    assert!(rank.is_alive(), "the rank must not be affected");
    // The job is cancelled.
    let (client, program) = await_some("the agent has restarted", || {
        let probe_result = cluster.yard(&["exec", &job, "--", "true"]).run();
        (probe_result.exit_code == 0).then(|| exec_sleep(&cluster, &job, "third"))
    });
    cluster.yard(&["cancel", &job]).run_ok();
    rank.await_exit();
    program.await_exit();
    client.wait();
    let job_id = job.parse().expect("an id");
    assert_eq!(cluster.wait(job_id), exit_code::JOB_WITHOUT_EXIT_CODE);
}

/// The resident anonymous memory of a process.
fn anonymous_memory_bytes(process: Process) -> u64 {
    let text = fs::read_to_string(format!("/proc/{}/status", process.pid))
        .expect("the process is running");
    let line =
        text.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("the field exists");
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") << 10
}

/// More than all buffers between the client and the program can hold.
const OVERSIZED_INPUT_BYTES: usize = 64 << 20;
/// How much a daemon's memory may grow: a few flow-control windows, which a coordinator allocates
/// in huge pages.
const MEMORY_GROWTH_BYTES_MAX: u64 = 32 << 20;

#[test]
fn unread_input_uses_limited_memory_and_does_not_block_a_disconnect() {
    let cluster = Cluster::start(1);
    let (gate, job, rank) = start_gated_job(&cluster, "never-reads");
    // Warm-up: the first exec session makes allocations that are never freed.
    cluster.yard(&["exec", &job, "--", "cat"]).input("x").run_ok();
    let daemons = ["coordinator", "n1"].map(|name| cluster.daemon(name));
    let memory_before = daemons.map(anonymous_memory_bytes);
    let pid_file = cluster.home.path("never-reads");
    let script = format!("echo $$ > {}; exec sleep 1000", pid_file.display());
    let args = ["exec", &job, "--", "sh", "-c", &script];
    let blocked_client =
        cluster.yard(&args).input(&"x".repeat(OVERSIZED_INPUT_BYTES)).spawn_with_background_input();
    let program = Process::find(await_pids(&pid_file, 1)[0]).expect("the process is running");
    let client = Process::find(blocked_client.pid() as i32).expect("the process is running");
    // The client stops reading its stdin once flow control blocks it.
    let mut bytes_read = 0;
    await_true("the client is blocked", || {
        let previous_bytes_read = std::mem::replace(&mut bytes_read, client.bytes_read());
        std::thread::sleep(std::time::Duration::from_millis(300));
        bytes_read >= 1 << 20 && bytes_read == previous_bytes_read
    });
    assert!(bytes_read < 4 << 20, "the client buffered {bytes_read} bytes");
    for (daemon, memory_before) in daemons.into_iter().zip(memory_before) {
        let growth_bytes = anonymous_memory_bytes(daemon).saturating_sub(memory_before);
        assert!(
            growth_bytes < MEMORY_GROWTH_BYTES_MAX,
            "{} grew by {growth_bytes} bytes",
            daemon.command_line()
        );
    }
    // Other exec sessions are not blocked.
    assert_eq!(cluster.yard(&["exec", &job, "--", "cat"]).input("hello").run_ok().stdout, "hello");
    assert!(program.is_alive());
    // The program must exit as soon as its client is killed, despite the unread input.
    client.kill();
    program.await_exit();
    assert!(rank.is_alive());
    gate.open_with_exit_code(0);
}

#[test]
fn only_the_owner_and_admins_may_exec_or_forward() {
    let cluster = Cluster::start(1);
    let (gate, job, _) = start_gated_job(&cluster, "own");
    for (name, role) in [("ann", "user"), ("olga", "operator")] {
        cluster.yard(&["user", "add", name, "--role", role]).run_ok();
        let user = User::new(&cluster, name);
        user.login(&invite(&cluster, name)).run_ok();
        for args in [&["exec", &job, "--", "id"][..], &["forward", &job, "0:22"]] {
            user.yard(args)
                .run_expecting(exit_code::DENIED)
                .assert_stderr_has(&["the owner of the job, or an admin"]);
        }
        user.yard(&["exec", "999", "--", "id"]).run_expecting(exit_code::NOT_FOUND);
        if role == "operator" {
            cluster.yard(&["user", "set", name, "--role", "admin"]).run_ok();
            user.yard(&["exec", &job, "--", "true"]).run_ok();
        }
    }
    gate.open_with_exit_code(0);
}

/// Sends `request` to a local port, half-closes the connection, and returns the whole response.
fn round_trip(port: u16, request: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("the port is open");
    let mut writer = stream.try_clone().expect("a stream can be cloned");
    let request_copy = request.to_vec();
    let writer_thread = std::thread::spawn(move || {
        writer.write_all(&request_copy).expect("the request can be sent");
        writer.shutdown(Shutdown::Write).expect("the connection can be half-closed");
    });
    let mut response = Vec::new();
    stream.read_to_end(&mut response).expect("the response can be read");
    writer_thread.join().expect("the writer does not panic");
    response
}

#[test]
fn forward_reaches_only_the_ports_of_the_job() {
    let cluster = Cluster::start(1);
    let port_file = cluster.home.path("port");
    let echo_program = PathBuf::from(env!("CARGO_BIN_EXE_yard-echo")).display().to_string();
    let job_id = cluster.submit(&["--", &echo_program, &port_file.display().to_string()]);
    let job = job_id.to_string();
    let port: u16 =
        await_some("the server listens", || fs::read_to_string(&port_file).ok()?.parse().ok());
    let local_port = crate::world::Port::reserve();
    let mut client =
        cluster.yard(&["forward", &job, &format!("{}:{port}", local_port.number)]).spawn();
    await_true("the local port is open", || {
        TcpStream::connect(("127.0.0.1", local_port.number)).is_ok()
    });
    let payload: Vec<u8> = (0..3_000_000u32).map(|index| index as u8).collect();
    let connection_threads: Vec<_> = (0..8usize)
        .map(|index| {
            let payload = payload[index * 1_000..].to_vec();
            let port_number = local_port.number;
            std::thread::spawn(move || {
                assert!(round_trip(port_number, &payload) == payload, "connection {index}")
            })
        })
        .collect();
    connection_threads
        .into_iter()
        .for_each(|connection| connection.join().expect("the payload is echoed"));
    assert_eq!(client.try_exit_code(), None);
    // A connection whose server does not read must not block other sessions.
    let server = processes_mentioning_path(&port_file)[0];
    server.freeze();
    let mut stalled_connection =
        TcpStream::connect(("127.0.0.1", local_port.number)).expect("the port is open");
    let write_timeout = Some(std::time::Duration::from_secs(2));
    stalled_connection.set_write_timeout(write_timeout).expect("a timeout can be set");
    let mut sent_bytes = 0;
    // Write until all buffers between the test and the server are full.
    while let Ok(written_bytes) = stalled_connection.write(&payload) {
        sent_bytes += written_bytes;
        assert!(sent_bytes < 100_000_000, "{sent_bytes} unread bytes were accepted");
    }
    let result = cluster.yard(&["exec", &job, "--", "cat"]).input("hello").run_ok();
    assert_eq!(result.stdout, "hello");
    server.thaw();
    drop(stalled_connection);
    assert!(round_trip(local_port.number, b"again") == b"again");
    // The coordinator listens on the same machine, but its port does not belong to the job.
    let coordinator_port = cluster.port.number.to_string();
    let result = cluster
        .yard(&["forward", &job, &format!("0:{coordinator_port}"), "--timeout=1s"])
        .run_expecting(exit_code::NOT_FOUND);
    result.assert_stderr_has(&[
        "no process of the job listens on port",
        &format!("job listens on {port}"),
    ]);
    cluster.yard(&["forward", &job, "0:0"]).run_expecting(exit_code::USAGE);
    cluster.yard(&["cancel", &job]).run_ok();
    assert_eq!(cluster.wait(job_id), exit_code::JOB_WITHOUT_EXIT_CODE);
    drop(client);
    assert!(processes_mentioning_path(&port_file).is_empty(), "the server must have exited");
}

#[test]
fn exec_survives_a_reader_that_pauses_like_a_pager() {
    let cluster = Cluster::start(1);
    let (gate, job, _) = start_gated_job(&cluster, "page");
    // These sizes are below and above the capacity of the buffers between the program and the
    // reader.
    let sizes = [1_000_000, 4_000_000, 16_000_000];
    let readers = sizes.map(|size| {
        let output_file = cluster.home.path(&format!("read-{size}"));
        let size = size.to_string();
        // The pause exceeds the 20 s after which a connection with unanswered pings is closed.
        let pipeline = format!(
            "\"$@\" | (sleep 21; cat) > {}; exit ${{PIPESTATUS[0]}}",
            output_file.display()
        );
        let args = ["exec", &job, "--", "head", "-c", &size, "/dev/zero"];
        (output_file, cluster.yard(&args).wrapped_in(&["bash", "-c", &pipeline, "sh"]).spawn())
    });
    for ((output_file, reader), size) in readers.into_iter().zip(sizes) {
        let result = reader.wait();
        assert_eq!(result.exit_code, 0, "{result}");
        assert_eq!(fs::metadata(output_file).expect("the file was written").len(), size);
    }
    gate.open_with_exit_code(0);
}

#[test]
fn forward_waits_until_the_job_opens_the_port() {
    let cluster = Cluster::start(1);
    let port_file = cluster.home.path("port");
    let start_file = cluster.home.path("go");
    let local_port = crate::world::Port::reserve();
    let job_port = crate::world::Port::reserve();
    let echo_program = env!("CARGO_BIN_EXE_yard-echo");
    let port = job_port.number;
    let server_command = format!("{echo_program} {} {port}", port_file.display());
    let start_path = start_file.display();
    let script = format!("until [ -e {start_path} ]; do sleep 0.1; done; exec {server_command}");
    let job = cluster.submit(&["--", "bash", "-c", &script]).to_string();
    let stderr_file = cluster.home.path("stderr");
    let redirect_script = format!("exec \"$@\" 2> {}", stderr_file.display());
    let args = ["forward", &job, &format!("{}:{port}", local_port.number)];
    let client = cluster.yard(&args).wrapped_in(&["sh", "-c", &redirect_script, "sh"]).spawn();
    let stderr_contains =
        |text: &str| fs::read_to_string(&stderr_file).is_ok_and(|stderr| stderr.contains(text));
    await_true("the client reports that it is waiting", || {
        stderr_contains(&format!("waiting until the job opens port {port}"))
    });
    fs::write(&start_file, "").expect("a file can be written");
    await_true("the port is forwarded", || {
        stderr_contains(&format!("is port {port} of job {job} on n1"))
    });
    assert_eq!(round_trip(local_port.number, b"hello"), b"hello");
    drop(client);
    cluster.yard(&["cancel", &job]).run_ok();
}

#[test]
fn run_with_pty_exits_with_the_status_of_its_command() {
    let cluster = Cluster::start(2);
    let run_pty_with_flags = |extra_flags: &str, command: &str| {
        let flags = SMALL_JOB.join(" ");
        let program = crate::world::yard::program();
        let command_line =
            format!("{} run --pty {flags} {extra_flags} -- {command}", program.display());
        cluster.yard::<&str>(&[]).with_argv(&["script", "-qec", &command_line, "/dev/null"])
    };
    let run_pty = |command: &str| run_pty_with_flags("", command);
    let result = run_pty("sh -c 'tty; exit 5'").run_expecting(5);
    assert!(result.stdout.contains("/dev/pts/"), "{result}");
    let last_job = cluster.json(&["show", "last"]);
    assert_eq!(
        (&last_job["name"], &last_job["state"]),
        (&"sh".into(), &"Failed".into()),
        "{last_job}"
    );
    run_pty("true").run_ok();
    cluster.yard(&["wait", "last"]).run_ok();
    cluster
        .yard(&["run", "--pty", "--", "true"])
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["needs a terminal"]);
    // With `--pty`, a gang runs only one process, on its first node, because ranks without the
    // terminal would never exit.
    let result = run_pty_with_flags("--nodes 2", "sh -c 'wc -l < $YARD_HOSTFILE'").run_ok();
    assert!(result.stdout.contains('2'), "{result}");
    assert_eq!(cluster.json(&["show", "last"])["state"], "Succeeded");
    let result = run_pty_with_flags("--launch torch", "true").run_expecting(exit_code::USAGE);
    assert!(result.stdout.contains("omit --launch"), "{result}");
}

#[test]
fn a_script_runs_on_a_terminal_with_or_without_uploaded_code() {
    let cluster = Cluster::start(1);
    let script = "import sys\nprint(sys.stdin.isatty(), sys.argv[1:])\nsys.exit(5)\n";
    fs::write(cluster.home.work_dir().join("dbg.py"), script).expect("a file can be written");
    for code_flag in ["", "--code ."] {
        let flags = SMALL_JOB.join(" ");
        let program = crate::world::yard::program();
        let command_line =
            format!("{} run --pty {flags} {code_flag} dbg.py -- a", program.display());
        let command =
            cluster.yard::<&str>(&[]).with_argv(&["script", "-qec", &command_line, "/dev/null"]);
        let result = command.run_expecting(5);
        assert!(
            result.stdout.contains("True ['a']") && !result.stdout.contains("warning"),
            "{result}"
        );
    }
}

#[test]
fn forward_waits_for_the_requested_port_without_connecting_to_it() {
    let cluster = Cluster::start(1);
    let start_file = cluster.home.path("go");
    let stderr_file = cluster.home.path("notes");
    let local_port = crate::world::Port::reserve();
    let job_port = crate::world::Port::reserve();
    // Like debugpy, this server accepts only one connection, so `yard forward` must not probe the
    // port by connecting.
    let script = format!(
        "import os, socket, time\n\
         other = socket.create_server(('127.0.0.1', 0))\n\
         while not os.path.exists({start_file:?}): time.sleep(0.03)\n\
         server = socket.create_server(('127.0.0.1', {}))\n\
         first, _ = server.accept()\n\
         first.sendall(first.makefile('rb').read()); first.close(); time.sleep(600)",
        job_port.number
    );
    let job = cluster.submit(&["--", "/usr/bin/python3", "-c", &script]).to_string();
    let redirect_script = format!("exec \"$@\" 2> {}", stderr_file.display());
    let args = ["forward", &job, &format!("{}:{}", local_port.number, job_port.number)];
    let _client = cluster.yard(&args).wrapped_in(&["sh", "-c", &redirect_script, "sh"]).spawn();
    let stderr_contains =
        |text: &str| fs::read_to_string(&stderr_file).is_ok_and(|stderr| stderr.contains(text));
    await_true("forward names the other port", || stderr_contains("the job listens on "));
    fs::write(&start_file, "").expect("a file can be written");
    await_true("the port is forwarded", || stderr_contains(&format!("of job {job} on n1")));
    assert_eq!(round_trip(local_port.number, b"initialize"), b"initialize");
}
