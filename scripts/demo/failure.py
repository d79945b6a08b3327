"""The story of `scripts/demo-failure`: train undisturbed, train again and lose a host, compare.

All that it tells comes from `yard events` and `yard logs`, with the time at which they said it.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from queue import Empty, Queue
from threading import Thread
from typing import NamedTuple

from chart import Chart
from cluster import PATIENCE, Cluster, Failure, last_words
from screen import Line, Screen

JOB = [
    "examples/digits/job-checkpoints.yaml",
    # The hosts share a few cores, which a rank that waits must leave to the others.
    *("--env", "OMPI_MCA_mpi_yield_when_idle=1"),
]
HOSTS = 4
PACE = 0.02  # seconds that each step waits, so that people can follow
STEPS_PER_EPOCH = 23
FATAL_STEP = 12 * STEPS_PER_EPOCH + 6  # output is a few steps behind
AXIS = 24.0  # seconds that the chart has room for at first
FRAME = 0.1  # seconds between two pictures


class Model(NamedTuple):
    """What came of a training, as its output tells."""

    accuracy: str
    checksum: str

    @staticmethod
    def of(output: str) -> Model:
        accuracy = re.search(r"test accuracy (\S+)%", output)
        checksum = re.search(r"checksum (\w+)", output)
        if not accuracy or not checksum:
            raise Failure(f"the training tells no result:\n{output[-2000:]}")
        return Model(accuracy[1], checksum[1])

    def line(self, name: str) -> Line:
        accuracy = [(f"  {name:<23}test accuracy ", "plain"), (f"{self.accuracy} %", "strong")]
        return [*accuracy, ("   weights ", "plain"), (self.checksum, "strong")]


class Story:
    """The second training, told as it happens."""

    def __init__(self, cluster: Cluster, screen: Screen) -> None:
        self.cluster, self.screen = cluster, screen
        self.chart = Chart({host: [(0.0, "spare")] for host in cluster.hosts})
        self.gang: list[str] = []
        self.victim = ""
        self.began: float | None = None  # the first step, by the monotonic clock
        self.off: float | None = None
        self.step = self.steps = self.reached = 0
        self.resumed: tuple[float, int] | None = None  # after how long, and at which step
        self.is_over = False

    def run(self) -> str:
        """Follows the job to its end; its id."""
        news: Queue[tuple[float, bool, str]] = Queue()

        def read(process: subprocess.Popen[bytes], is_event: bool) -> None:
            for line in process.stdout or ():
                news.put((time.monotonic(), is_event, line.decode(errors="replace")))

        index = json.loads(self.cluster.yard("cluster", "status", "-o", "json"))["applied_index"]
        job = self.cluster.yard("submit", *JOB, "--", "--pace", str(PACE)).strip()
        events = self.cluster.follow("events", "-f", "--from", str(index + 1), "-o", "jsonl")
        logs = self.cluster.follow("logs", job, "-f", "--rank", "0")
        for source in ((events, True), (logs, False)):
            Thread(target=read, args=source, daemon=True).start()
        heard = drawn = time.monotonic()
        while not self.is_over:
            try:
                heard, is_event, line = news.get(timeout=FRAME)
                if is_event:
                    event = json.loads(line)
                    self.on_event(event["event"], event["text"], heard)
                else:
                    self.on_output(line, heard)
            except Empty:
                if time.monotonic() > heard + PATIENCE:
                    raise Failure(f"nothing happens:\n{self.cluster.yard('why', job)}") from None
            if self.began and time.monotonic() > drawn + FRAME:
                drawn = time.monotonic()
                self.screen.show(self.panel(self.since(drawn)))
        return job

    def since(self, at: float) -> float:
        return max(0.0, at - self.began) if self.began else 0.0

    def tell(self, at: float, style: str, what: str, detail: str) -> None:
        """A line of the timeline, which counts from the moment of the fault."""
        when = f"+{at - self.off:.2f} s" if self.off else ""
        what_of = [(f"  {when:>8}  ", "strong"), (f"● {what:<14}", style)]
        self.screen.say([*what_of, (detail, "plain")])

    def on_event(self, kind: str, text: str, at: float) -> None:
        now = self.since(at)
        if kind == "granted" and (found := re.search(r"attempt (\d+) on (\S+)", text)):
            before, self.gang = self.gang, found[2].split(",")
            self.chart.move(self.gang, "starts", now)
            if self.off:
                kept = " and ".join(sorted(host for host in self.gang if host in before))
                new = " and ".join(host for host in self.gang if host not in before)
                detail = f"attempt {found[1]} keeps {kept}, and gets {new}"
                self.tell(at, "cluster", "placed", detail)
        elif kind == "node" and text == f"{self.victim} is Lost":
            self.tell(at, "wait", "detected", f"the lease of {self.victim} has run out")
        elif kind == "tasks" and "are Running" in text and self.off:
            self.tell(at, "cluster", "running", "all ranks have started; Python loads")
        elif kind == "saved":
            self.chart.checkpoints.append(now)
        elif kind == "job" and text.endswith(("Succeeded", "Failed", "Cancelled")):
            self.chart.move(self.gang, "done", now)
            self.is_over = True

    def on_output(self, line: str, at: float) -> None:
        if found := re.search(r"resumed at step (\d+)", line):
            self.resumed = (at - (self.off or at), int(found[1]))
            self.chart.move(self.gang, "trains", self.since(at))
            detail = f"at step {found[1]}, its last checkpoint; it had made {self.reached}"
            self.tell(at, "good", "resumed", detail)
        elif found := re.search(r"step (\d+)/(\d+)  loss (\S+)", line):
            self.step, self.steps = int(found[1]), int(found[2])
            if not self.began:
                self.began = at
                self.chart.move(self.gang, "trains", 0.0)
                self.tell(at, "good", "training", f"on {', '.join(self.gang)}, over MPI")
            self.chart.losses.append((self.since(at), max(float(found[3]), 1e-4)))
            if not self.resumed:
                self.reached = self.step
            if not self.off and self.step >= FATAL_STEP:
                self.strike()

    def strike(self) -> None:
        self.victim, self.off = self.gang[1], time.monotonic()
        self.cluster.switch_off(self.victim)
        self.chart.move([self.victim], "off", self.since(self.off))
        self.chart.move(self.gang, "waits", self.since(self.off))
        epoch = self.step // STEPS_PER_EPOCH + 1
        detail = f"{self.victim}, without a word, in the middle of epoch {epoch}"
        self.tell(self.off, "bad", "switched off", detail)

    def panel(self, now: float) -> list[Line]:
        progress = (f"{'':9}step {self.step} of {self.steps}", "plain")
        return [[], *self.chart.lines(now, max(AXIS, now)), [], [progress]]


def demonstrate(program: str, screen: Screen) -> None:
    screen.say([], [("  A machine dies, and the training goes on", "strong")])
    about = f"  {HOSTS} hosts; three learn to read digits, with a checkpoint every 2 s"
    screen.say([(about, "faint")], [])
    screen.show([[("  starting the hosts ...", "faint")]])
    cluster = Cluster(program, HOSTS)
    screen.show([[("  training once undisturbed, to compare with ...", "faint")]])
    expected = Model.of(cluster.yard("run", *JOB))
    screen.show([[("  training again, slowly enough to watch ...", "faint")]])

    story = Story(cluster, screen)
    job = story.run()
    length = story.since(time.monotonic())
    if json.loads(cluster.yard("show", job, "-o", "json"))["state"] != "Succeeded":
        raise Failure(f"the training has failed:\n{cluster.yard('why', job)}")
    if not story.resumed:
        raise Failure("the training did not go on from a checkpoint")
    screen.say([], *story.chart.lines(length, length), [])
    model = Model.of(cluster.yard("logs", job, "--rank", "0", "--tail", "5"))
    screen.say(expected.line("undisturbed"), model.line(f"with {story.victim} switched off"), [])
    if model != expected:
        raise Failure("the two models differ")
    pause, step = story.resumed
    cost = f" It cost {pause:.1f} s, and {story.reached - step} steps made again."
    screen.say([("  ✓ The same model, bit for bit.", "good"), (cost, "plain")], [])


def main() -> int:
    # The first process of a namespace gets only the signals that it asks for.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    program, *pictures = sys.argv[1:]
    screen = Screen()
    try:
        demonstrate(program, screen)
        for picture in map(Path, pictures):
            picture.write_text(screen.svg("scripts/demo-failure"), encoding="utf-8")
            if "SUDO_UID" in os.environ:
                os.chown(picture, int(os.environ["SUDO_UID"]), int(os.environ["SUDO_GID"]))
    except KeyboardInterrupt:
        print("\ninterrupted; the hosts and their files are gone", file=sys.stderr)
        return 130
    except BrokenPipeError:
        # Python would try to flush once more at its end, and complain.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 141
    except (Failure, OSError) as failure:
        print(f"{last_words()}\nerror: {failure}".lstrip(), file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
