//! Samples real processes, with the test process's own privileges.

use crate::procfs::Stat;
use crate::py_spy::PySpy;
use crate::{CollectedStacks, StackRequest, sampler};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use yard_watchdog::stack::{Frame, SampledStack, ThreadState};

/// Waits in the way that its argument names, and exits if that wait is interrupted.
const C_PROGRAM: &str = r#"#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>
#define CASE(name) if (!strcmp(mode, name))
static char buffer[1 << 20];
static void spin(int unused) { for (;;) {} }
static void wait_for(const char *mode) {
  int fds[2];
  struct epoll_event event;
  struct timespec now;
  pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
  CASE("spin") spin(0);
  CASE("handler") { signal(SIGUSR1, spin); raise(SIGUSR1); }
  CASE("clock") for (;;) clock_gettime(CLOCK_MONOTONIC, &now);
  CASE("sleep") sleep(600);
  CASE("lock") { pthread_mutex_lock(&mutex); pthread_mutex_lock(&mutex); }
  CASE("read") { pipe(fds); read(fds[0], buffer, 1); }
  CASE("write") { pipe(fds); write(fds[1], buffer, sizeof buffer); }
  CASE("fifo") { mkfifo("fifo", 0600); open("fifo", O_RDONLY); }
  CASE("socket") { socketpair(AF_UNIX, SOCK_STREAM, 0, fds); read(fds[0], buffer, 1); }
  CASE("epoll") epoll_wait(epoll_create1(0), &event, 1, -1);
  CASE("pause") pause();
}
int main(int count, char **arguments) {
  puts("ready");
  fflush(stdout);
  wait_for(arguments[1]);
}
"#;

const PYTHON_PROGRAM: &str = "import threading, time
def prefetch():
    lock.acquire()
def load_batch():
    time.sleep(600)
lock = threading.Lock()
lock.acquire()
threading.Thread(target=prefetch, name='loader').start()
print('ready', flush=True)
load_batch()
";

/// The values of `has_py_spy`.
const WITH_PY_SPY: bool = true;
const WITHOUT_PY_SPY: bool = false;

/// A process to sample. It is killed when this value is dropped.
struct Target(Child);

impl Target {
    /// Starts the process, and waits for the line that it prints when it is ready.
    fn start(command: &mut Command) -> Target {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
        Target(child)
    }

    fn pid(&self) -> i32 {
        self.0.id() as i32
    }

    fn sample(&self, py_spy: Option<PySpy>) -> CollectedStacks {
        let request = StackRequest {
            pids: vec![self.pid()],
            sample_count: 2,
            timeout_ms: 30_000,
            ..StackRequest::default()
        };
        sampler::sample(&request, py_spy, Instant::now())
    }

