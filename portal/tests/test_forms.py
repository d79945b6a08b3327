"""Every form acts once or not at all, and keeps its input after an error."""

import os
import re
import secrets
import signal
import socket
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import urlencode, urlsplit

import pytest
import requests
from playwright.sync_api import expect
from support import HERE, YARD, Api, running, shown, submit, until, yard

SMALL = {"cpus": 0.1, "memory": "64MiB"}
# No input accepts this value, which is also too long for a reason.
INVALID = "x" * 5000
# These routes have no session yet, or end it. The tests of signing in cover them.
SIGN_IN_ROUTES = {"login", "logout", "auth/device", "auth/device/token"}


class FormParser(HTMLParser):
    """Reads the forms of a page, with the values that a browser would post."""

    def __init__(self, page):
        super().__init__()
        self.forms, self.form, self.control = [], None, None
        self.in_dialog = self.is_live = False
        self.feed(page)

    def handle_starttag(self, tag, attributes):
        attributes = dict(attributes)
        name, kind = attributes.get("name"), attributes.get("type")
        self.in_dialog |= tag == "dialog"
        self.is_live |= attributes.get("data-refresh", "0") != "0"
        if tag == "form" and attributes.get("method") == "post":
            self.form = Form(attributes["action"], self.in_dialog or self.is_live)
            self.forms.append(self.form)
        elif self.form and tag in ("input", "select", "textarea") and name:
            self.control = name if tag != "input" else None
            if tag != "select" and (kind not in ("checkbox", "radio") or "checked" in attributes):
                self.form.values[name] = attributes.get("value", "")
            if kind not in ("hidden", "password"):
                self.form.last_input = name
            if attributes.get("aria-invalid") == "true":
                self.form.invalid_inputs.append(name)
        elif tag == "option" and self.control:
            self.form.values.setdefault(self.control, attributes.get("value", ""))
            if "selected" in attributes:
                self.form.values[self.control] = attributes.get("value", "")

    def handle_data(self, data):
        if self.control and self.lasttag == "textarea":
            self.form.values[self.control] += data.removeprefix("\n")

    def handle_endtag(self, tag):
        self.in_dialog &= tag != "dialog"
        if tag in ("select", "textarea"):
            self.control = None
        elif tag == "form":
            self.form = None


class Form:
    def __init__(self, action, is_posted_by_script):
        self.action, self.is_posted_by_script = action, is_posted_by_script
        self.values, self.invalid_inputs, self.last_input = {}, [], None


class Browser:
    """Opens and posts forms over plain HTTP, and creates the objects that they need."""

    def __init__(self, ui: Api, cleanup: ExitStack):
        self.ui, self.cleanup = ui, cleanup
        session = requests.Session()
        self.home = session.get(f"{ui.url}?token={ui.token}").url
        [cookie] = session.cookies
        self.headers = {
            "Cookie": f"{cookie.name}={cookie.value}",
            "Sec-Fetch-Site": "same-origin",
            "Content-Type": "application/x-www-form-urlencoded",
        }
        self.marker_job = self.job()
        self.user = ui(f"jobs/{self.marker_job}")["owner"]

    def forms(self, page):
        response = requests.get(self.home + page, headers=self.headers, timeout=60)
        assert response.ok, response.text
        return FormParser(response.text).forms

    def form(self, page, action=None, **values):
        def matches(form):
            is_operation = form.values.get("operation") == values.get("operation")
            return form.action == (action or page) and is_operation

        form = next(filter(matches, self.forms(page)))
        form.values |= values
        return form

    def headers_for(self, form):
        return self.headers | ({"yard-form": "true"} if form.is_posted_by_script else {})

    def post(self, form, **values):
        return requests.post(
            self.home + form.action,
            form.values | values,
            headers=self.headers_for(form),
            allow_redirects=False,
            timeout=60,
        )

    def post_and_disconnect(self, form, missing_bytes=0):
        url, body = urlsplit(self.home + form.action), urlencode(form.values)
        headers = self.headers_for(form) | {"Host": url.netloc, "Content-Length": len(body)}
        head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        target = url._replace(scheme="", netloc="").geturl()
        request = f"POST {target} HTTP/1.1\r\n{head}\r\n{body[: len(body) - missing_bytes]}"
        with socket.create_connection((url.hostname, url.port), timeout=60) as connection:
            connection.sendall(request.encode())

    def mark(self):
        """Adds a record to the audit log, and returns its detail."""
        reason = secrets.token_hex(8)
        self.ui(f"jobs/{self.marker_job}/hold", {"reason": reason})
        return reason

    def changes_since(self, first_mark):
        last_mark = self.mark()

        def position(records, mark):
            return next((at for at, it in enumerate(records) if mark in it["detail"]), None)

        def read():
            records = shown(f"audit --user {self.user}")["items"]
            return position(records, last_mark) is not None and records

        records = until(read)
        start, end = sorted(position(records, mark) for mark in (first_mark, last_mark))
        return [it["action"] for it in records[start + 1 : end] if not it["error"]]

    def job(self, *actions):
        spec = {"name": "forms", "command": "true", "hold": True, "time_limit": "1h"}
        [job] = self.ui("jobs", {"spec": spec | {"resources": SMALL, "pool": "default"}})["job_ids"]
        for action in actions:
            self.ui(f"jobs/{job}/{action}", {})
        self.cleanup.callback(self.try_action, f"jobs/{job}/cancel")
        return job

    def pool_name(self):
        name = f"forms-{secrets.token_hex(3)}"
        self.cleanup.callback(self.try_action, f"pools/{name}/delete")
        return name

    def pool(self, **fields):
        name = self.pool_name()
        body = {"provider": "local", "shapes": ["1cpu-512mb"], "price": "1"}
        self.ui(f"pools/{name}/create", body | fields)
        return f"pools/{name}"

    def try_action(self, path):
        headers = {"Authorization": f"Bearer {self.ui.token}"}
        requests.post(f"{self.ui.url}api/v1/{path}", headers=headers, timeout=60)


