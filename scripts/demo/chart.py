"""What each host did when, with the loss and the checkpoints on the same axis of time."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from screen import BARS, Line

WIDTH = 60
LOSS_ROWS = 3
LOSS_RANGE = (0.002, 2.5)  # on a logarithmic scale
# How a lane shows each state of its host.
STATES = {
    "spare": ("·", "faint"),
    "starts": ("═", "cluster"),
    "trains": ("━", "good"),
    "waits": ("─", "wait"),
    "off": (" ", "bad"),
    "done": ("━", "good"),
}


@dataclass
class Chart:
    """All times are seconds since the training began."""

    lanes: dict[str, list[tuple[float, str]]]
    losses: list[tuple[float, float]] = field(default_factory=list)
    checkpoints: list[float] = field(default_factory=list)

    def move(self, hosts: list[str], state: str, now: float) -> None:
        for host in hosts:
            if self.lanes[host][-1][1] != "off":
                self.lanes[host].append((now, state))

    def lines(self, now: float, length: float) -> list[Line]:
        """The chart until now, on an axis of so many seconds."""
        cell = length / WIDTH
        shown = min(WIDTH, math.ceil(now / cell))
        marks = {min(int(at / cell), WIDTH - 1) for at in self.checkpoints}
        saved = "".join("◆" if at in marks else " " for at in range(WIDTH))
        axis = [" "] * (WIDTH + 8)
        for second in range(0, int(length) + 1, 5 * math.ceil(length / 40)):
            label, at = f"{second} s", int(second / cell)
            axis[at : at + len(label)] = label
        return [
            *self.loss(cell, shown),
            [("  saved  ", "faint"), (saved, "saved")],
            *(self.lane(host, cell, shown) for host in self.lanes),
            [(" " * 9 + "".join(axis), "faint")],
        ]

    def lane(self, host: str, cell: float, shown: int) -> Line:
        moves = self.lanes[host]
        cells: Line = []
        for at in range(shown):
            since, state = [move for move in moves if move[0] < (at + 1) * cell][-1]
            cells.append(("✕", "bad") if state == "off" and since >= at * cell else STATES[state])
        state = moves[-1][1]
        now = (" " * (WIDTH - shown + 2) + state, STATES[state][1])
        return [(f"  {host:<7}", "strong"), *cells, now]

    def loss(self, cell: float, shown: int) -> list[Line]:
        low, high = (math.log(end) for end in LOSS_RANGE)
        eighths = []
        for at in range(shown):
            losses = [loss for when, loss in self.losses if at * cell <= when < (at + 1) * cell]
            part = (math.log(sum(losses) / len(losses)) - low) / (high - low) if losses else 0
            eighths.append(max(1, round(part * 8 * LOSS_ROWS)) if losses else 0)
        return [
            [
                ("  loss   " if row == 0 else " " * 9, "faint"),
                ("".join(BARS[min(8, max(0, it - 8 * row))] for it in eighths), "loss"),
            ]
            for row in reversed(range(LOSS_ROWS))
        ]
