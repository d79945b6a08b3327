"""Which user an account of the identity provider becomes. `test_sso.py` has a real provider."""

import html
import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import pytest
import requests
from mock_provider import MockProvider
from support import Api, free_port, shared_portal, shown, until, yard

GROUPS = """groups.cv.roles = ["vision:user", "speach:viewer"]
    groups.typo.roles = ["speach:user"]"""


@dataclass
class Portal:
    url: str
    log: Path

    def sign_in(
        self, subject: str, name: str, link: str = "", **claims: object
    ) -> requests.Response:
        """Plays the browser, and returns the last page."""
        browser = requests.Session()
        if link:
            headers = {"Sec-Fetch-Site": "same-origin"}
            page = browser.post(f"{self.url}login", {"token": link}, headers=headers).text
            target = html.unescape(re.findall(r'href="(http[^"]*/authorize[^"]*)"', page)[0])
        else:
            target = browser.get(f"{self.url}auth/start", allow_redirects=False).headers["location"]
        query = dict(parse_qsl(urlsplit(target).query))
        usual = {"sub": subject, "preferred_username": name, "groups": [], "uid": ""}
        code = json.dumps(usual | claims | {"nonce": query["nonce"]})
        return browser.get(
            f"{self.url}auth/callback", params={"state": query["state"], "code": code}
        )


def user_of(page: requests.Response) -> str | None:
    found = re.search('action="logout">.*?<span>(.*?)<', page.text)
    return found[1] if found else None


@contextmanager
def portal_with(directory: Path, settings: str) -> Iterator[Portal]:
    port = free_port()
    with MockProvider(directory / "key") as provider, (directory / "log").open("w") as log:
        oidc = f'tls = false\n[oidc]\nissuer = "{provider.url}"\nclient_id = "yard"\n'
        with shared_portal(
            f"{oidc}{GROUPS}\n{settings}", port, f"http://127.0.0.1:{port}/", log
        ) as (url, _):
            yield Portal(url, directory / "log")
        provider.shutdown()


@pytest.fixture
def portal(tmp_path: Path) -> Iterator[Portal]:
    with portal_with(tmp_path, 'unix_claim = "uid"') as running:
        yield running


def test_only_a_link_or_a_subject_selects_an_existing_user(portal: Portal) -> None:
    yard("user add boss --role admin")
    link = yard("user sso boss")
    refusal = portal.sign_in("guest-1", "BOSS")
    assert user_of(refusal) is None and "subject guest-1" in refusal.text
    assert link.startswith(f"{portal.url}login#yard-sso-")
    assert user_of(portal.sign_in("real-1", "Any Name", link)) == "boss"
    assert "already used" in portal.sign_in("guest-1", "boss", link).text
    page = portal.sign_in("real-1", "ann")
    assert user_of(page) == "boss"
    [cookie] = re.findall(r"yard-session-\d+=([^;]+)", page.request.headers["Cookie"])
    Api(portal.url, cookie)("user", status=401)
    until(lambda: re.search("sign-in +user boss .*linked by token", yard("audit -o wide")))

    assert yard("user sso boss") == ""
    assert "already linked" in yard("user sso ben --subject real-1", code=1)
    yard("user sso boss --subject real-2")
    assert [user_of(portal.sign_in(name, "boss")) for name in ("real-1", "real-2")] == [
        None,
        "boss",
    ]

    yard("user sso boss --subject real-2 --issuer https://earlier.example")
    assert user_of(portal.sign_in("real-2", "boss")) is None
    assert shown("user show boss")["sso_needs_link"]
    assert user_of(portal.sign_in("real-2", "boss", yard("user sso boss"))) == "boss"
    yard("user sso boss --off")
    assert user_of(portal.sign_in("real-2", "boss", groups=["cv"])) is None
    yard("user disable boss")


def test_a_claim_cannot_choose_another_unix_account(portal: Portal) -> None:
    assert user_of(portal.sign_in("1", "flo", groups=["cv"], uid="flo")) == "flo"
    for login in "root", "yard", "FLO":
        assert f"Unix account {login}" in portal.sign_in("2", "gus", groups=["cv"], uid=login).text
    assert user_of(portal.sign_in("2", "gus", groups=["cv"])) == "gus"
    page = portal.sign_in("2", "gus", groups=["cv"], uid="flo")
    assert user_of(page) == "gus" and "belongs to another user" in page.text
    assert [shown(f"user show {name}")["unix"] for name in ("flo", "gus")] == ["flo", ""]
    for name in "flo", "gus":
        yard(f"user disable {name}")


def test_a_mistyped_workspace_is_reported_and_other_roles_apply(portal: Portal) -> None:
    page = portal.sign_in("3", "hal", groups=["cv"])
    assert user_of(page) == "hal" and "speach" in page.text
    assert shown("user show hal")["grants"] == [{"workspace": "vision", "role": "User"}]
    assert "speach" in portal.sign_in("4", "ida", groups=["typo"]).text
    until(lambda: "did you mean speech?" in portal.log.read_text())
    yard("user disable hal")


def test_only_a_verified_address_names_a_new_user(tmp_path: Path) -> None:
    claims = {"email": "jo@example.com", "groups": ["cv"]}
    with portal_with(tmp_path, 'name_claim = "email"') as portal:
        assert "require_verified_email" in portal.sign_in("5", "", **claims).text
        assert user_of(portal.sign_in("5", "", email_verified=True, **claims)) == "jo@example.com"
        assert user_of(portal.sign_in("5", "", **claims)) == "jo@example.com"
    yard("user disable jo@example.com")
