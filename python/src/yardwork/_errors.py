"""The exceptions of the SDK."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any


class Error(Exception):
    """A failed call. `code`, `field` and `fix` describe its first problem, or are None."""

    def __init__(
        self,
        message: str,
        fix: str | None = None,
        code: str | None = None,
        field: str | None = None,
        problems: Sequence[dict[str, Any]] = (),
    ) -> None:
        super().__init__(message)
        self.message, self.fix, self.code, self.field = message, fix, code, field
        self.problems = list(problems)

    def __str__(self) -> str:
        if self.problems:
            return "\n".join(
                "[{code}] {field}: {value!r}: {message}\n  fix: {fix}".format(**it)
                for it in self.problems
            )
        code = f"[{self.code}] " if self.code else ""
        return code + self.message + (f"\n  fix: {self.fix}" if self.fix else "")


class InvalidError(Error, ValueError):
    """An argument or a job field is invalid."""


class NotFoundError(Error, LookupError):
    """The job, file or other object does not exist."""


class UnreachableError(Error):
    """No coordinator responds, or no cluster is configured."""


class PermissionDeniedError(Error):
    """The user lacks a role, or the certificate is not accepted."""


class JobFailedError(Error):
    """A job failed or was canceled. The message is that of `yard why`."""


class RemoteError(Error):
    """A mapped function raised an exception. The message has the remote traceback."""


_BY_EXIT_CODE = {
    64: InvalidError,
    66: NotFoundError,
    69: UnreachableError,
    77: PermissionDeniedError,
}


def from_json(exit_code: int, error: dict[str, Any]) -> Error:
    problems = error.get("problems", [])
    first = problems[0] if problems else error
    fix, code, field = (first.get(key) or None for key in ["fix", "code", "field"])
    return _BY_EXIT_CODE.get(exit_code, Error)(error["message"], fix, code, field, problems)