# For each action on a job: the actions that prepare the job, and the values to enter.
JOB_ACTIONS = {
    "rerun": (["cancel"], {}),
    "set": ([], {"time_limit": "+1h"}),
    "hold": (["suspend", "release"], {}),
    "release": (["suspend"], {}),
    "suspend": ([], {}),
    "resume": (["suspend"], {}),
    "cancel": ([], {}),
    "delete": (["cancel"], {}),
}
POOL_VALUES = {"description": "new", "price": "2", "max": "3", "monthly_budget.limit": "7"}


def job_form(action):
    def open_form(browser):
        preparation, values = JOB_ACTIONS[action]
        page = f"jobs/{browser.job(*preparation)}"
        return browser.form(page, f"{page}/{action}", **values)

    return open_form


def selection_form(action):
    def open_form(browser):
        preparation, values = JOB_ACTIONS[action]
        jobs = ",".join(str(browser.job(*preparation)) for _ in range(2))
        return browser.form("jobs?q=forms", operation=action, jobs=jobs, **values)

    return open_form


def node_form(action):
    def open_form(browser):
        browser.cleanup.callback(browser.try_action, "nodes/n5/undrain")
        browser.ui("nodes/n5/drain", {})
        return browser.form("nodes/n5", f"nodes/n5/{action}")

    return open_form


def resize_form(browser):
    page = browser.pool()
    return browser.form(page, f"{page}/resize", max="3")


def stop_form(browser):
    page = browser.pool(min=1)
    browser.cleanup.callback(yard, f"pool stop {page.removeprefix('pools/')} --yes")
    until(lambda: len(browser.forms(f"{page}/delete")) == 3)
    return browser.form(f"{page}/delete", f"{page}/stop")


def new_pool_form(browser):
    # The first pool also registers the provider.
    browser.pool()
    return browser.form("pools/_new", name=browser.pool_name(), shapes="1cpu-512mb", **POOL_VALUES)


def editor_form(browser):
    return browser.form("submit", command="true", pool="default", **{"resources.cpus": "0.1"})


def secret_form(browser):
    name = f"forms-{secrets.token_hex(3)}"
    deletion = Form("secrets/delete", is_posted_by_script=True)
    browser.cleanup.callback(browser.post, deletion, name=name)
    return browser.form("secrets", name=name, value="classified")


def secret_deletion_form(browser):
    form = secret_form(browser)
    browser.post(form)
    return browser.form("secrets", "secrets/delete", name=form.values["name"])


def data_deletion_form(browser):
    name = f"forms-{secrets.token_hex(3)}"
    Path(name).write_text(name)
    yard(f"data put {name} {name}")
    return browser.form(f"data?name={name}", "data/delete")


# Each function opens a form, and fills it in. Its key is the route, with any variant after a space.
FORMS = {
    **{f"jobs/{{id}}/{action}": job_form(action) for action in JOB_ACTIONS},
    **{f"jobs {action}": selection_form(action) for action in JOB_ACTIONS},
    **{f"nodes/{{name}}/{action}": node_form(action) for action in ("drain", "undrain")},
    "submit": editor_form,
    "submit clone": lambda browser: browser.form(f"submit?clone={browser.job('cancel')}"),
    "token": lambda browser: browser.form("token"),
    "secrets": secret_form,
    "secrets/delete": secret_deletion_form,
    "data/delete": data_deletion_form,
    "pools/_new": new_pool_form,
    "pools/{name}/edit": lambda browser: browser.form(f"{browser.pool()}/edit", **POOL_VALUES),
    "pools/{name}/resize": resize_form,
    "pools/{name}/stop": stop_form,
    "pools/{name}/delete": lambda browser: browser.form(f"{browser.pool()}/delete"),
}
SLOW_FORMS = {"pools/{name}/stop", *(f"jobs {it}" for it in JOB_ACTIONS if it != "rerun")}


@pytest.fixture
def http(ui):
    with ExitStack() as cleanup:
        yield Browser(ui, cleanup)


