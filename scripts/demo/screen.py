"""Coloured lines for a terminal, plain ones for a pipe, and a picture of them."""

from __future__ import annotations

import os
import shutil
import sys
from html import escape
from itertools import groupby

Span = tuple[str, str]  # a text and its style
Line = list[Span]

COLUMNS = 80
# Each style on a terminal, whose own palette fits its background, and in the picture.
STYLES = {
    "plain": ("0", "#c9d1d9"),
    "strong": ("1", "#f0f6fc"),
    "faint": ("2", "#7d8590"),
    "good": ("32", "#3fb950"),
    "bad": ("31", "#f85149"),
    "wait": ("33", "#d29922"),
    "cluster": ("34", "#58a6ff"),
    "saved": ("35", "#bc8cff"),
    "loss": ("36", "#39c5cf"),
}
BARS = " ▁▂▃▄▅▆▇█"
# Characters that the picture draws itself, since fonts leave gaps between them: top and height,
# as parts of a line.
BOXES = {"━": (0.36, 0.28), "═": (0.36, 0.28), "─": (0.48, 0.04)} | {
    bar: (1 - eighths / 8, eighths / 8) for eighths, bar in enumerate(BARS) if eighths
}
CELL_WIDTH, CELL_HEIGHT, MARGIN, TITLE_HEIGHT = 9, 20, 14, 36


class Screen:
    """Lines that stay, and on a terminal a panel below them that is drawn again and again."""

    def __init__(self) -> None:
        self.is_terminal = sys.stdout.isatty() and os.environ.get("TERM") != "dumb"
        self.has_colour = self.is_terminal and not os.environ.get("NO_COLOR")
        self.lines: list[Line] = []
        self.panel_height = 0

    def say(self, *lines: Line) -> None:
        """Prints lines that stay, in the place of the panel."""
        self.lines += lines
        self.write(list(lines))
        self.panel_height = 0

    def show(self, panel: list[Line]) -> None:
        """Replaces the panel, where it fits: a line that wraps or scrolls away would stay."""
        size = shutil.get_terminal_size()
        if self.is_terminal and size.columns >= COLUMNS and size.lines > len(panel):
            self.write(panel)
            self.panel_height = len(panel)

    def write(self, lines: list[Line]) -> None:
        if not self.is_terminal:
            text = "".join(self.text(line).rstrip() + "\n" for line in lines)
        else:
            # Over the old lines and in one piece, so that nothing flickers.
            up = f"\x1b[{self.panel_height}F" if self.panel_height else ""
            text = up + "".join(self.text(line) + "\x1b[K\n" for line in lines) + "\x1b[J"
        sys.stdout.buffer.write(text.encode())
        sys.stdout.buffer.flush()

    def text(self, line: Line) -> str:
        if not self.has_colour:
            return "".join(text for text, _ in line)
        return "".join(f"\x1b[{STYLES[style][0]}m{text}\x1b[0m" for text, style in line)

    def svg(self, title: str) -> str:
        """The lines that stayed, in the window of a terminal."""
        width = COLUMNS * CELL_WIDTH + 2 * MARGIN
        height = TITLE_HEIGHT + len(self.lines) * CELL_HEIGHT
        fonts = "ui-monospace, Menlo, 'DejaVu Sans Mono', Consolas, monospace"
        parts = [
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
            f'viewBox="0 0 {width} {height}" font-family="{fonts}" font-size="15">',
            f"<title>{escape(title)}</title>",
            f'<rect width="{width}" height="{height}" rx="10" fill="#0d1117"/>',
            f'<text x="{width / 2:g}" y="24" text-anchor="middle" font-size="13" '
            f'fill="{STYLES["faint"][1]}">{escape(title)}</text>',
            *(f'<circle cx="{x}" cy="20" r="6" fill="#30363d"/>' for x in (22, 42, 62)),
        ]
        for row, line in enumerate(self.lines):
            parts += drawn(line, TITLE_HEIGHT + row * CELL_HEIGHT)
        return "\n".join([*parts, "</svg>\n"])


def drawn(line: Line, y: int) -> list[str]:
    """A line of the picture. Each character is put into its cell, whatever font the reader has."""
    parts: list[str] = []
    cells = enumerate((letter, style) for text, style in line for letter in text)
    for (style, box), run in groupby(cells, lambda cell: (cell[1][1], BOXES.get(cell[1][0]))):
        letters = {MARGIN + at * CELL_WIDTH: letter for at, (letter, _) in run if letter != " "}
        paint = f'fill="{STYLES[style][1]}"'
        if box:
            place = f'x="{min(letters)}" y="{y + box[0] * CELL_HEIGHT:g}"'
            size = f'width="{len(letters) * CELL_WIDTH}" height="{box[1] * CELL_HEIGHT:g}"'
            parts.append(f'<rect {place} {size} {paint} shape-rendering="crispEdges"/>')
        elif letters:
            paint += ' font-weight="bold"' if style == "strong" else ""
            spans = "".join(f'<tspan x="{x}">{escape(it)}</tspan>' for x, it in letters.items())
            parts.append(f'<text y="{y + 15}" {paint}>{spans}</text>')
    return parts