    /// Samples until the main thread's most frequent stack meets a condition.
    fn wait_for_stack(
        &self,
        has_py_spy: bool,
        condition: impl Fn(&SampledStack) -> bool,
    ) -> CollectedStacks {
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            let py_spy = || PySpy::open(Duration::from_secs(20)).expect("py-spy is installed");
            let result = self.sample(has_py_spy.then(py_spy));
            if condition(main_stack(&result)) {
                return result;
            }
            assert!(Instant::now() < deadline, "{result:#?}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Waits until the process's state letter in `/proc` is one of `letters`.
    fn wait_for_state(&self, letters: &str) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while !letters.contains(Stat::of_process(self.pid()).unwrap().state) {
            assert!(Instant::now() < deadline, "{:?}", Stat::of_process(self.pid()));
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn main_stack(result: &CollectedStacks) -> &SampledStack {
    &result.ranks[0].processes[0].threads[0].stacks[0]
}

fn has_function(frames: &[Frame], function: &str) -> bool {
    frames.iter().any(|frame| frame.function == function)
}

/// Compiles [`C_PROGRAM`], and returns the directory that contains the executable, `waits`.
fn compile(flags: &[&str]) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("waits.c"), C_PROGRAM).unwrap();
    let mut compiler = Command::new("cc");
    compiler.args(["-w", "waits.c", "-pthread", "-o", "waits"]).args(flags);
    assert!(compiler.current_dir(&directory).status().unwrap().success());
    directory
}

fn start_compiled(directory: &tempfile::TempDir, mode: &str) -> Target {
    Target::start(Command::new(directory.path().join("waits")).arg(mode).current_dir(directory))
}

#[test]
fn each_kind_of_wait_is_recognized_and_not_interrupted() {
    let directory = compile(&["-g", "-O1", "-fno-inline"]);
    for (mode, state) in [
        ("spin", ThreadState::Running),
        ("handler", ThreadState::Running),
        ("clock", ThreadState::Running),
        ("sleep", ThreadState::Sleeping { remaining_ms: Some(600_000) }),
        ("lock", ThreadState::Lock),
        ("read", ThreadState::Pipe),
        ("write", ThreadState::Pipe),
        ("fifo", ThreadState::Pipe),
        ("socket", ThreadState::Socket),
        ("epoll", ThreadState::Poll),
        ("pause", ThreadState::Signal),
    ] {
        let target = start_compiled(&directory, mode);
        if state != ThreadState::Running {
            target.wait_for_state("S");
        }
        let line = C_PROGRAM.lines().position(|line| line.contains(&format!("CASE(\"{mode}\")")));
        let expected = ("wait_for", line.unwrap() as u32 + 1);
        let result = target.wait_for_stack(WITHOUT_PY_SPY, |stack| {
            let mut frames = stack.native_frames.iter();
            frames.any(|frame| (frame.function.as_str(), frame.line) == expected)
                && (mode != "handler" || stack.native_frames[0].function == "spin")
        });
        let stack = main_stack(&result);
        assert_eq!(stack.state, state, "{mode}");
        let outermost = stack.native_frames.last().unwrap();
        assert!(outermost.function == "main" && outermost.file.ends_with("waits.c"), "{stack:?}");
        target.wait_for_state(if state == ThreadState::Running { "R" } else { "S" });
    }
}

#[test]
fn sampling_does_not_interrupt_a_wait_even_if_frames_need_the_frame_pointer() {
    // With `-O0`, unwinding needs the frame pointer, which can be read only from a paused thread.
    let directory = compile(&["-O0"]);
    let sleeper = start_compiled(&directory, "sleep");
    // A pause is harmless to a sleep, which the kernel restarts. The second sample must still
    // recognize the restarted sleep.
    for _ in 0..2 {
        sleeper.wait_for_stack(WITHOUT_PY_SPY, |stack| {
            matches!(stack.state, ThreadState::Sleeping { remaining_ms: Some(500_000..) })
                && has_function(&stack.native_frames, "main")
        });
    }
    // A pause could affect these system calls, so a sample must not wake the thread at all.
    for mode in ["epoll", "write"] {
        let target = start_compiled(&directory, mode);
        target.wait_for_state("S");
        let switch_count = || crate::procfs::context_switches(target.pid(), target.pid());
        target.wait_for_stack(WITHOUT_PY_SPY, |stack| stack.state != ThreadState::Running);
        let count_before = switch_count();
        assert!(has_function(&main_stack(&target.sample(None)).native_frames, "wait_for"));
        assert_eq!(switch_count(), count_before, "{mode}");
    }
}

#[test]
fn code_without_unwind_tables_is_unwound_by_frame_pointers() {
    let directory = compile(&["-O0", "-fno-asynchronous-unwind-tables", "-fno-unwind-tables"]);
    let result = start_compiled(&directory, "spin")
        .wait_for_stack(WITHOUT_PY_SPY, |stack| has_function(&stack.native_frames, "spin"));
    assert!(has_function(&main_stack(&result).native_frames, "main"), "{result:#?}");
}

#[cfg(target_arch = "x86_64")]
#[test]
fn a_call_that_a_pause_interrupts_is_restarted() {
    let directory = compile(&[]);
    let target = start_compiled(&directory, "epoll");
    for _ in 0..2 {
        target.wait_for_state("S");
        yard_agent_sys::with_paused_thread(target.pid(), |_| ()).unwrap();
    }
    target.wait_for_state("S");
}

#[test]
fn a_stripped_program_shows_its_objects_and_library_calls() {
    let directory = compile(&["-O1", "-s"]);
    let target = start_compiled(&directory, "sleep");
    let result =
        target.wait_for_stack(WITHOUT_PY_SPY, |stack| has_function(&stack.native_frames, "sleep"));
    let mut frames = main_stack(&result).native_frames.iter();
    assert!(frames.any(|frame| frame.function.is_empty() && frame.object.ends_with("/waits")));
}

#[yard_test::needs("python3 and py-spy")]
#[test]
fn python_frames_are_read_from_a_stopped_process_too() {
    let target = Target::start(Command::new("python3").args(["-c", PYTHON_PROGRAM]));
    let is_sleeping = |stack: &SampledStack| {
        matches!(stack.state, ThreadState::Sleeping { remaining_ms: Some(500_000..=600_001) })
    };
    let result = target.wait_for_stack(WITHOUT_PY_SPY, is_sleeping);
    assert!(result.problems[0].contains("pip install py-spy"), "{:?}", result.problems);

    kill(Pid::from_raw(target.pid()), Signal::SIGSTOP).unwrap();
    let result = target.wait_for_stack(WITH_PY_SPY, |stack| stack.state == ThreadState::Stopped);
    assert_eq!(result.problems, [""; 0]);
    let innermost = &main_stack(&result).python_frames[0];
    assert_eq!((innermost.function.as_str(), innermost.line), ("load_batch", 5));
    assert_eq!(result.ranks[0].processes[0].threads[1].name, "loader");
    target.wait_for_state("T");

    kill(Pid::from_raw(target.pid()), Signal::SIGCONT).unwrap();
    target.wait_for_stack(WITH_PY_SPY, is_sleeping);
}
