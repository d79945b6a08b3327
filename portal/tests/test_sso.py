"""Single sign-on against the npm package `oidc-provider`."""

import json
import subprocess
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect
from support import (
    HERE,
    TARGET,
    YARD,
    Api,
    environment,
    free_port,
    listens,
    running,
    secret_file,
    shared_portal,
    shown,
    submit,
    until,
    yard,
)

pytestmark = pytest.mark.slow
GROUPS = {"cy": ["cv"], "di": ["asr"], "ann": ["asr"], "eve": ["sales"]}


@pytest.fixture(scope="module")
def sso():
    port = free_port()
    settings = f"""session_life = "1m"
        [oidc]
        issuer = "http://127.0.0.1:{port}"
        client_id = "yard"
        client_secret_file = "{secret_file("client", "a secret+with/signs")}"
        groups.cv.roles = ["vision:user"]
        groups.asr.roles = ["speech:user"]"""
    with shared_portal(settings) as (url, certificate):
        yield SimpleNamespace(port=port, url=url, certificate=certificate)


@contextmanager
def provider(sso, **changes):
    module = str(TARGET / "browser/node_modules/oidc-provider/lib/index.js")
    settings = {
        "module": module,
        "port": sso.port,
        "portal": sso.url,
        "groups": GROUPS,
        "algorithm": "RS256",
    }
    with running("node", HERE / "provider.mjs", json.dumps(settings | changes)):
        until(lambda: listens(sso.port))
        yield


def authenticate(page, name):
    page.locator("[name=login]").fill(name)
    page.locator("[name=password]").fill("any")
    page.get_by_role("button", name="Sign-in").click()
    page.get_by_role("button", name="Continue").click()


def visit(page, address, name, text):
    page.goto("about:blank")
    page.context.clear_cookies()
    page.goto(address)
    page.get_by_role("link", name="Sign in with single sign-on").click()
    authenticate(page, name)
    expect(page.locator("main")).to_contain_text(text)


def test_groups_decide_what_a_user_sees_across_a_key_rotation(sso, guest):
    job = f"{sso.url}jobs/{submit('only-for-vision', 'true', 'ann', hold=True)}"
    with provider(sso):
        visit(guest, job, "cy", "only-for-vision")
        visit(guest, job, "di", "Not Found")
        visit(guest, job, "eve", "maps to a role")
    assert "eve" not in yard("user ls -o name").split()
    with provider(sso, algorithm="ES256", groups={"cy": [], "di": ["cv"]}):
        visit(guest, job, "di", "only-for-vision")
        visit(guest, sso.url, "cy", "You have no role")
        yard("user disable cy")
        expect(guest.locator("h1")).to_have_text("Sign in to Trainyard")
        visit(guest, job, "cy", "disabled")


def test_an_existing_user_must_be_linked(sso, guest):
    with provider(sso):
        visit(guest, sso.url, "ann", "yard user sso ann")
        link = yard("user sso ann")
        visit(guest, sso.url, "ann", "yard user sso ann")
        guest.context.clear_cookies()
        guest.goto(link)
        guest.get_by_role("button", name="Sign in").click()
        expect(guest.locator("h1")).to_have_text("Link your account")
        guest.get_by_role("link", name="Sign in with single sign-on").click()
        authenticate(guest, "ann")
        expect(guest.locator("main")).to_contain_text("Overview")
        visit(guest, sso.url, "ann", "Overview")
    assert shown("user show ann")["grants"] == [{"workspace": "vision", "role": "User"}]


def test_expired_tokens_and_foreign_callbacks_are_refused(sso, guest):
    with provider(sso, behind=300):
        visit(guest, sso.url, "di", "the ID token has expired")
    assert guest.goto(f"{sso.url}auth/callback?code=a&state=b").status == 401
    api = Api(sso.url, yard("portal token --life 1m"), sso.certificate)
    with provider(sso):
        visit(guest, sso.url, "di", "Overview")
    api("user")
    expect(guest.locator("h1")).to_have_text("Sign in to Trainyard", timeout=120_000)
    api("user", status=401)


def test_yard_login_uses_the_device_flow(sso, guest):
    env = environment("di") | {"SSL_CERT_FILE": sso.certificate}
    with provider(sso), running(YARD, "login", sso.url, env=env, stderr=subprocess.PIPE) as login:
        guest.goto(login.stderr.readline().removeprefix("open ").strip())
        guest.get_by_role("button", name="Continue").click()
        authenticate(guest, "di")
        assert login.wait(60) == 0, login.stderr.read()
    job = submit("after-login", "true", "di", hold=True)
    api = Api(sso.url, yard("portal token", "di"), sso.certificate)
    assert api(f"jobs/{job}")["workspace"] == "speech"