def test_every_form_is_covered(http):
    source = "".join(path.read_text() for path in (HERE.parent / "src").rglob("*.rs"))
    routes = set(re.findall(r'register_post_and_form\(\s*"/([^"]*)"', source))
    for path, handlers in re.findall(r'\.route\(\s*"/([^"]*)",(?=([^";]*))', source):
        if re.search(r"\bpost\(", handlers):
            routes.add(path)
    assert routes - SIGN_IN_ROUTES == {name.split()[0] for name in FORMS}
    assert {form.values.get("operation") for form in http.forms("jobs")} == {None, *JOB_ACTIONS}


@pytest.mark.parametrize(
    "name", [pytest.param(it, marks=pytest.mark.slow) if it in SLOW_FORMS else it for it in FORMS]
)
def test_a_form_acts_once_or_not_at_all(http, name):
    def answer(response):
        assert response.status_code < 400 and '"problem"' not in response.text, response.text
        return response.headers.get("location"), response.text

    form, mark = FORMS[name](http), http.mark()
    answer(http.post(form))
    expected_changes = http.changes_since(mark)
    assert expected_changes or name == "token"

    form, mark = FORMS[name](http), http.mark()
    with ThreadPoolExecutor() as pool:
        first, second = map(answer, pool.map(http.post, [form, form]))
    assert http.changes_since(mark) == expected_changes, "submitted twice at once"
    assert first == second

    form, mark = FORMS[name](http), http.mark()
    http.post_and_disconnect(form, missing_bytes=1)
    if field := form.last_input:
        # A webhook's name is valid at first sight, and only the cluster knows that it is not.
        value = "nowhere" if field.endswith("webhook") else INVALID
        response = http.post(form, **{field: value})
        if form.is_posted_by_script:
            error = response.json()
            assert error["field"] == field and not error["problem"].startswith(field), error
        else:
            [shown_form] = [
                it for it in FormParser(response.text).forms if it.action == form.action
            ]
            assert (shown_form.invalid_inputs, shown_form.values[field]) == ([field], value)
    assert http.changes_since(mark) == [], "refused, or only partly received"

    mark = http.mark()
    http.post_and_disconnect(form)
    answer(http.post(form))
    assert http.changes_since(mark) == expected_changes, "cut off, and submitted again"


def test_a_double_click_in_a_dialog_acts_once(page):
    job = submit("twice", "true", hold=True, time_limit="1h")
    page.goto(f"jobs/{job}")
    # The second round has the same values, and is another action.
    for hours in 2, 3:
        page.get_by_role("button", name="Change", exact=True).click()
        page.get_by_label("Time limit").fill("+1h")
        page.context.route("**/set", send_twice, times=1)
        with page.expect_navigation():
            page.keyboard.press("Enter")
        assert shown(f"show {job}")["time_limit_ms"] == hours * 3_600_000
        expect(page.get_by_role("status")).to_contain_text(f"-> {hours}h")
    yard(f"cancel {job}")


def send_twice(route):
    """The browser abandons the first request, and sends it again."""
    request = route.request
    headers = request.all_headers() | {"sec-fetch-site": "same-origin"}
    requests.post(request.url, request.post_data, headers=headers, timeout=60)
    route.continue_()


def test_a_dialog_keeps_its_input_and_names_the_wrong_field(page):
    job = submit("mistyped", "true", hold=True)
    yard(f"cancel {job}")
    page.goto(f"jobs/{job}")
    page.get_by_role("button", name="Rerun", exact=True).click()
    memory, time_limit = page.get_by_label("Memory per node"), page.get_by_label("Time limit")
    for values, wrong, label in [
        (["8", "2h"], memory, "Memory per node: "),
        (["80MiB", "+1h"], time_limit, "Time limit per attempt: "),
    ]:
        memory.fill(values[0])
        time_limit.fill(values[1])
        page.keyboard.press("Enter")
        expect(page.get_by_role("alert")).to_contain_text(label, timeout=10_000)
        expect(wrong).to_be_focused()
        assert [memory.input_value(), time_limit.input_value()] == values


@pytest.mark.slow
def test_a_job_can_be_sent_again_after_an_outage(guest, monkeypatch):
    """Uses a cluster of its own, whose coordinator it kills."""
    with tempfile.TemporaryDirectory(prefix="yard-") as home, ExitStack() as cleanup:
        for name in "HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME":
            monkeypatch.setenv(name, home)
        cleanup.callback(yard, "dev stop")
        yard("dev --detach --nodes 1")
        ui = running(YARD, "ui", "--port=0", "--no-browser", stdout=subprocess.PIPE)
        guest.goto(cleanup.enter_context(ui).stdout.readline().strip())
        guest.get_by_role("link", name="New job").click()
        guest.get_by_label("Command").fill("echo precious")
        address = shown("cluster status")["members"][0]["address"]
        pids = {process["address"]: process["pid"] for process in shown("dev status")["items"]}
        os.kill(pids[address], signal.SIGKILL)
        with guest.expect_navigation(timeout=90_000):
            guest.get_by_role("button", name="Submit job").click(timeout=90_000)
        assert "Your input is kept" in guest.inner_text("main")
        yard("dev --detach")
        guest.get_by_role("button", name="Try again").click()
        expect(guest.locator(".job-command")).to_have_text("echo precious")
        assert guest.evaluate("localStorage.length") == 0
