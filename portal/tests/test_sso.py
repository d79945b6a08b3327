"""Single sign-on against the npm package `oidc-provider`."""

import json
import re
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
    coordinator,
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
from test_admin import fill, press

pytestmark = pytest.mark.slow
GROUPS = {"cy": ["cv"], "di": ["asr"], "ann": ["asr"], "eve": ["sales"]}


def oidc_settings(port):
    return f"""[oidc]
        issuer = "http://127.0.0.1:{port}"
        client_id = "yard"
        client_secret_file = "{secret_file("client", "a secret+with/signs")}"
        groups.cv.roles = ["vision:user"]
        groups.asr.roles = ["speech:user"]"""


@pytest.fixture(scope="module")
def sso():
    port = free_port()
    with shared_portal(f'session_life = "1m"\n{oidc_settings(port)}') as (url, certificate):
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


def install_portal(root, url, settings):
    """Installs and configures the service below `root`, and returns its unit's command."""
    (root / "etc").mkdir(parents=True)
    for name in "passwd", "group":
        (root / "etc" / name).touch()
    yard(f"portal install --root {root} --url {url} --server {coordinator()}")
    yard(f"service token web --token-file {root}/token")
    with (root / "etc/yard/portal.toml").open("a") as config:
        config.write(f'directory = "{root}/state"\ntoken_file = "{root}/token"\n{settings}')
    unit = (root / "etc/systemd/system/yard-portal.service").read_text()
    words = re.search("^ExecStart=(.*)", unit, re.MULTILINE)[1].split()
    return [f"{root}{word}" if word.startswith("/") else word for word in words]


# This runs before the fixture `sso` starts, since only one portal is active.
# The second prefix is also the name of a page.
@pytest.mark.parametrize(("prefix", "strips_prefix"), [("ml/yard", ""), ("secrets", "/")])
def test_the_installed_service_behind_nginx_with_a_path_prefix(
    guest, tmp_path, prefix, strips_prefix
):
    front, back, config = free_port(), free_port(), tmp_path / "nginx.conf"
    sso = SimpleNamespace(port=free_port(), url=f"https://127.0.0.1:{front}/{prefix}/")
    user = f"fay{front}"
    key, certificate = tmp_path / "key.pem", tmp_path / "certificate.pem"
    request = f"""openssl req -x509 -newkey rsa:2048 -nodes -keyout {key} -out {certificate}
        -subj /CN=proxy -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"""
    subprocess.run(request.split(), check=True, capture_output=True)
    config.write_text(f"""daemon off; master_process off; pid nginx.pid; events {{}}
        http {{ access_log off; server {{ listen 127.0.0.1:{front} ssl;
        ssl_certificate {certificate}; ssl_certificate_key {key};
        location /{prefix}/ {{ proxy_pass http://127.0.0.1:{back}{strips_prefix}; }} }} }}""")
    settings = f'tls = false\nlisten = "127.0.0.1:{back}"\n{oidc_settings(sso.port)}'
    command = install_portal(tmp_path / "root", sso.url, settings)
    nginx = running("nginx", "-e", "stderr", "-p", tmp_path, "-c", config)
    with nginx, running(*command), provider(sso, groups={user: ["cv"]}):
        until(lambda: listens(front) and sso.url in yard("service ls -o json"))
        visit(guest, f"{sso.url}secrets", user, "You have no personal secrets")
        assert guest.url == f"{sso.url}secrets"
        [cookie] = [it for it in guest.context.cookies() if "yard-session" in it["name"]]
        assert (cookie["path"], cookie["secure"]) == (f"/{prefix}", True)
        fill(guest, Name="hub", Value="any")
        press(guest, "Set secret")
        guest.get_by_role("button", name="Delete", exact=True).click()
        press(guest, "Delete secret")
        expect(guest.get_by_role("status")).to_contain_text("secret hub deleted")

        env = environment(user) | {"SSL_CERT_FILE": str(certificate)}
        with running(YARD, "login", sso.url, env=env, stderr=subprocess.PIPE) as login:
            tab = guest.context.browser.new_page()
            tab.goto(login.stderr.readline().removeprefix("open ").strip())
            tab.get_by_role("button", name="Continue").click()
            authenticate(tab, user)
            assert login.wait(60) == 0, login.stderr.read()
            tab.close()
        guest.get_by_role("link", name="Jobs").click()
        submit(f"live-{front}", "true", user, hold=True)
        expect(guest.locator("main")).to_contain_text(f"live-{front}")
        guest.get_by_role("button", name="Sign out").click()
        expect(guest.locator("h1")).to_have_text("Sign in to Trainyard")
        assert guest.url.startswith(sso.url)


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
    expect(guest.locator("main")).to_contain_text("your sign-in has expired")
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
