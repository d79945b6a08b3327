"""Serves the requests of `tools/fault`, so that a test without root can inject faults."""

import socket
import threading
from collections.abc import Callable

from processes import STATE, ClusterError

SOCKET = STATE / "faults"

Actions = dict[str, Callable[..., None]]


def serve(actions: Actions) -> None:
    """Starts a thread that reads one line per connection, and replies with `ok` or an error."""
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(SOCKET))
    SOCKET.chmod(0o666)
    listener.listen()
    threading.Thread(target=accept_requests, args=(listener, actions), daemon=True).start()


def accept_requests(listener: socket.socket, actions: Actions) -> None:
    while True:
        connection, _ = listener.accept()
        with connection, connection.makefile("rw") as stream:
            stream.write(perform(stream.readline().split(), actions))


def perform(request: list[str], actions: Actions) -> str:
    if not request or request[0] not in actions:
        return f"choose from: {', '.join(actions)}"
    try:
        actions[request[0]](*request[1:])
    except (ClusterError, KeyError, TypeError) as error:
        return str(error)
    return "ok"
